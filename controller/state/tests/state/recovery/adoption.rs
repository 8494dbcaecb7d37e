//! Tests restores of a cluster that changed after its backup: reports from hosts and pools override the backup.

use crate::common::*;
use crate::migrations::policy::{GENEROUS, STRICT, policy_of, set_for_vm};
use crate::recovery::restore::{confirm_restore, formed_at_level, is_on, pieces, says};
use crate::storage::volume_moves::{begin_move, copied, removals, run_again, with_both_pools};
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AdoptHost, CloudInit, ConfirmHostOffRequest, CreateVm, FailOverVm, HostRuns, HostSpec, MigrationPolicy,
    PoolFile, PoolVolume, RaiseFeatureLevel, ResizeVolume, SnapshotUpdate, StateSnapshot, VmRole, VmRun,
    VmSpec, VmState,
};
use drover_state::levels::{FEATURE_LEVEL, IDENTITIES};
use drover_state::{State, broken_references, desired, host_of, needs_failover, uuid_of};
use prost::Message;

const MIB: u64 = 1 << 20;
const HOSTS: [&str; 3] = ["host1", "host2", "host3"];
const HOUR_MS: u64 = 3_600_000;

/// Three hosts, the network `lan` and the volume `db`.
pub fn cluster() -> Cluster {
    cluster_at_level(FEATURE_LEVEL)
}

pub fn cluster_at_level(level: u32) -> Cluster {
    let mut c = formed_at_level("prod", 1_796_000_000_000, level);
    for host in HOSTS {
        c.ok(Kind::RegisterHost(host_spec(host)));
    }
    c.ok(create_network("lan", 0, "10.1.0.0/24"));
    c.ok(create_volume("db", "", 8 * MIB));
    c
}

/// A cluster in which the highly available VM `one` runs on host1 with `db`.
pub fn with_one() -> Cluster {
    let mut c = cluster();
    c.ok(highly_available(create_with_disks("one", &["db"])));
    c.run("one", "host1");
    c
}

/// Ends the VM's run with `command`, which stops or deletes the VM.
pub fn end(c: &mut Cluster, vm: &str, command: fn(&str) -> Kind) {
    let (host, epoch) = (host_of(c.vm(vm)).to_owned(), c.epoch(vm));
    c.ok(command(vm));
    c.ok(report(&host, vm, epoch, VmState::Stopped));
}

/// A new cluster restored from `backup`, an hour after the cluster `lost` ended.
pub fn restored(backup: &State, lost: &Cluster) -> Cluster {
    restored_at_level(backup, lost, FEATURE_LEVEL)
}

pub fn restored_at_level(backup: &State, lost: &Cluster, level: u32) -> Cluster {
    let mut c = formed_at_level("prod", lost.now_ms + HOUR_MS, level);
    for piece in pieces(backup) {
        c.ok(piece);
    }
    c
}

/// The report of a host whose last desired state came from `state`.
pub fn report_of(host: &str, state: &State) -> Kind {
    let runs = desired(state, host).vms.into_iter();
    let runs = runs.filter(|vm| vm.role() == VmRole::Run).map(|vm| VmRun {
        vm: vm.vm.clone(),
        epoch: vm.epoch,
        started_by_migration: vm.started_by_migration.clone(),
        desired: Some(vm),
        running: None,
    });
    says(host, runs.collect(), &[])
}

pub fn end_recovery(c: &mut Cluster) {
    c.ok(confirm_restore());
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
    assert_eq!(broken_references(&c.state), [""; 0]);
}

/// Reports the hosts' runs from the cluster `lost`, and ends the recovery.
pub fn recover(c: &mut Cluster, hosts: &[&str], lost: &Cluster) {
    for host in hosts {
        c.ok(report_of(host, &lost.state));
    }
    end_recovery(c);
}

/// A pool folder that contains exactly the volume's content recorded in `state`.
pub fn folder(state: &State, name: &str) -> PoolVolume {
    let volume = state.volume(name).unwrap();
    PoolVolume {
        pool: volume.pool.clone(),
        name: name.into(),
        files: vec![PoolFile {
            content_id: volume.content_id,
            size_bytes: volume.size_bytes,
            ..Default::default()
        }],
        writer_generation: volume.writer_generation,
    }
}

/// Sends the host's pool report. Returns the number of folders that differed from the state.
pub fn report_pool(c: &mut Cluster, host: &str, volumes: Vec<PoolVolume>) -> usize {
    let mut runs = HostRuns {
        volumes,
        ..HostRuns::default()
    };
    c.state.keep_pool_news(&mut runs);
    let news = runs.volumes.len();
    c.ok(Kind::AdoptHost(AdoptHost {
        spec: Some(host_spec(host)),
        runs: Some(runs),
        ..AdoptHost::default()
    }));
    news
}

fn has_event(c: &Cluster, kind: &str, words: &str) -> bool {
    let mut events = c.state.events_after(0, usize::MAX);
    events.any(|event| event.kind == kind && event.message.contains(words))
}

#[track_caller]
fn is_held(c: &Cluster, vm: &str) {
    let code = c.vm(vm).reason.as_ref().map(|why| why.code.as_str());
    assert_eq!((c.vm(vm).state(), code), (VmState::Failed, Some("held")), "{vm}");
    assert!(has_event(c, "vm.held", &format!("ctl vm start {vm}")));
}

fn users(c: &Cluster, volume: &str) -> Vec<String> {
    let mut volumes = c.state.volumes_with_users().into_iter();
    volumes.find(|found| found.name == volume).unwrap().vms
}

fn content(state: &State, volume: &str) -> (u64, u64) {
    let volume = state.volume(volume).unwrap();
    (volume.content_id, volume.size_bytes)
}

/// Continues the pending restore of the VM on host1, until its guest runs.
pub fn run_restore(c: &mut Cluster, vm: &str) {
    let number = c.vm(vm).restore.as_ref().unwrap().number;
    c.ok(place(vm, "host1", c.epoch(vm)));
    assert!(c.ok(begin("host1", vm, c.epoch(vm), number)).current);
    c.ok(report("host1", vm, c.epoch(vm), VmState::Running));
}

/// A cluster in which the VM `one` is stopped and has the snapshot s1.
pub fn with_snapshot() -> Cluster {
    let mut c = with_one();
    c.ok(take("one", ""));
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    end(&mut c, "one", stop);
    c
}

#[test]
fn uefi_variables_and_cd_added_after_the_backup_are_adopted() {
    let mut lost = with_one();
    lost.ok(Kind::RegisterHost(host_with_firmware("host1")));
    let backup = lost.state.clone();
    end(&mut lost, "one", stop);
    lost.ok(update("one", |asked| {
        asked.set_boot(drover_proto::v1::BootMode::Uefi);
        (asked.kernel, asked.cdrom) = (Some(String::new()), Some("setup.iso".into()));
    }));
    lost.ok(start("one"));
    lost.run("one", "host1");
    let mut c = restored(&backup, &lost);
    recover(&mut c, &HOSTS, &lost);
    let spec = c.vm("one").spec.as_ref().unwrap();
    assert_eq!(
        (spec.variables_volume(), spec.cdrom.as_str()),
        (Some("one-efivars"), "setup.iso")
    );
    assert_eq!(
        content(&c.state, "one-efivars"),
        content(&lost.state, "one-efivars")
    );
}

#[test]
fn uefi_variables_deleted_after_the_backup_are_recreated_at_start() {
    let mut lost = with_one();
    lost.ok(Kind::RegisterHost(host_with_firmware("host1")));
    end(&mut lost, "one", stop);
    lost.ok(update("one", |asked| {
        asked.set_boot(drover_proto::v1::BootMode::Uefi);
        asked.kernel = Some(String::new());
    }));
    lost.ok(start("one"));
    lost.run("one", "host1");
    let backup = lost.state.clone();
    end(&mut lost, "one", delete);
    let gone = PoolVolume {
        files: Vec::new(),
        ..folder(&backup, "one-efivars")
    };
    let mut c = restored(&backup, &lost);
    report_pool(&mut c, "host1", vec![gone]);
    recover(&mut c, &HOSTS, &lost);
    let has_variables = |c: &Cluster| c.vm("one").spec.as_ref().unwrap().variables_volume().is_some();
    assert!(!has_variables(&c));
    c.ok(start("one"));
    assert!(has_variables(&c));
    assert_ne!(content(&c.state, "one-efivars"), content(&backup, "one-efivars"));
}

#[test]
fn recovery_reassigns_volume_from_deleted_vm_to_running_vm() {
    for hosts in [["host1", "host2", "host3"], ["host3", "host2", "host1"]] {
        let mut old = with_one();
        let backup = old.state.clone();
        end(&mut old, "one", delete);
        old.ok(create_with_disks("two", &["db"]));
        old.run("two", "host2");
        let mut c = restored(&backup, &old);
        recover(&mut c, &hosts, &old);
        is_held(&c, "one");
        is_on(&c, "two", "host2", 1);
        assert_eq!(users(&c, "db"), ["two"]);
        assert!(has_event(&c, "vm.detached", "VM two has it now"));
        c.ok(start("one"));
        c.run("one", "host1");
        assert!(desired(&c.state, "host1").vms[0].volumes.is_empty());
    }
}

#[test]
fn recovery_does_not_start_vms_that_no_host_reported() {
    let mut old = with_one();
    for vm in ["waits", "stopped"] {
        old.ok(create(vm));
    }
    old.ok(stop("stopped"));
    let mut c = restored(&old.state, &old);
    // host1 does not report, so the VM `one` may still run there, or on a host that joined later.
    recover(&mut c, &["host2", "host3"], &old);
    is_held(&c, "one");
    is_held(&c, "waits");
    assert!(!needs_failover(&c.state, c.vm("one")));
    assert_eq!(c.vm("stopped").state(), VmState::Stopped);
    c.ok(report_of("host1", &old.state));
    is_on(&c, "one", "host1", 1);
    assert_eq!(c.granted("host1"), ["one@1"]);
}

#[test]
fn level_2_recovery_does_not_restart_vm_of_powered_off_host() {
    let mut old = cluster_at_level(2);
    old.ok(Kind::RegisterHost(HostSpec {
        installation: "disk-1".into(),
        ..host_spec("host1")
    }));
    old.ok(create("one"));
    old.run("one", "host1");
    let mut c = restored_at_level(&old.state, &old, 2);
    recover(&mut c, &["host2", "host3"], &old);
    assert_eq!(c.vm("one").state(), VmState::Unknown);
    c.ok(Kind::ConfirmHostOff(ConfirmHostOffRequest {
        name: "host1".into(),
        ..ConfirmHostOffRequest::default()
    }));
    c.ok(place("one", "host2", 1));
    is_held(&c, "one");
}

#[test]
fn recovery_assigns_contested_volume_to_most_recently_started_vm() {
    for disk in ["db", "db:ro"] {
        for stale_first in [false, true] {
            let mut old = with_one();
            let backup = old.state.clone();
            // host1 is partitioned, and still has the frozen guest of the VM `one`.
            old.ok(host_down("host1"));
            old.ok(delete("one"));
            old.ok(highly_available(create_with_disks("two", &[disk])));
            old.run("two", "host2");
            let mut c = restored(&backup, &old);
            let mut reports = [report_of("host2", &old.state), report_of("host1", &backup)];
            if stale_first {
                reports.reverse();
            }
            for report in reports {
                c.ok(report);
            }
            end_recovery(&mut c);
            is_held(&c, "one");
            is_on(&c, "two", "host2", 1);
            assert_eq!(users(&c, "db"), ["two"]);
            assert!(c.granted("host1").is_empty());
        }
    }
}

#[test]
fn recovery_does_not_resume_guest_whose_volume_has_changed() {
    let mut old = with_one();
    let backup = old.state.clone();
    old.ok(host_down("host1"));
    old.ok(Kind::FailOverVm(FailOverVm {
        vm: "one".into(),
        host: "host2".into(),
        expected_epoch: 1,
        reason: None,
    }));
    end(&mut old, "one", stop);
    let mut c = restored(&backup, &old);
    report_pool(&mut c, "host1", vec![folder(&old.state, "db")]);
    c.ok(report_of("host1", &backup));
    recover(&mut c, &["host2", "host3"], &old);
    is_held(&c, "one");
    assert_eq!(users(&c, "db"), ["one"]);
}

#[test]
fn recovery_completes_pending_detach_without_stopping_vm() {
    let mut old = with_one();
    let backup = old.state.clone();
    old.ok(detach_disk("one", "db"));
    let cut_off = old.state.clone();
    old.ok(Kind::ReportVm(drover_proto::v1::ReportVmRequest {
        host: "host1".into(),
        vm: "one".into(),
        epoch: 1,
        state: VmState::Running.into(),
        devices: Some(drover_proto::v1::VmDevices {
            revision: 1,
            ..Default::default()
        }),
        ..Default::default()
    }));
    old.ok(create_with_disks("two", &["db"]));
    old.run("two", "host2");
    let mut c = restored(&backup, &old);
    c.ok(report_of("host1", &cut_off));
    recover(&mut c, &["host2", "host3"], &old);
    is_on(&c, "one", "host1", 1);
    is_on(&c, "two", "host2", 1);
    assert_eq!(users(&c, "db"), ["two"]);
}

#[test]
fn recovery_assigns_duplicate_address_to_newer_vm() {
    for nic in ["lan,ip=10.1.0.9", "lan,mac=52:54:00:00:00:09"] {
        for is_frozen in [false, true] {
            let mut old = cluster();
            old.ok(highly_available(create_with_nics("one", &[nic])));
            old.run("one", "host1");
            let backup = old.state.clone();
            end(&mut old, "one", delete);
            old.ok(highly_available(create_with_nics("two", &[nic])));
            old.run("two", "host2");
            let mut c = restored(&backup, &old);
            c.ok(report_of("host1", if is_frozen { &backup } else { &old.state }));
            recover(&mut c, &["host2", "host3"], &old);
            is_held(&c, "one");
            is_on(&c, "two", "host2", 1);
            let nics = |vm| c.vm(vm).spec.as_ref().unwrap().nics.len();
            assert_eq!((nics("one"), nics("two")), (0, 1));
        }
    }
}

#[test]
fn vm_does_not_start_while_another_vm_uses_its_volume() {
    // An earlier version's restore has left two VMs with the volume.
    let mut c = with_one();
    c.ok(create("two"));
    let mut state = StateSnapshot::decode(c.state.encode().as_slice()).unwrap();
    state.vms[1].spec.as_mut().unwrap().disks = c.vm("one").spec.clone().unwrap().disks;
    c.state = State::decode(&state.encode_to_vec()).unwrap();
    c.ok(place("two", "host2", 0));
    is_held(&c, "two");
    assert!(desired(&c.state, "host2").vms.is_empty());
}

#[test]
fn late_host_report_does_not_restart_stopped_or_deleted_vm() {
    for command in [stop, delete] {
        let mut old = with_one();
        let backup = old.state.clone();
        end(&mut old, "one", stop);
        old.ok(start("one"));
        old.run("one", "host3");
        let mut c = restored(&backup, &old);
        recover(&mut c, &["host1", "host2"], &old);
        c.ok(command("one"));
        c.ok(Kind::ResizeVolume(ResizeVolume {
            name: "db".into(),
            size_bytes: 16 * MIB,
        }));
        c.ok(report_of("host3", &old.state));
        assert!(desired(&c.state, "host3").vms.is_empty());
        assert!(c.state.vm("one").is_none_or(|vm| vm.state() == VmState::Stopped));
        assert_eq!(content(&c.state, "db").1, 16 * MIB);
    }
}

#[test]
fn late_host_report_does_not_take_over_vm_running_elsewhere() {
    let mut old = with_one();
    let backup = old.state.clone();
    end(&mut old, "one", stop);
    old.ok(start("one"));
    old.run("one", "host3");
    let mut c = restored(&backup, &old);
    c.ok(report_of("host1", &backup));
    recover(&mut c, &["host2"], &old);
    c.ok(report_of("host3", &old.state));
    is_on(&c, "one", "host1", 1);
    assert!(c.granted("host3").is_empty());
}

#[test]
fn late_host_report_resumes_only_new_non_ha_vms_without_conflicts() {
    let mut old = cluster();
    let backup = old.state.clone();
    old.ok(create("stays"));
    old.ok(highly_available(create("frozen")));
    old.ok(create_with_disks("taken", &["db"]));
    for vm in ["stays", "frozen", "taken"] {
        old.run(vm, "host3");
    }
    let mut c = restored(&backup, &old);
    recover(&mut c, &["host1", "host2"], &old);
    c.ok(create_with_disks("two", &["db"]));
    c.run("two", "host2");
    let db = c.state.volume("db").cloned();
    c.ok(report_of("host3", &old.state));
    assert_eq!(c.granted("host3"), ["stays@1"]);
    is_held(&c, "frozen");
    is_held(&c, "taken");
    assert_eq!(users(&c, "db"), ["two"]);
    assert_eq!(c.state.volume("db").cloned(), db);
}

#[test]
fn recovery_waits_for_a_migration_target_missing_from_the_backup() {
    let mut old = with_one();
    let backup = old.state.clone();
    old.ok(Kind::RegisterHost(host_spec("host4")));
    old.copying("one", "host4");
    let mut c = restored(&backup, &old);
    for host in HOSTS {
        c.ok(report_of(host, &old.state));
    }
    assert_eq!(c.state.recovery().unwrap().hosts, ["host4"]);
    c.ok(report_of("host4", &old.state));
    assert!(c.state.recovery().unwrap().hosts.is_empty());

    let mut c = restored(&backup, &old);
    recover(&mut c, &["host2", "host3"], &old);
    c.ok(report_of("host1", &old.state));
    is_held(&c, "one");
}

#[test]
fn volume_records_are_updated_from_pool_reports() {
    let mut old = with_snapshot();
    for volume in ["grown", "gone", "kept"] {
        old.ok(create_volume(volume, "", MIB));
    }
    old.ok(create_with_disks("user", &["grown", "gone"]));
    old.run("user", "host2");
    end(&mut old, "user", stop);
    let kept = folder(&old.state, "kept");
    old.ok(Kind::DeleteVolume(drover_proto::v1::DeleteVolume {
        name: "kept".into(),
        remove_content: false,
        purge: false,
    }));
    let backup = old.state.clone();
    old.ok(restore("one", "s1", ""));
    run_restore(&mut old, "one");
    end(&mut old, "one", stop);
    old.ok(Kind::ResizeVolume(ResizeVolume {
        name: "grown".into(),
        size_bytes: 4 * MIB,
    }));
    old.ok(create_volume("new", "", 2 * MIB));
    let gone = PoolVolume {
        files: Vec::new(),
        ..folder(&old.state, "gone")
    };
    let mut pool = vec![gone, kept];
    pool.extend(["db", "grown", "new"].map(|name| folder(&old.state, name)));

    let mut c = restored(&backup, &old);
    assert_eq!(report_pool(&mut c, "host1", pool.clone()), 4);
    assert_eq!(report_pool(&mut c, "host2", pool), 0);
    recover(&mut c, &HOSTS, &old);
    for volume in ["db", "grown", "new"] {
        assert_eq!(content(&c.state, volume), content(&old.state, volume), "{volume}");
        assert!(has_event(&c, "volume.adopted", volume));
    }
    assert!(c.state.volume("gone").is_none() && c.state.volume("kept").is_none());
    let disks = &c.vm("user").spec.as_ref().unwrap().disks;
    assert_eq!((disks.len(), disks[0].slot), (1, 1));
    assert!(
        HOSTS
            .iter()
            .all(|host| desired(&c.state, host).removals().is_empty())
    );
}

#[test]
fn uncommitted_restore_copy_does_not_replace_the_volume_content() {
    let old = with_snapshot();
    let mut c = restored(&old.state, &old);
    let mut db = folder(&old.state, "db");
    db.writer_generation += 1;
    db.files.push(PoolFile {
        content_id: 2,
        size_bytes: 8 * MIB,
        ..Default::default()
    });
    report_pool(&mut c, "host1", vec![db]);
    assert_eq!(content(&c.state, "db"), content(&old.state, "db"));
    assert!(has_event(&c, "volume.adopted", "data-2.raw"));
}

#[test]
fn recreated_volume_is_not_mistaken_for_the_deleted_volume() {
    let mut old = with_one();
    end(&mut old, "one", delete);
    let backup = old.state.clone();
    old.ok(Kind::DeleteVolume(drover_proto::v1::DeleteVolume {
        name: "db".into(),
        remove_content: false,
        purge: false,
    }));
    old.ok(create_volume("db", "", 2 * MIB));
    old.ok(create_with_disks("two", &["db"]));
    old.run("two", "host1");
    end(&mut old, "two", delete);
    let mut db = folder(&old.state, "db");
    db.files.extend(folder(&backup, "db").files);
    let mut c = restored(&backup, &old);
    report_pool(&mut c, "host1", vec![db]);
    assert_eq!(content(&c.state, "db"), content(&old.state, "db"));
}

#[test]
fn late_host_report_adopts_a_vm_that_reuses_a_deleted_name() {
    let mut old = with_one();
    end(&mut old, "one", delete);
    let backup = old.state.clone();
    old.ok(create("one"));
    old.run("one", "host3");
    let mut c = restored(&backup, &old);
    recover(&mut c, &["host1", "host2"], &old);
    c.ok(report_of("host3", &old.state));
    is_on(&c, "one", "host3", 2);
}

#[test]
fn redundant_vm_start_does_not_block_adoption_of_a_late_reported_run() {
    let mut old = cluster_at_level(2);
    old.ok(Kind::RegisterHost(HostSpec {
        installation: "disk-3".into(),
        ..host_spec("host3")
    }));
    old.ok(create("one"));
    old.run("one", "host3");
    let backup = old.state.clone();
    end(&mut old, "one", stop);
    old.ok(start("one"));
    old.run("one", "host3");
    let mut c = restored_at_level(&backup, &old, 2);
    recover(&mut c, &["host1", "host2"], &old);
    assert_eq!(c.vm("one").state(), VmState::Unknown);
    c.ok(start("one"));
    c.ok(report_of("host3", &old.state));
    is_on(&c, "one", "host3", 2);
}

#[test]
fn recovery_keeps_volume_data_of_snapshot_restored_after_backup() {
    for (clone, vm, volume) in [("", "one", "db"), ("copy", "copy", "copy-db")] {
        let mut old = with_snapshot();
        old.ok(restore("one", "s1", clone));
        let backup = old.state.clone();
        run_restore(&mut old, vm);
        end(&mut old, vm, stop);
        let mut c = restored(&backup, &old);
        report_pool(&mut c, "host1", vec![folder(&old.state, volume)]);
        recover(&mut c, &HOSTS, &old);
        is_held(&c, vm);
        c.ok(delete(vm));
        assert_eq!(content(&c.state, volume), content(&old.state, volume));
        assert!(
            HOSTS
                .iter()
                .all(|host| desired(&c.state, host).removals().is_empty())
        );
    }
}

/// Starts `one`, takes a snapshot and plans a migration. Returns the counter values that these steps used.
fn use_numbers(c: &mut Cluster) -> [u64; 6] {
    c.ok(start("one"));
    c.ok(place("one", "host1", c.epoch("one")));
    let epoch = c.epoch("one");
    c.ok(report("host1", "one", epoch, VmState::Running));
    let snapshot = c.ok(take("one", "")).snapshot.unwrap().id;
    c.ok(drop_snapshot("one", &snapshot));
    c.ok(Kind::ReportSnapshot(drover_proto::v1::ReportSnapshotRequest {
        news: SnapshotUpdate::Removed.into(),
        removal: desired(&c.state, "host1").removals().pop(),
        ..Default::default()
    }));
    let migration = c.ok(plan("one", "host2")).migration.unwrap().id;
    c.ok(abort(&migration, "", Code::Cancelled));
    end(c, "one", stop);
    let audit = StateSnapshot::decode(c.state.encode().as_slice()).unwrap().audit;
    [
        epoch,
        drover_state::snapshot_number(&snapshot).unwrap(),
        drover_state::migration_number(&migration).unwrap(),
        c.state.volume("db").unwrap().writer_generation,
        c.state.last_event(),
        audit.last().unwrap().seq,
    ]
}

#[test]
fn counters_are_not_reused_when_a_backup_is_restored_twice() {
    let mut lost = with_one();
    end(&mut lost, "one", stop);
    let backup = lost.state.clone();
    let mut used = use_numbers(&mut lost);
    for _ in 0..2 {
        let mut c = restored(&backup, &lost);
        recover(&mut c, &HOSTS, &lost);
        let next = use_numbers(&mut c);
        // Restoring a backup that is an hour old advances each counter by more than 10,000.
        assert!(
            next.iter().zip(used).all(|(next, used)| *next > used + 10_000),
            "{next:?} after {used:?}"
        );
        (lost, used) = (c, next);
    }
}

#[test]
fn restored_counters_exceed_host_reported_values_despite_a_wrong_clock() {
    const USED: u64 = 5_000_000;
    let mut old = with_one();
    old.ok(create("deleted"));
    old.run("deleted", "host2");
    end(&mut old, "deleted", delete);
    let mut c = restored(&old.state, &old);
    let Kind::AdoptHost(mut said) = says("host2", Vec::new(), &[("one", USED), ("deleted", USED)]) else {
        unreachable!()
    };
    let runs = said.runs.as_mut().unwrap();
    runs.last_snapshot = USED;
    runs.vms.push(VmRun {
        vm: "other".into(),
        epoch: 2,
        started_by_migration: format!("m{USED}"),
        ..VmRun::default()
    });
    c.ok(Kind::AdoptHost(said));
    recover(&mut c, &["host1", "host3"], &old);
    end(&mut c, "one", stop);
    assert!(use_numbers(&mut c)[..3].iter().all(|number| *number > USED));
    c.ok(create("deleted"));
    assert!(c.epoch("deleted") > USED);
}

#[test]
fn adopted_vms_keep_their_uuids() {
    let mut old = with_one();
    let backup = old.state.clone();
    old.ok(create("two"));
    old.run("two", "host2");
    let mut c = restored(&backup, &old);
    recover(&mut c, &HOSTS, &old);
    for vm in ["one", "two"] {
        assert_eq!(uuid_of(c.vm(vm)), uuid_of(old.vm(vm)), "{vm}");
    }
}

#[test]
fn a_missing_invalid_or_taken_uuid_in_a_report_is_not_adopted() {
    let mut old = with_one();
    let backup = old.state.clone();
    end(&mut old, "one", stop);
    old.ok(start("one"));
    old.ok(create("two"));
    for vm in ["one", "two"] {
        old.run(vm, "host1");
    }
    let of_one = uuid_of(old.vm("one"));
    for uuid in ["", "not a UUID", of_one] {
        let Kind::AdoptHost(mut said) = report_of("host1", &old.state) else {
            unreachable!()
        };
        for run in &mut said.runs.as_mut().unwrap().vms {
            run.desired.as_mut().unwrap().spec.as_mut().unwrap().uuid = uuid.into();
        }
        let mut c = restored(&backup, &old);
        c.ok(Kind::AdoptHost(said));
        end_recovery(&mut c);
        assert_eq!(uuid_of(c.vm("one")), of_one);
        if uuid == of_one {
            // A report with a known UUID counts as an earlier run of that VM, from before a rename.
            assert!(c.state.vm("two").is_none());
        } else {
            assert_ne!(uuid_of(c.vm("two")), uuid);
        }
    }
}

#[test]
fn report_from_old_agent_preserves_cloud_init_instance_id() {
    let mut old = cluster();
    old.ok(create("one"));
    old.ok(update("one", |asked| asked.cloud_init = Some(Default::default())));
    old.run("one", "host1");
    let Kind::AdoptHost(mut said) = report_of("host1", &old.state) else {
        unreachable!()
    };
    let told = said.runs.as_mut().unwrap().vms[0].desired.as_mut().unwrap();
    let spec = told.spec.as_mut().unwrap();
    assert_eq!(spec.cloud_init_instance, 1);
    spec.uuid.clear();
    (spec.cloud_init_revision, spec.cloud_init_instance) = (0, 0);
    let mut c = restored(&old.state, &old);
    c.ok(Kind::AdoptHost(said));
    end_recovery(&mut c);
    is_on(&c, "one", "host1", 1);
    let spec = c.vm("one").spec.as_ref().unwrap();
    assert_eq!((spec.cloud_init_revision, spec.cloud_init_instance), (1, 1));
}

#[test]
fn reported_vm_inherits_nothing_from_a_same_named_vm_in_the_backup() {
    let mut old = cluster();
    let cloud_init = Some(CloudInit {
        hostname: "first".into(),
        ..CloudInit::default()
    });
    let spec = Some(VmSpec {
        cloud_init,
        ..vm_spec("one")
    });
    old.ok(Kind::CreateVm(CreateVm { spec, start: true }));
    old.run("one", "host1");
    old.ok(take("one", "nightly"));
    old.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    let backup = old.state.clone();
    end(&mut old, "one", delete);
    old.ok(create("one"));
    old.run("one", "host2");
    for stale_first in [false, true] {
        let mut c = restored(&backup, &old);
        let mut reports = [report_of("host2", &old.state), report_of("host1", &backup)];
        if stale_first {
            reports.reverse();
        }
        for report in reports {
            c.ok(report);
        }
        end_recovery(&mut c);
        is_on(&c, "one", "host2", 2);
        assert_eq!(uuid_of(c.vm("one")), uuid_of(old.vm("one")));
        assert_eq!(c.vm("one").spec.as_ref().unwrap().cloud_init, None);
        assert!(c.state.vm_of_snapshot(c.state.snapshot("s1").unwrap()).is_none());
    }
}

#[test]
fn restoring_an_old_backup_assigns_the_same_uuids_as_an_upgrade() {
    let mut old = formed_at_level("prod", 1_796_000_000_000, 1);
    old.ok(Kind::RegisterHost(host_spec("host1")));
    old.ok(create("one"));
    old.run("one", "host1");
    old.ok(take("one", ""));
    let backup = old.state.clone();
    old.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: IDENTITIES }));
    let mut c = restored(&backup, &old);
    assert_eq!(uuid_of(c.vm("one")), uuid_of(old.vm("one")));
    recover(&mut c, &["host1"], &old);
    is_on(&c, "one", "host1", 1);
    assert!(c.state.vm_of_snapshot(c.state.snapshot("s1").unwrap()).is_some());
}

#[test]
fn no_uuid_is_used_twice_if_a_backup_is_restored_twice() {
    let mut lost = cluster();
    let backup = lost.state.clone();
    let mut used = std::collections::BTreeSet::new();
    for _ in 0..3 {
        lost.ok(create("one"));
        assert!(used.insert(uuid_of(lost.vm("one")).to_owned()));
        let mut c = restored(&backup, &lost);
        for host in HOSTS {
            c.ok(report_of(host, &backup));
        }
        end_recovery(&mut c);
        lost = c;
    }
}

#[test]
fn recovery_does_not_attach_recreated_volume_to_old_vm() {
    let mut old = with_one();
    end(&mut old, "one", stop);
    let backup = old.state.clone();
    old.ok(delete("one"));
    old.ok(delete_volume("db"));
    old.ok(create_volume("db", "", 2 * MIB));
    let mut c = restored(&backup, &old);
    report_pool(&mut c, "host1", vec![folder(&old.state, "db")]);
    recover(&mut c, &HOSTS, &old);
    assert_eq!(content(&c.state, "db"), content(&old.state, "db"));
    assert!(users(&c, "db").is_empty());
}

#[test]
fn reported_network_replaces_a_same_named_network_in_the_backup() {
    let mut old = cluster();
    old.ok(create_with_nics("one", &["lan"]));
    let backup = old.state.clone();
    old.ok(delete("one"));
    old.ok(delete_network("lan"));
    old.ok(create_network("lan", 0, "10.2.0.0/24"));
    old.ok(create_with_nics("two", &["lan"]));
    old.run("two", "host1");
    let mut c = restored(&backup, &old);
    recover(&mut c, &HOSTS, &old);
    assert_eq!(c.state.network("lan"), old.state.network("lan"));
    let nics = |vm| c.vm(vm).spec.as_ref().unwrap().nics.len();
    assert_eq!((nics("one"), nics("two")), (0, 1));
}

#[test]
fn copy_in_another_pool_is_adopted_only_if_written_or_original_is_gone() {
    for backup_has_move in [false, true] {
        let mut old = with_one();
        old.ok(Kind::RegisterHost(with_both_pools("host2")));
        end(&mut old, "one", stop);
        let before = old.state.clone();
        let copy = begin_move(&mut old, "db", "fast");
        old.ok(create_volume("later", "", MIB));
        let backup = if backup_has_move {
            old.state.clone()
        } else {
            before
        };
        old.ok(copied(
            "host2",
            "db",
            copy,
            drover_proto::v1::VolumeUpdate::Filled,
        ));
        let (original, written) = (folder(&backup, "db"), folder(&old.state, "db"));
        let unwritten = PoolVolume {
            writer_generation: 0,
            ..written.clone()
        };
        let emptied = PoolVolume {
            files: Vec::new(),
            ..original.clone()
        };
        for (folders, pool) in [
            ([&original, &unwritten], "default"),
            ([&original, &written], "fast"),
            ([&emptied, &unwritten], "fast"),
            ([&emptied, &written], "fast"),
        ] {
            for order in [[0, 1], [1, 0]] {
                let mut c = restored(&backup, &old);
                for host in HOSTS {
                    report_pool(&mut c, host, order.map(|at| folders[at].clone()).into());
                }
                end_recovery(&mut c);
                let db = c.state.volume("db").unwrap();
                assert_eq!((&*db.pool, &db.moving), (pool, &None), "{folders:?}");
                assert_eq!(db.content_id == copy, pool == "fast");
                assert_eq!(removals(&c), []);
            }
        }
    }
}

#[test]
fn late_host_reports_select_newest_copy_of_moved_volume() {
    let mut old = with_one();
    old.ok(Kind::RegisterHost(with_both_pools("host2")));
    end(&mut old, "one", stop);
    let backup = old.state.clone();
    let outdated = begin_move(&mut old, "db", "fast");
    run_again(&mut old, "one", "host1");
    end(&mut old, "one", stop);
    let copy = begin_move(&mut old, "db", "fast");
    let unwritten = |pool: &str, content_id| PoolVolume {
        pool: pool.into(),
        name: "db".into(),
        files: vec![PoolFile {
            content_id,
            size_bytes: 8 * MIB,
            ..Default::default()
        }],
        writer_generation: 0,
    };
    let emptied = PoolVolume {
        files: Vec::new(),
        ..folder(&old.state, "db")
    };
    let copies = [unwritten("other", outdated), unwritten("fast", copy)];
    for order in [[0, 1], [1, 0]] {
        let mut c = restored(&backup, &old);
        report_pool(&mut c, "host1", vec![emptied.clone()]);
        end_recovery(&mut c);
        for (host, at) in ["host2", "host3"].into_iter().zip(order) {
            report_pool(&mut c, host, vec![emptied.clone(), copies[at].clone()]);
        }
        assert_eq!(content(&c.state, "db").0, copy, "{order:?}");
    }
}

#[test]
fn unfinished_volume_move_of_a_migration_is_not_adopted() {
    let mut lost = with_one();
    lost.ok(Kind::RegisterHost(with_both_pools("host1")));
    let backup = lost.state.clone();
    begin_move(&mut lost, "db", "fast");
    let mut c = restored(&backup, &lost);
    recover(&mut c, &HOSTS, &lost);
    c.copying("one", "host2");
    let given = &desired(&c.state, "host2").vms[0].volumes[0];
    assert_eq!(
        (given.content_id, &given.moving),
        (backup.volume("db").unwrap().content_id, &None)
    );
}

#[test]
fn paused_run_is_held_if_another_host_reports_that_its_volume_has_moved() {
    let mut lost = with_one();
    lost.ok(Kind::RegisterHost(with_both_pools("host1")));
    let backup = lost.state.clone();
    let copy = begin_move(&mut lost, "db", "fast");
    let original = folder(&lost.state, "db");
    let emptied = PoolVolume {
        files: Vec::new(),
        ..original.clone()
    };
    let unwritten = PoolVolume {
        pool: "fast".into(),
        files: vec![PoolFile {
            content_id: copy,
            ..original.files[0].clone()
        }],
        writer_generation: 0,
        ..original.clone()
    };
    for (old_folder, is_moved) in [(emptied, true), (original, false)] {
        for is_run_first in [true, false] {
            let mut c = restored(&backup, &lost);
            if is_run_first {
                c.ok(report_of("host1", &lost.state));
            }
            report_pool(&mut c, "host2", vec![old_folder.clone(), unwritten.clone()]);
            recover(&mut c, &HOSTS[usize::from(is_run_first)..], &lost);
            assert_eq!(content(&c.state, "db").0 == copy, is_moved, "{is_run_first}");
            assert_eq!(users(&c, "db"), ["one"]);
            if is_moved {
                is_held(&c, "one");
            } else {
                is_on(&c, "one", "host1", 1);
            }
        }
    }
}

#[test]
fn volume_of_adopted_starting_vm_is_uninitialized_until_vm_runs() {
    let mut lost = cluster();
    let backup = lost.state.clone();
    lost.ok(create_with_disks("one", &["db"]));
    lost.ok(start("one"));
    lost.ok(place("one", "host1", 0));
    let mut c = restored(&backup, &lost);
    recover(&mut c, &HOSTS, &lost);
    assert!(!c.state.volume("db").unwrap().initialized);
    c.ok(report("host1", "one", c.epoch("one"), VmState::Running));
    assert!(c.state.volume("db").unwrap().initialized);
}

#[test]
fn reported_migration_policy_is_adopted_unless_the_agent_omits_it() {
    let mut lost = with_one();
    lost.ok(set_for_vm("one", GENEROUS));
    let backup = lost.state.clone();
    for policy in [STRICT, MigrationPolicy::default()] {
        lost.ok(set_for_vm("one", policy));
        let mut c = restored(&backup, &lost);
        recover(&mut c, &HOSTS, &lost);
        assert_eq!(policy_of(&c, "one"), policy);
    }
    let Kind::AdoptHost(mut report) = report_of("host1", &lost.state) else {
        unreachable!()
    };
    let desired = report.runs.as_mut().unwrap().vms[0].desired.as_mut().unwrap();
    desired.spec.as_mut().unwrap().migration_policy = None;
    let mut c = restored(&backup, &lost);
    c.ok(Kind::AdoptHost(report));
    assert_eq!(policy_of(&c, "one"), GENEROUS);
}
