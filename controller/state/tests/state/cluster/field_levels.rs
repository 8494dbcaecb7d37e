//! Tests that a command's feature level is derived from the feature levels of its fields.

use drover_interfaces::{Sample, samples};
use drover_proto::levels::level_of_fields;
use drover_proto::v1::Command;
use drover_proto::v1::command::Kind;
use drover_state::levels::{FEATURE_LEVEL, level_of};
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use prost::Message;

fn command_samples() -> impl Iterator<Item = &'static Sample> {
    samples()
        .iter()
        .filter(|sample| sample.root == "Command" && sample.path.contains('.'))
}

/// Merges `samples` into one command by concatenating their protobuf encodings.
fn merged(samples: &[&Sample]) -> Kind {
    let bytes = Vec::from_iter(samples.iter().flat_map(|sample| sample.bytes.iter().copied()));
    Command::decode(&bytes[..]).unwrap().kind.unwrap()
}

/// Generates commands that set several feature-gated fields, each with the list of these fields.
fn commands() -> impl Strategy<Value = (Kind, Vec<&'static Sample>)> {
    let kind_of = |sample: &Sample| sample.path.split('.').next();
    // Skip `note_action`, because its oneof alternatives would overwrite each other when merged.
    let mergeable = command_samples().filter(|sample| kind_of(sample) != Some("note_action"));
    select(Vec::from_iter(mergeable))
        .prop_flat_map(move |first| {
            let all = Vec::from_iter(command_samples().filter(|other| kind_of(other) == kind_of(first)));
            let count = 1..=all.len().min(6);
            subsequence(all, count)
        })
        .prop_map(|mut chosen| {
            // Keep one sample per field, because a second value would overwrite the first.
            chosen.dedup_by_key(|sample| sample.path);
            (merged(&chosen), chosen)
        })
}

#[test]
fn command_fields_are_stripped_below_their_feature_level() {
    assert!(command_samples().any(|sample| sample.path == "remove_host.keep_record"));
    for sample in command_samples() {
        let (original, Sample { path, level, .. }) = (merged(&[sample]), sample);
        assert!((*level..=FEATURE_LEVEL).contains(&level_of(&original)), "{path}");
        let mut kind = original.clone();
        kind.fields_mut().strip_to(*level);
        assert_eq!(kind, original, "{path}");
        kind.fields_mut().strip_to(level - 1);
        assert!(
            kind != original && level_of_fields(kind.fields()) < *level,
            "{path}"
        );
    }
}

/// A controller stops at an entry whose length differs from that of its own encoding.
#[test]
fn a_declared_level_does_not_change_a_fields_encoding() {
    for sample in command_samples() {
        let command = Command::decode(sample.bytes).unwrap();
        assert_eq!(command.encode_to_vec(), sample.bytes, "{}", sample.path);
    }
}

proptest! {
    #[test]
    fn command_feature_level_is_the_highest_level_of_its_fields((mut kind, fields) in commands(), level in 0..FEATURE_LEVEL) {
        prop_assert_eq!(Some(level_of_fields(kind.fields())), fields.iter().map(|field| field.level).max());
        kind.fields_mut().strip_to(level);
        prop_assert!(level_of_fields(kind.fields()) <= level);
    }
}
