//! Tests random sequences of changes and backups of a sparse disk against an in-memory model.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use drover_backup::testing;
use drover_backup_protocol::stream::{Extent, Frame, StreamReader};
use drover_capabilities::{Capability, require};
use drover_proto::v1::VmBackup;
use drover_proto::v1::worker_request::Work;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::common::{BLOCK, Fixture, data};

/// Maps the index of each non-zero block to its fill byte.
type Model = BTreeMap<usize, u8>;

/// Blocks at the edges of segments and groups.
fn edge() -> impl Strategy<Value = usize> {
    (
        0..3usize,
        prop::sample::select(&[0, 256, 512, 65_280][..]),
        0..4usize,
    )
        .prop_map(|(group, segment, block)| (group * 65_536 + segment + block).saturating_sub(2))
}

#[derive(Clone, Debug)]
struct Step {
    blocks: usize,
    discarded: (usize, usize),
    written: Model,
    extent: Extent,
    /// Whether the backup is preceded by a failed attempt that writes checkpoints.
    fails_first: bool,
}

fn step() -> impl Strategy<Value = Step> {
    let extents = prop::sample::select(&[Extent::Changes, Extent::Changes, Extent::Whole, Extent::Audit][..]);
    let written = prop::collection::btree_map(edge(), 0..4u8, 0..12);
    (edge(), (edge(), edge()), written, extents, any::<bool>()).prop_map(
        |(blocks, discarded, written, extent, fails_first)| Step {
            blocks,
            discarded,
            written,
            extent,
            fails_first,
        },
    )
}

/// Applies `step` to `model`, and returns the matching disk stream.
fn apply(step: &Step, model: &mut Model, blocks: usize, extent: Extent) -> Vec<u8> {
    let discarded = step.discarded.0..step.discarded.1.min(blocks);
    let mut written = step.written.clone();
    written.retain(|block, _| *block < blocks && !discarded.contains(block));
    model.extend(&written);
    model.retain(|block, byte| *byte != 0 && !discarded.contains(block));

    let contents = [0, 1, 2, 3].map(|byte| vec![byte; BLOCK]);
    let unmarked = model.iter().filter(|_| extent != Extent::Changes);
    let mut pieces = BTreeMap::new();
    for (block, byte) in unmarked.chain(&written) {
        pieces.insert(
            *block,
            data(
                block * BLOCK,
                &contents[usize::from(*byte)],
                written.contains_key(block),
            ),
        );
    }
    if !discarded.is_empty() {
        let (offset, length) = ((discarded.start * BLOCK) as u64, (discarded.len() * BLOCK) as u64);
        pieces.insert(
            discarded.start,
            Frame::Zeros {
                offset,
                length,
                marked: true,
            },
        );
    }
    testing::stream((blocks * BLOCK) as u64, extent, pieces.into_values())
}

fn restored(fixture: &Fixture, backup: &VmBackup) -> Model {
    let work = Work::Restore(fixture.vm.restore_work(backup));
    let output = fixture.vm.run(work, io::empty()).unwrap().output;
    let (mut stream, mut model) = (StreamReader::new(&output[..]), Model::new());
    loop {
        match stream.next_frame().unwrap() {
            Frame::Data { offset, data, .. } => {
                model.extend((offset as usize / BLOCK..).zip(data.iter().copied().step_by(BLOCK)))
            }
            Frame::End(_) => return model,
            _ => {}
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 16, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn each_backup_of_a_growing_disk_restores_its_content(steps in prop::collection::vec(step(), 2..7)) {
        if !require(&[Capability::Restic]) {
            return Ok(());
        }
        let mut fixture = Fixture::new();
        let (mut model, mut blocks, mut taken) = (Model::new(), 0, Vec::new());
        for step in &steps {
            blocks = step.blocks.max(blocks);
            let extent = if taken.is_empty() { Extent::Whole } else { step.extent };
            let stream = apply(step, &mut model, blocks, extent);
            if step.fails_first {
                fixture.vm.timing.checkpoint = Duration::ZERO;
                fixture.take(&stream[..stream.len() * 2 / 3]).unwrap_err();
            }
            fixture.vm.timing.checkpoint = Duration::MAX;
            let backup = fixture.take(&stream[..]).unwrap().backup();
            prop_assert_eq!((backup.generation, backup.disks[0].untracked_blocks), (1, 0));
            taken.push((backup, model.clone()));
        }
        fixture.run_restic(&format!("forget {} --prune --max-unused 0", taken.remove(0).0.id));
        fixture.run_restic("check --read-data");
        for (backup, model) in taken {
            prop_assert_eq!(restored(&fixture, &backup), model);
        }
    }
}
