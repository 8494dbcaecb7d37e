"""Runs the browser tests in controller/web/tests/cluster."""

import os
import shutil
import subprocess

from cluster import PASSWORD, USER, Cluster
from machine import ROOT, TIED, run, skip

OLDEST_NODE = (20, 19)


def require_browser() -> None:
    """Skips the test if Playwright cannot run here."""
    if not (shutil.which("node") and shutil.which("npm")):
        skip("new-node", "Node.js with npm is not installed")
    version = run("node", "--version").strip()
    if tuple(map(int, version.removeprefix("v").split(".")[:2])) < OLDEST_NODE:
        skip("new-node", f"Node.js {version} is too old for the browser tests")
    if not shutil.which(os.environ.get("CHROMIUM", "chromium")):
        skip("chromium", "chromium is not installed")


def playwright(cluster: Cluster, *files: str, **variables: str) -> None:
    """Runs the tests of `files`, with `variables` in their environment."""
    variables = {"DROVER_URL": cluster.url, "DROVER_USER": USER, "DROVER_PASSWORD": PASSWORD} | variables
    words = [*TIED, "node_modules/.bin/playwright", "test", "--project=cluster"]
    words += [f"--output=test-results/{files[0]}", *(f"{file}.spec.ts" for file in files)]
    subprocess.run(words, cwd=ROOT / "controller/web", env=os.environ | variables, check=True)
