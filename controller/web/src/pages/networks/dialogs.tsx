import { currentNetwork } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { hosts } from "../../api/sources";
import type { Network } from "../../api/types";
import { canIsolate, EMPTY_NETWORK, type NetworkForm, networkOf } from "../../lib/networks";
import { at } from "../../lib/path";
import { navigate } from "../../lib/router";
import { FormDialog } from "../../parts/dialogs/dialog";
import { byField, useEdit } from "../../parts/forms/edit";
import { Check, Choice, NameField, TextField } from "../../parts/forms/field";
import { Folded } from "../../parts/layout/folded";
import { type Form, useForm } from "../../parts/forms/form";
import { GatewayHostChoice, IsolateCheck } from "./nat";

const KINDS = [
  ["nat", "NAT: VMs reach the outside through a host"],
  ["bridge", "bridge: VMs are in a LAN of the hosts"],
  ["vlan", "VLAN on a bridge of the hosts"],
  ["vxlan", "VXLAN: between VMs only"],
] as const;

export const PERMISSIONS = [
  ["allow_spoofing", "send with any source address"],
  ["allow_vlan_tags", "send VLAN tags"],
  ["allow_dhcp_server", "answer DHCP requests"],
] as const;

export function CreateDialog({ onClose }: { onClose: () => void }) {
  const form = useForm(EMPTY_NETWORK);
  const { values, field } = form;
  const { kind } = values;
  const carriers = useLive(hosts).value ?? [];
  const bridges = [...new Set(carriers.flatMap(({ networks }) => networks))];
  const isolate = values.isolate ?? canIsolate(carriers);
  const request = prepare("POST", "/networks", { body: networkOf({ ...values, isolate }) });
  const submit = async () => {
    await request.send();
    navigate(at`/networks/${values.name}`);
  };
  return (
    <FormDialog title="New network" submit="Create" request={request} onSubmit={submit} onClose={onClose}>
      <Choice label="Kind" {...field("kind")} options={KINDS} />
      {kind === "bridge" ? (
        <TextField
          label="Name"
          hint="The name under which the hosts offer the bridge"
          {...field("name")}
          options={bridges}
          required
        />
      ) : (
        <NameField label="Name" {...field("name")} />
      )}
      {kind === "vlan" && (
        <>
          <TextField label="Bridge" {...field("trunk")} options={bridges} required />
          <TextField label="VLAN ID" type="number" min={1} max={4094} {...field("vlan")} required />
        </>
      )}
      {kind === "vxlan" && (
        <TextField label="VNI" type="number" min={1} max={2 ** 24 - 1} {...field("vni")} required />
      )}
      <TextField
        label="Subnet"
        hint={`For example 10.1.0.0/24. If empty, the cluster ${kind === "nat" ? "chooses one" : "assigns no addresses"}`}
        {...field("subnet")}
      />
      {kind === "nat" && <IsolateCheck checked={isolate} onValue={field("isolate").onValue} />}
      <Folded title="More settings">
        <TextField label="Gateway" hint="Default: the first address of the subnet" {...field("gateway")} />
        {kind === "nat" && <GatewayHostChoice {...field("preferred_gateway_host")} />}
        <AddressFields form={form} />
        <TextField label="MTU" type="number" {...field("mtu")} />
        {PERMISSIONS.map(([key, text]) => (
          <Check key={key} checked={values[key]} onValue={field(key).onValue}>
            Guests may {text}
          </Check>
        ))}
      </Folded>
    </FormDialog>
  );
}

function addressesOf(values: NetworkForm) {
  const { range = null, excluded = [], dns = [] } = networkOf(values);
  return { range, excluded, dns };
}

export function ChangeDialog({ network, onClose }: { network: Network; onClose: () => void }) {
  const { name } = network;
  const form = useEdit(network, {
    reread: currentNetwork,
    valuesOf: ({ range, excluded, dns }) => ({
      ...EMPTY_NETWORK,
      range: range ?? "",
      excluded: excluded.join(", "),
      dns: dns.join(", "),
    }),
    changeOf: byField(addressesOf),
  });
  const request = prepare("PATCH", "/networks/{network}", { path: { network: name }, body: form.changes });
  const submit = async () => {
    await form.save(request.send);
    touch(`network/${name}`);
  };
  return (
    <FormDialog
      title={`Addresses of ${name}`}
      submit="Save"
      request={form.isEdited && request}
      onSubmit={submit}
      onClose={onClose}
    >
      <p>Existing VMs keep their addresses. Only DHCP clients get new DNS servers.</p>
      <AddressFields form={form} />
    </FormDialog>
  );
}

function AddressFields({ form: { field } }: { form: Form<NetworkForm> }) {
  return (
    <>
      <TextField
        label="Range"
        hint="For example 10.1.0.100-10.1.0.199. Default: the whole subnet"
        {...field("range")}
      />
      <TextField label="Excluded" hint="Addresses and ranges, separated by commas" {...field("excluded")} />
      <TextField label="DNS servers" hint="Separated by commas" {...field("dns")} />
    </>
  );
}
