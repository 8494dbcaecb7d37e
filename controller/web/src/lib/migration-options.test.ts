import { expect, test } from "vitest";

import type { Forecast } from "../api/types";
import { DEFAULTS, optionsOf, remedies, requestOf } from "./migration-options";

test("unset options are omitted from the request", () => {
  expect(requestOf("web", "host2", DEFAULTS)).toEqual({ vm: "web", to: "host2" });
});

test("options are converted to the request's units", () => {
  const form = {
    ...DEFAULTS,
    pool: "fast",
    deadlineS: "60",
    throttlePercent: " 80 ",
    compression: "off" as const,
    postcopy: "allowed" as const,
  };
  expect(requestOf("web", "host2", form)).toEqual({
    vm: "web",
    to: "host2",
    pool: "fast",
    deadline_ms: 60_000,
    max_throttle_percent: 80,
    compression: "off" as const,
    allow_postcopy: true,
  });
});

test("a migration can turn off what a policy allows", () => {
  const form = { ...DEFAULTS, throttlePercent: "0", postcopy: "forbidden" as const };
  expect(requestOf("web", "host2", form)).toMatchObject({ max_throttle_percent: 0, allow_postcopy: false });
});

test("remedies of a migration that does not converge can be applied", () => {
  const needed = { max_downtime_ms: 900, throttle_percent: 60, bandwidth_bytes_per_s: 1 };
  const found = remedies({ converges: false, needed, post_copy_ms: 12 } as Forecast);
  expect(found.map(({ form }) => optionsOf({ ...DEFAULTS, ...form }))).toEqual([
    { max_throttle_percent: 60 },
    { max_downtime_ms: 900 },
    { allow_postcopy: true },
  ]);
});

test("a converging migration has no remedies", () => {
  const needed = { max_downtime_ms: null, throttle_percent: null, bandwidth_bytes_per_s: null };
  expect(remedies({ converges: true, needed, post_copy_ms: null } as Forecast)).toEqual([]);
});
