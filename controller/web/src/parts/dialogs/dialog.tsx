// A modal dialog. The browser keeps the focus inside, closes it with Escape, and returns the focus.

import "./dialog.css";

import type { ComponentChildren } from "preact";
import { useEffect, useId, useLayoutEffect, useRef, useState } from "preact/hooks";

import type { Prepared } from "../../api/dry-run";
import { useAction } from "../feedback/action";
import { Button } from "../buttons/button";
import { Problem } from "../feedback/notice";
import { PreviewNotes, usePreview } from "./preview";
import { useSubmission } from "./submission";
import { unbroken } from "../text/unbroken";

export interface DialogProps {
  title: string;
  onClose: () => void;
  children: ComponentChildren;
}

/** While `busy`, Escape does not close the dialog, because that would cancel an upload. */
export function Dialog({ title, onClose, children, busy = false }: DialogProps & { busy?: boolean }) {
  const box = useRef<HTMLDialogElement>(null);
  const id = useId();
  useEffect(() => {
    const opener = document.activeElement;
    box.current?.showModal();
    return () => {
      if (opener instanceof HTMLElement) opener.focus();
    };
  }, []);
  // Browsers let a page prevent only the first `cancel` event, so the key must not cause one.
  useLayoutEffect(() => {
    if (!busy) return;
    const ignoreEscape = (event: KeyboardEvent) => event.key === "Escape" && event.preventDefault();
    window.addEventListener("keydown", ignoreEscape);
    return () => window.removeEventListener("keydown", ignoreEscape);
  }, [busy]);
  return (
    <dialog
      ref={box}
      class="dialog"
      aria-labelledby={id}
      onClose={onClose}
      onCancel={(event) => busy && event.preventDefault()}
    >
      <div class="content">
        <h2 id={id}>{unbroken(title)}</h2>
        {children}
      </div>
    </dialog>
  );
}

export interface FormDialogProps extends DialogProps {
  /** The verb on the button. */
  submit: string;
  /** The text of the button that closes the dialog. */
  dismiss?: string;
  /** Whether the action is destructive. */
  danger?: boolean;
  /** Why the submit button is disabled. */
  why?: string | null;
  /** The changes that `onSubmit` sends, if they have a dry run, whose answer the dialog shows. False: none for now. */
  request?: Prepared | readonly Prepared[] | false;
  /** Whether to list the values that the change replaces, because the form does not show them. */
  listsChanges?: boolean;
  /** Performs the action. The dialog closes on success and shows the error on failure. Closing it cancels the action. */
  onSubmit: () => Promise<unknown>;
}

export function FormDialog({
  title,
  onClose,
  children,
  submit,
  dismiss = "Cancel",
  danger = false,
  why: obstacle,
  request,
  listsChanges = false,
  onSubmit,
}: FormDialogProps) {
  const action = useAction({ quiet: true });
  const { run, close } = useSubmission(submit, onClose);
  const form = useRef<HTMLFormElement>(null);
  const [isValid, setValid] = useState(true);
  // Any render can change the fields and their rules.
  // eslint-disable-next-line react-hooks/exhaustive-deps
  useLayoutEffect(() => setValid(form.current?.matches(":valid") ?? true));
  // A form that cannot be submitted is not tried out either. It may hold what must not be sent, such as a private key.
  const preview = usePreview(request && isValid && !obstacle ? [request].flat() : [], action.busy);
  const why = obstacle ?? (danger ? preview.why : null);
  const send = async (event: SubmitEvent) => {
    event.preventDefault();
    if (!why && (await action.run(() => run(() => onSubmit())))) onClose();
  };
  return (
    <Dialog title={title} onClose={close} busy={action.busy}>
      <form ref={form} class="bare" onSubmit={send}>
        {children}
        {request !== undefined && (
          <PreviewNotes preview={preview} error={action.error} listsChanges={listsChanges} />
        )}
        {action.error && <Problem error={action.error} />}
        <footer>
          <Button onClick={close}>{dismiss}</Button>
          <Button type="submit" look={danger ? "main danger" : "main"} busy={action.busy} why={why}>
            {submit}
          </Button>
        </footer>
      </form>
    </Dialog>
  );
}
