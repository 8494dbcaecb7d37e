import { expect, test } from "vitest";

import type { Problem } from "../api/types";
import { mattersOf } from "./problems";

function problem(kind: string, subject: string, changes: Partial<Problem> = {}): Problem {
  return {
    kind,
    subject,
    severity: "warning",
    since_ms: 5,
    title: subject,
    detail: null,
    remedy: "repair it",
    runbook: "",
    caused_by: null,
    planned: false,
    silenced_until_ms: null,
    ...changes,
  };
}

function matters(...problems: Problem[]) {
  return mattersOf({ problems, kinds: [{ kind: "vm_failed", plural: "VMs have failed" }], incomplete: null });
}

test("problems of one kind with the same cause share an entry", () => {
  const failed = (name: string, detail: string) => problem("vm_failed", `vm/${name}`, { detail });
  expect(matters(failed("a", "no disk"), failed("b", "no kernel"), failed("c", "no disk"))).toMatchObject([
    { title: "2 VMs have failed", detail: "a, c: no disk", remedy: "repair it", href: "/vms" },
    { title: "vm/b", detail: "no kernel", href: "/vms/b" },
  ]);
});

test("many different causes share the last entry", () => {
  const all = Array.from({ length: 11 }, (_, at) => problem("vm_failed", `vm/v${at}`, { detail: `${at}` }));
  expect(matters(...all).slice(4)).toMatchObject([
    { title: "7 VMs have failed", detail: "v4, v5, v6, v7, v8 and 2 more" },
  ]);
});

test("planned and silenced problems do not absorb others", () => {
  const down = (name: string, changes: Partial<Problem>) =>
    problem("host_down", `host/${name}`, { severity: "critical", ...changes });
  const found = matters(down("a", {}), down("b", { silenced_until_ms: 9 }), down("c", { planned: true }));
  expect(found.map(({ tone, mark }) => [tone, mark])).toEqual([
    ["bad", null],
    ["bad", "silenced"],
    ["off", "planned"],
  ]);
});

test.each([
  ["host_down", "host/a", "/hosts/a"],
  ["backup_failed", "vm/db", "/backups/vms/db"],
  ["backup_store_failed", "store/s3", "/backups/stores"],
  ["ceph_disk_down", "osd/2", "/storage/ceph"],
  ["no_hosts", "cluster", "/add/host"],
  ["maintenance_paused", "cluster", "/maintenance"],
  ["later_kind", "later/x", "/cluster"],
])("%s of %s leads to %s", (kind, subject, href) => {
  expect(matters(problem(kind, subject))).toMatchObject([{ href }]);
});
