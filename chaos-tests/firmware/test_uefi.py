"""Guests of OVMF."""

import pytest

from cluster import Cluster
from grub import check_grub_on_cd
from memtest import check_memtest
from vms import Vm, new_vm


@pytest.mark.guests("grub.iso")
def test_grub_boots_from_a_cd_by_uefi(cluster: Cluster) -> None:
    check_grub_on_cd(cluster, "uefi", "efi")


@pytest.mark.guests("memtest.iso")
def test_memtest_runs_by_uefi(cluster: Cluster) -> None:
    check_memtest(cluster, "uefi")


@pytest.mark.guests("debian.qcow2")
def test_debian_boots_by_its_entry_after_a_migration_a_failover_and_a_clone(cluster: Cluster) -> None:
    """guests/debian-init.sh describes the guest's heartbeat."""
    with new_vm(cluster, "debian") as vm:
        vm.ctl("volume", "create", f"{vm.name}-root", "--image=debian.qcow2")
        vm.create("--boot=auto", f"--disk={vm.name}-root", "--memory=256MiB", "--restart=on-failure")
        boot, entry, entries = vm.wait_for_console(r"boot=(\w+) by=(\S*) entries=(\S*)\s").groups()
        assert vm.show()["spec"]["boot"] == "uefi"
        assert entry != "debian"
        assert ",debian," in entries

        # The same boot writes another variable on the target.
        vm.migrate()
        vm.ctl("vm", "send-keys", vm.name, "--text", "migrated")
        vm.ctl("vm", "send-keys", vm.name, "enter")
        vm.wait_for_console(rf"boot={boot} \S+ entries=\S*,migrated,")

        with vm.host_lost() as lost:
            entry, entries = vm.wait_for_console(rf"boot=(?!{boot})\w+ by=(\S*) entries=(\S*)\s").groups()
            assert vm.host() != lost
        assert entry == "debian"
        assert ",migrated," in entries

        # A clone has variables of its own, from which its next boot starts.
        clone = Vm(cluster, f"{vm.name}-clone")
        vm.ctl("vm", "clone", vm.name, clone.name)
        vm.ctl("vm", "delete", vm.name)
        cloned = clone.wait_for_console(r"boot=(\w+) ")[1]
        clone.ctl("vm", "restart", clone.name, "--force")
        clone.wait_for_console(rf"boot=(?!{cloned})\w+ by=debian entries=\S*,migrated,")
