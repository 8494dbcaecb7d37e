#!/usr/bin/env python3
"""Drains a host through REST and waits until it is safe to reboot. Exits with 0 only then.

The environment variable TOKEN holds a token with the role operator.
"""

import argparse
import json
import os
import ssl
import sys
import time
import urllib.request
import uuid
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any
from urllib.error import HTTPError
from urllib.parse import quote

# Enough to outlast the election of a leader.
ATTEMPTS = 30


class DroverError(Exception):
    """The cluster refused a request, or could not carry it out."""


@dataclass
class Drover:
    """The REST interface of any controller."""

    url: str
    token: str
    tls: ssl.SSLContext

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Sends a request, again while the cluster is busy, and returns the JSON of the answer."""
        headers = {
            "Authorization": f"Bearer {self.token}",
            "Content-Type": "application/json",
            # All attempts have the same key, so the change is made once.
            "Idempotency-Key": str(uuid.uuid4()),
        }
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}/api/v1{path}", data, headers, method=method)
        for _ in range(ATTEMPTS):
            try:
                with urllib.request.urlopen(request, context=self.tls, timeout=90) as answer:
                    return json.load(answer)
            except HTTPError as refusal:
                message = json.load(refusal)["error"]["message"]
                if refusal.code not in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE):
                    break
                time.sleep(int(refusal.headers.get("Retry-After", 1)))
        raise DroverError(message)


def drain(drover: Drover, host: str, reason: str) -> None:
    """Returns when the host is empty. The cluster goes on draining if this program ends before."""
    path = f"/hosts/{quote(host, safe='')}"
    # "wait": a VM that cannot move is tried again until the drain's deadline.
    drover.call("POST", f"{path}/drain", {"reason": reason, "on_stuck": "wait"})
    while (state := drover.call("GET", path)["drain"]) and state["phase"] == "moving":
        time.sleep(1)
    if not state or state["phase"] != "empty":
        why = state["reason"]["message"] if state and state["reason"] else "somebody ended the drain"
        raise DroverError(why)
    for moved in state["vms"]:
        if moved["to"]:
            print(f"{moved['vm']} is on {moved['to']}")


def main() -> None:
    """Reads the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url", help="a controller, such as https://c1:7443")
    parser.add_argument("host")
    parser.add_argument("--cacert", help="the controller's certificate, if it is self-signed")
    parser.add_argument("--reason", default="maintenance", help="others see it on the host")
    args = parser.parse_args()
    if "TOKEN" not in os.environ:
        parser.error("TOKEN is not set; `ctl token create` makes one")
    try:
        tls = ssl.create_default_context(cafile=args.cacert)
        drain(Drover(args.url.rstrip("/"), os.environ["TOKEN"], tls), args.host, args.reason)
    except (DroverError, OSError) as error:
        sys.exit(f"do not reboot {args.host}: {error}")
    print(f"{args.host} is safe to reboot")


if __name__ == "__main__":
    main()
