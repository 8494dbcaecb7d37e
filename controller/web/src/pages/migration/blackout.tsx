// The breakdown of a migration's blackout, compared with the forecast.

import { Fragment } from "preact";

import type { Blackout, Forecast } from "../../api/types";
import { between, micros, percent } from "../../lib/format";
import { Panel } from "../../parts/layout/panel";

const PARTS = [
  ["pause", "Pause", "stopping the vCPUs and flushing the disks"],
  ["last_pages", "Last pages", "sending the remaining dirty pages"],
  ["state", "State", "saving, sending and restoring the device state"],
  ["commit", "Commit", "committing the hand-over on the controllers"],
  ["resume", "Resume", "starting the vCPUs on the target"],
] as const;

const COMMIT_PARTS = [
  ["queue", "Queue", "waiting on the leader for a log entry"],
  ["log", "Log", "syncing and replicating the entry"],
  ["delivery", "Delivery", "from the target to the leader and back"],
] as const;

function CommitRows({ blackout }: { blackout: Blackout }) {
  const parts = blackout.commit_parts;
  if (!parts) return null;
  return (
    <>
      {COMMIT_PARTS.map(([key, name, meaning]) => (
        <tr key={key} class="part-of-commit">
          <th class="nowrap">{name}</th>
          <td class="number">{micros(parts[key])}</td>
          <td class="number wide">{percent(parts[key], blackout.total)} %</td>
          <td class="muted">
            {meaning}
            {key === "log" && `, with ${micros(parts.leader_sync)} for the leader's disk`}
          </td>
        </tr>
      ))}
    </>
  );
}

export function BlackoutPanel({ blackout, forecast }: { blackout: Blackout; forecast: Forecast | null }) {
  const colour = (index: number) => ({ background: `var(--series-${index + 1})` });
  return (
    <Panel title={`Blackout: ${micros(blackout.total)}`}>
      <div class="stack blackout">
        {forecast && (
          <p class="muted">
            Forecast: {micros(forecast.blackout_us)}
            {forecast.blackout_range_us && ` (${between(forecast.blackout_range_us, micros)})`}. Limit:{" "}
            {forecast.max_downtime_ms} ms.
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
              <Fragment key={key}>
                <tr>
                  <th class="nowrap">
                    <span class="swatch" style={colour(index)} />
                    {name}
                  </th>
                  <td class="number">{micros(blackout[key])}</td>
                  <td class="number wide">{percent(blackout[key], blackout.total)} %</td>
                  <td class="muted">{meaning}</td>
                </tr>
                {key === "commit" && <CommitRows blackout={blackout} />}
              </Fragment>
            ))}
          </tbody>
        </table>
      </div>
    </Panel>
  );
}
