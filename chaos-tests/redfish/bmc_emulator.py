"""A BMC with the faults that Ironic, sushy and OpenBMC report of real ones."""

import base64
import json
import ssl
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from machine import run

SYSTEM = "/redfish/v1/Systems/1"
# As in iDRAC 8.
SESSIONS = "/redfish/v1/Sessions"
ACCOUNTS = "/redfish/v1/AccountService/Accounts"


@dataclass
class Machine:
    """What a BMC does, and what it has received."""

    is_on: bool = True
    cut_power: Callable[[], None] = lambda: None
    password: str = "calvin"
    role: str = "Operator"
    # OpenBMC after its own restart.
    reports_off: bool = False
    # iDRAC and iLO shortly after a power-off: the statuses of the next answers to `On`.
    on_refusals: list[int] = field(default_factory=list)
    has_basic: bool = True
    resets: list[str] = field(default_factory=list)
    sessions: set[str] = field(default_factory=set)
    failed_logins: int = 0


class Bmc(ThreadingHTTPServer):
    """Serves HTTPS with a certificate of X.509 version 1, as old BMCs have."""

    def __init__(self, machine: Machine, folder: Path, key: str = "rsa:2048", is_tls12: bool = False) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.machine = machine
        self.url = f"https://127.0.0.1:{self.server_port}"
        name = uuid.uuid4().hex
        self.certificate, secret = folder / f"{name}.pem", folder / f"{name}.key"
        request = run("openssl", "req", "-newkey", key, "-nodes", "-subj", "/CN=bmc", "-keyout", secret)
        run("openssl", "x509", "-req", "-signkey", secret, "-out", self.certificate, stdin=request)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.set_ciphers("DEFAULT:@SECLEVEL=0")
        tls.load_cert_chain(self.certificate, secret)
        if is_tls12:
            tls.maximum_version = ssl.TLSVersion.TLSv1_2
        self.socket = tls.wrap_socket(self.socket, server_side=True)


class Handler(BaseHTTPRequestHandler):
    server: Bmc

    def answer(self, status: int, body: Any = None, headers: dict[str, str] | None = None) -> None:
        content = json.dumps(body).encode() if body else b""
        self.send_response(status)
        for name, value in ({"Content-Length": str(len(content))} | (headers or {})).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    def refuse(self, status: int, text: str) -> None:
        self.answer(status, {"error": {"@Message.ExtendedInfo": [{"Message": text}]}})

    def is_admitted(self) -> bool:
        machine = self.server.machine
        basic = f"Basic {base64.b64encode(f'root:{machine.password}'.encode()).decode()}"
        if self.headers["Host"] != self.server.url.removeprefix("https://"):
            self.refuse(400, "The Host header lacks the port.")
        elif self.headers["X-Auth-Token"] in machine.sessions or (
            machine.has_basic and self.headers["Authorization"] == basic
        ):
            return True
        else:
            machine.failed_logins += machine.has_basic
            self.refuse(401, "No valid session.")
        return False

    def do_GET(self) -> None:
        machine = self.server.machine
        if self.path == "/redfish/v1/":
            self.answer(200, {"Links": {"Sessions": {"@odata.id": SESSIONS}}})
            return
        if not self.is_admitted():
            return
        power = "On" if machine.is_on and not machine.reports_off else "Off"
        privileges = ["Login"] + ["ConfigureComponents"] * (machine.role != "ReadOnly")
        resources = {
            "/redfish/v1/Systems/?all": {"Members": [{"@odata.id": SYSTEM}]},
            SYSTEM: {
                "PowerState": power,
                "Actions": {"#ComputerSystem.Reset": {"target": f"{SYSTEM}/Reset"}},
            },
            ACCOUNTS: {"Members": [{"@odata.id": f"{ACCOUNTS}/{number}"} for number in (1, 2)]},
            f"{ACCOUNTS}/2": {"UserName": "root", "RoleId": machine.role},
            f"/redfish/v1/AccountService/Roles/{machine.role}": {"AssignedPrivileges": privileges},
        }
        if self.path == "/redfish/v1/Systems":
            self.answer(308, headers={"Location": "Systems/?all"})
        else:
            self.answer(200 if self.path in resources else 403, resources.get(self.path))

    def do_POST(self) -> None:
        machine = self.server.machine
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path != SESSIONS:
            if self.is_admitted():
                self.reset(body["ResetType"])
        elif body == {"UserName": "root", "Password": machine.password}:
            token = uuid.uuid4().hex
            machine.sessions.add(token)
            self.answer(201, headers={"X-Auth-Token": token, "Location": f"{SESSIONS}/{token}"})
        else:
            machine.failed_logins += 1
            self.refuse(401, "Invalid credentials.")

    def do_DELETE(self) -> None:
        if self.is_admitted():
            self.server.machine.sessions.remove(self.path.rpartition("/")[2])
            self.answer(204)

    def reset(self, kind: str) -> None:
        machine = self.server.machine
        machine.resets.append(kind)
        if kind == "On" and machine.on_refusals:
            self.refuse(machine.on_refusals.pop(0), "The operation is not possible in this state.")
        elif machine.is_on == (kind == "On"):
            self.refuse(409, "The server is already in this state.")
        else:
            machine.cut_power()
            machine.is_on = kind == "On"
            self.answer(204)

    def log_message(self, *_: Any, **__: Any) -> None:
        """A controller polls twice a second."""
