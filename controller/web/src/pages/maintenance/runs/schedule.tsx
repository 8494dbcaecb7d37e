// Shows and removes the schedule of runs.

import { prepare } from "../../../api/dry-run";
import { touch, useLive } from "../../../api/live";
import { forbidden } from "../../../api/session";
import { maintenanceSchedule } from "../../../api/sources";
import type { MaintenanceSchedule } from "../../../api/types";
import { span } from "../../../lib/format";
import { optionsText } from "../../../lib/maintenance-options";
import { Confirm } from "../../../parts/dialogs/confirm";
import { DialogButton } from "../../../parts/dialogs/dialog-button";
import { Loaded } from "../../../parts/feedback/loaded";
import { Facts, Panel } from "../../../parts/layout/panel";
import { Ago } from "../../../parts/text/time";
import { ScheduleDialog } from "./schedule-dialog";

export function SchedulePanel() {
  const live = useLive(maintenanceSchedule);
  const actions = live.value && <Actions schedule={live.value.schedule} />;
  return (
    <Panel title="Schedule" actions={actions}>
      <Loaded live={live}>
        {({ schedule }) =>
          schedule ? <Details schedule={schedule} /> : <p class="muted">No runs are scheduled.</p>
        }
      </Loaded>
    </Panel>
  );
}

function Details({ schedule }: { schedule: MaintenanceSchedule }) {
  const { time, days, time_zone, window_ms, next_run_ms, options } = schedule;
  return (
    <Facts
      facts={[
        ["Start", `${days.join(", ") || "daily"} at ${time} (${time_zone})`],
        ["Window", span(window_ms)],
        ["Next run", next_run_ms === null ? "unknown" : <Ago ms={next_run_ms} />],
        ["Options", optionsText(options)],
      ]}
    />
  );
}

function Actions({ schedule }: { schedule: MaintenanceSchedule | null }) {
  const request = prepare("DELETE", "/maintenance/schedule");
  const remove = async () => {
    await request.send();
    touch("maintenance/");
  };
  const confirm = (close: () => void) => (
    <Confirm
      title="Remove the schedule?"
      submit="Remove the schedule"
      loses="Hosts are no longer updated automatically. A run that has started continues."
      request={request}
      onSubmit={remove}
      onClose={close}
    />
  );
  return (
    <>
      <DialogButton
        little
        why={forbidden("operator")}
        dialog={(close) => <ScheduleDialog schedule={schedule} onClose={close} />}
      >
        {schedule ? "Change the schedule" : "Set a schedule"}
      </DialogButton>
      {schedule && (
        <DialogButton little why={forbidden("operator")} dialog={confirm}>
          Remove
        </DialogButton>
      )}
    </>
  );
}
