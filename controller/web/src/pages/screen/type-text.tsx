// Pasted text as keystrokes: a guest has no clipboard that the browser could reach.

import { useState } from "preact/hooks";

import { change } from "../../api/client";
import type { KeyboardLayout } from "../../api/types";
import { FormDialog } from "../../parts/dialogs/dialog";
import { Choice, TextArea } from "../../parts/forms/field";

const LAYOUTS = [
  ["us", "English (US), and all firmware and boot loaders"],
  ["gb", "English (UK)"],
  ["de", "German"],
  ["fr", "French"],
  ["es", "Spanish"],
] as const satisfies readonly (readonly [KeyboardLayout, string])[];

export interface TypeTextProps {
  vm: string;
  layout: KeyboardLayout;
  onLayout: (layout: KeyboardLayout) => void;
  onClose: () => void;
}

export function TypeTextDialog({ vm, layout, onLayout, onClose }: TypeTextProps) {
  const [text, setText] = useState("");
  // No retry: a VM that has rebooted would receive the text twice.
  const send = () =>
    change("POST", "/vms/{vm}/keys", { path: { vm }, body: { text, layout }, patienceMs: 0 });
  return (
    <FormDialog
      title={`Paste text into ${vm}`}
      submit="Type"
      why={text === "" ? "There is no text" : null}
      onSubmit={send}
      onClose={onClose}
    >
      <TextArea
        label="Text"
        hint="It is typed key by key, at most 1500 keys. A line break presses Enter."
        value={text}
        onValue={setText}
      />
      <Choice label="Keyboard layout of the guest" value={layout} onValue={onLayout} options={LAYOUTS} />
    </FormDialog>
  );
}
