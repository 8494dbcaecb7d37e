// Adds an image to the hosts.

import { counted } from "../lib/format";
import type { ImageSource } from "../lib/images";
import { change, readAll, upload } from "./client";
import { ApiError } from "./errors";
import { touch } from "./live";
import { begin, poll, type Task } from "./task";
import type { Image } from "./types";

/** Maximum number of hosts listed in a warning. */
const NAMED_MAX = 5;

/** Uploads or downloads the image. Succeeds if any host has stored it, and warns about hosts that have not. */
export async function importImage(source: ImageSource, task: Task): Promise<void> {
  const { hosts, down } = await transfer(source, task).catch((error: unknown) => {
    if (task.signal.aborted && source.replace) {
      task.warn(
        new ApiError(
          `If the transfer was complete, ${source.name} is replaced despite the cancel`,
          "cancelled",
        ),
      );
    }
    throw error;
  });
  touch("image/");
  const missing = [
    ...hosts.flatMap(({ host, reason }) => (reason ? [`${host}: ${reason.message}`] : [])),
    ...down.map((host) => `${host} is down`),
  ];
  if (missing.length === 0) return;
  const reasons = missing.slice(0, NAMED_MAX).join("; ");
  const message = `${source.name} is missing on ${counted(missing.length, "host")} (${reasons}). Add it again to complete it`;
  task.warn(new ApiError(message, "image_not_found"));
}

function transfer({ from, name, file, url, sha256, replace }: ImageSource, task: Task) {
  const target = { path: { image: name }, signal: task.signal };
  if (from === "file" && file) {
    const step = `Uploading ${name}`;
    begin(task, step);
    return upload("/images/{image}", { ...target, query: { replace } }, file, (sent) =>
      task.report(step, sent),
    );
  }
  begin(task, `The controller is downloading ${name}`);
  const body = { url: url.trim(), sha256: sha256.trim() || null, replace };
  return change("POST", "/images/{image}/from-url", { ...target, body, patienceMs: 0 });
}

/** All distinct image files with this name on the hosts. */
export async function copiesOf(name: string): Promise<Image[]> {
  return (await readAll("/images", {})).filter((image) => image.name === name);
}

/** Waits until one host finds the image usable or all have checked it. Hosts report new images late. */
export async function checkedImage({ from, name }: ImageSource, task: Task): Promise<Image> {
  begin(task, `The hosts are checking ${name}`);
  const isUsable = ({ blake3, problem }: Image) => blake3 !== "" && problem === null;
  const copies = await poll(
    task,
    async () => ({ value: await copiesOf(name) }),
    (found) =>
      found.length === 0 ? from === "library" : found.some(isUsable) || found.every(({ problem }) => problem),
  );
  const image = copies.find(isUsable) ?? copies[0];
  if (!image)
    throw new ApiError(`Image ${name} not found; choose another one or upload it`, "image_not_found");
  // A disk image's problem may affect only one host. The cluster decides when the volume is created.
  if (image.kind === "iso" && image.problem)
    throw new ApiError(`Image ${name} is unusable: ${image.problem}`, "image_unusable");
  return image;
}
