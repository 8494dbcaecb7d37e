import { expect, test } from "vitest";

import { EMPTY_NETWORK, networkOf, suggestedNetworks } from "./networks";

test("only missing networks that the hosts support are suggested", () => {
  const host = { networks: ["lan", "nat0"], vxlan: "10.0.0.1", firewall: null };
  expect(suggestedNetworks([host, host], [{ name: "lan", nat: false }])).toEqual([
    { name: "nat0" },
    { name: "nat1", nat: true, isolate: false },
  ]);
  expect(suggestedNetworks([host], [{ name: "nat0", nat: true }])).toEqual([{ name: "lan" }]);
  expect(suggestedNetworks([{ networks: [], vxlan: null, firewall: null }], [])).toEqual([]);
});

test("an open NAT network is requested explicitly", () => {
  expect(networkOf({ ...EMPTY_NETWORK, kind: "nat", isolate: false })).toMatchObject({ isolate: false });
});
