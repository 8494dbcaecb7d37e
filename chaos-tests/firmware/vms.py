"""The VM of one test: its commands, the evidence of a failure, and its removal."""

import os
import re
import subprocess
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from cluster import CTL, Cluster, dev_up
from machine import TARGET, TIED, run, until
from screen import Screen, read_file

# Ends a boot or a migration that hangs. In an emulated host each takes minutes.
SLOW_PATIENCE_S = 3600
# Polling takes time from an emulated host.
POLL_INTERVAL_S = 5
LOGS = TARGET / "xtask/logs"
# The end of the serial console that a failed test prints.
CONSOLE_CHARS_MAX = 4000
ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;=?]*[A-Za-z]|\x1b.")


class Vm:
    """A VM, which need not exist yet. The names of its volumes begin with its own."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name

    def ctl(self, *words: str | Path) -> str:
        """The output of a command of `ctl` that must succeed."""
        return run(*self.cluster.command(*words), patience_s=SLOW_PATIENCE_S)

    def create(self, *options: str) -> None:
        """Creates the VM and waits until it runs. Without a restart policy, a test sees its failure."""
        if not any(option.startswith("--restart") for option in options):
            options = (*options, "--restart=never")
        self.ctl("vm", "create", self.name, *options, "--start", "--wait", "--timeout=5m")

    def show(self) -> Any:
        return self.cluster.ctl("vm", "show", self.name)

    def host(self) -> str:
        return str(self.show()["placement"]["host"])

    def console(self) -> str:
        """The output on the serial port, without escape sequences."""
        # `run` decodes strictly, and firmware prints bytes that are not UTF-8.
        words = self.cluster.command("vm", "console", self.name, "--no-follow")
        ended = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, timeout=SLOW_PATIENCE_S)
        if ended.returncode:
            raise ChildProcessError(ended.stderr.decode(errors="replace"))
        return ESCAPE_SEQUENCE.sub("", ended.stdout.decode(errors="replace"))

    def wait_for_console(self, pattern: str, patience_s: int = SLOW_PATIENCE_S) -> re.Match[str]:
        """The first match of `pattern` on the serial console. Fails at once if the VM has ended."""

        def look() -> re.Match[str] | None:
            view = self.show()
            assert view["wanted_running"], f"the VM has stopped: {view['reason']}"
            return re.search(pattern, self.console())

        return until(f"{pattern!r} on the serial console", look, patience_s, POLL_INTERVAL_S)

    def screenshot(self) -> Path:
        """The file that `ctl vm screenshot` has written."""
        LOGS.mkdir(parents=True, exist_ok=True)
        file = LOGS / f"firmware-{self.name.rpartition('-')[0]}.png"
        file.unlink(missing_ok=True)
        self.ctl("vm", "screenshot", self.name, file)
        return file

    @contextmanager
    def screen(self) -> Iterator[Screen]:
        """A VNC session through `ctl vm screen`."""
        words = [*TIED, *self.cluster.command("vm", "screen", self.name, "--listen=127.0.0.1:0")]
        with subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as server:
            try:
                assert server.stdout
                line = server.stdout.readline()
                address = re.search(r"127\.0\.0\.1:(\d+)", line)
                assert address, f"`ctl vm screen` printed no address: {line!r}"
                yield Screen(int(address[1]))
            finally:
                server.kill()

    def migrate(self, *options: str) -> None:
        """Migrates the VM to another host. `options` are for `ctl migrate`."""
        source = self.host()
        self.ctl("migrate", self.name, f"--deadline={SLOW_PATIENCE_S}s", *options)
        assert self.host() != source

    def dev_status(self) -> Any:
        return self.cluster.ctl("dev", "status", "--state-dir", str(self.cluster.folder))

    def on_hosts(self, script: str) -> str:
        """The output of a shell script that runs in the cluster's folder on the hosts' machine."""
        if self.dev_status()["emulated"]:
            return run(CTL, "dev", "exec", "--state-dir", self.cluster.folder, "sh", "-c", script)
        return run("sh", "-c", script, cwd=self.cluster.folder)

    @contextmanager
    def host_lost(self) -> Iterator[str]:
        """Kills the VMM, its agent and its keeper, and yields the host. Restarts the agent at the end."""
        host = self.host()
        pids = [
            str(process["pid"])
            for process in self.dev_status()["processes"]
            if process["name"] in (host, f"keeper of {host}")
            or process["name"].startswith(f"{self.name} on {host} ")
        ]
        assert len(pids) == 3
        self.on_hosts(f"kill -KILL {' '.join(pids)}")
        try:
            yield host
        finally:
            dev_up(self.cluster.folder)

    def print_evidence(self) -> None:
        def screen() -> str:
            file = self.screenshot()
            return f"{file}\n{read_file(file)}"

        logs = f"for log in host*/daemon.log host*/data/vms/{self.name}/*/vmm.log"
        sources: dict[str, Callable[[], str]] = {
            "VM": lambda: self.ctl("vm", "show", self.name),
            "serial console": lambda: self.console()[-CONSOLE_CHARS_MAX:],
            "screen": screen,
            "logs": lambda: self.on_hosts(f'{logs}; do echo "== $log"; tail -n 25 "$log" || :; done'),
        }
        for title, source in sources.items():
            try:
                print(f"=== {title}\n{source()}")
            except (OSError, subprocess.TimeoutExpired) as error:
                print(f"=== {title} is not available: {error}")

    def remove(self) -> None:
        for snapshot in self.cluster.ctl("vm", "snapshot", "list"):
            if snapshot["vm"].startswith(self.name):
                self.ctl("vm", "snapshot", "delete", snapshot["vm"], snapshot["id"])
        for kind in ("vm", "volume"):
            for item in self.cluster.ctl(kind, "list"):
                if item["name"].startswith(self.name):
                    self.ctl(kind, "delete", item["name"])


@contextmanager
def new_vm(cluster: Cluster, prefix: str) -> Iterator[Vm]:
    """A VM with an unused name, for the caller to create. It is removed at the end."""
    vm = Vm(cluster, f"{prefix}-{uuid.uuid4().hex[:6]}")
    try:
        yield vm
    except BaseException:
        vm.print_evidence()
        if not os.environ.get("DROVER_KEEP"):
            vm.remove()
        raise
    vm.remove()
