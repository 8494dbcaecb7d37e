// Notices about what a VM waits for, and about its operations in progress.

import type { Vm } from "../../api/types";
import { at } from "../../lib/path";
import { ButtonLink } from "../../parts/buttons/button-link";
import { Notice } from "../../parts/feedback/notice";
import { StatusNotes } from "../../parts/feedback/status-notes";
import { Ago } from "../../parts/text/time";

export function Standing({ vm }: { vm: Vm }) {
  const { migration } = vm;
  return (
    <>
      <StatusNotes status={vm.status} />
      {vm.next_start_ms !== null && (
        <Notice tone="info">
          Next attempt <Ago ms={vm.next_start_ms} />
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
