// Describes a migration's route, disks and progress.

import type { Migration, MovedDisk, Progress } from "../api/types";
import { bytes, percent } from "./format";

type Route = Pick<Migration, "from" | "to" | "disks">;

/** Whether the VM stays on its host while a volume changes its pool. */
export function isVolumeMove({ from, to, disks }: Route): boolean {
  return from === to && disks.length > 0;
}

/** Formats a route: `host1 → host2`, `host1, volume data to pool fast`, `host1, new VMM` */
export function routeInWords({ from, to, disks }: Route): string {
  if (from !== to) return `${from} → ${to}`;
  const moves = disks.map(({ volume, to_pool }) => `volume ${volume} to pool ${to_pool}`);
  return `${from}, ${moves.join(", ") || "new VMM"}`;
}

/** Formats a disk move: `data (20.0 GiB): pool default → fast` */
export function diskInWords({ volume, size_bytes, from_pool, to_pool, copy }: MovedDisk): string {
  const way = `${volume} (${bytes(size_bytes)}): pool ${from_pool} → ${to_pool}`;
  return copy ? `${way}, copied as ${copy}` : way;
}

/** Whether the migration is still copying disks, which happens before the first pre-copy round. */
export function isCopyingDisks({ disks, round }: Progress): boolean {
  return disks !== null && round === 0;
}

/** Percentage of the memory and migrating disks that has been copied to the target. */
export function copiedPercent({ bytes_total, bytes_remaining, disks }: Progress): number {
  const memory = Math.max(0, bytes_total - bytes_remaining);
  return percent(memory + (disks?.bytes_done ?? 0), bytes_total + (disks?.bytes_total ?? 0));
}
