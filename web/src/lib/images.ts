import type { Image } from "../api/types";

/** The kinds of images for each use. */
const KINDS = {
  disk: ["disk", "qcow2", "iso"],
  cd: ["iso"],
  kernel: ["elf-pvh", "elf-linux", "bzimage"],
  initrd: ["initrd"],
};

/** Names of the usable images for a form's suggestions. */
export function imageNames(images: readonly Image[], use: keyof typeof KINDS): string[] {
  return images
    .filter(({ kind, problem }) => problem === null && KINDS[use].includes(kind))
    .map(({ name }) => name);
}
