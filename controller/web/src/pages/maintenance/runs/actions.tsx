// Pauses, resumes and aborts the unfinished run.

import { useState } from "preact/hooks";

import { change } from "../../../api/client";
import { prepare } from "../../../api/dry-run";
import { touch } from "../../../api/live";
import { forbidden } from "../../../api/session";
import type { MaintenanceRun } from "../../../api/types";
import { counted } from "../../../lib/format";
import { hasFailed } from "../../../lib/maintenance-run";
import { Button } from "../../../parts/buttons/button";
import { Confirm, ConfirmCancel } from "../../../parts/dialogs/confirm";
import { DialogButton } from "../../../parts/dialogs/dialog-button";
import { useAction } from "../../../parts/feedback/action";

async function pause(): Promise<void> {
  await change("POST", "/maintenance/pause");
  touch("maintenance/");
}

const resumption = (skip: string[]) => prepare("POST", "/maintenance/resume", { body: { skip } });

async function resume(skip: string[]): Promise<void> {
  await resumption(skip).send();
  touch("maintenance/");
}

const ABORT = prepare("POST", "/maintenance/abort");

async function abort(): Promise<void> {
  await ABORT.send();
  touch("maintenance/", "host/");
}

export function RunActions({ run }: { run: MaintenanceRun }) {
  const { busy, run: act } = useAction();
  const isPaused = run.state === "paused";
  const failed = run.hosts.filter(hasFailed).map(({ host }) => host);
  const refusal = forbidden("operator");
  const why =
    refusal ?? (run.exec ? "This run executes a command. Continue it with ctl, as its remedy says" : null);
  const confirmAbort = (close: () => void) => (
    <ConfirmCancel
      title={`Abort run ${run.number}?`}
      submit="Abort the run"
      loses="The remaining hosts are not updated. A host that the run has drained stays cordoned until you restore it. An installation that has begun continues."
      request={ABORT}
      onSubmit={abort}
      onClose={close}
    />
  );
  return (
    <>
      {isPaused ? (
        <Button little look="main" why={why} busy={busy} onClick={() => act(() => resume([]))}>
          Resume
        </Button>
      ) : (
        <Button
          little
          why={refusal}
          busy={busy}
          onClick={() => act(pause, "Run paused; steps that have begun continue")}
        >
          Pause
        </Button>
      )}
      {isPaused && failed.length > 0 && (
        <DialogButton little why={why} dialog={(close) => <SkipDialog failed={failed} onClose={close} />}>
          {`Resume and skip ${failed.length === 1 ? failed.join() : counted(failed.length, "host")}`}
        </DialogButton>
      )}
      <DialogButton little look="danger" why={refusal} dialog={confirmAbort}>
        Abort
      </DialogButton>
    </>
  );
}

function SkipDialog({ failed, onClose }: { failed: string[]; onClose: () => void }) {
  // A host that fails while the dialog is open is not skipped.
  const [names] = useState(failed);
  return (
    <Confirm
      title={`Skip ${names.join(", ")}?`}
      submit="Skip and resume"
      loses="A skipped host stays as it is: if it was drained, it stays cordoned until you restore it. The run takes the next host out even while a skipped one is down or drained."
      request={resumption(names)}
      onSubmit={() => resume(names)}
      onClose={onClose}
    />
  );
}
