// Creates a VM and what it needs.
//
//   step      after a failure or a cancel
//   network   removed by the cluster
//   image     kept, so that the next attempt needs no upload: its request is no part of the operation
//   volume    removed by the cluster
//   VM        the last step; a cancel comes too late
//
// Below feature level 3 the cluster has no operations and removes nothing. The form then lists the leftovers.

import { change, read } from "../../api/client";
import { ApiError, failure } from "../../api/errors";
import { checkedImage, copiesOf, importImage } from "../../api/images";
import { touch } from "../../api/live";
import { begin, poll, type Task } from "../../api/task";
import type { NewNetwork } from "../../api/types";
import type { ImageSource } from "../../lib/images";
import { diskName, type NewVmForm, vmOf, volumeOf } from "../../lib/new-vm";
import { inOperation } from "./operation";
import { createFromTemplate } from "./template";

export interface Plan {
  form: NewVmForm;
  /** Null unless the VM boots an image. */
  source: ImageSource | null;
  /** Null if the VM's network exists, or if it has none. */
  network: NewNetwork | null;
  /** Called when the image is in the library. */
  onImported: () => void;
}

export async function createVm(plan: Plan, task: Task): Promise<void> {
  const { form, source } = plan;
  await checkVmName(form.name);
  if (form.boot === "template") return createFromTemplate(form, task);
  if (source) await checkVolumeName(diskName(form.name));
  if (source && source.from !== "library") await checkImageName(source.name);
  try {
    await inOperation(form.name, task, (operation) => createAll(plan, operation, task));
  } finally {
    touch("vm/", "volume/", "network/");
  }
}

async function createAll(plan: Plan, operation: string | null, task: Task): Promise<void> {
  const { form, source, network, onImported } = plan;
  const step = { operation, signal: task.signal };
  const created: string[] = [];
  try {
    if (network) {
      begin(task, "Creating the network");
      await change("POST", "/networks", { body: network, ...step });
      created.push(`network ${network.name}`);
    }
    if (source && source.from !== "library") {
      await importImage(source, task);
      onImported();
    }
    const image = source && (await checkedImage(source, task));
    const volume = volumeOf(form, image);
    if (volume) {
      begin(task, "Creating the volume");
      await change("POST", "/volumes", {
        body: { ...volume, ...(form.team !== "" && { team: form.team }) },
        ...step,
      });
      created.push(`volume ${volume.name}`);
      await copied(volume.name, task);
    }
    begin(task, "Creating the VM");
    await change("POST", "/vms", { body: vmOf(form, image), ...step });
  } catch (error) {
    if (operation === null && created.length > 0) {
      const cause = "The cluster cleans up only from feature level 3 on";
      const message = `Left behind: ${created.join(", ")}. ${cause}; delete what you do not need`;
      task.warn(new ApiError(message, "protocol_version"));
    }
    throw error;
  }
}

/** Whether the object exists. False on any error, because the following change checks again. */
function exists(reading: Promise<unknown>): Promise<boolean> {
  return reading.then(
    () => true,
    () => false,
  );
}

/** Rejects a VM name that is already in use, before any slow step begins. */
async function checkVmName(vm: string): Promise<void> {
  if (await exists(read("/vms/{vm}", { path: { vm } }))) {
    throw new ApiError(`VM ${vm} already exists; choose another name`, "vm_exists");
  }
}

/** Rejects an existing volume name, because that volume may hold the data of a deleted VM. */
async function checkVolumeName(volume: string): Promise<void> {
  if (await exists(read("/volumes/{volume}", { path: { volume } }))) {
    const remedy = "choose another name, boot from that volume, or delete it under Storage";
    throw new ApiError(`Volume ${volume} already exists; ${remedy}`, "volume_exists");
  }
}

/** Rejects an existing image name early; the cluster would report a conflict only after the whole transfer. */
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
