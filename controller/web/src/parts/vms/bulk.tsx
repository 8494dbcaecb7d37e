// Runs an action on many VMs and shows the result for each VM.

import "./bulk.css";

import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";

import { ApiError, errorOf } from "../../api/errors";
import type { Vm } from "../../api/types";
import type { VmAction } from "../../api/vm-actions";
import { forEach, type Result } from "../../lib/each";
import { count, counted } from "../../lib/format";
import { Button } from "../buttons/button";
import { Dialog } from "../dialogs/dialog";
import { PreviewNotes, usePreview } from "../dialogs/preview";
import { Because, Notice } from "../feedback/notice";
import { Status } from "../feedback/status";
import { sayError } from "../feedback/toasts";
import { MAY_HAVE_HAPPENED, useSubmission } from "../dialogs/submission";

/** Concurrent requests: enough for thousands of VMs per minute, with little load on the cluster. */
const PARALLEL = 4;
/** Maximum result lines, to keep rendering fast. A summary above them has the totals. */
const LINES_MAX = 300;
const NAMED_MAX = 12;

export interface BulkProps {
  action: VmAction;
  /** The selection. It may shrink until the user confirms. */
  vms: readonly Vm[];
  onClose: () => void;
}

function isUnanswered(error: unknown): boolean {
  return error !== null && ["cancelled", "unreachable"].includes(errorOf(error).code);
}

/** Counts the results by their kind. `skipped` is the number of VMs that got no request. */
function summaryOf(results: readonly Result<Vm>[], skipped: number): string {
  const failed = results.filter(({ error }) => error !== null);
  const unanswered = failed.filter(({ error }) => isUnanswered(error)).length;
  const parts = [
    `${count(results.length - failed.length)} accepted`,
    `${count(failed.length - unanswered)} refused`,
  ];
  if (unanswered > 0) parts.push(`${count(unanswered)} unanswered`);
  if (skipped > 0) parts.push(`${count(skipped)} skipped`);
  return parts.join(", ");
}

export function BulkDialog({ action, vms: selected, onClose }: BulkProps) {
  const [confirmed, setConfirmed] = useState<readonly Vm[] | null>(null);
  const [results, setResults] = useState<Result<Vm>[]>([]);
  const [isRunning, setRunning] = useState(false);
  const outcomes = useMemo(() => new Map<Vm, string>(), []);
  const vms = confirmed ?? selected;
  const title = `${action.verb} ${vms.length === 1 ? (vms[0]?.name ?? "") : counted(vms.length, "VM")}`;
  const { run: submit, cancel, close } = useSubmission(title, onClose);
  const preview = usePreview(confirmed ? [] : selected.map(action.requestOf), false);
  const isGone = useRef(false);
  useLayoutEffect(() => () => void (isGone.current = true), []);
  const run = async () => {
    const all: Result<Vm>[] = [];
    setConfirmed(vms);
    setRunning(true);
    await submit((signal) =>
      forEach(
        vms,
        PARALLEL,
        async (vm) => outcomes.set(vm, await action.run(vm)),
        (result) => {
          all.push(result);
          setResults([...all]);
        },
        signal,
      ),
    );
    setRunning(false);
    // The browser's Back button closes the dialog with its results.
    if (isGone.current)
      sayError(new ApiError(`${title}: ${summaryOf(all, vms.length - all.length)}`, "cancelled"));
  };
  if (confirmed === null) {
    const others = vms.length - NAMED_MAX;
    return (
      <Dialog title={`${title}?`} onClose={close}>
        <p class="wrap">
          {vms
            .slice(0, NAMED_MAX)
            .map(({ name }) => name)
            .join(", ")}
          {others > 0 && ` and ${count(others)} more`}
        </p>
        {action.loses && <Notice tone="warn">{action.loses}</Notice>}
        <PreviewNotes preview={preview} />
        <footer>
          <Button onClick={close}>Cancel</Button>
          <Button
            look={action.loses ? "main danger" : "main"}
            why={vms.length === 0 ? "The selected VMs have left the list" : action.loses && preview.why}
            onClick={run}
          >
            {title}
          </Button>
        </footer>
      </Dialog>
    );
  }
  const failed = results.filter(({ error }) => error !== null);
  const succeeded = results.filter(({ error }) => error === null);
  return (
    <Dialog title={title} onClose={close} busy={isRunning}>
      <p role="status">
        {isRunning ? `${count(results.length)} of ${count(vms.length)} requested. ` : ""}
        {summaryOf(results, isRunning ? 0 : vms.length - results.length)}
      </p>
      <ul class="results">
        {[...failed, ...succeeded].slice(0, LINES_MAX).map(({ item, error }) => (
          <li key={item.name} class="wrap">
            <Status tone={error === null ? "good" : "bad"}>{null}</Status>
            <div>
              {item.name} {error === null ? outcomes.get(item) : <Because reason={errorOf(error)} />}
              {isUnanswered(error) && <div class="small">{MAY_HAVE_HAPPENED}</div>}
            </div>
          </li>
        ))}
      </ul>
      <footer>
        {isRunning ? <Button onClick={cancel}>Skip the rest</Button> : <Button onClick={close}>Close</Button>}
      </footer>
    </Dialog>
  );
}
