// Converts the new-network form into a request, and suggests networks that need no host configuration.

import type { Host, Network, NewNetwork } from "../api/types";
import { listed } from "./labels";

export const EMPTY_NETWORK = {
  name: "",
  kind: "nat" as "nat" | "bridge" | "vlan" | "vxlan",
  trunk: "",
  vlan: "",
  vni: "",
  mtu: "",
  subnet: "",
  gateway: "",
  preferred_gateway_host: "",
  range: "",
  excluded: "",
  dns: "",
  /** Null until the user chooses. */
  isolate: null as boolean | null,
  allow_spoofing: false,
  allow_vlan_tags: false,
  allow_dhcp_server: false,
};

export type NetworkForm = typeof EMPTY_NETWORK;

/** Builds the request, omitting fields that do not apply to the chosen network kind. */
export function networkOf(form: NetworkForm): NewNetwork {
  const { name, kind, trunk, preferred_gateway_host, allow_spoofing, allow_vlan_tags, allow_dhcp_server } =
    form;
  return {
    name,
    ...(kind === "nat" && { nat: true, isolate: form.isolate }),
    ...(kind === "nat" && preferred_gateway_host !== "" && { preferred_gateway_host }),
    ...(kind === "vlan" && { trunk, vlan: Number(form.vlan) }),
    ...(kind === "vxlan" && { kind, vni: Number(form.vni) }),
    mtu: form.mtu ? Number(form.mtu) : null,
    subnet: form.subnet.trim() || null,
    gateway: form.gateway.trim() || null,
    range: form.range.trim() || null,
    excluded: listed(form.excluded),
    dns: listed(form.dns),
    allow_spoofing,
    allow_vlan_tags,
    allow_dhcp_server,
  };
}

export function kindOf({ nat, vni, vlan, trunk }: Network): string {
  if (nat) return "NAT";
  if (vlan !== null) return `VLAN ${vlan} on ${trunk ?? ""}`;
  return vni === null ? "bridge" : `VXLAN ${vni}`;
}

/** The preselected network: the cluster's only network, or else none. */
export function defaultNetwork(existing: readonly Pick<Network, "name">[] | null): string {
  return existing?.length === 1 ? (existing[0]?.name ?? "") : "";
}

/** Whether networks can be isolated. If no host reports `firewall`, the agents or the feature level are too old. */
export function canIsolate(hosts: readonly Pick<Host, "firewall">[]): boolean {
  return hosts.length === 0 || hosts.some(({ firewall }) => firewall !== null);
}

/** Suggests a network for each host bridge without one, and a NAT network if none exists and hosts have tunnels. */
export function suggestedNetworks(
  hosts: readonly Pick<Host, "networks" | "vxlan" | "firewall">[],
  existing: readonly Pick<Network, "name" | "nat">[],
): NewNetwork[] {
  const taken = new Set(existing.map(({ name }) => name));
  const bridges = new Set(hosts.flatMap(({ networks }) => networks));
  const suggested = [...bridges].filter((name) => !taken.has(name)).map((name) => ({ name }));
  if (existing.some(({ nat }) => nat) || hosts.every(({ vxlan }) => vxlan === null)) return suggested;
  let number = 0;
  while (taken.has(`nat${number}`) || bridges.has(`nat${number}`)) number += 1;
  return [...suggested, { name: `nat${number}`, nat: true, isolate: canIsolate(hosts) }];
}
