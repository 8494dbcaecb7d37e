import type { MaintenanceRun } from "../../../api/types";
import { optionsText } from "../../../lib/maintenance-options";
import { RUN_TONES } from "../../../lib/maintenance-run";
import { callerName, capitalized } from "../../../lib/words";
import { Because, Notice } from "../../../parts/feedback/notice";
import { Status } from "../../../parts/feedback/status";
import { Facts } from "../../../parts/layout/panel";
import { Ago } from "../../../parts/text/time";
import { unbroken } from "../../../parts/text/unbroken";

/** The progress or the result of a run, and why it has stopped. */
export function RunSummary({ run }: { run: MaintenanceRun }) {
  const { state, reason, remedy, ended_ms, window_end_ms, unpatched_controllers } = run;
  const started = (
    <>
      <Ago ms={run.started_ms} /> by {callerName(run.requested_by)}
    </>
  );
  return (
    <div class="stack">
      <p class="wrap" role="status">
        {unbroken(capitalized(run.summary))}
      </p>
      {reason && (
        <Notice tone={reason.code === "cancelled" ? "info" : "warn"}>
          <Because reason={reason} />
        </Notice>
      )}
      <Facts
        facts={[
          ["State", <Status tone={RUN_TONES[state]}>{state}</Status>],
          ["Remedy", remedy && capitalized(remedy)],
          ["Started", started],
          ["Ended", ended_ms !== null && <Ago ms={ended_ms} />],
          ["End of window", window_end_ms !== null && <Ago ms={window_end_ms} />],
          ["Options", optionsText(run.options)],
          ["Command", run.exec && "`ctl maintenance run --exec` maintains each host"],
          [
            "Not patched",
            unpatched_controllers.length > 0 &&
              `Controllers whose machines have no agent: ${unpatched_controllers.join(", ")}`,
          ],
        ]}
      />
    </div>
  );
}
