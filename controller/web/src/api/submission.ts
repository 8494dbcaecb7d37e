// The requests that a dialog sends when the user confirms it. Cancelling the dialog cancels them.
//
// Dialogs are modal, so a change that begins during a submission belongs to it, and no dialog has to pass a signal on.
// Work that continues behind a dialog passes a signal of its own.

const running = new Set<Submission>();

export class Submission {
  /** Whether a change has left the browser, so that it may take effect despite a cancel. */
  hasSent = false;
  private readonly cancelling = new AbortController();
  readonly signal = this.cancelling.signal;

  /** Runs `work`. After a cancel, all its later changes fail without being sent. */
  async run(work: () => Promise<unknown>): Promise<void> {
    running.add(this);
    try {
      await work();
    } finally {
      running.delete(this);
    }
  }

  cancel(): void {
    this.cancelling.abort();
  }
}

/** Fires when a submission that runs now is cancelled. */
export function submissionSignal(): AbortSignal {
  return AbortSignal.any(Array.from(running, ({ signal }) => signal));
}

export function noteSent(): void {
  for (const submission of running) submission.hasSent = true;
}
