import { expect, test } from "vitest";

import { hasFailed, stepState } from "./maintenance-run";

const failure = { code: "update_failed", message: "dpkg has failed" };

test("a skipped host no longer counts as failed", () => {
  expect(hasFailed({ step: "updating", failure })).toBe(true);
  expect(hasFailed({ step: "skipped", failure })).toBe(false);
});

test.each([
  ["draining", "running", "busy"],
  ["rebooting", "paused", "busy"],
  ["ready", "running", "off"],
  ["draining", "aborted", "off"],
  ["up-to-date", "done", "good"],
] as const)("the step %s of a run that is %s has the tone %s", (step, state, tone) => {
  expect(stepState({ step, failure: null }, { state }).tone).toBe(tone);
});
