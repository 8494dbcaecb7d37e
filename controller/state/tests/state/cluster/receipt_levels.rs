//! The fields of a receipt that may be proposed below feature level 3.
//!
//! The fields are found by decoding every field number, so a new one is tested without a change here.

use drover_proto::levels::Leveled;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{FinishMigration, Receipt};
use drover_state::levels::{FEATURE_LEVEL, level_of};
use prost::Message;

/// The nested messages of a receipt at level 2, as (field number in the receipt, highest nested field number).
const LEVEL_2_PARTS: [(usize, usize); 4] = [(4, 7), (11, 5), (13, 2), (20, 5)];
const FIELD_NUMBER_MAX: usize = 999;
/// Protobuf's wire type of strings and messages.
const DELIMITED: usize = 2;

/// An encoded field. `value` is a number, or the length of `content`.
fn field(number: usize, wire_type: usize, value: usize, content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for varint in [(number << 3) | wire_type, value] {
        prost::encode_length_delimiter(varint, &mut bytes).unwrap();
    }
    bytes.extend(content);
    bytes
}

/// Receipts with only field `number` set, at the top level or in the nested message `part`. Empty if it is unknown.
fn receipts_with(part: Option<usize>, number: usize) -> Vec<Receipt> {
    let decode = |bytes: Vec<u8>| {
        let bytes = match part {
            Some(part) => field(part, DELIMITED, bytes.len(), &bytes),
            None => bytes,
        };
        Receipt::decode(bytes.as_slice()).ok()
    };
    let unset = decode(Vec::new()).unwrap();
    // Try each kind of value: varint, fixed64, fixed32, message and string.
    let values = [
        field(number, 0, 1, &[]),
        field(number, 1, 1, &[1; 7]),
        field(number, 5, 1, &[1; 3]),
        field(number, DELIMITED, 0, &[]),
        field(number, DELIMITED, 1, b"x"),
    ];
    let receipts = values.into_iter().filter_map(decode);
    receipts.filter(|receipt| *receipt != unset).collect()
}

fn stripped(receipt: &Receipt, level: u32) -> Receipt {
    let mut receipt = receipt.clone();
    receipt.strip_to(level);
    receipt
}

fn level_needed(receipt: &Receipt) -> u32 {
    level_of(&Kind::FinishMigration(FinishMigration {
        id: "m1".to_owned(),
        receipt: Some(receipt.clone()),
    }))
}

#[test]
fn newer_receipt_fields_are_stripped_at_feature_level_2() {
    let mut new_fields = Vec::new();
    for number in 1..=FIELD_NUMBER_MAX {
        let own = (None, matches!(number, 1..=13 | 20));
        let parts = LEVEL_2_PARTS.map(|(part, last)| (Some(part), number <= last));
        for (part, is_old) in parts.into_iter().chain([own]) {
            for receipt in receipts_with(part, number) {
                let proposed = stripped(&receipt, 2);
                assert_eq!(proposed == receipt, is_old, "{receipt:?}");
                assert!(level_needed(&proposed) <= 2, "{proposed:?}");
                assert_eq!(level_needed(&receipt) < 3, is_old, "{receipt:?}");
                assert_eq!(stripped(&receipt, FEATURE_LEVEL), receipt);
                new_fields.extend((!is_old).then_some((part, number)));
            }
        }
    }
    let (commit_parts, round_trip) = ((Some(4), 8), (None, 14));
    assert!(new_fields.contains(&commit_parts) && new_fields.contains(&round_trip));
}
