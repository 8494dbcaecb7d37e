// What a host reports about the firewall of a VM.

import type { FirewallStatus } from "../../api/types";
import { count } from "../../lib/format";
import { Status } from "../feedback/status";
import { unbroken } from "../text/unbroken";

export function Enforcement({ status: { host, applied, problem } }: { status: FirewallStatus }) {
  if (host === null) return <Status tone="off">VM not running</Status>;
  return (
    <>
      <Status tone={applied ? "good" : "warn"}>{applied ? "in force" : "not confirmed"}</Status>
      {problem && <div class="small text-warn wrap">{unbroken(problem)}</div>}
    </>
  );
}

/** Formats the dropped packet counts; null if there is no recent firewall report. */
export function droppedPackets(status: FirewallStatus): string | null {
  const { dropped_inbound, dropped_outbound, dropped_over_limit } = status;
  if (dropped_inbound === null || dropped_outbound === null) return null;
  const overLimit = dropped_over_limit ? `, ${count(dropped_over_limit)} over the connection limit` : "";
  return `${count(dropped_inbound)} inbound, ${count(dropped_outbound)} outbound${overLimit}`;
}
