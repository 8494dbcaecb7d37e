// The maintenance of the cluster: its runs, their schedule, and the way to the maintenance of one host.

import { useLive } from "../../../api/live";
import { forbidden } from "../../../api/session";
import { maintenanceRuns } from "../../../api/sources";
import { isUnfinished } from "../../../lib/maintenance-run";
import { DialogButton } from "../../../parts/dialogs/dialog-button";
import { Page } from "../../../parts/layout/page";
import { ChooseHostPanel } from "../choose";
import { CurrentRunPanel } from "./current";
import { EarlierRunsPanel } from "./earlier";
import { SchedulePanel } from "./schedule";
import { StartDialog } from "./start-dialog";

export function MaintenanceRunsPage() {
  const live = useLive(maintenanceRuns);
  const current = live.value?.find(isUnfinished);
  const start = (
    <DialogButton
      look="main"
      why={
        forbidden("operator") ??
        (current && `Run ${current.number} is unfinished; only one run is allowed at a time`)
      }
      dialog={(close) => <StartDialog onClose={close} />}
    >
      Update all hosts
    </DialogButton>
  );
  return (
    <Page title="Maintenance" actions={start}>
      {/* The key closes the dialogs of a run that another one has replaced. */}
      {current && <CurrentRunPanel key={current.number} listed={current} />}
      <SchedulePanel />
      <EarlierRunsPanel live={live} />
      <ChooseHostPanel />
    </Page>
  );
}
