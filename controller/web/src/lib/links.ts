// Formats a machine's network links.

/** A machine's addresses, with a mark on the one whose link is lost. */
export function addresses(first: string, second: string | null, lost: string | null): string {
  if (!second) return first;
  const mark = (link: string) => (lost === link ? " (link lost)" : "");
  return `${first}${mark("first")}, ${second}${mark("second")}`;
}
