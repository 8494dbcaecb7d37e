//! A simulation of three hosts, their agents and pool files, and a leader, for tests that run work to completion.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::command::Kind;
use drover_proto::v1::job::Work;
use drover_proto::v1::{
    DrainHostRequest, DrainPhase, EndSnapshotMove, GatherVolumes, GrowthReport, HostCapacity, Image,
    JobUpdate, MigrationPhase, RemoveHostRequest, ReportJobRequest, ReportSnapshotRequest, ReportVmRequest,
    ReportVolumeRequest, Snapshot, SnapshotPhase, SnapshotUpdate, Vm, VmDevice, VmDeviceState, VmDevices,
    VmPending, VmState, Volume, VolumeUpdate, WatchDesiredRequest,
};
use drover_proto::{ApiError, Code, LOCAL_ADDR};
use drover_state::start_queue::{self, Situation};
use drover_state::{HostView, broken_references, drain_phase, drain_steps, epoch_of, host_of};

use crate::ceph;
use crate::common::*;
use crate::recovery::restore::formed;
use crate::storage::volume_moves::copied;

pub const HOSTS: [&str; 3] = ["host1", "host2", "host3"];
pub const BYTES: u64 = 8 << 20;
const ROUND_MS: u64 = 2_000;
/// The round limit for a drain: far more than any test needs, but shorter than the drain's deadline.
const ROUNDS_MAX: usize = 200;

/// The pools that each host has besides `local-HOST`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pools {
    None,
    SecondLocal,
    Shared,
    Ceph,
}

/// A file in a pool, as (pool, stored name, content id).
type File = (String, String, u64);

fn file_of(volume: &Volume) -> File {
    (
        volume.pool.clone(),
        volume.stored_as().to_owned(),
        volume.content_id,
    )
}

fn files_of(snapshot: &Snapshot) -> File {
    let id = match snapshot.copy_number {
        0 => snapshot.id.clone(),
        number => format!("s{number}"),
    };
    (snapshot.pool.clone(), id, 0)
}

fn end_of_job(host: &str, work: &Work, has_succeeded: bool) -> Kind {
    let update = match has_succeeded {
        true => JobUpdate::Done,
        false => JobUpdate::Failed,
    };
    let report = ReportJobRequest {
        host: host.into(),
        update: update.into(),
        ..ReportJobRequest::default()
    };
    work.command(&report).unwrap()
}

pub fn is_of_host1(pool: &str) -> bool {
    pool.ends_with("-host1")
}

pub fn drain_with_data() -> Kind {
    Kind::DrainHost(DrainHostRequest {
        name: "host1".into(),
        with_data: true,
        ..DrainHostRequest::default()
    })
}

pub fn remove_host1(abandon_data: bool) -> Kind {
    Kind::RemoveHost(RemoveHostRequest {
        name: "host1".into(),
        abandon_data,
        ..RemoveHostRequest::default()
    })
}

pub struct World {
    pub c: Cluster,
    /// Whether work is delayed, and sometimes fails.
    pub is_rough: bool,
    /// Every copy into this pool fails.
    pub full_pool: &'static str,
    /// Whether guests ignore requests to release a disk.
    pub keeps_disks: bool,
    files: BTreeSet<File>,
    seed: u64,
    dice: u64,
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let state = &self.c.state;
            for event in state.events_after(state.last_event().saturating_sub(40), usize::MAX) {
                println!("{}: {}", event.kind, event.message);
            }
            println!("{:?}", state.host("host1").map(|host| &host.drain));
            println!("seed {}", self.seed);
        }
    }
}

impl World {
    pub fn new(pools: Pools, seed: u64) -> Self {
        let mut c = formed("prod", 1_000);
        if pools == Pools::Ceph {
            c.ok(ceph::pools::add(|_| {}));
        }
        for host in HOSTS {
            let mut spec = host_with_firmware(host);
            spec.capacity = Some(HostCapacity {
                cpus: 8,
                memory_mib: 65_536,
            });
            spec.local_pool = format!("local-{host}");
            spec.pools = vec![spec.local_pool.clone()];
            match pools {
                Pools::None => {}
                Pools::SecondLocal => spec.more_local_pools.push(format!("nvme-{host}")),
                Pools::Shared => spec.pools.push("default".into()),
                Pools::Ceph => spec.pools.push("ceph1".into()),
            }
            spec.pools.extend(spec.more_local_pools.clone());
            spec.images.push(Image {
                name: "debian".into(),
                kind: "qcow2".into(),
                disk_bytes: BYTES,
                ..Image::default()
            });
            (spec.supports_volume_moves, spec.supports_transfers) = (true, true);
            (spec.supports_growth_trials, spec.restores_across_pools) = (true, true);
            (spec.supports_disk_snapshots, spec.supports_content_ids) = (true, true);
            spec.moves_detaching_disks = true;
            c.ok(Kind::RegisterHost(spec));
        }
        Self {
            c,
            is_rough: false,
            full_pool: "",
            keeps_disks: false,
            files: BTreeSet::new(),
            seed,
            dice: seed,
        }
    }

    /// A number below `limit`, by SplitMix64.
    pub fn roll(&mut self, limit: usize) -> usize {
        self.dice = self.dice.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.dice ^ (self.dice >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ (mixed >> 31)) >> 32).unwrap() % limit
    }

    fn is_late(&mut self) -> bool {
        self.is_rough && self.roll(2) == 0
    }

    fn fails(&mut self) -> bool {
        self.is_rough && self.roll(5) == 0
    }

    pub fn vm_names(&self) -> Vec<String> {
        let specs = self.c.state.vms().flat_map(|vm| &vm.spec);
        specs.map(|spec| spec.name.clone()).collect()
    }

    pub fn pool_of(&self, volume: &str) -> &str {
        &self.c.state.volume(volume).unwrap().pool
    }

    pub fn phase(&self) -> DrainPhase {
        self.c
            .state
            .host("host1")
            .map_or(DrainPhase::Unspecified, drain_phase)
    }

    pub fn files_on_host1(&self) -> Vec<&File> {
        self.files.iter().filter(|(pool, ..)| is_of_host1(pool)).collect()
    }

    /// The agent of host1 restarts without its second local pool.
    pub fn drop_second_pool(&mut self) {
        let mut spec = self.c.state.host("host1").unwrap().spec.clone().unwrap();
        spec.pools.retain(|pool| pool != "nvme-host1");
        spec.more_local_pools.clear();
        self.c.ok(Kind::RegisterHost(spec));
    }

    /// Advances the clock, and lets the agents and the leader each take one step.
    pub fn round(&mut self) {
        self.c.now_ms += ROUND_MS;
        for host in HOSTS {
            self.do_jobs(host);
        }
        for name in self.vm_names() {
            if !self.is_late() {
                self.advance_migration(&name);
                self.run_vm(&name);
            }
        }
        self.take_snapshots();
        self.place_vms();
        self.step_drains();
        self.check();
    }

    pub fn rounds(&mut self, count: usize) {
        (0..count).for_each(|_| self.round());
    }

    /// Runs rounds until the drain of host1 ends, calling `watch` after each. Returns the failure reason, if any.
    pub fn finish_drain(&mut self, watch: impl Fn(&Self)) -> Option<String> {
        for _ in 0..ROUNDS_MAX {
            if self.phase() != DrainPhase::Moving {
                let drain = self.c.state.host("host1").unwrap().drain.clone().unwrap();
                return drain.reason.map(|why| why.message);
            }
            self.round();
            watch(self);
        }
        panic!("the drain neither ends nor fails");
    }

    pub fn step_drains(&mut self) {
        while let Some(next) = drain_steps::plan(&self.c.state, self.c.now_ms).pop() {
            self.c.ok(next);
        }
    }

    /// Asserts that no reference is broken and that all recorded data has a file.
    pub fn check(&self) {
        let state = &self.c.state;
        assert_eq!(broken_references(state), [""; 0]);
        for volume in state.volumes_with_users() {
            // A VM's own copy gets its file from the migration that creates it.
            let is_planned = volume.moving.as_ref().is_some_and(|to| !to.copy_of.is_empty());
            let is_filled =
                volume.initialized && !is_planned || !volume.image.is_empty() && !volume.importing;
            let has_file = volume.is_on_export() || self.files.contains(&file_of(&volume));
            assert!(!is_filled || has_file, "no file: {volume:?}");
        }
        for snapshot in state.snapshots() {
            let has_files = self.files.contains(&files_of(snapshot));
            assert!(
                snapshot.phase() != SnapshotPhase::Ready || has_files,
                "no files: {snapshot:?}"
            );
        }
    }

    fn do_jobs(&mut self, host: &str) {
        if !self.c.state.host_is_up(host) {
            return;
        }
        let request = WatchDesiredRequest {
            knows_jobs: true,
            ..WatchDesiredRequest::default()
        };
        let jobs = |w: &Self| HostView::new(&w.c.state, host).answer(&request).jobs;
        for (at, job) in jobs(self).into_iter().enumerate() {
            // Check that the job still exists, because an earlier job's failure can cancel it.
            if !self.is_late() && (at == 0 || jobs(self).contains(&job)) {
                let report = self.do_job(host, job.work);
                self.c.ok(report);
            }
        }
    }

    /// Runs a job on the host, and returns its report.
    fn do_job(&mut self, host: &str, work: Option<Work>) -> Kind {
        match work {
            Some(Work::Removal(removal)) => {
                self.files.remove(&match removal.snapshot.as_str() {
                    "" => (removal.pool.clone(), removal.volume.clone(), removal.content_id),
                    id => (removal.pool.clone(), id.to_owned(), 0),
                });
                Kind::ReportSnapshot(ReportSnapshotRequest {
                    news: SnapshotUpdate::Removed.into(),
                    removal: Some(removal),
                    ..ReportSnapshotRequest::default()
                })
            }
            Some(Work::ImageImport(volume)) => self.fill(host, &volume),
            Some(Work::VolumeMove(volume)) => self.fill(host, &volume.move_target().unwrap()),
            Some(Work::Transfer(transfer)) => {
                let Some(snapshot) = transfer.snapshot else {
                    return self.fill(host, &transfer.volume.unwrap().move_target().unwrap());
                };
                let is_written = self.write((snapshot.to_pool, format!("s{}", snapshot.number), 0));
                Kind::EndSnapshotMove(EndSnapshotMove {
                    snapshot: snapshot.id,
                    number: snapshot.number,
                    host: host.into(),
                    failure: (!is_written).then(|| ApiError::new(Code::DiskUnusable, "no space").into()),
                })
            }
            Some(Work::VolumeGrowth(volume)) => Kind::ReportVolume(ReportVolumeRequest {
                host: host.into(),
                volume: volume.name,
                content_id: volume.content_id,
                news: VolumeUpdate::Filled.into(),
                growth: volume.growth.map(|growth| GrowthReport {
                    id: growth.id,
                    file_bytes: None,
                }),
                ..ReportVolumeRequest::default()
            }),
            Some(Work::DiskSnapshot(snapshot)) => {
                let is_written = self.write(files_of(&snapshot));
                end_of_job(host, &Work::DiskSnapshot(snapshot), is_written)
            }
            Some(Work::DiskRestore(restore)) => {
                let mut volumes = restore.disks.iter().flat_map(|disk| &disk.volume);
                let is_written = volumes.all(|volume| self.write(file_of(volume)));
                end_of_job(host, &Work::DiskRestore(restore), is_written)
            }
            Some(Work::Backup(_)) => panic!("the cluster has no backup store"),
            None => panic!("a job has no work"),
        }
    }

    /// Writes the file to its pool. Returns whether the write succeeded.
    fn write(&mut self, file: File) -> bool {
        let is_written = file.0 != self.full_pool && !self.fails();
        self.files.extend(is_written.then_some(file));
        is_written
    }

    fn fill(&mut self, host: &str, volume: &Volume) -> Kind {
        let news = match self.write(file_of(volume)) {
            true => VolumeUpdate::Filled,
            false => VolumeUpdate::Failed,
        };
        copied(host, &volume.name, volume.content_id, news)
    }

    fn volumes_of(&self, vm: &str) -> Vec<Volume> {
        let disks = self.c.vm(vm).spec.iter().flat_map(|spec| &spec.disks);
        let volumes = disks.map(|disk| self.c.state.volume(&disk.volume).unwrap());
        volumes.filter(|volume| !volume.is_on_export()).cloned().collect()
    }

    fn advance_migration(&mut self, name: &str) {
        let state = &self.c.state;
        let migration = state.vm(name).and_then(|vm| state.migration(&vm.migration));
        let Some(migration) = migration.cloned() else {
            return;
        };
        let (id, to) = (&migration.id, &migration.to);
        let next = match migration.phase() {
            MigrationPhase::Committed => finish(id, 10),
            _ if !state.host_is_up(&migration.from) || !state.host_is_up(to) => abort(id, "", Code::HostDown),
            MigrationPhase::Planned => advance(id, MigrationPhase::Preparing, ""),
            MigrationPhase::Preparing if migration.is_upgrade() => {
                advance(id, MigrationPhase::PreCopy, LOCAL_ADDR)
            }
            MigrationPhase::Preparing => advance(id, MigrationPhase::PreCopy, "127.0.0.1:9000"),
            _ => {
                let Kind::CommitHandover(mut request) = commit(id, to, name, migration.epoch) else {
                    unreachable!()
                };
                request.stored_disks = u32::try_from(migration.disks.len()).unwrap();
                let before: Vec<File> = self.volumes_of(name).iter().map(file_of).collect();
                self.c.ok(Kind::CommitHandover(request));
                let after: Vec<File> = self.volumes_of(name).iter().map(file_of).collect();
                self.files
                    .extend(after.into_iter().filter(|file| !before.contains(file)));
                return;
            }
        };
        self.c.ok(next);
    }

    fn run_vm(&mut self, name: &str) {
        let state = &self.c.state;
        let Some(vm) = state.vm(name).filter(|vm| state.host_is_up(host_of(vm))).cloned() else {
            return;
        };
        let (host, epoch, spec) = (host_of(&vm), epoch_of(&vm), vm.spec.as_ref().unwrap());
        let known_revision = vm.devices.as_ref().map(|devices| devices.revision);
        match vm.state() {
            VmState::Stopping => {
                self.c.ok(report(host, name, epoch, VmState::Stopped));
                return;
            }
            VmState::Starting => {}
            VmState::Running if known_revision != Some(spec.devices_revision) => {}
            _ => return,
        }
        if let Some(restore) = &vm.restore {
            for disk in spec.disks.iter().filter(|disk| !disk.read_only) {
                let (pool, stored, _) = file_of(self.c.state.volume(&disk.volume).unwrap());
                self.files.insert((pool, stored, restore.number));
            }
            self.c.ok(begin(host, name, epoch, restore.number));
        }
        for volume in self.volumes_of(name) {
            self.files.extend((!volume.initialized).then(|| file_of(&volume)));
        }
        let state = &self.c.state;
        let is_kept = |volume: &str| self.keeps_disks && state.volume(volume).unwrap().initialized;
        let plugged = spec
            .disks
            .iter()
            .filter(|disk| disk.detach_revision == 0 || is_kept(&disk.volume));
        let devices: Vec<VmDevice> = plugged
            .map(|disk| VmDevice {
                slot: disk.slot,
                volume: state.volume(&disk.volume).unwrap().stored_as().to_owned(),
                state: match disk.detach_revision {
                    0 => VmDeviceState::Attached.into(),
                    _ => VmDeviceState::Ejecting.into(),
                },
                ..VmDevice::default()
            })
            .collect();
        self.c.ok(Kind::ReportVm(ReportVmRequest {
            host: host.into(),
            vm: name.into(),
            epoch,
            state: VmState::Running.into(),
            vmm: Some(vmm_build()),
            devices: Some(VmDevices {
                devices,
                revision: spec.devices_revision,
                ..VmDevices::default()
            }),
            ..ReportVmRequest::default()
        }));
    }

    fn take_snapshots(&mut self) {
        let snapshots = self.c.state.snapshots();
        let creating = snapshots
            .filter(|snapshot| snapshot.phase() == SnapshotPhase::Creating && !snapshot.of_stopped_vm);
        for snapshot in creating.cloned().collect::<Vec<_>>() {
            if !self.is_late() {
                let outcome = match self.write(files_of(&snapshot)) {
                    true => SnapshotUpdate::Done,
                    false => SnapshotUpdate::Failed,
                };
                self.c
                    .ok(news(&snapshot.host, &snapshot.id, snapshot.epoch, outcome));
            }
        }
    }

    fn place_vms(&mut self) {
        let situation = Situation {
            now_ms: self.c.now_ms,
            is_responsive: &|_| true,
            problems: &BTreeMap::new(),
            starts_max: 8,
        };
        let plan = start_queue::plan(&self.c.state, &situation);
        let mut commands = Vec::new();
        for (vm, host) in plan.starts {
            commands.push(place(&vm.spec.as_ref().unwrap().name, &host, epoch_of(vm)));
        }
        for (vm, fault) in plan.waiting {
            commands.push(Kind::VmPending(VmPending {
                vm: vm.spec.as_ref().unwrap().name.clone(),
                reason: Some(fault.into()),
            }));
        }
        let gather = |(vm, host): (&Vm, String)| GatherVolumes {
            vm: vm.spec.as_ref().unwrap().name.clone(),
            host,
        };
        let gatherings: Vec<GatherVolumes> = plan.gatherings.into_iter().map(gather).collect();
        for command in commands {
            self.c.ok(command);
        }
        for gathering in gatherings {
            // Ignore rejections: an earlier command may already be moving a volume that two VMs read.
            let _ = self.c.apply(Kind::GatherVolumes(gathering));
        }
    }
}
