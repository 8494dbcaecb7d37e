// Runs an action on many VMs and shows the result for each VM.

import "./bulk.css";

import { useMemo, useState } from "preact/hooks";

import { errorOf } from "../api/errors";
import type { VmAction } from "../api/vm-actions";
import { forEach, type Result } from "../lib/each";
import { count, counted } from "../lib/format";
import { Button } from "./button";
import { Dialog } from "./dialog";
import { Because, Notice } from "./notice";
import { Status } from "./status";

/** Concurrent requests: enough for thousands of VMs per minute, with little load on the cluster. */
const PARALLEL = 4;
/** Maximum result lines, to keep rendering fast. A summary above them has the totals. */
const LINES_MAX = 300;
const NAMED_MAX = 12;

export interface BulkProps {
  action: VmAction;
  vms: readonly string[];
  onClose: () => void;
}

export function BulkDialog({ action, vms, onClose }: BulkProps) {
  const [results, setResults] = useState<Result<string>[] | null>(null);
  const [isRunning, setRunning] = useState(false);
  const stop = useMemo(() => new AbortController(), []);
  const outcomes = useMemo(() => new Map<string, string>(), []);
  const run = async () => {
    setRunning(true);
    setResults([]);
    await forEach(
      vms,
      PARALLEL,
      async (vm) => outcomes.set(vm, await action.run(vm)),
      (result) => setResults((all) => [...(all ?? []), result]),
      stop.signal,
    );
    setRunning(false);
  };
  const title = `${action.verb} ${vms.length === 1 ? (vms[0] ?? "") : counted(vms.length, "VM")}`;
  const close = () => {
    stop.abort();
    onClose();
  };
  if (results === null) {
    const others = vms.length - NAMED_MAX;
    return (
      <Dialog title={`${title}?`} onClose={close}>
        <p class="wrap">
          {vms.slice(0, NAMED_MAX).join(", ")}
          {others > 0 && ` and ${count(others)} more`}
        </p>
        {action.loses && <Notice tone="warn">{action.loses}</Notice>}
        <footer>
          <Button onClick={close}>Cancel</Button>
          <Button look={action.loses ? "main danger" : "main"} onClick={run}>
            {title}
          </Button>
        </footer>
      </Dialog>
    );
  }
  const failed = results.filter(({ error }) => error !== null);
  const succeeded = results.filter(({ error }) => error === null);
  return (
    <Dialog title={title} onClose={close}>
      <p role="status">
        {isRunning ? `${count(results.length)} of ${count(vms.length)} requested. ` : ""}
        {count(succeeded.length)} accepted, {count(failed.length)} refused
        {!isRunning && results.length < vms.length && `, ${count(vms.length - results.length)} skipped`}
      </p>
      <ul class="results">
        {[...failed, ...succeeded].slice(0, LINES_MAX).map(({ item, error }) => (
          <li key={item} class="wrap">
            <Status tone={error === null ? "good" : "bad"}>{null}</Status>
            <div>
              {item} {error === null ? outcomes.get(item) : <Because reason={errorOf(error)} />}
            </div>
          </li>
        ))}
      </ul>
      <footer>
        {isRunning ? (
          <Button onClick={() => stop.abort()}>Skip the rest</Button>
        ) : (
          <Button onClick={close}>Close</Button>
        )}
      </footer>
    </Dialog>
  );
}
