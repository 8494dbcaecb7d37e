// Notices about a host's problems, cordon and drain.

import type { Host } from "../../api/types";
import { at } from "../../lib/path";
import { callerName } from "../../lib/words";
import { DrainWaits, RestartingVms } from "../../parts/cluster/drain-notes";
import { Because, Notice } from "../../parts/feedback/notice";
import { StatusNotes } from "../../parts/feedback/status-notes";
import { Ago } from "../../parts/text/time";

/** Whether a sandbox lacks only the layers that require a root agent or the newest kernels. */
function needsNoAction(sandbox: string): boolean {
  return sandbox.startsWith("without ") && !/(Landlock|control groups) \(/.test(sandbox);
}

export function Standing({ host }: { host: Host }) {
  const { cordon, drain, bmc_problem, bmc_check_problem } = host;
  const findings = [
    ["Networks", host.networking, "warn"],
    ["NAT", host.nat, "warn"],
    ["NBD exports", host.exports, host.exports?.startsWith("switched off ") ? "info" : "warn"],
    ["Sandbox", host.sandbox, needsNoAction(host.sandbox ?? "") ? "info" : "warn"],
  ] as const;
  return (
    <>
      <StatusNotes status={host.status} />
      {host.bmc_identity?.result === "mismatch" && (
        <Notice tone="warn">The BMC is not used: {host.bmc_identity.message}</Notice>
      )}
      {bmc_check_problem && (
        <Notice tone="warn">
          The BMC failed its regular check: <Because reason={bmc_check_problem} />
        </Notice>
      )}
      {bmc_problem && (
        <Notice tone="warn">
          The BMC could not power the host off: <Because reason={bmc_problem} />
        </Notice>
      )}
      {[cordon, drain].some((each) => each !== null) && (
        <Notice tone="info" actions={<a href={at`/maintenance/${host.name}`}>Maintenance</a>}>
          {cordon !== null ? (
            <>
              The host accepts no new VMs: cordoned by {callerName(cordon.requested_by)}{" "}
              <Ago ms={cordon.since_ms} />
              {cordon.reason && `, “${cordon.reason}”`}
            </>
          ) : (
            "VMs are migrating back to this host."
          )}
          <DrainWaits host={host} />
          <RestartingVms host={host} />
        </Notice>
      )}
      {findings.map(
        ([what, finding, tone]) =>
          finding !== null &&
          finding !== "ok" && (
            <Notice key={what} tone={tone}>
              {what}: {finding}
            </Notice>
          ),
      )}
    </>
  );
}
