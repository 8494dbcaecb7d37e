"""deploy/examples/drain.py, as docs/reference/rest.md shows it."""

import sys

import pytest

from cluster import USER, Cluster
from machine import ROOT, run


def drain(cluster: Cluster, host: str, token: str) -> str:
    example = ("env", f"TOKEN={token}", sys.executable, ROOT / "deploy/examples/drain.py")
    return run(*example, cluster.url, host, "--cacert", cluster.certificate, "--reason", "new disks")


def token_of(cluster: Cluster, role: str) -> str:
    return str(cluster.ctl("token", "create", role, "--user", USER, "--role", role)["text"])


def test_it_ends_when_the_vm_has_left_the_host(cluster: Cluster, vm: str) -> None:
    source = cluster.host_of(vm)
    said = drain(cluster, source, token_of(cluster, "operator"))
    target = cluster.host_of(vm)
    assert target != source
    assert said == f"{vm} is on {target}\n{source} is safe to reboot\n"
    assert cluster.call("GET", f"/hosts/{source}")["cordon"]["reason"] == "new disks"


def test_it_fails_with_the_reason_of_a_refusal(cluster: Cluster) -> None:
    with pytest.raises(ChildProcessError, match=r"do not reboot host1: .*operator"):
        drain(cluster, "host1", token_of(cluster, "viewer"))
