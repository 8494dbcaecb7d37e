// Makes a VM: first its disk, a copy of an image, which takes a while; then the VM itself.

import { change, read } from "../../api/client";
import { ApiError } from "../../api/errors";
import { touch } from "../../api/live";
import { percent } from "../../lib/format";
import { type NewVmForm, vmOf, volumeOf } from "../../lib/new-vm";

const POLL_MS = 1000;

export async function createVm(form: NewVmForm, report: (step: string) => void): Promise<void> {
  const volume = volumeOf(form);
  if (volume) {
    report("Creating the volume");
    try {
      await change("POST", "/volumes", { body: volume });
    } catch (error) {
      // An earlier attempt may have got this far.
      if (!(error instanceof ApiError) || error.code !== "volume_exists") throw error;
    }
    await copied(volume.name, report);
  }
  report("Creating the VM");
  await change("POST", "/vms", { body: vmOf(form) });
  touch("vm/", "volume/");
}

/** Waits until the volume has the image's content. */
async function copied(name: string, report: (step: string) => void): Promise<void> {
  for (;;) {
    const { value } = await read("/volumes/{volume}", { path: { volume: name } });
    if (value.state === "ready") return;
    if (value.state === "failed") {
      const reason = value.reason?.message ?? "the copy failed";
      throw new ApiError(
        `${reason}. Delete the volume ${name} and try again`,
        value.reason?.code ?? "internal",
      );
    }
    const { progress, pending_reason } = value;
    const share = progress ? `: ${percent(progress.bytes_done, progress.bytes_total)} %` : "";
    report(pending_reason ?? `Copying the image to the volume${share}`);
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}
