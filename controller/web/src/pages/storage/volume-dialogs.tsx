import { useState } from "preact/hooks";

import { withRetries } from "../../api/client";
import { currentVolume } from "../../api/current";
import { prepare } from "../../api/dry-run";
import { touch, useLive } from "../../api/live";
import { ownTeams, seesCluster } from "../../api/session";
import { images, pools } from "../../api/sources";
import type { Volume } from "../../api/types";
import { imageNames } from "../../lib/images";
import { isLocal } from "../../lib/storage";
import { Confirm } from "../../parts/dialogs/confirm";
import { FormDialog } from "../../parts/dialogs/dialog";
import { Check, Choice, TextField } from "../../parts/forms/field";
import { LabelField } from "../../parts/forms/labels-field";
import { Notice } from "../../parts/feedback/notice";
import { PoolField, poolOption } from "../../parts/storage/pool-field";
import { RenameDialog } from "../../parts/dialogs/rename-dialog";
import { SizeField } from "../../parts/forms/size-field";

export const MIB = 2 ** 20;

interface Props {
  volume: Volume;
  onClose: () => void;
}

export function CreateDialog({ onClose, onCreated }: { onClose: () => void; onCreated: () => void }) {
  const [name, setName] = useState("");
  const [sizeMib, setSizeMib] = useState("10240");
  const [pool, setPool] = useState("");
  const [image, setImage] = useState("");
  const [team, setTeam] = useState(ownTeams()[0] ?? "");
  const found = useLive(images).value ?? [];
  const request = prepare("POST", "/volumes", {
    body: {
      name,
      pool: pool || null,
      image: image || null,
      size_bytes: Number(sizeMib) * MIB,
      ...(team !== "" && { team }),
    },
  });
  const submit = async () => {
    await request.send();
    onCreated();
  };
  return (
    <FormDialog title="New volume" submit="Create" request={request} onSubmit={submit} onClose={onClose}>
      <TextField label="Name" value={name} onValue={setName} required />
      <SizeField label="Size" unit="GiB" value={sizeMib} onValue={setSizeMib} />
      <PoolField value={pool} onValue={setPool} />
      <TextField
        label="Image"
        hint="Copied into the volume. Leave empty for an empty volume"
        value={image}
        onValue={setImage}
        options={imageNames(found, "disk")}
      />
      <LabelField
        label="Team"
        hint="Optional. The label whose users get the volume, such as team=web"
        value={team}
        onValue={setTeam}
        {...(!seesCluster() && { options: ownTeams() })}
      />
    </FormDialog>
  );
}

export function MoveDialog({ volume, onClose }: Props) {
  const { name } = volume;
  const [pool, setPool] = useState("");
  const others = (useLive(pools).value ?? []).filter((each) => each.name !== volume.pool);
  const request = prepare("POST", "/volumes/{volume}/move", { path: { volume: name }, body: { pool } });
  const submit = async () => {
    await request.send();
    touch(`volume/${name}`);
  };
  return (
    <FormDialog
      title={`Move ${name} from pool ${volume.pool}`}
      submit="Move"
      why={pool ? null : "Choose a target pool"}
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <Choice
        label="Target pool"
        hint="A running VM keeps running on its host, which must have both pools"
        value={pool}
        onValue={setPool}
        options={[["", "choose…"], ...others.map(poolOption)]}
      />
      {isLocal(pool, others, null) && (
        <Notice tone="warn">Pool {pool} is not shared: a VM with a volume there cannot fail over.</Notice>
      )}
    </FormDialog>
  );
}

export function ResizeDialog({ volume, onClose }: Props) {
  const { name, used, requested_size_bytes, resize_failure } = volume;
  const pool = useLive(seesCluster() ? pools : null).value?.find((each) => each.name === volume.pool);
  const maxMib = (pool?.volume_bytes_max ?? Infinity) / MIB;
  const hasMib = Math.ceil(volume.size_bytes / MIB);
  // A volume that was created too large for its pool has no data, and may shrink.
  const mayShrink = !used && hasMib > maxMib;
  const [sizeMib, setSizeMib] = useState(String(hasMib));
  const request = prepare("PATCH", "/volumes/{volume}", {
    path: { volume: name },
    body: { size_bytes: Number(sizeMib) * MIB },
  });
  const submit = async () => {
    await request.send();
    touch(`volume/${name}`);
  };
  return (
    <FormDialog
      title={`Resize ${name}`}
      submit="Resize"
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      <SizeField
        label="Size"
        unit="GiB"
        hint={mayShrink ? "The volume is too large for its pool." : "A volume cannot shrink."}
        minMib={mayShrink ? 1 : hasMib}
        maxMib={maxMib}
        value={sizeMib}
        onValue={setSizeMib}
      />
      {requested_size_bytes !== null && (
        <Notice tone="warn">A resize is waiting. Submit the current size to cancel it.</Notice>
      )}
      {resize_failure && <Notice tone="warn">The last resize failed: {resize_failure.message}</Notice>}
    </FormDialog>
  );
}

export function RenameVolumeDialog({ volume, onClose }: Props) {
  const requestOf = (name: string) =>
    prepare("POST", "/volumes/{volume}/rename", { path: { volume: volume.name }, body: { name } });
  return (
    <RenameDialog
      name={volume.name}
      hint="Its VMs must be stopped"
      requestOf={requestOf}
      onRenamed={(name) => touch(`volume/${name}`)}
      onClose={onClose}
    />
  );
}

export function DeleteDialog({ volume, onClose }: Props) {
  const { name } = volume;
  const [seen] = useState(volume);
  const [purge, setPurge] = useState(false);
  const fate = purge
    ? "All data on the volume is deleted. This cannot be undone."
    : "The volume goes to the trash, unless that is turned off. Its data is deleted when it expires, or when its pool needs the space.";
  const request = prepare("DELETE", "/volumes/{volume}", {
    path: { volume: name },
    query: purge ? { purge } : {},
  });
  const submit = async () => {
    const { etag } = await withRetries((signal) => currentVolume(seen, signal));
    await request.send({ ifMatch: etag });
    touch(`volume/${name}`);
  };
  return (
    <Confirm
      title={`Delete ${name}?`}
      submit={`Delete ${name}`}
      loses={
        volume.export === null ? fate : "The cluster forgets the volume. Its data stays on the NBD server."
      }
      request={request}
      onSubmit={submit}
      onClose={onClose}
    >
      {volume.export === null && (
        <Check checked={purge} onValue={setPurge}>
          Skip the trash
        </Check>
      )}
    </Confirm>
  );
}
