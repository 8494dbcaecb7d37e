// Restoring, attaching, protecting and deleting one backup. Requests name the VM by its UUID, because names change.

import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { touch, useLive } from "../../api/live";
import { forbidden, forbiddenForAllVms, seesCluster } from "../../api/session";
import { cluster } from "../../api/sources";
import type { Operation, VmBackup } from "../../api/types";
import { instant } from "../../lib/format";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { Confirm } from "../../parts/dialogs/confirm";
import { CopyFields, type CopyOptions } from "../../parts/vms/copy-fields";
import { FormDialog } from "../../parts/dialogs/dialog";
import { DialogButton } from "../../parts/dialogs/dialog-button";
import { Check, Choice, NameField } from "../../parts/forms/field";
import { useForm } from "../../parts/forms/form";
import { Notice } from "../../parts/feedback/notice";
import { TargetPoolField } from "../../parts/storage/pool-field";
import { say } from "../../parts/feedback/toasts";
import { type NetworkMapping, NetworksField } from "./networks-field";

/** The slot of the kernel. Only lower slots hold volumes. */
const KERNEL_SLOT = 100;
/** The feature level from which a restore keeps the replaced data that is out of reach. */
const KEPT_DATA_LEVEL = 4;
const ALLOW_DAMAGE = "Write zeros for unreadable parts. The operation lists them";

interface Props {
  backup: VmBackup;
  onClose: () => void;
}

/** Notifies the user of a new operation and refreshes the lists that show its progress. */
export function announce({ id, title, subjects }: Operation): void {
  touch(`operation/${id}`, ...subjects);
  say(`Started operation ${id}: ${title}`);
}

const nameOf = ({ vm, id }: VmBackup) => `${vm}@${id}`;
const pathOf = ({ uuid, id }: VmBackup) => ({ vm: uuid, backup: id });

export function BackupActions({ backup }: { backup: VmBackup }) {
  const name = nameOf(backup);
  // The cluster does the exact check, because the VM's labels may have changed since the backup.
  const why = forbiddenForAllVms("operator");
  const remove = async () => {
    const request = { path: pathOf(backup), query: { store: backup.store } };
    announce(await change("DELETE", "/vms/{vm}/backups/{backup}", request));
  };
  const confirm = (close: () => void) => (
    <Confirm
      title={`Delete the backup ${name}?`}
      submit="Delete the backup"
      loses={`The state of ${instant(backup.time_ms)} cannot be restored afterwards. Other backups stay complete.`}
      onSubmit={remove}
      onClose={close}
    />
  );
  return (
    <>
      <DialogButton
        little
        look="quiet"
        label={`Restore ${name}`}
        why={why}
        dialog={(close) => <RestoreDialog backup={backup} onClose={close} />}
      >
        Restore
      </DialogButton>
      <DialogButton
        little
        look="quiet"
        label={`Attach ${name}`}
        why={why}
        dialog={(close) => <AttachDialog backup={backup} onClose={close} />}
      >
        Attach
      </DialogButton>
      <ProtectionButton backup={backup} />
      <DialogButton
        little
        look="quiet"
        label={`Delete ${name}`}
        why={forbidden("admin") ?? (backup.protected ? "The backup is protected" : null)}
        dialog={confirm}
      >
        Delete
      </DialogButton>
    </>
  );
}

function ProtectionButton({ backup }: { backup: VmBackup }) {
  const name = nameOf(backup);
  const protecting = useAction();
  const shared = { little: true, look: "quiet", why: forbidden("admin") } as const;
  const request = { path: pathOf(backup), body: { store: backup.store } };
  const report = (operation: Operation) => {
    announce(operation);
    touch("backups/");
  };
  const protect = () => change("POST", "/vms/{vm}/backups/{backup}/protect", request).then(report);
  const confirm = (close: () => void) => (
    <Confirm
      title={`End the protection of ${name}?`}
      submit="Unprotect"
      loses="The next pruning deletes the backup if it has expired."
      onSubmit={() => change("POST", "/vms/{vm}/backups/{backup}/unprotect", request).then(report)}
      onClose={close}
    />
  );
  return backup.protected ? (
    <DialogButton {...shared} label={`Unprotect ${name}`} dialog={confirm}>
      Unprotect
    </DialogButton>
  ) : (
    <Button
      {...shared}
      label={`Protect ${name}`}
      busy={protecting.busy}
      onClick={() => protecting.run(protect)}
    >
      Protect
    </Button>
  );
}

/** Says what a restore in place does with a disk whose host is down. Teams cannot read the feature level. */
function DiskOutOfReach() {
  const level = useLive(seesCluster() ? cluster : null).value?.feature_level?.current ?? KEPT_DATA_LEVEL;
  return level < KEPT_DATA_LEVEL ? (
    <p>A disk whose host is down is deleted when that host returns.</p>
  ) : (
    <p>
      A disk whose host is down keeps its present data there. When the host returns, an administrator can
      recover or delete that data with <code>ctl volume adopt</code>.
    </p>
  );
}

function RestoreDialog({ backup, onClose }: Props) {
  const { values, field, update } = useForm({
    target: "new",
    name: "",
    keepIdentity: false,
    pool: "",
    networks: [] as NetworkMapping[],
    volume: "",
    allowDamage: false,
  });
  const [copy, setCopy] = useState<CopyOptions>({});
  const isNew = values.target === "new";
  const isOneDisk = !isNew && values.volume !== "";
  const volumes = backup.disks.filter(({ slot }) => slot < KERNEL_SLOT);
  const networks = Object.fromEntries(values.networks.map(({ from, to }) => [from, to]));
  const submit = async () => {
    const body = {
      store: backup.store,
      ...(isOneDisk ? { volumes: [values.volume] } : { networks }),
      ...(values.allowDamage && { allow_damage: true }),
      ...(isNew && { name: values.name, keep_identity: values.keepIdentity, ...copy }),
      ...(!isOneDisk && values.pool !== "" && { pool: values.pool }),
    };
    announce(await change("POST", "/vms/{vm}/backups/{backup}/restore", { path: pathOf(backup), body }));
  };
  return (
    <FormDialog
      title={`Restore ${nameOf(backup)}`}
      submit={isNew ? "Create the VM" : "Restore the original"}
      danger={!isNew}
      onSubmit={submit}
      onClose={onClose}
    >
      <Choice
        label="Restore as"
        {...field("target")}
        options={[
          ["new", "a new VM"],
          ["original", "the original VM"],
        ]}
      />
      {isNew ? (
        <>
          <NameField label="Name of the new VM" {...field("name")} />
          <Check checked={values.keepIdentity} onValue={(keepIdentity) => update({ keepIdentity })}>
            Keep the UUID, MAC addresses and cloud-init identity of a VM that is gone
          </Check>
          <CopyFields labels={backup.labels} value={copy} onValue={setCopy} />
        </>
      ) : (
        <>
          <Choice
            label="What to restore"
            {...field("volume")}
            options={[
              ["", "the whole VM"],
              ...volumes.map(({ name }) => [name, `only the disk ${name}`] as const),
            ]}
          />
          <Notice tone="warn">
            All changes to {isOneDisk ? values.volume : "the VM's disks"} since {instant(backup.time_ms)} are
            lost. The trash keeps the replaced disks for a time, unless it is off or their pool is short of
            space. The VM must be stopped.
            {!isOneDisk && " If the cluster does not have it, it is created."}
          </Notice>
          <DiskOutOfReach />
        </>
      )}
      {!isOneDisk && (
        <>
          <TargetPoolField {...field("pool")} />
          <NetworksField backup={backup} {...field("networks")} />
        </>
      )}
      <Check checked={values.allowDamage} onValue={(allowDamage) => update({ allowDamage })}>
        {ALLOW_DAMAGE}
      </Check>
    </FormDialog>
  );
}

function AttachDialog({ backup, onClose }: Props) {
  const { values, field, update } = useForm({ to: "", pool: "", allowDamage: false });
  const submit = async () => {
    const body = {
      store: backup.store,
      to: values.to,
      ...(values.allowDamage && { allow_damage: true }),
      ...(values.pool !== "" && { pool: values.pool }),
    };
    announce(await change("POST", "/vms/{vm}/backups/{backup}/attach", { path: pathOf(backup), body }));
  };
  return (
    <FormDialog title={`Attach ${nameOf(backup)}`} submit="Attach" onSubmit={submit} onClose={onClose}>
      <p>The disks are copied into new volumes. Detach and delete these when you have your files.</p>
      <NameField label="VM that gets the disks" {...field("to")} />
      <TargetPoolField {...field("pool")} />
      <Check checked={values.allowDamage} onValue={(allowDamage) => update({ allowDamage })}>
        {ALLOW_DAMAGE}
      </Check>
    </FormDialog>
  );
}
