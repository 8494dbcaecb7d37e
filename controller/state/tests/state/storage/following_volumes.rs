//! Tests that stopped VMs move between hosts that share no pool, and local volumes follow their VMs.

use std::collections::BTreeMap;

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BootMode, ConfirmHostOffRequest, CordonHostRequest, GatherVolumes, HostSpec, MoveVmRequest,
    OperationState, PlacementRule, PlacementRuleKind, RenameVmRequest, SnapshotUpdate, VmSpec, VolumeUpdate,
};
use drover_state::start_queue::{self, GATHERING_PAUSE_MS, Situation};
use drover_state::{broken_references, content_to_fill, desired};

use crate::common::*;
use crate::operations::steps::cancel;
use crate::recovery::adoption::{end, recover, restored};
use crate::recovery::restore::formed;
use crate::storage::volume_moves::{begin_move, copied, removals};
use crate::world::remove_host1;

fn local_host(host: &str) -> HostSpec {
    HostSpec {
        pools: vec![format!("local-{host}"), "nfs".into()],
        local_pool: format!("local-{host}"),
        supports_volume_moves: true,
        supports_transfers: true,
        ..host_with_firmware(host)
    }
}

/// Three hosts, and these volumes: the name, the host and the size in MiB of each.
fn cluster(volumes: &[(&str, &str, u64)]) -> Cluster {
    let mut c = formed("prod", 1_000);
    for host in ["host1", "host2", "host3"] {
        c.ok(Kind::RegisterHost(local_host(host)));
    }
    for (name, host, mib) in volumes {
        c.ok(create_volume(name, &format!("local-{host}"), mib << 20));
    }
    c
}

fn create_with(vm: &str, disks: &[&str], change: impl FnOnce(&mut VmSpec)) -> Kind {
    let Kind::CreateVm(mut create) = create_with_disks(vm, disks) else {
        unreachable!()
    };
    change(create.spec.as_mut().unwrap());
    Kind::CreateVm(create)
}

/// A cluster in which vm1 has run on host1 with the volumes `root` and `data`, and is pinned there.
fn stopped() -> Cluster {
    let mut c = cluster(&[("root", "host1", 8), ("data", "host1", 64)]);
    c.ok(create_with("vm1", &["root", "data"], |spec| {
        spec.host = "host1".into()
    }));
    c.run("vm1", "host1");
    end(&mut c, "vm1", stop);
    c
}

pub fn move_vm(vm: &str, to: &str, pool: &str) -> Kind {
    Kind::MoveVm(MoveVmRequest {
        vm: vm.into(),
        to: to.into(),
        pool: pool.into(),
        ..MoveVmRequest::default()
    })
}

fn cordon(host: &str) -> Kind {
    Kind::CordonHost(CordonHostRequest {
        name: host.into(),
        ..CordonHostRequest::default()
    })
}

fn pools<const N: usize>(c: &Cluster, volumes: [&str; N]) -> [String; N] {
    volumes.map(|name| c.state.volume(name).unwrap().pool.clone())
}

fn spec<'a>(c: &'a Cluster, vm: &str) -> &'a VmSpec {
    c.vm(vm).spec.as_ref().unwrap()
}

fn report_copy(c: &mut Cluster, host: &str, volume: &str, news: VolumeUpdate) {
    let content = content_to_fill(c.state.volume(volume).unwrap()).unwrap();
    assert!(c.ok(copied(host, volume, content, news)).current);
    assert_eq!(broken_references(&c.state), [""; 0]);
}

/// Begins the moves that the start queue plans. Returns "vm@host" for each, and the reasons of all waiting VMs.
fn gather(c: &mut Cluster) -> (Vec<String>, String) {
    let state = c.state.clone();
    let situation = Situation {
        now_ms: c.now_ms,
        is_responsive: &|_| true,
        problems: &BTreeMap::new(),
        starts_max: 256,
    };
    let plan = start_queue::plan(&state, &situation);
    let mut begun = Vec::new();
    for (vm, host) in plan.gatherings {
        let vm = vm.spec.as_ref().unwrap().name.clone();
        begun.push(format!("{vm}@{host}"));
        c.ok(Kind::GatherVolumes(GatherVolumes { vm, host }));
    }
    let reasons = plan.waiting.into_iter().map(|(_, why)| why.message);
    (begun, reasons.collect())
}

/// Reports all removals as done.
fn remove_all(c: &mut Cluster) {
    for host in ["host1", "host2", "host3"] {
        for removal in desired(&c.state, host).removals() {
            c.ok(content_removed(&removal.volume, removal.content_id));
        }
    }
}

fn commit_with_disks(c: &mut Cluster, id: &str, vm: &str, host: &str) {
    let Kind::CommitHandover(mut request) = commit(id, host, vm, c.epoch(vm) + 1) else {
        unreachable!()
    };
    request.stored_disks = c.state.migration(id).unwrap().disks.len().try_into().unwrap();
    assert!(c.ok(Kind::CommitHandover(request)).current);
    c.ok(finish(id, 1));
    assert_eq!(broken_references(&c.state), [""; 0]);
}

#[test]
fn offline_move_switches_volumes_and_host_pin_atomically() {
    let mut c = stopped();
    assert!(
        c.fault(plan("vm1", "host2"))
            .message
            .contains("`ctl migrate vm1 HOST`")
    );
    let id = c.ok(move_vm("vm1", "host2", "")).operation;
    report_copy(&mut c, "host2", "root", VolumeUpdate::Filled);
    assert_eq!(pools(&c, ["root", "data"]), ["local-host1"; 2]);
    assert_eq!(desired(&c.state, "host1").offers.len(), 1);
    assert!(removals(&c).is_empty());

    report_copy(&mut c, "host2", "data", VolumeUpdate::Filled);
    assert_eq!(pools(&c, ["root", "data"]), ["local-host2"; 2]);
    assert_eq!(spec(&c, "vm1").host, "host2");
    remove_all(&mut c);
    let ended = c.state.operation(&id).unwrap().record(&c.state, &|_| None);
    assert_eq!(ended.state(), OperationState::Succeeded);
    c.ok(start("vm1"));
    assert_eq!(c.serve_queue(&[]), ["vm1@host2"]);
}

#[test]
fn interrupted_offline_move_leaves_vm_on_source_host() {
    type Ending = fn(&mut Cluster, &str);
    let endings: [Ending; 3] = [
        |c, id| drop(c.ok(cancel(id))),
        |c, _| report_copy(c, "host2", "data", VolumeUpdate::Failed),
        |_, _| {},
    ];
    for ending in endings {
        let mut c = stopped();
        let id = c.ok(move_vm("vm1", "host2", "")).operation;
        report_copy(&mut c, "host2", "root", VolumeUpdate::Filled);
        ending(&mut c, &id);
        c.ok(start("vm1"));
        assert_eq!(c.serve_queue(&[]), ["vm1@host1"]);
        let removed: Vec<String> = removals(&c).into_iter().map(|(pool, _)| pool).collect();
        assert_eq!(removed, ["local-host2"; 2]);
        remove_all(&mut c);
        assert!(c.state.operations(true).is_empty());
    }
}

#[test]
fn volume_copy_is_rechecked_after_target_host_reboots() {
    let mut c = stopped();
    c.ok(move_vm("vm1", "host2", ""));
    report_copy(&mut c, "host2", "root", VolumeUpdate::Filled);
    c.ok(host_down("host2"));
    c.ok(Kind::RegisterHost(HostSpec {
        boot_id: "boot-2".into(),
        ..local_host("host2")
    }));
    report_copy(&mut c, "host2", "data", VolumeUpdate::Filled);
    assert_eq!(pools(&c, ["root", "data"]), ["local-host1"; 2]);
    report_copy(&mut c, "host2", "root", VolumeUpdate::Filled);
    assert_eq!(pools(&c, ["root", "data"]), ["local-host2"; 2]);
}

#[test]
fn a_move_refuses_unsuitable_targets_and_chooses_another_host() {
    let mut c = stopped();
    c.ok(cordon("host2"));
    for (to, pool, code) in [
        ("host9", "", Code::HostNotFound),
        ("host2", "", Code::NoHostFits),
        ("host3", "none", Code::PoolNotFound),
        ("host3", "local-host2", Code::NoHostFits),
    ] {
        assert_eq!(c.refused(move_vm("vm1", to, pool)), code, "{to} {pool}");
    }
    let first = c.ok(move_vm("vm1", "", "")).volume.unwrap();
    assert_eq!(first.moving.unwrap().pool, "local-host3");
    assert_eq!(c.refused(move_vm("vm1", "host3", "")), Code::VolumeMoving);
}

#[test]
fn a_vm_on_a_shared_pool_starts_where_it_was_moved_while_that_host_fits() {
    for (is_cordoned, expected) in [(false, "vm1@host3"), (true, "vm1@host1")] {
        let mut c = cluster(&[]);
        c.ok(create_volume("root", "nfs", 8 << 20));
        c.ok(create_with_disks("vm1", &["root"]));
        c.run("vm1", "host1");
        end(&mut c, "vm1", stop);
        let placement = c.vm("vm1").placement.clone();
        c.ok(move_vm("vm1", "host3", ""));
        assert_eq!(c.vm("vm1").placement, placement);
        if is_cordoned {
            c.ok(cordon("host3"));
        }
        c.ok(start("vm1"));
        assert_eq!(c.serve_queue(&[]), [expected]);
        assert_eq!(c.vm("vm1").next_host, "");
    }
}

#[test]
fn a_vm_no_longer_prefers_a_removed_host() {
    let mut c = cluster(&[]);
    c.ok(create_volume("root", "nfs", 8 << 20));
    c.ok(create_with_disks("vm1", &["root"]));
    c.run("vm1", "host3");
    end(&mut c, "vm1", stop);
    c.ok(move_vm("vm1", "host1", ""));
    assert_eq!(c.vm("vm1").next_host, "host1");
    c.ok(remove_host1(false));
    assert_eq!(c.vm("vm1").next_host, "");
}

#[test]
fn scattered_volumes_are_gathered_where_most_of_their_data_is() {
    let mut c = stopped();
    c.ok(update("vm1", |vm| vm.host = Some(String::new())));
    begin_move(&mut c, "data", "local-host3");
    report_copy(&mut c, "host3", "data", VolumeUpdate::Filled);
    c.ok(start("vm1"));
    assert_eq!(gather(&mut c).0, ["vm1@host3"]);
    let (begun, reason) = gather(&mut c);
    assert!(begun.is_empty() && reason.contains("copied to host3"), "{reason}");
    report_copy(&mut c, "host3", "root", VolumeUpdate::Filled);
    assert_eq!(c.serve_queue(&[]), ["vm1@host3"]);
}

#[test]
fn unused_volumes_are_moved_to_satisfy_anti_affinity() {
    let names = ["a", "b", "c"];
    let mut c = cluster(&names.map(|name| (name, "host1", 8)));
    for name in names {
        c.ok(create_with(name, &[name], |spec| {
            spec.rules = vec![PlacementRule {
                kind: PlacementRuleKind::AntiAffinity.into(),
                name: "web".into(),
                preferred: false,
            }];
        }));
    }
    c.run("a", "host1");
    assert_eq!(gather(&mut c).0, ["b@host2", "c@host3"]);
}

#[test]
fn vm_start_does_not_move_used_volumes_off_cordoned_host() {
    let mut c = stopped();
    c.ok(update("vm1", |vm| vm.host = Some(String::new())));
    c.ok(create_volume("new", "local-host2", 1 << 30));
    c.ok(attach_disk("vm1", "new"));
    c.ok(cordon("host1"));
    c.ok(start("vm1"));
    let (begun, reason) = gather(&mut c);
    assert!(
        begun.is_empty() && reason.contains("`ctl migrate vm1 HOST`"),
        "{reason}"
    );
    c.ok(move_vm("vm1", "host2", ""));
    for volume in ["root", "data"] {
        report_copy(&mut c, "host2", volume, VolumeUpdate::Filled);
    }
    assert_eq!(c.serve_queue(&[]), ["vm1@host2"]);
}

#[test]
fn failed_volume_gathering_is_retried_with_backoff() {
    let mut c = cluster(&[("root", "host1", 8)]);
    c.ok(create_with("vm1", &["root"], |spec| spec.host = "host2".into()));
    for pause_ms in [GATHERING_PAUSE_MS, 2 * GATHERING_PAUSE_MS] {
        assert_eq!(gather(&mut c).0, ["vm1@host2"]);
        report_copy(&mut c, "host2", "root", VolumeUpdate::Failed);
        remove_all(&mut c);
        c.now_ms += pause_ms - 1;
        let (begun, reason) = gather(&mut c);
        assert!(
            begun.is_empty() && reason.contains("ctl operation show"),
            "{reason}"
        );
        c.now_ms += 1;
    }
    assert_eq!(gather(&mut c).0, ["vm1@host2"]);
}

#[test]
fn vm_start_does_not_move_volume_shared_with_another_vm() {
    let mut c = cluster(&[("tools", "host1", 8), ("a", "host1", 64), ("b", "host2", 64)]);
    c.ok(create_with_disks("vm1", &["a", "tools:ro"]));
    c.ok(stop("vm1"));
    c.ok(create_with_disks("vm2", &["b", "tools:ro"]));
    assert_eq!(gather(&mut c).0, ["vm2@host1"]);
    assert!(c.state.volume("tools").unwrap().moving.is_none());

    // Pinning vm3 to host3 would move `tools`, but vm1 would then have to move it back.
    c.ok(create_with("vm3", &["tools:ro"], |spec| {
        spec.host = "host3".into()
    }));
    c.ok(stop("vm2"));
    assert!(gather(&mut c).0.is_empty());
}

#[test]
fn a_volume_of_another_host_is_moved_and_then_attached() {
    let mut c = cluster(&[("data", "host2", 8)]);
    c.ok(create("vm1"));
    c.run("vm1", "host1");
    let answer = c.ok(attach_disk("vm1", "data")).vm.unwrap();
    assert!(!answer.operation.is_empty() && spec(&c, "vm1").disks.is_empty());
    report_copy(&mut c, "host1", "data", VolumeUpdate::Filled);
    assert_eq!(desired(&c.state, "host1").vms[0].volumes[0].pool, "local-host1");
}

#[test]
fn an_attachment_fails_if_its_vm_has_migrated_meanwhile() {
    let mut c = cluster(&[("data", "host2", 8)]);
    c.ok(create("vm1"));
    c.run("vm1", "host1");
    let id = c.ok(attach_disk("vm1", "data")).operation;
    let migration = c.copying("vm1", "host3");
    commit_with_disks(&mut c, &migration, "vm1", "host3");
    report_copy(&mut c, "host1", "data", VolumeUpdate::Filled);
    remove_all(&mut c);
    let ended = c.state.operation(&id).unwrap().record(&c.state, &|_| None);
    assert_eq!(ended.state(), OperationState::Failed);
    assert!(spec(&c, "vm1").disks.is_empty() && c.state.volume("data").unwrap().moving.is_none());
}

#[test]
fn uefi_variables_move_only_with_boot_disk() {
    let mut c = cluster(&[("root", "host1", 8), ("data", "host1", 8)]);
    c.ok(create_with("vm1", &["root", "data"], |spec| {
        spec.kernel.clear();
        spec.set_boot(BootMode::Uefi);
    }));
    c.run("vm1", "host1");
    let is_following = |c: &Cluster| c.state.volume("vm1-efivars").unwrap().moving.is_some();
    end(&mut c, "vm1", stop);
    begin_move(&mut c, "data", "nfs");
    assert!(!is_following(&c));
    begin_move(&mut c, "root", "nfs");
    for volume in ["root", "vm1-efivars", "data"] {
        report_copy(&mut c, "host1", volume, VolumeUpdate::Filled);
    }
    assert_eq!(pools(&c, ["root", "vm1-efivars"]), ["nfs"; 2]);

    c.ok(start("vm1"));
    c.run("vm1", "host2");
    begin_move(&mut c, "root", "local-host2");
    assert!(is_following(&c));
}

/// A cluster in which vm1 and vm2 run on host1 and read `tools`. vm1 also writes `root`, and has the snapshot `a`.
fn two_readers() -> Cluster {
    let mut c = cluster(&[("root", "host1", 8), ("tools", "host1", 8)]);
    c.ok(create_with_disks("vm1", &["root", "tools:ro"]));
    c.ok(create_with_disks("vm2", &["tools:ro"]));
    for vm in ["vm1", "vm2"] {
        c.run(vm, "host1");
    }
    c.ok(take("vm1", "a"));
    c.ok(news("host1", "s1", c.epoch("vm1"), SnapshotUpdate::Done));
    c
}

#[test]
fn migration_copies_read_only_volume_while_another_vm_uses_it() {
    let mut c = two_readers();
    let id = c.copying("vm1", "host2");
    for (host, name) in [("host1", "tools"), ("host2", "vm1-tools")] {
        let vm = desired(&c.state, host).vms.remove(0);
        let names = [
            &vm.spec.unwrap().disks[1].volume,
            &vm.volumes[1].name,
            &vm.migration.unwrap().disks[1].volume,
        ]
        .map(String::clone);
        assert_eq!(names, [name; 3]);
    }
    assert_eq!(c.refused(delete_volume("vm1-tools")), Code::VolumeMoving);
    commit_with_disks(&mut c, &id, "vm1", "host2");
    let disk = &spec(&c, "vm1").disks[1];
    assert_eq!([&disk.volume, &disk.serial], ["vm1-tools", "tools"]);
    assert_eq!(pools(&c, ["tools", "vm1-tools"]), ["local-host1", "local-host2"]);
    assert_eq!(removals(&c).len(), 1, "only the old file of root");

    let id = c.copying("vm2", "host3");
    commit_with_disks(&mut c, &id, "vm2", "host3");
    assert_eq!(pools(&c, ["tools"]), ["local-host3"]);
    end(&mut c, "vm1", stop);
    c.ok(restore("vm1", "a", ""));
    assert_eq!(spec(&c, "vm1").disks[1].volume, "vm1-tools");
}

#[test]
fn an_aborted_migration_deletes_the_copy_of_a_shared_volume() {
    let mut c = two_readers();
    let id = c.copying("vm1", "host2");
    let copy = c.state.volume("vm1-tools").unwrap().content_id;
    c.ok(abort(&id, "host1", Code::LinkLost));
    assert!(c.state.volume("vm1-tools").is_none());
    assert!(removals(&c).contains(&("local-host2".to_owned(), copy)));
    assert_eq!(spec(&c, "vm1").disks[1].volume, "tools");
}

#[test]
fn the_copy_of_a_shared_volume_can_be_protected_only_after_the_commit() {
    let protect = |name: &str| {
        Kind::SetVolumeProtection(drover_proto::v1::SetVolumeProtectionRequest {
            name: name.to_owned(),
            protected: true,
            ..Default::default()
        })
    };
    let mut c = two_readers();
    let id = c.copying("vm1", "host2");
    assert_eq!(c.refused(protect("vm1-tools")), Code::VolumeMoving);
    c.ok(protect("root"));
    commit_with_disks(&mut c, &id, "vm1", "host2");
    c.ok(protect("vm1-tools"));
    for name in ["root", "vm1-tools"] {
        assert!(c.state.volume(name).unwrap().protected, "{name}");
    }
}

#[test]
fn cluster_restore_keeps_a_private_copy_only_if_its_vm_uses_it() {
    for is_committed in [false, true] {
        let mut old = two_readers();
        let id = old.copying("vm1", "host2");
        let backup = old.state.clone();
        if is_committed {
            commit_with_disks(&mut old, &id, "vm1", "host2");
        } else {
            old.ok(abort(&id, "host1", Code::LinkLost));
        }
        let mut c = restored(&backup, &old);
        recover(&mut c, &["host1", "host2", "host3"], &old);
        assert_eq!(c.state.volume("vm1-tools").is_some(), is_committed);
        assert_eq!(spec(&c, "vm1").disks[1].volume, spec(&old, "vm1").disks[1].volume);
    }
}

#[test]
fn uefi_variables_record_the_new_name_of_a_renamed_vm() {
    let mut c = cluster(&[("root", "host1", 8)]);
    c.ok(create_with("vm1", &["root"], |spec| {
        spec.kernel.clear();
        spec.set_boot(BootMode::Uefi);
    }));
    c.run("vm1", "host1");
    end(&mut c, "vm1", stop);
    c.ok(Kind::RenameVm(RenameVmRequest {
        request_id: String::new(),
        name: "vm1".into(),
        new_name: "web".into(),
    }));
    assert_eq!(c.state.volume("vm1-efivars").unwrap().variables_of, "web");
}

#[test]
fn adopting_a_newer_run_clears_the_vms_lost_volumes() {
    let mut old = cluster(&[("root", "host1", 8)]);
    old.ok(create_with_disks("vm1", &["root"]));
    old.run("vm1", "host1");
    end(&mut old, "vm1", stop);
    old.ok(host_down("host1"));
    old.ok(Kind::ConfirmHostOff(ConfirmHostOffRequest {
        name: "host1".into(),
        ..ConfirmHostOffRequest::default()
    }));
    old.ok(remove_host1(true));
    assert_eq!(old.vm("vm1").lost_volumes, ["root"]);
    let backup = old.state.clone();
    old.ok(detach_disk("vm1", "root"));
    old.ok(start("vm1"));
    old.run("vm1", "host2");
    let mut c = restored(&backup, &old);
    recover(&mut c, &["host2", "host3"], &old);
    end(&mut c, "vm1", stop);
    c.ok(start("vm1"));
}

#[test]
fn offline_move_assigns_unplaced_volume_to_target_pool() {
    for disks in [&["new"][..], &["new", "root"][..]] {
        let mut c = cluster(&[("root", "host1", 8)]);
        c.ok(create_volume("new", "", 8 << 20));
        c.ok(create_with_disks("vm1", disks));
        let plan = drover_proto::v1::PlanMigration {
            vm: "vm1".into(),
            to: "host3".into(),
            ..Default::default()
        };
        let mut found = drover_state::preflight::preflight(&c.state, &plan).unwrap();
        drover_state::preview_vm_move(&c.state, &plan, &mut found);
        let checks: Vec<_> = found
            .checks
            .iter()
            .map(|check| (check.check, check.outcome.is_ok()))
            .collect();
        assert_eq!(checks, [("state", false), ("move", true)]);
        assert_eq!(found.disks.len(), disks.len() - 1);

        c.ok(move_vm("vm1", "host3", ""));
        if disks.contains(&"root") {
            assert!(c.state.volume("new").unwrap().unplaced, "it waits for the commit");
            report_copy(&mut c, "host3", "root", VolumeUpdate::Filled);
        }
        let new = c.state.volume("new").unwrap();
        assert_eq!((new.pool.as_str(), new.unplaced), ("local-host3", false));
    }
}

#[test]
fn refused_dry_run_of_a_stopped_vm_has_no_checks_of_a_live_migration() {
    let c = stopped();
    let plan = drover_proto::v1::PlanMigration {
        vm: "vm1".into(),
        to: "host2".into(),
        options: Some(drover_proto::v1::MigrationOptions {
            deadline_ms: u64::MAX,
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut found = drover_state::preflight::preflight(&c.state, &plan).unwrap();
    drover_state::preview_vm_move(&c.state, &plan, &mut found);
    assert_eq!(
        Vec::from_iter(found.checks.iter().map(|check| check.check)),
        ["options"]
    );
    assert_eq!(found.refusal().unwrap().code, Code::InvalidArgument);
}
