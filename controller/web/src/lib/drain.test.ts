import { expect, test } from "vitest";

import type { DrainedVm, DrainPhase, Host } from "../api/types";
import { departedVms, drainProgress, stepOf } from "./drain";

const vm = (changes: Partial<DrainedVm>): DrainedVm => ({
  vm: "a",
  to: null,
  stopped: false,
  restarting: false,
  reason: null,
  ...changes,
});
const host = (phase: DrainPhase, vms: number, drained: DrainedVm[]) =>
  ({ vms, drain: { phase, vms: drained } }) as Pick<Host, "drain" | "vms">;

test("VMs that moved or were shut down are gone, others with a reason are stuck", () => {
  const reason = { code: "no_host_fits", message: "full" };
  const { gone, stuck, left, total } = drainProgress(
    host("moving", 2, [vm({ to: "host2" }), vm({ stopped: true, reason }), vm({ reason })]),
  );
  expect([gone.length, stuck.length, left, total]).toEqual([2, 1, 2, 4]);
});

test("a host that was never drained shows no progress", () => {
  expect(drainProgress({ vms: 3, drain: null })).toEqual({ gone: [], stuck: [], left: 3, total: 3 });
});

test("a failed or aborted drain returns to the plan step", () => {
  const phases: DrainPhase[] = ["moving", "empty", "failed", "aborted", "returning"];
  const steps = phases.map((phase) => stepOf(host(phase, 0, [])));
  expect(steps).toEqual(["drain", "reboot", "plan", "plan", "restore"]);
  expect(stepOf({ drain: null })).toBe("plan");
});

test("departed VMs are remembered during a restore and after it, until the next drain", () => {
  const [a, b] = [vm({ to: "host2" }), vm({ vm: "b", to: "host2" })];
  expect(departedVms([], host("empty", 0, [b, a]))).toEqual(["a", "b"]);
  expect(departedVms(["a", "b"], host("returning", 1, [b]))).toEqual(["a", "b"]);
  expect(departedVms(["a", "b"], { vms: 2, drain: null })).toEqual(["a", "b"]);
  expect(departedVms(["a", "b"], host("moving", 1, [a]))).toEqual(["a"]);
});
