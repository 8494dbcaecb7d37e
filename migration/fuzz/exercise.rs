//! Shared by the fuzzer and the corpus test. Decodes an input twice, unchanged and with repaired checksums and sequence
//! numbers (which no fuzzer would guess), and feeds the frames to both state machines. Nothing may panic, memory must
//! stay within its bounds, and every decoded message must survive being encoded again.

use std::time::Duration;

use drover_migration::codec::{self, Frame, HEADER_BYTES, Hello};
use drover_migration::convergence::{Costs, Intent};
use drover_migration::encode::compress::Decompressor;
use drover_migration::encode::delta;
use drover_migration::handshake::{Expected, TOKEN_BYTES, VERSIONS, feature, regions};
use drover_migration::source;
use drover_migration::target;
use drover_migration::vm::{PAGE_SIZE, PageSet, Region};

/// Guest size that both state machines are configured with, in pages.
pub const PAGES: u64 = 64;

/// Feeds `bytes` to the codec and both state machines. Returns whether the unchanged input made the target send Ready.
pub fn exercise(bytes: &[u8]) -> bool {
    read(&repaired(bytes));
    read(bytes)
}

/// The memory layout in the `Hello` messages of the corpus.
pub fn layout() -> Vec<Region> {
    vec![Region {
        gpa: 0,
        len: PAGES * PAGE_SIZE as u64,
    }]
}

/// The hello that the target below expects.
pub fn hello() -> Hello {
    Hello {
        version_min: *VERSIONS.start(),
        version_max: *VERSIONS.end(),
        migration: "m1".into(),
        vm: "vm1".into(),
        from_host: "host1".into(),
        source_epoch: 1,
        target_epoch: 2,
        page_size: 4096,
        regions: regions(&layout()),
        device_model: 1,
        cpu_profile: "baseline".into(),
        cpu_vendor: String::new(),
        streams: 0,
        plaintext: false,
        features: feature::ALL,
        local: false,
    }
}

fn read(mut bytes: &[u8]) -> bool {
    let mut target = new_target();
    let mut source = new_source();
    for sequence in 0.. {
        let Ok((frame, rest)) = codec::decode(bytes, sequence) else {
            return false;
        };
        let length = bytes.len() - rest.len();
        let now = Duration::from_millis(sequence);
        tell_source(&mut source, now, &frame);
        if let Frame::Message(message) = &frame {
            let mut again = Vec::new();
            codec::encode(message, sequence, &mut again).expect("what was read can be written");
            let (back, _) = codec::decode(&again, sequence).expect("what was written can be read");
            assert_eq!(back, frame);
        }
        decompress_extents(&frame, rest);
        let mut ended = false;
        let mut restore = false;
        for action in target.handle(now, target::Event::Received(frame, length)) {
            match action {
                target::Action::Write { runs, data } => {
                    assert!(runs.end() <= PAGES && data.len() as u64 == runs.pages() * PAGE_SIZE as u64);
                }
                target::Action::Decompress(packed) => {
                    let mut content = vec![0; packed.content_bytes()];
                    assert!(packed.runs.end() <= PAGES && content.len() <= codec::BATCH_PAGES * PAGE_SIZE);
                    let _ = Decompressor::default().decompress(packed.method, packed.data, &mut content);
                }
                target::Action::ApplyDeltas(deltas) => {
                    assert!(deltas.runs.end() <= PAGES);
                    assert_eq!(deltas.iter().count() as u64, deltas.runs.pages());
                    for (_, delta, crc) in deltas.iter() {
                        let _ = delta::patch(&mut [0; PAGE_SIZE], delta, crc);
                    }
                }
                target::Action::Zero { runs } => assert!(runs.end() <= PAGES),
                target::Action::Restore(_) => restore = true,
                target::Action::End(result) => {
                    assert!(result.is_err(), "no Ready before the VM is restored");
                    ended = true;
                }
                _ => {}
            }
        }
        if restore {
            let actions = target.handle(now, target::Event::Restored);
            assert!(matches!(actions.last(), Some(target::Action::End(Ok(_)))));
            return true;
        }
        if ended {
            return false;
        }
        bytes = rest;
    }
    false
}

/// Treats `data` as that of each compressed disk extent in `frame`.
fn decompress_extents(frame: &Frame<'_>, data: &[u8]) {
    let Frame::Message(codec::Message::Disk(codec::DiskMessage {
        body: Some(codec::DiskBody::Extents(batch)),
    })) = frame
    else {
        return;
    };
    for extent in &batch.extents {
        if let Ok(Some((method, length))) = extent.packing() {
            assert!(length > 0 && (length as u64) < extent.len && !extent.zero);
            let mut content = vec![0; usize::try_from(extent.len.min(1 << 16)).expect("it is small")];
            let _ = Decompressor::default().decompress(method, &data[..length.min(data.len())], &mut content);
        }
    }
}

/// Feeds `frame` to the source as if the target had sent it. All other actions of the source succeed immediately.
fn tell_source(source: &mut source::SourceProtocol, now: Duration, frame: &Frame<'_>) {
    let Frame::Message(message) = frame else { return };
    let mut event = source::Event::Received(message.clone());
    loop {
        let actions = source.handle(now, event);
        event = match actions.last() {
            Some(source::Action::StartLog) => source::Event::LogStarted,
            Some(source::Action::SendBatch { runs, .. }) => source::Event::BatchSent(source::Sent {
                pages: runs.iter().map(|run| run.count).sum(),
                ..source::Sent::default()
            }),
            Some(source::Action::FetchDirty) => source::Event::DirtyFetched(PageSet::empty(PAGES)),
            Some(source::Action::Pause) => source::Event::Paused {
                took: Duration::ZERO,
                flush: Duration::ZERO,
            },
            Some(source::Action::Save) => source::Event::Saved {
                state: b"state".to_vec(),
                took: Duration::ZERO,
            },
            _ => return,
        };
    }
}

fn new_source() -> source::SourceProtocol {
    let mut source = source::SourceProtocol::new(source::Config {
        hello: hello(),
        total_pages: PAGES,
        intent: Intent::default(),
        costs: Costs::NONE,
        tracker: "bitmap".into(),
        skip_final_pass: false,
        drop_deferred: false,
    });
    let greeting = source.handle(Duration::ZERO, source::Event::Connected);
    assert_eq!(greeting.last(), Some(&source::Action::Receive));
    source
}

fn new_target() -> target::TargetProtocol {
    target::TargetProtocol::new(Expected {
        versions: VERSIONS,
        migration: "m1".into(),
        vm: "vm1".into(),
        from_host: "host1".into(),
        epoch: 2,
        layout: layout(),
        device_model: 1,
        cpu_profile: "baseline".into(),
        cpu_vendor: String::new(),
        plaintext: false,
        local: false,
        token: [7; TOKEN_BYTES],
        post_copy: Err(drover_migration::post_copy::unavailable()),
    })
    .expect("the layout is sound")
}

/// Returns the frames with correct magic, envelope, sequence number and checksum. Trailing bytes are kept.
fn repaired(bytes: &[u8]) -> Vec<u8> {
    let mut out = bytes.to_vec();
    let mut at = 0;
    let mut sequence = 0_u64;
    while let Some(header) = out.get_mut(at..at + HEADER_BYTES) {
        header[..4].copy_from_slice(&codec::MAGIC);
        header[4] = codec::ENVELOPE;
        header[6..8].fill(0);
        header[8..16].copy_from_slice(&sequence.to_le_bytes());
        let announced = u32::from_le_bytes(header[16..20].try_into().expect("four bytes")) as usize;
        let left = out.len() - at - HEADER_BYTES;
        let length = announced.min(left);
        let written = u32::try_from(length).expect("inputs are small");
        out[at + 16..at + 20].copy_from_slice(&written.to_le_bytes());
        let mut crc = crc32fast::Hasher::new();
        crc.update(&out[at..at + 20]);
        crc.update(&out[at + HEADER_BYTES..at + HEADER_BYTES + length]);
        out[at + 20..at + 24].copy_from_slice(&crc.finalize().to_le_bytes());
        at += HEADER_BYTES + length;
        sequence += 1;
    }
    out
}
