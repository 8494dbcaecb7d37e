//! Disks on exports of NBD servers: what a server that dies, hangs and forgets does to a disk, without a guest; and the probe guest's journal on a real
//! server, over moves, kills and cuts.

use std::path::Path;
use std::sync::Arc;

use drover_proto::v1::{AttachDiskRequest, DetachDiskRequest, VmmInfo, VmmState};
use drover_proto::{ApiError, Code};
use drover_vmm::block::disk::Disk;
use drover_vmm::block::fence::FencingToken;
use drover_vmm::block::nbd::{DiskOnExport, NbdDisk};
use drover_vmm::machine::Machine;
use drover_vmm::run::gate::LeasedResource;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use serde_json::json;

use crate::common::{World, await_info, await_state, grant, incoming_by, listen_addr, send_by};
use crate::journal::{assert_kept, await_growth, found, newest, outcome, run_and_freeze_twice};
use crate::servers::{FLAGS, Real, Server, has_real};

const MIB: usize = 1 << 20;
const TAIL: usize = 64 << 10;
const SECTOR: usize = 512;

fn part(epoch: u64) -> DiskOnExport {
    DiskOnExport {
        bytes: Some(MIB as u64),
        read_only: false,
        token: Some(FencingToken { writers: 7, epoch }),
    }
}

/// A server whose export has a disk of 1 MiB, and the record behind it.
fn server() -> Server {
    Server::start(MIB + TAIL)
}

fn opened(uri: &str, part: DiskOnExport) -> Result<Disk, ApiError> {
    let export = NbdDisk::open(uri.parse::<drover_proto::nbd::Export>().unwrap(), part)?;
    let disk = Disk::on_nbd(export, Path::new(uri), part.read_only, "");
    disk.probe()?;
    Ok(disk)
}

fn taken(server: &Server, epoch: u64) -> Disk {
    let disk = opened(&server.uri(), part(epoch)).unwrap();
    disk.acquire().unwrap();
    disk
}

#[test]
fn what_is_written_is_read_back_whatever_the_server_can() {
    for flags in [FLAGS, 1 | 1 << 2, 1] {
        let server = server();
        server.set_flags(flags);
        let disk = taken(&server, 1);
        assert_eq!(disk.sectors(), 2048);
        disk.write_at(&[7; 3 * SECTOR], 1024).unwrap();
        disk.write_zeroes(1536, 512, true).unwrap();
        disk.discard(8192, 4096).unwrap();
        disk.flush().unwrap();
        let mut read = [1; 5 * SECTOR];
        disk.read_at(&mut read, 512).unwrap();
        let wanted = [[0; SECTOR], [7; SECTOR], [0; SECTOR], [7; SECTOR], [0; SECTOR]].concat();
        assert!(read[..] == wanted, "flags {flags:#x}");
    }
}

#[test]
fn zeroes_and_trims_keep_to_the_servers_largest_request_also_when_they_are_replayed() {
    const LONG: usize = (300 << 10) + SECTOR;
    let server = server();
    server.limit_requests(16 << 10);
    let disk = taken(&server, 1);
    let mut wanted = vec![7; MIB];
    disk.write_at(&wanted, 0).unwrap();
    disk.discard(MIB as u64 / 2, LONG as u64).unwrap();
    wanted[MIB / 2..][..LONG].fill(0xee);
    disk.flush().unwrap();
    disk.write_zeroes(SECTOR as u64, LONG as u64, true).unwrap();
    wanted[SECTOR..][..LONG].fill(0);
    assert!(server.seen()[..MIB] == wanted);
    server.crash();
    let mut read = vec![1; MIB];
    disk.read_at(&mut read, 0).unwrap();
    assert!(read == wanted);
}

#[test]
fn an_export_that_is_no_disk_for_this_vm_is_refused_with_what_would_be() {
    let server = server();
    let refused = |uri: &str, part: DiskOnExport| {
        let fault = opened(uri, part).unwrap_err();
        assert_eq!((fault.code, fault.field.as_str()), (Code::DiskUnusable, "disks"));
        assert!(fault.message.contains(uri), "{fault}");
        fault.message
    };
    let large = DiskOnExport {
        bytes: Some(MIB as u64 + 512),
        ..part(1)
    };
    assert!(
        refused(&server.uri(), large)
            .contains("must have 1049088 for the disk and 65536 more for its fencing token")
    );
    let other = server.uri().replace("data", "nowhere");
    assert!(refused(&other, part(1)).contains("not known to its server (server message:"));
    server.set_flags(FLAGS | 2);
    assert!(refused(&server.uri(), part(1)).contains("is read-only on its server"));
    let read_only = DiskOnExport {
        read_only: true,
        token: None,
        bytes: None,
    };
    let disk = opened(&server.uri(), read_only).unwrap();
    assert_eq!(disk.sectors(), ((MIB + TAIL) / SECTOR) as u64);
    assert!(disk.write_at(&[0; SECTOR], 0).is_err());
    let nobody = drover_capabilities::reserved_addr();
    assert!(refused(&format!("nbd://{nobody}/data"), part(1)).contains("cannot be reached"));
}

#[test]
fn the_end_of_an_export_is_only_taken_where_it_is_nobodys() {
    let server = server();
    server.overwrite(MIB + TAIL - 512, b"EFI PART");
    let disk = opened(&server.uri(), part(1)).unwrap();
    let fault = disk.acquire().unwrap_err();
    assert_eq!(fault.code, Code::DiskUnusable);
    assert!(fault.message.contains("last 64 KiB"), "{fault}");
    assert!(disk.write_at(&[1; SECTOR], 0).is_err(), "it was not taken");
    assert!(
        server.seen()[..MIB + TAIL - 512].iter().all(|byte| *byte == 0),
        "something was written"
    );
}

/// The record of a turn, as `block/fence.rs` has it.
fn record(writers: u64, epoch: u64) -> Vec<u8> {
    let head = [&b"DROVERWR"[..], &writers.to_le_bytes(), &epoch.to_le_bytes()].concat();
    let digest = blake3::hash(&head);
    [&head[..], &digest.as_bytes()[..16]].concat()
}

#[test]
fn a_turn_that_was_followed_writes_nothing_any_more_not_even_what_it_had_in_hand() {
    let server = server();
    let late = Arc::new(taken(&server, 3));
    let (tell, lost) = std::sync::mpsc::channel();
    late.set_lost_handler(Arc::new(move |fault| tell.send(fault).unwrap()));
    late.write_at(&[3; SECTOR], 0).unwrap();
    // The server hangs with a write in hand, and then the host is cut off.
    server.hang(true);
    let (writer, before) = (late.clone(), server.requests());
    let in_hand = std::thread::spawn(move || writer.write_at(&[9; SECTOR], 0));
    while server.requests() == before {
        std::thread::yield_now();
    }
    // Another had the disk by the time that the host reaches it again.
    server.overwrite(MIB, &record(7, 4));
    server.overwrite(0, &[4; SECTOR]);
    server.crash();
    server.hang(false);
    let fault: ApiError = lost.recv().unwrap();
    assert_eq!(fault.code, Code::StaleEpoch, "{fault}");
    while !in_hand.is_finished()
        && !late
            .connection_status()
            .error
            .contains("a later run has taken it")
    {
        std::thread::yield_now();
    }
    assert_eq!(server.seen()[..SECTOR], [4; SECTOR], "a late write came through");
    assert!(
        late.connection_status().error.contains("epoch 4"),
        "{:?}",
        late.connection_status()
    );
    late.close();
    assert!(in_hand.join().unwrap().is_err());
    let again = opened(&server.uri(), part(3)).unwrap();
    assert_eq!(again.acquire().unwrap_err().code, Code::StaleEpoch);
    opened(&server.uri(), part(5)).unwrap().acquire().unwrap();
}

#[test]
fn what_a_server_has_not_taken_when_the_vm_stands_does_not_reach_it_before_it_goes_on() {
    const WRITERS: usize = 48;
    let server = Server::start(WRITERS * MIB + TAIL);
    let whole = DiskOnExport {
        bytes: Some((WRITERS * MIB) as u64),
        ..part(1)
    };
    let disk = Arc::new(opened(&server.uri(), whole).unwrap());
    disk.acquire().unwrap();
    disk.write_at(&[1; SECTOR], 0).unwrap();
    let answered = server.requests();
    server.hang(true);
    // Far more than two sockets keep for a server that reads nothing.
    let writers = (0..WRITERS).map(|number| {
        let disk = disk.clone();
        std::thread::spawn(move || disk.write_at(&[7; MIB], (number * MIB) as u64))
    });
    let writers: Vec<_> = writers.collect();
    let arrived = || {
        let seen = server.seen();
        (0..WRITERS)
            .filter(|at| seen[at * MIB..][..MIB] == [7; MIB])
            .count()
    };
    // It has one in hand, so that it reads no other.
    while server.requests() == answered || !server.takes_no_more() {
        std::thread::yield_now();
    }
    disk.set_paused(true);
    while !disk.connection_status().error.contains("the VM is paused") {
        std::thread::yield_now();
    }
    server.hang(false);
    server.await_end();
    assert!(arrived() < WRITERS, "all was sent after the lease's end");
    assert!(!writers.iter().all(std::thread::JoinHandle::is_finished));
    disk.set_paused(false);
    for writer in writers {
        writer.join().unwrap().unwrap();
    }
    assert_eq!(arrived(), WRITERS);
}

#[test]
fn an_export_that_is_empty_when_it_is_back_is_not_taken_for_the_disk() {
    let server = server();
    let disk = Arc::new(taken(&server, 1));
    disk.write_at(&[1; SECTOR], 0).unwrap();
    disk.flush().unwrap();
    server.overwrite(0, &[0; MIB + TAIL]);
    server.crash();
    let reader = disk.clone();
    let read = std::thread::spawn(move || reader.read_at(&mut [0; SECTOR], 0));
    while !read.is_finished()
        && !disk
            .connection_status()
            .error
            .contains("was replaced or rolled back")
    {
        std::thread::yield_now();
    }
    assert!(!read.is_finished(), "the guest was given another disk's content");
    // The right one is back.
    server.overwrite(MIB, &record(7, 1));
    server.overwrite(0, &[1; SECTOR]);
    read.join().unwrap().unwrap();
}

#[test]
fn a_hand_over_waits_for_no_server_that_hangs_and_what_was_written_goes_out_after() {
    let server = server();
    let disk = taken(&server, 1);
    disk.write_at(&[1; SECTOR], 0).unwrap();
    server.hang(true);
    let fault = disk.sync().unwrap_err();
    assert_eq!(fault.code, Code::DiskUnusable, "{fault}");
    server.hang(false);
    LeasedResource::sync(&disk).unwrap();
    disk.release();
    assert!(disk.write_at(&[2; SECTOR], 0).is_err(), "it was given back");
    assert_eq!(server.seen()[..SECTOR], [1; SECTOR]);
}

#[derive(Clone, Debug)]
enum Step {
    Write {
        at: usize,
        sectors: usize,
        byte: u8,
    },
    Zero {
        at: usize,
        sectors: usize,
    },
    Flush,
    /// The server dies in the middle of the request after so many, and forgets what was not flushed.
    Crash {
        after: u32,
    },
}

const PLACES: usize = 64;

fn step() -> impl Strategy<Value = Step> {
    let range = || (0..PLACES).prop_flat_map(|at| (Just(at), 1..=PLACES - at));
    prop_oneof![
        6 => (range(), 1..=255_u8).prop_map(|((at, sectors), byte)| Step::Write { at, sectors, byte }),
        2 => range().prop_map(|(at, sectors)| Step::Zero { at, sectors }),
        1 => Just(Step::Flush),
        1 => (1..6_u32).prop_map(|after| Step::Crash { after }),
    ]
}

#[test]
fn a_server_that_dies_and_forgets_loses_nothing_that_a_guest_was_told_is_written() {
    let config = Config {
        cases: 24,
        failure_persistence: None,
        ..Config::default()
    };
    let steps = proptest::collection::vec(step(), 1..24);
    let outcome = TestRunner::new(config).run(&steps, |steps| {
        let server = server();
        let disk = taken(&server, 1);
        let mut wanted = vec![0; PLACES * SECTOR];
        for step in steps {
            match step {
                Step::Write { at, sectors, byte } => {
                    let range = at * SECTOR..(at + sectors) * SECTOR;
                    wanted[range.clone()].fill(byte);
                    disk.write_at(&wanted[range], (at * SECTOR) as u64).unwrap();
                }
                Step::Zero { at, sectors } => {
                    let range = at * SECTOR..(at + sectors) * SECTOR;
                    disk.write_zeroes(range.start as u64, range.len() as u64, true)
                        .unwrap();
                    wanted[range].fill(0);
                }
                Step::Flush => disk.flush().unwrap(),
                Step::Crash { after } => server.crash_in(after),
            }
            let mut read = vec![1; wanted.len()];
            disk.read_at(&mut read, 0).unwrap();
            prop_assert!(read == wanted, "what was read is not what was written");
        }
        disk.flush().unwrap();
        server.crash();
        prop_assert!(server.seen()[..wanted.len()] == wanted[..], "a flush was none");
        Ok(())
    });
    outcome.unwrap();
}

#[test]
fn many_threads_use_one_connection_that_is_lost_now_and_then() {
    let server = server();
    let disk = taken(&server, 1);
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..6_usize)
            .map(|number| {
                let disk = &disk;
                scope.spawn(move || {
                    let own = (number * 32 * SECTOR) as u64;
                    for round in 0..200_usize {
                        let sectors = 1 + round % 32;
                        let data = vec![u8::try_from(round % 251).unwrap(); sectors * SECTOR];
                        disk.write_at(&data, own).unwrap();
                        let mut read = vec![0; data.len()];
                        disk.read_at(&mut read, own).unwrap();
                        assert!(read == data, "thread {number}, round {round}");
                    }
                })
            })
            .collect();
        for _ in 0..3 {
            let (before, of_all) = (server.requests(), 300);
            while server.requests() < before + of_all && !threads.iter().all(|one| one.is_finished()) {
                std::thread::yield_now();
            }
            server.crash();
        }
    });
}

const CMDLINE: &str = "own=16M hot=4M rate=20000 disk=journal";

/// A file of 4 MiB and the record, served by a real server.
fn served(world: &World) -> Real {
    let file = world.path().join("export.raw");
    let bytes = (4 * MIB + TAIL) as u64;
    std::fs::File::create(&file).unwrap().set_len(bytes).unwrap();
    Real::start(world.path(), &file)
}

fn with_export(config: &mut serde_json::Value, real: &Real) {
    config["cmdline"] = CMDLINE.into();
    config["disks"] =
        json!([{"path": real.uri(), "serial": "journal", "size_bytes": 4 * MIB, "fence": {"writers": 7}}]);
}

/// Waits until the journal has grown; its newest sequence.
fn grown(machine: &Machine, from: u64) -> u64 {
    let seen = await_growth(machine, from);
    assert_kept(&seen);
    newest(&seen, "disk_seq")
}

#[test]
fn a_journal_on_an_export_outlives_kills_and_cuts_of_its_server_and_moves() {
    needs_kvm!();
    if !has_real() {
        return;
    }
    let world = World::new();
    let real = served(&world);
    let mut source = world.machine("host1", 1, |config| with_export(config, &real));
    grant(&source);
    let mut last = grown(&source, 0);
    for epoch in 2..5 {
        // In the middle of a write, most likely: it writes all the time.
        real.kill();
        let told = |info: &VmmInfo| {
            let devices = info.devices.as_ref().unwrap();
            devices
                .devices
                .iter()
                .any(|device| !device.connection_error.is_empty())
        };
        await_info(&source, "trouble with the export", told);
        real.go_on();
        await_info(&source, "an export that is back", |info| !told(info));
        last = grown(&source, last);
        real.cut();
        last = grown(&source, last);
        let (from, to) = [("host2", "host1"), ("host1", "host2")][usize::from(epoch % 2 == 0)];
        let id = format!("m{epoch}");
        let target = world.machine(to, epoch, |config| {
            with_export(config, &real);
            incoming_by(config, &id, from);
        });
        send_by(&source, &id, listen_addr(&target), to).unwrap();
        await_state(&target, VmmState::Ready);
        grant(&target);
        outcome(&source, &id, true);
        assert_eq!(target.info().state(), VmmState::Running);
        last = grown(&target, last);
        source = target;
    }
    drop(source);
    let again = world.machine("host1", 9, |config| with_export(config, &real));
    grant(&again);
    assert!(found(&await_growth(&again, 0)) >= last);
}

#[test]
fn an_abort_gives_the_source_its_export_back_and_who_was_followed_never_has_it_again() {
    needs_kvm!();
    if !has_real() {
        return;
    }
    let world = World::new();
    let real = served(&world);
    let source = world.machine("host1", 1, |config| with_export(config, &real));
    grant(&source);
    let last = grown(&source, 0);
    let target = world.machine("host2", 2, |config| {
        with_export(config, &real);
        incoming_by(config, "m1", "host1");
    });
    send_by(&source, "m1", listen_addr(&target), "host2").unwrap();
    await_state(&target, VmmState::Ready);
    outcome(&source, "m1", false);
    grown(&source, last);
    drop((target, source));
    let cut_off = world.machine("host1", 3, |config| with_export(config, &real));
    run_and_freeze_twice(&cut_off);
    let stood = cut_off.console().next();
    let next = world.machine("host2", 4, |config| with_export(config, &real));
    grant(&next);
    grown(&next, 0);
    drop(next);
    grant(&cut_off);
    let reason = await_state(&cut_off, VmmState::Failed).reason.unwrap();
    assert_eq!(reason.code, Code::StaleEpoch.as_str(), "{}", reason.message);
    assert_eq!(cut_off.console().next(), stood, "it ran");
}

#[test]
fn a_running_guest_is_given_an_export_and_gives_it_up() {
    needs_kvm!();
    let world = World::new();
    let server = Server::start(4 * MIB + TAIL);
    let machine = world.machine("host1", 3, |config| {
        config["cmdline"] = "own=16M hot=4M rate=20000 disk=hot-plug".into();
    });
    grant(&machine);
    let attach = AttachDiskRequest {
        revision: 1,
        slot: 5,
        path: server.uri(),
        size_bytes: 4 * MIB as u64,
        writer_generation: 7,
        ..AttachDiskRequest::default()
    };
    let larger = AttachDiskRequest {
        size_bytes: 5 * MIB as u64,
        ..attach.clone()
    };
    let fault = machine.attach_disk(&larger).unwrap_err();
    assert_eq!(fault.code, Code::DiskUnusable, "{fault}");
    machine.attach_disk(&attach).unwrap();
    grown(&machine, 0);
    assert_eq!(server.seen()[4 * MIB..][..40], record(7, 3));
    let detach = DetachDiskRequest {
        revision: 2,
        slot: 5,
        path: server.uri(),
    };
    machine.detach_disk(&detach).unwrap();
    let devices = |info: &VmmInfo| info.devices.as_ref().map(|devices| devices.devices.len());
    await_info(&machine, "an empty slot", |info| devices(info) == Some(0));
}
