// The retention of a backup policy.

import "./policy-fields.css";

import { PERIODS, type RetentionForm } from "../../lib/backups";
import { capitalized } from "../../lib/words";
import { TextField } from "../../parts/forms/field";

export function RetentionField({
  value,
  onValue,
}: {
  value: RetentionForm;
  onValue: (keep: RetentionForm) => void;
}) {
  return (
    <fieldset class="group">
      <legend>Backups to keep</legend>
      <div class="periods">
        {PERIODS.map((period) => (
          <TextField
            key={period}
            label={capitalized(period)}
            type="number"
            min={0}
            placeholder="0"
            value={value[period] ?? ""}
            onValue={(count) => onValue({ ...value, [period]: count })}
          />
        ))}
      </div>
      <p class="small muted">
        For example, Daily 7 keeps the newest backup of each of 7 days. The policy deletes its other backups.
      </p>
    </fieldset>
  );
}
