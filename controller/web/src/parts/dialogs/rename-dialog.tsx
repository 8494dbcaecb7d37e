import { useState } from "preact/hooks";

import { FormDialog } from "./dialog";
import { TextField } from "../forms/field";

interface Props {
  name: string;
  hint: string;
  onRename: (name: string) => Promise<void>;
  onClose: () => void;
}

export function RenameDialog({ name, hint, onRename, onClose }: Props) {
  const [newName, setNewName] = useState(name);
  return (
    <FormDialog
      title={`Rename ${name}`}
      submit="Rename"
      why={newName === name ? "Enter another name" : null}
      onSubmit={() => onRename(newName)}
      onClose={onClose}
    >
      <TextField label="New name" hint={hint} value={newName} onValue={setNewName} required />
    </FormDialog>
  );
}
