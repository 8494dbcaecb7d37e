//! Tests the leader's notes about Ceph, and the removal of its disks, hosts and pools.

use drover_proto::Code;
use drover_proto::v1::CephPhase::{self, Joining, Leaving, Purging, Ready, Returning};
use drover_proto::v1::DrainPhase;
use drover_proto::v1::command::Kind;

use crate::ceph;
use crate::ceph::support::*;
use crate::common::*;
use crate::operations::conflict_samples::message;
use crate::recovery::restore::confirm_restore;

/// The phase, `lost` and `abandon_data` of osd.1.
fn removal(c: &Cluster) -> (CephPhase, bool, bool) {
    let disk = c.state.ceph_disk("host1", "osd.1").unwrap();
    (disk.phase(), disk.lost, disk.abandon_data)
}

fn cancel() -> Kind {
    remove_disk(1, |asked| asked.cancel = true)
}

#[test]
fn a_removal_can_be_cancelled_until_the_purge_begins() {
    let mut c = managed();
    assert_eq!(c.ok(cancel()).ceph_daemon, Some(osd(1, Ready)));
    c.ok(remove_disk(1, |asked| {
        (asked.lost, asked.abandon_data) = (true, true)
    }));
    assert_eq!(removal(&c), (Leaving, true, true));
    assert_eq!(c.refused(join(1, osd(1, Ready))), Code::CephConflict);
    let purge = |c: &Cluster| note(&c.state, FSID, |note| note.changed = vec![osd(1, Purging)]);
    let late_purge = purge(&c);
    c.ok(cancel());
    assert_eq!(c.refused(late_purge), Code::Changed);
    c.ok(join(1, osd(1, Ready)));
    assert_eq!(removal(&c), (Returning, false, false));
    c.ok(purge(&c));
    c.ok(remove_disk(1, |asked| asked.lost = true));
    assert_eq!(removal(&c), (Purging, false, false));
    assert_eq!(c.refused(cancel()), Code::CephConflict);
    c.ok(note(&c.state, FSID, |note| note.dropped = vec![osd(1, Ready)]));
    assert_eq!(c.refused(cancel()), Code::CephDiskNotFound);
}

#[test]
fn bad_removals_and_notes_are_refused() {
    let mut c = managed();
    let fault = c.fault(remove_disk(1, |asked| asked.disk = "2".into()));
    assert!(fault.message.contains("which has osd.1 in"), "{fault}");
    for (field, kind) in [
        ("abandon_data", remove_disk(1, |asked| asked.abandon_data = true)),
        (
            "cancel",
            remove_disk(1, |asked| (asked.cancel, asked.lost) = (true, true)),
        ),
        ("fsid", note(&c.state, "ceph", |_| ())),
        (
            "flagged",
            note(&c.state, FSID, |note| note.flagged.extend(0..5_000_u32)),
        ),
        (
            "events.kind",
            note(&c.state, FSID, |note| {
                note.events.push(message!(CephEvent, kind: "host.empty"))
            }),
        ),
    ] {
        assert_eq!(c.fault(kind).field, field);
    }
}

#[test]
fn a_note_adds_events_and_changes_flags() {
    let mut c = foreign();
    let events = c.events_of(note(&c.state, FOREIGN_FSID, |note| {
        (note.flagged, note.unflagged) = (vec![7, 3, 7], vec![1]);
        note.events
            .push(message!(CephEvent, kind: "ceph.disk_down", host: "host1", message: "down"));
    }));
    assert_eq!(events, ["ceph.disk_down: down"]);
    assert_eq!(c.state.ceph().clusters[0].flagged_osds, [3, 7]);
}

#[test]
fn a_removed_host_loses_its_permit_and_its_daemons() {
    let mut c = managed();
    pass_gate(&mut c, "host1");
    c.ok(remove_host("host1"));
    assert_eq!(removal(&c), (Leaving, true, false));
    assert_eq!(c.state.ceph().permit, None);
    assert_eq!(c.refused(cancel()), Code::CephConflict);

    let mut c = foreign();
    c.ok(remove_host("host1"));
    let cluster = &c.state.ceph().clusters[0];
    assert!(cluster.daemons.is_empty() && cluster.flagged_osds == [1]);
}

#[test]
fn the_keys_are_forgotten_with_the_last_pool_and_host() {
    let mut c = managed();
    c.ok(ceph::pools::remove("default"));
    assert!(!c.state.is_gated_by_ceph("host1"));
    for host in ["host1", "host2", "host3"] {
        assert_eq!(c.state.ceph().identity, Some(identity()));
        c.ok(remove_host(host));
    }
    assert!(c.state.ceph().identity.is_none() && c.state.ceph().clusters.is_empty());
}

#[test]
fn a_pool_stays_while_flags_can_be_cleared_through_it() {
    let mut c = foreign();
    pass_gate(&mut c, "host1");
    c.ok(offer("host2", &["ceph1"]));
    assert_eq!(c.refused(ceph::pools::remove("ceph1")), Code::PoolInUse);
    c.ok(offer("host2", &[]));
    let events = c.events_of(ceph::pools::remove("ceph1"));
    assert!(events[1].contains("noout may remain on osd.1;"), "{events:?}");
    assert_eq!(c.state.host("host1").unwrap().ceph, None);
}

#[test]
fn no_removal_or_clearance_survives_a_cluster_restore() {
    let mut old = managed();
    old.ok(remove_host("host1"));
    pass_gate(&mut old, "host2");
    let mut c = restored_from(&old);
    assert_eq!(removal(&c), (Ready, false, false));
    assert!(c.state.ceph().has_permit("host2") && !drain_of(&c.state, "host2").ceph_cleared);
    assert_eq!(drain_of(&c.state, "host2").phase(), DrainPhase::Failed);
    assert_eq!(c.refused(remove_disk(1, |_| ())), Code::Recovering);
    c.ok(confirm_restore());
    c.ok(remove_host("host1"));
    assert_eq!(removal(&c), (Leaving, true, false));
}

fn remove_monitor(number: u32, cancel: bool) -> Kind {
    remove_disk(number, |asked| {
        (asked.disk, asked.cancel) = (format!("mon.host{number}"), cancel)
    })
}

#[test]
fn a_ceph_without_a_pool_can_be_dismantled_while_its_hosts_stay() {
    let mut c = managed();
    assert_eq!(c.refused(remove_monitor(1, false)), Code::CephConflict);
    c.ok(ceph::pools::remove("default"));
    for number in 1..=3 {
        c.ok(remove_disk(number, |_| ()));
        assert_eq!(c.state.ceph().identity, Some(identity()));
        c.ok(remove_monitor(number, false));
    }
    assert_eq!(c.state.ceph().identity, None);
    assert!(c.state.hosts().all(|host| host.ceph.is_none()));
}

#[test]
fn another_host_creates_ceph_after_an_unfinished_first_monitor_is_removed() {
    let mut c = bare_hosts(2);
    c.ok(join(1, monitor(1, Joining)));
    c.ok(remove_monitor(1, false));
    c.ok(join(2, monitor(2, Joining)));
    assert_eq!(c.state.ceph().managed().unwrap().daemons, [monitor(2, Joining)]);
}

#[test]
fn a_cancelled_removal_makes_a_monitor_ready_at_once() {
    let mut c = managed();
    c.ok(note(&c.state, FSID, |note| {
        note.changed = vec![monitor(1, Leaving)]
    }));
    assert_eq!(c.ok(remove_monitor(1, true)).ceph_daemon, Some(monitor(1, Ready)));
}
