// Asks back before something is lost.

import type { ComponentChildren } from "preact";

import { FormDialog } from "./dialog";
import { Notice } from "./notice";

export interface ConfirmProps {
  /** `Delete web?` */
  title: string;
  /** The verb on the button: never just "OK". */
  submit: string;
  /** What is lost. */
  loses: string;
  /** Why it cannot be done yet. */
  why?: string | null;
  onSubmit: () => Promise<unknown>;
  onClose: () => void;
  children?: ComponentChildren;
}

export function Confirm({ title, submit, loses, why = null, onSubmit, onClose, children }: ConfirmProps) {
  return (
    <FormDialog title={title} submit={submit} danger why={why} onSubmit={onSubmit} onClose={onClose}>
      <Notice tone="warn">{loses}</Notice>
      {children}
    </FormDialog>
  );
}
