// How long the guest did not run, in parts, beside what was expected.

import type { Blackout, Forecast } from "../../api/types";
import { micros, percent } from "../../lib/format";
import { Panel } from "../../parts/panel";

const PARTS = [
  ["pause", "Pause", "stopping the vCPUs and flushing the disks"],
  ["last_pages", "Last pages", "sending the remaining dirty pages"],
  ["state", "State", "saving, sending and restoring the device state"],
  ["commit", "Commit", "committing the hand-over on the controllers"],
  ["resume", "Resume", "starting the vCPUs on the target"],
] as const;

export function BlackoutPanel({ blackout, forecast }: { blackout: Blackout; forecast: Forecast | null }) {
  const colour = (index: number) => ({ background: `var(--series-${index + 1})` });
  return (
    <Panel title={`Blackout: ${micros(blackout.total)}`}>
      <div class="stack blackout">
        {forecast && (
          <p class="muted">
            Forecast: {micros(forecast.blackout_us)}. Limit: {forecast.max_downtime_ms} ms.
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
