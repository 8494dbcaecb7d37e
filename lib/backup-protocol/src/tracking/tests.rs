use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

const BLOCK: u64 = 64 << 10;
const TIB: u64 = 1 << 40;

fn at(store: &str, base: &str, instant: &str) -> BackupInstant {
    BackupInstant {
        store: store.into(),
        base: base.into(),
        instant: instant.into(),
        slot: 1,
    }
}

/// A disk that was backed up at the instant "a", and whose block 2 has changed since.
fn tracked(disk_bytes: u64) -> Tracking {
    let mut tracking = Tracking::default();
    tracking
        .begin_instant(&at("far", "", "a"), disk_bytes)
        .unwrap_err();
    tracking.mark(2 * BLOCK, 1);
    tracking
}

fn record() -> Record {
    Record {
        token: (3, 4),
        stamp: b"noon".to_vec(),
        tracking: tracked(100 * BLOCK),
    }
}

fn blocks_of(changed: &ChangedBlocks) -> BTreeSet<u64> {
    changed.runs().flatten().collect()
}

fn reason(mut tracking: Tracking, disk_bytes: u64) -> String {
    tracking
        .begin_instant(&at("far", "a", "b"), disk_bytes)
        .unwrap_err()
}

#[test]
fn a_set_is_valid_only_for_its_store_instant_and_slot() {
    let other_slot = BackupInstant {
        slot: 2,
        ..at("far", "a", "b")
    };
    for other in [
        at("near", "a", "b"),
        at("far", "x", "b"),
        at("far", "", "b"),
        other_slot,
    ] {
        tracked(TIB).begin_instant(&other, TIB).unwrap_err();
    }
    let changed = tracked(TIB).begin_instant(&at("far", "a", "b"), TIB).unwrap();
    assert_eq!(blocks_of(&changed), BTreeSet::from([2]));
}

#[test]
fn a_smaller_disk_or_another_block_size_drops_the_sets() {
    assert!(reason(tracked(TIB), TIB + 512).contains("larger blocks"));
    assert!(reason(tracked(TIB), TIB - 512).contains("smaller"));
}

#[test]
fn the_store_with_the_oldest_backup_is_dropped() {
    let mut tracking = tracked(100 * BLOCK);
    for store in 0..STORES_MAX {
        let first = at(&store.to_string(), "", "a");
        tracking.begin_instant(&first, 100 * BLOCK).unwrap_err();
    }
    tracking.begin_instant(&at("0", "a", "b"), 100 * BLOCK).unwrap();
    assert!(reason(tracking, 100 * BLOCK).contains("at most 4 stores"));
}

#[test]
fn the_reason_of_a_loss_outlasts_a_failed_backup() {
    let mut tracking = Tracking::lost("the VM crashed");
    tracking
        .begin_instant(&at("far", "a", "failed"), BLOCK)
        .unwrap_err();
    assert_eq!(reason(tracking, BLOCK), "the VM crashed");
}

#[test]
fn a_record_is_valid_only_for_its_token_and_stamp() {
    let validated = |token, stamp: &[u8]| Record::validate(&record().encode(), token, stamp.to_vec());
    assert_eq!(validated((3, 4), b"noon"), record());
    for token in [(3, 5), (4, 4), (0, 0)] {
        assert!(reason(validated(token, b"noon").tracking, 100 * BLOCK).contains("crashed"));
    }
    assert!(reason(validated((3, 4), b"night").tracking, 100 * BLOCK).contains("outside"));
}

#[test]
fn a_damaged_or_incomplete_record_is_rejected() {
    let bytes = record().encode();
    for index in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[index] ^= 1;
        assert_eq!(Record::decode(&damaged), None);
        assert_eq!(Record::decode(&bytes[..index]), None);
    }
}

#[test]
fn a_list_is_read_up_to_its_first_incomplete_record() {
    let mut list = Vec::new();
    record().append_to(&mut list, "/a");
    record().append_to(&mut list, "/b");
    assert_eq!(Record::read_list(&list[..]).count(), 2);
    let read: Vec<_> = Record::read_list(&list[..list.len() - 1]).collect();
    assert_eq!(read, [("/a".to_owned(), record())]);
}

#[derive(Clone, Debug)]
enum Step {
    Write {
        offset: u64,
        len: u64,
    },
    Grow {
        bytes: u64,
    },
    /// A backup that fails is not the next one's base.
    Backup {
        store: u8,
        succeeds: bool,
    },
    Restart,
    Migrate,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..200 * BLOCK, prop_oneof![0..2 * BLOCK, 0..130 * BLOCK])
            .prop_map(|(offset, len)| Step::Write { offset, len }),
        1 => (1..20 * BLOCK).prop_map(|bytes| Step::Grow { bytes }),
        3 => (0..STORES_MAX as u8, any::<bool>()).prop_map(|(store, succeeds)| Step::Backup { store, succeeds }),
        1 => Just(Step::Restart),
        1 => Just(Step::Migrate),
    ]
}

/// For each store, the instant of its last backup and the blocks that were touched since.
type Model = BTreeMap<u8, (String, BTreeSet<u64>)>;

fn touch(model: &mut Model, start: u64, end: u64) {
    for (_, touched) in model.values_mut().filter(|_| start < end) {
        touched.extend(start / BLOCK..=(end - 1) / BLOCK);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_backup_gets_exactly_the_blocks_touched_since_its_base(steps in prop::collection::vec(step(), 1..40)) {
        let (mut tracking, mut model, mut size) = (Tracking::default(), Model::new(), 128 * BLOCK);
        for (number, step) in steps.into_iter().enumerate() {
            match step {
                Step::Write { offset, len } => {
                    tracking.mark(offset, len);
                    touch(&mut model, offset, size.min(offset + len));
                }
                Step::Grow { bytes } => {
                    touch(&mut model, size, size + bytes);
                    size += bytes;
                }
                Step::Backup { store, succeeds } => {
                    let base = model.get(&store).map(|(base, _)| base.clone()).unwrap_or_default();
                    let instant = at(&store.to_string(), &base, &number.to_string());
                    let changed = tracking.begin_instant(&instant, size).ok();
                    prop_assert_eq!(changed.as_ref().map(blocks_of), model.get(&store).map(|(_, touched)| touched.clone()));
                    if succeeds {
                        model.insert(store, (instant.instant, BTreeSet::new()));
                    }
                }
                Step::Restart => {
                    let stored = Record { tracking, ..record() }.encode();
                    tracking = Record::validate(&stored, record().token, record().stamp).tracking;
                }
                Step::Migrate => {
                    let update = Update::Whole(tracking.clone());
                    prop_assert_eq!(Update::decode(&update.encode(7)), Some((7, update)));
                }
            }
        }
    }

    #[test]
    fn runs_are_the_members_in_order_and_do_not_touch(
        blocks in prop::collection::btree_set(0..200_u64, 0..200),
        disk_blocks in 1..=192_u64,
    ) {
        let mut changed = ChangedBlocks::new(disk_blocks * BLOCK - 512);
        blocks.iter().for_each(|block| changed.mark(block * BLOCK, 1));
        let inside: BTreeSet<u64> = blocks.range(..disk_blocks).copied().collect();
        prop_assert_eq!(&blocks_of(&changed), &inside);
        prop_assert_eq!(changed.count(), inside.len() as u64);
        prop_assert!((0..200).all(|block| changed.contains(block) == inside.contains(&block)));
        let runs: Vec<_> = changed.runs().collect();
        prop_assert!(runs.windows(2).all(|pair| pair[0].end < pair[1].start));
    }

    #[test]
    fn a_damaged_update_yields_no_block_outside_the_disk(index: prop::sample::Index, byte: u8) {
        let mut bytes = Update::Whole(tracked(100 * BLOCK)).encode(1);
        let index = index.index(bytes.len());
        bytes[index] = byte;
        if let Some((_, Update::Whole(tracking))) = Update::decode(&bytes) {
            for set in tracking.sets {
                let block = set.changed.block_bytes();
                let mut words = set.changed.words();
                let last_of = |(index, bits): (usize, u64)| index as u64 * WORD_BLOCKS + u64::from(bits.ilog2());
                prop_assert!(words.all(|word| last_of(word) * block < tracking.disk_bytes));
            }
        }
    }
}
