"""Debian's kernel with the panic device, the watchdog, the NMI button and the generation ID."""

import time

import pytest

from cluster import Cluster
from machine import until
from shell_guest import IMAGE, QUICKLY, Shell, booted

pytestmark = pytest.mark.guests(IMAGE)

WATCHDOG_TIMEOUT_S = 15
PANIC = "echo c >/proc/sysrq-trigger"
# GPA in vmm/src/devices/generation.rs, and GPE_GENERATION in acpi.rs.
GENERATION_ID = "devmem 0xef008 64; devmem 0xef010 64"
GENERATION_EVENTS = "awk '{print $1}' /sys/firmware/acpi/interrupts/gpe02"


def start_watchdog(shell: Shell) -> None:
    shell.run(f"watchdog -T {WATCHDOG_TIMEOUT_S} -t 1 /dev/watchdog")
    until(
        "the watchdog to start",
        lambda: shell.run("cat /sys/class/watchdog/watchdog0/state") == "active",
    )


def check_restart(shell: Shell, command: str, kind: str, event: str) -> None:
    """Crashes the guest with `command`. The cluster must record the crash and restart the VM."""
    vm, boot = shell.vm, shell.boot()
    before = vm.show()
    shell.start(command)
    shell.wait_for_boot(after=boot)

    after = vm.show()
    crash = after["last_crash"]
    assert (crash["kind"], crash["epoch"], crash["current"]) == (kind, before["placement"]["epoch"], False)
    assert after["placement"]["epoch"] > crash["epoch"]
    assert "Kernel panic - not syncing: sysrq" in vm.ctl("vm", "console", vm.name, "--crash")
    events = vm.cluster.ctl("events")
    assert [found["kind"] for found in events if found["subject"] == f"vm/{vm.name}"].count(event) == 1


def check_restore_changes_generation(shell: Shell) -> None:
    """Debian's cloud kernel has no driver for the ID, so the test reads it and counts ACPI's events."""
    vm, boot = shell.vm, shell.boot()
    generation = shell.run(GENERATION_ID)
    vm.ctl("vm", "snapshot", "create", vm.name, "before")
    assert shell.run(GENERATION_ID) == generation
    assert shell.run(GENERATION_EVENTS) == "0"

    vm.ctl("vm", "stop", vm.name)
    vm.ctl("vm", "snapshot", "restore", vm.name, "before")
    assert shell.boot() == boot
    assert shell.run(GENERATION_ID) != generation
    assert shell.run(GENERATION_EVENTS) == "1"


def test_a_panic_and_a_hang_restart_a_vm_but_a_migration_does_not(cluster: Cluster) -> None:
    with booted(cluster, "crash", "--boot=direct", "--restart=on-failure") as shell:
        vm = shell.vm
        start_watchdog(shell)
        boot = shell.boot()
        began = time.monotonic()
        vm.migrate(*QUICKLY, "--bandwidth=4")
        assert time.monotonic() - began > WATCHDOG_TIMEOUT_S, "the migration must outlast the timeout"
        shell.run(f"sleep {WATCHDOG_TIMEOUT_S + 2}")
        assert shell.boot() == boot
        assert vm.show()["last_crash"] is None

        # Without its driver, a panic is only a kernel that hangs. The watchdog was started on the source.
        check_restart(shell, f"rmmod pvpanic_mmio && {PANIC}", "hang", "vm.hung")
        check_restart(shell, PANIC, "panic", "vm.panicked")

        # This check needs a guest that has just booted, and another boot would take minutes.
        check_restore_changes_generation(shell)


def test_kdump_writes_a_dump_after_an_nmi_and_is_not_interrupted(cluster: Cluster) -> None:
    # The second parameter makes the kernel report the panic before it starts the crash kernel.
    cmdline = "--cmdline=crashkernel=128M crash_kexec_post_notifiers"
    with booted(cluster, "kdump", "--boot=direct", "--restart=on-failure", cmdline, memory_mib=320) as shell:
        vm, boot = shell.vm, shell.boot()
        placement = vm.show()["placement"]
        shell.run(
            "kexec -s -p /disk/boot/vmlinuz --initrd=/disk/boot/initrd.img"
            " --append=\"$(sed 's/crashkernel=.*//' /proc/cmdline) nr_cpus=1 irqpoll reset_devices\""
        )
        shell.run("sysctl kernel.unknown_nmi_panic=1")
        start_watchdog(shell)
        vm.ctl("vm", "nmi", vm.name)
        shell.wait_for_boot(after=boot)

        # Nothing feeds the watchdog any more.
        shell.run(f"sleep {WATCHDOG_TIMEOUT_S + 2}")
        shell.run("makedumpfile -l -d 31 --message-level 4 /proc/vmcore /disk/dump")
        shell.run("drop_caches")
        shell.run("makedumpfile --dump-dmesg /disk/dump /tmp/log")
        assert "not syncing: NMI" in shell.run("grep 'Kernel panic' /tmp/log")
        view = vm.show()
        assert (view["state"], view["placement"]) == ("running", placement)
        assert (view["last_crash"]["kind"], view["last_crash"]["current"]) == ("panic", True)
