//! Backups of running guests by VMM processes, with the test as their agent and worker.

use std::fs::{self, File};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use drover_backup_protocol::stream::Extent;
use drover_proto::Code;
use drover_proto::v1::{
    BeginBackupRequest, CancelBackupRequest, FreezePolicy, GrantRequest, ResizeDiskRequest, SnapshotDisk,
    SnapshotStage, TakeSnapshotRequest, VmmInfo,
};
use drover_vmm::sys::time::{NS_PER_S, boottime_ns};
use serde_json::json;

use crate::backups::{Images, await_backup, begin, ended, receive, request, take};
use crate::cage::{hand_snapshot_files, stranger};
use crate::common::{PATIENCE, World};
use crate::inside::{Caged, hand_host_way};
use crate::journal::assert_kept;
use crate::running::{Process, watch};
use crate::servers::Server;

/// The blocks of the smallest journal.
const JOURNAL_BLOCKS: u64 = 32;
/// More than a socket holds.
const FILLER_BYTES: usize = 2 << 20;

fn disk(world: &World, name: &str, content: &[u8]) -> PathBuf {
    let path = world.path().join(name);
    fs::write(&path, content).unwrap();
    path
}

/// The lowest and the highest sequence in a journal.
fn sequences(journal: &[u8]) -> (u64, u64) {
    let sequence = |block: &[u8]| u64::from_le_bytes(block[8..16].try_into().unwrap());
    let all = || journal.chunks(4096).map(sequence);
    (all().min().unwrap(), all().max().unwrap())
}

fn sequences_on(path: &Path) -> (u64, u64) {
    sequences(&fs::read(path).unwrap())
}

async fn until(what: &str, done: impl Fn() -> bool) {
    let began = Instant::now();
    while !done() {
        assert!(began.elapsed() < PATIENCE, "no {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandboxed_guest_overwrites_its_journal_while_the_worker_stalls_and_the_backup_has_the_instant() {
    needs_kvm!();
    let world = World::new();
    let journal = disk(&world, "journal.raw", &vec![0; JOURNAL_BLOCKS as usize * 4096]);
    let filler = disk(&world, "filler.raw", &vec![7; FILLER_BYTES]);
    let mut caged = Caged::start(&world, "host1", 1, |config| {
        config["cmdline"] = "own=4M rate=1000 disk=journal".into();
        config["disks"] =
            json!([{"path": journal, "serial": "journal"}, {"path": filler, "read_only": true}]);
    })
    .await;
    caged.grant().await;
    until("full journal", || sequences_on(&journal).0 > 0).await;

    let mut images = Images::new();
    let before = sequences_on(&journal).1;
    let begun = begin(&mut caged.vmm, &caged.folder, request("i1", "", &[2, 1])).await;
    await_backup(&mut caged.vmm, "instant", |backup| backup.paused_us > 0).await;
    let after = sequences_on(&journal).1;
    until("overwritten journal", || sequences_on(&journal).0 > after).await;
    receive(&mut caged.vmm, begun.unwrap(), &mut images).await;
    let (oldest, newest) = sequences(&images[&1]);
    assert!((before..=after).contains(&newest), "{before}, {newest}, {after}");
    // The requests of one batch may complete in any order.
    assert!(newest - oldest < JOURNAL_BLOCKS + 8, "{oldest} to {newest}");

    let second = request("i2", "i1", &[2, 1]);
    let disks = take(&mut caged.vmm, &caged.folder, second, &mut images).await;
    let sent: Vec<_> = (disks.iter().map(|disk| (disk.header.extent, disk.data_bytes))).collect();
    assert_eq!(
        sent,
        [(Extent::Changes, 0), (Extent::Changes, JOURNAL_BLOCKS * 4096)]
    );
    assert!(sequences(&images[&1]).0 > after && images[&2] == vec![7; FILLER_BYTES]);
    caged.more_seconds().await;
    assert_kept(&caged.console("line", |_| true).await);
}

/// Begins a backup of slot 2 whose worker reads nothing, and waits for its instant.
async fn stalled(caged: &mut Caged, instant: &str) -> UnixStream {
    let begun = begin(&mut caged.vmm, &caged.folder, request(instant, "", &[2])).await;
    let worker = begun.unwrap();
    await_backup(&mut caged.vmm, "instant", |backup| backup.paused_us > 0).await;
    worker
}

/// The latest backup has failed already, because of `cause`.
async fn assert_interrupted(caged: &mut Caged, cause: &str) {
    let backup = await_backup(&mut caged.vmm, "backup", |_| true).await;
    assert_eq!(backup.stage(), SnapshotStage::Failed, "{backup:?}");
    let reason = backup.reason.unwrap();
    assert_eq!(reason.code, Code::BackupInterrupted.as_str());
    assert!(reason.message.contains(cause), "{}", reason.message);
}

#[tokio::test(flavor = "multi_thread")]
async fn other_work_interrupts_a_backup_that_hangs_in_its_storage_or_its_socket() {
    needs_kvm!();
    let world = World::new();
    let path = disk(&world, "disk.raw", &[1; 4096]);
    let server = Server::start(FILLER_BYTES);
    server.overwrite(0, &vec![7; FILLER_BYTES]);
    let mut caged = Caged::start(&world, "host1", 1, |config| {
        config["disks"] = json!([{"path": path}, {"path": server.uri(), "read_only": true}]);
    })
    .await;
    caged.grant().await;

    server.hang(true);
    let requests = server.requests();
    let _worker = stalled(&mut caged, "i1").await;
    until("read of the backup", || server.requests() > requests).await;
    let folder = world.path().join("s1");
    fs::create_dir(&folder).unwrap();
    hand_snapshot_files(&caged.folder, &folder, &[1]);
    let snapshot = TakeSnapshotRequest {
        id: "s1".into(),
        folder: folder.to_string_lossy().into_owned(),
        disks: vec![SnapshotDisk {
            slot: 1,
            path: folder.join("disk1").to_string_lossy().into_owned(),
        }],
        disks_only: true,
        ..TakeSnapshotRequest::default()
    };
    caged.vmm.take_snapshot(snapshot).await.unwrap();
    assert_interrupted(&mut caged, "snapshot").await;
    let stage = |info: &VmmInfo| info.snapshot.clone().unwrap_or_default().stage();
    let has_ended = |info: &VmmInfo| stage(info) != SnapshotStage::Running;
    let info = watch(&mut caged.vmm, "end of the snapshot", has_ended).await;
    assert_eq!(stage(&info), SnapshotStage::Sealed, "{info:?}");
    server.hang(false);

    let _replaced = stalled(&mut caged, "i2").await;
    let mut images = Images::new();
    take(
        &mut caged.vmm,
        &caged.folder,
        request("i3", "", &[2]),
        &mut images,
    )
    .await;
    assert!(images[&2] == vec![7; FILLER_BYTES]);

    let _worker = stalled(&mut caged, "i4").await;
    for (instant, stage) in [("i3", SnapshotStage::Running), ("i4", SnapshotStage::Cancelled)] {
        let instant = instant.into();
        let info = caged.vmm.cancel_backup(CancelBackupRequest { instant }).await;
        assert_eq!(info.unwrap().into_inner().backup.unwrap().stage(), stage);
    }

    let _worker = stalled(&mut caged, "i5").await;
    let file = File::options().write(true).open(&path).unwrap();
    file.set_len(8192).unwrap();
    let resize = ResizeDiskRequest {
        slot: 1,
        path: path.to_string_lossy().into_owned(),
        size_bytes: 8192,
    };
    caged.vmm.resize_disk(resize).await.unwrap();
    assert_interrupted(&mut caged, "resized").await;

    let _worker = stalled(&mut caged, "i6").await;
    let (_silent_target, addr) = stranger();
    hand_host_way(&world, &caged.folder, "m1");
    caged.send("m1", addr.to_string(), None).await;
    assert_interrupted(&mut caged, "migrated").await;
    let refused = begin(&mut caged.vmm, &caged.folder, request("i7", "", &[2])).await;
    assert_eq!(refused.unwrap_err().code, Code::MigrationActive);
    caged.outcome("m1", false).await;
    caged.more_seconds().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vmm_without_a_sandbox_takes_backups_and_follows_the_freeze_policy() {
    needs_kvm!();
    let world = World::new();
    let path = disk(&world, "disk.raw", &[1; 4096]);
    let config = world.write("host1", 1, |config| config["disks"] = json!([{ "path": path }]));
    let (process, folder) = (Process::start(&config), config.parent().unwrap());
    let mut vmm = process.client().await;
    let grant = GrantRequest {
        epoch: 1,
        deadline_boottime_ns: boottime_ns() + 3600 * NS_PER_S,
        ..GrantRequest::default()
    };
    assert!(vmm.grant(grant).await.unwrap().into_inner().supports_backups);
    let quiesced = BeginBackupRequest {
        freeze: FreezePolicy::Require.into(),
        ..request("i1", "", &[1])
    };
    let _worker = begin(&mut vmm, folder, quiesced).await.unwrap();
    let reason = ended(&mut vmm).await.reason.unwrap();
    assert!(reason.message.contains("crash-consistent backup"), "{reason:?}");
    let mut images = Images::new();
    take(&mut vmm, folder, request("i2", "", &[1]), &mut images).await;
    assert!(images[&1] == [1; 4096] && !ended(&mut vmm).await.quiesced);
}
