//! Tests UUIDs of VMs, and what happens to references when an object is deleted and its name is used again.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::*;
use crate::recovery::restore::{formed, formed_at_level};
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    ChangeVmRequest, CreateToken, CreateUserRequest, CreateVm, DeleteUserRequest, DrainHostRequest,
    MigrationPhase, NoteDrain, RaiseFeatureLevel, RemoveHostRequest, SnapshotUpdate, StateSnapshot, Token,
    User, VmSpec, VmState,
};
use drover_state::access::hash_secret;
use drover_state::levels::IDENTITIES;
use drover_state::{
    State, broken_references, check_image_unused, desired, epoch_of, host_of, labels_of_snapshot, revision,
    uuid_of,
};
use proptest::prelude::*;
use prost::Message;

const MIB: u64 = 1 << 20;
const HOSTS: [&str; 2] = ["host1", "host2"];
const INTACT: [&str; 0] = [];

/// Two hosts, the network `lan`, and the volumes `base` and `data`.
fn cluster_at(level: u32) -> Cluster {
    let mut c = formed_at_level("prod", 1_796_000_000_000, level);
    for host in HOSTS {
        c.ok(Kind::RegisterHost(host_spec(host)));
    }
    c.ok(create_network("lan", 0, "10.1.0.0/24"));
    for volume in ["base", "data"] {
        c.ok(create_volume(volume, "", MIB));
    }
    c
}

fn cluster() -> Cluster {
    cluster_at(IDENTITIES)
}

fn raise_level(c: &mut Cluster) {
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: IDENTITIES }));
}

/// Creates `web` by `create`, runs it on host1 and takes its snapshot `nightly`; returns the snapshot's id.
fn web_with_snapshot(c: &mut Cluster, create: Kind) -> String {
    c.ok(create);
    c.run("web", "host1");
    let id = c.ok(take("web", "nightly")).snapshot.unwrap().id;
    c.ok(news("host1", &id, c.epoch("web"), SnapshotUpdate::Done));
    id
}

/// Ends the run of `web` by a stop or a deletion.
fn end_web(c: &mut Cluster, command: fn(&str) -> Kind) {
    let (host, epoch) = (host_of(c.vm("web")).to_owned(), c.epoch("web"));
    c.ok(command("web"));
    c.ok(report(&host, "web", epoch, VmState::Stopped));
}

fn uuid(c: &Cluster, vm: &str) -> String {
    uuid_of(c.vm(vm)).to_owned()
}

fn change(request: ChangeVmRequest) -> Kind {
    Kind::ChangeVm(ChangeVmRequest {
        vm: "web".into(),
        ..request
    })
}

fn drain(host: &str) -> Kind {
    Kind::DrainHost(DrainHostRequest {
        name: host.into(),
        ..DrainHostRequest::default()
    })
}

fn remove_host(host: &str) -> Kind {
    Kind::RemoveHost(RemoveHostRequest {
        name: host.into(),
        ..RemoveHostRequest::default()
    })
}

#[test]
fn a_uuid_survives_migrations_and_restores_and_a_clone_gets_another() {
    let mut c = cluster();
    web_with_snapshot(&mut c, create("web"));
    let first = uuid(&c, "web");
    let id = c.copying("web", "host2");
    assert_eq!(
        desired(&c.state, "host2").vms[0].spec.as_ref().unwrap().uuid,
        first
    );
    c.ok(commit(&id, "host2", "web", 2));
    assert_eq!(c.ok(finish(&id, 1)).migration.unwrap().vm_uuid, first);
    end_web(&mut c, stop);
    c.ok(restore("web", "nightly", ""));
    c.ok(restore("web", "nightly", "copy"));
    assert_eq!(uuid(&c, "web"), first);
    assert_ne!(uuid(&c, "copy"), first);
    assert_eq!(broken_references(&c.state), INTACT);
}

#[test]
fn a_client_cannot_choose_the_uuid() {
    const CHOSEN: &str = "00000000-0000-8000-8000-000000000000";
    for level in [1, IDENTITIES] {
        let mut c = cluster_at(level);
        let spec = Some(VmSpec {
            uuid: CHOSEN.into(),
            ..vm_spec("web")
        });
        c.ok(Kind::CreateVm(CreateVm { spec, start: false }));
        assert_ne!(uuid(&c, "web"), CHOSEN);
        assert_eq!(uuid(&c, "web").is_empty(), level < IDENTITIES);
    }
}

#[test]
fn uuids_differ_within_a_millisecond_and_between_clusters_of_one_name() {
    let mut used = BTreeSet::new();
    for formed_ms in [1_000, 2_000] {
        let mut c = formed("prod", formed_ms);
        c.ok(Kind::RegisterHost(host_spec("host1")));
        for _ in 0..2 {
            c.now_ms = 5_000;
            c.ok(create("web"));
            assert!(used.insert(uuid(&c, "web")));
            c.ok(delete("web"));
        }
    }
}

#[test]
fn recreated_vm_gets_different_revision() {
    let mut c = cluster();
    c.ok(create("web"));
    let read = revision(&c.state, "vm/web");
    c.ok(delete("web"));
    c.ok(create("web"));
    assert_ne!(revision(&c.state, "vm/web"), read);
}

#[test]
fn recreated_vm_does_not_inherit_the_deleted_vms_snapshots() {
    let mut c = cluster();
    let old = web_with_snapshot(&mut c, create_with_disks("web", &["data"]));
    end_web(&mut c, delete);
    c.ok(create_with_disks("web", &["data"]));
    c.ok(stop("web"));
    for by_name in [restore("web", "nightly", ""), drop_snapshot("web", "nightly")] {
        let fault = c.fault(by_name);
        assert_eq!(fault.code, Code::SnapshotNotFound);
        assert!(fault.message.contains(&old), "{fault}");
    }
    let fault = c.fault(restore("web", &old, ""));
    assert_eq!(fault.code, Code::VmNotFound);
    assert!(fault.message.contains("--as"), "{fault}");
    let new = web_with_snapshot(&mut c, start("web"));
    assert_eq!(c.state.snapshot_of("web", "nightly", "name").unwrap().id, new);
    c.ok(restore("web", &old, "copy"));
    let shown = c
        .state
        .snapshots()
        .map(|snapshot| c.state.snapshot_for_client(snapshot).vm_deleted);
    assert_eq!(shown.collect::<Vec<_>>(), [true, false]);
}

#[test]
fn a_deleted_vms_snapshot_is_found_by_name_unless_that_is_ambiguous() {
    let mut c = cluster();
    web_with_snapshot(&mut c, create("web"));
    end_web(&mut c, delete);
    c.clone().ok(restore("web", "nightly", "web"));
    web_with_snapshot(&mut c, create("web"));
    end_web(&mut c, delete);
    let fault = c.fault(restore("web", "nightly", "copy"));
    assert_eq!(fault.code, Code::InvalidArgument);
    assert!(fault.message.contains("s1, s2"), "{fault}");
    c.ok(restore("web", "s2", "copy"));
}

#[test]
fn snapshot_limit_ignores_deleted_vm_of_same_name() {
    let mut c = cluster();
    web_with_snapshot(&mut c, create("web"));
    for number in 2..=drover_state::limits::SNAPSHOTS_OF_VM_MAX {
        c.ok(take("web", ""));
        c.ok(news("host1", &format!("s{number}"), 1, SnapshotUpdate::Done));
    }
    assert_eq!(c.refused(take("web", "")), Code::InvalidArgument);
    end_web(&mut c, delete);
    web_with_snapshot(&mut c, create("web"));
}

#[test]
fn vm_deletion_lists_remaining_volumes_and_snapshots() {
    let mut c = cluster();
    web_with_snapshot(&mut c, create_with_disks("web", &["data", "base:ro"]));
    c.ok(restore("web", "nightly", "copy"));
    let left = c.ok(delete("copy")).vm.unwrap().left_behind.unwrap();
    assert_eq!(
        left.volumes,
        ["base"],
        "the clone never ran, so its own volume is deleted"
    );
    let left = c.ok(delete("web")).vm.unwrap().left_behind.unwrap();
    assert_eq!(left.volumes, ["base", "data"]);
    assert_eq!(left.snapshots, ["s1"]);
    let deleted = uuid(&c, "web");
    c.ok(report("host1", "web", 1, VmState::Stopped));
    let event = c.state.events_after(0, usize::MAX).last().unwrap();
    assert_eq!(
        event.message,
        "web was deleted; its volumes remain: base, data; its snapshots remain: s1"
    );
    assert_eq!(event.vm_uuid, deleted);
}

#[test]
fn snapshots_keep_the_last_labels_of_their_deleted_vm() {
    let mut c = cluster();
    let label = |label: &str| {
        change(ChangeVmRequest {
            set_labels: vec![label.into()],
            ..ChangeVmRequest::default()
        })
    };
    c.ok(create("web"));
    let id = web_with_snapshot(&mut c, label("team=a"));
    c.ok(label("team=b"));
    end_web(&mut c, delete);
    c.ok(create("web"));
    c.ok(label("team=c"));
    assert_eq!(
        labels_of_snapshot(&c.state, c.state.snapshot(&id).unwrap()),
        ["team=b"]
    );
}

#[test]
fn snapshot_blocks_deletion_of_its_dependencies() {
    let mut c = cluster();
    let Kind::CreateVm(mut web) = create_with_disks("web", &["data", "base:ro"]) else {
        unreachable!()
    };
    web.spec.as_mut().unwrap().nics = vec![drover_proto::v1::VmNic {
        network: "lan".into(),
        ..Default::default()
    }];
    web_with_snapshot(&mut c, Kind::CreateVm(web));
    end_web(&mut c, delete);
    for (fault, code) in [
        (c.fault(delete_volume("base")), Code::VolumeInUse),
        (c.fault(delete_network("lan")), Code::NetworkInUse),
        (check_image_unused(&c.state, "probe").unwrap_err(), Code::VmState),
    ] {
        assert_eq!(fault.code, code);
        assert!(fault.message.contains("snapshot s1 of web"), "{fault}");
    }
    c.ok(delete_volume("data"));
    c.clone().ok(restore("web", "nightly", "copy"));
    c.ok(drop_snapshot("web", "nightly"));
    c.ok(delete_volume("base"));
    c.ok(delete_network("lan"));
    assert_eq!(check_image_unused(&c.state, "probe"), Ok(()));
}

#[test]
fn image_needed_to_cancel_a_restore_cannot_be_deleted() {
    let mut c = cluster();
    c.ok(create("web"));
    let mut state = StateSnapshot::decode(c.state.encode().as_slice()).unwrap();
    state.vms[0].spec_before_restore = Some(VmSpec {
        initrd: "initramfs".into(),
        ..vm_spec("web")
    });
    let state = State::decode(&state.encode_to_vec()).unwrap();
    assert_eq!(
        check_image_unused(&state, "initramfs").unwrap_err().code,
        Code::VmState
    );
}

#[test]
fn volume_in_use_error_truncates_long_vm_list() {
    let mut c = cluster();
    for number in 0..10 {
        c.ok(create_with_disks(&format!("vm{number}"), &["base:ro"]));
    }
    let fault = c.fault(delete_volume("base"));
    assert!(fault.message.contains("VM vm0, VM vm1, "), "{fault}");
    assert!(fault.message.contains("VM vm7 and 2 more"), "{fault}");
}

#[test]
fn a_refused_host_removal_names_every_obstacle() {
    let mut c = cluster();
    c.ok(create("web"));
    c.run("web", "host1");
    c.ok(change(ChangeVmRequest {
        host: Some("host1".into()),
        ..ChangeVmRequest::default()
    }));
    c.ok(plan("web", "host2"));
    let fault = c.fault(remove_host("host1"));
    for part in ["still has VMs (web)", "migrations (m1)", "pinned VMs (web)"] {
        assert!(fault.message.contains(part), "{fault}");
    }
}

#[test]
fn late_drain_update_does_not_add_a_deleted_vm() {
    let mut c = cluster();
    c.ok(drain("host1"));
    c.ok(Kind::NoteDrain(NoteDrain {
        host: "host1".into(),
        vm: "web".into(),
        stays: true,
        ..NoteDrain::default()
    }));
    assert_eq!(broken_references(&c.state), INTACT);
}

#[test]
fn uuid_upgrade_skips_the_records_of_a_deleted_vm_of_the_same_name() {
    let mut c = cluster_at(1);
    web_with_snapshot(&mut c, create("web"));
    c.ok(plan("web", "host2"));
    end_web(&mut c, delete);
    let last_of_predecessor = c.state.last_event();
    c.ok(create("web"));
    c.run("web", "host1");
    c.ok(take("web", "own"));
    c.ok(news("host1", "s2", 2, SnapshotUpdate::Done));
    c.ok(plan("web", "host2"));
    let granted = c.granted("host1");
    raise_level(&mut c);
    let state = &c.state;
    let snapshots = state
        .snapshots()
        .map(|snapshot| state.vm_of_snapshot(snapshot).is_some());
    assert_eq!(snapshots.collect::<Vec<_>>(), [false, true]);
    let migrations = state
        .migrations()
        .map(|migration| state.vm_of_migration(migration).is_some());
    assert_eq!(migrations.collect::<Vec<_>>(), [false, true]);
    for event in state
        .events_after(0, usize::MAX)
        .filter(|event| event.subject == "vm/web")
    {
        assert_eq!(
            state.vm_of_event(event).is_some(),
            event.seq > last_of_predecessor,
            "{event:?}"
        );
    }
    assert_eq!(c.granted("host1"), granted);
    assert_eq!(broken_references(state), INTACT);
}

#[test]
fn the_upgrade_removes_deleted_vms_from_drains() {
    let mut c = cluster_at(1);
    c.ok(create("web"));
    c.run("web", "host1");
    c.ok(drain("host1"));
    let id = c.copying("web", "host2");
    c.ok(commit(&id, "host2", "web", 2));
    end_web(&mut c, delete);
    let drained = |c: &Cluster| c.state.host("host1").unwrap().drain.as_ref().unwrap().vms.len();
    assert_eq!(drained(&c), 1);
    raise_level(&mut c);
    assert_eq!(drained(&c), 0);
}

#[test]
fn reference_check_detects_dangling_and_misattributed_records() {
    let mut c = cluster();
    c.ok(create_with_disks("web", &["data"]));
    c.run("web", "host1");
    c.ok(plan("web", "host2"));
    let damages: [fn(&mut StateSnapshot); 4] = [
        |state| state.volumes.clear(),
        |state| state.hosts.clear(),
        |state| state.migrations[0].vm_uuid.clear(),
        |state| state.vms[0].spec.as_mut().unwrap().uuid.clear(),
    ];
    for (at, damage) in damages.into_iter().enumerate() {
        let mut state = StateSnapshot::decode(c.state.encode().as_slice()).unwrap();
        damage(&mut state);
        let state = State::decode(&state.encode_to_vec()).unwrap();
        assert_ne!(broken_references(&state), INTACT, "damage {at}");
    }
}

/// The number of step kinds in [`commands`].
const STEP_KINDS: u8 = 20;

/// The commands of one step. Steps complete their operation, and each kind of object has two names, so that short logs
/// delete objects and reuse their names. Commands may be refused.
fn commands(state: &State, (kind, first, second): (u8, usize, usize)) -> Vec<Kind> {
    let (vm, other) = (["web", "db"][first], ["web", "db"][second]);
    let (volume, host, user) = (["base", "data"][second], HOSTS[second], ["ada", "bob"][first]);
    let (network, vni) = [("lan", 0), ("wide", 5)][second];
    let (on, epoch) = state
        .vm(vm)
        .map_or(("", 0), |known| (host_of(known), epoch_of(known)));
    let ended = report(on, vm, epoch, VmState::Stopped);
    let snapshot = state.snapshots().filter(|snapshot| snapshot.vm == vm).last();
    let snapshot = snapshot.map_or("", |snapshot| snapshot.id.as_str());
    let migration = state.vm(vm).and_then(|known| state.migration(&known.migration));
    let migration = migration.cloned().unwrap_or_default();
    match kind {
        0 => vec![create_with_disks(vm, &[["base:ro", "data"][second]])],
        1 => vec![create_with_nics(vm, &[network])],
        2..=4 => {
            let restore = state.vm(vm).and_then(|known| known.restore.as_ref());
            vec![
                start(vm),
                place(vm, host, epoch),
                begin(host, vm, epoch + 1, restore.map_or(0, |restore| restore.number)),
                report(host, vm, epoch + 1, VmState::Running),
            ]
        }
        5 => vec![stop(vm), ended],
        6 => vec![delete(vm), ended],
        7 | 8 => vec![
            news(on, snapshot, epoch, SnapshotUpdate::Done),
            take(vm, "nightly"),
        ],
        9 => vec![restore(vm, snapshot, "")],
        10 => vec![restore(vm, snapshot, other)],
        11 => vec![drop_snapshot(vm, "nightly")],
        12 => vec![delete_volume(volume), create_volume(volume, "", MIB)],
        13 => vec![delete_network(network), create_network(network, vni, "")],
        14 => vec![remove_host(host), Kind::RegisterHost(host_spec(host))],
        15 => vec![plan(vm, host)],
        16 => vec![
            advance(&migration.id, MigrationPhase::Preparing, ""),
            advance(&migration.id, MigrationPhase::PreCopy, "127.0.0.1:1"),
            commit(&migration.id, &migration.to, vm, migration.epoch),
            finish(&migration.id, 1),
        ],
        17 if first == 0 => vec![drain(host)],
        17 => vec![change(ChangeVmRequest {
            host: Some(host.into()),
            ..ChangeVmRequest::default()
        })],
        18 => vec![
            Kind::CreateUser(CreateUserRequest {
                user: Some(User {
                    name: user.into(),
                    ..User::default()
                }),
                ..CreateUserRequest::default()
            }),
            Kind::CreateToken(CreateToken {
                token: Some(Token {
                    user: user.into(),
                    secret_hash: hash_secret(user),
                    ..Token::default()
                }),
                ..CreateToken::default()
            }),
        ],
        _ => vec![Kind::DeleteUser(DeleteUserRequest {
            name: user.into(),
            ..DeleteUserRequest::default()
        })],
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn name_reuse_never_breaks_a_reference(
        steps in prop::collection::vec((0..STEP_KINDS, 0..2_usize, 0..2_usize), 1..100),
    ) {
        let mut c = cluster();
        let mut used = BTreeSet::new();
        // The UUID of the VM that had the name when a snapshot or migration first appeared.
        let mut owners = BTreeMap::new();
        for step in steps {
            for command in commands(&c.state, step) {
                let before = c.state.clone();
                let _ = c.apply(command);
                let state = &c.state;
                prop_assert_eq!(broken_references(state), INTACT);
                for vm in state.vms() {
                    match before.vm(&vm.spec.as_ref().unwrap().name) {
                        Some(was) => prop_assert_eq!(uuid_of(was), uuid_of(vm)),
                        None => prop_assert!(used.insert(uuid_of(vm).to_owned())),
                    }
                }
                let snapshots = state.snapshots().map(|of| (&of.id, &of.vm, state.vm_of_snapshot(of)));
                let migrations = state.migrations().map(|of| (&of.id, &of.vm, state.vm_of_migration(of)));
                for (id, name, found) in snapshots.chain(migrations) {
                    let owner: &String = owners.entry(id.clone()).or_insert_with(|| uuid(&c, name));
                    let expected = state.vm(name).map(uuid_of).filter(|now| *now == owner.as_str());
                    prop_assert_eq!(found.map(uuid_of), expected, "{}", id);
                }
            }
        }
    }
}
