// State of a user-triggered action: whether it is running, and its error.

import { useCallback, useRef, useState } from "preact/hooks";

import { type ApiError, errorOf } from "../../api/errors";
import { say, sayError } from "./toasts";

export interface Action {
  busy: boolean;
  error: ApiError | null;
  /** Runs `work` unless it is already running. On success, shows `done` and returns true. */
  run: (work: () => Promise<unknown>, done?: string) => Promise<boolean>;
}

/** With `quiet`, errors get no toast and the caller must display them. */
export function useAction({ quiet = false } = {}): Action {
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState<ApiError | null>(null);
  // Also track the state in a ref, because a second click may arrive before the button renders as busy.
  const isBusy = useRef(false);
  const run = useCallback(
    async (work: () => Promise<unknown>, done?: string) => {
      if (isBusy.current) return false;
      isBusy.current = true;
      setBusy(true);
      setError(null);
      try {
        await work();
        if (done) say(done);
        return true;
      } catch (caught) {
        const problem = errorOf(caught);
        if (quiet) setError(problem);
        else sayError(problem);
        return false;
      } finally {
        isBusy.current = false;
        setBusy(false);
      }
    },
    [quiet],
  );
  return { busy, error, run };
}
