// Why a firewall policy or a backup policy does less than its settings suggest.

import type { FirewallPolicy } from "../../api/types";
import { counted } from "../../lib/format";
import { at } from "../../lib/path";
import { Notice } from "../feedback/notice";

export function PolicyNotes({ policy }: { policy: FirewallPolicy }) {
  return (
    <>
      {policy.warnings.map((warning) => (
        <Notice key={warning} tone="warn">
          Warning: {warning}.
        </Notice>
      ))}
      {policy.also_allowed.length > 0 && (
        <Notice tone="info">
          Policies add up.
          {policy.also_allowed.map(({ policy: other, direction, vm_count }) => (
            <div key={`${other} ${direction}`}>
              <a href={at`/firewall/${other}`}>{other}</a> allows further {direction} connections for{" "}
              {counted(vm_count, "VM")} of this policy.
            </div>
          ))}
        </Notice>
      )}
    </>
  );
}

/** The short form, for a row of a table. */
export function PolicyHints({ policy }: { policy: FirewallPolicy }) {
  const others = [...new Set(policy.also_allowed.map((overlap) => overlap.policy))];
  return (
    <>
      {others.length > 0 && <div class="small muted">more is allowed by {others.join(", ")}</div>}
      {policy.warnings.length > 0 && <div class="small text-warn">another team can pose as a peer</div>}
    </>
  );
}

/** The number of VMs that a backup policy selects. */
export function SelectedVms({ count }: { count: number | null }) {
  if (count === null) return null;
  if (count === 0) return <div class="small text-warn">selects no VM</div>;
  return <div class="small muted">selects {counted(count, "VM")}</div>;
}
