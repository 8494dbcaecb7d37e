// Work of several requests that the browser drives, such as creating a VM with its disk.

import { ApiError } from "./errors";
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
