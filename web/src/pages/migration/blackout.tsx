// How long the guest did not run, in parts, beside what was expected.

import type { Blackout, Forecast } from "../../api/types";
import { micros, percent } from "../../lib/format";
import { Panel } from "../../parts/panel";

const PARTS = [
  ["pause", "Pause", "stopping the vCPUs and flushing the disks"],
  ["last_pages", "Last pages", "sending what the guest had written last"],
  ["state", "State", "saving, sending and restoring its devices"],
  ["commit", "Commit", "the controllers hand the VM over"],
  ["resume", "Resume", "starting the vCPUs on the target"],
] as const;

export function BlackoutPanel({ blackout, forecast }: { blackout: Blackout; forecast: Forecast | null }) {
  const colour = (index: number) => ({ background: `var(--series-${index + 1})` });
  return (
    <Panel title={`The guest did not run for ${micros(blackout.total)}`}>
      <div class="stack blackout">
        {forecast && (
          <p class="muted">
            {micros(forecast.blackout_us)} were expected, up to {forecast.max_downtime_ms} ms allowed.
          </p>
        )}
        <div class="bar" aria-hidden="true">
          {PARTS.map(([key], index) => (
            <span key={key} style={{ ...colour(index), flexGrow: blackout[key] }} />
          ))}
        </div>
        <table>
          <tbody>
            {PARTS.map(([key, name, meaning], index) => (
              <tr key={key}>
                <th class="nowrap">
                  <span class="swatch" style={colour(index)} />
                  {name}
                </th>
                <td class="number">{micros(blackout[key])}</td>
                <td class="number wide">{percent(blackout[key], blackout.total)} %</td>
                <td class="muted">{meaning}</td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
    </Panel>
  );
}
