// The gateway host, isolation, floating address and name resolution of a NAT network.

import { currentNetwork } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { hosts } from "../../api/sources";
import type { Network } from "../../api/types";
import { listed } from "../../lib/labels";
import { Confirm } from "../../parts/dialogs/confirm";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { byField, useEdit } from "../../parts/forms/edit";
import { Check, type CheckProps, Choice, type ChoiceProps, TextField } from "../../parts/forms/field";
import { Facts, Panel } from "../../parts/layout/panel";

interface NatProps {
  network: Network;
}

export function NatPanel({ network }: NatProps) {
  const { gateway_host, isolate, reachable, floating_address, resolves_names } = network;
  const dialog = (close: () => void) => <NatDialog network={network} onClose={close} />;
  const button = (
    <DialogButton little why={forbidden("operator")} dialog={dialog}>
      Change NAT
    </DialogButton>
  );
  const warning = <span class="text-warn">no: VMs can reach hosts, controllers and storage</span>;
  return (
    <Panel title="NAT" actions={button}>
      <Facts
        facts={[
          ["Gateway host", gateway_host ?? "none is suitable"],
          ["Chosen host", network.preferred_gateway_host && <ChosenHost network={network} />],
          ["Isolated", isolate ? "yes" : warning],
          ["Still reachable", isolate && reachable.join(", ")],
          ["Floating address", floating_address ?? "none; forwards use the gateway host's addresses"],
          ["Resolves VM names", resolves_names ? "yes" : "no"],
        ]}
      />
    </Panel>
  );
}

function ChosenHost({ network }: { network: Network }) {
  const { name, gateway_host, preferred_gateway_host } = network;
  const request = prepare("PATCH", "/networks/{network}", {
    path: { network: name },
    body: { preferred_gateway_host },
  });
  const moveBack = async () => {
    await request.send();
    touch(`network/${name}`);
  };
  const dialog = (close: () => void) => (
    <Confirm
      title={`Move the gateway of ${name} back?`}
      submit="Move the gateway"
      loses="Connections through the gateway break."
      request={request}
      onSubmit={moveBack}
      onClose={close}
    />
  );
  return (
    <>
      {preferred_gateway_host}{" "}
      {preferred_gateway_host !== gateway_host && (
        <DialogButton little why={forbidden("operator")} dialog={dialog}>
          Move back
        </DialogButton>
      )}
    </>
  );
}

export function GatewayHostChoice(props: Pick<ChoiceProps<string>, "value" | "onValue">) {
  const names = (useLive(hosts).value ?? []).map(({ name }) => [name, name] as const);
  return (
    <Choice
      label="NAT host"
      hint="The host that is the gateway whenever it can be. A move breaks the connections through it"
      options={[["", "chosen by the cluster"], ...names]}
      {...props}
    />
  );
}

export function IsolateCheck(props: Omit<CheckProps, "children">) {
  return <Check {...props}>Isolate VMs from private addresses, hosts, controllers and storage</Check>;
}

function valuesOf(network: Network) {
  return {
    host: network.preferred_gateway_host ?? "",
    isolate: network.isolate,
    reachable: network.reachable.join(", "),
    floating_address: network.floating_address ?? "",
    resolves_names: network.resolves_names,
  };
}

function bodyOf({ host, ...values }: ReturnType<typeof valuesOf>) {
  return {
    ...values,
    preferred_gateway_host: host || null,
    reachable: listed(values.reachable),
    floating_address: values.floating_address.trim() || null,
  };
}

function NatDialog({ network, onClose }: NatProps & { onClose: () => void }) {
  const { name } = network;
  const { values, field, changes, isEdited, save } = useEdit(network, {
    reread: currentNetwork,
    valuesOf,
    changeOf: byField(bodyOf),
  });
  const request = prepare("PATCH", "/networks/{network}", { path: { network: name }, body: changes });
  const submit = async () => {
    await save(request.send);
    touch(`network/${name}`);
  };
  return (
    <FormDialog
      title={`NAT of ${name}`}
      submit="Save"
      request={isEdited && request}
      onSubmit={submit}
      onClose={onClose}
    >
      <GatewayHostChoice {...field("host")} />
      <IsolateCheck checked={values.isolate} onValue={field("isolate").onValue} />
      <TextField
        label="Still reachable"
        hint="Addresses and CIDRs that isolated VMs may reach, separated by commas"
        {...field("reachable")}
      />
      <TextField
        label="Floating address"
        hint="An unused IPv4 address in the hosts' LAN. The gateway host holds it for the port forwards"
        {...field("floating_address")}
      />
      <Check checked={values.resolves_names} onValue={field("resolves_names").onValue}>
        Resolve the names of VMs
      </Check>
    </FormDialog>
  );
}
