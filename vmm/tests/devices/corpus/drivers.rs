//! The seeds of the targets for devices' drivers: accesses, then the memory of queues. See `fuzz/exercise_virtio.rs`.

use proptest::prelude::*;

use super::{check, exercise_changed, exercise_virtio};

/// An access that resets the device.
const RESET: [u8; 12] = [0, 20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

fn with(accesses: &[[u8; 12]], memory: Vec<u8>) -> Vec<u8> {
    let count = u8::try_from(accesses.len()).unwrap();
    [vec![count], accesses.concat(), memory].concat()
}

fn descriptor(gpa: u64, len: u32, flags: u16, next: u16) -> Vec<u8> {
    [
        gpa.to_le_bytes().as_slice(),
        &len.to_le_bytes(),
        &flags.to_le_bytes(),
        &next.to_le_bytes(),
    ]
    .concat()
}

/// Drivers of a device with one queue, which serves `request`.
fn drivers(request: &[Vec<u8>]) -> Vec<(&'static str, Vec<u8>)> {
    let queue = |descriptors: &[Vec<u8>], heads: &[u16]| {
        let mut memory = vec![0; 0x2100];
        let descriptors = descriptors.concat();
        memory[..descriptors.len()].copy_from_slice(&descriptors);
        memory[0x2002] = u8::try_from(heads.len()).unwrap();
        for (at, head) in heads.iter().enumerate() {
            memory[0x2004 + 2 * at..][..2].copy_from_slice(&head.to_le_bytes());
        }
        memory
    };
    let move_region = [2, 0x10, 0, 3, 0, 0, 0, 0xd0, 0, 0, 0, 0];
    let itself = descriptor(0x11_0000, 16, 3, 0);
    let table = [descriptor(0x10_0010, 16, 4, 0), descriptor(0x11_0000, 16, 2, 0)];
    vec![
        ("empty", vec![]),
        ("a-read", with(&[], queue(request, &[0, 0, 0]))),
        ("a-loop", with(&[], queue(&[itself], &[0]))),
        ("a-table", with(&[], queue(&table, &[0]))),
        ("far-head", with(&[], queue(request, &[9]))),
        ("reset", with(&[RESET, move_region, RESET], queue(request, &[0]))),
    ]
}

fn disks() -> Vec<(&'static str, Vec<u8>)> {
    drivers(&[
        descriptor(0x11_0000, 16, 1, 1),
        descriptor(0x12_0000, 1024, 3, 2),
        descriptor(0x13_0000, 1, 2, 0),
    ])
}

/// More random numbers than are given at once.
fn random_numbers() -> Vec<(&'static str, Vec<u8>)> {
    drivers(&[
        descriptor(0x11_0000, 4000, 3, 1),
        descriptor(0x12_0000, 1000, 2, 0),
    ])
}

/// A read of the CD's first block, whose request lies behind the descriptors.
fn cds() -> Vec<(&'static str, Vec<u8>)> {
    let request = [&[1, 0, 0x40, 0][..], &[0; 15], &[0x28, 0, 0, 0, 0, 0, 0, 0, 1]].concat();
    drivers(&[
        descriptor(0x10_0020, 51, 1, 1),
        descriptor(0x12_0000, 4096, 2, 0),
        request,
    ])
}

fn tablets() -> Vec<(&'static str, Vec<u8>)> {
    drivers(&[descriptor(0x11_0000, 8, 2, 0)])
}

/// Frames from outside before what a driver does.
fn networks() -> Vec<(&'static str, Vec<u8>)> {
    let frame = |words: u8, flags: u8| {
        let mut frame = vec![0; 8 * usize::from(words) + 1];
        (frame[0], frame[1]) = (words, flags);
        frame
    };
    let frames = |of: &[(u8, u8)]| {
        let count = u8::try_from(of.len()).unwrap();
        let frames = of.iter().flat_map(|&(words, flags)| frame(words, flags));
        [count].into_iter().chain(frames).collect::<Vec<u8>>()
    };
    let mut made = vec![("empty", vec![])];
    for ((name, driver), come) in disks().into_iter().skip(1).zip([
        frames(&[(9, 0), (9, 0)]),
        frames(&[(200, 0)]),
        frames(&[(1, 0), (9, 3)]),
        frames(&[(9, 1)]),
        frames(&[]),
    ]) {
        made.push((name, [come, driver].concat()));
    }
    // The same number of frames, for a NIC of two pairs.
    let (_, mut two) = made[1].clone();
    two[0] += exercise_virtio::FRAMES_MAX;
    made.push(("two-pairs", two));
    made
}

/// Requests in every queue of a balloon: numbers of pages, and pages themselves.
fn balloons() -> Vec<(&'static str, Vec<u8>)> {
    let request = |gpa: u64, len: u32, flags: u16, numbers: &[u32]| {
        let mut memory = vec![0; 0x2100];
        memory[..16].copy_from_slice(&descriptor(gpa, len, flags, 0));
        // One chain is available, its head the first descriptor; the numbers lie behind it, where the data is too.
        memory[0x2002] = 1;
        for (at, number) in numbers.iter().enumerate() {
            memory[0x100 + 4 * at..][..4].copy_from_slice(&number.to_le_bytes());
        }
        memory
    };
    let numbers_at = 0x10_0100;
    let set_actual = [0, 4, 0x20, 3, 44, 1, 0, 0, 0, 0, 0, 0];
    vec![
        ("empty", vec![]),
        (
            "pages",
            with(&[], request(numbers_at, 16, 0, &[1025, 1024, 1026, 1024])),
        ),
        // The rings themselves, and the page of the numbers.
        (
            "own-pages",
            with(&[], request(numbers_at, 20, 0, &[1, 3, 5, 256, 9])),
        ),
        (
            "far-page",
            with(&[], request(numbers_at, 8, 0, &[1024, 0xffff_ffff])),
        ),
        ("cut-number", with(&[], request(numbers_at, 7, 0, &[1024, 1025]))),
        ("a-loop", with(&[], request(numbers_at, 4, 1, &[1024]))),
        ("far-head", {
            let mut memory = request(numbers_at, 4, 0, &[1024]);
            memory[0x2004] = 9;
            with(&[], memory)
        }),
        ("report", with(&[set_actual], request(0x50_0800, 0x3000, 2, &[]))),
        ("report-of-all", with(&[], request(0, 16 << 20, 2, &[]))),
        (
            "reset",
            with(&[RESET, set_actual], request(numbers_at, 4, 0, &[1024])),
        ),
    ]
}

/// Input and output of a console, and how they are cut.
fn consoles() -> Vec<(&'static str, Vec<u8>)> {
    // One chain is available in either queue: they begin with the same memory.
    let chain = |parts: &[(u64, u32, u16, u16)]| {
        let mut memory = vec![0; 0x2100];
        for (at, &(gpa, len, flags, next)) in parts.iter().enumerate() {
            memory[16 * at..][..16].copy_from_slice(&descriptor(gpa, len, flags, next));
        }
        memory[0x2002] = 1;
        memory
    };
    let typed =
        |count: u8, accesses: &[[u8; 12]], memory: Vec<u8>| [vec![count], with(accesses, memory)].concat();
    let data = 0x10_0000;
    vec![
        ("empty", vec![]),
        ("output", typed(0, &[], chain(&[(data, 16, 0, 0)]))),
        ("input", typed(9, &[], chain(&[(data, 16, 2, 0)]))),
        (
            "cut",
            typed(255, &[], chain(&[(data, 1, 3, 1), (data + 9, 300, 2, 0)])),
        ),
        ("loop", typed(1, &[], chain(&[(data, 1, 1, 1), (data, 1, 1, 0)]))),
        ("large", typed(1, &[], chain(&[(0, 16 << 20, 0, 0)]))),
        ("reset", typed(3, &[RESET], chain(&[(data, 2, 2, 0)]))),
    ]
}

/// Packets of a guest that has one connection, and room for those of the host.
fn sockets() -> Vec<(&'static str, Vec<u8>)> {
    // The second chain of either queue: each has served one, or two, before.
    let queue = |descriptor: Vec<u8>, offered: u8| {
        let mut memory = vec![0; 0x4000];
        memory[..16].copy_from_slice(&descriptor);
        memory[0x2002] = offered;
        memory
    };
    // The connection's ports are the host's first one and 22; what follows the header is not looked at here.
    let packet = |op: u8, [len, flags, room, taken]: [u32; 4], follows: u32| {
        let mut memory = queue(descriptor(0x10_0100, 44 + follows, 0, 0), 2);
        let header = [
            3,
            0,
            2,
            0,
            22,
            1024,
            len,
            1 | u32::from(op) << 16,
            flags,
            room,
            taken,
        ];
        let header = header.map(u32::to_le_bytes).concat();
        memory[0x100..0x100 + header.len()].copy_from_slice(&header);
        [memory, queue(descriptor(0x11_0000, 100, 2, 0), 3)].concat()
    };
    // A wish to connect, which is answered, with one byte of its queue or of the one that the device fills changed.
    let but = |at: usize, byte: u8| {
        let mut memory = packet(1, [0; 4], 0);
        memory[at] = byte;
        with(&[], memory)
    };
    vec![
        ("empty", vec![]),
        ("data", with(&[], packet(5, [16, 0, 9, 0], 16))),
        ("data-too-long", with(&[], packet(5, [u32::MAX, 0, 9, 0], 16))),
        ("data-cut-short", with(&[], packet(5, [17, 0, 9, 0], 16))),
        ("shutdown", with(&[], packet(4, [0, 3, 9, 0], 0))),
        ("half-shutdown", with(&[], packet(4, [0, 2, 9, 0], 0))),
        ("credit", with(&[], packet(7, [0, 0, u32::MAX, u32::MAX], 0))),
        ("request", with(&[], packet(1, [0; 4], 0))),
        ("a-loop", but(12, 1)),
        ("a-loop-to-fill", but(0x4000 + 12, 3)),
        ("far-head", but(0x2006, 9)),
        ("far-head-to-fill", but(0x4000 + 0x2008, 9)),
        ("unknown", with(&[], packet(9, [0; 4], 0))),
        ("reset", with(&[RESET], packet(3, [0; 4], 0))),
    ]
}

#[test]
fn the_corpus_of_disks_is_replayed() {
    check("virtio", &disks(), exercise_virtio::virtio);
}

#[test]
fn the_corpus_of_random_numbers_is_replayed() {
    check("rng", &random_numbers(), exercise_virtio::rng);
}

#[test]
fn the_corpus_of_balloons_is_replayed() {
    check("balloon", &balloons(), exercise_virtio::balloon);
}

#[test]
fn the_corpus_of_consoles_is_replayed() {
    check("console", &consoles(), exercise_virtio::console);
}

#[test]
fn the_corpus_of_sockets_is_replayed() {
    check("vsock", &sockets(), exercise_virtio::vsock);
}

#[test]
fn the_corpus_of_networks_is_replayed() {
    check("nic", &networks(), exercise_virtio::nic);
}

#[test]
fn the_corpora_of_cd_drives_and_tablets_are_replayed() {
    check("cd", &cds(), exercise_virtio::cd);
    check("tablet", &tablets(), exercise_virtio::tablet);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_mutated_driver_breaks_nothing(
        kind in 0..8,
        pick in any::<prop::sample::Index>(),
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..12),
    ) {
        let (made, exercise): (_, fn(&[u8])) = match kind {
            0 => (disks(), exercise_virtio::virtio),
            1 => (networks(), exercise_virtio::nic),
            2 => (balloons(), exercise_virtio::balloon),
            3 => (consoles(), exercise_virtio::console),
            4 => (random_numbers(), exercise_virtio::rng),
            5 => (cds(), exercise_virtio::cd),
            6 => (tablets(), exercise_virtio::tablet),
            _ => (sockets(), exercise_virtio::vsock),
        };
        exercise_changed(&made, exercise, pick, changes);
    }
}
