import { execFileSync } from "node:child_process";

import { expect, test } from "vitest";

import { joinLine, mountedPools } from "./join-line";

test("each pool and network is named once", () => {
  expect(joinLine("t.1", [], [])).toBe("ctl join t.1");
  expect(joinLine("t.1", ["fast", "default", "fast"], ["lan", "lan"])).toBe(
    "ctl join t.1 --pool default=FOLDER --pool fast=FOLDER --bridge lan=BRIDGE",
  );
});

test("local pools and Ceph pools are not mounted", () => {
  const hosts = [{ name: "a", pools: ["ceph1", "local-a", "local-nfs", "nfs"] }];
  const pools = [
    { name: "ceph1", kind: "ceph" },
    { name: "nfs", kind: "folder" },
  ];
  expect(mountedPools(hosts, pools)).toEqual(["local-nfs", "nfs"]);
});

test.each(["a b", "it's", "$(echo x)", "`echo x`", "a;echo x", "a\necho x", "*", "~", ""])(
  "a shell takes the name %j as text",
  (name) => {
    const script = `ctl() { printf '%s|' "$@"; }; ${joinLine(name, [name], [name])}`;
    const words = execFileSync("sh", ["-c", script], { encoding: "utf8" });
    expect(words).toBe(`join|${name}|--pool|${name}=FOLDER|--bridge|${name}=BRIDGE|`);
  },
);
