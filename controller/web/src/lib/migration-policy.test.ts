import { expect, test } from "vitest";

import { INHERITED, policyChange, policyForm, policyInWords, policyOf } from "./migration-policy";

const POLICY = {
  max_downtime_ms: 500,
  max_throttle_percent: 0,
  allow_postcopy: false,
  bandwidth_mib_s: null,
};

test("a form that was not touched changes nothing", () => {
  expect(policyChange(POLICY, policyForm(POLICY))).toEqual({});
});

test("an emptied field is reset, and 0 turns a setting off", () => {
  const form = { ...policyForm(POLICY), maxDowntimeMs: " ", bandwidthMibS: "0", postcopy: "" as const };
  expect(policyChange(POLICY, form)).toEqual({
    migration_policy: { max_downtime_ms: null, bandwidth_mib_s: 0, allow_postcopy: null },
  });
});

test("only the fields that are set are shown", () => {
  expect(policyInWords(POLICY)).toBe("blackout up to 500 ms, no throttle, no post-copy");
  expect(policyInWords(policyOf(INHERITED))).toBe("");
});
