import { useState } from "preact/hooks";

import { currentVm } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { networks } from "../../api/sources";
import type { Nic, Vm } from "../../api/types";
import { edited } from "../../lib/edit";
import { listed } from "../../lib/labels";
import { FormDialog } from "../../parts/dialogs/dialog";
import { useEdit } from "../../parts/forms/edit";
import { Check, TextField } from "../../parts/forms/field";

function valuesOf(nic: Nic) {
  return {
    network: nic.network,
    ip: nic.ip ?? "",
    link_down: nic.link_down,
    addresses: nic.addresses.join(", "),
    macs: nic.macs.join(", "),
    vlans: nic.vlans.join(", "),
  };
}

type Values = ReturnType<typeof valuesOf>;

function bodyOf(values: Values) {
  const { ip, addresses, macs, vlans } = values;
  return { ...values, ip: ip.trim(), addresses: listed(addresses), macs: listed(macs), vlans: listed(vlans) };
}

/** An address belongs to its network, so another network always comes with one. */
function changeOf(before: Values, after: Values) {
  const ip = after.network !== before.network && { ip: after.ip.trim() };
  return { ...edited(bodyOf(before), bodyOf(after)), ...ip };
}

const idOf = ({ mac, network }: Nic) => mac ?? network;

export function NicDialog({ vm, nic, onClose }: { vm: Vm; nic: Nic; onClose: () => void }) {
  const { values, field, update, changes, isEdited, save } = useEdit(vm, {
    reread: currentVm,
    // The cluster refuses the change if the NIC is gone.
    valuesOf: ({ spec }) => valuesOf(spec.nics.find((each) => idOf(each) === idOf(nic)) ?? nic),
    changeOf,
  });
  const [before] = useState(values);
  const known = useLive(networks).value ?? [];
  const request = prepare("PATCH", "/vms/{vm}/nics/{nic}", {
    path: { vm: vm.name, nic: idOf(nic) },
    body: changes,
  });
  const submit = async () => {
    await save(request.send);
    touch(`vm/${vm.name}`);
  };
  const hint = "The guest may also send from these. Separated by commas";
  return (
    <FormDialog
      title={`NIC of ${vm.name} in ${nic.network}`}
      submit="Save"
      request={isEdited && request}
      onSubmit={submit}
      onClose={onClose}
    >
      <TextField
        label="Network"
        value={values.network}
        onValue={(network) => update({ network, ip: network === before.network ? before.ip : "" })}
        options={known.map(({ name }) => name)}
        required
      />
      <TextField label="IP address" hint="Leave empty to assign one automatically" {...field("ip")} />
      <Check checked={values.link_down} onValue={field("link_down").onValue}>
        Link down, as if the cable were pulled
      </Check>
      {forbidden("operator") === null && (
        <>
          <TextField label="Additional addresses and CIDRs" hint={hint} {...field("addresses")} />
          <TextField label="Additional MAC addresses" hint={hint} {...field("macs")} />
          <TextField
            label="Allowed VLANs"
            hint="Such as 10, 20-29. If empty, the network decides"
            {...field("vlans")}
          />
        </>
      )}
    </FormDialog>
  );
}
