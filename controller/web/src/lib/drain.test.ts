import { expect, test } from "vitest";

import type { DrainedVm, DrainPhase, Host } from "../api/types";
import { departedVms, drainProgress, stepOf } from "./drain";

const vm = (changes: Partial<DrainedVm>): DrainedVm => ({
  vm: "a",
  step: "moved",
  to: null,
  stopped: false,
  restarting: false,
  reason: null,
  ...changes,
});
const host = (phase: DrainPhase, vms: number, drained: DrainedVm[]) =>
  ({ vms, drain: { phase, vms: drained } }) as Pick<Host, "drain" | "vms">;

test("a guest that is still shutting down is not gone", () => {
  const steps = ["moved", "shut-down", "shutting-down", "stuck", "waiting"] as const;
  const { gone, stopping, stuck, left, total } = drainProgress(
    host(
      "moving",
      3,
      steps.map((step) => vm({ step })),
    ),
  );
  expect([gone.length, stopping.length, stuck.length, left, total]).toEqual([2, 1, 1, 3, 5]);
});

test("a host that was never drained shows no progress", () => {
  expect(drainProgress({ vms: 3, drain: null })).toEqual({
    gone: [],
    stopping: [],
    stuck: [],
    left: 3,
    total: 3,
  });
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
