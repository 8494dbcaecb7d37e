// A confirmation dialog for destructive actions.

import type { ComponentChildren } from "preact";

import { FormDialog, type FormDialogProps } from "./dialog";
import { Notice } from "../feedback/notice";

export interface ConfirmProps extends Pick<FormDialogProps, "request" | "listsChanges"> {
  /** The question, such as `Delete web?`. */
  title: string;
  /** The verb on the button: never just "OK". */
  submit: string;
  /** Describes what the action destroys. */
  loses: string;
  /** Why the submit button is disabled. */
  why?: string | null;
  onSubmit: () => Promise<unknown>;
  onClose: () => void;
  children?: ComponentChildren;
}

export function Confirm({ loses, children, ...dialog }: ConfirmProps) {
  return (
    <FormDialog {...dialog} danger>
      <Notice tone="warn">{loses}</Notice>
      {children}
    </FormDialog>
  );
}

/** Confirms the cancellation of work in progress, where a button named "Cancel" would be ambiguous. */
export function ConfirmCancel({ loses, ...dialog }: Omit<ConfirmProps, "why" | "children">) {
  return (
    <FormDialog {...dialog} dismiss="Let it continue" danger>
      <Notice tone="warn">{loses}</Notice>
    </FormDialog>
  );
}
