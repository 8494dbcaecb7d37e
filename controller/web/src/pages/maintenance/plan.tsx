// Shows the drain plan and starts the drain.

import { useState } from "preact/hooks";

import { actOnHost } from "../../api/host-actions";
import { useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { drainPlan } from "../../api/sources";
import type { DrainPlan, Host, OnStuck } from "../../api/types";
import { bytes, counted, micros, millis } from "../../lib/format";
import { at } from "../../lib/path";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { RestartingVms } from "../../parts/cluster/drain-notes";
import { Check, Choice, TextField } from "../../parts/forms/field";
import { Loaded } from "../../parts/feedback/loaded";
import { Because, Notice, Problem } from "../../parts/feedback/notice";
import { Panel } from "../../parts/layout/panel";
import { SideEffectList } from "../../parts/feedback/side-effects";
import { unbroken } from "../../parts/text/unbroken";
import { RestoreButtons } from "./restore";

const ON_STUCK = [
  ["fail", "migrate the other VMs, then fail the drain"],
  ["wait", "retry until the deadline"],
  ["stop", "shut the VM down; start it elsewhere, or here after maintenance"],
] as const;

export function PlanStep({ host }: { host: Host }) {
  const [withData, setWithData] = useState(false);
  const [reason, setReason] = useState("");
  const [onStuck, setOnStuck] = useState<OnStuck>("fail");
  const live = useLive(drainPlan(host.name, withData, onStuck === "stop"));
  const [minutes, setMinutes] = useState("");
  const [ignoreCeph, setIgnoreCeph] = useState(false);
  const starting = useAction({ quiet: true });
  const drain = () =>
    starting.run(() =>
      actOnHost(host.name, "drain", {
        reason: reason || null,
        on_stuck: onStuck,
        with_data: withData,
        ...(ignoreCeph && { ignore_ceph: true }),
        deadline_ms: minutes === "" ? null : Number(minutes) * 60_000,
      }),
    );
  return (
    <>
      {host.drain && <EarlierDrain host={host} />}
      <Panel title="Planned migrations" flush>
        <Loaded live={live}>{(plan) => <Moves plan={plan} />}</Loaded>
      </Panel>
      {live.value && <Data plan={live.value} withData={withData} />}
      {live.value?.ceph_obstacle && (
        <Notice tone="warn" actions={<a href="/storage/ceph">Ceph</a>}>
          <Because reason={live.value.ceph_obstacle} />
        </Notice>
      )}
      {live.value && live.value.side_effects.length > 0 && (
        <Notice tone="warn">
          <strong>The drain would have side effects</strong>
          <SideEffectList effects={live.value.side_effects} />
        </Notice>
      )}
      <Panel title="Drain options">
        <div class="stack">
          <div class="columns">
            <TextField
              label="Reason"
              placeholder="new disks"
              hint="Shown on the host's page"
              value={reason}
              onValue={setReason}
            />
            <TextField
              label="Deadline, minutes"
              type="number"
              min={1}
              placeholder="30"
              value={minutes}
              onValue={setMinutes}
            />
          </div>
          <Choice
            label="If a VM cannot be migrated"
            value={onStuck}
            onValue={setOnStuck}
            options={ON_STUCK}
          />
          <Check checked={withData} onValue={setWithData}>
            Also move its volumes and snapshots, so that the host can be removed or reinstalled
          </Check>
          {host.ceph && (
            <Check checked={ignoreCeph} onValue={setIgnoreCeph}>
              Do not wait for Ceph. A reboot may then stop all writes to Ceph
            </Check>
          )}
          {starting.error && <Problem error={starting.error} />}
          <div class="row">
            <Button look="main" why={forbidden("operator")} busy={starting.busy} onClick={drain}>
              {`Drain ${host.name}`}
            </Button>
            <span class="muted">
              You can abort the drain at any time. It continues when you close this page.
            </span>
          </div>
        </div>
      </Panel>
    </>
  );
}

/** A notice that the host is still cordoned after a failed or aborted drain. */
function EarlierDrain({ host }: { host: Host }) {
  const { drain } = host;
  if (!drain) return null;
  const stuck = drain.vms.filter(({ reason, restarting }) => reason !== null && !restarting);
  return (
    <Notice tone="warn" actions={<RestoreButtons host={host} />}>
      The last drain {drain.phase === "failed" ? "failed" : "was aborted"}
      {drain.reason && (
        <>
          : <Because reason={drain.reason} />
        </>
      )}
      . {host.name} accepts no new VMs until you restore it.
      <ul>
        {stuck.map(({ vm, reason }) => (
          <li key={vm}>
            <a href={at`/vms/${vm}`}>{vm}</a>: {reason?.message}
          </li>
        ))}
      </ul>
      <RestartingVms host={host} />
    </Notice>
  );
}

/** The volumes and snapshots that do not move with a VM's migration. */
function Data({ plan: { data }, withData }: { plan: DrainPlan; withData: boolean }) {
  if (data.length === 0) return null;
  return (
    <Panel title={withData ? "Data that moves" : "Data that stays on the host"} flush>
      <table>
        <thead>
          <tr>
            <th>Data</th>
            <th>Size</th>
            <th>{withData ? "To" : "Pool"}</th>
          </tr>
        </thead>
        <tbody>
          {data.map(({ subject, description, size_bytes, pool, to_pool, obstacle }) => (
            <tr key={subject}>
              <th class="wrap">{description}</th>
              <td class="nowrap">{bytes(size_bytes)}</td>
              <td class="wrap">
                {obstacle && <span class="text-warn">{unbroken(obstacle.message)}</span>}
                {!obstacle && (withData ? (to_pool ?? "chosen later") : pool)}
              </td>
            </tr>
          ))}
        </tbody>
      </table>
    </Panel>
  );
}

function Moves({ plan: { moves, expected_ms, times_assumed, no_spare } }: { plan: DrainPlan }) {
  const stuck = moves.filter(({ obstacle }) => obstacle !== null);
  const movable = moves.length - stuck.length;
  const diskBytes = moves.reduce((sum, move) => sum + (move.obstacle ? 0 : move.disk_bytes), 0);
  return (
    <>
      <div class="inside stack">
        <p>
          {moves.length === 0
            ? "The host has no VMs to migrate."
            : `${movable} of ${counted(moves.length, "VM")} can be migrated${expected_ms === null ? "" : `, in about ${millis(expected_ms)}`}.`}
          {diskBytes > 0 && ` Disks of ${bytes(diskBytes)} move with them.`}
          {times_assumed &&
            movable > 0 &&
            " The times are rough estimates: no migration has been measured yet, or the data on disks is not known exactly."}
        </p>
        {no_spare && (
          <Notice tone="warn">
            The cluster could not tolerate a host failure during maintenance: {no_spare.message}
          </Notice>
        )}
      </div>
      {moves.length > 0 && (
        <table>
          <thead>
            <tr>
              <th>VM</th>
              <th>To</th>
              {diskBytes > 0 && <th>Disks</th>}
              <th class="wide">Duration</th>
              <th class="wide">Blackout</th>
            </tr>
          </thead>
          <tbody>
            {moves.map((move) => (
              <tr key={move.vm}>
                <th class="wrap">
                  <a href={at`/vms/${move.vm}`}>{move.vm}</a>
                </th>
                <td class="wrap">
                  {move.obstacle ? (
                    <span class="text-warn">{unbroken(move.obstacle.message)}</span>
                  ) : (
                    unbroken(move.to)
                  )}
                </td>
                {diskBytes > 0 && <td class="nowrap">{move.disk_bytes > 0 && bytes(move.disk_bytes)}</td>}
                <td class="wide nowrap">{move.expected_ms !== null && millis(move.expected_ms)}</td>
                <td class="wide nowrap">
                  {move.expected_blackout_us !== null && micros(move.expected_blackout_us)}
                </td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
    </>
  );
}
