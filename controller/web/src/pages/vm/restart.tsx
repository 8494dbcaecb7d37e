import { useState } from "preact/hooks";

import { withRetries } from "../../api/client";
import { currentVm } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { touch } from "../../api/live";
import { forbidden } from "../../api/session";
import type { Vm } from "../../api/types";
import { POWER_OFF_LOSES } from "../../api/vm-actions";
import { Button } from "../../parts/buttons/button";
import { FormDialog } from "../../parts/dialogs/dialog";
import { Check } from "../../parts/forms/field";
import { Notice } from "../../parts/feedback/notice";
import { say } from "../../parts/feedback/toasts";

/** Restart button. Stays enabled during a restart, so that the user can force one if the guest ignores the power button. */
export function RestartButton({ vm }: { vm: Vm }) {
  const [isOpen, setOpen] = useState(false);
  const why =
    forbidden("vm-user", vm.spec.labels) ??
    (vm.state === "running" ? null : `The VM is ${vm.state}; only running VMs can be restarted`) ??
    (vm.wanted_running ? null : "The VM is shutting down");
  return (
    <>
      <Button why={why} onClick={() => setOpen(true)}>
        Restart
      </Button>
      {isOpen && <RestartDialog seen={vm} onClose={() => setOpen(false)} />}
    </>
  );
}

function RestartDialog(props: { seen: Vm; onClose: () => void }) {
  const { onClose } = props;
  const [seen] = useState(props.seen);
  const vm = seen.name;
  const [force, setForce] = useState(false);
  const request = prepare("POST", "/vms/{vm}/restart", { path: { vm }, body: { force } });
  const submit = async () => {
    const { etag } = await withRetries((signal) => currentVm(seen, signal));
    await request.send({ ifMatch: etag });
    touch(`vm/${vm}`);
    say(`${vm} is restarting`);
  };
  return (
    <FormDialog
      title={`Restart ${vm}?`}
      submit={`Restart ${vm}`}
      danger={force}
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <p>The guest is asked to shut down. The VM then starts again, on the same host if possible.</p>
      <Check checked={force} onValue={setForce}>
        Force the restart: do not wait for the guest
      </Check>
      {force && <Notice tone="warn">{POWER_OFF_LOSES}</Notice>}
    </FormDialog>
  );
}
