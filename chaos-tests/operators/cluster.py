"""Clusters of real processes: that of `ctl dev up`, and a controller alone."""

import json
import os
import shutil
import subprocess
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

import requests

from machine import CONTAINED, PATIENCE_S, PORTS, TARGET, daemon, require_pid_namespaces, run, until

CTL = Path(os.environ.get("DROVER_CTL", TARGET / "chaos-bin/ctl")).absolute()
USER = "ada"
PASSWORD = "correct horse battery"
# A guest that takes little of the machine.
PROBE = {"kernel": "probe", "memory_mib": 32, "cmdline": "own=4M rate=200 hz=100", "restart": "never"}

# Ends the cluster when it reads a line, or when the tests were killed and their end of the pipe is closed.
# A `ctl dev up` may go on for a while then.
GUARD = """if read -r _; then "$0" dev down --purge --state-dir "$1/dev"
else for _ in $(seq 60); do "$0" dev down --purge --state-dir "$1/dev"; sleep 2; done; fi; rm -rf -- "$1" """


class Cluster:
    """A running cluster with the administrator USER. Its folder is laid out as by `ctl dev up`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        leader = until("a leader", lambda: self.ctl("cluster", "status")["leader"])
        config = json.loads((folder / leader / "config.json").read_text())
        self.controllers: list[str] = [member["addr"] for member in config["members"]]
        self.url = f"https://{config['api_listen']}"
        self.certificate = str(folder / leader / "data/api/cert.pem")
        # A new cluster agrees on what its members can do some moments after it has a leader.
        create = ("user", "create", USER, "--role", "admin", "--password-file", "-")
        until("the first user", lambda: self.has_user() or self.ctl(*create, stdin=PASSWORD))

    def has_user(self) -> bool:
        return any(user["name"] == USER for user in self.ctl("user", "list"))

    @cached_property
    def token(self) -> str:
        """A token of USER."""
        return str(self.ctl("token", "create", "tests", "--user", USER)["text"])

    def command(self, *words: str | Path) -> list[str | Path]:
        """The command line of `ctl` for this cluster."""
        return [CTL, "--context", self.folder / "client.json", *words]

    def ctl(self, *words: str, stdin: str = "") -> Any:
        """What `ctl -o json` prints."""
        return json.loads(run(*self.command("-o", "json", *words), stdin=stdin))

    def call(self, method: str, path: str, body: Any = None) -> Any:
        """The answer to a request that must succeed. It waits out an election."""
        headers = {"Authorization": f"Bearer {self.token}", "Idempotency-Key": str(uuid.uuid4())}

        def send() -> tuple[requests.Response] | None:
            url = f"{self.url}/api/v1{path}"
            answer = requests.request(
                method, url, json=body, headers=headers, verify=self.certificate, timeout=PATIENCE_S
            )
            return None if answer.status_code == 503 else (answer,)

        (answer,) = until(f"an answer to {method} {path}", send)
        assert answer.ok, f"{method} {path}: {answer.text}"
        return answer.json()

    def host_of(self, vm: str) -> str:
        """Where the VM runs, once it does."""
        until(f"{vm} to run", lambda: self.call("GET", f"/vms/{vm}")["state"] == "running")
        return str(self.call("GET", f"/vms/{vm}")["placement"]["host"])


def issue(folder: Path, role: str, name: str) -> dict[str, str]:
    """A certificate of the cluster in `folder`, as configurations name it under `tls`."""
    out = folder / name
    run(CTL, "ca", "issue", folder / "pki", "--role", role, "--name", name, "--out", out)
    return {"ca": f"{out}/ca.pem", "cert": f"{out}/{name}.pem", "key": f"{out}/{name}.key"}


def dev_up(folder: Path, *options: str) -> None:
    """Starts the processes of a development cluster that do not run."""
    run(CTL, "dev", "up", "--state-dir", folder, "--no-linux", "--timeout=5m", *options, patience_s=600)


@contextmanager
def development_cluster(*options: str) -> Iterator[Cluster]:
    """Three controllers and three hosts. `options` are for `ctl dev up`."""
    parent = tempfile.mkdtemp(prefix="drover-")
    folder = Path(parent, "dev")
    # In a session of its own, where no signal to the tests reaches it.
    guard = subprocess.Popen(
        ["sh", "-c", GUARD, CTL, parent],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        dev_up(folder, "--image", f"probe={TARGET}/guest/probe", *options)
        yield Cluster(folder)
    finally:
        guard.communicate(b"\n")


def controller_configs(folder: Path, count: int) -> list[dict[str, Any]]:
    """Creates a cluster's CA and the context of `ctl`, and returns the configurations of its controllers."""
    run(CTL, "ca", "create", folder / "pki", "--cluster", "single")
    members: list[dict[str, Any]] = [
        {"id": number, "name": f"c{number}", "addr": f"127.0.0.1:{next(PORTS)}"}
        for number in range(1, count + 1)
    ]
    addresses = [member["addr"] for member in members]
    context = {"cluster_id": "single", "controllers": addresses, "tls": issue(folder, "user", "admin")}
    (folder / "client.json").write_text(json.dumps(context))
    return [
        {
            "cluster_id": "single",
            "id": member["id"],
            "name": member["name"],
            "data_dir": "data",
            "listen": member["addr"],
            "advertise": member["addr"],
            "api_listen": f"127.0.0.1:{next(PORTS)}",
            "trusted_proxies": ["127.0.0.1"],
            "members": members,
            "tls": issue(folder, "controller", member["name"]),
        }
        for member in members
    ]


@contextmanager
def single_controller(folder: Path, oidc: dict[str, Any] | None = None, **settings: Any) -> Iterator[Cluster]:
    """A cluster without hosts. `oidc`, without `url`, and `settings` are keys of its configuration."""
    (config,) = controller_configs(folder, 1)
    if oidc:
        config["oidc"] = oidc | {"url": f"https://{config['api_listen']}"}
    (folder / "c1/config.json").write_text(json.dumps(config | settings))
    with daemon(CTL.with_name("drover-controller"), "--config", folder / "c1/config.json"):
        yield Cluster(folder)


def create_pools(cluster: Cluster, *names: str) -> dict[str, str]:
    """Creates shared pools for the cluster of `single_controller`, and returns their folders."""
    folders = {name: cluster.folder / f"pool-{name}" for name in names}
    for name, folder in folders.items():
        folder.mkdir()
        (folder / ".drover-pool").write_text(json.dumps({"cluster_id": "single", "pool": name}))
    return {name: str(folder) for name, folder in folders.items()}


def agent_config(cluster: Cluster, name: str, **settings: Any) -> Path:
    """Writes the configuration of a host for the cluster of `single_controller`."""
    address = f"127.0.0.1:{next(PORTS)}"
    config = {
        "cluster_id": "single",
        "name": name,
        "data_dir": "data",
        "listen": address,
        "advertise": address,
        "witness_port": next(PORTS),
        "migration_ip": "127.0.0.1",
        "controllers": cluster.controllers,
        "vmm": str(CTL.with_name("drover-vmm")),
        "tls": issue(cluster.folder, "host", name),
        "memory_mib": 1024,
        **settings,
    }
    file = cluster.folder / name / "config.json"
    file.write_text(json.dumps(config))
    return file


@contextmanager
def hosts_without_kvm(cluster: Cluster, count: int = 3, **settings: Any) -> Iterator[dict[str, ExitStack]]:
    """Adds hosts with the probe and a pool to the cluster of `single_controller`. They run no guest.

    Closing a host's stack kills all its processes.
    """
    require_pid_namespaces()
    images, pools = cluster.folder / "images", create_pools(cluster, "default")
    images.mkdir()
    shutil.copy(TARGET / "guest/probe", images)
    names = [f"host{number + 1}" for number in range(count)]
    with ExitStack() as agents:
        hosts = {name: agents.enter_context(ExitStack()) for name in names}
        for name, host in hosts.items():
            file = agent_config(cluster, name, images_dir=str(images), pools=pools, **settings)
            agent = ("env", "DROVER_WITHOUT_KVM=1", CTL.with_name("drover-agent"), "--config", file)
            host.enter_context(daemon(*CONTAINED, *agent))

        def offering() -> list[str]:
            listed = cluster.ctl("host", "list")
            return sorted(host["name"] for host in listed if host["state"] == "up" and host["images"])

        until("all hosts to offer the probe", lambda: offering() == names)
        yield hosts
