// A multi-request task that the browser drives, such as creating a VM with its disk.

import { ApiError } from "./errors";
import type { CopyProgress } from "./types";

/** The polling interval grows in steps of `POLL_MS`, up to `POLL_MS_MAX`. */
const POLL_MS = 250;
const POLL_MS_MAX = 3000;

export interface Task {
  /** Fires when the user cancels or leaves the page. */
  signal: AbortSignal;
  /** Shows the current step. */
  report: (step: string, progress?: CopyProgress | null) => void;
  /** Warns the user about unfinished work, even after the user has left the page. */
  warn: (error: ApiError) => void;
}

/** Begins a step, unless the task is cancelled. */
export function begin(task: Task, step: string): void {
  task.signal.throwIfAborted();
  task.report(step);
}

/** Polls until `isDone` or cancellation. Retries during elections and connection losses. */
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
