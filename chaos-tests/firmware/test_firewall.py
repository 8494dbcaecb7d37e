"""A Linux guest keeps its allowed flows, and a forbidden port stays closed.

In each flow only the server sends, so a host that has the rules but not the connections drops it. The guest's
peer is the router of the hosts' LAN.
"""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from backup_cluster import await_shell, in_new_cluster
from guest_images import guest
from machine import TIED, until
from separate_hosts import ADDRESSES, ROUTER, separate_hosts, start_agent
from shell_guest import GUEST_PATIENCE_S, INTERVAL_S, QUICKLY, Shell
from vms import POLL_INTERVAL_S, Vm

KERNEL, INITRD = "kernel.bin", "network.initrd"
# See guests/shell.cfg.
CMDLINE = "console=ttyS0 quiet nowatchdog rcupdate.rcu_cpu_stall_suppress=1 cryptomgr.notests"
NETWORK = "front"
# Guest and router each send their file /tmp/say by TCP and by UDP from this port.
PORT = 5000
FORBIDDEN = 5001


def detached(*commands: str) -> str:
    return " ".join(f"setsid sh -c '{command}' </dev/null >/dev/null 2>&1 &" for command in commands)


SERVERS = "echo >/tmp/say; " + detached(
    f"nc -ll -p {PORT} -e tail -f /tmp/say",
    f"udp-stream serve 0.0.0.0 {PORT} /tmp/say",
    f"nc -ll -p {FORBIDDEN} -e echo open",
)


def clients(server: str) -> str:
    """A script that connects once by each protocol."""
    # At the end of its input, nc would close half of the connection.
    return detached(f"sleep 1d | nc {server} {PORT} >/tmp/tcp", f"udp-stream read {server} {PORT} >/tmp/udp")


@contextmanager
def connected(vm: Vm) -> Iterator[Path]:
    """Runs `ctl vm connect --tcp`, and yields the file with its output."""
    output = vm.cluster.folder / "connected"
    command = [*TIED, *vm.cluster.command("vm", "connect", "--tcp", vm.name, str(PORT))]
    with output.open("wb") as file, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file) as ctl:
        try:
            yield output
        finally:
            ctl.kill()


def check_flows(shell: Shell, word: str) -> None:
    """Sends a word through all four flows."""
    say = f"echo {word} >>/tmp/say"
    lacking = f"for flow in tcp udp; do grep -q {word} /tmp/$flow || echo $flow; done"
    shell.vm.on_hosts(say)
    shell.run(say)
    until(f"{word!r} in the forwarded flows", lambda: not shell.vm.on_hosts(lacking), interval_s=INTERVAL_S)
    until(f"{word!r} in the guest's own flows", lambda: not shell.run(lacking), interval_s=INTERVAL_S)


def knocks(vm: Vm) -> list[str]:
    return vm.on_hosts("cat /tmp/knocks").split()


def check_closed(vm: Vm) -> None:
    """Waits for a whole further attempt at the forbidden port. None may ever have succeeded."""
    before = len(knocks(vm))
    until("two attempts", lambda: len(knocks(vm)) >= before + 2, interval_s=INTERVAL_S)
    assert set(knocks(vm)) == {"closed"}


def kill(vm: Vm, *prefixes: str) -> None:
    processes = vm.dev_status()["processes"]
    pids = [str(process["pid"]) for process in processes if process["name"].startswith(prefixes)]
    assert len(pids) == len(prefixes), processes
    vm.on_hosts(f"kill -KILL {' '.join(pids)}")


def boot_on_gateway_host(vm: Vm) -> Shell:
    """The other host then sees no packet of the flows before the migration."""
    until(
        "the hosts to offer tunnels",
        lambda: all(ip in vm.ctl("host", "show", host) for host, ip in ADDRESSES.items()),
        interval_s=INTERVAL_S,
    )
    vm.ctl("network", "create", NETWORK, "--nat", f"--reachable={ROUTER}")
    gateway = until("a gateway host", lambda: vm.cluster.ctl("network", "show", NETWORK)["gateway_host"])
    (other,) = ADDRESSES.keys() - {gateway}
    rules = [f"--allow-{way}={protocol}/{PORT}" for way in ("in", "out") for protocol in ("tcp", "udp")]
    vm.ctl("firewall", "create", "web", "--vms=tier=web", "--allow-out=icmp", *rules)
    vm.ctl("host", "cordon", other)
    boot = (f"--image={KERNEL}", f"--initrd={INITRD}", f"--cmdline={CMDLINE}", "--no-cloud-init")
    vm.create(*boot, "--memory=128", f"--nic={NETWORK}", "--label=tier=web", "--restart=on-failure")
    vm.ctl("host", "uncordon", other)
    for protocol, port in (("", PORT), ("udp/", PORT), ("", FORBIDDEN)):
        vm.ctl("network", "forward", "add", NETWORK, f"{protocol}{port}", f"{vm.name}:{port}")
    return await_shell(vm)


def test_flows_continue_and_a_forbidden_port_stays_closed() -> None:
    with in_new_cluster(*(f"--image={name}={guest(name)}" for name in (KERNEL, INITRD)), hosts=2) as vm:
        separate_hosts(vm)
        vm.on_hosts(f"gzip -dc images/{INITRD} | (cd / && cpio -i bin/udp-stream); {SERVERS}")
        shell = boot_on_gateway_host(vm)
        first_boot, gateway = shell.wait_for_boot(), ADDRESSES[vm.host()]
        serve = f"{SERVERS} connect && ip route add default via $gateway"
        shell.run(serve)
        shell.run(clients(ROUTER))
        knock = f"while sleep 1; do nc -w 3 {gateway} {FORBIDDEN} || echo closed; done >/tmp/knocks"
        vm.on_hosts(f"{clients(gateway)} {detached(knock)}")
        check_flows(shell, "booted")
        check_closed(vm)
        shell.run(
            "read address gateway </tmp/lease; "
            f"nslookup -type=a {vm.name}.{NETWORK}.internal $gateway | grep -w ${{address%/*}}"
        )

        with connected(vm) as received:
            until("the connection of ctl", lambda: "booted" in received.read_text())
            vm.migrate(*QUICKLY)
            check_flows(shell, "migrated")
            until("the word in the connection of ctl", lambda: "migrated" in received.read_text())
        check_closed(vm)

        host = vm.host()
        kill(vm, host)
        vm.on_hosts(f"mv {host}/daemon.log {host}/first.log")
        start_agent(vm, host)
        until("the agent", lambda: vm.on_hosts(f"grep registered {host}/daemon.log"), interval_s=INTERVAL_S)
        check_closed(vm)
        check_flows(shell, "restarted")
        assert "connections were not copied" not in vm.on_hosts(f"cat {host}/*.log")

        kill(vm, host, f"keeper of {host}", f"{vm.name} on {host} ")
        until(
            "the failover",
            lambda: vm.show()["state"] == "running" and vm.host() != host,
            GUEST_PATIENCE_S,
            POLL_INTERVAL_S,
        )
        await_shell(vm).wait_for_boot(after=first_boot)
        shell.run(serve)
        check_closed(vm)

        # This shows that only the policy has kept the port closed.
        vm.ctl("firewall", "set", "web", f"--allow-in=tcp/{FORBIDDEN}")
        until("the port to open", lambda: "open" in knocks(vm), interval_s=INTERVAL_S)

        # The host deletes the connections of a run that has ended. Only the firewall uses zones.
        entries = f"nsenter -n{vm.host()}/net cat /proc/net/nf_conntrack | grep 'zone=[1-9]' || true"
        assert vm.on_hosts(entries)
        # Clients keep trying while the host removes the rules. Their entries would expire after 120 s.
        vm.on_hosts(detached(f"while sleep 0.2; do nc -w 2 {gateway} {FORBIDDEN} & done"))
        vm.ctl("vm", "stop", vm.name)
        try:
            until("the end of the connections", lambda: not vm.on_hosts(entries), 60, INTERVAL_S)
        finally:
            print(vm.on_hosts(entries))
