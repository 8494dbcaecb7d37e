import { expect, test } from "vitest";

import { EMPTY_VM, vmOf, volumeOf } from "./new-vm";

test("a VM from an image gets a copy of it as its first disk", () => {
  const form = { ...EMPTY_VM, name: "web", pool: "default", sizeMib: "10240", network: "lan" };
  const image = { name: "debian-12.qcow2", kind: "qcow2" };
  expect(volumeOf(form, image)).toEqual({
    name: "web-root",
    pool: "default",
    image: "debian-12.qcow2",
    size_bytes: 10 * 2 ** 30,
  });
  expect(vmOf(form, image)).toEqual({
    name: "web",
    vcpus: 2,
    memory_mib: 2048,
    labels: [],
    disks: [{ volume: "web-root" }],
    nics: [{ network: "lan" }],
    start: true,
  });
});

test("booting a kernel or an existing volume creates no volume", () => {
  const byKernel = { ...EMPTY_VM, boot: "kernel", kernel: "probe", cmdline: "own=4M", volume: "x" } as const;
  expect(volumeOf(byKernel, null)).toBeNull();
  expect(vmOf(byKernel)).toMatchObject({ kernel: "probe", cmdline: "own=4M", disks: [] });
  const byVolume = { ...EMPTY_VM, boot: "volume", volume: "data" } as const;
  expect(vmOf({ ...byVolume, isConfigured: false })).not.toHaveProperty("no_cloud_init");
  expect(vmOf(byVolume)).toMatchObject({
    disks: [{ volume: "data" }],
    no_cloud_init: true,
  });
});

test("an installer gets an empty disk and ignores earlier kernel settings", () => {
  const form = {
    ...EMPTY_VM,
    name: "web",
    cmdline: "quiet",
    mode: "uefi",
  } as const;
  const installer = { name: "setup.iso", kind: "iso" };
  expect(volumeOf(form, installer)).toEqual({ name: "web-root", pool: null, size_bytes: 20 * 2 ** 30 });
  expect(vmOf(form, installer)).toMatchObject({
    boot: "uefi",
    cdrom: "setup.iso",
    disks: [{ volume: "web-root" }],
  });
  expect(vmOf(form, installer)).not.toHaveProperty("cmdline");
  expect(vmOf({ ...form, boot: "kernel" })).not.toHaveProperty("boot");
});

test("SSH keys are split by line, and empty cloud-init is omitted", () => {
  expect(vmOf({ ...EMPTY_VM, sshKeys: " ssh-ed25519 A a@b \n\nssh-rsa B\n" })).toMatchObject({
    cloud_init: { ssh_keys: ["ssh-ed25519 A a@b", "ssh-rsa B"], user_data: "" },
  });
  expect(vmOf({ ...EMPTY_VM, sshKeys: " \n ", userData: " " })).not.toHaveProperty("cloud_init");
});
