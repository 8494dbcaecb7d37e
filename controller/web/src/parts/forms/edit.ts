// The form of a dialog that changes an object. It sends only what the user has edited, and refuses to overwrite what
// somebody else has changed in the same fields since the dialog was opened.

import { useRef, useState } from "preact/hooks";

import { type Answer, withRetries } from "../../api/client";
import { ApiError, errorOf } from "../../api/errors";
import { conflicts, edited } from "../../lib/edit";
import { type Form, useForm } from "./form";

/** How often a save is tried while the object keeps changing between the read and the change. */
const ATTEMPTS_MAX = 3;

export interface Editor<T, Values, Change> {
  /** Reads the object as it is now. */
  reread: (opened: T, signal: AbortSignal) => Promise<Answer<T>>;
  valuesOf: (object: T) => Values;
  /** The fields of the request that turns `before` into `after`. */
  changeOf: (before: Values, after: Values, opened: T) => Change;
}

export interface Edit<T, Values, Change> extends Form<Values> {
  /** The object when the dialog was opened. */
  opened: T;
  changes: Change;
  isEdited: boolean;
  /** Calls `send` unless nothing is edited. Fails once for each conflict, so that saving again overwrites it. */
  save: (send: (condition: { ifMatch: string | null }, current: T) => Promise<unknown>) => Promise<void>;
}

/** A `changeOf` that compares the two forms as whole requests, field by field. */
export function byField<Values, Body extends object>(bodyOf: (values: Values) => Body) {
  return (before: Values, after: Values) => edited(bodyOf(before), bodyOf(after));
}

export function useEdit<T, Values extends object, Change extends object>(
  object: T,
  { reread, valuesOf, changeOf }: Editor<T, Values, Change>,
): Edit<T, Values, Change> {
  const [{ opened, before }] = useState(() => ({ opened: object, before: valuesOf(object) }));
  const form = useForm(before);
  const reported = useRef<string[]>([]);
  const changes = changeOf(before, form.values, opened);
  const isEdited = Object.keys(changes).length > 0;
  const checkConflicts = (current: T) => {
    const found = conflicts(changes, changeOf(before, valuesOf(current), opened));
    if (found.every((conflict) => reported.current.includes(conflict))) return;
    reported.current = found;
    const message = `Since this dialog was opened, somebody has changed ${found.join(", ")}`;
    throw new ApiError(`${message}. Nothing was saved. Save again to overwrite that change`, "changed");
  };
  const save: Edit<T, Values, Change>["save"] = async (send) => {
    if (!isEdited) return;
    for (let attempt = 1; ; attempt += 1) {
      const { value: current, etag } = await withRetries((signal) => reread(opened, signal));
      checkConflicts(current);
      try {
        await send({ ifMatch: etag }, current);
        return;
      } catch (error) {
        if (errorOf(error).code !== "changed" || attempt === ATTEMPTS_MAX) throw error;
      }
    }
  };
  return { ...form, opened, changes, isEdited, save };
}
