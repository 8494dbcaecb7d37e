// The cluster words its remedies for `ctl`. These tables name the console's buttons, pages and fields instead.
//
// A command that the console has no equivalent of stays, and is shown as code.

/** Commands without arguments and options, with the button that does the same and the kind of page that has it. */
const BUTTONS: Partial<Record<string, readonly [button: string, page: Place]>> = {
  "backup create": ["Back up now", "vm"],
  "host confirm-off": ["Confirm power-off", "host"],
  "host drain": ["Maintenance", "host"],
  "host fence": ["Fence", "host"],
  "host release": ["Release", "host"],
  "host remove": ["Remove", "host"],
  "host restore": ["Restore", "drain"],
  "host uncordon": ["Uncordon", "host"],
  "maintenance abort": ["Abort", "Maintenance"],
  "maintenance resume": ["Resume", "Maintenance"],
  migrate: ["Migrate", "vm"],
  "trash empty": ["Empty the trash", "Storage"],
  "vm delete": ["Delete", "vm"],
  "vm shutdown": ["Shut down", "vm"],
  "vm start": ["Start", "vm"],
  "vm stop": ["Stop", "vm"],
};

type Place = "vm" | "host" | "drain" | "Maintenance" | "Storage";

/** Commands that only show something, with the page that shows it too. */
const PAGES: Partial<Record<string, string>> = {
  "alert list": "Overview",
  "alert silences": "Notifications",
  "backup list": "Backups",
  "backup policy list": "Backups",
  "backup status": "Backups",
  "backup store list": "Backups",
  "ceph status": "Storage",
  "cluster status": "Overview",
  events: "Activity",
  "firewall list": "Firewall",
  "host list": "Hosts",
  "image list": "Storage",
  "maintenance list": "Maintenance",
  "maintenance status": "Maintenance",
  "network forward list": "Networks",
  "notify list": "Notifications",
  "pool list": "Storage",
  "publication list": "Access",
  "quota list": "Access",
  "token list": "Access",
  "trash list": "Storage",
  "user list": "Access",
  "vm list": "VMs",
};

/** Commands that show one object, with the kind of its page. */
const DETAILS: Partial<Record<string, Place>> = {
  "host check": "host",
  "host show": "host",
  "vm show": "vm",
};

/** Options without their values, with what the console has instead. */
const OPTIONS: Partial<Record<string, string>> = {
  "--allow-damage": "“Write zeros for unreadable parts”",
  "--as": "a new name",
  "--as --keep-identity": "a new name and “Keep the UUID”",
  "--credentials": "the fields for credentials",
  "--floating-address": "floating address",
  "--ignore-ceph": "“Remove the host even if Ceph needs it”",
  "--link-down": "“Start with the links down”",
  "--max-vcpus": "a hot-add limit",
  "--network": "“Its NICs are”",
  "--new-addresses": "“Assign new addresses”",
  "--no-label": "“Leave out”",
  "--skip-test": "“Send no test”",
  "--store": "the field “Store”",
  "--team": "the field “Team”",
  "--with-data": "“Also move its volumes and snapshots”",
};

/** Whether a JSON text can have something that `inConsoleWords` replaces. */
export const MAY_NEED_REWORDING = /`| --[a-z]|\(REST: /;

/** Rewords a message or a remedy of the cluster. Text in double quotes is a user's, and stays. */
export function inConsoleWords(text: string): string {
  const parts = /"(?:[^"\\]|\\.)*"| \((?:REST: |`--)[^)]*\)|(\b[Rr]un )?`([^`]+)`|(?<= )--[a-z-]+/g;
  // Only a paused run offers to skip a host; a new run has a choice of hosts.
  const skipping = text.replace(/add `--skip [^`]*`/, "use “Resume and skip”");
  return skipping.replace(parts, (part: string, run?: string, code?: string) => {
    if (part.startsWith('"')) return part;
    if (part.startsWith(" (")) return "";
    if (code === undefined) return OPTIONS[part] ?? part;
    if (code.startsWith("--")) return OPTIONS[code.match(/--[a-z-]+/g)?.join(" ") ?? ""] ?? part;
    const instead = code.startsWith("ctl ") ? equivalentOf(code.slice("ctl ".length)) : null;
    if (instead === null) return part;
    return run ? `${run.startsWith("R") ? "Use" : "use"} ${instead}` : instead;
  });
}

/** The button or page that does what `command` does. Null if there is none, or if the command has options. */
function equivalentOf(command: string): string | null {
  const page = PAGES[command];
  if (typeof page === "string") return `the page “${page}”`;
  if (command.includes(" --")) return null;
  const words = command.split(" ");
  const length = words[0] === "migrate" ? 1 : 2;
  const [verb, argument] = [words.slice(0, length).join(" "), words[length]];
  // A capital word, such as `HOST`, is a placeholder.
  const name = argument !== undefined && /^[a-z\d]/.test(argument) ? argument : null;
  if (!Object.hasOwn(DETAILS, verb) && !Object.hasOwn(BUTTONS, verb)) return null;
  const [details, button] = [DETAILS[verb], BUTTONS[verb]];
  if (details) return pageName(details, name);
  if (!button || (button[1] === "Storage" && argument !== undefined)) return null;
  return `“${button[0]}” on ${pageName(button[1], name)}`;
}

function pageName(place: Place, name: string | null): string {
  switch (place) {
    case "vm":
      return `the page of ${name ?? "the VM"}`;
    case "host":
      return `the page of ${name ?? "the host"}`;
    case "drain":
      return `the maintenance page of ${name ?? "the host"}`;
    default:
      return `the page “${place}”`;
  }
}

/** A reviver for `JSON.parse`. It rewords reasons, side effects and remedies, but not the messages of events. */
export function rewordRemedies(this: object, key: string, value: unknown): unknown {
  const isMessage = key === "message" && ("code" in this || "subjects" in this);
  return typeof value === "string" && (isMessage || key === "remedy") ? inConsoleWords(value) : value;
}
