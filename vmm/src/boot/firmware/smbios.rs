//! The SMBIOS tables, by which a guest learns its VM's UUID and name. Source: DMTF DSP0134, version 2.8.
//!
//! The firmware adds the structure about itself, and completes the entry point.

/// A structure of this type: its fields after the header, and its strings, which the fields number from 1.
fn structure(kind: u8, fields: &[u8], strings: &[&str]) -> Vec<u8> {
    let length = u8::try_from(4 + fields.len()).expect("a structure has few fields");
    // The type also serves as the handle.
    [
        &[kind, length, 0, kind],
        fields,
        strings.join("\0").as_bytes(),
        &[0, 0],
    ]
    .concat()
}

/// The bytes of a UUID, with its first three fields in little-endian order; zeroes if `text` is none.
fn uuid_bytes(text: &str) -> [u8; 16] {
    let mut bytes = u128::from_str_radix(&text.replace('-', ""), 16)
        .unwrap_or(0)
        .to_be_bytes();
    for field in [0..4, 4..6, 6..8] {
        bytes[field].reverse();
    }
    bytes
}

/// The files of `fw_cfg` with the tables of the VM `name`, which is its serial number.
pub(super) fn files(name: &str, uuid: &str) -> [(&'static str, Vec<u8>); 2] {
    const POWER_SWITCH: u8 = 6;
    let structures = [
        // The system: manufacturer, product, no version, serial number, UUID, what woke it, no SKU, no family.
        structure(
            1,
            &[&[1, 2, 0, 3][..], &uuid_bytes(uuid), &[POWER_SWITCH, 0, 0]].concat(),
            &["Drover", "Drover VM", name],
        ),
        // The chassis: manufacturer, type "other", no further strings, three times "safe", security unknown.
        structure(3, &[1, 1, 0, 0, 0, 3, 3, 3, 2], &["Drover"]),
        structure(127, &[], &[]),
    ];
    let number = |value: usize| u16::try_from(value).expect("the tables are small").to_le_bytes();
    let (tables, longest) = (structures.concat(), structures.iter().map(Vec::len).max());
    let entry_point: [&[u8]; 8] = [
        b"_SM_\0\x1f\x02\x08",
        &number(longest.unwrap_or_default()),
        &[0; 6],
        b"_DMI_\0",
        &number(tables.len()),
        &[0; 4],
        &number(structures.len()),
        &[0x28],
    ];
    [
        ("etc/smbios/smbios-anchor", entry_point.concat()),
        ("etc/smbios/smbios-tables", tables),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_has_the_vms_uuid_in_the_order_of_the_specifications_example() {
        let [(_, entry_point), (_, tables)] = files("web", "00112233-4455-6677-8899-aabbccddeeff");
        assert_eq!(
            (entry_point.len(), usize::from(entry_point[22])),
            (0x1f, tables.len())
        );
        assert_eq!(
            tables[8..24],
            *b"\x33\x22\x11\x00\x55\x44\x77\x66\x88\x99\xaa\xbb\xcc\xdd\xee\xff"
        );
        assert!(tables[usize::from(tables[1])..].starts_with(b"Drover\0Drover VM\0web\0\0\x03"));
    }
}
