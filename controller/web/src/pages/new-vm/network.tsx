import { useLive } from "../../api/live";
import { choices } from "../../api/sources";
import type { Network, NewNetwork } from "../../api/types";
import { kindOf } from "../../lib/networks";
import { Choice } from "../../parts/forms/field";

const NO_NETWORK = "Without a network, the guest is reachable only by its console";

interface Bound {
  value: string;
  onValue: (network: string) => void;
}

export interface NetworkFieldProps extends Bound {
  /** Null until the networks are read. */
  existing: readonly Network[] | null;
  /** Networks that the form can create. */
  suggested: readonly NewNetwork[];
}

export function NetworkField({ existing, suggested, ...field }: NetworkFieldProps) {
  const options = [
    ...(existing ?? []).map((network) => [network.name, `${network.name} (${kindOf(network)})`] as const),
    ...suggested.map(({ name, nat, isolate }) => {
      const kind = nat ? "NAT" : "the hosts' bridge";
      return [name, `create ${name} (${kind}${isolate ? ", isolated" : ""})`] as const;
    }),
  ];
  return (
    <Choice
      label="Network"
      hint={field.value === "" && NO_NETWORK}
      {...field}
      options={[["", "none"], ...options]}
    />
  );
}

/** Offers the networks that are published to the user's teams, and those that their VMs use. */
export function TeamNetworkField(field: Bound) {
  const known = useLive(choices).value;
  const options = (known?.networks ?? []).map((name) => [name, name] as const);
  const hint =
    known?.networks.length === 0
      ? "No network is published to your team. Ask an administrator to publish one under Access"
      : field.value === "" && NO_NETWORK;
  return <Choice label="Network" hint={hint} {...field} options={[["", "none"], ...options]} />;
}
