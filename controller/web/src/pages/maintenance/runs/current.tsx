// The run that is in progress or paused.

import { useLive } from "../../../api/live";
import { hosts, maintenanceRun } from "../../../api/sources";
import type { MaintenanceRun } from "../../../api/types";
import { isUnfinished } from "../../../lib/maintenance-run";
import { Loaded } from "../../../parts/feedback/loaded";
import { Panel } from "../../../parts/layout/panel";
import { RunActions } from "./actions";
import { RunHosts } from "./hosts";
import { RunSummary } from "./summary";

/** `listed` is the run in the list of runs, which is read too rarely to show the steps. */
export function CurrentRunPanel({ listed }: { listed: MaintenanceRun }) {
  const live = useLive(maintenanceRun(listed.number));
  const known = useLive(hosts).value ?? [];
  const run = live.value ?? listed;
  const actions = isUnfinished(run) && <RunActions run={run} />;
  return (
    <Panel title={`Run ${run.number}`} flush actions={actions}>
      <Loaded live={live}>
        {() => (
          <>
            <div class="inside">
              <RunSummary run={run} />
            </div>
            <RunHosts run={run} hosts={known} />
          </>
        )}
      </Loaded>
    </Panel>
  );
}
