//! The disk of a stopped VM moves to another host, or is cloned. Drover's times are those of whole `ctl` commands.
//!
//! Each source has just been written and synced, so it is in the page cache.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use drover_chaos_cluster::ceph::{Ceph, RBD_POOL};
use drover_chaos_cluster::client::{probe_spec, request_id};
use drover_chaos_cluster::{Cluster, await_some};
use drover_proto::v1::{VmDisk, VmSpec, VmState};

use super::moves::{DISKLESS, Move, disk_in};
use super::pools::{XFS, local_pool};
use super::{CLONE, VM, ceph, create_disk, guest, remove_vms};
use crate::beside::rows::{Figure, Values};
use crate::many::to_error;
use crate::qemu::convert;
use crate::result::millis;
use crate::{HOSTS, MOVE_TIMEOUT, prefault};

pub const MOVE_FIGURES: [Figure; 2] = [
    Figure::new("total_ms", "total ms", 0),
    Figure::new("allocation", "copy/source allocated", 3),
];

pub const CLONE_FIGURES: [Figure; 3] = [
    Figure::new("small_ms", "ms", 0),
    Figure::new("large_ms", "ms with ten times the data", 0),
    Figure::new("growth", "large/small", 2),
];

/// The data of the smaller disk on XFS.
const XFS_DATA_MIB: u64 = 48;
/// The same on Ceph, which keeps it in memory.
const CEPH_DATA_MIB: u64 = 16;

/// A cluster, and the folder of the `ctl` that is measured.
#[derive(Clone, Copy)]
pub struct Offline<'a> {
    pub cluster: &'a Cluster,
    pub binaries: &'a Path,
}

impl Offline<'_> {
    /// Moves the disk between the local pools of two hosts.
    pub fn move_by_drover(self, disk: Move) -> Result<Values> {
        let [from, to] = HOSTS.map(local_pool);
        self.await_no_disk(&to, VM);
        let source = self.create_stopped(&from, disk)?;
        measure_move(disk, &source, || {
            let total = self.timed(&format!("volume move {VM} --pool {to}"))?;
            Ok((total, disk_in(&self.folder(&to, VM))?))
        })
    }

    /// Copies the same data between the same hosts with `qemu-img`.
    pub fn move_by_qemu(self, disk: Move) -> Result<Values> {
        for pool in HOSTS.map(local_pool) {
            self.await_no_disk(&pool, VM);
        }
        let (source, copy) = (
            disk.empty_file(self.cluster.scratch())?,
            disk.empty_file(self.cluster.scratch())?,
        );
        disk.fill(source.path())?;
        measure_move(disk, source.path(), || {
            let total = convert::copy(self.cluster, source.path(), copy.path())?;
            Ok((total, copy.path().to_owned()))
        })
    }

    /// Clones a small and a large disk on XFS.
    pub fn clone_on_xfs(self) -> Result<Values> {
        let volume = format!("{CLONE}-{VM}");
        self.measure_clones(XFS_DATA_MIB, |disk| {
            self.await_no_disk(XFS, &volume);
            self.create_stopped(XFS, disk)?;
            let total = self.timed(&format!("vm clone {VM} {CLONE}"))?;
            disk.check(&disk_in(&self.folder(XFS, &volume))?)?;
            Ok(total)
        })
    }

    /// Clones a small and a large disk on Ceph.
    pub fn clone_on_ceph(self, daemons: &Ceph) -> Result<Values> {
        let images = || daemons.run(&format!("rbd ls {RBD_POOL}"));
        self.measure_clones(CEPH_DATA_MIB, |disk| {
            await_some("the earlier images to be removed", || {
                let images = images();
                (!images.contains(&format!("{VM}."))).then_some(()).ok_or(images)
            });
            let (file, source) = (disk.empty_file(self.cluster.scratch())?, request_id());
            disk.fill(file.path())?;
            daemons.run(&format!(
                "rbd import {} {RBD_POOL}/{source}",
                file.path().display()
            ));
            self.ctl(&format!("volume adopt {} rbd:{source} --name {VM}", ceph::POOL))?;
            self.create_vm(false)?;
            let total = self.timed(&format!("vm clone {VM} {CLONE}"))?;

            let (images, name) = (images(), format!(".{CLONE}-{VM}."));
            let image = images.lines().find(|image| image.contains(&name));
            let image = image.with_context(|| format!("the clone is not among the images {images:?}"))?;
            let folder = tempfile::tempdir_in(self.cluster.scratch())?;
            let copy = folder.path().join("copy");
            daemons.run(&format!("rbd export {RBD_POOL}/{image} {}", copy.display()));
            disk.check(&copy)?;
            Ok(total)
        })
    }

    fn measure_clones(self, data_mib: u64, clone: impl Fn(Move) -> Result<Duration>) -> Result<Values> {
        let small_ms = millis(clone(Move::with_data(data_mib))?);
        remove_vms(self.cluster);
        let large_ms = millis(clone(Move::with_data(10 * data_mib))?);
        Ok(Values::from([
            ("small_ms", small_ms),
            ("large_ms", large_ms),
            ("growth", large_ms / small_ms),
        ]))
    }

    /// Creates a stopped VM with the disk in a pool of files, and returns the disk's file.
    fn create_stopped(self, pool: &str, disk: Move) -> Result<PathBuf> {
        let client = &self.cluster.client;
        self.await_no_disk(pool, VM);
        create_disk(self.cluster, pool, disk.size_bytes())?;
        // The first start creates the file.
        self.create_vm(true)?;
        client.await_running(VM);
        client.stop_vm(VM).map_err(to_error)?;
        client.await_vm(VM, "stopped", |vm| vm.state() == VmState::Stopped);
        self.cluster.await_no_vmm(VM);
        let file = disk_in(&self.folder(pool, VM))?;
        disk.fill(&file)?;
        Ok(file)
    }

    fn create_vm(self, start: bool) -> Result<()> {
        let disk = VmDisk {
            volume: VM.to_owned(),
            ..VmDisk::default()
        };
        let spec = VmSpec {
            disks: vec![disk],
            ..probe_spec(VM, "", guest(DISKLESS).memory_mib, 1, DISKLESS)
        };
        self.cluster.client.create_vm(&spec, start).map_err(to_error)?;
        Ok(())
    }

    fn folder(self, pool: &str, volume: &str) -> PathBuf {
        self.cluster.scratch().join(pool).join(volume)
    }

    /// The file of a deleted volume goes a little later.
    fn await_no_disk(self, pool: &str, volume: &str) {
        await_some("an earlier disk to be removed", || {
            match disk_in(&self.folder(pool, volume)) {
                Ok(file) => Err(file.display().to_string()),
                Err(_) => Ok(()),
            }
        });
    }

    fn timed(self, line: &str) -> Result<Duration> {
        let begun = Instant::now();
        self.ctl(&format!("{line} --timeout {}s", MOVE_TIMEOUT.as_secs()))?;
        Ok(begun.elapsed())
    }

    fn ctl(self, line: &str) -> Result<()> {
        let output = self.cluster.ctl_in(self.binaries).args(line.split(' ')).output();
        let output = output.with_context(|| format!("starting ctl in {}", self.binaries.display()))?;
        ensure!(
            output.status.success(),
            "ctl {line}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }
}

/// Runs `move_disk`, which returns its time and the copy's file, and checks the copy.
fn measure_move(
    disk: Move,
    source: &Path,
    move_disk: impl FnOnce() -> Result<(Duration, PathBuf)>,
) -> Result<Values> {
    let source_blocks = fs::metadata(source)?.blocks();
    // For the copy's page cache.
    drop(prefault::touch_memory(disk.data_mib)?);
    let (total, copy) = move_disk()?;
    disk.check(&copy)?;
    let allocation = fs::metadata(&copy)?.blocks() as f64 / source_blocks as f64;
    Ok(Values::from([
        ("total_ms", millis(total)),
        ("allocation", allocation),
    ]))
}
