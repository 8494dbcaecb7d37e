import { useState } from "preact/hooks";

import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { clusterStatus } from "../../api/sources";
import { shutdownProgress } from "../../lib/shutdown";
import { Confirm } from "../../parts/dialogs/confirm";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { TextField } from "../../parts/forms/field";
import { Loaded } from "../../parts/feedback/loaded";
import { Notice } from "../../parts/feedback/notice";
import { Panel } from "../../parts/layout/panel";

export function ShutdownPanel() {
  const live = useLive(clusterStatus);
  const { value } = live;
  const progress = value?.shutdown && shutdownProgress(value.shutdown);
  const [label, Dialog] = progress
    ? (["Start the cluster", StartDialog] as const)
    : (["Shut the cluster down", ShutdownDialog] as const);
  // Changing `key` closes an open dialog when another user begins or ends a shutdown.
  const action = value && (
    <DialogButton key={label} little why={forbidden("admin")} dialog={(close) => <Dialog onClose={close} />}>
      {label}
    </DialogButton>
  );
  return (
    <Panel title="Shutdown" actions={action}>
      <Loaded live={live}>
        {() =>
          progress ? (
            <Notice tone="warn">
              {progress.title}. {progress.detail}.
            </Notice>
          ) : (
            <p>
              Shut all guests down before you power the machines off. The same VMs start after the next boot.
            </p>
          )
        }
      </Loaded>
    </Panel>
  );
}

function ShutdownDialog({ onClose }: { onClose: () => void }) {
  const [seconds, setSeconds] = useState("180");
  const request = prepare("POST", "/cluster/shutdown", { body: { force_after_ms: Number(seconds) * 1000 } });
  const submit = async () => {
    await request.send();
    touch("cluster/");
  };
  return (
    <Confirm
      title="Shut the cluster down?"
      submit="Shut all guests down"
      loses="All guests shut down, the lowest priority first. No VM starts until the hosts have rebooted or you start the cluster."
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <TextField
        label="Time for each guest (s)"
        hint="A VM whose guest has not shut down by then is stopped, and loses unsaved data"
        type="number"
        min={1}
        max={86_400}
        value={seconds}
        onValue={setSeconds}
        required
      />
    </Confirm>
  );
}

function StartDialog({ onClose }: { onClose: () => void }) {
  const request = prepare("POST", "/cluster/start", {});
  const submit = async () => {
    await request.send();
    touch("cluster/");
  };
  return (
    <FormDialog
      title="Start the cluster?"
      submit="Start the VMs"
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <p>
        The VMs that ran before the shutdown start again. Make sure that no machine is about to be powered
        off.
      </p>
    </FormDialog>
  );
}
