//! Backups of VMs in a folder store, made with `ctl backup` and read back with plain restic.

mod ceph_pool;
mod health;
mod identity;
mod increments;
mod kills;
mod options;
mod policies;
mod random_damage;
mod restores;
mod runbook;

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;

use drover_chaos_cluster::await_some;
use drover_probe::PAGE_SIZE;
use drover_probe::journal::{Journal, TORN};
use drover_probe::page::{Page, mix};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::lab::repository;
use super::storage_cluster::{JOURNAL_BYTES, Layout, MIB, SHARED, StorageCluster, files_in, local_pool};
use super::*;

/// The name of the store, and of its folder in [`Cluster::scratch`].
const STORE: &str = "far";
const KEY_FILE: &str = "recovery.key";
/// The volume with the guest's journal.
const ROOT: &str = "root";
/// A volume with holes, to which the guest does not write. restic sees it as two files.
const DATA: &str = "data";
/// A backup has the kernel in this slot, and the volumes in lower ones.
const KERNEL_SLOT: u32 = 100;

/// An entry of `ctl backup list --json`.
#[derive(Debug, Deserialize)]
struct Backup {
    id: String,
    uuid: String,
    generation: u32,
    policy: Option<String>,
    consistency: String,
    bytes_read: u64,
    disks: Vec<Disk>,
    excluded: Vec<String>,
    protected: bool,
    damage: Option<Value>,
}

#[derive(Debug, Deserialize)]
struct Disk {
    slot: u32,
    size_bytes: u64,
    full_read: Option<String>,
    untracked_blocks: u64,
}

impl Backup {
    fn volumes(&self) -> impl Iterator<Item = &Disk> {
        self.disks.iter().filter(|disk| disk.slot < KERNEL_SLOT)
    }

    fn repository(&self) -> String {
        format!("{STORE}/vms/{}/{}", self.uuid, self.generation)
    }

    /// The number of untracked blocks of each volume.
    fn untracked_blocks(&self) -> Vec<u64> {
        self.volumes().map(|disk| disk.untracked_blocks).collect()
    }

    #[track_caller]
    fn assert_full_read(&self) {
        let has_reason = |disk: &Disk| disk.full_read.is_some();
        assert!(self.volumes().all(has_reason), "an increment: {self:?}");
    }

    /// Fails if more than the journal and the kernel were read.
    #[track_caller]
    fn assert_increment(&self) {
        let images = self.disks.iter().filter(|disk| disk.slot >= KERNEL_SLOT);
        let bytes_max = JOURNAL_BYTES as u64 + images.map(|disk| disk.size_bytes).sum::<u64>();
        let is_tracked = self.volumes().all(|disk| disk.full_read.is_none());
        assert!(
            is_tracked && self.bytes_read <= bytes_max,
            "a full read: {self:?}"
        );
    }
}

/// A cluster with a store, and with the stopped [`VM`]. On local pools its volumes are on the first host.
fn with_store(layout: Layout) -> Option<StorageCluster> {
    if !require(&[Capability::Restic, Capability::Python]) {
        return None;
    }
    Some(add_vm_and_store(StorageCluster::or_skip(layout, 0)?, layout))
}

/// The same for a test that starts no VM. It needs no KVM.
fn with_store_without_guests(layout: Layout) -> Option<StorageCluster> {
    if !require(&[Capability::Restic, Capability::Python]) {
        return None;
    }
    Some(add_vm_and_store(
        StorageCluster::without_guests_or_skip(layout)?,
        layout,
    ))
}

fn add_vm_and_store(cluster: StorageCluster, layout: Layout) -> StorageCluster {
    let pool = match layout {
        Layout::Local => local_pool(0),
        Layout::Shared | Layout::Mixed => SHARED.to_owned(),
    };
    cluster.create_disk(ROOT, &pool, 4, 1);
    cluster.create_disk(DATA, &pool, 20, 2);
    write_noise(&cluster, ROOT, 2, 1);
    write_noise(&cluster, DATA, 15, 2);
    write_noise(&cluster, DATA, 16, 3);
    cluster.create_vm(VM, &[ROOT, DATA]);
    open_store(&cluster, "--new-key");
    cluster
}

/// Adds the store. `key_option` is `--new-key` or `--key`.
fn open_store(cluster: &StorageCluster, key_option: &str) {
    fs::create_dir_all(cluster.scratch().join(STORE)).expect("the folder can be created");
    await_some("the hosts to register at the newest feature level", || {
        let hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
        let is_ready = hosts
            .iter()
            .flat_map(|host| &host.spec)
            .all(|spec| spec.supports_backup_options);
        is_ready.then_some(()).ok_or_else(|| format!("{hosts:?}"))
    });
    cluster.run(&add_store(cluster, &format!("{key_option} {KEY_FILE}")));
}

/// The arguments of `ctl` that add the store with this option for its key.
fn add_store(cluster: &Cluster, key: &str) -> String {
    let folder = cluster.scratch().join(STORE);
    format!(
        "backup store add {STORE} {} {key} --cluster-backup-minutes 0",
        folder.display()
    )
}

/// Writes one MiB behind Drover's back. It does not compress, and no two of its blocks are equal.
fn write_noise(cluster: &StorageCluster, volume: &str, at_mib: u64, seed: u64) {
    let words = (0..MIB / 8).map(|number| mix(seed * MIB + number));
    let noise: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
    let file = File::options().write(true).open(cluster.file(volume));
    let written = file.and_then(|file| file.write_all_at(&noise, at_mib * MIB));
    written.unwrap_or_else(|error| panic!("writing to {volume}: {error}"));
}

/// The standard output of a command that must succeed.
fn output_of(command: &mut Command) -> Vec<u8> {
    let output = command.output().expect("the program is installed");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?} has failed: {errors}");
    output.stdout
}

fn shell(cluster: &Cluster, script: &str) -> Vec<u8> {
    let mut bash = Command::new("bash");
    output_of(
        bash.args(["-o", "pipefail", "-ec", script])
            .current_dir(cluster.scratch()),
    )
}

#[track_caller]
fn assert_refused(cluster: &StorageCluster, line: &str, code: &str) {
    let printed = cluster.try_run(line).expect_err("the command must fail");
    assert!(printed.contains(&format!("[{code}]")), "ctl {line}: {printed}");
}

/// The answer of `ctl backup LINE --json`.
fn read<T: DeserializeOwned>(cluster: &Cluster, line: &str) -> T {
    let printed = output_of(cluster.ctl().arg("backup").args(line.split(' ')).arg("--json"));
    serde_json::from_slice(&printed).unwrap_or_else(|error| panic!("ctl backup {line}: {error}"))
}

/// The backups of [`VM`], the newest first.
fn list(cluster: &Cluster) -> Vec<Backup> {
    read(cluster, &format!("list {VM}"))
}

fn ids(cluster: &Cluster) -> Vec<String> {
    list(cluster).into_iter().map(|backup| backup.id).collect()
}

fn newest(cluster: &Cluster) -> Backup {
    list(cluster).into_iter().next().expect("the VM has a backup")
}

fn back_up(cluster: &StorageCluster) -> Backup {
    cluster.run(&format!("backup create {VM}"));
    newest(cluster)
}

/// Changes the sixth MiB of [`DATA`], and takes a backup. Also returns the pack that has just this MiB.
fn back_up_new_pack(cluster: &StorageCluster) -> (Backup, PathBuf) {
    let packs = cluster.scratch().join(newest(cluster).repository()).join("data");
    let old_packs = files_in(&packs);
    write_noise(cluster, DATA, 5, 4);
    let backup = back_up(cluster);
    let new_packs = files_in(&packs)
        .into_iter()
        .filter(|pack| !old_packs.contains(pack));
    let largest = new_packs.max_by_key(|pack| fs::metadata(pack).expect("the pack exists").len());
    (backup, largest.expect("a new pack"))
}

/// Waits until the status of [`VM`] has problems of exactly these kinds, apart from its lack of a policy.
fn await_problems(cluster: &Cluster, expected: &[&str]) {
    await_some(&format!("the problems {expected:?}"), || {
        let status: Value = read(cluster, &format!("status {VM}"));
        let problems = status[0]["problems"].as_array().expect("a list");
        let mut kinds: Vec<_> = problems
            .iter()
            .filter_map(|problem| problem["kind"].as_str())
            .filter(|kind| *kind != "unscheduled")
            .collect();
        kinds.dedup();
        (kinds == expected)
            .then_some(())
            .ok_or_else(|| status.to_string())
    });
}

/// Waits for an event of this kind that contains `words`.
fn await_backup_event(cluster: &Cluster, kind: &str, words: &str) {
    await_some(&format!("the event {kind} with {words:?}"), || {
        let events = cluster
            .client
            .events_after(0)
            .map_err(|fault| fault.to_string())?;
        let is_found = events
            .iter()
            .any(|event| event.kind == kind && event.message.contains(words));
        is_found.then_some(()).ok_or_else(|| format!("{events:?}"))
    });
}

/// A backup that reads all blocks, and checks the tracking.
fn audit(cluster: &StorageCluster) -> Backup {
    cluster.run(&format!("backup create {VM} --full-read"));
    let backup = newest(cluster);
    let is_audited = |disk: &Disk| disk.full_read.as_ref().is_some_and(|why| why.contains("audited"));
    assert!(backup.volumes().all(is_audited), "{backup:?}");
    backup
}

/// The file with the password of a VM's or a cluster's repositories, which the manual's command derives.
pub(super) fn password_file(cluster: &Cluster, id: &str) -> PathBuf {
    let file = cluster.scratch().join(format!("password-{id}"));
    if !file.exists() {
        let guide = fs::read_to_string(repository().join("docs/guides/backup-restic.md")).expect("the page");
        let command = guide.lines().find(|line| line.contains("import hmac"));
        shell(
            cluster,
            &command.expect("the page derives a password").replace("UUID", id),
        );
        fs::rename(cluster.scratch().join("password"), &file).expect("the command has written the file");
    }
    file
}

/// Runs restic on a repository such as `far/vms/UUID/1`. `words` may end with a pipeline.
fn restic(cluster: &Cluster, repository: &str, words: &str) -> Vec<u8> {
    let id = repository
        .rsplit('/')
        .nth(1)
        .expect("the path ends with an ID and a number");
    let password = password_file(cluster, id);
    let options = format!(
        "--no-cache --no-lock -r {repository} --password-file {}",
        password.display()
    );
    shell(cluster, &format!("restic {options} {words}"))
}

/// Lets restic read all data of the backup's repository.
fn check_repository(cluster: &Cluster, backup: &Backup) {
    restic(cluster, &backup.repository(), "check --read-data");
}

/// The backup's volumes, as restic restores them.
fn dump(cluster: &Cluster, backup: &Backup) -> Vec<Vec<u8>> {
    let content = |disk: &Disk| {
        let words = format!("dump {} /disk{} | tar -xO", backup.id, disk.slot);
        restic(cluster, &backup.repository(), &words)
    };
    backup.volumes().map(content).collect()
}

/// Fails unless the backup equals the volumes of the stopped [`VM`].
#[track_caller]
fn assert_equal(cluster: &StorageCluster, backup: &Backup) {
    assert_eq!(backup.consistency, "stopped", "{backup:?}");
    assert!(
        dump(cluster, backup) == cluster.contents(VM),
        "other data in {backup:?}"
    );
}

/// Fails unless the backup equals the volumes of [`VM`] beyond the journal, and has a whole journal with all that was `written`.
/// Returns the journal's last write.
#[track_caller]
fn assert_consistent(cluster: &StorageCluster, backup: &Backup, written: u64) -> u64 {
    assert_consistent_with(cluster, backup, &cluster.contents(VM).concat(), written)
}

/// Like [`assert_consistent`], for volumes whose joined contents are `now`.
#[track_caller]
fn assert_consistent_with(cluster: &Cluster, backup: &Backup, now: &[u8], written: u64) -> u64 {
    let saved = dump(cluster, backup).concat();
    assert!(
        saved[JOURNAL_BYTES..] == now[JOURNAL_BYTES..],
        "other data in {backup:?}"
    );
    let blocks = (0..).zip(saved[..JOURNAL_BYTES].chunks(PAGE_SIZE as usize));
    let found: Vec<u64> = blocks.map(|(number, block)| sequence_in(number, block)).collect();
    let (journal, lost, first) = Journal::recover(&found);
    assert!(
        lost == 0 && journal.acknowledged() >= written,
        "{written} was acknowledged, but {backup:?} has {journal:?} and {lost} wrong blocks, the first {first:?}"
    );
    journal.acknowledged()
}

fn sequence_in(number: u64, block: &[u8]) -> u64 {
    let mut page = Page::zero();
    for (word, bytes) in page.0.iter_mut().zip(block.chunks(8)) {
        *word = u64::from_le_bytes(bytes.try_into().expect("a word has 8 bytes"));
    }
    match page.verify(number, page.sequence()) {
        Ok(()) => page.sequence(),
        Err(_) => TORN,
    }
}
