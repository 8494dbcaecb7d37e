"""Provides an empty cluster behind nginx for controller/web/tests/cluster/first-vm.spec.ts."""

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from browser import playwright, require_browser
from cluster import CTL, PROBE, Cluster, agent_config, create_pools, single_controller
from machine import CONTAINED, PORTS, TARGET, daemon, require_pid_namespaces, run, skip, until
from proxies import nginx

HOSTS = ("host1", "host2", "host3")
BRIDGE = "first-vm"


def require_host_tools() -> None:
    for program in ("ip", "nft", "mke2fs"):
        if not shutil.which(program):
            skip(program, f"{program} is not installed")
    if not os.access("/dev/net/tun", os.R_OK | os.W_OK):
        skip("tun", "cannot open /dev/net/tun")
    require_pid_namespaces()


def disk_image(folder: Path) -> Path:
    """A disk that boots the probe guest as a cloud image boots Linux: by an entry for the boot loader."""
    boot, image = folder / "root/boot", folder / "cloud.raw"
    (boot / "loader/entries").mkdir(parents=True)
    shutil.copy(TARGET / "guest/probe", boot)
    entry = f"linux /boot/probe\noptions {PROBE['cmdline']} net=echo ip=192.0.2.2\n"
    (boot / "loader/entries/probe.conf").write_text(entry)
    run("mke2fs", "-q", "-t", "ext4", "-d", boot.parent, image, "16M")
    return image


@contextmanager
def empty_hosts(cluster: Cluster) -> Iterator[None]:
    """Adds hosts that share a bridge and two pools, and have no image."""
    pools = create_pools(cluster, "default", "fast")
    networks = {"bridges": {"lan": {"bridge": BRIDGE}}}
    run("ip", "link", "add", "name", BRIDGE, "up", "type", "bridge")
    with ExitStack() as agents:
        for name in HOSTS:
            file = agent_config(cluster, name, images_dir="images", pools=pools, networks=networks)
            file.with_name("images").mkdir()
            agents.enter_context(daemon(*CONTAINED, CTL.with_name("drover-agent"), "--config", file))

        def offered() -> list[list[str]]:
            return [host["networks"] + host["pools"] for host in cluster.call("GET", "/hosts")["items"]]

        until("all hosts", lambda: offered() == [["lan", *pools]] * len(HOSTS))
        yield


@pytest.mark.usefixtures("kvm")
def test_from_an_empty_cluster_behind_nginx(tmp_path_factory: pytest.TempPathFactory) -> None:
    require_browser()
    require_host_tools()
    # A short path, because the VMMs' sockets are in it.
    folder = tmp_path_factory.mktemp("f")
    image, port = disk_image(folder / "mirror"), next(PORTS)
    image_url = f"http://127.0.0.1:{port}/{image.name}"
    with (
        daemon(sys.executable, "-m", "http.server", "-b", "127.0.0.1", "-d", image.parent, str(port)),
        single_controller(
            folder, trusted_proxies=["127.0.0.1"], media={"url_prefixes": [image_url]}
        ) as cluster,
        empty_hosts(cluster),
        nginx(cluster) as url,
    ):
        playwright(cluster, "first-vm", DROVER_URL=url, DROVER_IMAGE=str(image), DROVER_IMAGE_URL=image_url)
