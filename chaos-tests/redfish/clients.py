"""Programs that speak Redfish, as their users run them."""

import json
import sys
import tempfile
from pathlib import Path
from typing import Any

import equipment
from machine import run, skip
from service import ROOT, Service

PROGRAMS = Path(sys.executable).parent


def fence_redfish(service: Service, vm: str, action: str) -> str:
    files = equipment.fence_agents() or skip("firmware-guests", "apt does not have the package fence-agents")
    host, port = service.url.removeprefix("https://").split(":")
    options = {"ip": host, "ipport": port, "username": service.user, "password": service.password}
    options |= {"systems_uri": f"{ROOT}/Systems/{vm}", "action": action}
    environment = (f"PYTHONPATH={files}/usr/share/fence", f"REQUESTS_CA_BUNDLE={service.certificate}")
    # Pacemaker passes the options on the standard input.
    lines = "".join(f"{name}={value}\n" for name, value in options.items())
    return run("env", *environment, sys.executable, files / "usr/sbin/fence_redfish", stdin=lines)


def ansible(service: Service, *commands: dict[str, Any]) -> str:
    """Runs a playbook with one task of the module redfish_command for each command."""
    common = {"baseuri": service.url.removeprefix("https://"), "category": "Systems", "timeout": 120}
    common |= {"username": service.user, "password": service.password}
    module = "community.general.redfish_command"
    play = {"hosts": "localhost", "gather_facts": False, "module_defaults": {module: common}}
    with tempfile.TemporaryDirectory() as folder:
        playbook = Path(folder, "playbook.yml")
        playbook.write_text(json.dumps([play | {"tasks": [{module: command} for command in commands]}]))
        environment = (f"ANSIBLE_COLLECTIONS_PATH={equipment.ansible_collections()}", "LC_ALL=C.UTF-8")
        folders = (f"ANSIBLE_{name}={folder}" for name in ("HOME", "LOCAL_TEMP", "REMOTE_TEMP"))
        return run("env", *environment, *folders, PROGRAMS / "ansible-playbook", playbook, patience_s=600)
