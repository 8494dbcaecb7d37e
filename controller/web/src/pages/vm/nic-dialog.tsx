import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { networks } from "../../api/sources";
import type { Nic } from "../../api/types";
import { listed } from "../../lib/labels";
import { FormDialog } from "../../parts/dialog";
import { Check, TextField } from "../../parts/field";
import { useForm } from "../../parts/form";

/** Sends only the changed fields: teams may not set the address, MAC and VLAN lists. */
export function NicDialog({ vm, nic, onClose }: { vm: string; nic: Nic; onClose: () => void }) {
  const [before] = useState({
    network: nic.network,
    ip: nic.ip ?? "",
    link_down: nic.link_down,
    addresses: nic.addresses.join(", "),
    macs: nic.macs.join(", "),
    vlans: nic.vlans.join(", "),
  });
  const { values, field, update } = useForm(before);
  const known = useLive(networks).value ?? [];
  const submit = async () => {
    const isChanged = (key: keyof typeof before) => values[key] !== before[key];
    const body = {
      ...(isChanged("network") && { network: values.network }),
      ...((isChanged("network") || isChanged("ip")) && { ip: values.ip.trim() }),
      ...(isChanged("link_down") && { link_down: values.link_down }),
      ...(isChanged("addresses") && { addresses: listed(values.addresses) }),
      ...(isChanged("macs") && { macs: listed(values.macs) }),
      ...(isChanged("vlans") && { vlans: listed(values.vlans) }),
    };
    await change("PATCH", "/vms/{vm}/nics/{nic}", { path: { vm, nic: nic.mac ?? nic.network }, body });
    touch(`vm/${vm}`);
  };
  const hint = "The guest may also send from these. Separated by commas";
  return (
    <FormDialog title={`NIC of ${vm} in ${nic.network}`} submit="Save" onSubmit={submit} onClose={onClose}>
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
