// Ties the requests of a dialog to the dialog, so that closing it cancels them.

import { useRef } from "preact/hooks";

import { ApiError } from "../../api/errors";
import { Submission } from "../../api/submission";
import { say, sayError } from "../feedback/toasts";

export const MAY_HAVE_HAPPENED = "The request may have taken effect; check the result";

export interface Submitter {
  /** Runs `work`. `signal` fires when the user cancels. */
  run: (work: (signal: AbortSignal) => Promise<unknown>) => Promise<void>;
  /** Cancels the work, and leaves the dialog open. */
  cancel: () => void;
  /** Cancels the work, tells the user what may have happened, and closes the dialog. */
  close: () => void;
}

/** `verb` is the text of the button that starts the work. */
export function useSubmission(verb: string, onClose: () => void): Submitter {
  const running = useRef<Submission | null>(null);
  const cancel = () => running.current?.cancel();
  const close = () => {
    const message = `“${verb}” was cancelled`;
    if (running.current?.hasSent) sayError(new ApiError(`${message}. ${MAY_HAVE_HAPPENED}`, "cancelled"));
    else if (running.current) say(message);
    cancel();
    onClose();
  };
  const run: Submitter["run"] = async (work) => {
    const submission = new Submission();
    running.current = submission;
    // The browser's Back button leaves a dialog too. The router may remove the dialog before this listener runs.
    window.addEventListener("popstate", close);
    try {
      await submission.run(() => work(submission.signal));
    } catch (error) {
      if (!(submission.hasSent && error instanceof ApiError && error.code === "unreachable")) throw error;
      throw new ApiError(`${error.message}. ${MAY_HAVE_HAPPENED}`, error.code);
    } finally {
      window.removeEventListener("popstate", close);
      running.current = null;
    }
  };
  return { run, cancel, close };
}
