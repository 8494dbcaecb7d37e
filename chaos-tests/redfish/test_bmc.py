"""The controllers as clients of BMCs. No host is lost three times, so none is quarantined."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from bmc_emulator import Bmc, Machine
from cluster import PROBE, Cluster, dev_up
from machine import run, until
from media_server import serving
from service import is_alive, kill, pids


def set_bmc(cluster: Cluster, host: str, bmc: Bmc, certificate: Path | None = None) -> None:
    login = bmc.certificate.with_suffix(".login")
    login.write_text(f"root:{bmc.machine.password}")
    files = (f"--bmc-credentials={login}", f"--bmc-certificate={certificate or bmc.certificate}")
    cluster.ctl("host", "set", host, f"--bmc={bmc.url}", *files)


@contextmanager
def attached(cluster: Cluster, host: str, bmc: Bmc) -> Iterator[Machine]:
    with serving(bmc):
        set_bmc(cluster, host, bmc)
        yield bmc.machine
        cluster.ctl("host", "set", host, "--no-bmc")


def events(cluster: Cluster, host: str) -> dict[str, int]:
    """The kinds of the host's events, each with a time at which it occurred."""
    listed = cluster.call("GET", "/events?limit=1000")["items"]
    return {event["kind"]: event["time_ms"] for event in listed if event["subject"] == f"host/{host}"}


def start(cluster: Cluster, name: str, host: str, **options: object) -> int:
    """Starts a VM on the host without pinning it there. Returns its VMM."""
    cluster.call("POST", "/vms", {"name": name, "host": host, "start": True, **PROBE, **options})
    cluster.host_of(name)
    cluster.call("PATCH", f"/vms/{name}", {"host": None})
    (vmm,) = pids(cluster, name)
    return vmm


@contextmanager
def lost_with_a_vm(cluster: Cluster, host: str, machine: Machine, has_lease: bool = True) -> Iterator[int]:
    """Cuts a host off while a VM writes to a folder there. Yields its VMM, which only the BMC ends."""
    cluster.ctl("volume", "create", host, "--size=16MiB")
    restart = "on-failure" if has_lease else "never"
    vmm = start(cluster, "alone", host, restart=restart, disks=[{"volume": host}])
    (agent,) = pids(cluster, host)
    machine.cut_power = lambda: kill(vmm)
    os.kill(agent, signal.SIGKILL)
    kill(*pids(cluster, f"keeper of {host}"))
    yield vmm
    cluster.ctl("vm", "delete", "alone")
    dev_up(cluster.folder)


def await_failover(cluster: Cluster, host: str, vm: str = "alone") -> None:
    until("a failover", lambda: cluster.call("GET", f"/vms/{vm}")["placement"]["host"] != host, 180)


def test_a_vm_without_disks_fails_over_without_a_power_cut(cluster: Cluster, tmp_path: Path) -> None:
    with attached(cluster, "host2", Bmc(Machine(), tmp_path)) as machine:
        start(cluster, "diskless", "host2", restart="on-failure")
        (agent,) = pids(cluster, "host2")
        os.kill(agent, signal.SIGKILL)
        kill(*pids(cluster, "keeper of host2"))
        await_failover(cluster, "host2", "diskless")
        until("the event", lambda: "host.left_on" in events(cluster, "host2"))
        assert machine.resets == []
        cluster.ctl("vm", "delete", "diskless")
        dev_up(cluster.folder)


def test_a_guest_without_a_lease_gets_a_minute_and_then_force_off_although_the_bmc_reports_off(
    cluster: Cluster, tmp_path: Path
) -> None:
    with (
        attached(cluster, "host1", Bmc(Machine(), tmp_path)) as machine,
        lost_with_a_vm(cluster, "host1", machine, has_lease=False) as vmm,
    ):
        machine.reports_off = True
        await_failover(cluster, "host1")
        assert not is_alive(vmm), "the VM runs twice"
        assert machine.resets == ["ForceOff"]
        times_ms = events(cluster, "host1")
        assert times_ms["host.switching_off"] - times_ms["host.down"] >= 60_000


def test_power_on_is_repeated_and_sessions_are_closed(cluster: Cluster, tmp_path: Path) -> None:
    machine = Machine(on_refusals=[409, 400], has_basic=False)
    with attached(cluster, "host2", Bmc(machine, tmp_path)), lost_with_a_vm(cluster, "host2", machine):
        await_failover(cluster, "host2")
        until("the event", lambda: "host.switched_on" in events(cluster, "host2"))
        assert (machine.is_on, machine.resets) == (True, ["ForceOff", "On", "On", "On"])
        until("all sessions to be closed", lambda: not machine.sessions)


def test_a_host_that_somebody_switched_off_stays_off(cluster: Cluster, tmp_path: Path) -> None:
    with (
        attached(cluster, "host3", Bmc(Machine(), tmp_path)) as machine,
        lost_with_a_vm(cluster, "host3", machine) as vmm,
    ):
        kill(vmm)
        machine.is_on = False
        await_failover(cluster, "host3")
        cluster.host_of("alone")
        assert "host.left_off" in events(cluster, "host3")
        assert set(machine.resets) == {"ForceOff"}


def test_a_read_only_account_is_refused(cluster: Cluster, tmp_path: Path) -> None:
    bmc = Bmc(Machine(role="ReadOnly"), tmp_path)
    with serving(bmc), pytest.raises(ChildProcessError, match="role ReadOnly, which may not switch"):
        set_bmc(cluster, "host1", bmc)
    assert bmc.machine.resets == []


@pytest.mark.parametrize(("key", "is_tls12"), [("rsa:2048", False), ("rsa:2048", True), ("rsa:1024", False)])
def test_old_certificates_work_and_another_is_named(
    cluster: Cluster, tmp_path: Path, key: str, is_tls12: bool
) -> None:
    bmc, another = Bmc(Machine(), tmp_path, key, is_tls12), Bmc(Machine(), tmp_path, key)
    another.server_close()
    with attached(cluster, "host1", bmc), pytest.raises(ChildProcessError, match="failed the TLS handshake"):
        set_bmc(cluster, "host1", bmc, another.certificate)


def unusable_bmcs(cluster: Cluster) -> list[str]:
    """The values of the metric on all controllers."""
    client = cluster.folder / "client"
    curl = ("curl", "--silent", "--insecure", "--cert", client / "admin.pem", "--key", client / "admin.key")
    pages = run(*curl, *(f"https://{address}/metrics" for address in cluster.controllers))
    return [line.split()[-1] for line in pages.splitlines() if line.startswith("drover_unusable_bmcs")]


def test_a_changed_password_is_reported_after_one_retry(cluster: Cluster, tmp_path: Path) -> None:
    bmc = Bmc(Machine(), tmp_path)
    with (
        attached(cluster, "host1", bmc) as machine,
        attached(cluster, "host2", Bmc(Machine(), tmp_path)) as other,
    ):
        machine.password = "hobbes"
        # A new leader checks all BMCs at once, and retries a refused login after 65 s.
        cluster.call("POST", "/cluster/step-down")
        until("the event", lambda: "host.bmc_unusable" in events(cluster, "host1"))
        assert "rejected the user" in cluster.call("GET", "/hosts/host1")["bmc_check_problem"]["message"]
        assert unusable_bmcs(cluster) == ["1.0"]
        failed, other.role = machine.failed_logins, "ReadOnly"
        assert failed <= 4
        cluster.call("POST", "/cluster/step-down")
        until("the next round of checks", lambda: "host.bmc_unusable" in events(cluster, "host2"))
        assert machine.failed_logins == failed
        set_bmc(cluster, "host1", bmc)
        assert cluster.call("GET", "/hosts/host1")["bmc_check_problem"] is None
