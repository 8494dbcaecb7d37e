// The selected rows of a list that is sorted by name. A row that leaves the list leaves the selection.

import type { Part } from "./pages";

interface Row {
  name: string;
  uuid: string | null;
}

/** Rows by name. */
export type Selection<T> = ReadonlyMap<string, T>;

/**
 * Drops the rows that `parts` show to have left the list, or to have been replaced under their name. Returns `selection`
 * itself if there are none.
 */
export function stillListed<T extends Row>(selection: Selection<T>, parts: readonly Part<T>[]): Selection<T> {
  if (selection.size === 0) return selection;
  const listed = new Map(parts.flatMap(({ items }) => items.map(({ name, uuid }) => [name, uuid] as const)));
  const isCovered = (name: string) =>
    parts.some(
      ({ after, items, isLast }) =>
        name > (after?.name ?? "") && (isLast || name <= (items.at(-1)?.name ?? "")),
    );
  const kept = [...selection].filter(([name, { uuid }]) =>
    listed.has(name) ? listed.get(name) === uuid : !isCovered(name),
  );
  return kept.length === selection.size ? selection : new Map(kept);
}
