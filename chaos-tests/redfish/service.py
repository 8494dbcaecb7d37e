"""The Redfish service of a development cluster."""

import json
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import requests

from cluster import CTL, PASSWORD, PROBE, USER, Cluster
from machine import PATIENCE_S, daemon, run, until
from media_server import SIZE_MAX_MIB, MediaServer

ROOT = "/redfish/v1"


@dataclass(frozen=True)
class Service:
    """One controller's service, as one user calls it. Paths are absolute, or relative to the service root."""

    cluster: Cluster
    url: str
    certificate: str
    user: str = USER
    password: str = PASSWORD

    def send(self, method: str, path: str, body: Any = None, **options: Any) -> requests.Response:
        path = path if path.startswith("/") else f"{ROOT}/{path}"
        options.setdefault("auth", (self.user, self.password))
        options.setdefault("timeout", PATIENCE_S)
        return requests.request(method, self.url + path, json=body, verify=self.certificate, **options)

    def call(self, method: str, path: str, body: Any = None) -> requests.Response:
        answer = self.send(method, path, body)
        assert answer.ok, f"{method} {path}: {answer.text}"
        return answer

    def get(self, path: str) -> Any:
        return self.call("GET", path).json()

    def members(self, path: str) -> list[str]:
        """The ids in a collection."""
        return [member["@odata.id"].rpartition("/")[2] for member in self.get(path)["Members"]]

    def power(self, vm: str) -> str:
        return str(self.get(f"Systems/{vm}")["PowerState"])

    def reset(self, vm: str, kind: str) -> None:
        self.call("POST", f"Systems/{vm}/Actions/ComputerSystem.Reset", {"ResetType": kind})

    def begin(self, system: str, action: str, **parameters: Any) -> str:
        """The task of an OEM action."""
        answer = self.call("POST", f"Systems/{system}/Actions/Oem/DroverComputerSystem.{action}", parameters)
        assert (answer.status_code, answer.headers["Location"]) == (202, answer.json()["TaskMonitor"])
        return str(answer.json()["@odata.id"])

    def ended(self, task: str) -> Any:
        """The task, once it has ended."""
        until(f"the end of {task}", lambda: self.get(task)["TaskState"] != "Running")
        return self.get(task)

    def limited_to(self, role: str) -> "Service":
        """The service for a token of the administrator with only this role, written as for `ctl`."""
        token = self.cluster.ctl("token", "create", "redfish", "--user", USER, "--role", role)["text"]
        limited = replace(self, password=token)
        until("the controller to know the token", lambda: limited.send("GET", "Managers").ok)
        return limited


def start_probe(cluster: Cluster, name: str, label: str) -> None:
    """Starts a VM without a lease and waits until it has filled its memory, a copy of 24 s at 1 MiB/s."""
    guest = PROBE | {"memory_mib": 64, "cmdline": "own=24M rate=100 hz=100"}
    cluster.call("POST", "/vms", {"name": name, "start": True, "labels": [label], **guest})
    cluster.host_of(name)
    until(
        "the guest's first report",
        lambda: "probe t=" in run(*cluster.command("vm", "console", name, "--no-follow")),
    )


def pids(cluster: Cluster, name: str) -> list[int]:
    """The processes of a controller, an agent, a keeper ("keeper of HOST") or a VM."""
    processes = cluster.ctl("dev", "status", "--state-dir", str(cluster.folder))["processes"]
    return [each["pid"] for each in processes if each["name"].split(" on ")[0] == name and each["pid"]]


def is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def kill(pid: int) -> None:
    if is_alive(pid):
        os.kill(pid, signal.SIGKILL)
    until(f"the end of process {pid}", lambda: not is_alive(pid))


@contextmanager
def service_with_media(cluster: Cluster, media: MediaServer) -> Iterator[Service]:
    """Restarts a follower with the permission to download from `media`."""
    name = "c2" if cluster.ctl("cluster", "status")["leader"] == "c1" else "c1"
    kill(*pids(cluster, name))
    config = json.loads((cluster.folder / name / "config.json").read_text())
    config["media"] = {"url_prefixes": [media.allowed], "size_max_mib": SIZE_MAX_MIB}
    file = cluster.folder / name / "media.json"
    file.write_text(json.dumps(config))
    certificate = str(cluster.folder / name / "data/api/cert.pem")
    service = Service(cluster, f"https://{config['api_listen']}", certificate)
    with daemon(CTL.with_name("drover-controller"), "--config", file):
        until("the controller to answer", lambda: service.send("GET", "SessionService/Sessions").ok)
        yield service
