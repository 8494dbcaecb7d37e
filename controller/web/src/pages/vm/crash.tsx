// Shows a guest's last panic or hang, and sends an NMI to trigger a panic.

import { useState } from "preact/hooks";

import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { vmCrash } from "../../api/sources";
import type { Vm } from "../../api/types";
import { Button } from "../../parts/buttons/button";
import { Dialog, FormDialog } from "../../parts/dialogs/dialog";
import { Loaded } from "../../parts/feedback/loaded";
import { Notice } from "../../parts/feedback/notice";
import { Ago } from "../../parts/text/time";
import { say } from "../../parts/feedback/toasts";

export function CrashNotice({ vm }: { vm: Vm }) {
  const [isOpen, setOpen] = useState(false);
  const crash = vm.last_crash;
  if (!crash) return null;
  return (
    <>
      <Notice
        tone={crash.current ? "bad" : "info"}
        actions={
          <Button why={forbidden("vm-user", vm.spec.labels)} onClick={() => setOpen(true)}>
            Show last output
          </Button>
        }
      >
        {crash.kind === "hang" ? "The guest's watchdog expired" : "The guest panicked"} on {crash.host}{" "}
        <Ago ms={crash.at_ms} />.{crash.current && " It has not restarted since."}
      </Notice>
      {isOpen && <CrashDialog vm={vm.name} onClose={() => setOpen(false)} />}
    </>
  );
}

function CrashDialog({ vm, onClose }: { vm: string; onClose: () => void }) {
  const live = useLive(vmCrash(vm));
  return (
    <Dialog title={`Last output of ${vm} before its crash`} onClose={onClose}>
      <Loaded live={live}>
        {(found) => (
          <pre class="output">{found.console || "No console output is stored for this crash."}</pre>
        )}
      </Loaded>
      <Button onClick={onClose}>Close</Button>
    </Dialog>
  );
}

export function NmiButton({ vm }: { vm: Vm }) {
  const [isOpen, setOpen] = useState(false);
  const why =
    forbidden("vm-user", vm.spec.labels) ??
    (vm.state === "running" ? null : `The VM is ${vm.state}; only running VMs can get an NMI`);
  const request = prepare("POST", "/vms/{vm}/nmi", { path: { vm: vm.name } });
  const submit = async () => {
    await request.send();
    touch(`vm/${vm.name}`);
    say(`NMI requested for ${vm.name}`);
  };
  return (
    <>
      <Button why={why} onClick={() => setOpen(true)}>
        Send NMI
      </Button>
      {isOpen && (
        <FormDialog
          title={`Send an NMI to ${vm.name}?`}
          submit={`Interrupt ${vm.name}`}
          danger
          request={request}
          onSubmit={submit}
          onClose={() => setOpen(false)}
        >
          <p>A non-maskable interrupt makes a guest that is set up for it panic and write a crash dump.</p>
        </FormDialog>
      )}
    </>
  );
}
