"""The rules of deploy/prometheus/alerts.yml under `promtool test rules`, with two clusters.

Each case states all alerts that fire at some moments. The cases of problems come from kinds.rs.
"""

import json
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import yaml

from machine import ROOT, run

ALERTS = ROOT / "deploy/prometheus/alerts.yml"
RULES = [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]
# For this long after an election, the rules do not take a problem's absence for its end.
INCOMPLETE_S = 60
FOREVER = 10**9

Labels = dict[str, str]


@dataclass(frozen=True)
class Kind:
    name: str
    severity: str
    delay_s: int
    alert: str
    runbook: str


def read_kinds() -> dict[str, Kind]:
    """The rows of kinds.rs. A kind that names no alert has one that is named after it."""
    table = (ROOT / "controller/src/problems/kinds.rs").read_text()
    row = r'= "(\w+)", (\w+), ([\d_]+), (?:Some\("(\w+)"\)|None),\s+"([\w-]+)"(?: in "([\w-]+)")?'
    rows = re.findall(row, table)
    assert len(rows) == len(re.findall(r'^ +[A-Z_]+ = "', table, re.MULTILINE)) > 0
    return {
        name: Kind(
            name,
            severity.lower(),
            int(delay),
            alert or f"Drover{name.title().replace('_', '')}",
            f"docs/runbooks/{page or 'alerts'}.md#{section}",
        )
        for name, severity, delay, alert, section, page in rows
    }


KINDS = read_kinds()
# Only a leader exports its list, so this kind has a rule that does not read it.
NO_QUORUM = KINDS["no_quorum"]
LISTED = [kind for kind in KINDS.values() if kind != NO_QUORUM]


def selector(name: str, labels: Labels) -> str:
    pairs = ",".join(f'{key}="{value}"' for key, value in labels.items())
    return name.replace("}", f",{pairs}}}") if "{" in name else f"{name}{{{pairs}}}"


def alert(name: str, cluster: str, severity: str, **labels: str) -> Labels:
    return {"alertname": name, "cluster": cluster, "severity": severity, **labels}


def problem_alert(kind: str, cluster: str, subject: str, severity: str = "") -> Labels:
    """The alert of a problem, by default with the severity of its kind."""
    prefix, _, name = subject.partition("/")
    named = {prefix: name} if prefix in ("host", "vm", "pool", "store") and name != "*" else {}
    severity = severity or KINDS[kind].severity
    return alert(KINDS[kind].alert, cluster, severity, job="drover", kind=kind, subject=subject, **named)


def rule_of(expected: Labels) -> Any:
    """The rule that raises an alert. Of two rules with one name, that of a problem sets no labels."""
    for rule in RULES:
        if rule.get("alert") == expected["alertname"] and ("kind" in expected) != ("labels" in rule):
            return rule
    raise AssertionError(f"no rule for {expected}")


def annotations(expected: Labels) -> Labels:
    """The rule's summary, which may only use the alert's labels, and the runbook of the problem's kind."""
    summary = rule_of(expected)["annotations"]["summary"]
    own = f"docs/runbooks/alerts.md#{expected['alertname'].lower()}"
    return {
        "summary": re.sub(r"{{ \$labels\.(\w+) }}", lambda found: expected[found[1]], summary),
        "runbook": KINDS[expected["kind"]].runbook if "kind" in expected else own,
    }


@dataclass
class Case:
    """Series and expected alerts. Times are seconds, in whole steps. A target is `CLUSTER/INSTANCE`."""

    step: int = 5
    spans: dict[str, list[tuple[int, int, float, float]]] = field(default_factory=dict)
    firing: dict[int, list[Labels]] = field(default_factory=dict)
    queries: list[Any] = field(default_factory=list)

    def series(
        self, target: str, name: str, value: float, start: int = 0, end: int = FOREVER, per_s: float = 0
    ) -> None:
        """Sets a series from `start` until before `end`, replacing earlier values."""
        cluster, instance = target.split("/")
        name = selector(name, {"job": "drover", "cluster": cluster, "instance": instance})
        self.spans.setdefault(name, []).insert(0, (start, end, value, per_s))

    def follows(self, target: str, start: int = 0, end: int = FOREVER) -> None:
        self.series(target, "up", 0, end)
        self.series(target, "up", 1, start, end)
        self.series(target, "drover_controller_leader", 0, start, end)
        self.series(target, "drover_raft_term", 0, start, end)

    def leads(self, target: str, start: int = 0, end: int = FOREVER, has_list: bool = True) -> None:
        """The controller leads, and then dies."""
        self.follows(target, start, end)
        self.series(target, "drover_controller_leader", 1, start, end)
        self.series(target, "drover_raft_term", 1 + start, start, end)
        if has_list:
            self.series(target, "drover_witnesses_expected", 1, start, end)

    def hands_over(self, old: str, new: str, at: int, has_lists: tuple[bool, bool] = (True, True)) -> None:
        """One scrape finds no leader. The old leader goes on as a follower."""
        self.follows(new)
        self.leads(old, 0, at, has_lists[0])
        self.follows(old, at)
        self.leads(new, at + self.step, has_list=has_lists[1])

    def lists(
        self, target: str, kind: str, subject: str, start: int = 0, end: int = FOREVER, **labels: str
    ) -> None:
        planned = "true" if kind == "cluster_shutdown" else "false"
        usual = {"severity": KINDS[kind].severity, "planned": planned, "silenced": "false"}
        name = selector("drover_problem", {"kind": kind, "subject": subject} | usual | labels)
        self.series(target, name, 1, start, end)

    def expect(self, times: Iterable[int], *alerts: Labels) -> None:
        """Exactly these alerts fire at these times."""
        self.firing |= {time: list(alerts) for time in times}

    def values(self, name: str) -> str:
        words = ["_"]
        for time in range(0, max(self.firing) + self.step, self.step):
            spans = self.spans[name]
            found = (
                value + per_s * (time - start) for start, end, value, per_s in spans if start <= time < end
            )
            words.append(str(next(found, "_" if words[-1] in ("_", "stale") else "stale")))
        return " ".join(words[1:])

    def for_promtool(self) -> Any:
        alerts, counts = [], []
        for time, firing in self.firing.items():
            for name in sorted({each["alertname"] for each in firing}):
                expected = [
                    {"exp_labels": each, "exp_annotations": annotations(each)}
                    for each in firing
                    if each["alertname"] == name
                ]
                alerts.append({"alertname": name, "eval_time": f"{time}s", "exp_alerts": expected})
            names = [each["alertname"] for each in firing]
            samples = [
                {"labels": f'{{alertname="{name}"}}', "value": names.count(name)} for name in set(names)
            ]
            query = 'count by (alertname) (ALERTS{alertstate="firing"})'
            counts.append({"expr": query, "eval_time": f"{time}s", "exp_samples": samples})
        test = {
            "interval": f"{self.step}s",
            "input_series": [{"series": name, "values": self.values(name)} for name in self.spans],
            "alert_rule_test": alerts,
            "promql_expr_test": counts + self.queries,
        }
        return {"rule_files": [str(ALERTS)], "evaluation_interval": f"{self.step}s", "tests": [test]}


def two_clusters(step: int = 5) -> Case:
    case = Case(step)
    case.leads("prod/c1")
    case.leads("lab/l1")
    return case


def problems_with_delay(delay: int) -> Case:
    """All kinds with this delay at once, each with two subjects, in two clusters, and across an election."""
    # A step must stay below the five minutes for which Prometheus looks back.
    step = 5 if delay <= 120 else 60 if delay <= 3600 else 240
    kinds = [kind.name for kind in LISTED if kind.delay_s == delay]
    # The election comes when the first alerts fire and the later ones do not yet.
    later, election = 4 * step, delay + step
    end = delay + later + INCOMPLETE_S // step * step + 2 * step
    # The new leader's first list lacks the problems, if the step is short enough for that.
    relisted = election + (2 * step if step <= INCOMPLETE_S else step)
    case = Case(step)
    case.hands_over("prod/c1", "prod/c2", election)
    case.leads("lab/l1")
    # A cluster has only one shutdown.
    subjects = {kind: ["cluster"] if kind == "cluster_shutdown" else ["host/a", "vm/b"] for kind in kinds}
    for kind in kinds:
        for target, start, stop in (("prod/c1", 0, election), ("prod/c2", relisted, end)):
            for subject in subjects[kind]:
                case.lists(target, kind, subject, start, stop)
        if kind != "cluster_shutdown":
            case.lists("prod/c1", kind, "pool/planned", 0, election, planned="true")
        case.lists("lab/l1", kind, subjects[kind][0], later)
        case.lists("lab/l1", kind, "store/silenced", later, silenced="true")
    prod = [problem_alert(kind, "prod", subject) for kind in kinds for subject in subjects[kind]]
    lab = [problem_alert(kind, "lab", subjects[kind][0]) for kind in kinds]
    case.expect([delay - step] if delay else [])
    case.expect(range(delay, delay + later, step), *prod)
    case.expect([delay + later, end - step], *prod, *lab)
    case.expect([end], *lab)
    return case


# The metrics of a leader without a list: kind, subject, series, healthy value, faulty value.
OLDER_METRICS: list[tuple[str, str, str, float | None, float]] = [
    ("cluster_shutdown", "cluster", "drover_cluster_shutdown", 0, 1),
    ("keeper_missing", "cluster", "drover_hosts_without_witnesses", 0, 1),
    ("host_down", "host/a", 'drover_host_info{host="a",state="down",version="1",vmm_version="1"}', None, 1),
    ("host_down", "host/b", 'drover_host_info{host="b",state="down"}', None, 1),
    ("host_unreachable", "host/c", 'drover_host_info{host="c",state="unreachable"}', None, 1),
    ("witness_missing", "host/*", "drover_witnesses_answering", 3, 2),
    ("clock_skew", "controller/c1", "drover_controller_clock_skew_seconds", 1.5, -90),
    ("link_lost", "host/a", 'drover_link_lost{role="host",name="a",link="first"}', None, 1),
    ("host_outage", "host/*", "drover_host_outages", 0, 2),
    ("host_data_folder", "host/a", 'drover_host_problem{host="a",code="data_folder_slow"}', None, 1),
    ("bmc_unusable", "host/*", "drover_unusable_bmcs", 0, 2),
    ("certificate_ends", "host/a", 'drover_certificate_valid_until_seconds{role="host",name="a"}', 6e6, 5e6),
    ("vm_unknown", "vm/*", 'drover_vms{state="unknown"}', None, 2),
    ("vm_failed", "vm/*", 'drover_vms{state="failed"}', None, 2),
    ("vm_waits", "vm/*", 'drover_vms{state="pending"}', None, 2),
    ("vm_unresponsive", "vm/*", "drover_unresponsive_vms", 0, 2),
    ("disk_trouble", "vm/*", "drover_troubled_disks", 0, 2),
    ("pool_nearly_full", "pool/a", 'drover_pool_free_bytes{pool="a"}', 11, 9),
    ("pool_unusable", "pool/a", 'drover_pool_unusable_hosts{pool="a"}', 0, 2),
    ("cluster_backup_old", "store/a", 'drover_backup_cluster_age_seconds{store="a"}', 290, 310),
    ("backup_untracked_blocks", "store/a", 'drover_backup_untracked_blocks{store="a"}', 0, 2),
    ("backup_overdue", "vm/*", 'drover_backup_overdue_vms{store="a"}', 0, 2),
    ("backup_failed", "vm/*", 'drover_backup_failed_vms{store="a"}', 0, 2),
    ("backup_maintenance_failed", "vm/*", 'drover_backup_maintenance_failed_vms{store="a"}', 0, 2),
]
OLDER_CONSTANTS = {
    "drover_witnesses": 3,
    'drover_pool_size_bytes{pool="a"}': 100,
    'drover_backup_cluster_interval_seconds{store="a"}': 100,
    'drover_host_info{host="d",state="up"}': 1,
    'drover_vms{state="stopped"}': 2,
}


def older_leaders_raise_the_same_alerts() -> Case:
    """Only `prod` alerts: `lab` is healthy, and the leader of `new` has an empty list."""
    case = Case(step=240)
    for target in ("prod/c1", "lab/l1", "new/n1"):
        case.leads(target, has_list=target == "new/n1")
        for name, constant in OLDER_CONSTANTS.items():
            case.series(target, name, constant)
        for _, _, name, healthy, faulty in OLDER_METRICS:
            if (value := healthy if target == "lab/l1" else faulty) is not None:
                case.series(target, name, value)
    case.expect([3600], *(problem_alert(kind, "prod", subject) for kind, subject, *_ in OLDER_METRICS))
    return case


def a_dead_host_keeps_its_alert_during_an_upgrade() -> Case:
    case = Case()
    down = 'drover_host_info{host="a",state="down"}'
    case.hands_over("prod/old", "prod/new", 30, has_lists=(False, True))
    case.series("prod/old", down, 1, 0, 30)
    case.series("prod/new", down, 1, 35)
    case.lists("prod/new", "host_down", "host/a", 35)
    case.hands_over("lab/new", "lab/old", 30, has_lists=(True, False))
    case.lists("lab/new", "host_down", "host/a", 0, 30)
    case.series("lab/old", down, 1, 35)
    case.expect(range(15, 120, 5), *(problem_alert("host_down", name, "host/a") for name in ("prod", "lab")))
    return case


def each_ceph_check_alerts_and_an_upgrade_ends_no_alert() -> Case:
    case = two_clusters(step=20)
    subjects = ["ceph/f", "ceph/f/PG_DAMAGED", "ceph/f/writes_blocked"]
    for subject, start, end in zip(subjects, (0, 100, 200), (100, 400, 300), strict=True):
        case.lists("prod/c1", "ceph_error", subject, start, end)
    shared, damaged, blocked = (problem_alert("ceph_error", "prod", subject) for subject in subjects)
    case.expect([80, 100, 120], shared)
    case.expect([180, 320], shared, damaged)
    case.expect([280], shared, damaged, blocked)
    case.expect([420])
    return case


def a_drained_host_does_not_hide_a_dead_one() -> Case:
    case = two_clusters()
    case.lists("prod/c1", "host_down", "host/drained", planned="true")
    case.series("prod/c1", 'drover_host_info{host="drained",state="down"}', 1)
    case.lists("prod/c1", "host_down", "host/dead", 30)
    case.expect([40])
    case.expect([45], problem_alert("host_down", "prod", "host/dead"))
    return case


def the_delay_begins_when_the_maintenance_ends() -> Case:
    case = two_clusters()
    for target, end in (("prod/c1", FOREVER), ("lab/l1", 150)):
        case.lists(target, "link_lost", "host/a", 0, 105, planned="true")
        case.lists(target, "link_lost", "host/a", 105, end)
    case.expect([105, 145, 155])
    case.expect([160], problem_alert("link_lost", "prod", "host/a"))
    return case


def severities_and_silences_take_effect_at_once() -> Case:
    case = two_clusters(step=60)
    case.lists("prod/c1", "pool_nearly_full", "pool/a", 0, 360)
    case.lists("prod/c1", "pool_nearly_full", "pool/a", 360, severity="critical")
    case.lists("lab/l1", "pool_nearly_full", "pool/a", 0, 360)
    case.lists("lab/l1", "pool_nearly_full", "pool/a", 360, 420, silenced="true")
    case.lists("lab/l1", "pool_nearly_full", "pool/a", 420)
    prod, lab = (problem_alert("pool_nearly_full", name, "pool/a") for name in ("prod", "lab"))
    case.expect([300], prod, lab)
    case.expect([360], prod | {"severity": "critical"})
    case.expect([420], prod | {"severity": "critical"}, lab)
    return case


def an_election_keeps_delays_and_prolongs_no_short_problem() -> Case:
    case = Case()
    case.hands_over("prod/c1", "prod/c2", 30)
    case.lists("prod/c1", "link_lost", "host/a", 0, 30)
    case.lists("prod/c2", "link_lost", "host/a", 50)
    case.lists("prod/c1", "host_unreachable", "host/b", 20, 30)
    # Two scrapes of `lab` find the former and the new leader.
    case.leads("lab/l1", 0, 70)
    case.follows("lab/l1", 70)
    case.follows("lab/l2")
    case.leads("lab/l2", 60)
    case.lists("lab/l1", "link_lost", "host/a", 0, 70)
    case.lists("lab/l2", "link_lost", "host/a", 60)
    case.expect(range(0, 60, 5))
    case.expect(range(60, 150, 5), *(problem_alert("link_lost", name, "host/a") for name in ("prod", "lab")))
    return case


def a_re_election_or_a_failed_scrape_ends_no_alert() -> Case:
    case = two_clusters()
    case.series("prod/c1", "drover_raft_term", 2, 30)
    case.lists("prod/c1", "host_down", "host/a", 0, 30)
    case.lists("prod/c1", "host_down", "host/a", 60)
    case.series("lab/l1", "up", 0, 30, 35)
    case.lists("lab/l1", "host_down", "host/a", 0, 30)
    case.lists("lab/l1", "host_down", "host/a", 60)
    case.expect(range(15, 70, 5), *(problem_alert("host_down", name, "host/a") for name in ("prod", "lab")))
    return case


def a_problem_that_turns_into_another_keeps_its_alert() -> Case:
    """The VM of `prod` runs again after 150 s, and that of `lab` is silenced after 120 s."""
    case = two_clusters()
    for target, end in (("prod/c1", 150), ("lab/l1", 120)):
        case.lists(target, "vm_unknown", "vm/a", 0, 90)
        case.lists(target, "vm_waits", "vm/a", 90, end, severity="critical")
    case.lists("lab/l1", "vm_waits", "vm/a", 120, severity="critical", silenced="true")
    lost = [problem_alert("vm_unknown", name, "vm/a") for name in ("prod", "lab")]
    waiting = [problem_alert("vm_waits", name, "vm/a", "critical") for name in ("prod", "lab")]
    case.expect(range(85, 105, 5), *lost)
    case.expect([105, 115], *lost, *waiting)
    case.expect([120, 145], lost[0], waiting[0])
    case.expect([150])
    return case


def no_leader(cluster: str) -> Labels:
    return alert(NO_QUORUM.alert, cluster, NO_QUORUM.severity)


def unscraped(target: str) -> Labels:
    cluster, instance = target.split("/")
    return alert("DroverControllerMissing", cluster, "warning", job="drover", instance=instance)


def clusters_without_a_leader_alert_beside_a_healthy_one() -> Case:
    """`prod` dies, `split` loses its quorum, and `dead` has not answered since Prometheus started."""
    case = Case()
    case.leads("lab/l1")
    case.leads("prod/c1", 0, 30)
    case.lists("prod/c1", "host_down", "host/a", 0, 30)
    case.leads("split/s1", 0, 30)
    case.follows("split/s1", 30)
    case.series("dead/d1", "up", 0)
    delay, host = NO_QUORUM.delay_s, problem_alert("host_down", "prod", "host/a")
    all_three = [no_leader(name) for name in ("prod", "split", "dead")]
    case.expect([delay - 5])
    case.expect([30 + delay - 5], host, no_leader("dead"))
    case.expect([30 + delay], host, *all_three)
    case.expect([90, 400], host, *all_three, unscraped("prod/c1"), unscraped("dead/d1"))
    return case


def a_prometheus_without_targets_alerts() -> Case:
    case = Case()
    case.expect([NO_QUORUM.delay_s], {"alertname": NO_QUORUM.alert, "severity": NO_QUORUM.severity})
    return case


def a_cluster_that_was_shut_down_only_warns() -> Case:
    case = Case(step=60)
    case.leads("prod/c1", 0, 120)
    case.lists("prod/c1", "cluster_shutdown", "cluster", 60, 120)
    case.leads("lab/l1", 0, 120)
    lab, due = [no_leader("lab"), unscraped("lab/l1")], 60 + KINDS["cluster_shutdown"].delay_s
    case.expect([180, due - 60], *lab)
    case.expect([due], *lab, problem_alert("cluster_shutdown", "prod", "cluster"))
    return case


def a_missing_controller_raises_one_alert() -> Case:
    """The leader of `lab` reaches two controllers that Prometheus does not reach."""
    case = two_clusters()
    for target in ("prod/c2", "prod/c3", "lab/l2", "lab/l3"):
        case.series(target, "up", 0)
    case.lists("prod/c1", "controller_unreachable", "controller/c2", 5)
    case.lists("prod/c1", "controller_unreachable", "controller/c3", 5, silenced="true")
    listed = problem_alert("controller_unreachable", "prod", "controller/c2")
    case.expect([55])
    case.expect([65], listed, unscraped("lab/l2"), unscraped("lab/l3"))
    return case


def corrected_clocks_alert_for_15_minutes() -> Case:
    case = two_clusters(step=60)
    for target, time in (("prod/c1", 120), ("prod/c2", 120), ("lab/l1", 300)):
        case.series(target, "drover_clock_corrections_seconds", 5)
        case.series(target, "drover_clock_corrections_seconds", -3600, time)
    prod, lab = (alert("DroverClockCorrected", name, "warning", job="drover") for name in ("prod", "lab"))
    case.expect([60, 1260])
    case.expect([120], prod)
    case.expect([300], prod, lab)
    return case


def aborted_migrations_alert_unless_they_are_old_or_cancelled() -> Case:
    case = two_clusters(step=60)
    case.follows("prod/c2")
    aborted = 'drover_migrations_finished_total{{result="aborted",code="{}"}}'.format
    case.series("prod/c1", aborted("link_lost"), 1, 1200)
    case.series("prod/c1", aborted("link_lost"), 2, 2400)
    for target in ("prod/c2", "lab/l1"):
        case.series(target, aborted("stalled"), 5)
        case.series(target, aborted("stalled"), 6, 2400)
    case.series("lab/l1", aborted("cancelled"), 1, per_s=1)
    case.series("lab/l1", 'drover_migrations_finished_total{result="done"}', 1, per_s=1)
    pairs = (("prod", "link_lost"), ("prod", "stalled"), ("lab", "stalled"))
    alerts = [alert("DroverMigrationsAborted", name, "warning", code=code) for name, code in pairs]
    case.expect([840, 2340])
    case.expect([1260], alerts[0])
    case.expect([2460], *alerts)
    return case


def slow_migrations_alert() -> Case:
    case = two_clusters(step=60)
    case.leads("fast/f1")
    alerts = []
    for target, stalled_s, short_per_s in (("prod/c1", 3, 9), ("lab/l1", 3, 9), ("fast/f1", 2, 10)):
        cluster = target.split("/")[0]
        for limit, per_s in (("0.1", short_per_s), ("0.3", short_per_s), ("0.5", 10), ("+Inf", 10)):
            case.series(target, f'drover_migration_blackout_seconds_bucket{{le="{limit}"}}', 0, per_s=per_s)
        alerts.append(alert("DroverLongBlackout", cluster, "warning"))
        for stream in ("0", "1"):
            labels = {"vm": "db", "migration": "m7", "stream": stream}
            case.series(target, selector("drover_migration_stream_stalled_seconds", labels), stalled_s)
            alerts.append(alert("DroverMigrationStreamStalled", cluster, "warning", job="drover", **labels))
    case.expect([300], *(each for each in alerts if each["cluster"] != "fast"))
    return case


def the_dashboard_shows_lost_hosts_and_problems() -> Case:
    case = two_clusters()
    for target, state, count in (
        ("prod/c1", "unreachable", 2),
        ("prod/c1", "down", 1),
        ("lab/l1", "down", 4),
    ):
        case.series(target, f'drover_hosts{{state="{state}"}}', count)
    case.series("prod/c1", 'drover_hosts{state="up"}', 8)
    case.lists("prod/c1", "host_down", "host/a", planned="true")
    case.lists("lab/l1", "host_down", "host/b")
    case.expect([0])
    panels = json.loads((ROOT / "deploy/grafana/drover.json").read_text())["panels"]
    row = (
        'cluster="prod",kind="host_down",subject="host/a",severity="critical",planned="true",silenced="false"'
    )
    for title, clusters, labels, value in (
        ("Hosts down or unreachable", "prod", "", 3),
        ("Hosts down or unreachable", ".*", "", 7),
        ("Problems", "prod", row, 1),
    ):
        (query,) = (panel["targets"][0]["expr"] for panel in panels if panel["title"] == title)
        samples = [{"labels": f"{{{labels}}}", "value": value}]
        case.queries.append({"expr": query.replace("$cluster", clusters), "exp_samples": samples})
    return case


CASES = {
    f"problems_alert_after_{delay}_s": problems_with_delay(delay)
    for delay in sorted({kind.delay_s for kind in LISTED})
} | {
    make.__name__: make()
    for make in (
        older_leaders_raise_the_same_alerts,
        a_dead_host_keeps_its_alert_during_an_upgrade,
        each_ceph_check_alerts_and_an_upgrade_ends_no_alert,
        a_drained_host_does_not_hide_a_dead_one,
        the_delay_begins_when_the_maintenance_ends,
        severities_and_silences_take_effect_at_once,
        an_election_keeps_delays_and_prolongs_no_short_problem,
        a_re_election_or_a_failed_scrape_ends_no_alert,
        a_problem_that_turns_into_another_keeps_its_alert,
        clusters_without_a_leader_alert_beside_a_healthy_one,
        a_prometheus_without_targets_alerts,
        a_cluster_that_was_shut_down_only_warns,
        a_missing_controller_raises_one_alert,
        corrected_clocks_alert_for_15_minutes,
        aborted_migrations_alert_unless_they_are_old_or_cancelled,
        slow_migrations_alert,
        the_dashboard_shows_lost_hosts_and_problems,
    )
}


@pytest.mark.parametrize("name", CASES)
def test_rules(name: str, prometheus_programs: Path, tmp_path: Path) -> None:
    file = tmp_path / "test.yml"
    file.write_text(json.dumps(CASES[name].for_promtool()))
    run(prometheus_programs / "promtool", "test", "rules", file)


def test_every_rule_fires_in_two_clusters_at_once() -> None:
    untested = [rule for rule in RULES if "alert" in rule]
    for firing in (firing for case in CASES.values() for firing in case.firing.values()):
        raised = [(rule_of(each), each.get("cluster")) for each in firing]
        untested = [rule for rule in untested if len({name for by, name in raised if by is rule}) < 2]
    assert [rule["alert"] for rule in untested] == []


def test_every_derived_problem_has_a_case() -> None:
    derived = {rule["labels"]["kind"] for rule in RULES if rule.get("record", "").endswith(":derived")}
    assert derived == {kind for kind, *_ in OLDER_METRICS}


def test_rules_name_only_existing_kinds() -> None:
    named = re.findall(r'kind=~?"([^"]*)"', ALERTS.read_text())
    assert {name for names in named for name in names.split("|")} == {kind.name for kind in LISTED}
