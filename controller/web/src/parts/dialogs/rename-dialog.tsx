import { useState } from "preact/hooks";

import type { Prepared } from "../../api/dry-run";
import { FormDialog } from "./dialog";
import { TextField } from "../forms/field";

interface Props {
  name: string;
  hint: string;
  requestOf: (name: string) => Prepared;
  onRenamed: (name: string) => void;
  onClose: () => void;
}

export function RenameDialog({ name, hint, requestOf, onRenamed, onClose }: Props) {
  const [newName, setNewName] = useState(name);
  const request = requestOf(newName);
  return (
    <FormDialog
      title={`Rename ${name}`}
      submit="Rename"
      why={newName === name ? "Enter another name" : null}
      request={request}
      onSubmit={() => request.send().then(() => onRenamed(newName))}
      onClose={onClose}
    >
      <TextField label="New name" hint={hint} value={newName} onValue={setNewName} required />
    </FormDialog>
  );
}
