//! The changed blocks of a running guest's disks survive migrations and clean stops.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use drover_backup_protocol::stream::Extent;
use drover_backup_protocol::tracking::{RECORDS_FILE, Record};
use drover_capabilities::{Capability, require};
use drover_proto::LOCAL_PREFIX;
use drover_proto::v1::{DestroyRequest, MigrationOptions, StartOutgoingRequest, VmmState, VmmTracking};
use drover_vmm::block::disk::Disk;
use drover_vmm::machine::Machine;
use serde_json::{Value, json};

use crate::backups::{Images, request, take};
use crate::common::{
    PATIENCE, World, await_console, await_info, await_state, flat_out, grant, has_seconds, incoming,
    listen_addr, slow_link, usual_options,
};
use crate::inside::Caged;
use crate::journal::{newest, outcome};

const BLOCK: u64 = 64 << 10;
/// The disk has 64 GiB, so its bitmap has several chunks.
const BLOCKS: u64 = 1 << 20;
/// With this many scattered marks the first update is large enough to be confirmed.
const EARLY_WRITES: usize = 1000;

fn sparse(world: &World, name: &str, bytes: u64) -> PathBuf {
    let path = world.path().join(name);
    File::create(&path).unwrap().set_len(bytes).unwrap();
    path
}

fn disk_of(machine: &Machine) -> Arc<Disk> {
    machine.vm().unwrap().devices().manager.disk(1).unwrap()
}

/// The blocks that have changed since the instant "a". The machine must be paused.
fn changes(machine: &Machine, instant: &str) -> BTreeSet<u64> {
    let changed = disk_of(machine).begin_backup_instant("far", "a", instant, 1);
    changed.unwrap().runs().flatten().collect()
}

/// Writes one more block as a device would, unless the machine is paused.
fn write_next(machine: &Machine, written: &mut BTreeSet<u64>) -> bool {
    let gate = machine.vm().unwrap().io_gate();
    let Some(_permit) = gate.begin() else { return false };
    let block = written.len() as u64 * 40_503 % BLOCKS;
    disk_of(machine).write_at(&[1; 512], block * BLOCK).unwrap();
    written.insert(block);
    true
}

#[derive(Clone, Copy, PartialEq)]
enum Way {
    PreCopy,
    PostCopy,
    Upgrade,
    WithDisk,
}

/// Migrates a VM that was backed up, and whose disk is written until the pause. Checks the marks at the target, and returns
/// the paused source with the written blocks.
fn migrate(world: &World, way: Way) -> (Arc<Machine>, BTreeSet<u64>) {
    let path = sparse(world, "disk.raw", BLOCKS * BLOCK);
    let configure = |config: &mut Value| {
        config["disks"] = json!([{"path": path, "slot": 1}]);
        if way == Way::PostCopy {
            flat_out(config);
        }
    };
    let source = world.machine("host1", 1, configure);
    disk_of(&source)
        .begin_backup_instant("far", "", "a", 1)
        .unwrap_err();
    grant(&source);
    await_console(source.console(), "lines", has_seconds(2));
    let mut written = BTreeSet::new();
    while written.len() < EARLY_WRITES {
        assert!(write_next(&source, &mut written));
    }
    let host = if way == Way::Upgrade { "host1" } else { "host2" };
    let target = world.machine(host, 2, |config| {
        configure(config);
        incoming(config, "host1");
        config["incoming"]["local"] = (way == Way::Upgrade).into();
        if way == Way::WithDisk {
            let copy = sparse(world, "copy.raw", BLOCKS * BLOCK);
            config["disks"] =
                json!([{"path": world.path().join("moved.raw"), "mirror_path": copy, "slot": 1}]);
        }
    });
    let mut request = StartOutgoingRequest {
        migration: "m1".into(),
        target_addr: listen_addr(&target),
        target_host: host.into(),
        target_epoch: 2,
        options: usual_options(),
        disk_slots: Vec::new(),
    };
    match way {
        Way::PreCopy => {}
        Way::PostCopy => {
            request.options = slow_link(0).map(|options| MigrationOptions {
                allow_postcopy: true,
                ..options
            });
        }
        Way::Upgrade => {
            request.target_addr = format!("{LOCAL_PREFIX}{}", target.config().handover_socket().display());
        }
        Way::WithDisk => request.disk_slots = vec![1],
    }
    source.start_outgoing(request).unwrap();
    let began = Instant::now();
    while write_next(&source, &mut written) {
        assert!(began.elapsed() < PATIENCE, "no pause: {:?}", source.info());
        // Limits the data that the pause has to flush.
        thread::sleep(Duration::from_millis(1));
    }
    let info = await_state(&target, VmmState::Ready);
    assert_eq!(info.migration.unwrap().post_copy, way == Way::PostCopy);
    assert!(changes(&target, "b") == written, "the target has other marks");
    if way == Way::PostCopy {
        grant(&target);
        outcome(&source, "m1", true);
        await_state(&source, VmmState::Exited);
    }
    (source, written)
}

#[test]
fn marks_arrive_with_a_migration_and_stay_at_the_source_after_an_abort() {
    needs_kvm!();
    let world = World::new();
    let (source, mut written) = migrate(&world, Way::PreCopy);
    outcome(&source, "m1", false);
    assert!(write_next(&source, &mut written));
    source.destroy(None);
    assert!(changes(&source, "c") == written, "the source has other marks");
}

#[test]
fn marks_arrive_with_a_post_copy() {
    if require(&[Capability::Kvm, Capability::Userfaultfd]) {
        migrate(&World::new(), Way::PostCopy);
    }
}

#[test]
fn marks_arrive_with_a_vmm_upgrade() {
    needs_kvm!();
    migrate(&World::new(), Way::Upgrade);
}

#[test]
fn a_disk_move_marks_only_the_guests_writes() {
    needs_kvm!();
    migrate(&World::new(), Way::WithDisk);
}

/// A disk with a fencing token.
fn fenced(config: &mut Value, world: &World) {
    let fence = json!({"path": world.path().join("writer"), "writers": 1});
    config["disks"] =
        json!([{"path": world.path().join("disk.raw"), "serial": "journal", "slot": 1, "fence": fence}]);
}

#[test]
fn a_guest_that_ends_by_itself_leaves_its_records() {
    needs_kvm!();
    let world = World::new();
    let (path, records) = (sparse(&world, "disk.raw", BLOCK), sparse(&world, RECORDS_FILE, 0));
    sparse(&world, "writer", 0);
    let machine = world.machine("host1", 1, |config| fenced(config, &world));
    machine.use_tracking_file(File::options().read(true).write(true).open(&records).unwrap());
    disk_of(&machine)
        .begin_backup_instant("far", "", "a", 1)
        .unwrap_err();
    assert_eq!(grant(&machine).tracking(), VmmTracking::Active);
    let fault = drover_proto::ApiError::new(drover_proto::Code::Internal, "the test ends the guest");
    machine.vm().unwrap().fail(fault, PATIENCE);
    await_info(&machine, "records", |info| info.tracking() == VmmTracking::Saved);
    let saved = Record::read_list(File::open(&records).unwrap());
    let saved: Vec<_> = saved
        .map(|(path, record)| (PathBuf::from(path), record.token))
        .collect();
    assert_eq!(saved, [(path, (1, 1))]);
}

/// Starts a guest that leaves its disk alone, with the records of an earlier run as its agent would pass them.
async fn start_with_records(world: &World, epoch: u64, records: &Path) -> Caged {
    let config = world.write("host2", epoch, |_| {});
    fs::copy(records, config.with_file_name(RECORDS_FILE)).unwrap();
    let mut caged = Caged::start(world, "host2", epoch, |config| fenced(config, world)).await;
    caged.grant().await;
    caged
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_incremental_after_a_clean_stop_and_whole_after_a_crash() {
    needs_kvm!();
    let world = World::new();
    let path = sparse(&world, "disk.raw", 4 << 20);
    sparse(&world, "writer", 0);
    let mut first = Caged::start(&world, "host1", 1, |config| {
        fenced(config, &world);
        config["cmdline"] = "own=4M rate=1000 disk=journal".into();
    })
    .await;
    first.grant().await;
    let mut images = Images::new();
    take(
        &mut first.vmm,
        &first.folder,
        request("i1", "", &[1]),
        &mut images,
    )
    .await;
    first.more_seconds().await;
    let before = newest(&first.text().await, "disk_seq");
    first
        .console("writes", |text| newest(text, "disk_seq") > before)
        .await;
    first.vmm.destroy(DestroyRequest::default()).await.unwrap();
    assert!(
        tokio::task::block_in_place(|| first.process.child.wait())
            .unwrap()
            .success()
    );
    let (records, content) = (first.folder.join(RECORDS_FILE), fs::read(&path).unwrap());
    assert!(images[&1] != content, "the guest wrote nothing after the backup");

    let mut second = start_with_records(&world, 2, &records).await;
    let disks = take(
        &mut second.vmm,
        &second.folder,
        request("i2", "i1", &[1]),
        &mut images,
    )
    .await;
    assert_eq!(disks[0].header.extent, Extent::Changes, "{disks:?}");
    assert!(images[&1] == content, "the backup differs from the disk");
    drop(second);

    let mut third = start_with_records(&world, 3, &records).await;
    let disks = take(
        &mut third.vmm,
        &third.folder,
        request("i3", "i1", &[1]),
        &mut images,
    )
    .await;
    assert_eq!(disks[0].header.extent, Extent::Whole);
    assert!(disks[0].header.full_read.contains("crashed"), "{disks:?}");
}
