// Notices about why a VM is not running, and about its operations in progress.

import type { Vm } from "../../api/types";
import { at } from "../../lib/path";
import { impairment } from "../../lib/states";
import { ButtonLink } from "../../parts/buttons/button-link";
import { Because, Notice } from "../../parts/feedback/notice";
import { Ago } from "../../parts/text/time";

export function Standing({ vm }: { vm: Vm }) {
  const { placement, migration } = vm;
  return (
    <>
      {vm.state === "unknown" && placement.host !== null && (
        <Notice
          tone="bad"
          actions={
            <ButtonLink little href={at`/hosts/${placement.host}`}>
              {`See ${placement.host}`}
            </ButtonLink>
          }
        >
          Host {placement.host} is lost.{" "}
          {vm.without_lease
            ? "The VM may still be running there, so it starts elsewhere only after you confirm that the host is powered off."
            : "The VM restarts as soon as a suitable host is available."}
        </Notice>
      )}
      {vm.reason && (vm.state !== "running" || impairment(vm)) && (
        <Notice tone={vm.state === "failed" ? "bad" : "warn"}>
          <Because reason={vm.reason} />
          {vm.next_start_ms !== null && (
            <div>
              Next attempt <Ago ms={vm.next_start_ms} />
            </div>
          )}
        </Notice>
      )}
      {vm.state === "paused" && (
        <Notice tone="warn">
          The guest is frozen because neither the controllers nor the witnesses have extended its lease. It
          resumes when the host reaches the controllers again.
        </Notice>
      )}
      {vm.restarting && vm.state === "running" && (
        <Notice tone="info">
          The VM starts again when its guest has shut down. If the guest ignores the power button, force the
          restart.
        </Notice>
      )}
      {migration !== null && (
        <Notice
          tone="info"
          actions={
            <ButtonLink little href={at`/migrations/${migration}`}>
              Show progress
            </ButtonLink>
          }
        >
          The VM is migrating.
        </Notice>
      )}
      {vm.no_failover &&
        (vm.spec.restart === "auto" && vm.own_host_only ? (
          <Notice tone="info">The VM restarts only on its own host: {vm.no_failover.message}</Notice>
        ) : (
          <Notice tone="warn">No failover: {vm.no_failover.message}</Notice>
        ))}
      {vm.broken_rules.length > 0 && (
        <Notice tone="warn">
          The VM's host does not meet these placement rules: {vm.broken_rules.join(", ")}
        </Notice>
      )}
    </>
  );
}
