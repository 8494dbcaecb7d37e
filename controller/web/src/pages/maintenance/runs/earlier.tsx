// The runs that have ended.

import type { Live } from "../../../api/live";
import type { MaintenanceRun } from "../../../api/types";
import { isUnfinished, RUN_TONES } from "../../../lib/maintenance-run";
import { capitalized } from "../../../lib/words";
import { Button } from "../../../parts/buttons/button";
import { Dialog } from "../../../parts/dialogs/dialog";
import { DialogButton } from "../../../parts/dialogs/dialog-button";
import { Status } from "../../../parts/feedback/status";
import { Panel } from "../../../parts/layout/panel";
import { LiveTable } from "../../../parts/tables/live-table";
import { Ago } from "../../../parts/text/time";
import { unbroken } from "../../../parts/text/unbroken";
import { RunHosts } from "./hosts";
import { RunSummary } from "./summary";

export function EarlierRunsPanel({ live }: { live: Live<MaintenanceRun[]> }) {
  return (
    <Panel title="Earlier runs" flush>
      <LiveTable
        live={{ ...live, value: live.value?.filter((run) => !isUnfinished(run)) ?? null }}
        empty="No earlier runs."
        columns={["Run", "State", "Started", "Result"]}
        wide={["Result"]}
        row={(run) => <Line key={run.number} run={run} />}
      />
    </Panel>
  );
}

function Line({ run }: { run: MaintenanceRun }) {
  const details = (close: () => void) => (
    <Dialog title={`Run ${run.number}`} onClose={close}>
      <RunSummary run={run} />
      <RunHosts run={run} />
      <Button onClick={close}>Close</Button>
    </Dialog>
  );
  return (
    <tr>
      <th>{run.number}</th>
      <td>
        <Status tone={RUN_TONES[run.state]}>{run.state}</Status>
      </td>
      <td>
        <Ago ms={run.started_ms} />
      </td>
      <td class="wide wrap">{unbroken(capitalized(run.summary))}</td>
      <td class="number">
        <DialogButton little look="quiet" label={`Hosts of run ${run.number}`} dialog={details}>
          Hosts
        </DialogButton>
      </td>
    </tr>
  );
}
