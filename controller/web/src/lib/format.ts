// Formats numbers with their units, as `ctl` does.

const KIB = 2 ** 10;
const MIB = 2 ** 20;
const GIB = 2 ** 30;
const TIB = 2 ** 40;

const grouped = new Intl.NumberFormat("en");

/** Formats a count: `20,000` */
export function count(value: number): string {
  return grouped.format(value);
}

/** Formats a count with its noun: `1 VM`, `3 VMs` */
export function counted(value: number, one: string, many = `${one}s`): string {
  return `${count(value)} ${value === 1 ? one : many}`;
}

/** Formats a size in bytes: `1.5 GiB` */
export function bytes(value: number): string {
  if (value >= TIB) return `${(value / TIB).toFixed(1)} TiB`;
  if (value >= GIB) return `${(value / GIB).toFixed(1)} GiB`;
  if (value >= MIB) return `${(value / MIB).toFixed(1)} MiB`;
  if (value >= KIB) return `${(value / KIB).toFixed(1)} KiB`;
  return `${Math.round(value)} B`;
}

/** Formats a pool's space. Hosts report the size 0 if they do not know it. */
export function freeSpace(free: number, size: number): string {
  return size === 0 ? "free space unknown" : `${bytes(free)} of ${bytes(size)} free`;
}

/** Formats a size in MiB without a trailing ".0": `512 MiB`, `4 GiB`, `1.5 GiB`. */
export function mib(value: number): string {
  return value === 0 ? "0 MiB" : bytes(value * MIB).replace(".0 ", " ");
}

/** Formats a transfer rate: `110.0 MiB/s` */
export function rate(bytesPerSecond: number): string {
  return `${bytes(bytesPerSecond)}/s`;
}

/** Formats a duration in microseconds: `522 µs`, `9.0 ms`, `1.2 s` */
export function micros(value: number): string {
  if (value < 1000) return `${Math.round(value)} µs`;
  if (value < 1_000_000) return `${(value / 1000).toFixed(1)} ms`;
  return millis(value / 1000);
}

/** Formats a duration in milliseconds: `179 ms`, `2.4 s`, `3 min 20 s`, `2 h 5 min` */
export function millis(value: number): string {
  if (value < 1000) return `${Math.round(value)} ms`;
  if (value < 59_950) return `${(value / 1000).toFixed(1)} s`;
  return span(value);
}

/** Formats a range: `12.0 ms to 48.0 ms` */
export function between(range: { low: number; high: number }, unit: (value: number) => string): string {
  return `${unit(range.low)} to ${unit(range.high)}`;
}

/** Formats a duration in its two largest units: `45 s`, `3 min 20 s`, `2 h 5 min`, `3 d 4 h`. */
export function span(ms: number): string {
  const seconds = Math.max(0, Math.round(ms / 1000));
  const units: [number, string][] = [
    [86_400, "d"],
    [3600, "h"],
    [60, "min"],
    [1, "s"],
  ];
  const first = units.findIndex(([length]) => seconds >= length);
  if (first < 0) return "0 s";
  const parts: string[] = [];
  let left = seconds;
  for (const [length, name] of units.slice(first, first + 2)) {
    const whole = Math.floor(left / length);
    if (whole > 0) parts.push(`${whole} ${name}`);
    left %= length;
  }
  return parts.join(" ");
}

/** Formats a relative time with one unit: `3 min ago`, `in 2 h`. The tooltip has the exact time. */
export function relative(ms: number, nowMs: number): string {
  const distance = Math.abs(ms - nowMs);
  if (distance < 5000) return ms > nowMs ? "in a moment" : "just now";
  const [length, name] =
    distance < 60_000
      ? [1000, "s"]
      : distance < 3_600_000
        ? [60_000, "min"]
        : distance < 86_400_000
          ? [3_600_000, "h"]
          : [86_400_000, "d"];
  const text = `${count(Math.floor(distance / length))} ${name}`;
  return ms > nowMs ? `in ${text}` : `${text} ago`;
}

/** The exact time in the browser's time zone: `2026-12-21 20:03:11.042 UTC+01:00`. */
export function instant(ms: number): string {
  const date = new Date(ms);
  const two = (value: number) => String(value).padStart(2, "0");
  const day = `${date.getFullYear()}-${two(date.getMonth() + 1)}-${two(date.getDate())}`;
  const time = `${two(date.getHours())}:${two(date.getMinutes())}:${two(date.getSeconds())}`;
  const offset = -date.getTimezoneOffset();
  const zone =
    offset === 0
      ? "UTC"
      : `UTC${offset < 0 ? "-" : "+"}${two(Math.floor(Math.abs(offset) / 60))}:${two(Math.abs(offset) % 60)}`;
  return `${day} ${time}.${String(date.getMilliseconds()).padStart(3, "0")} ${zone}`;
}

/** `part` as a percentage of `whole`; 0 if `whole` is 0. */
export function percent(part: number, whole: number): number {
  return whole > 0 ? Math.round((part / whole) * 100) : 0;
}
