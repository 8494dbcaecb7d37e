// Sets or changes the schedule of runs.

import { read, withRetries } from "../../../api/client";
import { prepare } from "../../../api/dry-run";
import { ApiError } from "../../../api/errors";
import { touch } from "../../../api/live";
import type { MaintenanceSchedule } from "../../../api/types";
import {
  optionsProblem,
  otherOptions,
  scheduleFields,
  scheduleForm,
  scheduleRequest,
} from "../../../lib/maintenance-options";
import { daysProblem } from "../../../lib/weekdays";
import { FormDialog } from "../../../parts/dialogs/dialog";
import { DaysField } from "../../../parts/forms/days-field";
import { byField, useEdit } from "../../../parts/forms/edit";
import { TextField } from "../../../parts/forms/field";
import { unbroken } from "../../../parts/text/unbroken";
import { OptionsFields } from "./options-fields";

const WINDOW_MINUTES_MAX = 7 * 24 * 60;

/** Fails if somebody has set the first schedule, or has removed the one that the dialog shows. */
async function reread(opened: MaintenanceSchedule | null, signal: AbortSignal) {
  const { schedule } = (await read("/maintenance/schedule", { signal })).value;
  if ((schedule === null) === (opened === null)) return { value: schedule, etag: null };
  const what = schedule ? "set a schedule" : "removed the schedule";
  throw new ApiError(`Since this dialog was opened, somebody has ${what}. Nothing was saved`, "changed", 412);
}

export interface ScheduleDialogProps {
  /** Null if there is no schedule yet. */
  schedule: MaintenanceSchedule | null;
  onClose: () => void;
}

export function ScheduleDialog({ schedule, onClose }: ScheduleDialogProps) {
  const { opened, values, field, update, changes, isEdited, save } = useEdit(schedule, {
    reread,
    valuesOf: scheduleForm,
    changeOf: byField(scheduleFields),
  });
  const requestOf = (current: MaintenanceSchedule | null) => {
    const body = scheduleRequest(current, opened ? changes : scheduleFields(values));
    return prepare("POST", "/maintenance/schedule", { body });
  };
  const submit = async () => {
    if (opened) {
      await save((_, current) => requestOf(current).send());
    } else {
      await withRetries((signal) => reread(null, signal));
      await requestOf(null).send();
    }
    touch("maintenance/");
  };
  const others = opened ? otherOptions(opened.options) : [];
  return (
    <FormDialog
      title="Schedule of runs"
      submit="Save"
      why={daysProblem(values.days) ?? optionsProblem(values)}
      request={(!opened || isEdited) && requestOf(opened)}
      onSubmit={submit}
      onClose={onClose}
    >
      <p>Each run drains, updates and reboots the hosts that need it. It skips cordoned hosts.</p>
      <TextField label="Time of day" hint="Such as 03:00" required {...field("time")} />
      <DaysField {...field("days")} />
      <TextField
        label="Time zone"
        options={Intl.supportedValuesOf("timeZone")}
        required
        {...field("timeZone")}
      />
      <TextField
        label="Window, minutes"
        hint="After this time, the run drains no further host"
        type="number"
        step="any"
        min={1}
        max={WINDOW_MINUTES_MAX}
        required
        {...field("windowMinutes")}
      />
      <OptionsFields values={values} update={update} label={opened?.options.label ?? null} />
      {others.length > 0 && (
        <p class="small muted">
          {unbroken(`These options stay, and ctl can change them: ${others.join("; ")}.`)}
        </p>
      )}
    </FormDialog>
  );
}
