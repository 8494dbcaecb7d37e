// Merges events from the live stream and from possibly overlapping pages into one list, newest first.

import type { Event } from "../api/types";

export function merge(known: readonly Event[], more: readonly Event[]): Event[] {
  const bySeq = new Map([...known, ...more].map((event) => [event.seq, event]));
  return [...bySeq.values()].sort((one, other) => other.seq - one.seq);
}

export interface Older {
  after: number;
  limit: number;
}

/** The query for the `count` events before the oldest known event; null if there are none. */
export function olderThan(known: readonly Event[], count: number): Older | null {
  const oldest = known.at(-1);
  if (!oldest || oldest.seq <= 1) return null;
  const after = Math.max(0, oldest.seq - 1 - count);
  return { after, limit: oldest.seq - 1 - after };
}

/** The kind of a subject: `vm` for `vm/web`. */
export function kindOf(subject: string): string {
  return subject.split("/", 1)[0] ?? "";
}
