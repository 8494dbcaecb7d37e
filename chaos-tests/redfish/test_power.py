"""Fencing of VMs: `Off` means that no VMM executes the guest."""

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from clients import fence_redfish
from machine import until
from service import Service, is_alive, kill, pids, start_probe


def processes_in(folder: Path) -> list[int]:
    """The processes with a file of this folder on their command line."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"{folder}/".encode() in (process / "cmdline").read_bytes():
                found.append(int(process.name))
    return found


@pytest.fixture
def vm(service: Service) -> Iterator[str]:
    start_probe(service.cluster, "node", "ha=a")
    yield "node"
    service.cluster.ctl("vm", "delete", "node")


def test_fence_redfish_switches_a_vm_off_and_on(service: Service, vm: str) -> None:
    pacemaker = service.limited_to("vm-user:ha=a")
    (vmm,) = pids(service.cluster, vm)
    assert "ON" in fence_redfish(pacemaker, vm, "status")
    fence_redfish(pacemaker, vm, "off")
    assert not is_alive(vmm)
    fence_redfish(pacemaker, vm, "on")
    service.cluster.host_of(vm)
    assert pacemaker.power(vm) == "On"
    record = next(record for record in service.cluster.ctl("audit") if record["action"] == "StopVm")
    assert (record["caller"], record["subject"], record["from"]) == ("user/ada", "vm/node", "127.0.0.1")


def test_fence_redfish_wins_against_a_migration(service: Service, vm: str) -> None:
    task = service.begin(vm, "Migrate", BandwidthMiBPerSecond=1)
    until("pages to be copied", lambda: service.get(task)["Oem"]["Drover"]["BytesSent"])
    folders = service.cluster.folder.glob(f"host*/data/vms/{vm}/*")
    vmms = [pid for folder in folders for pid in processes_in(folder)]
    assert len(vmms) == 2
    fence_redfish(service, vm, "off")
    ended = service.get(task)
    assert (ended["TaskState"], service.power(vm)) == ("Exception", "Off")
    assert "vm_stopped" in ended["Messages"][0]["Message"]
    until("both VMMs to end", lambda: not any(map(is_alive, vmms)))
    fence_redfish(service, vm, "on")
    service.cluster.host_of(vm)


def test_a_restart_never_shows_off(service: Service, vm: str) -> None:
    def epoch() -> int:
        return int(service.cluster.call("GET", f"/vms/{vm}")["placement"]["epoch"])

    def has_restarted() -> bool:
        assert service.power(vm) != "Off"
        return epoch() > before

    before = epoch()
    service.reset(vm, "ForceRestart")
    until("the next run", has_restarted, interval_s=0)


def test_a_vm_on_a_lost_host_is_not_off_until_somebody_knows(service: Service, vm: str) -> None:
    host = service.cluster.host_of(vm)
    (vmm,), (agent,) = pids(service.cluster, vm), pids(service.cluster, host)
    (keeper,) = pids(service.cluster, f"keeper of {host}")
    os.kill(agent, signal.SIGSTOP)
    os.kill(keeper, signal.SIGSTOP)
    try:
        service.reset(vm, "ForceOff")
        until("the host to be down", lambda: service.get(f"Systems/host.{host}")["PowerState"] is None)
        assert (service.power(vm), is_alive(vmm)) == ("On", True)
        kill(vmm)
        service.cluster.call("POST", f"/hosts/{host}/confirm-off")
        assert service.power(vm) == "Off"
    finally:
        os.kill(keeper, signal.SIGCONT)
        os.kill(agent, signal.SIGCONT)


def test_a_controller_without_a_majority_reports_no_power_state(service: Service, vm: str) -> None:
    service.reset(vm, "ForceOff")
    until("the VM to be off", lambda: service.power(vm) == "Off")
    others = [pid for name in ("c1", "c2", "c3") for pid in pids(service.cluster, name)]
    assert len(others) == 2
    for pid in others:
        os.kill(pid, signal.SIGSTOP)
    try:
        answer = service.send("GET", f"Systems/{vm}")
    finally:
        for pid in others:
            os.kill(pid, signal.SIGCONT)
    assert (answer.status_code, answer.headers["Retry-After"]) == (503, "1")
