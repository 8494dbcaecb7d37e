// The port forwards of a NAT network.

import { prepare } from "../../api/dry-run";
import { touch } from "../../api/live";
import { forbidden } from "../../api/session";
import type { Network, PortForward } from "../../api/types";
import { at } from "../../lib/path";
import { Confirm } from "../../parts/dialogs/confirm";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { Choice, TextField } from "../../parts/forms/field";
import { useForm } from "../../parts/forms/form";
import { Panel } from "../../parts/layout/panel";

const PROTOCOLS = [
  ["tcp", "TCP"],
  ["udp", "UDP"],
] as const;
const PORT = { type: "number", min: 1, max: 65_535, required: true } as const;
const EMPTY_FORWARD = { protocol: "tcp" as PortForward["protocol"], port: "", vm: "", vm_port: "" };

export function ForwardsPanel({ network }: { network: Network }) {
  const dialog = (close: () => void) => <AddDialog network={network} onClose={close} />;
  const button = (
    <DialogButton little icon="plus" why={forbidden("operator")} dialog={dialog}>
      Forward a port
    </DialogButton>
  );
  return (
    <Panel title="Port forwards" flush actions={button}>
      {network.forwards.length === 0 && <p class="nothing">No port forwards.</p>}
      <table>
        <tbody>
          {network.forwards.map((forward) => (
            <Line key={`${forward.protocol}/${forward.port}`} network={network.name} forward={forward} />
          ))}
        </tbody>
      </table>
    </Panel>
  );
}

function Line({ network, forward }: { network: string; forward: PortForward }) {
  const { protocol, port, vm, vm_port, vm_address } = forward;
  const name = `${protocol}/${port}`;
  const request = prepare("DELETE", "/networks/{network}/forwards/{protocol}/{port}", {
    path: { network, protocol, port: String(port) },
  });
  const remove = async () => {
    await request.send();
    touch(`network/${network}`);
  };
  const confirm = (close: () => void) => (
    <Confirm
      title={`Remove the forward of ${name}?`}
      submit="Remove the forward"
      loses={`Its connections to ${vm} end.`}
      request={request}
      onSubmit={remove}
      onClose={close}
    />
  );
  const why = forbidden("operator");
  return (
    <tr>
      <th>{name}</th>
      <td class="wrap">
        <a href={at`/vms/${vm}`}>{`${vm}:${vm_port}`}</a>
        {vm_address === null && <div class="small text-warn">has no NIC in this network</div>}
      </td>
      <td class="number">
        <DialogButton little look="quiet" label={`Remove ${name}`} why={why} dialog={confirm}>
          Remove
        </DialogButton>
      </td>
    </tr>
  );
}

function AddDialog({ network, onClose }: { network: Network; onClose: () => void }) {
  const { name, floating_address, vms } = network;
  const { values, field } = useForm(EMPTY_FORWARD);
  const body = { ...values, port: Number(values.port), vm_port: Number(values.vm_port) };
  const request = prepare("POST", "/networks/{network}/forwards", { path: { network: name }, body });
  const submit = async () => {
    await request.send();
    touch(`network/${name}`);
  };
  const hint = `Clients connect to this port of ${floating_address ?? "the gateway host"}`;
  return (
    <FormDialog
      title={`Forward a port into ${name}`}
      submit="Forward"
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <Choice label="Protocol" {...field("protocol")} options={PROTOCOLS} />
      <TextField label="External port" hint={hint} {...PORT} {...field("port")} />
      <TextField label="Target VM" options={vms} required {...field("vm")} />
      <TextField label="Target port" {...PORT} {...field("vm_port")} />
    </FormDialog>
  );
}
