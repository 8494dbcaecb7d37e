//! Tests of backup jobs. The worker is a shell script, because its program belongs to another crate.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use drover_backup_protocol::KERNEL_SLOT;
use drover_backup_protocol::stream::{DiskHeader, Extent, Frame, StreamReader};
use drover_backup_protocol::worker::{PROGRAM, read_request, write_message};
use drover_proto::v1::worker_event::Event;
use drover_proto::v1::*;
use drover_proto::{ApiError, Code};

use crate::PATIENCE;
use crate::fake_fleet::Call;
use crate::transfer_tests::{order, result};
use crate::world::{World, run, run_spec};

const SIZE: usize = 4 << 20;
const PASSWORD: &str = "the-repository-password";
/// Scripts that the fake worker runs after reading its request.
const TAKES: &str = "cat ready; cat >stream; cat result";
const RESTORES: &str = "cat stream >&0; cat result";

fn worker_file(world: &World, name: &str) -> PathBuf {
    world.dir.path().join("worker").join(name)
}

fn job_result() -> BackupJobResult {
    BackupJobResult {
        backup: Some(VmBackup::default()),
        newest_backup: "0123abcd".into(),
        ..BackupJobResult::default()
    }
}

/// Installs a worker that runs `script` in a folder with a file for each event.
fn install_worker(world: &World, script: &str) {
    let folder = worker_file(world, "");
    fs::create_dir_all(&folder).unwrap();
    let ready = WorkerReady {
        instant: "now".into(),
        base: String::new(),
        no_base: "this is the first backup".into(),
        knows_options: true,
    };
    let done = WorkerResult {
        job: Some(job_result()),
        ..WorkerResult::default()
    };
    let failure = |code| Event::Failure(ApiError::new(code, "the worker's reason").into());
    for (name, event) in [
        ("ready", Event::Ready(ready)),
        ("result", Event::Result(done)),
        ("full", failure(Code::StoreFull)),
        ("broken", failure(Code::BackupInterrupted)),
        ("stopped", failure(Code::VmStopped)),
    ] {
        let mut file = File::create(folder.join(name)).unwrap();
        write_message(&mut file, &WorkerEvent { event: Some(event) }).unwrap();
    }
    let program = world.config.vmm.with_file_name(PROGRAM);
    let text = format!(
        "#!/bin/sh\ncd '{}'\nhead -c $(head -c 4 | od -An -tu4) >request\n{script}\n",
        folder.display()
    );
    fs::write(&program, text).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
}

fn request(world: &World) -> worker_request::Work {
    let bytes = fs::read(worker_file(world, "request")).unwrap();
    let framed = [&(bytes.len() as u32).to_le_bytes()[..], &bytes].concat();
    read_request(&mut &framed[..]).unwrap().work.unwrap()
}

/// Adds a backup job to the desired state, and returns the job's id.
fn begin(world: &World, id: &str, work: backup_job::Work) -> String {
    let backup = BackupJob {
        id: id.into(),
        store: None,
        repository: Some(RepositoryAccess {
            folder: "vms/1".into(),
            password: PASSWORD.into(),
        }),
        work: Some(work),
    };
    order(world, job::Work::Backup(backup))
}

async fn succeeds(world: &World, id: &str) {
    let report = result(world, id).await;
    assert_eq!(report.update(), JobUpdate::Done, "{report:?}");
    assert_eq!(report.backup, Some(job_result()));
}

async fn fails(world: &World, id: &str, code: Code, words: &str) {
    let reason = result(world, id).await.reason.unwrap();
    assert!(
        reason.code == code.as_str() && reason.message.contains(words),
        "{reason:?}"
    );
}

pub async fn until(what: &str, is_reached: impl Fn() -> bool) {
    let reached = async {
        while !is_reached() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, reached).await.expect(what);
}

fn volume(name: &str, initialized: bool) -> Volume {
    Volume {
        name: name.into(),
        pool: "default".into(),
        size_bytes: SIZE as u64,
        content_id: 1,
        initialized,
        ..Volume::default()
    }
}

fn content(world: &World, name: &str) -> PathBuf {
    world.config.pools["default"].join(name).join("data-1.raw")
}

fn files_in(folder: &Path) -> usize {
    fs::read_dir(folder).map_or(0, Iterator::count)
}

fn volume_files(world: &World, name: &str) -> usize {
    files_in(&world.config.pools["default"].join(name))
}

/// Creates a volume whose data exceeds the socket buffer of the backup stream.
fn used_volume(world: &World) -> Volume {
    let path = content(world, "root");
    fs::create_dir(path.parent().unwrap()).unwrap();
    fs::write(&path, vec![7; SIZE]).unwrap();
    File::open(path).unwrap().set_modified(UNIX_EPOCH).unwrap();
    volume("root", true)
}

fn spec_with(volumes: &[Volume]) -> VmSpec {
    let disk = |(slot, volume): (u32, &Volume)| VmDisk {
        volume: volume.name.clone(),
        slot,
        ..VmDisk::default()
    };
    VmSpec {
        disks: (1..).zip(volumes).map(disk).collect(),
        cmdline: "backups".into(),
        ..run_spec()
    }
}

fn take(epoch: u64, volumes: &[Volume]) -> backup_job::Work {
    take_with(epoch, volumes, |_| {})
}

fn take_with(epoch: u64, volumes: &[Volume], change: impl FnOnce(&mut TakeBackup)) -> backup_job::Work {
    let mut take = TakeBackup {
        vm: Some(BackedUpVm {
            spec: Some(spec_with(volumes)),
            ..BackedUpVm::default()
        }),
        volumes: volumes.to_vec(),
        epoch,
        ..TakeBackup::default()
    };
    change(&mut take);
    backup_job::Work::Take(take)
}

fn received_warnings(world: &World) -> Vec<String> {
    let mut reader = StreamReader::new(File::open(worker_file(world, "stream")).unwrap());
    while !matches!(reader.next_frame().unwrap(), Frame::End(_)) {}
    reader.warnings().to_vec()
}

/// Returns the disk contents that the worker received, by slot, and the backup's consistency if the stream is complete.
fn received(world: &World) -> (BTreeMap<u32, Vec<u8>>, Option<BackupConsistency>) {
    let mut reader = StreamReader::new(File::open(worker_file(world, "stream")).unwrap());
    let (mut disks, mut slot) = (BTreeMap::<u32, Vec<u8>>::new(), 0);
    loop {
        match reader.next_frame() {
            Ok(Frame::Disk(header)) => {
                slot = header.slot;
                disks.insert(slot, vec![0; header.size_bytes as usize]);
            }
            Ok(Frame::Data { offset, data, .. }) => {
                disks.get_mut(&slot).unwrap()[offset as usize..][..data.len()].copy_from_slice(data);
            }
            Ok(Frame::Zeros { .. }) => {}
            Ok(Frame::End(consistency)) => return (disks, Some(consistency)),
            Err(_) => return (disks, None),
        }
    }
}

pub async fn stopped_vm_backup_includes_kernel_and_runs_at_low_priority() {
    let world = World::new().await;
    let _agent = world.agent().await;
    install_worker(&world, &format!("nice >nice; {TAKES}"));
    let volumes = [used_volume(&world), volume("unused", false)];
    succeeds(&world, &begin(&world, "1", take(0, &volumes))).await;
    let (disks, end) = received(&world);
    let expected = [
        (1, vec![7; SIZE]),
        (2, vec![0; SIZE]),
        (KERNEL_SLOT, b"any bytes".to_vec()),
    ];
    assert!(disks == BTreeMap::from(expected));
    assert_eq!(end, Some(BackupConsistency::Stopped));
    let worker_request::Work::Backup(backup) = request(&world) else {
        panic!("the request is not a backup");
    };
    let names: Vec<&str> = backup.disks.iter().map(|disk| &*disk.name).collect();
    assert_eq!(names, ["root", "unused", "kernel"]);
    assert_eq!(backup.disks[2].blake3, blake3::hash(b"any bytes").to_string());
    assert!(received_warnings(&world).is_empty());
    let nice = fs::read_to_string(worker_file(&world, "nice")).unwrap();
    assert!(nice.trim().parse::<i32>().unwrap() >= 10, "{nice}");
    assert_eq!(files_in(&world.config.data_dir.join("backups")), 0);
}

pub async fn the_worker_gets_warnings_and_slices_in_its_stream() {
    let world = World::new().await;
    let _agent = world.agent().await;
    let work = take_with(0, &[used_volume(&world)], |take| {
        take.audit_slice = Some(AuditSlice {
            first: 0,
            count: 1,
            parts: 30,
        });
        take.warnings = vec![ApiError::new(Code::BackupDegraded, "the cluster's warning").into()];
        take.vm.as_mut().unwrap().spec.as_mut().unwrap().initrd = "lost".into();
    });
    install_worker(&world, "cat ready; cat >stream; cat result");
    let done = result(&world, &begin(&world, "1", work)).await;
    assert!(done.backup.unwrap().audited_slice);
    let warnings = received_warnings(&world);
    let [given, image] = &warnings[..] else {
        panic!("{warnings:?}")
    };
    assert_eq!(given, "the cluster's warning");
    assert!(image.contains("lacks image lost"), "{image}");
}

pub async fn the_stored_desired_state_has_no_password() {
    let world = World::new().await;
    let work = backup_job::Work::Maintain(MaintainBackups::default());
    install_worker(&world, "cat result");
    let id = begin(&world, "1", work);
    world.fleet.say(|script| script.desired.vms = run(1, None).vms);
    let _agent = world.agent().await;
    succeeds(&world, &id).await;
    let has = |text: &str| {
        let stored = fs::read(world.config.data_dir.join("desired.pb")).unwrap_or_default();
        String::from_utf8_lossy(&stored).contains(text)
    };
    until("the desired state is stored", || has("vm1")).await;
    assert!(!has(PASSWORD));
}

pub async fn a_volume_that_changes_during_its_backup_leaves_the_stream_incomplete() {
    let world = World::new().await;
    let _agent = world.agent().await;
    let (volumes, path) = ([used_volume(&world)], content(&world, "root"));
    let write = format!("printf x 1<>'{}'", path.display());
    install_worker(
        &world,
        &format!("cat ready; (head -c 24; {write}; cat) >stream; cat broken"),
    );
    let id = begin(&world, "1", take(0, &volumes));
    fails(&world, &id, Code::BackupInterrupted, "volume root was changed").await;
    assert_eq!(received(&world).1, None);
}

pub async fn worker_failures_are_reported_and_finished_backups_are_not_resent() {
    let world = World::new().await;
    let _agent = world.agent().await;
    let volumes = [used_volume(&world)];
    for (script, code, words) in [
        (
            "cat ready full; exec sleep 60",
            Code::StoreFull,
            "the worker's reason",
        ),
        ("cat ready; exit 3", Code::BackupInterrupted, "exit status: 3"),
        ("cat stopped", Code::BackupInterrupted, "the worker's reason"),
    ] {
        install_worker(&world, script);
        fails(&world, &begin(&world, script, take(0, &volumes)), code, words).await;
    }
    install_worker(&world, "cat result");
    succeeds(&world, &begin(&world, "finished", take(0, &volumes))).await;
    let program = world.config.vmm.with_file_name(PROGRAM);
    fs::set_permissions(program, fs::Permissions::from_mode(0o644)).unwrap();
    let id = begin(&world, "missing", take(0, &volumes));
    fails(&world, &id, Code::BackupUnsupported, "install the package").await;
}

pub async fn vmm_streams_a_live_backup_and_the_first_failure_is_reported() {
    let world = World::new().await;
    let volumes = [used_volume(&world)];
    world.fleet.say(|script| {
        script.desired = run(1, None);
        script.desired.vms[0].spec = Some(spec_with(&volumes));
        script.desired.vms[0].volumes = volumes.to_vec();
        script.grants = vec![("vm1".into(), 1)];
    });
    let _agent = world.agent().await;
    world.fleet.until_vm(VmState::Running, 1).await;
    let has_stage = |stage: SnapshotStage| {
        let is_reached =
            move |info: &VmmInfo| info.backup.as_ref().is_some_and(|backup| backup.stage() == stage);
        world.until_vmm("e1-start", "at the backup's stage", is_reached)
    };

    install_worker(&world, TAKES);
    let id = begin(&world, "done", take(1, &volumes));
    has_stage(SnapshotStage::Running).await;
    world.happen("e1-start", "backup-done").await;
    succeeds(&world, &id).await;
    let (disks, end) = received(&world);
    assert_eq!(disks.into_keys().collect::<Vec<_>>(), [1, KERNEL_SLOT]);
    assert_eq!(end, Some(BackupConsistency::Quiesced));

    install_worker(&world, "cat ready; cat >stream; cat broken");
    let id = begin(&world, "other epoch", take(2, &volumes));
    fails(&world, &id, Code::BackupInterrupted, "has left this host").await;
    let id = begin(&world, "other disk", take(1, &[volume("other", true)]));
    fails(
        &world,
        &id,
        Code::BackupInterrupted,
        "volume other is being attached",
    )
    .await;
    let id = begin(&world, "no disk", take(1, &[]));
    fails(&world, &id, Code::BackupInterrupted, "the disk in slot 1").await;

    install_worker(&world, "sed s/now/ten/ ready; cat >stream; cat result");
    let excluding = take_with(1, &[], |take| {
        take.vm.as_mut().unwrap().excluded = vec![ExcludedDisk {
            slot: 1,
            ..ExcludedDisk::default()
        }];
    });
    let id = begin(&world, "excluded and unfrozen", excluding);
    has_stage(SnapshotStage::Running).await;
    world.happen("e1-start", "backup-unfrozen").await;
    succeeds(&world, &id).await;
    assert!(received(&world).0.into_keys().eq([KERNEL_SLOT]));
    assert!(received_warnings(&world)[0].contains("not frozen: the guest's reason"));

    install_worker(&world, "sed s/now/two/ ready; cat >stream; cat broken");
    let id = begin(&world, "vmm fails", take(1, &volumes));
    has_stage(SnapshotStage::Running).await;
    world.happen("e1-start", "backup-failed").await;
    fails(&world, &id, Code::DiskUnusable, "the VMM's reason").await;

    install_worker(&world, "sed s/now/six/ ready; head -c 24 >stream; cat full");
    let id = begin(&world, "worker fails", take(1, &volumes));
    fails(&world, &id, Code::StoreFull, "the worker's reason").await;
    has_stage(SnapshotStage::Cancelled).await;
}

/// Stores a backup stream with a kernel and two disks of `size` bytes, and returns the job that restores it.
fn backup_in_store(world: &World, size: usize) -> backup_job::Work {
    let mut file = File::create(worker_file(world, "stream")).unwrap();
    for (slot, size, data) in [
        (1, size, &[1; 64 << 10][..]),
        (2, size, &[2; 64 << 10][..]),
        (KERNEL_SLOT, 3, &b"elf"[..]),
    ] {
        let header = Frame::Disk(DiskHeader {
            slot,
            size_bytes: size as u64,
            extent: Extent::Whole,
            full_read: String::new(),
        });
        let piece = Frame::Data {
            offset: 0,
            data,
            marked: false,
        };
        header.write_to(&mut file).unwrap();
        piece.write_to(&mut file).unwrap();
    }
    Frame::End(BackupConsistency::Stopped)
        .write_to(&mut file)
        .unwrap();
    let disk = |slot, volume: Option<Volume>, image: &str| ReadBackupDisk {
        slot,
        volume,
        image: image.into(),
    };
    backup_job::Work::Read(ReadBackup {
        backup: "0123abcd".into(),
        generation: 1,
        allow_damage: false,
        disks: vec![
            disk(1, Some(volume("first", false)), ""),
            disk(2, Some(volume("second", false)), ""),
            disk(KERNEL_SLOT, None, "restored"),
            // The host already has this image.
            disk(KERNEL_SLOT + 1, None, "kernel"),
        ],
    })
}

pub async fn restore_creates_only_missing_sparse_volumes_and_images() {
    let world = World::new().await;
    let _agent = world.agent().await;
    install_worker(&world, RESTORES);
    let work = backup_in_store(&world, SIZE / 2);
    let image = world.config.images_dir.join("restored");
    for (id, first_byte) in [("1", 1), ("2", 9)] {
        succeeds(&world, &begin(&world, id, work.clone())).await;
        for (name, byte) in [("first", first_byte), ("second", 2)] {
            let mut expected = vec![byte; 64 << 10];
            expected.resize(SIZE, 0_u8);
            assert!(fs::read(content(&world, name)).unwrap() == expected);
        }
        assert!(fs::metadata(content(&world, "second")).unwrap().blocks() * 512 <= 1 << 20);
        assert_eq!(fs::read(&image).unwrap(), b"elf");
        // Simulate an agent crash after only the first restored file was renamed, followed by a guest write to that file.
        let mut changed = vec![9_u8; 64 << 10];
        changed.resize(SIZE, 0);
        fs::write(content(&world, "first"), changed).unwrap();
        fs::remove_file(content(&world, "second")).unwrap();
        fs::remove_file(&image).unwrap();
    }
}

pub async fn a_failed_or_cancelled_restore_leaves_nothing() {
    let world = World::new().await;
    let _agent = world.agent().await;
    let files = || {
        volume_files(&world, "first") + volume_files(&world, "second") + files_in(&world.config.images_dir)
    };
    let before = files();
    for (script, size, code, words) in [
        (
            "cat stream >&0; cat full",
            SIZE,
            Code::StoreFull,
            "the worker's reason",
        ),
        (
            "head -c 100000 stream >&0; cat result",
            SIZE,
            Code::BackupInterrupted,
            "connection",
        ),
        (
            "cat stream >&0; cat >/dev/null; cat broken",
            2 * SIZE,
            Code::BackupDamaged,
            "volume first can have only",
        ),
    ] {
        install_worker(&world, script);
        let id = begin(&world, script, backup_in_store(&world, size));
        fails(&world, &id, code, words).await;
        assert_eq!(files(), before, "{script}");
    }
    install_worker(&world, "head -c 100000 stream >&0; cat >/dev/null");
    begin(&world, "cancelled", backup_in_store(&world, SIZE));
    until("both disks have begun", || files() == before + 2).await;
    world.fleet.say(|script| script.desired.jobs.clear());
    until("their files are removed", || files() == before).await;
}

pub async fn a_restore_resumes_after_the_last_frame_of_a_dead_worker() {
    const HEADER: usize = 24;
    const DISK: usize = 2 * HEADER + (64 << 10);
    let world = World::new().await;
    let _agent = world.agent().await;
    install_worker(
        &world,
        "if test -e start; then cat start >&0; rm start; exit 3; fi; cat rest >&0; cat result",
    );
    let work = backup_in_store(&world, SIZE);
    // The first worker dies inside the frame that follows the second disk's data.
    let stream = fs::read(worker_file(&world, "stream")).unwrap();
    fs::write(worker_file(&world, "start"), &stream[..2 * DISK + 5]).unwrap();
    let rest = [&stream[DISK..][..HEADER], &stream[2 * DISK..]].concat();
    fs::write(worker_file(&world, "rest"), rest).unwrap();
    succeeds(&world, &begin(&world, "1", work)).await;
    let worker_request::Work::Restore(resumed) = request(&world) else {
        panic!("the request is not a restore");
    };
    assert_eq!(
        (resumed.slots, resumed.start_offset),
        (vec![2, KERNEL_SLOT], 64 << 10)
    );
    for (name, byte) in [("first", 1), ("second", 2)] {
        let mut expected = vec![byte; 64 << 10];
        expected.resize(SIZE, 0_u8);
        assert!(fs::read(content(&world, name)).unwrap() == expected);
    }
}

pub async fn a_restore_replaces_three_workers_and_none_if_it_allows_damage() {
    let world = World::new().await;
    let _agent = world.agent().await;
    install_worker(&world, "echo >>starts; head -c 100 stream >&0; exit 3");
    for (allow_damage, workers) in [(false, 4), (true, 1)] {
        fs::write(worker_file(&world, "starts"), "").unwrap();
        let mut work = backup_in_store(&world, SIZE);
        if let backup_job::Work::Read(read) = &mut work {
            read.allow_damage = allow_damage;
        }
        let id = begin(&world, &allow_damage.to_string(), work);
        fails(&world, &id, Code::BackupInterrupted, "exit status: 3").await;
        assert_eq!(fs::read(worker_file(&world, "starts")).unwrap().len(), workers);
        assert_eq!(volume_files(&world, "first"), 0);
    }
}

pub async fn a_host_supports_backups_once_its_worker_is_installed() {
    let world = World::new().await;
    // Install a non-executable worker, which shadows any real worker on this machine.
    fs::write(world.config.vmm.with_file_name(PROGRAM), "").unwrap();
    let _agent = world.agent().await;
    let registered = |expected: bool| {
        move |call: &Call| {
            matches!(call, Call::Register(spec) if [spec.supports_backups, spec.supports_backup_options] == [expected; 2]).then_some(())
        }
    };
    world.fleet.until("no support", registered(false)).await;
    install_worker(&world, TAKES);
    world.fleet.until("support", registered(true)).await;
}
