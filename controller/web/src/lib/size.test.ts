import { expect, test } from "vitest";

import { parseMib } from "./size";

test("a number without a unit is in the unit of its field", () => {
  expect(parseMib("20", "MiB")).toBe(20);
  expect(parseMib("20", "GiB")).toBe(20_480);
  expect(parseMib("512M", "GiB")).toBe(512);
});

test("units are binary, and sizes are rounded up to whole MiB", () => {
  for (const text of ["1G", "1GB", "1GiB", " 1 gb "]) expect(parseMib(text, "MiB"), text).toBe(1024);
  expect(parseMib("1.5G", "MiB")).toBe(1536);
  expect(parseMib("1.1G", "MiB")).toBe(1127);
  expect(parseMib(`1.${"0".repeat(100)}1G`, "MiB")).toBe(1025);
});

test("malformed, zero and huge sizes are rejected", () => {
  for (const text of ["", "G", "0", "0.0G", "-1", "1.G", ".5G", "1.2.3G", "1,5G", "12KiB", "9".repeat(400)]) {
    expect(parseMib(text, "MiB"), text).toBeNull();
  }
});

test("a random size gives the smallest whole number of MiB that holds it", () => {
  // Park and Miller's generator, with a fixed seed.
  let state = 1;
  const random = (below: number) => (state = (state * 48_271) % 2_147_483_647) % below;
  for (let round = 0; round < 2000; round += 1) {
    const [thousandths, power] = [1 + random(1_000_000), random(3)];
    const fraction = String(thousandths % 1000).padStart(3, "0");
    const text = `${Math.floor(thousandths / 1000)}.${fraction}${"MgT".charAt(power)}${"iB".slice(random(3))}`;
    const excess = (parseMib(text, "GiB") ?? 0) * 1000 - thousandths * 1024 ** power;
    expect(excess, text).toBeGreaterThanOrEqual(0);
    expect(excess, text).toBeLessThan(1000);
  }
});
