import { useState } from "preact/hooks";

import { change } from "../../api/client";
import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { forbidden, seesCluster } from "../../api/session";
import { pools, volume as volumeSource } from "../../api/sources";
import type { Disk, Vm } from "../../api/types";
import { bytes } from "../../lib/format";
import { isLocal } from "../../lib/storage";
import { useAction } from "../../parts/feedback/action";
import { Button } from "../../parts/buttons/button";
import { Confirm } from "../../parts/dialogs/confirm";
import { FormDialog } from "../../parts/dialogs/dialog";
import { Check } from "../../parts/forms/field";
import { Panel } from "../../parts/layout/panel";
import { say } from "../../parts/feedback/toasts";
import { unbroken } from "../../parts/text/unbroken";
import { VolumeField } from "../../parts/storage/volume-field";
import { DiskBackupButton } from "./disk-backup";
import { whyNoHotPlug } from "./hot-plug";

export function DisksPanel({ vm }: { vm: Vm }) {
  const [isOpen, setOpen] = useState(false);
  const [leaving, setLeaving] = useState<Disk | null>(null);
  const why = forbidden("operator", vm.spec.labels) ?? whyNoHotPlug(vm);
  const detachment = (volume: string) =>
    prepare("DELETE", "/vms/{vm}/disks/{volume}", { path: { vm: vm.name, volume } });
  const detach = async (volume: string) => {
    await detachment(volume).send();
    touch(`vm/${vm.name}`);
    say(vm.state === "running" ? `The guest was asked to release ${volume}` : `${volume} is detached`);
  };
  return (
    <Panel
      title="Disks"
      flush
      actions={
        <Button little why={why} onClick={() => setOpen(true)}>
          Attach
        </Button>
      }
    >
      {vm.spec.disks.length === 0 && <p class="nothing">No disks.</p>}
      <table>
        <tbody>
          {vm.spec.disks.map((disk) => (
            <tr key={disk.volume}>
              <th class="wrap">
                {disk.volume}
                <DiskPool vm={vm} disk={disk} />
                {disk.io_path && <div class="muted small">I/O path: {disk.io_path}</div>}
                {disk.detaching && (
                  <div class="text-warn small">detaching: the guest has not released it</div>
                )}
                {disk.error && <div class="text-warn small">{unbroken(disk.error)}</div>}
              </th>
              <td class="nowrap">
                <DiskSize disk={disk} />
                {disk.read_only && <div class="muted small">read-only</div>}
              </td>
              <td class="number">
                <DiskBackupButton volume={disk.volume} />
                {disk.detaching && <KeepButton vm={vm} disk={disk} why={why} />}
                <Button
                  little
                  look="quiet"
                  why={why}
                  label={`Detach ${disk.volume}`}
                  onClick={() => setLeaving(disk)}
                >
                  Detach
                </Button>
              </td>
            </tr>
          ))}
        </tbody>
      </table>
      {isOpen && <AttachDialog vm={vm} onClose={() => setOpen(false)} />}
      {leaving && (
        <Confirm
          title={`Detach ${leaving.volume} from ${vm.name}?`}
          submit={`Detach ${leaving.volume}`}
          loses="The guest loses this disk once it has released it. Unmount it in the guest first. The volume and its data are kept."
          request={detachment(leaving.volume)}
          onSubmit={() => detach(leaving.volume)}
          onClose={() => setLeaving(null)}
        />
      )}
    </Panel>
  );
}

/** Withdraws a pending detach. */
function KeepButton({ vm, disk, why }: { vm: Vm; disk: Disk; why: string | null }) {
  const keeping = useAction();
  const { volume, read_only } = disk;
  const keep = async () => {
    await change("POST", "/vms/{vm}/disks", { path: { vm: vm.name }, body: { volume, read_only } });
    touch(`vm/${vm.name}`);
    say(`${vm.name} keeps ${volume}`);
  };
  return (
    <Button
      little
      look="quiet"
      why={why}
      label={`Keep ${volume}`}
      busy={keeping.busy}
      onClick={() => keeping.run(keep)}
    >
      Keep
    </Button>
  );
}

function DiskSize({ disk }: { disk: Disk }) {
  const volume = useLive(volumeSource(disk.volume, 30_000)).value;
  return volume && <>{bytes(volume.size_bytes)}</>;
}

function DiskPool({ vm, disk }: { vm: Vm; disk: Disk }) {
  const isHighlyAvailable = vm.spec.restart === "on-failure";
  const pool = useLive(volumeSource(disk.volume, 30_000)).value?.pool;
  const known = useLive(isHighlyAvailable && seesCluster() ? pools : null).value;
  if (!pool) return null;
  return isHighlyAvailable && isLocal(pool, known, vm.placement.host) ? (
    <div class="text-warn small">The VM cannot fail over: pool {pool} is not shared</div>
  ) : (
    <div class="muted small">pool {pool}</div>
  );
}

function AttachDialog({ vm, onClose }: { vm: Vm; onClose: () => void }) {
  const [volume, setVolume] = useState("");
  const [isReadOnly, setReadOnly] = useState(false);
  const request = prepare("POST", "/vms/{vm}/disks", {
    path: { vm: vm.name },
    body: { volume, read_only: isReadOnly },
  });
  const submit = async () => {
    const { operation } = await request.send();
    touch(`vm/${vm.name}`, "volume/");
    say(
      operation
        ? `${volume} is moved to the host of ${vm.name}, and then attached`
        : `${volume} is attached to ${vm.name}`,
    );
  };
  return (
    <FormDialog
      title={`Attach a disk to ${vm.name}`}
      submit="Attach"
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <VolumeField value={volume} onValue={setVolume} shared={isReadOnly} />
      <Check checked={isReadOnly} onValue={setReadOnly}>
        Read-only
      </Check>
    </FormDialog>
  );
}
