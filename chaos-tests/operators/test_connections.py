"""Clients that are idle, slow or too many, and certificates that have expired.

Wrong bodies, content types, origins and foreign certificates are in controller/tests and lib/pki/tests.
"""

import resource
import select
import shutil
import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from cluster import Cluster, issue, single_controller
from machine import PATIENCE_S, run, skip, until

IDLE = 5000
# `API_CONNECTIONS` of the controller.
PER_ADDRESS_MAX = 256
# Fewer than a listening socket queues.
BATCH = 100


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with single_controller(tmp_path_factory.mktemp("c")) as started:
        yield started


def connect(url: str, source: str = "127.0.0.1") -> socket.socket:
    return socket.create_connection(("127.0.0.1", urlsplit(url).port or 443), PATIENCE_S, (source, 0))


def rest_of(connection: socket.socket) -> bytes:
    """What the server sends until it closes the connection."""
    received = b""
    with suppress(ConnectionError, ssl.SSLEOFError):
        while piece := connection.recv(65536):
            received += piece
    return received


def open_beside_a_user(cluster: Cluster, sources: list[str]) -> int:
    """Opens a silent connection from each source. Returns how many are open after a user got an answer."""
    closed = select.poll()
    with ExitStack() as connections:
        for first in range(0, len(sources), BATCH):
            for source in sources[first : first + BATCH]:
                closed.register(connections.enter_context(connect(cluster.url, source)), select.POLLIN)
            # Connections are accepted in order, so the server has seen all those before.
            cluster.call("GET", "/vms")
        return len(sources) - len(closed.poll(0))


def test_a_user_is_served_beside_5000_idle_connections(cluster: Cluster) -> None:
    if resource.getrlimit(resource.RLIMIT_NOFILE)[0] < IDLE + 1000:
        skip("many-files", "the hard limit of open files is too low (ulimit -Hn)")
    sources = [f"127.0.1.{1 + index // BATCH}" for index in range(IDLE)]
    # On a busy machine the first may time out before the last is open.
    until("an answer while all are open", lambda: open_beside_a_user(cluster, sources) == IDLE)


def test_one_address_gets_only_its_share_of_connections(cluster: Cluster) -> None:
    sources = ["127.0.2.1"] * (PER_ADDRESS_MAX + BATCH)
    until("the others to be closed", lambda: open_beside_a_user(cluster, sources) == PER_ADDRESS_MAX)


def drip(cluster: Cluster, beginning: str) -> bytes:
    """Begins a request and adds a byte whenever the server stays silent. Returns its answer, if any."""
    tls = ssl.create_default_context(cafile=cluster.certificate)
    with tls.wrap_socket(connect(cluster.url), server_hostname="127.0.0.1") as connection:
        connection.sendall(beginning.encode())
        connection.settimeout(4)
        for _ in range(PATIENCE_S // 4):
            try:
                connection.sendall(b" ")
                return connection.recv(4096)
            except TimeoutError:
                continue
            except (ConnectionError, ssl.SSLEOFError):
                return b""
    raise AssertionError(f"the server still waits for the rest of {beginning!r}")


def test_silent_and_slow_clients_are_cut_off(cluster: Cluster) -> None:
    head = "POST /api/v1/session HTTP/1.1\r\nHost: c1\r\nContent-Type: application/json\r\n"
    with ThreadPoolExecutor() as clients, connect(cluster.url) as silent:
        slow_head = clients.submit(drip, cluster, f"{head}User-Agent: slow")
        slow_body = clients.submit(drip, cluster, f"{head}Content-Length: 1000\r\n\r\n")
        assert rest_of(silent) == b""
        cluster.call("GET", "/vms")
        # A byte that meets the closed connection resets it, and the answer may be lost.
        for client in (slow_head, slow_body):
            assert client.result()[:12] in (b"HTTP/1.1 408", b"")


@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl: openssl is not installed")
def test_an_expired_certificate_is_refused(cluster: Cluster, tmp_path: Path) -> None:
    files = issue(cluster.folder, "monitor", "short-lived")
    x509 = ("openssl", "x509", "-copy_extensions", "copy")
    request = run(*x509, "-x509toreq", "-in", files["cert"], "-key", files["key"])

    def valid_for(days: int) -> ssl.SSLContext:
        signed = tmp_path / f"{days}.pem"
        authority = ("-CA", files["ca"], "-CAkey", cluster.folder / "pki/ca.key", "-set_serial", "1")
        run(*x509, "-req", *authority, "-days", str(days), "-out", signed, stdin=request)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(files["ca"])
        tls.load_cert_chain(signed, files["key"])
        return tls

    def refusal(tls: ssl.SSLContext) -> str | None:
        plain = connect(f"https://{cluster.controllers[0]}")
        try:
            with tls.wrap_socket(plain, server_hostname="controller.drover") as connection:
                # A server of HTTP/2 speaks first.
                return None if connection.recv(1) else "closed"
        except ssl.SSLError as error:
            return str(error)

    assert refusal(valid_for(1)) is None
    expiring = valid_for(0)
    until("the refusal", lambda: "CERTIFICATE_EXPIRED" in str(refusal(expiring)))


def test_curl_reads_the_refusal_of_an_upload_over_http2(cluster: Cluster, tmp_path: Path) -> None:
    if not shutil.which("curl"):
        skip("curl", "curl is not installed")
    image = tmp_path / "image"
    image.write_bytes(bytes(4 << 20))
    upload = ["curl", "--http2", "--cacert", cluster.certificate, "-sS", "-X", "POST", "-T", str(image)]
    # The reset of the stream overtook the answer in most attempts, not in all.
    for _ in range(10):
        assert run(*upload, "-w", "%{http_code}", f"{cluster.url}/api/v1/images/refused").endswith("401")
