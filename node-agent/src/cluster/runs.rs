//! Remembers the newest desired state in `desired.pb`, with the specifications of the VMs that run here, and reports these
//! runs. From them and a backup, a cluster that lost all controllers can be restored.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::data_folder::DESIRED_FILE;
use drover_proto::v1::job::Work;
use drover_proto::v1::{
    HostDesired, HostRuns, PoolVolume, VmDesired, VmRef, VmRole, VmRun, VmmInfo, VmmState, Volume,
    VolumeIdentity, WatchInfoRequest,
};
use futures_util::future::join_all;
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tracing::warn;

use crate::context::Context;
use crate::util::clock::boottime_ns;
use crate::vmm::handle::{VMM_CALL_TIMEOUT, VmmHandle, with_timeout};
use crate::vmm::id::VmmId;

/// Lowest epoch worth reporting. A restored cluster starts every VM above it anyway (`drover_state::limits::RESTORE_GAP`).
const REPORTED_EPOCHS_MIN: u64 = 1_000;
/// Largest size of the reported runs in a registration, bytes.
const RUNS_BYTES_MAX: usize = 3 << 20;
/// Timeout for listing a pool. A slower pool is left for other hosts to report, because local VMs wait for the report.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Remembers the newest desired state and stores it in the background. A removed VM is kept while its VMM exists:
/// the controllers may be lost before that VMM is ended.
pub fn remember_desired(context: &Context, mut desired: HostDesired) -> io::Result<()> {
    let running = running(context);
    let mut remembered = context.lock_desired();
    let mut leaving = remembered.vms.clone();
    leaving.retain(|old| {
        running.iter().any(|id| id.vm == old.vm) && desired.vms.iter().all(|new| new.vm != old.vm)
    });
    desired.vms.extend(leaving);
    (desired.revision, desired.peer_revisions) = (context.networks.revision(), Vec::new());
    // Backup jobs contain passwords, which must not be written to disk.
    desired
        .jobs
        .retain(|job| !matches!(job.work, Some(Work::Backup(_))));
    // Ceph's key is stored only in its keyring.
    if let Some(client) = &mut desired.ceph {
        client.key.clear();
    }
    if *remembered == desired {
        return Ok(());
    }
    *remembered = desired;
    context.desired_file.replace(remembered.encode_to_vec())
}

/// The stored desired state; empty if it cannot be read.
pub fn load_desired(data_dir: &Path) -> HostDesired {
    let desired = fs::read(data_dir.join(DESIRED_FILE)).unwrap_or_default();
    HostDesired::decode(desired.as_slice()).unwrap_or_default()
}

/// The VMMs that have a confirmed epoch and a live guest. Ended VMMs are excluded: their exit may have been reported to
/// the lost controllers, and is not reported again.
fn running(context: &Context) -> Vec<VmmId> {
    let vmms = context.lock_vmms();
    let has_ended = |info: VmmInfo| matches!(info.state(), VmmState::Failed | VmmState::Exited);
    let runs = vmms.values().filter(|vmm| {
        *vmm.epoch_confirmed.borrow()
            && !vmm.exited.load(Ordering::SeqCst)
            && !vmm.newest_info().is_some_and(has_ended)
    });
    runs.map(|vmm| vmm.id.clone()).collect()
}

/// Whether any VM runs here.
pub fn has_runs(context: &Context) -> bool {
    !running(context).is_empty()
}

/// Whether any VM runs here, or a VMM is being started.
pub fn has_or_starts_runs(context: &Context) -> bool {
    let is_starting =
        |vmm: &Arc<VmmHandle>| !vmm.exited.load(Ordering::SeqCst) && vmm.newest_info().is_none();
    let starts = context.lock_vmms().values().any(is_starting);
    starts || has_runs(context)
}

/// The report for a restored cluster: the VMs that run here and the contents of `pools`.
pub async fn report(context: &Context, pools: &[String]) -> HostRuns {
    let (mut volumes, mut last_snapshot) = (Vec::<PoolVolume>::new(), 0);
    let (mut snapshot_copies, mut on_ceph) = (Vec::new(), Vec::new());
    let statuses = context.storage.pool_statuses();
    for pool in pools {
        let deadline = Instant::now() + LIST_TIMEOUT;
        match timeout_at(deadline, context.storage.list_pool(pool)).await {
            Ok(Ok((found, last))) => {
                volumes.extend(found);
                last_snapshot = last.max(last_snapshot);
                if statuses
                    .iter()
                    .any(|status| status.name == *pool && status.kind == "ceph")
                {
                    on_ceph.push(pool.as_str());
                }
                match timeout_at(deadline, context.storage.list_snapshot_copies(pool)).await {
                    Ok(Ok(copies)) => snapshot_copies.extend(copies),
                    _ => warn!(pool, "cannot report the snapshots that were moved into the pool"),
                }
            }
            Ok(Err(error)) => warn!(pool, "cannot report the pool's volumes: {error}"),
            Err(_) => warn!(
                pool,
                "cannot report the pool's volumes: its storage does not answer"
            ),
        }
    }
    // Keep only the UUID; the other identity fields would take most of the report's space.
    for file in volumes.iter_mut().flat_map(|found| &mut found.files) {
        file.identity = file
            .identity
            .take()
            .map(|VolumeIdentity { uuid, .. }| VolumeIdentity {
                uuid,
                ..VolumeIdentity::default()
            });
    }
    for pool in &on_ceph {
        add_absences(&mut volumes, pool);
    }
    let mut runs = HostRuns {
        snapshot_copies,
        ..runs(context)
    };
    ask_whether_running(context, &mut runs.vms).await;
    let is_ending = |run: &mut VmRun| has_lost_volume(run, &volumes, &on_ceph);
    runs.ending = runs.vms.extract_if(.., is_ending).collect();
    let (found, mut bytes) = (volumes.len(), runs.encoded_len());
    volumes.retain(|volume| {
        // Add 4 bytes for the protobuf tag and length.
        bytes += volume.encoded_len() + 4;
        bytes <= RUNS_BYTES_MAX
    });
    if volumes.len() < found {
        warn!("only {} of {found} volumes fit into the report", volumes.len());
    }
    HostRuns {
        volumes,
        last_snapshot,
        ..runs
    }
}

/// Asks each run's VMM for its state now. Its last known state may be from before its lease expired.
async fn ask_whether_running(context: &Context, runs: &mut [VmRun]) {
    let vmms: Vec<Arc<VmmHandle>> = context.lock_vmms().values().cloned().collect();
    let mut calls = Vec::new();
    for run in runs {
        let is_its = |vmm: &&Arc<VmmHandle>| {
            vmm.id.vm == run.vm
                && vmm.id.epoch == run.epoch
                && vmm.id.migration().unwrap_or_default() == run.started_by_migration
        };
        let Some(mut client) = vmms.iter().find(is_its).map(|vmm| vmm.client.clone()) else {
            continue;
        };
        calls.push(async move {
            let asked_ns = boottime_ns();
            let info = with_timeout(VMM_CALL_TIMEOUT, client.watch_info(WatchInfoRequest::default())).await;
            run.running = info.ok().map(|info| is_permitted(&info, asked_ns));
        });
    }
    join_all(calls).await;
}

/// Whether the VMM had a valid run permission at some time after `asked_ns`.
fn is_permitted(info: &VmmInfo, asked_ns: u64) -> bool {
    info.state() == VmmState::Running && info.deadline_boottime_ns > asked_ns
}

/// Adds an empty entry in `ceph_pool` for each volume that exists only in other pools. The cluster detects a moved volume
/// by the empty folder left in the old pool, and Ceph leaves no such folder.
fn add_absences(volumes: &mut Vec<PoolVolume>, ceph_pool: &str) {
    let with_files = volumes.iter().filter(|found| !found.files.is_empty());
    let mut absent: BTreeSet<String> = with_files.map(|found| found.name.clone()).collect();
    for found in volumes.iter().filter(|found| found.pool == ceph_pool) {
        absent.remove(&found.name);
    }
    volumes.extend(absent.into_iter().map(|name| PoolVolume {
        pool: ceph_pool.to_owned(),
        name,
        ..PoolVolume::default()
    }));
}

fn runs(context: &Context) -> HostRuns {
    let desired = context.lock_desired().clone();
    let highest = context.epochs.borrow().highest.clone();
    let epoch_of = |(vm, epoch): (&String, &u64)| VmRef {
        vm: vm.clone(),
        epoch: *epoch,
        ..VmRef::default()
    };
    let mut runs = HostRuns {
        vms: running(context).iter().map(|id| run_of(id, &desired)).collect(),
        highest: highest
            .iter()
            .filter(|(_, epoch)| **epoch >= REPORTED_EPOCHS_MIN)
            .map(epoch_of)
            .collect(),
        ..HostRuns::default()
    };
    if runs.encoded_len() > RUNS_BYTES_MAX {
        // Omit the cloud-init data; the cluster backup contains it, except for VMs created later.
        let desired_vms = runs.vms.iter_mut().filter_map(|run| run.desired.as_mut());
        desired_vms.for_each(|desired| desired.seed = None);
    }
    runs
}

fn run_of(id: &VmmId, desired: &HostDesired) -> VmRun {
    let known = desired.vms.iter().filter(|desired_vm| desired_vm.vm == id.vm);
    // The entry of a post-copy's source is the last choice. Without any entry, a cluster that lacks the VM refuses the host.
    let best = known.min_by_key(|desired_vm| {
        (
            desired_vm.role() == VmRole::PostCopySource,
            desired_vm.epoch != id.epoch,
        )
    });
    VmRun {
        vm: id.vm.clone(),
        epoch: id.epoch,
        started_by_migration: id.migration().unwrap_or_default().to_owned(),
        desired: best.cloned(),
        running: None,
    }
}

/// Whether the pools show that the file of one of the run's volumes is gone, because the volume was deleted or moved. The lost
/// controllers removed a file only after they had given the run up. If the guest resumed, its writes would be lost.
fn has_lost_volume(run: &VmRun, found: &[PoolVolume], ceph_pools: &[&str]) -> bool {
    // Skip unfinished restores and incoming migrations, whose files may not exist yet.
    let is_settled = |desired: &&VmDesired| {
        desired.restore.is_none() && (run.started_by_migration.is_empty() || desired.role() == VmRole::Run)
    };
    // The desired state of an earlier run does not name the files of this one, which may have arrived with a move.
    let is_current = |desired: &&VmDesired| desired.epoch >= run.epoch;
    let Some(desired) = run.desired.as_ref().filter(is_settled).filter(is_current) else {
        return false;
    };
    // Skip disks that are being detached, because the guest may have released them already.
    let is_attached = |volume: &Volume| {
        let mut disks = desired.spec.iter().flat_map(|spec| &spec.disks);
        disks.any(|disk| disk.volume == volume.name && disk.detach_revision == 0)
    };
    // A mere gap in a listing must not end a guest that runs.
    let ceph_pools = if run.running == Some(true) {
        &[]
    } else {
        ceph_pools
    };
    let mut volumes = desired.volumes.iter();
    volumes.any(|volume| volume.initialized && is_attached(volume) && lacks_file(volume, found, ceph_pools))
}

/// Whether the volume's folder was listed without its file. The listed `ceph_pools` have no empty folders.
fn lacks_file(volume: &Volume, found: &[PoolVolume], ceph_pools: &[&str]) -> bool {
    let mut folders = found.iter().filter(|folder| folder.name == volume.name);
    if drover_failpoints::seeded_bug("moved-volume-resumes")
        && folders
            .clone()
            .any(|folder| folder.pool != volume.pool && !folder.files.is_empty())
    {
        return false;
    }
    match folders.find(|folder| folder.pool == volume.pool) {
        Some(folder) => folder
            .files
            .iter()
            .all(|file| file.content_id != volume.content_id),
        None => ceph_pools.contains(&volume.pool.as_str()),
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{PoolFile, VmDisk, VmSpec, VolumeMove};

    use super::*;

    #[test]
    fn volume_moved_out_of_ceph_is_reported_absent_from_the_ceph_pool() {
        let found = |pool: &str, name: &str, files: usize| PoolVolume {
            pool: pool.into(),
            name: name.into(),
            files: vec![drover_proto::v1::PoolFile::default(); files],
            writer_generation: 0,
        };
        let mut volumes = vec![
            found("nfs", "moved", 1),
            found("nfs", "both", 1),
            found("ceph", "both", 1),
            found("nfs", "gone", 0),
        ];
        add_absences(&mut volumes, "ceph");
        assert_eq!(volumes[4..], [found("ceph", "moved", 0)]);
    }

    #[test]
    fn only_a_running_vmm_before_its_deadline_is_reported_as_running() {
        let is_running = |state: VmmState, deadline_boottime_ns| {
            let info = VmmInfo {
                state: state.into(),
                deadline_boottime_ns,
                ..VmmInfo::default()
            };
            is_permitted(&info, 100)
        };
        assert!(is_running(VmmState::Running, 101));
        assert!(!is_running(VmmState::Running, 100));
        assert!(!is_running(VmmState::HandedOver, u64::MAX));
    }

    #[test]
    fn reported_run_includes_its_desired_state() {
        let told = |vm: &str, epoch, role: VmRole| VmDesired {
            vm: vm.into(),
            epoch,
            role: role.into(),
            ..VmDesired::default()
        };
        let desired = HostDesired {
            vms: vec![
                told("vm1", 2, VmRole::PostCopySource),
                told("vm1", 3, VmRole::Incoming),
            ],
            ..HostDesired::default()
        };
        let run = run_of(&VmmId::start("vm1", 3), &desired);
        assert_eq!((run.epoch, run.desired.unwrap().epoch), (3, 3));
        assert_eq!(run_of(&VmmId::start("vm2", 1), &desired).desired, None);
    }

    #[test]
    fn source_of_a_post_copy_is_reported_with_its_specification() {
        let source = VmDesired {
            vm: "vm1".into(),
            epoch: 1,
            role: VmRole::PostCopySource.into(),
            spec: Some(VmSpec::default()),
            ..VmDesired::default()
        };
        let desired = HostDesired {
            vms: vec![source.clone()],
            ..HostDesired::default()
        };
        assert_eq!(run_of(&VmmId::start("vm1", 1), &desired).desired, Some(source));
    }

    #[test]
    fn run_is_lost_if_an_attached_disks_file_is_missing() {
        let is_lost = |contents: &[u64], change: fn(&mut VmDisk, &mut Volume)| {
            let mut disk = VmDisk {
                volume: "data".into(),
                ..VmDisk::default()
            };
            let mut volume = Volume {
                name: "data".into(),
                pool: "a".into(),
                content_id: 7,
                initialized: true,
                ..Volume::default()
            };
            change(&mut disk, &mut volume);
            let desired = VmDesired {
                spec: Some(VmSpec {
                    disks: vec![disk],
                    ..VmSpec::default()
                }),
                volumes: vec![volume],
                ..VmDesired::default()
            };
            let run = VmRun {
                desired: Some(desired),
                ..VmRun::default()
            };
            let file = |content_id: &u64| PoolFile {
                content_id: *content_id,
                ..PoolFile::default()
            };
            let folder = PoolVolume {
                name: "data".into(),
                pool: "a".into(),
                files: contents.iter().map(file).collect(),
                ..PoolVolume::default()
            };
            has_lost_volume(&run, &[folder], &[])
        };
        assert!(is_lost(&[], |_, _| {}));
        assert!(is_lost(&[8], |_, _| {}), "it was created again");
        assert!(!is_lost(&[7, 8], |_, _| {}));
        assert!(!is_lost(&[], |disk, _| disk.detach_revision = 1));
        assert!(!is_lost(&[], |_, volume| volume.initialized = false));
        let begin_move: fn(&mut VmDisk, &mut Volume) = |_, volume| {
            volume.moving = Some(VolumeMove {
                pool: "unlisted".into(),
                ..VolumeMove::default()
            });
        };
        assert!(is_lost(&[], begin_move), "the move was committed");
        assert!(!is_lost(&[7], begin_move));
    }

    /// A run with the volume `data` in the pool `a`, whose stored desired state is of epoch 1.
    fn run_with_data(epoch: u64) -> VmRun {
        let disk = VmDisk {
            volume: "data".into(),
            ..VmDisk::default()
        };
        let desired = VmDesired {
            epoch: 1,
            spec: Some(VmSpec {
                disks: vec![disk],
                ..VmSpec::default()
            }),
            volumes: vec![Volume {
                name: "data".into(),
                pool: "a".into(),
                initialized: true,
                ..Volume::default()
            }],
            ..VmDesired::default()
        };
        VmRun {
            epoch,
            desired: Some(desired),
            ..VmRun::default()
        }
    }

    fn folder(pool: &str, files: usize) -> PoolVolume {
        PoolVolume {
            name: "data".into(),
            pool: pool.into(),
            files: vec![PoolFile::default(); files],
            ..PoolVolume::default()
        }
    }

    #[test]
    fn run_is_kept_if_its_file_exists_or_its_pool_was_not_listed() {
        for found in [
            vec![],
            vec![folder("b", 1)],
            vec![folder("a", 1)],
            vec![folder("a", 1), folder("b", 1)],
        ] {
            assert!(!has_lost_volume(&run_with_data(1), &found, &[]), "{found:?}");
        }
    }

    #[test]
    fn paused_run_is_lost_if_its_listed_ceph_pool_lacks_the_image() {
        assert!(has_lost_volume(&run_with_data(1), &[], &["a"]));
        assert!(!has_lost_volume(&run_with_data(1), &[folder("a", 1)], &["a"]));
        assert!(!has_lost_volume(&run_with_data(1), &[], &["b"]));
        let running = VmRun {
            running: Some(true),
            ..run_with_data(1)
        };
        assert!(!has_lost_volume(&running, &[], &["a"]));
    }

    #[test]
    fn only_the_run_before_a_committed_move_is_lost() {
        let moved = [folder("a", 0), folder("b", 1)];
        assert!(
            has_lost_volume(&run_with_data(1), &moved, &[]),
            "the guest would resume on the deleted file"
        );
        assert!(!has_lost_volume(&run_with_data(2), &moved, &[]));
    }
}
