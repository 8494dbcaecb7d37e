// Starts the clone of a VM, and follows its operation. The cluster finishes it without the page.

import { useEffect, useState } from "preact/hooks";

import { prepare, type Prepared } from "../../api/dry-run";
import { ApiError, errorOf, needsUpgrade } from "../../api/errors";
import { touch, useLive } from "../../api/live";
import { forbidden } from "../../api/session";
import { operation as operationSource } from "../../api/sources";
import type { Vm } from "../../api/types";
import { at } from "../../lib/path";
import { navigate } from "../../lib/router";
import { isActive } from "../../lib/states";
import { Button } from "../../parts/buttons/button";
import { CopyFields, type CopyOptions } from "../../parts/vms/copy-fields";
import { Dialog, FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { NameField } from "../../parts/forms/field";
import { Loaded } from "../../parts/feedback/loaded";
import { CancelButton, OperationProgress, PROGRESS_MS } from "../../parts/cluster/operation";
import { TargetPoolField } from "../../parts/storage/pool-field";

interface Started {
  /** ID of the operation. */
  id: string;
  /** Name of the new VM. */
  name: string;
}

async function start(request: Prepared<{ id: string }>, name: string, copy: CopyOptions): Promise<Started> {
  try {
    const { id } = await request.send();
    touch(`operation/${id}`);
    return { id, name };
  } catch (error) {
    if (!needsUpgrade(error) || Object.keys(copy).length > 0) throw error;
    const { message, code } = errorOf(error);
    const remedy = "Until then, take a snapshot, choose “New VM” beside it, and delete it afterwards";
    throw new ApiError(`${message}. ${remedy}`, code);
  }
}

export function CloneButton({ vm }: { vm: Vm }) {
  const [started, setStarted] = useState<Started | null>(null);
  const why =
    forbidden("operator", vm.spec.labels) ??
    (["running", "stopped", "failed"].includes(vm.state)
      ? null
      : `The VM is ${vm.state}; only running and stopped VMs can be cloned`);
  return (
    <>
      <DialogButton
        why={why}
        dialog={(close) => <CloneDialog vm={vm} onStarted={setStarted} onClose={close} />}
      >
        Clone
      </DialogButton>
      {started && <ProgressDialog key={started.id} {...started} onClose={() => setStarted(null)} />}
    </>
  );
}

interface CloneDialogProps {
  vm: Vm;
  onStarted: (started: Started) => void;
  onClose: () => void;
}

function CloneDialog({ vm, onStarted, onClose }: CloneDialogProps) {
  const [name, setName] = useState("");
  const [pool, setPool] = useState("");
  const [copy, setCopy] = useState<CopyOptions>({});
  const body = { name, ...copy, ...(pool !== "" && { pool }) };
  const request = prepare("POST", "/vms/{vm}/clone", { path: { vm: vm.name }, body });
  return (
    <FormDialog
      title={`Clone ${vm.name}`}
      submit="Clone"
      request={request}
      onSubmit={() => start(request, name, copy).then(onStarted)}
      onClose={onClose}
    >
      {vm.state === "running" ? (
        <p>
          The clone continues from this instant with its own volumes and NICs. It has the original's host name
          and keys, and its NICs must be set up in the guest.
        </p>
      ) : (
        <p>
          The clone is stopped. It has its own volumes, addresses and cloud-init identity. Do not start{" "}
          {vm.name} until the clone is complete.
        </p>
      )}
      <NameField label="Name of the new VM" value={name} onValue={setName} />
      <TargetPoolField value={pool} onValue={setPool} />
      <CopyFields labels={vm.spec.labels} value={copy} onValue={setCopy} />
    </FormDialog>
  );
}

function ProgressDialog({ id, name, onClose }: Started & { onClose: () => void }) {
  const live = useLive(operationSource(id, PROGRESS_MS));
  const operation = live.value;
  // The dialog stays open while it has notes or side effects to show.
  const isDone =
    operation?.state === "succeeded" && operation.notes.length + operation.side_effects.length === 0;
  useEffect(() => {
    if (isDone) navigate(at`/vms/${name}`);
  }, [isDone, name]);
  return (
    <Dialog title={`Creating the clone ${name}`} onClose={onClose}>
      <div role="status">
        <Loaded live={live}>{(found) => <OperationProgress operation={found} />}</Loaded>
      </div>
      {(!operation || isActive(operation)) && <p class="muted">The operation continues if you close this.</p>}
      {operation?.state === "succeeded" && (
        <p>
          <a href={at`/vms/${name}`}>Open {name}</a>
        </p>
      )}
      <footer>
        <Button onClick={onClose}>Close</Button>
        {operation && <CancelButton operation={operation}>Cancel the clone</CancelButton>}
      </footer>
    </Dialog>
  );
}
