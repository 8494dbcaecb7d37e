import type { Image } from "../api/types";

/** The kinds of images for each use. */
const KINDS = {
  disk: ["disk", "qcow2", "iso", "vmdk", "vhdx", "vhd", "vdi", "qed", "gz", "xz", "zst"],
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

/** The source of an image: the image library, a file to upload, or a URL to download. */
export interface ImageSource {
  from: "library" | "file" | "url";
  name: string;
  file: File | null;
  url: string;
  sha256: string;
  replace: boolean;
}

export const EMPTY_SOURCE: ImageSource = {
  from: "file",
  name: "",
  file: null,
  url: "",
  sha256: "",
  replace: false,
};

/** A valid image name that is close to a file's name. */
export function nameOfFile(file: string): string {
  return file.replace(/[^\w.+-]+/g, "-").replace(/^\.+/, "");
}

/** A valid image name for the file at a URL, which may be incomplete. */
export function nameOfUrl(url: string): string {
  return nameOfFile(
    url
      .trim()
      .replace(/[?#].*/, "")
      .split("/")
      .slice(3)
      .at(-1) ?? "",
  );
}
