//! What a VMM knows of its host's identity for the length of a migration is gone from its memory afterwards, where a guest may look that has broken out.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use drover_capabilities::{Capability, require};
use drover_proto::v1::VmmState;
use memchr::memmem;

use crate::common::{World, flat_out, has_seconds, incoming, slow_link};
use crate::inside::{Caged, hand_host_way};
use crate::running::watch;

/// Bytes of a P-256 key's number, and what stands before it in its file (RFC 5915, 3).
const NUMBER_BYTES: usize = 32;
const BEFORE_NUMBER: [u8; 5] = [2, 1, 1, 4, 32];
/// Read at a time.
const PIECE: usize = 1 << 20;

fn base64(text: &str) -> Vec<u8> {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let digits = text
        .bytes()
        .filter_map(|byte| DIGITS.iter().position(|digit| *digit == byte));
    let (mut bytes, mut bits, mut held) = (Vec::new(), 0_usize, 0);
    for digit in digits {
        (bits, held) = ((bits << 6 | digit) & 0xfff_ffff, held + 6);
        if held >= 8 {
            held -= 8;
            bytes.push(u8::try_from(bits >> held & 0xff).unwrap());
        }
    }
    bytes
}

/// The order of the curve P-256, its lowest digits first.
const ORDER: [u64; 4] = [
    0xf3b9_cac2_fc63_2551,
    0xbce6_faad_a717_9e84,
    0xffff_ffff_ffff_ffff,
    0xffff_ffff_0000_0000,
];

/// The number as the library that signs with it holds it: times 2^256, by the order of the curve, lowest digits first.
fn as_held(number: &[u8]) -> Vec<u8> {
    let mut held = [0_u64; 4];
    for (digit, bytes) in held.iter_mut().zip(number.rchunks(8)) {
        *digit = u64::from_be_bytes(bytes.try_into().unwrap());
    }
    for _ in 0..256 {
        let mut carry = 0;
        for digit in &mut held {
            (*digit, carry) = (*digit << 1 | carry, *digit >> 63);
        }
        let (mut less, mut borrow) = ([0; 4], false);
        for (at, digit) in held.iter().enumerate() {
            let (once, first) = digit.overflowing_sub(ORDER[at]);
            let (twice, second) = once.overflowing_sub(borrow.into());
            (less[at], borrow) = (twice, first || second);
        }
        if carry == 1 || !borrow {
            held = less;
        }
    }
    held.iter().flat_map(|digit| digit.to_le_bytes()).collect()
}

/// The key's number in both forms, and a line of its file.
fn secrets(key: &str) -> Vec<Vec<u8>> {
    let line = key.lines().nth(1).unwrap().as_bytes().to_vec();
    let body: String = key.lines().filter(|line| !line.starts_with('-')).collect();
    let der = base64(&body);
    let at = der
        .windows(BEFORE_NUMBER.len())
        .position(|window| window == BEFORE_NUMBER);
    let at = at.unwrap() + BEFORE_NUMBER.len();
    let number = der[at..at + NUMBER_BYTES].to_vec();
    vec![as_held(&number), number, line]
}

/// How often each of them stands in the process's memory, but for the guest's.
fn found(process: u32, secrets: &[Vec<u8>]) -> Vec<usize> {
    let memory = File::open(format!("/proc/{process}/mem")).unwrap();
    let maps = fs::read_to_string(format!("/proc/{process}/maps")).unwrap();
    let mut found = vec![0; secrets.len()];
    let own = maps
        .lines()
        .filter(|line| line.contains(" rw") && !line.contains("memfd:"));
    for line in own {
        let (from, to) = line.split(' ').next().unwrap().split_once('-').unwrap();
        let [from, to] = [from, to].map(|address| u64::from_str_radix(address, 16).unwrap());
        // One piece reaches into the next, so that nothing is missed between them.
        for at in (from..to).step_by(PIECE) {
            let length = usize::try_from(to - at).unwrap().min(PIECE + NUMBER_BYTES * 2);
            let mut piece = vec![0; length];
            if memory.read_exact_at(&mut piece, at).is_err() {
                continue;
            }
            for (secret, found) in secrets.iter().zip(&mut found) {
                *found += memmem::find_iter(&piece, secret).count();
            }
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_migration_that_was_aborted_the_hosts_key_is_nowhere_in_the_vmms_memory() {
    // Only root can read the memory of a process in a sandbox.
    if !require(&[Capability::Kvm, Capability::Root]) {
        return;
    }
    let world = World::new();
    let mut source = Caged::start(&world, "host1", 1, flat_out).await;
    source.grant().await;
    source.console("lines", has_seconds(1)).await;
    let mut target = Caged::start(&world, "host2", 2, |config| {
        flat_out(config);
        incoming(config, "host1");
    })
    .await;
    let info = watch(&mut target.vmm, "address", |info| !info.listen_addr.is_empty()).await;
    hand_host_way(&world, &source.folder, "m1");
    source.send("m1", info.listen_addr, slow_link(0)).await;
    let sends = |info: &drover_proto::v1::VmmInfo| {
        let progress = info
            .migration
            .as_ref()
            .and_then(|migration| migration.progress.as_ref());
        progress.is_some_and(|progress| progress.bytes_sent > 0)
    };
    watch(&mut source.vmm, "pages on their way", sends).await;
    drop(target);
    let failed = |info: &drover_proto::v1::VmmInfo| {
        info.migration
            .as_ref()
            .is_some_and(|migration| migration.failure.is_some())
    };
    watch(&mut source.vmm, "failure", failed).await;
    source.outcome("m1", false).await;
    source.state(VmmState::Running).await;
    source.more_seconds().await;
    let key = fs::read_to_string(world.path().join("host1.key")).unwrap();
    // And something that is there, or nothing was looked at.
    let known = source.folder.to_str().unwrap().as_bytes().to_vec();
    let wanted = [secrets(&key), vec![known]].concat();
    let found = found(source.process.child.id(), &wanted);
    assert!(found[3] > 0, "the VMM's memory was not read");
    assert_eq!(found[..3], [0, 0, 0]);
}
