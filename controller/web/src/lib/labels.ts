// Converts typed labels of VMs and hosts, such as `team=web`, into change requests.

/** Returns the changed labels by key. A null value removes the label. */
export function labelChange(
  before: readonly string[],
  after: readonly string[],
): Record<string, string | null> {
  const change: Record<string, string | null> = {};
  const keys = new Set(after.map((label) => split(label)[0]));
  for (const label of before) {
    const [key] = split(label);
    if (!keys.has(key)) change[key] = null;
  }
  for (const label of after) {
    const [key, value] = split(label);
    if (!before.includes(label)) change[key] = value;
  }
  return change;
}

export function listed(text: string, separator = ","): string[] {
  return text
    .split(separator)
    .map((part) => part.trim())
    .filter((part) => part !== "");
}

function split(label: string): [key: string, value: string] {
  const at = label.indexOf("=");
  return at < 0 ? [label, ""] : [label.slice(0, at), label.slice(at + 1)];
}

/** Appends `added`. Each replaces a label with the same key. */
export function withLabels(labels: readonly string[], added: readonly string[]): string[] {
  return [...new Map([...labels, ...added].map((label) => [split(label)[0], label])).values()];
}

/** Says which of `labels` and `added` lose their place to a later value of their key; empty if none does. */
export function replacements(labels: readonly string[], added: readonly string[]): string {
  const kept = withLabels(labels, added);
  const successorOf = (label: string) => kept.find((other) => split(other)[0] === split(label)[0]);
  const lost = [...labels, ...added].filter((label) => !kept.includes(label));
  return lost.map((label) => `${successorOf(label) ?? ""} replaces ${label}`).join(", ");
}

/** The words of a list that is separated by commas or spaces. */
export function words(text: string): string[] {
  return text.split(/[\s,]+/).filter((word) => word !== "");
}
