// Progress of the VMs that are migrating off the host or back to it.

import { actOnHost } from "../../api/host-actions";
import { useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { drainPlan, migrations } from "../../api/sources";
import type { Host } from "../../api/types";
import { drainProgress, ignoresCeph } from "../../lib/drain";
import { bytes, counted } from "../../lib/format";
import { at } from "../../lib/path";
import { hasEnded } from "../../lib/states";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { DrainWaits } from "../../parts/cluster/drain-notes";
import { Meter } from "../../parts/feedback/meter";
import { MigrationTable } from "../../parts/vms/migration-table";
import { Panel } from "../../parts/layout/panel";
import { Status } from "../../parts/feedback/status";
import { Ago } from "../../parts/text/time";
import { unbroken } from "../../parts/text/unbroken";

export function DrainingStep({ host }: { host: Host }) {
  const { name, drain } = host;
  const aborting = useAction();
  const all = useLive(migrations).value?.items ?? [];
  const current = all.filter(({ from, to, phase }) => (from === name || to === name) && !hasEnded(phase));
  const isLeaving = drain?.phase === "moving";
  const { gone, stopping, stuck, left, total } = drainProgress(host);
  return (
    <>
      <Panel
        title={isLeaving ? `Draining ${name}` : `Migrating VMs back to ${name}`}
        actions={
          isLeaving && (
            <Button
              little
              why={forbidden("operator")}
              busy={aborting.busy}
              onClick={() =>
                aborting.run(
                  () => actOnHost(name, "abort-drain"),
                  "Drain aborted; migrated VMs stay on their new hosts",
                )
              }
            >
              Abort
            </Button>
          )
        }
      >
        <div class="stack">
          {isLeaving ? (
            <Meter
              label="Drained VMs"
              value={gone.length}
              max={total}
              text={`${gone.length} of ${total} drained, ${left} remaining`}
            />
          ) : (
            <p>{counted(gone.length, "VM")} still to migrate back</p>
          )}
          {isLeaving && (
            <p class="muted">
              Started <Ago ms={drain.started_ms} />, deadline <Ago ms={drain.deadline_ms} />.
            </p>
          )}
          <DrainWaits host={host} />
          {isLeaving && drain.with_data && <DataLeft name={name} />}
          {drain?.data_obstacle && <p class="text-warn">{unbroken(drain.data_obstacle.message)}</p>}
          {drain?.ceph_obstacle && <p class="text-warn">{unbroken(drain.ceph_obstacle.message)}</p>}
          {ignoresCeph(host) && <p class="text-warn">This drain does not wait for Ceph.</p>}
        </div>
      </Panel>
      {current.length > 0 && (
        <Panel title="In progress" flush>
          <MigrationTable migrations={current} withVm />
        </Panel>
      )}
      {stopping.length > 0 && (
        <Panel title="Shutting down" flush>
          <table>
            <tbody>
              {stopping.map(({ vm }) => (
                <tr key={vm}>
                  <th class="wrap">
                    <a href={at`/vms/${vm}`}>{vm}</a>
                  </th>
                  <td>
                    <Status tone="busy">still on the host</Status>
                  </td>
                </tr>
              ))}
            </tbody>
          </table>
        </Panel>
      )}
      {stuck.length > 0 && (
        <Panel title="Cannot be migrated" flush>
          <table>
            <tbody>
              {stuck.map(({ vm, reason }) => (
                <tr key={vm}>
                  <th class="wrap">
                    <a href={at`/vms/${vm}`}>{vm}</a>
                  </th>
                  <td class="wrap">{unbroken(reason?.message)}</td>
                </tr>
              ))}
            </tbody>
          </table>
        </Panel>
      )}
      {gone.length > 0 && (
        <Panel title={isLeaving ? "Drained" : "On other hosts"} flush>
          <table>
            <tbody>
              {gone.map(({ vm, to, step }) => (
                <tr key={vm}>
                  <th class="wrap">
                    <a href={at`/vms/${vm}`}>{vm}</a>
                  </th>
                  <td class="wrap">
                    {step !== "moved" ? (
                      <Status tone="off">shut down</Status>
                    ) : (
                      <Status tone="good">{`on ${to ?? ""}`}</Status>
                    )}
                  </td>
                </tr>
              ))}
            </tbody>
          </table>
        </Panel>
      )}
    </>
  );
}

function DataLeft({ name }: { name: string }) {
  const data = useLive(drainPlan(name)).value?.data;
  if (!data) return null;
  const size = data.reduce((sum, { size_bytes }) => sum + size_bytes, 0);
  return <p>{`Volumes and snapshots move after the VMs: ${data.length} remaining, ${bytes(size)}.`}</p>;
}
