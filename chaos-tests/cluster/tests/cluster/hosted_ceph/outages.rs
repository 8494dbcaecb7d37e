//! Outages from which Ceph returns by itself.

use drover_chaos_cluster::storage_site::{NODES, Site, items};
use serde_json::Value;

use super::{STATUS, await_noout, cluster, mentions, run_with_writers};

/// An OSD exits with code 0 when it has been marked down too often. Debian's unit allows only three starts.
fn link_failures(site: &mut Site) {
    let node = site.on("node3");
    let await_restart = |count: u32| {
        node.retry(&format!(
            "test $(systemctl show -p NRestarts --value ceph-osd@2) -ge {count}; pgrep -x ceph-osd"
        ));
    };
    node.run("ceph daemon osd.2 config set osd_max_markdown_count 0; ip link set eth0 down");
    site.admin().await_words(STATUS, "osd.2 on node3");
    node.run("ip link set eth0 up");
    await_restart(1);
    for count in [2, 3] {
        node.retry("systemctl kill --kill-who main --signal KILL ceph-osd@2");
        await_restart(count);
    }
}

/// The agent of node3 starts without a way to Ceph, as on a host outside its network. The daemons of node3 keep theirs.
fn outside_network(site: &mut Site) {
    site.move_writers_from("node3");
    site.on("node3").run(
        "nft 'add table inet outside; add chain inet outside output { type filter hook output priority 0; }'
        nft 'add rule inet outside output meta skuid drover tcp dport { 3300, 6800-6999 } drop'
        systemctl restart drover-agent",
    );
    let is_unusable = |alert: &Value| alert["kind"] == "pool_unusable";
    site.admin().await_json("ctl alert list -o json", |alerts| {
        items(alerts)
            .iter()
            .any(|alert| is_unusable(alert) && mentions(&alert["remedy"], "node3 can reach"))
    });
    site.on("node3").run("nft delete table inet outside");
    site.admin().await_json("ctl alert list -o json", |alerts| {
        !items(alerts).iter().any(is_unusable)
    });
}

fn no_controllers(site: &mut Site) {
    site.on_all("systemctl stop drover-controller");
    let node = site.on("node2");
    node.run(
        "systemd-run --unit leave --uid drover drover-agent --config /etc/drover/agent.json --leave 600",
    );
    node.await_words(
        "journalctl -u leave",
        "guests of other hosts may need its Ceph daemons",
    );
    node.run("systemctl is-active leave; systemctl stop leave");
    site.await_writes();
    node.run("systemctl restart ceph-mon@node2 ceph-osd@1");
    node.await_json("ceph daemon osd.1 status", |osd| osd["state"] == "active");
    site.await_writes();
    site.on_all("systemctl start drover-controller");
}

fn two_hosts(site: &mut Site) {
    site.lose("node3", "true");
    site.cut_power("node2");
    let flushed = site.writers[0].progress().flushed;
    site.admin()
        .await_refusal("ctl host keep-running --yes", "cannot help while Ceph");
    // This also makes the outage outlast the timers of Ceph.
    site.admin()
        .await_refusal("timeout 15 rados -p drover put alone ssh.sh", "");
    // The answer to one write may have been on its way.
    assert!(
        site.writers[0].progress().flushed <= flushed + 1,
        "a write with one copy was answered"
    );
    site.power_on("node2");
    site.await_writes();
    site.power_on("node3");
}

/// The writers ask for their disks before Ceph runs.
fn cold_start(site: &mut Site) {
    for node in NODES {
        site.power_on(node);
    }
    site.spread_writers();
}

fn power_cut(site: &mut Site) {
    for node in NODES {
        site.cut_power(node);
    }
    cold_start(site);
}

fn shutdown(site: &mut Site) {
    site.stop_writers();
    site.admin().run("ctl cluster shutdown --yes");
    await_noout(site, &[0, 1, 2]);
    site.on_all("systemd-run --on-active=2 --timer-property=AccuracySec=1s systemctl poweroff");
    for node in NODES {
        site.lab.await_off(node);
    }
    cold_start(site);
    site.admin().await_words("ctl events", "cluster.started");
    await_noout(site, &[]);
}

#[test]
fn ceph_returns_by_itself_after_outages_of_links_controllers_and_power() {
    let Some(site) = cluster() else { return };
    site.join_ceph();
    run_with_writers(
        site,
        &[
            ("link-failures", link_failures),
            ("outside-network", outside_network),
            ("no-controllers", no_controllers),
            ("two-hosts", two_hosts),
            ("power-cut", power_cut),
            ("shutdown", shutdown),
        ],
    );
}
