// Made-up measurements of VMs and hosts.

import type { Load, LoadHistory } from "../../src/api/load";

const MIB = 1 << 20;

function loadAt(minute: number): Load {
  const wave = Math.round(20 * Math.sin(minute / 5));
  return {
    cpus: 2,
    cpu_percent: 42 + wave,
    cpu_wait_percent: 3,
    memory_bytes: (1536 + 8 * wave) * MIB,
    disk_read_bytes_per_s: (25 - wave) * MIB,
    disk_written_bytes_per_s: 4 * MIB,
    network_received_bytes_per_s: 2 * MIB,
    network_sent_bytes_per_s: (30 + wave) * MIB,
    disk_requests_per_s: 500,
    disk_latency_us: 800 + 10 * wave,
    disk_throttled_percent: 20 - wave,
    network_throttled_percent: 0,
  };
}

/** One hour of load history with a five-minute gap. */
export const loadHistory: LoadHistory = {
  current: loadAt(0),
  minutes: Array.from({ length: 60 }, (_, index) => index - 59)
    .filter((minute) => minute < -30 || minute >= -25)
    .map((minute) => ({ time_ms: Date.now() + minute * 60_000, load: loadAt(minute) })),
};

export const currentLoad = (name: string) => ({ name, host: "host1", load: loadAt(0) });
