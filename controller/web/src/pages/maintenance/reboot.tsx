import type { Host } from "../../api/types";
import { counted } from "../../lib/format";
import { callerName } from "../../lib/words";
import { Ago } from "../../parts/time";
import { RestoreButtons } from "./restore";

/** The host is empty: what people have waited for. */
export function RebootStep({ host }: { host: Host }) {
  const { name, cordon, drain, state } = host;
  const moved = drain?.vms.length ?? 0;
  return (
    <section class="safe" aria-labelledby="safe">
      <h2 id="safe">{state === "up" ? `${name} is empty: safe to reboot` : `${name} is empty and off`}</h2>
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
      {moved > 0 && <p class="muted">{counted(moved, "VM")} can migrate back.</p>}
      <div class="row">
        <RestoreButtons host={host} />
      </div>
    </section>
  );
}
