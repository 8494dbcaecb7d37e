"""A plug-in of pytest that reports each test to xtask."""

import json
import os
from pathlib import Path

import pytest

# Outcome and reason of each test, which xtask reads from the file $DROVER_RESULTS.
RESULTS: dict[str, tuple[str, str]] = {}


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.failed:
        RESULTS[report.nodeid] = ("failed", f"in its {report.when}, see above")
    elif isinstance(report.longrepr, tuple):
        RESULTS.setdefault(report.nodeid, ("skipped", report.longrepr[2].removeprefix("Skipped: ")))
    elif report.when == "call":
        RESULTS.setdefault(report.nodeid, ("passed", ""))
    # Written after each report, so that a run that is killed keeps its failures.
    if file := os.environ.get("DROVER_RESULTS"):
        staged = Path(f"{file}.new")
        staged.write_text(json.dumps(RESULTS))
        staged.replace(file)
