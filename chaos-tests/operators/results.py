"""A plug-in of pytest that reports each test to xtask."""

import json
import os
import re
from pathlib import Path

import pytest

# Outcome and reason of each test, which xtask reads from the file $DROVER_RESULTS.
RESULTS: dict[str, tuple[str, str]] = {}


def reason_of(report: pytest.TestReport) -> str:
    """The exception of a failure and the places in the tests that led to it, in one line."""
    lines = report.longreprtext.splitlines()
    places = (re.match(r"\S*chaos-tests/\S*?(\w+\.py:\d+):", line) for line in lines)
    errors = (line[1:].strip() for line in lines if line.startswith("E "))
    return f"in its {report.when}, at {' > '.join(place[1] for place in places if place)}: {' '.join(errors)}"


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.failed:
        RESULTS[report.nodeid] = ("failed", reason_of(report))
    elif isinstance(report.longrepr, tuple):
        RESULTS.setdefault(report.nodeid, ("skipped", report.longrepr[2].removeprefix("Skipped: ")))
    elif report.when == "call":
        RESULTS.setdefault(report.nodeid, ("passed", ""))
    # Written after each report, so that a run that is killed keeps its failures.
    if file := os.environ.get("DROVER_RESULTS"):
        staged = Path(f"{file}.new")
        staged.write_text(json.dumps(RESULTS))
        staged.replace(file)
