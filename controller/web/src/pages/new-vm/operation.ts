// The form's requests as one operation. The cluster removes what they have created if the form fails, is cancelled, or
// stops renewing the operation because its tab was closed. The operation succeeds with the request that creates the VM.

import { change, read } from "../../api/client";
import { ApiError, errorOf, failure, needsUpgrade } from "../../api/errors";
import { touch } from "../../api/live";
import { begin, poll, type Task } from "../../api/task";
import type { Operation, Reason } from "../../api/types";
import { isActive } from "../../lib/states";

/** Renewal interval. The cluster's 150 s timeout also covers hidden tabs, whose timers may fire once a minute. */
const RENEW_MS = 20_000;
/** Timeout for the clean-up, which frees the names for a retry. A lost host can delay the clean-up indefinitely. */
const CLEAN_UP_MS = 30_000;

/** Runs `steps` with the ID of a new operation, or with null if the cluster's feature level has no operations. */
export async function inOperation(
  vm: string,
  task: Task,
  steps: (operation: string | null) => Promise<void>,
): Promise<void> {
  begin(task, "Beginning the operation");
  const begun = await change("POST", "/operations", { body: { kind: "vm-creation", vm } }).catch(
    (error: unknown) => {
      if (!needsUpgrade(error)) throw error;
      return null;
    },
  );
  if (!begun) return steps(null);
  const { id } = begun;
  // Ignore renewal errors: if the operation has ended, the cluster rejects the next step.
  const renew = () => change("POST", "/operations/{id}/renew", { path: { id } }).catch(() => null);
  const renewal = setInterval(() => void renew(), RENEW_MS);
  try {
    await steps(id);
  } catch (error) {
    const { code, message } = errorOf(error);
    const ended = await end(id, { code, message }, task);
    // The VM was created, and only the answer was lost.
    if (ended?.state === "succeeded") return;
    // The operation had ended before, for example by another user's cancel.
    if (ended?.reason && ended.reason.code !== code) throw failure(`${vm} was not created`, ended.reason);
    throw error;
  } finally {
    clearInterval(renewal);
    touch(`operation/${id}`);
  }
}

/** Ends the operation and returns it after its clean-up. On timeout, warns the user and returns null. */
async function end(id: string, reason: Reason, task: Task): Promise<Operation | null> {
  const path = { id };
  task.report("Removing the new volume and network");
  try {
    const ending = task.signal.aborted
      ? change("POST", "/operations/{id}/cancel", { path })
      : change("POST", "/operations/{id}/end", { path, body: { failure: reason } });
    await ending.catch((error: unknown) => {
      if (errorOf(error).code !== "operation_ended") throw error;
    });
    return await poll(
      { ...task, signal: AbortSignal.timeout(CLEAN_UP_MS) },
      () => read("/operations/{id}", { path }),
      (operation) => !isActive(operation),
    );
  } catch {
    task.warn(new ApiError(`The clean-up is not complete yet; see ${id} under Operations`, reason.code));
    return null;
  }
}
