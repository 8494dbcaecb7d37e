"""A cluster of emulated hosts for a single test, which can reach the server of the fixture `store`."""

from collections.abc import Iterator
from contextlib import contextmanager

from cluster import development_cluster
from machine import until
from shell_guest import GUEST_PATIENCE_S, INTERVAL_S, Shell
from vms import Vm

# The first feature level with all options of backups.
LEVEL = 4


def remove_spare_hosts(vm: Vm, spare: tuple[str, ...]) -> None:
    """The idle daemons of two hosts would take up to half of the emulated processor."""

    def agents_and_keepers() -> list[str] | None:
        processes = vm.dev_status()["processes"]
        pids = [str(process["pid"]) for process in processes if process["name"].endswith(spare)]
        return pids if len(pids) == 2 * len(spare) else None

    vm.on_hosts(f"kill -KILL {' '.join(until('the keepers', agents_and_keepers, interval_s=INTERVAL_S))}")
    for host in spare:
        vm.ctl("host", "remove", host)


@contextmanager
def in_new_cluster(*options: str, hosts: int = 1) -> Iterator[Vm]:
    """The VM `web`, which does not exist yet. At the end its cluster is deleted with all pools."""
    with development_cluster("--emulate", *options) as cluster:
        vm = Vm(cluster, "web")
        remove_spare_hosts(vm, ("host1", "host2", "host3")[hosts:])
        # Hosts and controllers use one URL, and the hosts reach this machine's loopback at their gateway.
        vm.on_hosts("echo 10.0.2.2 localhost >/etc/hosts")
        until(
            "the feature level", lambda: cluster.ctl("cluster", "status")["feature_level"]["current"] >= LEVEL
        )
        until(
            "the hosts to check their images",
            lambda: all(image["blake3"] for image in cluster.ctl("image", "list")),
            interval_s=INTERVAL_S,
        )
        try:
            yield vm
        except BaseException:
            vm.print_evidence()
            raise
    assert not cluster.folder.exists()


def await_shell(vm: Vm) -> Shell:
    """Like `Shell.wait_for_boot`, but it polls less often, which shortens the boot."""
    vm.wait_for_console("ready boot=", GUEST_PATIENCE_S)
    return Shell(vm)
