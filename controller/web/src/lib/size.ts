// Parses sizes as `ctl` does: units are binary, so `1G`, `1GB` and `1GiB` are all 1024 MiB.

/** Unit of a number that is typed without one. */
export type SizeUnit = "MiB" | "GiB";

const MIB_PER_PREFIX: Record<string, bigint> = { m: 1n, g: 1024n, t: 1024n * 1024n };

/** The size in MiB, rounded up; null if `text` is malformed, zero or too large. */
export function parseMib(text: string, unit: SizeUnit): number | null {
  const match = /^(\d+)(?:\.(\d+))?\s*(?:([mgt])(?:i?b)?)?$/i.exec(text.trim());
  if (!match) return null;
  const [, whole = "", fraction = "", prefix = unit.charAt(0)] = match;
  const scale = 10n ** BigInt(fraction.length);
  const scaledMib = BigInt(whole + fraction) * (MIB_PER_PREFIX[prefix.toLowerCase()] ?? 0n);
  const mib = Number((scaledMib + scale - 1n) / scale);
  return mib > 0 && Number.isSafeInteger(mib) ? mib : null;
}
