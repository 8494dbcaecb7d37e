import { useState } from "preact/hooks";

import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { networks } from "../../api/sources";
import type { Nic, Vm } from "../../api/types";
import { defaultNetwork } from "../../lib/networks";
import { Button } from "../../parts/buttons/button";
import { Confirm } from "../../parts/dialogs/confirm";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { TextField } from "../../parts/forms/field";
import { Panel } from "../../parts/layout/panel";
import { say } from "../../parts/feedback/toasts";
import { whyNoHotPlug } from "./hot-plug";
import { NicDialog } from "./nic-dialog";

export function NicsPanel({ vm }: { vm: Vm }) {
  const [isOpen, setOpen] = useState(false);
  const [leaving, setLeaving] = useState<Nic | null>(null);
  const why = forbidden("operator", vm.spec.labels) ?? whyNoHotPlug(vm);
  const detachment = (nic: Nic) =>
    prepare("DELETE", "/vms/{vm}/nics/{nic}", { path: { vm: vm.name, nic: nic.mac ?? nic.network } });
  const detach = async (nic: Nic) => {
    await detachment(nic).send();
    touch(`vm/${vm.name}`);
    say(
      vm.state === "running"
        ? `The guest was asked to release its NIC in ${nic.network}`
        : "The NIC is detached",
    );
  };
  return (
    <Panel
      title="NICs"
      flush
      actions={
        <Button little why={why} onClick={() => setOpen(true)}>
          Attach
        </Button>
      }
    >
      {vm.spec.nics.length === 0 && <p class="nothing">No NICs.</p>}
      <table>
        <tbody>
          {vm.spec.nics.map((nic) => (
            <tr key={nic.mac ?? nic.network}>
              <th class="wrap">
                {nic.network}
                {nic.link_down && <div class="text-warn small">link down</div>}
                {nic.detaching && !nic.unplugged && (
                  <div class="text-warn small">detaching: the guest has not released it</div>
                )}
                {nic.unplugged && (
                  <div class="text-warn small">disconnected: inherited from the original VM</div>
                )}
              </th>
              <td class="wrap">
                {nic.ip ?? nic.seen.join(", ")}
                {nic.problem && <div class="text-warn small">{nic.problem}</div>}
                <div class="muted mono">{nic.mac}</div>
                <div class="small muted">{[...nic.addresses, ...nic.macs].join(", ")}</div>
                {nic.vlans.length > 0 && <div class="small muted">VLANs {nic.vlans.join(", ")}</div>}
              </td>
              <td class="number">
                <DialogButton
                  little
                  look="quiet"
                  why={why ?? (nic.unplugged ? "The NIC is disconnected; attach a new one" : null)}
                  label={`Edit the NIC in ${nic.network}`}
                  dialog={(close) => <NicDialog vm={vm} nic={nic} onClose={close} />}
                >
                  Edit
                </DialogButton>
                <Button
                  little
                  look="quiet"
                  why={why}
                  label={`Detach the NIC in ${nic.network}`}
                  onClick={() => setLeaving(nic)}
                >
                  Detach
                </Button>
              </td>
            </tr>
          ))}
        </tbody>
      </table>
      {isOpen && <AttachDialog vm={vm} onClose={() => setOpen(false)} />}
      {leaving && (
        <Confirm
          title={`Detach the NIC in ${leaving.network} from ${vm.name}?`}
          submit="Detach the NIC"
          loses={`The guest cannot reach ${leaving.network} any more, and its address ${leaving.ip ?? ""} may go to another VM.`}
          request={detachment(leaving)}
          onSubmit={() => detach(leaving)}
          onClose={() => setLeaving(null)}
        />
      )}
    </Panel>
  );
}

function AttachDialog({ vm, onClose }: { vm: Vm; onClose: () => void }) {
  const [chosen, setNetwork] = useState<string | null>(null);
  const [ip, setIp] = useState("");
  const known = useLive(networks).value ?? [];
  const network = chosen ?? defaultNetwork(known);
  const request = prepare("POST", "/vms/{vm}/nics", {
    path: { vm: vm.name },
    body: { network, ip: ip || null },
  });
  const submit = async () => {
    await request.send();
    touch(`vm/${vm.name}`);
    say(`${vm.name} has a NIC in ${network}`);
  };
  return (
    <FormDialog
      title={`Attach a NIC to ${vm.name}`}
      submit="Attach"
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <TextField
        label="Network"
        value={network}
        onValue={setNetwork}
        options={known.map(({ name }) => name)}
        required
      />
      <TextField
        label="IP address"
        hint="Leave empty to assign one automatically"
        value={ip}
        onValue={setIp}
      />
    </FormDialog>
  );
}
