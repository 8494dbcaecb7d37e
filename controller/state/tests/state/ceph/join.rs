//! Tests the records of `ctl ceph join`, and what hosts and placement derive from them.

use drover_proto::Code;
use drover_proto::v1::CephPhase::{Joining, Leaving, Ready};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{CephDaemon, CephIdentity};
use drover_state::levels::{CEPH_ON_HOSTS, level_of};
use drover_state::limits::CEPH_CHANGES_MAX;
use drover_state::placement::{Purpose, select_host};
use drover_state::{DecodeError, State, desired};
use prost::Message;

use crate::ceph;
use crate::ceph::support::*;
use crate::common::*;
use crate::operations::conflict_samples::message;
use crate::recovery::restore::{confirm_restore, says};

fn with_identity(change: impl FnOnce(&mut CephIdentity)) -> Kind {
    join_with(1, |asked| change(asked.identity.as_mut().unwrap()))
}

fn with_osd(change: impl FnOnce(&mut CephDaemon)) -> Kind {
    let mut daemon = osd(1, Ready);
    change(&mut daemon);
    join(1, daemon)
}

#[test]
fn the_first_identity_wins() {
    let mut c = bare_hosts(1);
    let read = Kind::JoinCeph(message!(JoinCephRequest, host: "host1"));
    assert_eq!(level_of(&read), CEPH_ON_HOSTS);
    c.ok(read);
    assert_eq!(without_audit(&c.state).ceph, None);
    assert_eq!(
        c.ok(with_identity(|_| ())),
        message!(CommandResponse, current: true)
    );
    c.ok(note(&c.state, FOREIGN_FSID, |_| ()));
    c.ok(with_identity(|other| other.fsid = FOREIGN_FSID.into()));
    assert_eq!(c.state.ceph().identity, Some(identity()));
    assert_eq!(c.state.ceph().revision, 1);
}

#[test]
fn rotated_keys_replace_the_recorded_ones_and_reach_the_hosts() {
    let replace = |change: fn(&mut CephIdentity)| {
        join_with(1, |asked| {
            asked.replace_keys = true;
            change(asked.identity.as_mut().unwrap());
        })
    };
    let mut c = managed();
    let rotation = replace(|new| (new.client_key, new.network) = ("N".repeat(40), String::new()));
    assert!(level_of(&rotation) > CEPH_ON_HOSTS);
    c.ok(rotation);
    assert_eq!(
        c.fault(replace(|new| new.fsid = FOREIGN_FSID.into())).field,
        "identity.fsid"
    );
    assert_eq!(
        c.fault(replace(|new| new.admin_key.clear())).field,
        "identity.admin_key"
    );
    c.ok(with_identity(|_| ()));
    let expected = CephIdentity {
        client_key: "N".repeat(40),
        ..identity()
    };
    assert_eq!(desired(&c.state, "host2").ceph.unwrap().key, expected.client_key);
    assert_eq!(c.state.ceph().identity, Some(expected));
}

#[test]
fn bad_requests_are_refused_with_their_field_and_without_keys() {
    let mut c = foreign();
    for (field, kind) in [
        ("host", join_with(9, |_| ())),
        ("identity.fsid", with_identity(|new| new.fsid.push('\n'))),
        (
            "identity.fsid",
            with_identity(|new| new.fsid = FOREIGN_FSID.into()),
        ),
        (
            "identity.network",
            with_identity(|new| new.network = "lan".into()),
        ),
        (
            "identity.admin_key",
            with_identity(|new| new.admin_key.push('\n')),
        ),
        (
            "fsid",
            join_with(1, |asked| {
                (asked.fsid, asked.pool_created) = (FOREIGN_FSID.into(), true)
            }),
        ),
        (
            "daemons",
            join_with(1, |asked| {
                asked.daemons = vec![osd(1, Ready); CEPH_CHANGES_MAX + 1]
            }),
        ),
        ("daemons.kind", with_osd(|disk| disk.kind = 7)),
        ("daemons.phase", join(1, osd(1, Leaving))),
        ("daemons.id", with_osd(|disk| disk.id = "1".into())),
        ("daemons.host", join(1, osd(2, Ready))),
        ("daemons.host", join(1, monitor(2, Joining))),
        ("daemons.address", with_osd(|disk| disk.address = "host1".into())),
        ("daemons.osd", with_osd(|disk| disk.osd = None)),
    ] {
        let fault = c.fault(kind);
        assert_eq!(fault.field, field);
        assert!(!fault.message.contains("AAAA"), "{fault}");
    }
}

#[test]
fn other_hosts_wait_for_the_first_monitor() {
    let mut c = bare_hosts(2);
    c.ok(join(1, monitor(1, Joining)));
    assert_eq!(c.refused(join(2, monitor(2, Joining))), Code::CephUnavailable);
    assert_eq!(desired(&c.state, "host2").ceph, None);
    assert_eq!(
        c.events_of(join(1, monitor(1, Ready))),
        ["ceph.monitor_added: user/test added mon.host1 on host1 to Ceph"]
    );
    c.ok(join(2, monitor(2, Joining)));
    let sent = desired(&c.state, "host2");
    let client = sent.ceph.unwrap();
    assert_eq!(client.monitors, ["192.0.2.1", "192.0.2.2"]);
    assert_eq!(client.key, identity().client_key);
    assert!(client.pool.is_empty() && !sent.runs_ceph);
}

#[test]
fn a_fourth_monitor_needs_a_request_and_a_sixth_is_refused() {
    let mut c = bare_hosts(6);
    let monitors = |c: &Cluster| c.state.ceph().managed().unwrap().monitors().count();
    c.ok(join(1, monitor(1, Ready)));
    for number in 2..=4 {
        c.ok(join(number, monitor(number, Joining)));
    }
    assert_eq!(monitors(&c), 3);
    let extra = |number| {
        join_with(number, |asked| {
            (asked.daemons, asked.extra_monitor) = (vec![monitor(number, Joining)], true)
        })
    };
    c.ok(extra(4));
    c.ok(extra(5));
    assert_eq!(monitors(&c), 5);
    assert_eq!(c.refused(extra(6)), Code::CephConflict);
}

#[test]
fn a_repeated_join_changes_nothing() {
    let mut c = managed();
    let before = without_audit(&c.state);
    let known = osd(1, Ready);
    c.ok(join(
        1,
        message!(CephDaemon, kind: known.kind, id: known.id, phase: Joining),
    ));
    c.ok(join(
        1,
        CephDaemon {
            address: "192.0.2.99".into(),
            ..monitor(2, Ready)
        },
    ));
    c.ok(pool_created());
    assert_eq!(without_audit(&c.state), before);
}

#[test]
fn a_disk_can_move_to_another_host_but_a_monitor_cannot() {
    let mut c = managed();
    let moved = |daemon: CephDaemon| {
        join(
            2,
            CephDaemon {
                host: String::new(),
                ..daemon
            },
        )
    };
    c.ok(moved(osd(1, Ready)));
    let osds: Vec<u32> = c.state.hosts().map(|host| host.ceph.unwrap().osds).collect();
    assert_eq!(osds, [0, 2, 1]);
    assert_eq!(c.refused(moved(monitor(1, Ready))), Code::CephConflict);
}

#[test]
fn the_pool_gets_a_free_name_and_is_hidden_from_older_agents() {
    let mut c = bare_hosts(1);
    c.ok(offer("host1", &["default"]));
    c.ok(ceph::pools::add(|pool| pool.name = "ceph".into()));
    c.ok(join(1, monitor(1, Ready)));
    c.ok(note(&c.state, FSID, |note| note.pools = vec!["ceph".into()]));
    c.ok(pool_created());
    c.ok(note(&c.state, FOREIGN_FSID, |note| {
        note.pools = vec!["ceph-2".into()]
    }));
    assert_eq!(c.state.ceph().managed().unwrap().pools, ["ceph", "ceph-2"]);
    let sent = desired(&c.state, "host1");
    assert_eq!(sent.all_ceph_pools().len(), 1);
    assert_eq!(sent.ceph.unwrap().pool, "ceph-2");
    let own = without_audit(&c.state).ceph_pools.remove(1);
    let twin = message!(AddPoolRequest, name: "a", conf: own.conf, rbd_pool: own.rbd_pool, keyring: own.keyring, user: own.user);
    assert_eq!(c.refused(Kind::AddPool(twin)), Code::PoolExists);
}

#[test]
fn volumes_get_their_pool_back_after_the_restore_of_a_backup_without_ceph() {
    for still_offered in [&["default"][..], &[][..]] {
        let mut c = restored_from(&bare_hosts(1));
        c.ok(says("host1", Vec::new(), &[]));
        c.ok(confirm_restore());
        c.ok(offer("host1", &["default"]));
        c.ok(create_volume("data", "default", 1 << 20));
        c.ok(offer("host1", still_offered));
        c.ok(pool_created());
        assert_eq!(c.state.managed_pool_name(), Some("default"));
    }
}

#[test]
fn a_volume_never_falls_back_from_the_managed_pool_to_a_local_one() {
    let mut c = managed();
    let mut spec = host_spec("host1");
    (spec.local_pool, spec.pools) = ("local-host1".into(), vec!["local-host1".into()]);
    c.ok(Kind::RegisterHost(spec));
    assert_eq!(c.refused(create_volume("data", "", 1 << 20)), Code::PoolNotFound);
}

#[test]
fn placement_reserves_cephs_memory_up_to_three_quarters_of_a_host() {
    let mut c = bare_hosts(1);
    let assert_largest_vm = |c: &Cluster, largest_mib: u64| {
        for memory_mib in [largest_mib, largest_mib + 2] {
            let mut spec = vm_spec("vm1");
            spec.memory_mib = memory_mib;
            assert_eq!(
                select_host(&c.state, &spec, Purpose::Start).is_ok(),
                memory_mib == largest_mib
            );
        }
    };
    c.ok(with_osd(|disk| disk.memory_mib = 1_000));
    assert_largest_vm(&c, HOST_MEMORY_MIB / 4);
    let mut larger = host_spec("host1");
    larger.capacity.as_mut().unwrap().memory_mib = 4_000;
    c.ok(Kind::RegisterHost(larger));
    assert_largest_vm(&c, 3_000);
}

#[test]
fn a_state_with_unsorted_daemons_is_refused() {
    let mut snapshot = without_audit(&managed().state);
    snapshot.ceph.as_mut().unwrap().clusters[0].daemons.reverse();
    assert!(matches!(
        State::decode(&snapshot.encode_to_vec()),
        Err(DecodeError::List("Ceph records"))
    ));
}

#[test]
fn a_ceph_whose_pool_was_added_by_hand_becomes_managed_again() {
    let mut c = foreign();
    c.ok(join_with(1, |asked| {
        asked.identity.as_mut().unwrap().fsid = FOREIGN_FSID.into();
        (asked.fsid, asked.daemons) = (FOREIGN_FSID.into(), vec![monitor(1, Ready)]);
    }));
    let cluster = c.state.ceph().managed().unwrap();
    assert_eq!(cluster.daemons, [monitor(1, Ready), osd(1, Ready)]);
    assert!(cluster.pools == ["ceph1"] && cluster.flagged_osds == [1]);
}
