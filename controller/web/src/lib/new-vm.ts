// Converts the new-VM form into the requests that create the VM.

import type { BootMode, Image, NewVm, NewVolume, VmChange } from "../api/types";
import { labelChange, listed } from "./labels";

const DISK_SUFFIX = "-root";
/** Maximum length of a VM name, leaving room for the suffix of its volume's name. */
export const NAME_LENGTH_MAX = 63 - DISK_SUFFIX.length;

/** The image that the VM boots; null if it boots a volume or a kernel. */
type BootImage = Pick<Image, "name" | "kind"> | null;

/** Values of the new-VM form. Numbers are kept as typed text. */
export interface NewVmForm {
  name: string;
  /** Label of the team that gets the VM; empty for an operator of the whole cluster. */
  team: string;
  boot: "image" | "template" | "volume" | "kernel";
  /** Name of the published VM to clone. */
  template: string;
  mode: BootMode;
  sizeMib: string;
  pool: string;
  volume: string;
  /** Whether the volume's operating system is already configured, so that cloud-init must not treat it as new. */
  isConfigured: boolean;
  kernel: string;
  cmdline: string;
  vcpus: string;
  /** Maximum number of vCPUs; empty disables vCPU hot-plug. */
  maxVcpus: string;
  memoryMib: string;
  network: string;
  restart: NonNullable<NewVm["restart"]>;
  autostart: boolean;
  guestAgent: boolean;
  labels: string[];
  sshKeys: string;
  userData: string;
  start: boolean;
}

export const EMPTY_VM: NewVmForm = {
  name: "",
  team: "",
  boot: "image",
  template: "",
  mode: "auto",
  sizeMib: "20480",
  pool: "",
  volume: "",
  isConfigured: true,
  kernel: "",
  cmdline: "",
  vcpus: "2",
  maxVcpus: "",
  memoryMib: "2048",
  network: "",
  restart: "auto",
  autostart: false,
  guestAgent: true,
  labels: [],
  sshKeys: "",
  userData: "",
  start: true,
};

export function diskName(vm: string): string {
  return vm + DISK_SUFFIX;
}

/** The volume to create first: a copy of the image, or an empty disk for an installer; null: none. */
export function volumeOf({ name, pool, sizeMib }: NewVmForm, image: BootImage): NewVolume | null {
  if (!image) return null;
  return {
    name: diskName(name),
    pool: pool || null,
    size_bytes: Number(sizeMib) * 2 ** 20,
    ...(image.kind !== "iso" && { image: image.name }),
  };
}

/** The team's label, followed by the other labels. */
export function labelsOf({ team, labels }: NewVmForm): string[] {
  return [...new Set([...listed(team), ...labels])];
}

/** The restart policy, unless it is the default: the cluster resolves that, and a clone inherits its policy. */
function restartOf({ restart }: NewVmForm): Pick<NewVm, "restart"> {
  return restart === EMPTY_VM.restart ? {} : { restart };
}

/** The settings that the clone of a template gets from the form. */
export function changeOfClone(form: NewVmForm): VmChange {
  const sshKeys = listed(form.sshKeys, "\n");
  const hasCloudInit = sshKeys.length > 0 || form.userData.trim() !== "";
  return {
    vcpus: Number(form.vcpus),
    max_vcpus: form.maxVcpus === "" ? null : Number(form.maxVcpus),
    memory_mib: Number(form.memoryMib),
    ...restartOf(form),
    autostart: form.autostart,
    labels: labelChange([form.team], labelsOf(form)),
    ...(hasCloudInit && { cloud_init: { ssh_keys: sshKeys, user_data: form.userData } }),
  };
}

export function vmOf(form: NewVmForm, image: BootImage = null): NewVm {
  const disk = volumeOf(form, image)?.name ?? (form.boot === "volume" ? form.volume : null);
  const sshKeys = listed(form.sshKeys, "\n");
  const hasCloudInit = sshKeys.length > 0 || form.userData.trim() !== "";
  return {
    name: form.name,
    vcpus: Number(form.vcpus),
    ...(form.maxVcpus !== "" && { max_vcpus: Number(form.maxVcpus) }),
    memory_mib: Number(form.memoryMib),
    ...restartOf(form),
    ...(form.autostart && { autostart: true }),
    ...(!form.guestAgent && { guest_agent: false }),
    labels: labelsOf(form),
    disks: disk === null ? [] : [{ volume: disk }],
    nics: form.network === "" ? [] : [{ network: form.network }],
    start: form.start,
    ...(form.boot === "kernel" && { kernel: form.kernel }),
    ...(form.boot === "kernel" && form.cmdline !== "" && { cmdline: form.cmdline }),
    ...(image?.kind === "iso" && { cdrom: image.name }),
    ...(form.boot !== "kernel" && form.mode !== "auto" && { boot: form.mode }),
    ...(form.boot === "volume" && form.isConfigured && !hasCloudInit && { no_cloud_init: true }),
    ...(hasCloudInit && { cloud_init: { ssh_keys: sshKeys, user_data: form.userData } }),
  };
}
