//! What a fuzz target does with its bytes; the corpus test of the main workspace does the same.

use drover_vmm::block::nbd::handshake::{Handshake, Step};
use drover_vmm::block::nbd::pending::{PendingRequests, Replies};
use drover_vmm::boot::disk::words::Variables;
use drover_vmm::boot::disk::{self, entries};
use drover_vmm::boot::{HIGH_START, image};
use drover_vmm::save;

/// The guest that kernels are placed in, bytes.
const LOW_END: u64 = 64 << 20;

/// Whatever decodes must encode, and decode to the same.
#[allow(dead_code, reason = "each target uses one")]
pub fn save(bytes: &[u8]) {
    if let Ok(saved) = save::decode(bytes) {
        let again = save::encode(&saved);
        let back =
            save::decode(&again).unwrap_or_else(|fault| panic!("an encoded state is refused: {fault}"));
        assert_eq!(save::encode(&back), again, "a state changes by being encoded");
    }
}

/// Whatever is taken for a kernel must lie within the guest.
#[allow(dead_code, reason = "each target uses one")]
pub fn kernel(bytes: &[u8]) {
    if let Ok(parts) = image::parse(bytes).and_then(|kernel| kernel.parts(LOW_END)) {
        for part in parts {
            assert!(
                part.gpa >= HIGH_START && part.end <= LOW_END,
                "a part outside the guest"
            );
            assert!(
                part.gpa + part.bytes.len() as u64 <= part.end,
                "bytes beyond their part"
            );
        }
    }
}

/// Whatever is on a disk, the search for what to boot ends.
#[allow(dead_code, reason = "each target uses one")]
pub fn disk(bytes: &[u8]) {
    if let Ok(found) = disk::find(&bytes, "fuzzed") {
        assert!(!found.name.is_empty(), "a kernel without a name");
    }
}

/// What an NBD server says from its greeting on: it is refused or understood, and has nobody keep more than was asked for.
#[allow(dead_code, reason = "each target uses one")]
pub fn nbd(mut bytes: &[u8]) {
    const READS: [u32; 3] = [0, 512, 4096];
    let mut handshake = Handshake::new("disk");
    loop {
        let Some((now, rest)) = bytes.split_at_checked(handshake.needs()) else {
            return;
        };
        bytes = rest;
        match handshake.advance(now) {
            Ok(Step::Done(terms)) => {
                assert!(terms.payload_max >= 512, "requests without a sector");
                break;
            }
            Ok(_) => {}
            Err(why) => return assert!(!why.is_empty(), "a refusal without a reason"),
        }
    }
    let (mut calls, mut replies) = (PendingRequests::default(), Replies::default());
    let asked = READS.map(|reads| (calls.begin(reads), reads));
    while !bytes.is_empty() {
        let room = replies.buffer();
        assert!((1..=4096).contains(&room.len()), "room for {} bytes", room.len());
        let (now, rest) = bytes.split_at(room.len().min(bytes.len()));
        room[..now.len()].copy_from_slice(now);
        bytes = rest;
        if replies.received(now.len(), &mut calls).is_err() {
            return;
        }
    }
    for (cookie, reads) in asked {
        if let Some(Ok(data)) = calls.take(cookie) {
            assert_eq!(data.len(), reads as usize, "another request's data");
        }
    }
}

/// A boot loader's configuration, as GRUB's menu, its environment block and an entry of its own.
#[allow(dead_code, reason = "each target uses one")]
pub fn menu(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let mut variables = Variables::of_block(&text);
    for entry in [
        entries::chosen(&text, &mut variables),
        entries::specified(&text, &variables),
    ] {
        assert!(
            entry.is_none_or(|entry| !entry.kernel.is_empty()),
            "an entry without a kernel"
        );
    }
}
