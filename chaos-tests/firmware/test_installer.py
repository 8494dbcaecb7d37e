"""Debian's graphical installer in the web console. See controller/web/tests/cluster/installer.spec.ts."""

import pytest

from browser import playwright, require_browser
from cluster import Cluster
from vms import new_vm


@pytest.fixture(scope="module", autouse=True)
def browser() -> None:
    require_browser()


@pytest.mark.guests("installer.iso")
def test_the_installer_takes_keys_and_clicks_across_a_migration(cluster: Cluster) -> None:
    before, after = "typed-before", "-and-after-a-migration"
    with new_vm(cluster, "installer") as vm:
        vm.create("--boot=bios", "--cdrom=installer.iso", "--memory=512MiB")
        vm.wait_for_console("installer: configuring the network")
        source = vm.host()
        playwright(
            cluster, "installer", DROVER_VM=vm.name, DROVER_TEXT_BEFORE=before, DROVER_TEXT_AFTER=after
        )
        assert vm.host() != source
        assert vm.wait_for_console("installer: the hostname is <(.*)>")[1] == before + after
