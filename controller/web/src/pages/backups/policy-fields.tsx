// The weekdays and the retention of a backup policy.

import "./policy-fields.css";

import { PERIODS, type RetentionForm } from "../../lib/backups";
import { Check, TextField } from "../../parts/forms/field";

export const WEEKDAYS = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];

const capitalized = (word: string) => word.charAt(0).toUpperCase() + word.slice(1);

export function DaysField({ value, onValue }: { value: string[]; onValue: (days: string[]) => void }) {
  const set = (day: string, isOn: boolean) =>
    onValue(WEEKDAYS.filter((each) => (each === day ? isOn : value.includes(each))));
  return (
    <fieldset class="group">
      <legend>Days</legend>
      <div class="row">
        {WEEKDAYS.map((day) => (
          <Check key={day} checked={value.includes(day)} onValue={(isOn) => set(day, isOn)}>
            {capitalized(day)}
          </Check>
        ))}
      </div>
    </fieldset>
  );
}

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
