import { actOnHost } from "../../api/host-actions";
import { useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { clusterStatus } from "../../api/sources";
import type { Host } from "../../api/types";
import { ignoresCeph, restartingVms } from "../../lib/drain";
import { counted } from "../../lib/format";
import { callerName } from "../../lib/words";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { RestartingVms } from "../../parts/cluster/drain-notes";
import { SideEffectList } from "../../parts/feedback/side-effects";
import { Ago } from "../../parts/text/time";
import { RestoreButtons } from "./restore";

/** The step after the drain: the host is empty, and safe to reboot unless the drain ignored Ceph. */
export function RebootStep({ host }: { host: Host }) {
  const { name, cordon, drain, state } = host;
  const moved = drain?.vms.length ?? 0;
  const blocksFailover = useLive(clusterStatus).value?.availability?.blocks_failover.includes(name);
  const moving = useAction();
  const moveData = () => moving.run(() => actOnHost(name, "drain", { with_data: true }));
  const data = drain?.remaining_data ?? null;
  const condition = data === null ? "is empty" : "runs no VMs";
  const absence = state === "unreachable" ? state : "off";
  const whileOff = data === null ? `is empty and ${absence}` : `is ${absence}`;
  const isRisky = ignoresCeph(host);
  const verdict = isRisky ? "Ceph was not asked" : "safe to reboot";
  const title = state === "up" ? `${name} ${condition}: ${verdict}` : `${name} ${whileOff}`;
  const off = restartingVms(host).length;
  const caveat = off > 0 ? `, but ${counted(off, "VM is", "VMs are")} not running` : "";
  return (
    <section class={isRisky || off > 0 ? "safe risky" : "safe"} aria-labelledby="safe">
      <h2 id="safe">{title + caveat}</h2>
      <p>
        The host runs no VMs and accepts no new ones
        {cordon && (
          <>
            : {callerName(cordon.requested_by)} started maintenance <Ago ms={cordon.since_ms} />
            {cordon.reason && ` (${cordon.reason})`}
          </>
        )}
        . {state === "up" ? "When you have finished, restore it." : "Once it is up again, restore it."}
      </p>
      {isRisky && <strong>Writes to Ceph may stop while {name} is off.</strong>}
      <RestartingVms host={host} />
      {drain?.gateway_warning && (
        <p>
          <strong>Warning:</strong> {drain.gateway_warning}.
        </p>
      )}
      {blocksFailover && (
        <p>
          <strong>No VM can fail over while {name} is off.</strong> The overview shows the remedy.
        </p>
      )}
      <SideEffectList effects={drain?.side_effects ?? []} />
      {moved > 0 && <p class="muted">{counted(moved, "VM")} can migrate back.</p>}
      {data !== null && <p>It still has {data}. Move this data before you remove or reinstall the host.</p>}
      <div class="row">
        <RestoreButtons host={host} />
        {data !== null && state === "up" && (
          <Button why={forbidden("operator")} busy={moving.busy} onClick={moveData}>
            Move the data
          </Button>
        )}
      </div>
    </section>
  );
}
