// Creates a VM and what it needs.
//
//   step      after a failure or a cancel
//   network   deleted
//   image     kept, so that the next attempt needs no upload
//   volume    deleted
//   VM        the last step; a cancel comes too late
//
// Only objects that this attempt has created are deleted. If the VM was created but the answer was lost, the cluster
// refuses to delete its volume and network.

import { change, read } from "../../api/client";
import { ApiError, failure } from "../../api/errors";
import { checkedImage, copiesOf, importImage } from "../../api/images";
import { touch } from "../../api/live";
import { begin, checkVmName, discard, exists, poll, type Task } from "../../api/task";
import type { NewNetwork } from "../../api/types";
import type { ImageSource } from "../../lib/images";
import { diskName, type NewVmForm, vmOf, volumeOf } from "../../lib/new-vm";

export interface Plan {
  form: NewVmForm;
  /** Null unless the VM boots an image. */
  source: ImageSource | null;
  /** Null if the VM's network exists, or if it has none. */
  network: NewNetwork | null;
  /** Called when the image is in the library. */
  onImported: () => void;
}

export async function createVm({ form, source, network, onImported }: Plan, task: Task): Promise<void> {
  await checkVmName(form.name);
  if (source) await checkVolumeName(diskName(form.name));
  if (source && source.from !== "library") await checkImageName(source.name);
  const created: [what: string, remove: () => Promise<unknown>][] = [];
  try {
    if (network) {
      begin(task, "Creating the network");
      await change("POST", "/networks", { body: network });
      const path = { network: network.name };
      created.push([`network ${network.name}`, () => change("DELETE", "/networks/{network}", { path })]);
    }
    if (source && source.from !== "library") {
      await importImage(source, task);
      onImported();
    }
    const image = source && (await checkedImage(source, task));
    const volume = volumeOf(form, image);
    if (volume) {
      begin(task, "Creating the volume");
      await change("POST", "/volumes", { body: volume });
      const path = { volume: volume.name };
      created.push([`volume ${volume.name}`, () => change("DELETE", "/volumes/{volume}", { path })]);
      await copied(volume.name, task);
    }
    begin(task, "Creating the VM");
    await change("POST", "/vms", { body: vmOf(form, image) });
  } catch (error) {
    for (const [what, remove] of created.toReversed()) await discard(task, what, remove);
    throw error;
  } finally {
    touch("vm/", "volume/", "network/");
  }
}

/** An existing volume is never reused: it may hold the data of a deleted VM. */
async function checkVolumeName(volume: string): Promise<void> {
  if (await exists(read("/volumes/{volume}", { path: { volume } }))) {
    const remedy = "choose another name, boot from that volume, or delete it under Storage";
    throw new ApiError(`Volume ${volume} already exists; ${remedy}`, "volume_exists");
  }
}

/** The cluster would refuse another file with this name only after the whole transfer. */
async function checkImageName(name: string): Promise<void> {
  if ((await copiesOf(name)).length > 0) {
    throw new ApiError(
      `Image ${name} already exists; use it, or store the new one under another name`,
      "image_unusable",
    );
  }
}

/** Waits until the volume has the image's content. */
async function copied(volume: string, task: Task): Promise<void> {
  const ended = await poll(
    task,
    () => read("/volumes/{volume}", { path: { volume } }),
    ({ state, progress, pending_reason }) => {
      task.report(pending_reason ?? "Copying the image to the volume", progress);
      return state !== "filling";
    },
  );
  if (ended.state === "failed") throw failure("The image could not be copied", ended.reason);
}
