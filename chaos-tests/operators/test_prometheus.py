"""The files of deploy/prometheus and the queries of the dashboard, in a real Prometheus."""

import json
import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import requests
import yaml

from cluster import PROBE, Cluster, issue
from machine import PATIENCE_S, PORTS, ROOT, daemon, run, skip, until

FILES = ROOT / "deploy/prometheus"
# What Grafana puts into queries.
VARIABLES = {"cluster": "prod", "__range": "6h", "__rate_interval": "5m"}


@pytest.fixture(scope="module")
def programs(prometheus_or_problem: Path | Exception | None) -> Path:
    if prometheus_or_problem is None:
        skip("prometheus", "prometheus is neither installed nor available through apt")
    if isinstance(prometheus_or_problem, Exception):
        raise prometheus_or_problem
    return prometheus_or_problem


@pytest.fixture(scope="module")
def prometheus(programs: Path, cluster: Cluster) -> Iterator[str]:
    """The URL of a Prometheus that has scraped all controllers."""
    issue(cluster.folder, "monitor", "prometheus")
    folder = cluster.folder / "prometheus"
    jobs = yaml.safe_load((FILES / "scrape.yml").read_text().replace("/etc/prometheus/drover", str(folder)))
    for job in jobs:
        job["scrape_interval"] = "2s"
        for group in job["static_configs"]:
            group["targets"] = [] if job["job_name"] == "drover-machines" else cluster.controllers
    config = {
        "global": {"evaluation_interval": "1s"},
        "scrape_configs": jobs,
        "rule_files": [str(FILES / "alerts.yml")],
    }
    (folder / "config.yml").write_text(yaml.safe_dump(config))
    address = f"127.0.0.1:{next(PORTS)}"
    with daemon(
        programs / "prometheus",
        f"--config.file={folder}/config.yml",
        f"--storage.tsdb.path={folder}/data",
        f"--web.listen-address={address}",
    ):
        url = f"http://{address}"
        until("Prometheus", lambda: requests.get(f"{url}/-/ready", timeout=PATIENCE_S).ok)
        until("all controllers", partial(series, url, f"sum(up) == {2 * len(cluster.controllers)}"))
        yield url


@pytest.fixture
def vm(kvm: None, cluster: Cluster) -> str:
    """A VM that writes to a disk, because there is no latency without requests."""
    until("the pool", lambda: cluster.ctl("volume", "create", "data", "--size", "1M"))
    writing = {"cmdline": f"{PROBE['cmdline']} disk=journal", "disks": [{"volume": "data"}]}
    cluster.call("POST", "/vms", {"name": "web", "start": True, **PROBE, **writing})
    return "web"


def ask(prometheus: str, path: str, **parameters: str) -> Any:
    answer = requests.get(f"{prometheus}/api/v1/{path}", parameters, timeout=PATIENCE_S)
    assert answer.ok, f"{parameters}: {answer.text}"
    return answer.json()["data"]


def series(prometheus: str, query: str) -> Any:
    return ask(prometheus, "query", query=query)["result"]


def dashboard_queries() -> list[str]:
    dashboard = json.loads((ROOT / "deploy/grafana/drover.json").read_text())
    panels = [panel for row in dashboard["panels"] for panel in (row, *row.get("panels", []))]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    assert queries
    for variable in dashboard["templating"]["list"]:
        if variable["type"] == "query":
            queries.append(
                re.sub(r"label_values\((.*), (\w+)\)", r"count by (\2) (\1)", variable["definition"])
            )
    return [re.sub(r"\$([a-z_]+)", lambda found: VARIABLES[found[1]], query) for query in queries]


def test_the_alerts_pass_their_tests(programs: Path) -> None:
    run(programs / "promtool", "test", "rules", "alerts_test.yml", cwd=FILES)


def test_every_alert_is_evaluated(prometheus: str) -> None:
    def rules() -> list[Any]:
        return [rule for group in ask(prometheus, "rules")["groups"] for rule in group["rules"]]

    until("an evaluation", lambda: all(rule["health"] != "unknown" for rule in rules()))
    names = re.findall(r"- alert: (\w+)", (FILES / "alerts.yml").read_text())
    assert [(rule["name"], rule.get("lastError")) for rule in rules()] == [(name, None) for name in names]


def test_every_query_of_the_dashboard_is_answered(prometheus: str) -> None:
    for query in dashboard_queries():
        series(prometheus, query)


def test_the_dashboard_has_data_after_a_migration(vm: str, prometheus: str, cluster: Cluster) -> None:
    target = "host2" if cluster.host_of(vm) == "host1" else "host1"
    cluster.call("POST", "/migrations", {"vm": vm, "to": target, "max_downtime_ms": 5000})
    refused = requests.get(f"{cluster.url}/api/v1/vms", verify=cluster.certificate, timeout=PATIENCE_S)
    assert refused.status_code == 401
    until(
        "the migration", partial(series, prometheus, 'drover_migrations_finished_total{result="done"} == 1')
    )
    # The others are of node_exporter, which does not run here, and of alerts.
    for query in dashboard_queries():
        if "drover_" in query:
            until(f"data for {query}", partial(series, prometheus, query))
