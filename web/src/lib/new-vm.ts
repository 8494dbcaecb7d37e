// What a form says of a new VM, as the requests that make it.

import type { BootMode, NewVm, NewVolume } from "../api/types";
import { listed } from "./labels";

/** Numbers as text, as they are typed. */
export interface NewVmForm {
  name: string;
  /** What its first disk is, or that it boots a CD beside an empty disk, or a kernel. */
  boot: "image" | "volume" | "cdrom" | "kernel";
  mode: BootMode;
  cdrom: string;
  image: string;
  sizeMib: string;
  pool: string;
  volume: string;
  kernel: string;
  cmdline: string;
  vcpus: string;
  memoryMib: string;
  network: string;
  restart: NonNullable<NewVm["restart"]>;
  labels: string;
  sshKeys: string;
  userData: string;
  start: boolean;
}

export const EMPTY_VM: NewVmForm = {
  name: "",
  boot: "image",
  mode: "auto",
  cdrom: "",
  image: "",
  sizeMib: "20480",
  pool: "default",
  volume: "",
  kernel: "",
  cmdline: "",
  vcpus: "2",
  memoryMib: "2048",
  network: "",
  restart: "on-failure",
  labels: "",
  sshKeys: "",
  userData: "",
  start: true,
};

/** The volume to make first: a copy of the image, or an empty one to install onto; null: it needs none. */
export function volumeOf({ name, boot, pool, image, sizeMib }: NewVmForm): NewVolume | null {
  if (boot !== "image" && boot !== "cdrom") return null;
  return {
    name: `${name}-root`,
    pool,
    size_bytes: Number(sizeMib) * 2 ** 20,
    ...(boot === "image" && { image }),
  };
}

export function vmOf(form: NewVmForm): NewVm {
  const disk = volumeOf(form)?.name ?? (form.boot === "volume" ? form.volume : null);
  const sshKeys = listed(form.sshKeys, "\n");
  const hasCloudInit = sshKeys.length > 0 || form.userData.trim() !== "";
  return {
    name: form.name,
    vcpus: Number(form.vcpus),
    memory_mib: Number(form.memoryMib),
    restart: form.restart,
    labels: listed(form.labels),
    disks: disk === null ? [] : [{ volume: disk }],
    nics: form.network === "" ? [] : [{ network: form.network }],
    start: form.start,
    ...(form.boot === "kernel" && { kernel: form.kernel }),
    ...(form.boot === "kernel" && form.cmdline !== "" && { cmdline: form.cmdline }),
    ...(form.boot === "cdrom" && { cdrom: form.cdrom }),
    ...(form.boot !== "kernel" && form.mode !== "auto" && { boot: form.mode }),
    ...(hasCloudInit && { cloud_init: { ssh_keys: sshKeys, user_data: form.userData } }),
  };
}
