// Shows the dry run of a dialog's changes, and repeats it when they change.
//
//   checking ──→ answered (effects, refusal, failure, or no dry run)
//      └──→ slow ──┘

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";

import type { Draft } from "../../api/client";
import { DRAFTS_MAX, type Outlook, type Prepared, tryOut } from "../../api/dry-run";
import type { ApiError } from "../../api/errors";
import { changeInWords } from "../../lib/field-names";
import { count } from "../../lib/format";
import { Button } from "../buttons/button";
import { Because, Notice } from "../feedback/notice";
import { SideEffectList } from "../feedback/side-effects";
import { unbroken } from "../text/unbroken";

/** How long a form must stay unchanged before it is tried out again. */
const DEBOUNCE_MS = 400;
/** After this time without an answer, the user may confirm a destructive change without it. */
const SLOW_MS = 3000;

export interface Preview {
  /** Number of changes. Without any, there is nothing to show. */
  total: number;
  answer: Outlook | "checking" | "slow";
  /** Why a destructive change cannot be confirmed yet. */
  why: string | null;
  retry: () => void;
}

/** Sends nothing while `isPaused`, because a dry run that follows its own change would be refused. */
export function usePreview(requests: readonly Prepared[], isPaused: boolean): Preview {
  const key = JSON.stringify(requests.slice(0, DRAFTS_MAX).map(({ draft }) => draft));
  const [last, setLast] = useState<{ key: string; answer: Preview["answer"] } | null>(null);
  const [retries, setRetries] = useState(0);
  const isFirst = useRef(true);
  useLayoutEffect(() => {
    const delayMs = isFirst.current ? 0 : DEBOUNCE_MS;
    isFirst.current = false;
    const drafts = JSON.parse(key) as Draft[];
    if (isPaused || drafts.length === 0) return;
    const stale = new AbortController();
    const slow = setTimeout(() => setLast({ key, answer: "slow" }), delayMs + SLOW_MS);
    const ask = async () => {
      const answer = await tryOut(drafts, stale.signal);
      clearTimeout(slow);
      if (!stale.signal.aborted) setLast({ key, answer });
    };
    const start = setTimeout(() => void ask(), delayMs);
    return () => {
      clearTimeout(start);
      clearTimeout(slow);
      stale.abort();
    };
  }, [key, isPaused, retries]);
  const total = requests.length;
  const answer = last?.key === key ? last.answer : "checking";
  const retry = () => {
    setLast(null);
    setRetries(retries + 1);
  };
  return { total, answer, retry, why: total > 0 && answer === "checking" ? "Wait for the check" : null };
}

interface PreviewProps {
  preview: Preview;
  /** The error of the real change, which the dialog shows itself. */
  error?: ApiError | null;
  listsChanges?: boolean;
}

export function PreviewNotes({ preview, error = null, listsChanges = false }: PreviewProps) {
  const { total, answer, retry } = preview;
  const content = () => {
    if (answer === "checking") return <p class="muted">Checking for side effects…</p>;
    if (answer === "slow") return <Unknown>The cluster has not answered yet</Unknown>;
    const refusals = answer.refusals.filter((refusal) => refusal.error.message !== error?.message);
    return (
      <>
        <Refusals refusals={refusals} isBulk={total > 1} />
        <Effects outlook={answer} total={total} />
        {listsChanges && <Changes changes={answer.changes} />}
        {answer.failure && (
          <Unknown onRetry={retry}>
            <Because reason={answer.failure} />
          </Unknown>
        )}
        {total > DRAFTS_MAX && (
          <Notice tone="warn">The side effects of {count(total - DRAFTS_MAX)} more were not checked.</Notice>
        )}
      </>
    );
  };
  return (
    <div class="preview" aria-live="polite">
      {total > 0 && content()}
    </div>
  );
}

function Unknown({ children, onRetry }: { children: ComponentChildren; onRetry?: () => void }) {
  const retry = onRetry && (
    <Button little onClick={onRetry}>
      Check again
    </Button>
  );
  return (
    <Notice tone="warn" actions={retry}>
      <strong>The side effects are unknown.</strong> {children}
    </Notice>
  );
}

function Refusals({ refusals, isBulk }: { refusals: Outlook["refusals"]; isBulk: boolean }) {
  if (refusals.length === 0) return null;
  return (
    <Notice tone="warn">
      <strong>The cluster would refuse {isBulk ? `${count(refusals.length)} of these` : "this"}</strong>
      <ul class="side-effects" aria-label="Refusals">
        {refusals.map(({ draft, error }, index) => (
          <li key={index}>
            {isBulk && `${Object.values(draft.path ?? {}).join()}: `}
            <Because reason={error} />
          </li>
        ))}
      </ul>
    </Notice>
  );
}

function Effects({ outlook, total }: { outlook: Outlook; total: number }) {
  const { effects, warnings, refusals, listsEffects } = outlook;
  const hasNone = listsEffects && effects.length + warnings.length + refusals.length === 0;
  return (
    <>
      {hasNone && total <= DRAFTS_MAX && <p class="muted">The cluster expects no side effects.</p>}
      {warnings.map((warning) => (
        <Notice key={warning} tone="warn">
          Warning: {warning}
        </Notice>
      ))}
      {effects.length > 0 && (
        <Notice tone="warn">
          <strong>Expected side effects</strong>
          <SideEffectList effects={effects} />
        </Notice>
      )}
    </>
  );
}

/** Lists the values that are replaced. New and removed objects are side effects, or the purpose of the change. */
function Changes({ changes }: { changes: Outlook["changes"] }) {
  const replaced = changes.filter((change) => change.old !== null && change.new !== null);
  if (replaced.length === 0) return null;
  return (
    <Notice tone="info">
      <strong>Expected changes</strong>
      <ul class="side-effects" aria-label="Changes">
        {replaced.map((change, index) => (
          <li key={index}>{unbroken(`${change.subject} ${changeInWords(change)}`)}</li>
        ))}
      </ul>
    </Notice>
  );
}
