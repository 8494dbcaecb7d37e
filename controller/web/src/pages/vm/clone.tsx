// Clones a running VM through a temporary snapshot, as `ctl vm clone` does.

import { useState } from "preact/hooks";

import { change, read } from "../../api/client";
import { ApiError, failure } from "../../api/errors";
import { forbidden } from "../../api/session";
import { begin, checkVmName, discard, poll, type Task } from "../../api/task";
import type { Vm } from "../../api/types";
import { at } from "../../lib/path";
import { navigate } from "../../lib/router";
import { FormDialog } from "../../parts/dialog";
import { DialogButton } from "../../parts/dialog-button";
import { NameField } from "../../parts/field";
import { TaskProgress, useTask } from "../../parts/task";

async function clone(vm: string, name: string, task: Task): Promise<void> {
  await checkVmName(name);
  begin(task, "Taking a snapshot");
  const { id } = await change("POST", "/vms/{vm}/snapshots", { path: { vm }, body: {} });
  let isCreated = false;
  try {
    const snapshot = await poll(
      task,
      () => read("/vms/{vm}/snapshots/{snapshot}", { path: { vm, snapshot: id } }),
      ({ phase, progress }) => {
        task.report("Taking a snapshot", progress);
        return phase !== "creating";
      },
    );
    if (snapshot.phase !== "ready") throw failure("The snapshot failed", snapshot.reason);
    begin(task, `Starting ${name}`);
    await change("POST", "/snapshots/{id}/restore", {
      path: { id },
      body: { clone: name, new_addresses: true },
    });
    isCreated = true;
    const copy = await poll(
      task,
      () => read("/vms/{vm}", { path: { vm: name } }),
      ({ state, restoring, wanted_running, reason }) => {
        if (reason) task.report(`${name} is ${state}: ${reason.message}`);
        return (state === "running" && !restoring) || state === "failed" || !wanted_running;
      },
    );
    if (copy.state !== "running") throw failure(`${name} was created, but did not start`, copy.reason);
  } finally {
    if (isCreated && task.signal.aborted)
      task.warn(new ApiError(`Too late to cancel: ${name} was created`, "cancelled"));
    await discard(task, `the temporary snapshot ${id}`, () =>
      change("DELETE", "/snapshots/{id}", { path: { id } }),
    );
  }
  if (!task.signal.aborted) navigate(at`/vms/${name}`);
}

export function CloneButton({ vm }: { vm: Vm }) {
  const why =
    forbidden("operator", vm.spec.labels) ??
    (vm.state === "running" ? null : `The VM is ${vm.state}; only running VMs can be cloned`);
  return (
    <DialogButton why={why} dialog={(close) => <CloneDialog vm={vm.name} onClose={close} />}>
      Clone
    </DialogButton>
  );
}

function CloneDialog({ vm, onClose }: { vm: string; onClose: () => void }) {
  const [name, setName] = useState("");
  const { run, step } = useTask();
  return (
    <FormDialog
      title={`Clone ${vm}`}
      submit="Clone"
      onSubmit={() => run((task) => clone(vm, name, task))}
      onClose={onClose}
    >
      <p>
        The clone continues from this instant with its own volumes and NICs. It has the original's host name
        and keys, and its NICs must be set up in the guest.
      </p>
      <NameField label="Name of the new VM" value={name} onValue={setName} />
      <TaskProgress step={step} />
    </FormDialog>
  );
}
