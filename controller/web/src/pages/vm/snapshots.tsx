import { useState } from "preact/hooks";

import { prepare } from "../../api/dry-run";
import { type Live, touch, useLive } from "../../api/live";
import { forbidden, forbiddenForAllVms } from "../../api/session";
import { snapshots, snapshotsOf } from "../../api/sources";
import type { FreezePolicy, Snapshot, SnapshotPhase, Vm } from "../../api/types";
import { protection } from "../../api/vm-actions";
import { bytes, micros, percent } from "../../lib/format";
import { at } from "../../lib/path";
import { navigate } from "../../lib/router";
import type { Tone } from "../../lib/states";
import { Button } from "../../parts/buttons/button";
import { Confirm } from "../../parts/dialogs/confirm";
import { CopyFields, type CopyOptions } from "../../parts/vms/copy-fields";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { Check, Choice, TextField } from "../../parts/forms/field";
import { LiveTable } from "../../parts/tables/live-table";
import { Panel } from "../../parts/layout/panel";
import { TargetPoolField } from "../../parts/storage/pool-field";
import { Status } from "../../parts/feedback/status";
import { Ago } from "../../parts/text/time";
import { say } from "../../parts/feedback/toasts";
import { unbroken } from "../../parts/text/unbroken";

const FREEZE_POLICIES: [FreezePolicy, string][] = [
  ["auto", "If possible"],
  ["require", "Always; otherwise the snapshot fails"],
  ["never", "Never"],
];

const TONES: Record<SnapshotPhase, Tone> = {
  ready: "good",
  creating: "busy",
  deleting: "busy",
  failed: "bad",
  unspecified: "warn",
};

interface Question {
  what: "restore" | "clone" | "move" | "delete";
  snapshot: Snapshot;
}

/** Display name of a snapshot. Adds the ID if its VM was deleted, because the current VM may reuse the snapshot name. */
function nameOf({ id, name, vm_deleted }: Snapshot): string {
  return vm_deleted && name !== id ? `${name} (${id})` : name;
}

const deletion = ({ id }: Snapshot) => prepare("DELETE", "/snapshots/{id}", { path: { id } });

export function SnapshotsPanel({ vm }: { vm: Vm }) {
  const live = useLive(snapshotsOf(vm.name));
  const denied = forbidden("vm-user", vm.spec.labels);
  const whyNotTake =
    denied ??
    (["running", "stopped", "failed"].includes(vm.state)
      ? null
      : `The VM is ${vm.state}; snapshots require a running or a stopped VM`) ??
    (vm.migration !== null ? "Not available during a migration" : null);
  return (
    <Panel
      title="Snapshots"
      flush
      actions={
        <DialogButton little why={whyNotTake} dialog={(close) => <TakeDialog vm={vm} onClose={close} />}>
          Take a snapshot
        </DialogButton>
      }
    >
      <SnapshotTable vm={vm} live={live} />
    </Panel>
  );
}

/** The snapshots that have outlived their VMs, if there are any. `name` selects the VMs of one name. */
export function DeletedVmsSnapshots({ name }: { name?: string }) {
  const live = useLive(name === undefined ? snapshots : snapshotsOf(name));
  const value = live.value?.filter(({ vm_deleted }) => vm_deleted) ?? [];
  if (value.length === 0) return null;
  return (
    <Panel title="Snapshots of deleted VMs" flush>
      <SnapshotTable vm={null} live={{ ...live, value }} />
    </Panel>
  );
}

/** `vm` is null outside the page of an existing VM. */
function SnapshotTable({ vm, live }: { vm: Vm | null; live: Live<Snapshot[]> }) {
  const [question, setQuestion] = useState<Question | null>(null);
  const close = () => setQuestion(null);
  const unaffected = vm ? ` ${vm.name} and its disks are not affected.` : "";
  return (
    <>
      <LiveTable
        live={live}
        empty="No snapshots. A snapshot holds the VM's memory, devices and disks at one instant, or only its disks."
        columns={["Name", "State", "Stored", "Guest paused", "Taken"]}
        wide={["Stored", "Guest paused", "Taken"]}
        row={(snapshot) => <Line key={snapshot.id} vm={vm} snapshot={snapshot} ask={setQuestion} />}
      />
      {question?.what === "clone" && <CloneDialog vm={vm} snapshot={question.snapshot} onClose={close} />}
      {question?.what === "move" && <MoveDialog snapshot={question.snapshot} onClose={close} />}
      {question?.what === "restore" && vm && (
        <RestoreDialog vm={vm} snapshot={question.snapshot} onClose={close} />
      )}
      {question?.what === "delete" && (
        <Confirm
          title={`Delete the snapshot ${nameOf(question.snapshot)}?`}
          submit="Delete the snapshot"
          loses={`The snapshot is deleted permanently.${unaffected}`}
          request={deletion(question.snapshot)}
          onSubmit={async () => {
            await deletion(question.snapshot).send();
            touch(`snapshot/${question.snapshot.id}`);
          }}
          onClose={close}
        />
      )}
    </>
  );
}

function Line({
  vm,
  snapshot,
  ask,
}: {
  vm: Vm | null;
  snapshot: Snapshot;
  ask: (question: Question) => void;
}) {
  const { phase, progress, reason, vm_deleted } = snapshot;
  const name = nameOf(snapshot);
  const notReady = phase === "ready" ? null : `The snapshot is not ready (${phase})`;
  // The cluster does the exact check for a deleted VM, because the snapshot does not show its labels.
  const operator = vm ? forbidden("operator", vm.spec.labels) : forbiddenForAllVms("operator");
  const restoring =
    vm?.state === "stopped" ? null : `Stop ${snapshot.vm} first, or create a new VM from the snapshot`;
  return (
    <tr>
      <th class="wrap">
        {name}
        {snapshot.disks_only && <div class="small muted">disks only</div>}
        {snapshot.consistency && <div class="small muted">{snapshot.consistency}</div>}
        {vm_deleted && (
          <div class="small muted">{vm ? "of a deleted VM with this name" : `of ${snapshot.vm}`}</div>
        )}
      </th>
      <td>
        <Status tone={TONES[phase]}>
          {phase}
          {progress && ` ${percent(progress.bytes_done, progress.bytes_total)} %`}
        </Status>
        {reason && <div class="small text-bad wrap">{unbroken(reason.message)}</div>}
      </td>
      <td class="wide nowrap">{phase === "ready" && bytes(snapshot.bytes_stored)}</td>
      <td class="wide nowrap">{phase === "ready" && micros(snapshot.paused_us)}</td>
      <td class="wide">
        <Ago ms={snapshot.created_ms} />
      </td>
      <td class="number">
        {vm && !vm_deleted && (
          <Button
            little
            look="quiet"
            label={`Restore ${name}`}
            why={operator ?? notReady ?? protection(vm) ?? restoring}
            onClick={() => ask({ what: "restore", snapshot })}
          >
            Restore
          </Button>
        )}
        <Button
          little
          look="quiet"
          label={`New VM from ${name}`}
          why={operator ?? notReady}
          onClick={() => ask({ what: "clone", snapshot })}
        >
          New VM
        </Button>
        <Button
          little
          look="quiet"
          label={`Move ${name}`}
          why={forbidden("operator") ?? notReady}
          onClick={() => ask({ what: "move", snapshot })}
        >
          Move
        </Button>
        <Button
          little
          look="quiet"
          label={`Delete ${name}`}
          why={operator}
          onClick={() => ask({ what: "delete", snapshot })}
        >
          Delete
        </Button>
      </td>
    </tr>
  );
}

function TakeDialog({ vm, onClose }: { vm: Vm; onClose: () => void }) {
  const [name, setName] = useState("");
  const [isDisksOnly, setDisksOnly] = useState(false);
  const [freeze, setFreeze] = useState<FreezePolicy>("auto");
  const isRunning = vm.state === "running";
  const body = {
    name: name || null,
    ...(isDisksOnly && { disks_only: true }),
    ...(isDisksOnly && freeze !== "auto" && { freeze }),
  };
  const request = prepare("POST", "/vms/{vm}/snapshots", { path: { vm: vm.name }, body });
  const submit = async () => {
    await request.send();
    touch(`vm/${vm.name}`);
  };
  return (
    <FormDialog
      title={`Take a snapshot of ${vm.name}`}
      submit="Take the snapshot"
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <p>
        {isRunning
          ? "The guest pauses for a moment, then continues while the snapshot is stored."
          : "The VM's disks are stored. The snapshot fails if the VM is started before it is complete."}
      </p>
      <TextField label="Name" hint="Leave empty to use the snapshot's ID" value={name} onValue={setName} />
      {isRunning && (
        <Check checked={isDisksOnly} onValue={setDisksOnly}>
          Store only the disks, without memory
        </Check>
      )}
      {isRunning && isDisksOnly && (
        <Choice
          label="Freeze the file systems"
          hint="This needs the guest agent. Without a freeze, the disks are stored as after a power cut."
          value={freeze}
          onValue={setFreeze}
          options={FREEZE_POLICIES}
        />
      )}
    </FormDialog>
  );
}

function MoveDialog({ snapshot, onClose }: { snapshot: Snapshot; onClose: () => void }) {
  const [pool, setPool] = useState("");
  const request = prepare("POST", "/snapshots/{id}/move", { path: { id: snapshot.id }, body: { pool } });
  const submit = async () => {
    await request.send();
    touch(`snapshot/${snapshot.id}`);
    say(`${snapshot.name} is being moved to pool ${pool}`);
  };
  return (
    <FormDialog
      title={`Move ${nameOf(snapshot)}`}
      submit="Move"
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <p>The snapshot is in pool {snapshot.pool}. Restores wait until it has moved.</p>
      <TextField label="Target pool" value={pool} onValue={setPool} required />
    </FormDialog>
  );
}

interface RestoreProps {
  vm: Vm;
  snapshot: Snapshot;
  onClose: () => void;
}

const WITHOUT_MEMORY = "Restore only the disks, without memory; the VM stays stopped";

function RestoreDialog({ vm, snapshot, onClose }: RestoreProps) {
  const [omitsMemory, setOmitsMemory] = useState(false);
  const body = omitsMemory ? { disks_only: true } : {};
  const request = prepare("POST", "/snapshots/{id}/restore", { path: { id: snapshot.id }, body });
  const submit = async () => {
    await request.send();
    touch(`vm/${vm.name}`);
    say(`${vm.name} is being restored from ${snapshot.name}`);
  };
  const starts = snapshot.disks_only || omitsMemory ? "" : " The VM then runs.";
  return (
    <Confirm
      title={`Restore ${vm.name} from ${snapshot.name}?`}
      submit="Restore"
      loses={`Everything that ${vm.name} wrote to its disks after this snapshot is lost. The trash keeps the replaced disks for a time, unless it is off or their pool is short of space.${starts}`}
      request={request}
      listsChanges
      onSubmit={submit}
      onClose={onClose}
    >
      {!snapshot.disks_only && (
        <Check checked={omitsMemory} onValue={setOmitsMemory}>
          {WITHOUT_MEMORY}
        </Check>
      )}
    </Confirm>
  );
}

function CloneDialog({ vm, snapshot, onClose }: Omit<RestoreProps, "vm"> & { vm: Vm | null }) {
  const [omitsMemory, setOmitsMemory] = useState(false);
  const hasMemory = !snapshot.disks_only && !omitsMemory;
  const [name, setName] = useState("");
  const [hasNewAddresses, setNewAddresses] = useState(true);
  const [pool, setPool] = useState("");
  const [copy, setCopy] = useState<CopyOptions>({});
  const how = omitsMemory ? { disks_only: true } : { new_addresses: hasNewAddresses };
  const body = { clone: name, ...how, ...copy, ...(pool !== "" && { pool }) };
  const request = prepare("POST", "/snapshots/{id}/restore", { path: { id: snapshot.id }, body });
  const submit = async () => {
    await request.send();
    navigate(at`/vms/${name}`);
  };
  return (
    <FormDialog
      title={`New VM from ${nameOf(snapshot)}`}
      submit="Create"
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <p>
        {hasMemory
          ? "The new VM resumes from the snapshot, with its own volumes."
          : "The new VM is stopped. It has its own volumes, addresses and cloud-init identity."}
      </p>
      <TextField label="Name of the new VM" value={name} onValue={setName} required />
      <TargetPoolField value={pool} onValue={setPool} />
      {!snapshot.disks_only && (
        <Check checked={omitsMemory} onValue={setOmitsMemory}>
          {WITHOUT_MEMORY}
        </Check>
      )}
      {hasMemory && (
        <Check checked={hasNewAddresses} onValue={setNewAddresses}>
          {snapshot.vm_deleted
            ? "Assign new addresses instead of those of the deleted VM"
            : `Assign new addresses, so that the VM can run alongside ${snapshot.vm}`}
        </Check>
      )}
      <CopyFields labels={vm && !snapshot.vm_deleted ? vm.spec.labels : []} value={copy} onValue={setCopy} />
    </FormDialog>
  );
}
