"""The suite `notify`: real controllers and agents send to a mail server and to webhooks.

All of it runs in a network namespace with only loopback. After `cargo xtask test notify` has built
everything, this runs some tests again:

    target/python/bin/pytest chaos-tests/notify -k NAME

The tests share a cluster, and each has its own hosts and VMs. Together they must cause fewer than twelve
messages, because the cluster delays further ones by minutes.
"""

import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext

import pytest

from browser import playwright, require_browser
from machine import leave_network, require_pid_namespaces, until
from notify_cluster import CONTROLLERS, NotifyCluster, running_cluster
from receivers import SECRET, Authority, MailServer, Settings, Webhook, find_aiosmtpd

# For each fault: the server's settings or None if it is stopped, and the reasons of a mail and of a webhook.
FAULTS = {
    "port": (None, "Connection refused", "Connection refused"),
    "address": (
        Settings(knows_address=False),
        "rejected the recipient ops@example.com: 550 5.1.1 No such mailbox",
        "returned 404 Not Found: no such channel",
    ),
    "login": (
        Settings(secret="changed"),
        "rejected the login: 535 5.7.8 Authentication credentials invalid",
        "returned 401 Unauthorized: token is revoked",
    ),
    "issuer": (Settings(certificate="self-signed"), "it is not known, its", "it is not known, its"),
    "name": (Settings(certificate="other-name"), "not valid for name", "not valid for name"),
}


@pytest.fixture(scope="module", autouse=True)
def own_network() -> None:
    find_aiosmtpd()
    leave_network()
    require_pid_namespaces()


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("servers"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NotifyCluster]:
    with running_cluster(tmp_path_factory.mktemp("c"), len(CONTROLLERS)) as started:
        started.add_hosts("host-healthy")
        yield started


@pytest.fixture(scope="module")
def mail(cluster: NotifyCluster, authority: Authority) -> Iterator[MailServer]:
    server = MailServer(authority, "starttls")
    with server.running(Settings()), cluster.target("ops", server):
        yield server


@pytest.fixture(scope="module")
def webhook(cluster: NotifyCluster, authority: Authority) -> Iterator[Webhook]:
    server = Webhook(authority)
    with server.running(Settings()), cluster.target("chat", server):
        yield server


@pytest.fixture
def spare_webhook(authority: Authority) -> Iterator[Webhook]:
    """A running receiver that is no target yet."""
    server = Webhook(authority)
    with server.running(Settings()):
        yield server


def test_console_edits_targets_and_silences(
    tmp_path_factory: pytest.TempPathFactory, authority: Authority, spare_webhook: Webhook
) -> None:
    require_browser()
    with running_cluster(tmp_path_factory.mktemp("b"), 1) as cluster:
        ca = authority.certificate.read_text()
        playwright(cluster, "notifications", DROVER_HOOK=spare_webhook.url, DROVER_TOKEN=SECRET, DROVER_CA=ca)
        assert (cluster.ctl("notify", "list"), cluster.ctl("alert", "silences")) == ([], [])
    # Adding, and a test before and after the change, which has thus kept the path, the token and the CA.
    assert sum(bool(call.entry("test", "test", "notify/chat")) for call in spare_webhook.calls) == 3


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("protocol", ["starttls", "tls", "https"])
def test_add_and_test_fail_with_the_servers_reason(
    cluster: NotifyCluster, authority: Authority, protocol: str, fault: str
) -> None:
    settings, mail_reason, webhook_reason = FAULTS[fault]
    server = Webhook(authority) if protocol == "https" else MailServer(authority, protocol)

    def faulty() -> AbstractContextManager[None]:
        return server.running(settings) if settings else nullcontext()

    def check_refusal(*words: str) -> None:
        error = cluster.refusal("notify", *words)
        assert error["code"] == "notify_failed", error
        assert (webhook_reason if protocol == "https" else mail_reason) in error["message"]
        assert SECRET not in error["message"]

    name = f"{protocol}-{fault}"
    with faulty():
        check_refusal("add", name, *server.target())
    assert name not in [target["name"] for target in cluster.ctl("notify", "list")]

    with server.running(Settings()):
        cluster.ctl("notify", "add", name, *server.target())
    try:
        with faulty():
            check_refusal("test", name)
    finally:
        cluster.ctl("notify", "remove", name)
    assert sum(f"Test of the notification target {name}" in text for text in server.texts()) == 1


def test_dead_host_and_its_return_are_reported(
    cluster: NotifyCluster, mail: MailServer, webhook: Webhook, capsys: pytest.CaptureFixture[str]
) -> None:
    host, subject, title = "host-dead", "host/host-dead", "Host host-dead is down"
    cluster.add_hosts(host)
    killed_s = time.monotonic()
    cluster.machines.switch_off(host)
    text = mail.await_text(f"Critical: {title}")
    mailed_s = time.monotonic()
    call = webhook.await_call("began", "host_down", subject)
    with capsys.disabled():
        times = f"{mailed_s - killed_s:.1f} s by mail, {call.arrived_s - killed_s:.1f} s by webhook"
        print(f"\nfrom the kill of a host to its message: {times}")

    listed, entry = cluster.problem("host_down", subject), call.entry("began", "host_down", subject)
    assert (call.body["cluster"], call.body["severity"], entry["title"]) == ("single", "critical", title)
    assert listed["runbook"] == "docs/runbooks/alerts.md#droverhostdown"
    for key in ("severity", "since_ms", "title", "remedy", "runbook"):
        assert entry[key] == listed[key], key
    assert text.startswith(f"[single] Critical: {title}")
    assert f"Remedy: {listed['remedy']}" in text
    assert f"Runbook: {listed['runbook']}" in text

    cluster.machines.switch_on(host)
    mail.await_text(f"Resolved: {title}")
    webhook.await_call("ended", "host_down", subject)
    assert cluster.problem("host_down", subject) is None
    # A leader change may repeat a message, but only with its ID.
    assert len({it.body["id"] for it in webhook.calls if it.entry("began", "host_down", subject)}) == 1


@pytest.fixture(scope="module")
def texts_after_three_losses(cluster: NotifyCluster, mail: MailServer, webhook: Webhook) -> str:
    """Switches off a drained, a silenced and then another host. Returns all messages up to the last one's."""
    cluster.add_hosts("host-drained", "host-silenced", "host-next")
    cluster.ctl("host", "drain", "host-drained")
    cluster.ctl("alert", "silence", "host/host-silenced", "--for=2h")
    cluster.machines.switch_off("host-drained", "host-silenced")
    for host in ("host-drained", "host-silenced"):
        cluster.await_problem("host_down", f"host/{host}")
    cluster.machines.switch_off("host-next")
    mail.await_text("Critical: Host host-next is down")
    webhook.await_call("began", "host_down", "host/host-next")
    return "\n".join([*mail.texts(), *webhook.texts()])


def test_drained_host_sends_nothing_and_hides_no_dead_host(
    cluster: NotifyCluster, texts_after_three_losses: str
) -> None:
    assert "host-drained" not in texts_after_three_losses
    planned = [cluster.problem("host_down", f"host/host-{name}")["planned"] for name in ("drained", "next")]
    assert planned == [True, False]


def test_silenced_host_is_reported_only_after_its_silence(
    cluster: NotifyCluster, mail: MailServer, webhook: Webhook, texts_after_three_losses: str
) -> None:
    subject = "host/host-silenced"
    assert "host-silenced" not in texts_after_three_losses
    (silence,) = cluster.ctl("alert", "silences")
    assert cluster.problem("host_down", subject)["silenced_until_ms"] == silence["until_ms"]
    cluster.ctl("alert", "unsilence", subject)
    mail.await_text("Critical: Host host-silenced is down")
    webhook.await_call("began", "host_down", subject)


def test_failed_backup_is_reported(cluster: NotifyCluster, mail: MailServer, webhook: Webhook) -> None:
    reason = cluster.fail_backup("db")
    assert reason in mail.await_text("Warning: VM db could not be backed up")
    entry = webhook.await_call("began", "backup_failed", "vm/db").entry("began", "backup_failed", "vm/db")
    assert reason in entry["detail"]
    assert entry["runbook"] == "docs/runbooks/storage-alerts.md#droverbackupsfailed"


def test_hung_target_delays_no_other_and_is_listed(
    cluster: NotifyCluster, mail: MailServer, webhook: Webhook, spare_webhook: Webhook
) -> None:
    hung, news = spare_webhook, ("began", "backup_failed", "vm/shop")
    hung.held_subject = "vm/shop"
    # Its name sorts before the other targets.
    with cluster.target("archive", hung):
        cluster.fail_backup("shop")
        held = hung.await_call(*news, is_held=True)
        mail.await_text("VM shop could not be backed up")
        webhook.await_call(*news)
        assert held.abandoned_s is None, "the other targets have waited for the hung one"

        problem = cluster.await_problem("notify_target_failing", "notify/archive")
        hung.held_subject = None
        assert "did not answer within 20 s" in problem["detail"]
        assert hung.await_call(*news).body["id"] == held.body["id"]
        until(
            "the end of the target's problem",
            lambda: cluster.problem("notify_target_failing", "notify/archive") is None,
        )


def test_next_leader_repeats_an_interrupted_message(cluster: NotifyCluster, spare_webhook: Webhook) -> None:
    slow, news = spare_webhook, ("began", "backup_failed", "vm/wiki")
    slow.held_subject = "vm/wiki"
    with cluster.target("slow", slow):
        cluster.fail_backup("wiki")
        held = slow.await_call(*news, is_held=True)
        leader = cluster.leader()
        slow.held_subject = None
        assert held.abandoned_s is None, "the leader no longer sends"
        with cluster.machines.switched_off(leader):
            repeated = slow.await_call(*news)
            assert cluster.leader() != leader
    assert held.key
    assert (repeated.body["id"], repeated.key) == (held.body["id"], held.key)
    assert repeated.entry(*news) == held.entry(*news)


def test_lost_quorum_is_reported_and_stops_the_heartbeat(
    cluster: NotifyCluster, mail: MailServer, webhook: Webhook, spare_webhook: Webhook
) -> None:
    beats = spare_webhook.calls
    with cluster.target("watchdog", spare_webhook, "--heartbeat=1s"):
        until("three heartbeats", lambda: len(beats) >= 3)
        # The leader survives, so it must stop the heartbeat by itself.
        leader = cluster.leader()
        with cluster.machines.switched_off(*(name for name in CONTROLLERS if name != leader)):
            call = webhook.await_call("began", "no_quorum", "cluster")
            text = mail.await_text(f"Critical: Controller {leader} has no quorum")
            assert f"{leader} reaches no other controller" in text
            assert call.body["severity"] == "critical"
            assert cluster.problem("no_quorum", "cluster")
            # The report comes after 30 s without a quorum.
            assert call.arrived_s - beats[-1].arrived_s > 20
        until("the next heartbeat", lambda: beats[-1].arrived_s > call.arrived_s)
        mail.await_text(f"Resolved: Controller {leader} has no quorum")
        webhook.await_call("ended", "no_quorum", "cluster")
    assert all(beat.body == {} for beat in beats)
