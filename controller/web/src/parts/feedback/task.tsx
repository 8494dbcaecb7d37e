// Runs a task while its page or dialog is open, and shows its progress.

import { useEffect, useRef, useState } from "preact/hooks";

import { ApiError } from "../../api/errors";
import type { Task } from "../../api/task";
import type { CopyProgress } from "../../api/types";
import { CopyMeter } from "./meter";
import { Status } from "./status";
import { sayError } from "./toasts";

interface Step {
  text: string;
  progress: CopyProgress | null;
}

export interface TaskRunner {
  /** Null while no task runs. */
  step: Step | null;
  run: (work: (task: Task) => Promise<unknown>) => Promise<void>;
  cancel: () => void;
}

export function useTask(): TaskRunner {
  const [step, setStep] = useState<Step | null>(null);
  const running = useRef<AbortController | null>(null);
  useEffect(() => () => running.current?.abort(), []);
  const run: TaskRunner["run"] = async (work) => {
    running.current = new AbortController();
    const { signal } = running.current;
    // Prompt for confirmation before the tab closes, because closing it ends the task.
    const confirmLeaving = (event: Event) => event.preventDefault();
    window.addEventListener("beforeunload", confirmLeaving);
    try {
      await work({ signal, report: (text, progress = null) => setStep({ text, progress }), warn: sayError });
    } catch (error) {
      throw signal.aborted ? new ApiError("The operation was cancelled", "cancelled") : error;
    } finally {
      window.removeEventListener("beforeunload", confirmLeaving);
      setStep(null);
    }
  };
  return { step, run, cancel: () => running.current?.abort() };
}

export function TaskProgress({ step }: { step: Step | null }) {
  return (
    step && (
      <div class="stack">
        <p role="status" class="wrap">
          <Status tone="busy">{null}</Status> {step.text}. Keep this page open
        </p>
        {step.progress && <CopyMeter label={step.text} progress={step.progress} />}
      </div>
    )
  );
}
