// Something that a person started: whether it is under way, and why it failed.

import { useCallback, useRef, useState } from "preact/hooks";

import { type ApiError, errorOf } from "../api/errors";
import { say, sayError } from "./toasts";

export interface Action {
  busy: boolean;
  error: ApiError | null;
  /** Does `work`, once at a time; true: it succeeded. `done` is said then. */
  run: (work: () => Promise<unknown>, done?: string) => Promise<boolean>;
}

/** `quiet`: whoever uses it shows the error. */
export function useAction({ quiet = false } = {}): Action {
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState<ApiError | null>(null);
  // A second click may come before the button is drawn as busy.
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
