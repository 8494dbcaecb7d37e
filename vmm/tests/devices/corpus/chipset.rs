//! The seeds of the chipset's fuzz target: accesses, then memory. See `fuzz/exercise_chipset.rs`.

use proptest::prelude::*;

use super::exercise_chipset::{PORTS, chipset};
use super::{check, exercise_changed};

fn access(kind: u8, place: u8, data: &[u8]) -> [u8; 8] {
    let mut access = [kind, place, u8::try_from(data.len() - 1).unwrap(), 0, 0, 0, 0, 0];
    access[4..4 + data.len()].copy_from_slice(data);
    access
}

fn port(kind: u8, port: u16, data: &[u8]) -> [u8; 8] {
    let place = PORTS.iter().position(|known| *known == port).unwrap();
    access(kind, u8::try_from(place).unwrap(), data)
}

fn with(accesses: &[[u8; 8]], memory: &[u8]) -> Vec<u8> {
    [
        &[u8::try_from(accesses.len()).unwrap()],
        &accesses.concat()[..],
        memory,
    ]
    .concat()
}

fn guests() -> Vec<(&'static str, Vec<u8>)> {
    let (write, read) = (|at, data: &[u8]| port(0, at, data), |at| port(1, at, &[0]));
    // A DMA request that writes the settings behind it: 100 by 70 pixels at 1 MiB.
    let words = [
        0x0020_0018,
        28,
        0,
        16,
        0,
        1 << 20,
        u32::from_le_bytes(*b"XR24"),
        0,
        100,
        70,
        400,
    ];
    let mut text_mode = vec![0; 0x44a];
    text_mode[0x449] = 3;
    let clock = [(0x0b, 0xf2), (0x09, 0x31), (0x0b, 0x72), (0x0a, 0x2f)];
    let clock = clock.map(|(index, byte)| [write(0x70, &[index]), write(0x71, &[byte]), read(0x71)]);
    let keyboard = [
        write(0x64, &[0x60]),
        write(0x60, &[1]),
        access(3, 0, &[0xc6]),
        write(0x60, &[0xf0]),
        read(0x60),
    ];
    let flash = [0x20, 0xd0, 0x10, 7, 0x70].map(|byte| access(2, 191, &[byte]));
    vec![
        ("clock", with(&clock.concat(), &[])),
        (
            "directory",
            with(
                &[write(0x510, &[0x19, 0]), port(1, 0x511, &[0; 4]), read(0x608)],
                &[],
            ),
        ),
        ("empty", Vec::new()),
        ("flash", with(&flash, &[])),
        (
            "framebuffer",
            with(&[write(0x518, &[0; 4])], &words.map(u32::to_be_bytes).concat()),
        ),
        ("keyboard", with(&keyboard, &[])),
        ("text", with(&[write(0x3d4, &[0x0c, 0xff])], &text_mode)),
    ]
}

#[test]
fn the_corpus_of_the_chipset_is_replayed() {
    check("chipset", &guests(), chipset);
}

proptest! {
    #[test]
    fn a_mutated_guest_breaks_nothing(
        pick in any::<prop::sample::Index>(),
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..12),
    ) {
        exercise_changed(&guests(), chipset, pick, changes);
    }
}
