//! Cleans up the UUIDs and serial numbers that firmware reports, so that they can be compared.
//!
//! `apply` depends on these rules, so a change, such as a further placeholder, needs a feature level.

use drover_proto::v1::HardwareId;

/// A machine has serial numbers for its system and its mainboard, and each may have two parts.
const SERIALS_MAX: usize = 4;
/// Shorter values are placeholders such as "N/A". SMBIOS 2.6 limits strings to 64 bytes.
const SERIAL_BYTES: std::ops::RangeInclusive<usize> = 4..=64;
/// UUIDs that many mainboards are shipped with.
const PLACEHOLDER_UUIDS: [u128; 2] = [
    0x0300_0200_0400_0500_0006_0007_0008_0009,
    0x1234_5678_1234_5678_90ab_cdde_efaa_bbcc,
];
/// Parts of placeholders such as "To Be Filled By O.E.M." and "System Serial Number".
const PLACEHOLDER_WORDS: [&str; 10] = [
    "DEFAULT",
    "EMPTY",
    "INVALID",
    "NONE",
    "NOT ",
    "NULL",
    "O.E.M",
    "SERIAL NUMBER",
    "TO BE ",
    "UNKNOWN",
];

/// The id in one spelling, bounded, and without placeholders. `None` if nothing is left.
pub(crate) fn cleaned(id: &HardwareId) -> Option<HardwareId> {
    let parts = id.serials.iter().flat_map(|serial| {
        // Dell's mainboards report "/SERVICE TAG/SERIAL/" or the same with dots, and their BMCs only one part.
        let separator = serial.chars().next().filter(|first| matches!(first, '/' | '.'));
        serial.split(move |char| Some(char) == separator)
    });
    let mut serials: Vec<String> = parts.filter_map(serial).take(SERIALS_MAX).collect();
    serials.sort_unstable();
    serials.dedup();
    let uuid = parse_uuid(&id.uuid).map(format_uuid).unwrap_or_default();
    (!uuid.is_empty() || !serials.is_empty()).then_some(HardwareId { uuid, serials })
}

/// A number that is the same for both byte orders of a UUID. `None` for a placeholder or an invalid UUID.
pub(super) fn uuid_key(text: &str) -> Option<u128> {
    parse_uuid(text).map(|uuid| uuid.min(swapped(uuid)))
}

/// SMBIOS stores the first three fields little-endian, and only some firmware converts them.
fn swapped(uuid: u128) -> u128 {
    let mut bytes = uuid.to_be_bytes();
    for field in [0..4, 4..6, 6..8] {
        bytes[field].reverse();
    }
    u128::from_be_bytes(bytes)
}

fn parse_uuid(text: &str) -> Option<u128> {
    let digits = text.trim().trim_matches(['{', '}']).replace('-', "");
    if digits.len() != 32 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    let uuid = u128::from_str_radix(&digits, 16).ok()?;
    let is_placeholder = is_repetition(&uuid.to_be_bytes())
        || PLACEHOLDER_UUIDS.contains(&uuid)
        || PLACEHOLDER_UUIDS.contains(&swapped(uuid));
    (!is_placeholder).then_some(uuid)
}

fn format_uuid(uuid: u128) -> String {
    let digits = format!("{uuid:032x}");
    [0..8, 8..12, 12..16, 16..20, 20..32]
        .map(|field| &digits[field])
        .join("-")
}

fn serial(text: &str) -> Option<String> {
    let serial = text
        .trim_matches([' ', '\t', '\r', '\n', '\0'])
        .to_ascii_uppercase();
    let is_valid =
        SERIAL_BYTES.contains(&serial.len()) && serial.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    let is_placeholder = is_repetition(serial.as_bytes())
        || "01234567890123456789".contains(&serial)
        || PLACEHOLDER_WORDS.iter().any(|word| serial.contains(word));
    (is_valid && !is_placeholder).then_some(serial)
}

fn is_repetition(bytes: &[u8]) -> bool {
    bytes.windows(2).all(|pair| pair[0] == pair[1])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn placeholders_are_discarded() {
        for text in [
            "",
            "00000000-0000-0000-0000-000000000000",
            "FFFFFFFF-FFFF-FFFF-FFFF-FFFFFFFFFFFF",
            "03000200-0400-0500-0006-000700080009",
            "00020003-0004-0005-0006-000700080009",
        ] {
            assert_eq!(uuid_key(text), None, "{text}");
        }
        for text in [
            "N/A",
            "To Be Filled By O.E.M.",
            "Default string",
            "Not Specified",
            "0123456789",
            "........",
        ] {
            assert_eq!(serial(text), None, "{text}");
        }
        assert!(
            uuid_key("00000000-0000-0000-0000-ac1f6b7d2e10").is_some(),
            "a MAC address is unique"
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn uuid_key_ignores_only_spelling_and_byte_order(uuid: u128, bit in 0..128u32) {
            let key = uuid_key(&format_uuid(uuid));
            prop_assert_eq!(key, uuid_key(&format!(" {{{:032X}}}\n", swapped(uuid))));
            prop_assert_ne!(key, uuid_key(&format_uuid(uuid ^ (1 << bit))));
        }

        #[test]
        fn cleaned_ids_are_bounded_and_printable(
            uuid in ".{0,40}|[0-9a-f]{30}[+é0-9]{1,2}",
            serials in prop::collection::vec(".{0,9}|[ -~]{0,80}|[./a-f]{0,80}", 0..9),
        ) {
            let id = cleaned(&HardwareId { uuid, serials }).unwrap_or_default();
            prop_assert!(matches!(id.uuid.len(), 0 | 36) && id.serials.len() <= SERIALS_MAX);
            for serial in id.serials {
                prop_assert!(SERIAL_BYTES.contains(&serial.len()) && !serial.contains(char::is_control));
            }
        }
    }
}
