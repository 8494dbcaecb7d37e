//! The runbook's procedures for lost state: of controllers, of a host's system, of a whole host, and of all monitors.

use drover_chaos_cluster::lab::token_in;
use drover_chaos_cluster::storage_site::{NODES, Site, address, items};
use serde_json::{Value, json};

use super::{RUNBOOK, STATUS, cluster, osd_uuids, run_with_writers};
use crate::procedure::Procedure;
use crate::quickstart::assert_has;

const CONTROLLER_CONFIG: &str = "/etc/drover/controller.json";
const ROTATE_KEY: &str = r#"ceph auth get client.admin | sed "s|key = .*|key = $(ceph-authtool --gen-print-key)|" > rotated
ceph auth import -i rotated; cat rotated > /etc/ceph/ceph.client.admin.keyring"#;
/// The monitors keep using the key in their folders, so a new monitor needs that one.
const IMPORT_MONITOR_KEY: &str = r#"ceph auth get mon. | sed "s|key = .*|key = $(ceph-authtool --gen-print-key)|" | ceph auth import -i -"#;
/// Succeeds if this host's keyring works, and Ceph still has the rotated key.
const HAS_ROTATED_KEY: &str = r#"test "$(ceph auth get-key client.admin)" = "$(ceph-authtool rotated --name client.admin --print-key)""#;

fn restore(site: &Site, backup: &str) {
    site.on_all("systemctl stop drover-controller; rm -r /var/lib/drover/controller");
    let member =
        |(id, name): (u32, &str)| json!({"id": id, "name": name, "addr": format!("{}:7001", address(name))});
    let members: Vec<Value> = (1..).zip(NODES).map(member).collect();
    for (member, node) in members.iter().zip(NODES) {
        let fields = json!({"id": member["id"], "join": false, "members": members});
        site.on(node).edit(CONTROLLER_CONFIG, CONTROLLER_CONFIG, &fields);
    }
    site.on_all("systemctl start drover-controller");
    let admin = site.admin();
    admin.retry("ctl ca entrust /etc/drover/ca");
    admin.retry(&format!("ctl cluster restore {backup}"));
    admin.await_words("ctl events", "cluster.recovered");
    admin.run("ctl cluster restore --end --yes");
}

/// The backup is older than Ceph, so no OSD has a record.
fn old_backup(site: &mut Site) {
    let uuids = osd_uuids(site);
    let reserved = || site.admin().json("ctl host show node3 -o json")["ceph"].clone();
    let reserved_before = reserved();
    restore(site, "before-ceph.backup");
    site.await_writes();
    let mut steps = Procedure::read(&site.lab, RUNBOOK, "The cluster was restored from a backup", &[]);
    let join = steps.take("ctl ceph join").command;
    assert_has(&site.admin().run(&join), "pool default is ready");
    site.admin()
        .await_words("ctl events | grep ceph.adopted", "osd.2");
    site.await_health();
    site.on("node3").run(&join);
    assert_eq!(reserved(), reserved_before);
    assert_eq!(osd_uuids(site), uuids);
}

/// The other hosts get the key from the cluster, and so do the new systems of the later steps.
fn rotated_key(site: &mut Site) {
    site.on("node1").run(IMPORT_MONITOR_KEY);
    site.on("node1").run(ROTATE_KEY);
    site.on("node2")
        .await_refusal("ceph --connect-timeout 10 health", "");
    for node in NODES {
        site.on(node).run(&format!("ctl ceph join; {HAS_ROTATED_KEY}"));
    }
}

/// Makes a machine with a new system a controller and a host again.
fn join_cluster(site: &Site, host: &str) {
    let admin = site.admin();
    admin.run(&format!("ctl controller remove {host}"));
    site.reinstall(host);
    admin.await_words("ctl ca revoked", &format!("controller/{host}"));
    let token = token_in(&admin.run("ctl cluster join-token --controller"));
    site.on(host).run(&format!("ctl join {token}"));
}

fn reinstalled(site: &mut Site) {
    let uuids = osd_uuids(site);
    site.lose("node2", "true");
    let mut steps = Procedure::read(&site.lab, RUNBOOK, "A host was reinstalled", &[]);
    for command in ["ctl host confirm-off", "ctl host remove"] {
        site.admin().run(&steps.take(command).command);
    }
    join_cluster(site, "node2");
    assert_has(
        &site.on("node2").run(&steps.take("ctl ceph join").command),
        "osd.1 is up on node2",
    );
    assert_eq!(osd_uuids(site), uuids);
}

fn gone_for_good(site: &mut Site) {
    site.lose("node3", "true");
    let admin = site.admin();
    let mut steps = Procedure::read(&site.lab, RUNBOOK, "A host is gone for good", &[]);
    admin.run(&steps.take("ctl host confirm-off").command);
    let remove = steps.take("ctl host remove").command;

    site.on("node2").run("systemctl stop ceph-osd@1");
    admin.await_words("ceph status", "not active");
    admin.await_refusal(&remove, "may have the last copy");
    site.on("node2").run("systemctl start ceph-osd@1");

    admin.retry(&remove);
    admin.await_ceph(|ceph| items(&ceph["disks"]).len() == 2 && items(&ceph["monitors"]).len() == 2);
    admin.run("{ ceph osd tree; ceph mon dump; ceph auth ls | grep -v key:; } > maps; ! grep -E 'node3|osd\\.2' maps");
    admin.await_words(STATUS, "[few_monitors]");
    site.await_writes();

    join_cluster(site, "node3");
    let join = steps.take("ctl ceph join").command;
    site.on("node3").await_refusal(&join, "--wipe");
    assert_has(
        &site.on("node3").run(&format!("{join} --wipe")),
        "osd.2 is up on node3",
    );
}

fn all_monitors(site: &mut Site) {
    site.stop_writers();
    site.on_all("systemctl stop 'ceph-mon@*'; rm /var/lib/ceph/mon/ceph-*/store.db/*");
    site.admin().await_words(STATUS, "[no_answer]");
    {
        let mut steps = Procedure::read(&site.lab, RUNBOOK, "Rebuilding all monitors", &[]);
        for command in ["systemctl stop", "mv"] {
            site.on_all(&steps.take(command).command);
        }
        // The machines share their working folder, so nothing needs to be copied.
        let collect = steps.take("mkdir").command;
        for node in NODES.into_iter().rev() {
            site.on(node).run(&collect);
        }
        for command in [
            "monmaptool",
            "ceph-monstore-tool",
            "cp",
            "systemctl start",
            "for id",
        ] {
            site.admin().run(&steps.take(command).command);
        }
        let join = steps.take("ctl ceph join").command;
        for node in NODES {
            site.on(node).run(&join);
        }
    }
    site.await_health();
    site.spread_writers();
}

#[test]
fn the_runbook_recovers_from_the_loss_of_controllers_hosts_and_all_monitors() {
    let Some(site) = cluster() else { return };
    site.admin().run("ctl cluster backup before-ceph.backup");
    site.join_ceph();
    run_with_writers(
        site,
        &[
            ("old-backup", old_backup),
            ("rotated-key", rotated_key),
            ("reinstalled", reinstalled),
            ("gone-for-good", gone_for_good),
            ("all-monitors", all_monitors),
        ],
    );
}
