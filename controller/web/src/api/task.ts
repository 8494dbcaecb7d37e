// Work of several requests that the browser drives, such as creating a VM with its disk.

import { read } from "./client";
import { ApiError, errorOf } from "./errors";
import type { CopyProgress } from "./types";

/** The pause between two reads grows by the first value, up to the second. */
const POLL_MS = 250;
const POLL_MS_MAX = 3000;

export interface Task {
  /** Fires when the user cancels or leaves the page. */
  signal: AbortSignal;
  /** Shows the current step. */
  report: (step: string, progress?: CopyProgress | null) => void;
  /** Tells the user of something that remains to be done, also after the page was left. */
  warn: (error: ApiError) => void;
}

/** Begins a step, unless the task is cancelled. */
export function begin(task: Task, step: string): void {
  task.signal.throwIfAborted();
  task.report(step);
}

/** Reads until `isDone`, or until the task is cancelled. It waits out elections and lost connections. */
export async function poll<T>(
  task: Task,
  look: () => Promise<{ value: T }>,
  isDone: (value: T) => boolean,
): Promise<T> {
  for (let reads = 1; ; reads += 1) {
    task.signal.throwIfAborted();
    const answer = await look().catch((error: unknown) => {
      if (!(error instanceof ApiError && error.passing)) throw error;
      task.report(`Waiting: ${error.message}`);
      return null;
    });
    if (answer && isDone(answer.value)) return answer.value;
    await new Promise((resolve) => setTimeout(resolve, Math.min(reads * POLL_MS, POLL_MS_MAX)));
  }
}

/** Deletes something that the task has created. A failure is a warning, so that it hides no earlier error. */
export async function discard(task: Task, what: string, remove: () => Promise<unknown>): Promise<void> {
  task.report(`Deleting ${what}`);
  try {
    await remove();
  } catch (caught) {
    const { message, code, status } = errorOf(caught);
    if (status !== 404) task.warn(new ApiError(`Could not delete ${what}: ${message}`, code));
  }
}

/** Whether a read finds its object. In doubt it does not: the change that follows checks again. */
export function exists(reading: Promise<unknown>): Promise<boolean> {
  return reading.then(
    () => true,
    () => false,
  );
}

/** Refuses a name in use before any long step. */
export async function checkVmName(vm: string): Promise<void> {
  if (await exists(read("/vms/{vm}", { path: { vm } }))) {
    throw new ApiError(`VM ${vm} already exists; choose another name`, "vm_exists");
  }
}
