const SHORT: Record<string, string> = { vm: "VM", nic: "NIC", bmc: "BMC" };

/** Formats a method name as words: `StartVm` becomes `start VM`. */
export function inWords(call: string): string {
  const words = call.split(/(?=[A-Z])/).map((word) => word.toLowerCase());
  return words.map((word) => SHORT[word] ?? word).join(" ");
}

export function capitalized(text: string): string {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** Shortens `user/ada` to `ada`. Hosts and controllers keep their prefix. */
export function callerName(caller: string): string {
  return caller.replace(/^user\//, "");
}

/** The page URL for the subject of an event or audit record; null if there is none. */
export function pageOf(subject: string): string | null {
  const [, kind, name] = /^(vm|host|migration|network|firewall)\/(.+)$/.exec(subject) ?? [];
  if (!kind || !name) return null;
  return `/${kind === "firewall" ? kind : `${kind}s`}/${encodeURIComponent(name)}`;
}
