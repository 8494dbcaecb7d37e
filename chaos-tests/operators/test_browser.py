"""Starts clusters for the browser tests in web/tests/cluster."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from cluster import PASSWORD, USER, Cluster, single_controller
from machine import PORTS, ROOT, TIED, run, skip

OLDEST_NODE = (20, 19)


@pytest.fixture(scope="module", autouse=True)
def browser() -> None:
    if not (shutil.which("node") and shutil.which("npm")):
        skip("new-node", "Node.js with npm is not installed")
    version = run("node", "--version").strip()
    if tuple(map(int, version.removeprefix("v").split(".")[:2])) < OLDEST_NODE:
        skip("new-node", f"Node.js {version} is too old for the browser tests")
    if not shutil.which(os.environ.get("CHROMIUM", "chromium")):
        skip("chromium", "chromium is not installed")


def playwright(cluster: Cluster, *files: str, **variables: str) -> None:
    variables |= {"DROVER_URL": cluster.url, "DROVER_USER": USER, "DROVER_PASSWORD": PASSWORD}
    words = [*TIED, "node_modules/.bin/playwright", "test", "--project=cluster"]
    words += [f"--output=test-results/{files[0]}", *(f"{file}.spec.ts" for file in files)]
    subprocess.run(words, cwd=ROOT / "web", env=os.environ | variables, check=True)


def test_single_sign_on(tmp_path: Path) -> None:
    # Another site than the controller's, as in real life: browsers treat cookies differently then.
    issuer, secret = f"http://127.0.0.2:{next(PORTS)}", "known to provider and controller"
    secret_file = tmp_path / "secret"
    secret_file.touch(0o600)
    secret_file.write_text(f"{secret}\n")
    oidc = {
        "issuer": issuer,
        "client_id": "drover",
        "client_secret_file": str(secret_file),
        "roles": {"web": [{"role": "operator", "vms": "team=web"}], "staff": [{"role": "viewer"}]},
    }
    with single_controller(tmp_path, oidc) as cluster:
        playwright(cluster, "single-sign-on", DROVER_ISSUER=issuer, DROVER_CLIENT_SECRET=secret)


@pytest.mark.usefixtures("kvm")
def test_guests(cluster: Cluster) -> None:
    playwright(cluster, "guests")


def test_log_in_and_access(cluster: Cluster) -> None:
    playwright(cluster, "log-in", "access")
