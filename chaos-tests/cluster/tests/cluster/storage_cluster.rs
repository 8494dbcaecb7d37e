//! A cluster with local or shared pools, and checks of the files in them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::ops::{Deref, DerefMut, Range};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use drover_chaos_cluster::cluster::CLUSTER_ID;
use drover_chaos_cluster::{await_some, await_within, wait_timeout};
use drover_proto::ApiError;
use drover_proto::fd_passing::{SNAPSHOT_MANIFEST, SNAPSHOT_MEMORY, SNAPSHOT_STATE};
use drover_proto::pool_mark::{MARK_FILE, Mark, local_pool_name};
use drover_proto::v1::{
    HostState, ListOperationsRequest, ListSnapshotsRequest, OperationRecord, Snapshot, SnapshotPhase, VmDisk,
    VmSpec, Volume,
};
use serde_json::json;

use super::*;

pub(super) const MIB: u64 = 1 << 20;
/// The pool that all hosts share.
pub(super) const SHARED: &str = "default";
/// An image of 2 MiB: zeros where the probe keeps its journal, and then data.
pub(super) const IMAGE: &str = "disk.raw";
/// An image of 1 MiB that is nearly empty.
pub(super) const SMALL_IMAGE: &str = "small.raw";
/// The probe writes only to this many bytes at the start of its first disk.
pub(super) const JOURNAL_BYTES: usize = 1 << 20;

/// The pools of each host.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Layout {
    Local,
    Shared,
    Mixed,
}

/// A cluster that prints its newest operations and events if the test fails.
pub(super) struct StorageCluster {
    cluster: Cluster,
    layout: Layout,
    machines: usize,
}

pub(super) fn local_pool(host: usize) -> String {
    local_pool_name(&host_name(host))
}

/// One MiB without zeros, which differs for each `seed`.
pub(super) fn pattern(seed: u64) -> Vec<u8> {
    format!("{seed:>15}\n").repeat(1 << 16).into_bytes()
}

/// The files below `folder`.
pub(super) fn files_in(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let files = entries.flat_map(|entry| match entry.path() {
        path if path.is_dir() => files_in(&path),
        path => vec![path],
    });
    files.collect()
}

impl StorageCluster {
    /// Three hosts that are up, and `spares` machines that [`Self::join`] can add.
    pub(super) fn or_skip(layout: Layout, spares: usize) -> Option<Self> {
        let machines = HOSTS + spares;
        let cluster = Cluster::without_hosts_or_skip(&Settings::default(), machines)?;
        Some(Self::with_hosts(cluster, layout, machines))
    }

    /// Three hosts for a test that starts no VM. It needs no KVM.
    pub(super) fn without_guests_or_skip(layout: Layout) -> Option<Self> {
        let cluster = Cluster::without_guests_and_hosts_or_skip(&Settings::default())?;
        Some(Self::with_hosts(cluster, layout, HOSTS))
    }

    fn with_hosts(cluster: Cluster, layout: Layout, machines: usize) -> Self {
        let mut cluster = Self {
            cluster,
            layout,
            machines,
        };
        let image = [vec![0; JOURNAL_BYTES], pattern(0)].concat();
        cluster.add_image(IMAGE, &image);
        let mut small = vec![0; 1 << 20];
        small[4096] = 1;
        cluster.add_image(SMALL_IMAGE, &small);
        // Hosts accept a VM with UEFI if they have these files. No test here boots one.
        let firmware = cluster.scratch().join("firmware");
        fs::create_dir(&firmware).expect("the folder is new");
        for name in ["OVMF_CODE_4M.fd", "OVMF_VARS_4M.fd"] {
            fs::write(firmware.join(name), "firmware").expect("the folder is writable");
        }
        cluster.join(0..HOSTS);
        cluster
    }

    /// Adds hosts, and waits until they offer their pools and the images.
    pub(super) fn join(&mut self, hosts: Range<usize>) {
        for host in hosts.clone() {
            let shared = match self.layout {
                Layout::Local => json!({}),
                Layout::Shared | Layout::Mixed => json!({ "default": self.folder(SHARED) }),
            };
            let local = (self.layout != Layout::Shared).then(|| self.create_pool(local_pool(host)));
            let firmware = self.scratch().join("firmware");
            self.cluster.add_host(host, |config| {
                config["pools"] = shared;
                config["firmware_dirs"] = json!([firmware]);
                if let Some(folder) = local {
                    config["local_pool"] = json!(folder);
                }
            });
        }
        let pools = if self.layout == Layout::Mixed { 2 } else { 1 };
        for name in hosts.map(host_name) {
            await_some(&format!("{name} to offer its pools and images"), || {
                let hosts = self.client.hosts().map_err(|fault| fault.to_string())?;
                let up = hosts.iter().filter(|host| host.state() == HostState::Up);
                let mut specs = up.filter_map(|host| host.spec.as_ref());
                let is_ready = specs.any(|spec| {
                    let disks = spec
                        .images
                        .iter()
                        .filter(|image| image.kind == "disk" && !image.blake3.is_empty());
                    spec.name == name && spec.pools.len() == pools && disks.count() >= 2
                });
                is_ready.then_some(()).ok_or_else(|| format!("{hosts:?}"))
            });
        }
    }

    fn create_pool(&self, pool: String) -> PathBuf {
        let folder = self.folder(&pool);
        let mark = Mark {
            cluster_id: CLUSTER_ID.to_owned(),
            pool,
        };
        fs::create_dir(&folder).expect("the folder is new");
        fs::write(folder.join(MARK_FILE), mark.to_string()).expect("the folder is writable");
        folder
    }

    /// Starts `ctl`. Only one can run at a time.
    pub(super) fn spawn(&self, line: &str) -> Ctl {
        eprintln!("ctl {line}");
        let path = self.scratch().join("ctl.out");
        let output = File::create(&path).expect("the folder is writable");
        let mut command = self.ctl();
        command.args(line.split(' '));
        command
            .stdout(output.try_clone().expect("the file is open"))
            .stderr(output);
        Ctl {
            child: command.spawn().expect("ctl is built"),
            line: line.to_owned(),
            output: path,
        }
    }

    /// Runs `ctl`; see [`Ctl::wait`].
    pub(super) fn try_run(&self, line: &str) -> Result<String, String> {
        self.spawn(line).wait()
    }

    /// Runs a `ctl` that must succeed.
    pub(super) fn run(&self, line: &str) {
        if let Err(printed) = self.try_run(line) {
            panic!("`ctl {line}` has failed: {printed}");
        }
    }

    /// Creates a volume from [`IMAGE`], and writes `pattern(seed)` to its last MiB.
    pub(super) fn create_disk(&self, name: &str, pool: &str, mib: u64, seed: u64) {
        self.run(&format!(
            "volume create {name} --image {IMAGE} --size {mib}M --pool {pool}"
        ));
        self.write(name, mib - 1, seed);
    }

    /// Writes `pattern(seed)` to a volume that no VM runs with.
    pub(super) fn write(&self, volume: &str, at_mib: u64, seed: u64) {
        self.write_bytes(volume, at_mib, &pattern(seed));
    }

    /// Like [`Self::write`], with a MiB that does not compress.
    pub(super) fn write_noise(&self, volume: &str, at_mib: u64, seed: u64) {
        let mut noise = pattern(seed);
        blake3::Hasher::new()
            .update(&noise)
            .finalize_xof()
            .fill(&mut noise);
        self.write_bytes(volume, at_mib, &noise);
    }

    fn write_bytes(&self, volume: &str, at_mib: u64, bytes: &[u8]) {
        let file = File::options().write(true).open(self.file(volume));
        let written = file.and_then(|file| file.write_all_at(bytes, at_mib * MIB));
        written.unwrap_or_else(|error| panic!("writing to {volume}: {error}"));
    }

    /// Creates a stopped VM that keeps a journal on the first of its volumes.
    pub(super) fn create_vm(&self, name: &str, volumes: &[&str]) {
        let disk = |volume: &&str| VmDisk {
            volume: (*volume).to_owned(),
            ..VmDisk::default()
        };
        let spec = VmSpec {
            disks: volumes.iter().map(disk).collect(),
            ..probe_spec(name, "", 64, 1, &format!("{STEADY} disk=journal"))
        };
        self.client.create_vm(&spec, false).expect("the VM is created");
    }

    /// Starts a VM, whose journal must have all that was `written`.
    pub(super) fn boot(&self, vm: &str, written: u64) -> Console {
        self.run(&format!("vm start {vm}"));
        self.client.await_running(vm);
        let mut console = Console::new(vm);
        console.await_more(&self.client, 1);
        console.journal_found(written);
        console
    }

    pub(super) fn stop(&self, vm: &str) {
        self.run(&format!("vm stop {vm}"));
        self.await_no_vmm(vm);
    }

    /// Boots and stops a VM; returns the last write that its guest has reported.
    pub(super) fn run_once(&self, vm: &str, written: u64) -> u64 {
        let written = self.boot(vm, written).acknowledged();
        self.stop(vm);
        written
    }

    pub(super) fn folder(&self, pool: &str) -> PathBuf {
        match pool {
            SHARED => self.volume_folder(""),
            other => self.scratch().join(other),
        }
    }

    pub(super) fn volume(&self, name: &str) -> Volume {
        self.client.await_volume(name, "listed", |_| true)
    }

    fn file_of(&self, volume: &Volume) -> PathBuf {
        let folder = self.folder(&volume.pool).join(volume.stored_as());
        folder.join(format!("data-{}.raw", volume.content_id))
    }

    /// The file that has the volume's current content.
    pub(super) fn file(&self, volume: &str) -> PathBuf {
        self.file_of(&self.volume(volume))
    }

    pub(super) fn content(&self, volume: &str) -> Vec<u8> {
        let file = self.file(volume);
        fs::read(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
    }

    /// The names of a VM's volumes.
    pub(super) fn disks(&self, vm: &str) -> Vec<String> {
        let spec = self
            .client
            .vm(vm)
            .expect("the VM exists")
            .spec
            .unwrap_or_default();
        spec.disks.into_iter().map(|disk| disk.volume).collect()
    }

    /// The contents of a VM's volumes.
    pub(super) fn contents(&self, vm: &str) -> Vec<Vec<u8>> {
        self.disks(vm).iter().map(|volume| self.content(volume)).collect()
    }

    fn snapshot_folder(&self, snapshot: &Snapshot) -> PathBuf {
        let id = match snapshot.copy_number {
            0 => snapshot.id.clone(),
            number => format!("s{number}"),
        };
        self.folder(&snapshot.pool)
            .join(".snapshots")
            .join(CLUSTER_ID)
            .join(id)
    }

    /// The contents of a snapshot's files except its manifest: first the disks by slot, then memory and state.
    pub(super) fn snapshot_contents(&self, vm: &str, name: &str) -> Vec<Vec<u8>> {
        let snapshot = self.client.snapshot(vm, name).expect("the snapshot exists");
        assert_eq!(snapshot.phase(), SnapshotPhase::Ready, "{snapshot:?}");
        let mut contents = BTreeMap::new();
        for file in files_in(&self.snapshot_folder(&snapshot)) {
            let name = file
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            // The agent creates these for every sandboxed VMM. Without memory they stay empty, and a move leaves them out.
            let is_unused = snapshot.disks_only && [SNAPSHOT_MEMORY, SNAPSHOT_STATE].contains(&name.as_str());
            if is_unused {
                assert_eq!(fs::metadata(&file).expect("the file exists").len(), 0, "{name}");
            } else if name != SNAPSHOT_MANIFEST {
                let order = (!name.starts_with("disk-"), name.len(), name);
                contents.insert(order, fs::read(&file).expect("the file is readable"));
            }
        }
        assert!(!contents.is_empty(), "no files of {snapshot:?}");
        contents.into_values().collect()
    }

    /// The newest operations; those that have not ended come first.
    pub(super) fn operations(&self, active: bool) -> Result<Vec<OperationRecord>, ApiError> {
        let request = ListOperationsRequest {
            active,
            limit: 12,
            ..ListOperationsRequest::default()
        };
        let listed = self.client.call(&request, |mut client, request| async move {
            client.list_operations(request).await
        });
        listed.map(|listed| listed.operations)
    }

    /// The files of all pools.
    pub(super) fn files(&self) -> Vec<PathBuf> {
        let pools = (0..self.machines).map(local_pool).chain([SHARED.to_owned()]);
        pools.flat_map(|pool| files_in(&self.folder(&pool))).collect()
    }

    /// Empties the trash, and waits until all operations have ended and each file in the pools belongs to a volume or a snapshot.
    pub(super) fn await_no_leftovers(&self) {
        await_some("all operations to end without leftovers", || {
            self.client.empty_trash().map_err(|fault| fault.to_string())?;
            let active = self.operations(true).map_err(|fault| fault.to_string())?;
            let leftovers = self.leftovers().map_err(|fault| fault.to_string())?;
            match active.is_empty() && leftovers.is_empty() {
                true => Ok(()),
                false => Err(format!("operations {active:?}, files {leftovers:?}")),
            }
        });
    }

    fn leftovers(&self) -> Result<Vec<PathBuf>, ApiError> {
        let volumes = self.client.volumes()?;
        let data = volumes.iter().map(|volume| self.file_of(volume));
        let data: BTreeSet<_> = data
            .flat_map(|file| {
                [
                    file.with_extension("identity"),
                    file.with_extension("writer"),
                    file.with_extension("tracking"),
                    file,
                ]
            })
            .collect();
        let request = ListSnapshotsRequest::default();
        let listed = self.client.call(&request, |mut client, request| async move {
            client.list_snapshots(request).await
        })?;
        let ready = listed
            .snapshots
            .iter()
            .filter(|one| one.phase() == SnapshotPhase::Ready);
        let snapshots: BTreeSet<_> = ready.map(|one| self.snapshot_folder(one)).collect();
        let is_expected = |file: &PathBuf| {
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            let folder = file.parent().expect("it is in a pool");
            // Fencing tokens and locks outlive their volumes, and bases expire later.
            let is_lasting = [MARK_FILE, "writer", "grows"].contains(&&*name) || folder.ends_with(".bases");
            is_lasting || data.contains(file) || (snapshots.contains(folder) && !name.starts_with('.'))
        };
        Ok(self
            .files()
            .into_iter()
            .filter(|file| !is_expected(file))
            .collect())
    }
}

/// A `ctl` that is killed if the test gives up on it.
pub(super) struct Ctl {
    child: std::process::Child,
    line: String,
    output: PathBuf,
}

impl Ctl {
    /// Waits for its end, which must come within the usual wait. Returns its output, as an error if it has failed.
    pub(super) fn wait(&mut self) -> Result<String, String> {
        let Self { child, line, output } = self;
        let printed = || fs::read_to_string(output.as_path()).unwrap_or_default();
        // A drain consists of many operations.
        let waits = if line.starts_with("host drain") { 3 } else { 1 };
        let status = await_within(wait_timeout() * waits, &format!("`ctl {line}` to end"), || {
            child.try_wait().expect("ctl is a child").ok_or_else(printed)
        });
        match status.success() {
            true => Ok(printed()),
            false => Err(printed()),
        }
    }
}

impl Drop for Ctl {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Deref for StorageCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for StorageCluster {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

impl Drop for StorageCluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let Ok(operations) = self.operations(false) else {
            return;
        };
        eprintln!("--- operations ---");
        for operation in operations {
            eprintln!("{operation:?}");
        }
        eprintln!("--- events ---");
        let from = self.client.last_event().unwrap_or(0).saturating_sub(60);
        for event in self.client.events_after(from).unwrap_or_default() {
            eprintln!(
                "{} {} {}: {}",
                event.time_ms, event.kind, event.subject, event.message
            );
        }
    }
}
