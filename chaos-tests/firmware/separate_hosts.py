"""Gives each of two emulated hosts a network namespace, and thus its own rules and connection table.

The emulated machine's first namespace becomes their LAN and its router. Daemons still know each other by
ports of 127.0.0.1, so those are translated.
"""

import json
import shlex
from typing import Any

from shell_guest import EMULATED_CTL
from vms import Vm

ROUTER = "192.168.98.1"
# The address at which the emulated machine reaches 127.0.0.1 of the real one.
OUTSIDE = "10.0.2.2"
ADDRESSES = {"host1": "192.168.98.11", "host2": "192.168.98.12"}


def ports_of(configs: dict[str, Any]) -> dict[int, str]:
    """The ports of these hosts' agents and keepers, each with its host's address."""
    return {
        int(port): ADDRESSES[host]
        for host, config in configs.items()
        for port in (config["listen"].split(":")[1], config["witness_port"])
    }


def translation(hook: str, destination: str, ports: dict[int, str], masqueraded: str) -> str:
    """A command that redirects these ports of `destination` to their addresses."""
    rules = "".join(f"ip daddr {destination} tcp dport {port} dnat to {to}; " for port, to in ports.items())
    return f"""nft 'table ip lan {{
        chain ports {{ type nat hook {hook} priority -110; {rules}}}
        chain sources {{ type nat hook postrouting priority 110; {masqueraded} masquerade; }}
    }}'"""


def lan_script(configs: dict[str, Any], witness_ports: list[int]) -> str:
    script = f"""set -e
        ip link add name lan type bridge
        ip addr add {ROUTER}/24 dev lan
        ip link set lan up
        echo 1 >/proc/sys/net/ipv4/ip_forward
        {translation("prerouting", "10.0.2.15", ports_of(configs), f"ip saddr {ROUTER}/24 oifname eth0")}
        """
    for host, address in ADDRESSES.items():
        config = configs[host] | {"migration_ip": address, "networks": {"vxlan": {"address": address}}}
        others = ports_of({name: other for name, other in configs.items() if name != host})
        others |= dict.fromkeys(witness_ports, OUTSIDE)
        inside = f"""ip link set lo up
            ip addr add {address}/24 dev veth0
            ip link set veth0 up
            ip route add default via {ROUTER}
            echo 1 >/proc/sys/net/ipv4/conf/veth0/route_localnet
            {translation("output", "127.0.0.1", others, "ip saddr 127.0.0.1 oifname veth0")}
            """
        script += f"""echo {shlex.quote(json.dumps(config))} >{host}/config.json
            touch {host}/net
            unshare -n mount --bind /proc/self/ns/net {host}/net
            nsenter -n{host}/net sh -ec "ip link add name {host} type veth; ip link set {host} netns $$"
            ip link set {host} master lan
            ip link set {host} up
            nsenter -n{host}/net sh -ec {shlex.quote(inside)}
            """
    return script


def start_agent(vm: Vm, host: str) -> None:
    agent = '/bin/drover-agent --config "$PWD/config.json"'
    vm.on_hosts(f"cd {host}; setsid nsenter -nnet {agent} </dev/null >>daemon.log 2>&1 &")


def separate_hosts(vm: Vm) -> None:
    """Restarts the agents, which then offer VXLAN networks instead of their shared bridge."""
    configs = {host: json.loads((vm.cluster.folder / host / "config.json").read_text()) for host in ADDRESSES}
    vm.ctl("network", "delete", "nat0")
    vm.on_hosts(f'{EMULATED_CTL} dev hosts --state-dir "$PWD" down')
    plan = json.loads((vm.cluster.folder / "dev.json").read_text())
    vm.on_hosts(lan_script(configs, plan["controller_witness_ports"]))
    for host in ADDRESSES:
        start_agent(vm, host)
