// Rewords the cluster's refusals for a form: a JSON key becomes the words of its field, and numbers get the key's unit.

/** A unit, and how many of the key's own unit it has. */
type Unit = readonly [name: string, size: number];

/** The endings of keys that are units. Each list begins with the largest unit. */
// prettier-ignore
const UNITS: readonly (readonly [ending: string, units: readonly Unit[]])[] = [
  ["_mib_s", [["MiB/s", 1]]],
  ["_kib_s", [["KiB/s", 1]]],
  ["_mib", [["GiB", 2 ** 10], ["MiB", 1]]],
  ["_bytes", [["TiB", 2 ** 40], ["GiB", 2 ** 30], ["MiB", 2 ** 20], ["bytes", 1]]],
  ["_ms", [["d", 86_400_000], ["h", 3_600_000], ["min", 60_000], ["s", 1000], ["ms", 1]]],
  ["_percent", [["%", 1]]],
];

/** Keys without their unit, whose fields have other words. */
const NAMES: Partial<Record<string, string>> = {
  audit_days: "days between full reads",
  ca_pem: "trusted certificates",
  cluster_backup_minutes: "minutes between backups of the cluster's state",
  expire_deleted_days: "days to keep the backups of deleted VMs",
  failures_to_tolerate: "host failures to tolerate",
  fence_after: "time before a host is fenced",
  force_after: "time for each guest",
  heartbeat: "heartbeat interval",
  kept_for: "team",
  max_downtime: "maximum blackout",
  max_throttle: "maximum vCPU throttle",
  max_vcpus: "hot-add limit",
  memory_target: "memory for the guest",
  smtp_server: "mail server",
  valid: "lifetime",
  vcpus: "vCPUs",
  verify_days: "days in which all data is verified",
};

/** Quoted text, which stays; a key, also one in a list or an object; a number that no noun follows; the end of a clause. */
const PARTS =
  /"(?:[^"\\]|\\.)*"|`[^`]*`|(?<![^ ])[a-z][\w.[\]]*_\w+(?![^ ,:;])|(?<= )\d+(?=$|[,:;]| (?:and|are|is|or|to) )|;/g;

/** Rewords a refusal. `field` is the key at fault. */
export function inFormWords(message: string, field: string | null): string {
  let units: readonly Unit[] = [];
  return withoutProtocol(message).replace(PARTS, (part) => {
    if (part === ";") units = [];
    if (/^\d/.test(part)) return withUnit(Number(part), units) ?? part;
    if (!/^[a-z]/.test(part)) return part;
    const key = part.slice(part.lastIndexOf(".") + 1);
    const { stem, name, found } = partsOf(key);
    // Other words with an underscore are names, such as that of an image.
    if (part !== field && stem === key && !Object.hasOwn(NAMES, stem)) return part;
    units = found;
    return `“${name}”`;
  });
}

/** A changed value, such as `memory: 4 GiB → 512 MiB`. */
export function changeInWords(change: { field: string; old: string | null; new: string | null }): string {
  const { name, found } = partsOf(change.field);
  const shown = (value: string | null) => (value ? (withUnit(Number(value), found) ?? value) : "none");
  return `${name}: ${shown(change.old)} → ${shown(change.new)}`;
}

/** The key without its unit, the words of its field, and the units in which its numbers are shown. */
function partsOf(key: string) {
  const [ending = "", found = []] = UNITS.find(([each]) => key.endsWith(each)) ?? [];
  const stem = key.slice(0, key.length - ending.length);
  return { stem, name: NAMES[stem] ?? stem.replaceAll("_", " "), found };
}

/** Removes what only a program can use: positions and values in the JSON body, and revisions. */
function withoutProtocol(message: string): string {
  const again = "look at it again, and repeat your change";
  return message
    .replace(/^(\S+): invalid (?:value|type): .*, expected (.*) at line \d+ column \d+$/, "$1 must be $2")
    .replace(/ was changed: its revision is .*/, ` was changed meanwhile; ${again}`)
    .replace(/ has revision \d+, not \d+; .*/, ` was changed meanwhile; ${again}`);
}

/** `value` in the largest unit that needs no rounding, so that a value beyond a limit never reads like the limit. */
function withUnit(value: number, units: readonly Unit[]): string | null {
  const unit = units.find(([, size]) => value >= size && value % size === 0);
  return unit && Number.isSafeInteger(value) ? `${value / unit[1]} ${unit[0]}` : null;
}
