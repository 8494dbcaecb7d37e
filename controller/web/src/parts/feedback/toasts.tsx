// Toast notifications. Errors stay until they are dismissed.

import "./toasts.css";

import { signal } from "@preact/signals";
import { useLayoutEffect } from "preact/hooks";

import { ApiError } from "../../api/errors";
import { warningsOf } from "../../api/warnings";
import { Button } from "../buttons/button";
import { Because } from "./notice";
import { unbroken } from "../text/unbroken";

interface Toast {
  id: number;
  text: string;
  error: ApiError | null;
}

const SHOWN_MS = 6000;
/** Longer messages stay longer, so that there is time to read them. */
const READING_MS_PER_CHARACTER = 150;
const SHOWN_MAX = 4;

const toasts = signal<Toast[]>([]);
let lastId = 0;

function add(text: string, error: ApiError | null): number {
  lastId += 1;
  toasts.value = [...toasts.value, { id: lastId, text, error }].slice(-SHOWN_MAX);
  return lastId;
}

function remove(id: number): void {
  toasts.value = toasts.value.filter((toast) => toast.id !== id);
}

export function say(text: string): void {
  const id = add(text, null);
  setTimeout(() => remove(id), Math.max(SHOWN_MS, text.length * READING_MS_PER_CHARACTER));
}

export function sayError(error: ApiError): void {
  add(error.message, error);
}

/** Shows the warnings in the result of a change until they are dismissed. */
export function sayWarnings(result: object): void {
  for (const text of warningsOf(result)) sayError(new ApiError(`Saved with a warning: ${text}`, "warning"));
}

export function Toasts() {
  // This component lasts for one log-in, so earlier messages are those of the previous user.
  useLayoutEffect(() => {
    toasts.value = [];
  }, []);
  return (
    <div class="toasts" role="status">
      {toasts.value.map(({ id, text, error }) => (
        <div key={id} class={`toast ${error ? "bad" : ""}`}>
          <div>{error ? <Because reason={error} /> : unbroken(text)}</div>
          <Button look="quiet" little icon="close" label="Close the message" onClick={() => remove(id)}>
            {null}
          </Button>
        </div>
      ))}
    </div>
  );
}
