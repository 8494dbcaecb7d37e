//! A test cluster with a backup store, and builders for backup commands.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AddBackupStoreRequest, AttachVmBackup, AttachVmBackupRequest, BackupCredentials, BackupDisk, BackupJob,
    BackupJobResult, BackupSource, BackupStatus, BackupStore, CreateVmBackupRequest, HostSpec, JobUpdate,
    OperationRecord, ProtectVmBackup, ProtectVmBackupRequest, PruneVmBackups, PruneVmBackupsRequest,
    ReportJobRequest, ReportSnapshotRequest, ReportVmRequest, RestoreVmBackup, RestoreVmBackupRequest,
    SnapshotUpdate, TakeBackup, VmBackup, VmDevice, VmDeviceState, VmDevices, VmState, WatchDesiredRequest,
    backup_job, job,
};
use drover_proto::{ApiError, Code};
use drover_state::levels::{BACKUP_HEALTH, FEATURE_LEVEL};
use drover_state::{HostView, State, backup_planner, desired, host_of};

use crate::common::*;
use crate::recovery::restore::formed_at_level;
use crate::storage::volume_moves::with_both_pools;

pub const MIB: u64 = 1 << 20;
pub const KEY: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
pub const SECRET: &str = "hunter2";
/// The digest of the kernel `probe`, on hosts and in backups.
pub const KERNEL_DIGEST: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";

pub fn backup_host(name: &str) -> HostSpec {
    let mut spec = HostSpec {
        supports_backups: true,
        supports_backup_options: true,
        ..with_both_pools(name)
    };
    let kernel = spec.images.iter_mut().find(|image| image.name == "probe");
    kernel.unwrap().blake3 = KERNEL_DIGEST.into();
    spec
}

/// Adds the store `far`.
pub fn add_store(change: impl FnOnce(&mut AddBackupStoreRequest, &mut BackupStore)) -> Kind {
    let mut store = BackupStore {
        name: "far".into(),
        url: "rest:https://backups.example/vms".into(),
        ..BackupStore::default()
    };
    let mut request = AddBackupStoreRequest {
        credentials: Some(BackupCredentials {
            user: "drover".into(),
            secret: SECRET.into(),
            ..BackupCredentials::default()
        }),
        recovery_key: KEY.into(),
        ..AddBackupStoreRequest::default()
    };
    change(&mut request, &mut store);
    request.store = Some(store);
    Kind::AddBackupStore(request)
}

/// Three hosts and the store.
pub fn empty_cluster(id: &str) -> Cluster {
    empty_cluster_at(id, FEATURE_LEVEL)
}

fn empty_cluster_at(id: &str, level: u32) -> Cluster {
    let mut c = formed_at_level(id, 1_000, level);
    for host in ["host1", "host2", "host3"] {
        c.ok(Kind::RegisterHost(HostSpec {
            supports_backup_options: level >= BACKUP_HEALTH,
            ..backup_host(host)
        }));
    }
    c.ok(add_store(|_, _| ()));
    c
}

/// vm1 runs on host1, with the volume `data` in the pool `fast` and a NIC in `net`.
pub fn with_vm() -> Cluster {
    with_vm_at(FEATURE_LEVEL)
}

pub fn with_vm_at(level: u32) -> Cluster {
    let mut c = empty_cluster_at("prod", level);
    c.ok(create_volume("data", "fast", MIB));
    c.ok(create_network("net", 5, "10.1.0.0/24"));
    let (Kind::CreateVm(mut create), Kind::CreateVm(other)) = (
        create_with_disks("vm1", &["data"]),
        create_with_nics("vm1", &["net,ip=10.1.0.77"]),
    ) else {
        unreachable!()
    };
    create.spec.as_mut().unwrap().nics = other.spec.unwrap().nics;
    c.ok(Kind::CreateVm(create));
    c.run("vm1", "host1");
    c
}

pub fn halt(c: &mut Cluster, vm: &str) {
    c.ok(stop(vm));
    let (host, epoch) = (host_of(c.vm(vm)).to_owned(), c.epoch(vm));
    c.ok(report(&host, vm, epoch, VmState::Stopped));
}

pub fn back_up(vm: &str) -> Kind {
    Kind::CreateVmBackup(CreateVmBackupRequest {
        vm: vm.into(),
        ..CreateVmBackupRequest::default()
    })
}

/// The backup jobs of all hosts. Each must also be in its host's cached view.
pub fn backup_jobs(state: &State) -> Vec<(String, BackupJob)> {
    let request = WatchDesiredRequest {
        knows_jobs: true,
        ..WatchDesiredRequest::default()
    };
    let mut all = Vec::new();
    for spec in state.hosts().flat_map(|host| &host.spec) {
        for one in HostView::new(state, &spec.name).answer(&request).jobs {
            if let Some(job::Work::Backup(backup)) = &one.work {
                assert_eq!(HostView::new(state, &spec.name).job(&one.id), one.work);
                all.push((spec.name.clone(), backup.clone()));
            }
        }
    }
    all
}

pub fn only_job(c: &Cluster) -> (String, BackupJob) {
    let mut jobs = backup_jobs(&c.state);
    assert_eq!(jobs.len(), 1, "{jobs:?}");
    jobs.remove(0)
}

pub fn take_of(job: &BackupJob) -> &TakeBackup {
    match &job.work {
        Some(backup_job::Work::Take(take)) => take,
        other => panic!("{other:?} takes no backup"),
    }
}

/// The backup that the repository contains after the job.
fn source_of(take: &TakeBackup) -> BackupSource {
    let spec = take.vm.as_ref().unwrap().spec.as_ref().unwrap();
    let sizes = spec.disks.iter().zip(&take.volumes);
    let sizes = sizes.map(|(disk, volume)| (disk.slot, volume.size_bytes));
    let disks = sizes.chain([(100, 4_096)]).map(|(slot, size_bytes)| BackupDisk {
        slot,
        size_bytes,
        blake3: if slot == 100 { KERNEL_DIGEST } else { "" }.into(),
        ..BackupDisk::default()
    });
    BackupSource {
        backup: Some(VmBackup {
            id: format!("{:08x}", take.time_ms & 0xffff_ffff),
            store: "far".into(),
            vm: spec.name.clone(),
            uuid: spec.uuid.clone(),
            time_ms: take.time_ms,
            disks: disks.collect(),
            generation: 1,
            ..VmBackup::default()
        }),
        vm: take.vm.clone(),
    }
}

/// The host's report of the job's end.
pub fn job_ended((host, job): &(String, BackupJob), failure: Option<Code>) -> Kind {
    let backup = match &job.work {
        Some(backup_job::Work::Take(take)) => source_of(take).backup,
        _ => None,
    };
    let update = failure.map_or(JobUpdate::Done, |_| JobUpdate::Failed);
    let report = ReportJobRequest {
        host: host.clone(),
        update: update.into(),
        reason: failure.map(|code| ApiError::new(code, "said by the worker").into()),
        backup: Some(BackupJobResult {
            backup,
            newest_backup: "0000cafe".into(),
            ..BackupJobResult::default()
        }),
        ..ReportJobRequest::default()
    };
    job::Work::Backup(job.clone()).command(&report).unwrap()
}

pub fn end_job(c: &mut Cluster, failure: Option<Code>) {
    let job = only_job(c);
    c.ok(job_ended(&job, failure));
}

/// Reports that the hosts have removed all replaced and abandoned contents. A restore ends only then.
pub fn end_removals(c: &mut Cluster) {
    let before = c.state.clone();
    for host in before.hosts().flat_map(|host| &host.spec) {
        for removal in desired(&before, &host.name).removals() {
            c.ok(Kind::ReportSnapshot(ReportSnapshotRequest {
                host: host.name.clone(),
                news: SnapshotUpdate::Removed.into(),
                removal: Some(removal),
                ..ReportSnapshotRequest::default()
            }));
        }
    }
}

/// Takes a backup.
pub fn backed_up(c: &mut Cluster, vm: &str) -> BackupSource {
    c.ok(back_up(vm));
    let source = source_of(take_of(&only_job(c).1));
    end_job(c, None);
    source
}

/// Advances the clock by `ms`, and applies the backup planner's commands. Returns their number.
pub fn plan_after(c: &mut Cluster, ms: u64) -> usize {
    c.now_ms += ms;
    let commands = backup_planner::plan(&c.state, c.now_ms, true);
    for kind in &commands {
        c.ok(kind.clone());
    }
    commands.len()
}

pub fn restore_backup(source: &BackupSource, change: impl FnOnce(&mut RestoreVmBackupRequest)) -> Kind {
    let mut asked = RestoreVmBackupRequest {
        vm: "vm1".into(),
        ..RestoreVmBackupRequest::default()
    };
    change(&mut asked);
    Kind::RestoreVmBackup(RestoreVmBackup {
        asked: Some(asked),
        source: Some(source.clone()),
        task: 0,
    })
}

pub fn restore_as(source: &BackupSource, name: &str) -> Kind {
    restore_backup(source, |asked| asked.new_name = name.into())
}

pub fn attach_backup(source: &BackupSource, to: &str) -> Kind {
    let asked = AttachVmBackupRequest {
        vm: "vm1".into(),
        to: to.into(),
        ..AttachVmBackupRequest::default()
    };
    Kind::AttachVmBackup(AttachVmBackup {
        asked: Some(asked),
        source: Some(source.clone()),
        task: 0,
    })
}

pub fn prune_backups(source: &BackupSource) -> Kind {
    Kind::PruneVmBackups(PruneVmBackups {
        asked: Some(PruneVmBackupsRequest {
            vm: "vm1".into(),
            ..PruneVmBackupsRequest::default()
        }),
        uuid: source.backup.clone().unwrap().uuid,
        store: "far".into(),
    })
}

pub fn protect_backup(source: &BackupSource) -> Kind {
    Kind::ProtectVmBackup(ProtectVmBackup {
        asked: Some(ProtectVmBackupRequest {
            vm: "vm1".into(),
            protected: true,
            ..ProtectVmBackupRequest::default()
        }),
        backup: source.backup.clone(),
    })
}

/// The report of vm1's host that the VM's last disk is plugged in, or why it is not.
pub fn plugged(state: &State, failure: Option<Code>) -> Kind {
    let vm = state.vm("vm1").unwrap();
    let spec = vm.spec.as_ref().unwrap();
    let disk = spec.disks.last().unwrap();
    let reached = failure.map_or(VmDeviceState::Attached, |_| VmDeviceState::Failed);
    let device = VmDevice {
        slot: disk.slot,
        volume: state.volume(&disk.volume).unwrap().stored_as().to_owned(),
        state: reached.into(),
        reason: failure.map(|code| ApiError::new(code, "said by the VMM").into()),
        ..VmDevice::default()
    };
    Kind::ReportVm(ReportVmRequest {
        host: host_of(vm).to_owned(),
        vm: "vm1".into(),
        epoch: drover_state::epoch_of(vm),
        state: VmState::Running.into(),
        devices: Some(VmDevices {
            devices: vec![device],
            revision: spec.devices_revision,
            ..VmDevices::default()
        }),
        ..ReportVmRequest::default()
    })
}

pub fn operation(c: &Cluster, id: &str) -> OperationRecord {
    c.state.operation(id).unwrap().record(&c.state, &|_| None)
}

pub fn failure_of(c: &Cluster, id: &str) -> Option<Code> {
    operation(c, id).reason.and_then(|why| Code::parse(&why.code))
}

pub fn status(c: &Cluster, vm: &str) -> BackupStatus {
    let statuses = c.state.backup_statuses(|_, _| true);
    statuses.into_iter().find(|status| status.vm == vm).unwrap()
}
