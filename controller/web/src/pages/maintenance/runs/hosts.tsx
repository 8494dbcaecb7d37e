// The hosts of a run, each with its step and with whatever holds it up.

import "./hosts.css";

import type { Host, MaintenanceHost, MaintenanceRun } from "../../../api/types";
import { drainProgress } from "../../../lib/drain";
import { isUnfinished, stepState } from "../../../lib/maintenance-run";
import { at } from "../../../lib/path";
import { DrainWaits, RestartingVms } from "../../../parts/cluster/drain-notes";
import { Because } from "../../../parts/feedback/notice";
import { Status } from "../../../parts/feedback/status";
import { Name, unbroken } from "../../../parts/text/unbroken";

/** `hosts` have the drains. A run that has ended gets none, because later drains are not its own. */
export function RunHosts({ run, hosts = [] }: { run: MaintenanceRun; hosts?: readonly Host[] }) {
  const byName = new Map(hosts.map((host) => [host.name, host]));
  return (
    <table class="run-hosts">
      <thead>
        <tr>
          <th>Host</th>
          <th>Step</th>
          <th>Details</th>
        </tr>
      </thead>
      <tbody>
        {run.hosts.map((entry) => (
          <Rows key={entry.host} run={run} entry={entry} host={byName.get(entry.host)} />
        ))}
      </tbody>
    </table>
  );
}

function Rows({ run, entry, host }: { run: MaintenanceRun; entry: MaintenanceHost; host: Host | undefined }) {
  const { failure, waits_for, output, rebooted } = entry;
  const { tone, word } = stepState(entry, run);
  // The summary has the message of this reason.
  const reason = failure ?? waits_for;
  return (
    <>
      <tr>
        <th class="wrap">
          <a href={at`/hosts/${entry.host}`}>
            <Name>{entry.host}</Name>
          </a>
        </th>
        <td>
          <Status tone={tone}>{word}</Status>
          {!isUnfinished(run) && <div class="small muted">{rebooted ? "rebooted" : "not rebooted"}</div>}
        </td>
        <td class="wrap">
          {unbroken(entry.summary)} {reason && <code class="muted">{reason.code}</code>}
          {failure && waits_for && (
            <p>
              <Because reason={waits_for} />
            </p>
          )}
          {host && entry.step === "draining" && <DrainObstacles host={host} />}
          {host && entry.began_ms !== null && <RestartingVms host={host} />}
        </td>
      </tr>
      {output !== null && (
        <tr>
          <td colSpan={3}>
            <figure>
              <figcaption class="small muted">{unbroken(`Last output of ${entry.host}`)}</figcaption>
              <pre class="output">{output}</pre>
            </figure>
          </td>
        </tr>
      )}
    </>
  );
}

function DrainObstacles({ host }: { host: Host }) {
  const obstacles = [host.drain?.data_obstacle, host.drain?.ceph_obstacle];
  return (
    <>
      <DrainWaits host={host} />
      {drainProgress(host).stuck.map(({ vm, reason }) => (
        <p key={vm} class="text-warn">
          <a href={at`/vms/${vm}`}>{vm}</a> cannot be migrated: {unbroken(reason?.message)}
        </p>
      ))}
      {obstacles.map(
        (obstacle) =>
          obstacle && (
            <p key={obstacle.code} class="text-warn">
              {unbroken(obstacle.message)}
            </p>
          ),
      )}
    </>
  );
}
