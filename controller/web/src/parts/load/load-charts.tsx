// The measured load of a VM or host during the last hour.

import "./load.css";

import { type Source, useLive } from "../../api/live";
import type { Load, LoadHistory } from "../../api/load";
import { bytes, micros, rate } from "../../lib/format";
import { Chart, type Line } from "./chart";
import { Loaded } from "../feedback/loaded";
import { Panel } from "../layout/panel";

const MINUTE_S = 60;
const HOUR_S = 3600;

type Figure = Line & { key: keyof Load };

function figures(text: Line["text"], ...named: [string, keyof Load][]): Figure[] {
  return named.map(([name, key], index) => ({
    name,
    key,
    text,
    colour: `--series-${index + 1}`,
    isPercent: key.endsWith("_percent"),
  }));
}

const CHARTS = [
  figures((value) => `${value} %`, ["CPU", "cpu_percent"], ["CPU wait", "cpu_wait_percent"]),
  figures(bytes, ["Resident memory", "memory_bytes"]),
  figures(rate, ["Guest disk reads", "disk_read_bytes_per_s"], ["Writes", "disk_written_bytes_per_s"]),
  figures(rate, ["Guest network in", "network_received_bytes_per_s"], ["Out", "network_sent_bytes_per_s"]),
  figures(micros, ["Disk latency", "disk_latency_us"]),
  figures(
    (value) => `${value} %`,
    ["Disks throttled", "disk_throttled_percent"],
    ["NICs throttled", "network_throttled_percent"],
  ),
];

export function LoadCharts({ source }: { source: Source<LoadHistory> }) {
  const live = useLive(source);
  return (
    <Panel title="Last hour">
      <Loaded live={live}>{(history) => <Charts history={history} />}</Loaded>
    </Panel>
  );
}

function Charts({ history }: { history: LoadHistory }) {
  if (history.minutes.length === 0) {
    return (
      <p class="muted">
        No measurements. They appear within 20 seconds of a start or an election; older agents send none.
      </p>
    );
  }
  const points = pointsOf(history);
  const current = ({ name, key, text }: Figure) => {
    const value = history.current?.[key] ?? null;
    return `${name} ${value === null ? "not measured" : text(value)}`;
  };
  return (
    <div class="load-charts">
      {CHARTS.map((lines, index) => (
        <Chart
          key={index}
          summary={lines.map(current).join(", ")}
          lines={lines}
          lastSeconds={HOUR_S}
          data={[
            points.map(([time]) => time),
            ...lines.map(({ key }) => points.map(([, load]) => load?.[key] ?? null)),
          ]}
        />
      ))}
    </div>
  );
}

/** Chart points as [Unix seconds, load], ending with the current load. A null load leaves a gap in the lines. */
function pointsOf({ minutes, current }: LoadHistory): [number, Load | null][] {
  const points: [number, Load | null][] = [];
  let next = Infinity;
  for (const { time_ms, load } of minutes) {
    const time = time_ms / 1000;
    if (time > next + 1) points.push([next, null]);
    points.push([time, load]);
    next = time + MINUTE_S;
  }
  return [...points, [current ? next : Math.max(next, Date.now() / 1000), current]];
}
