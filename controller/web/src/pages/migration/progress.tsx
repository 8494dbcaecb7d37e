// Progress of a running migration: remaining data, and transfer rate against the guest's dirty rate.

import { useEffect, useState } from "preact/hooks";

import type { Migration, Progress } from "../../api/types";
import { bytes, millis, percent, rate } from "../../lib/format";
import { EMPTY, withPoint } from "../../lib/history";
import { isCopyingDisks } from "../../lib/migration";
import { Chart, type Line } from "../../parts/load/chart";
import { CopyMeter } from "../../parts/feedback/meter";
import { Facts, Panel } from "../../parts/layout/panel";

const REMAINING: Line[] = [{ name: "Left to send", colour: "--series-1", text: bytes }];
const SPEEDS: Line[] = [
  { name: "Network", colour: "--series-1", text: rate },
  { name: "Guest writes", colour: "--series-2", text: rate },
  { name: "vCPU throttle", colour: "--series-4", text: (value) => `${value} %`, isPercent: true },
];

export function Charts({ migration, readMs }: { migration: Migration; readMs: number }) {
  const [history, setHistory] = useState(EMPTY);
  const { progress, created_ms } = migration;
  useEffect(() => {
    if (progress) setHistory((before) => withPoint(before, (readMs - created_ms) / 1000, progress));
  }, [progress, readMs, created_ms]);
  if (!progress) return null;
  const { seconds, remaining, throughput, dirtyRate, throttle } = history;
  return (
    <div class="columns">
      <Panel title="Memory left to send">
        <Chart
          summary={`${bytes(progress.bytes_remaining)} left to send`}
          lines={REMAINING}
          data={[seconds, remaining]}
        />
      </Panel>
      <Panel title="Throughput and guest write rate">
        <Chart
          summary={
            progress.bandwidth_bytes_per_s === 0
              ? "The throughput is not measured yet"
              : `The network carries ${rate(progress.bandwidth_bytes_per_s)}, the guest writes ${rate(progress.dirty_bytes_per_s)}`
          }
          lines={SPEEDS}
          data={[seconds, throughput, dirtyRate, throttle]}
        />
      </Panel>
    </div>
  );
}

export function ProgressPanel({ progress }: { progress: Progress }) {
  const sent = percent(progress.bytes_total - progress.bytes_remaining, progress.bytes_total);
  return (
    <Panel title="Progress">
      <Facts
        facts={[
          ["Disks copied", progress.disks && <CopyMeter label="Disks copied" progress={progress.disks} />],
          ["Memory copied", `${sent} % of ${bytes(progress.bytes_total)}`],
          ["Sent", !isCopyingDisks(progress) && `${bytes(progress.bytes_sent)}, round ${progress.round}`],
          ["Time left", progress.eta_ms === null ? "not known yet" : `about ${millis(progress.eta_ms)}`],
          ["vCPUs", progress.throttle_percent > 0 && `throttled by ${progress.throttle_percent} %`],
          ["Streams", progress.streams],
          [
            "Link",
            typeof progress.link_lost_ms === "number" &&
              `lost ${millis(progress.link_lost_ms)} ago; waiting for the source to connect again`,
          ],
        ]}
      />
    </Panel>
  );
}
