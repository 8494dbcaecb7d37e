import { currentVm } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { touch } from "../../api/live";
import { forbidden } from "../../api/session";
import type { Vm } from "../../api/types";
import { counted } from "../../lib/format";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { byField, useEdit } from "../../parts/forms/edit";
import { TextArea } from "../../parts/forms/field";
import { Panel } from "../../parts/layout/panel";

/** The cluster's limit. */
const NOTE_BYTES_MAX = 2048;

interface Props {
  vm: Vm;
}

export function NotePanel({ vm }: Props) {
  const edit = (
    <DialogButton
      little
      label="Edit the note"
      why={forbidden("operator", vm.spec.labels)}
      dialog={(close) => <NoteDialog vm={vm} onClose={close} />}
    >
      Edit
    </DialogButton>
  );
  return (
    <Panel title="Note" actions={edit}>
      {vm.spec.note ? <p class="lines">{vm.spec.note}</p> : <p class="muted">No note.</p>}
    </Panel>
  );
}

function NoteDialog({ vm, onClose }: Props & { onClose: () => void }) {
  const { values, field, changes, isEdited, save } = useEdit(vm, {
    reread: currentVm,
    valuesOf: ({ spec }) => ({ text: spec.note ?? "" }),
    changeOf: byField(({ text }: { text: string }) => ({ note: text.trimEnd() || null })),
  });
  const excess = new TextEncoder().encode(values.text.trimEnd()).length - NOTE_BYTES_MAX;
  const request = prepare("PATCH", "/vms/{vm}", { path: { vm: vm.name }, body: changes });
  const submit = async () => {
    await save(request.send);
    touch(`vm/${vm.name}`);
  };
  return (
    <FormDialog
      title={`Note of ${vm.name}`}
      submit="Save"
      why={excess > 0 ? `The note is ${counted(excess, "byte")} too long` : null}
      request={isEdited && request}
      onSubmit={submit}
      onClose={onClose}
    >
      <TextArea label="Note" hint="Plain text that everybody who sees the VM can read" {...field("text")} />
    </FormDialog>
  );
}
