//! What a descriptor means.

use drover_ovf::{Choice, Disk, FileRef, Firmware, Machine, Nic, Result, read_machine};

use crate::{VIRTUALBOX, VMWARE, assert_refused};

fn read(text: &str, vm: Option<&str>, configuration: Option<&str>) -> Result<Machine> {
    read_machine(text.as_bytes(), Choice { vm, configuration })
}

/// Reads [`VMWARE`] with one text replaced.
pub fn edited(old: &str, new: &str) -> Result<Machine> {
    assert!(VMWARE.contains(old), "{old}");
    read(&VMWARE.replacen(old, new, 1), None, None)
}

fn file(href: &str, size_bytes: Option<u64>, is_gzip: bool) -> Option<FileRef> {
    let href = href.to_owned();
    Some(FileRef {
        href,
        size_bytes,
        is_gzip,
    })
}

fn disk(capacity_bytes: u64, file: Option<FileRef>) -> Disk {
    Disk { capacity_bytes, file }
}

fn nic(network: &str, mac: Option<&str>) -> Nic {
    let (network, mac) = (network.to_owned(), mac.map(str::to_owned));
    Nic { network, mac }
}

#[test]
fn a_vmware_vm_is_read_in_its_default_configuration() {
    let ignored = [
        "TPM",
        "Secure Boot",
        "file \"shop.nvram\"",
        "properties for the guest: \"spare_mib\"",
    ];
    let expected = Machine {
        name: "Café Shop".to_owned(),
        configuration: Some("large".to_owned()),
        vcpus: Some(4),
        memory_mib: Some(3072),
        firmware: Firmware::Uefi,
        disks: vec![
            disk(8 << 30, file("shop%20root.vmdk", Some(4), false)),
            disk(300 << 20, None),
            disk(1_000_000, file("logs.vmdk.gz", None, true)),
        ],
        cd: file("tools.iso", None, false),
        nics: vec![nic("Front", Some("00:50:56:ab:cd:ef")), nic("Back", None)],
        ignored: ignored.map(str::to_owned).to_vec(),
    };
    assert_eq!(read(VMWARE, None, None).unwrap(), expected);
    assert_eq!(edited("\"efi\"", "\"bios\"").unwrap().firmware, Firmware::Bios);
}

#[test]
fn a_configuration_overrides_values_and_selects_disks() {
    let small = read(VMWARE, None, Some("small")).unwrap();
    let sizes: Vec<u64> = small.disks.iter().map(|disk| disk.capacity_bytes).collect();
    assert_eq!((small.memory_mib, sizes), (Some(1024), vec![8 << 30, 100 << 20]));
    assert_eq!(
        edited("ovf:default=\"true\"", "").unwrap(),
        small,
        "the first is the default"
    );
    assert_refused(read(VMWARE, None, Some("huge")), "has: \"small\", \"large\"");
}

#[test]
fn one_of_several_virtualbox_vms_is_chosen() {
    let db = read(VIRTUALBOX, Some("db"), None).unwrap();
    assert_eq!(
        (db.vcpus, db.memory_mib, db.firmware),
        (None, Some(768), Firmware::Uefi)
    );
    assert_eq!(db.disks, [disk(2 << 20, file("db.vmdk", None, false))]);
    assert_eq!(db.nics, [nic("NAT", Some("08:00:27:00:00:a2"))]);
    assert_eq!(db.ignored, ["device \"sound\"", "TPM"]);
    assert_refused(
        read(VIRTUALBOX, None, None),
        "--vm and its id: \"office\", \"db\"",
    );
    assert_refused(read(VIRTUALBOX, Some("web"), None), "expected one of");
    assert!(read(VMWARE, Some("Café Shop"), None).is_ok());
}

#[test]
fn a_windows_guest_is_refused_by_any_of_its_marks() {
    let linux = "ovf:id=\"96\" vmw:osType=\"debian12_64Guest\"/>";
    for windows in [
        "ovf:id=\"1\" vmw:osType=\"windows2019srv_64Guest\"/>",
        "ovf:id=\"103\"/>",
        "ovf:id=\"1\"><Description>Microsoft Windows 11</Description></OperatingSystemSection>",
    ] {
        assert_refused(edited(linux, windows), "Windows guest");
    }
    assert_refused(read(VIRTUALBOX, Some("office"), None), "Windows guest");
    assert!(edited(linux, "ovf:id=\"112\" vmw:osType=\"darwin64Guest\"/>").is_ok());
}

#[test]
fn a_reference_cannot_leave_the_package() {
    for href in [
        "../a",
        "a/../../b",
        "/etc/a",
        "%2e%2e/a",
        "%2Fa",
        "..\\a",
        "C:/a",
        "https://example.org/a",
        "file:a",
        "",
    ] {
        assert_refused(edited("shop.nvram", href), "not in its package");
    }
}

#[test]
fn a_wrong_descriptor_is_refused_with_the_value_at_fault() {
    for (old, new, words) in [
        (
            "<Envelope",
            "<!DOCTYPE a [<!ENTITY b SYSTEM \"c\">]><Envelope",
            "has a DTD",
        ),
        ("Café", "&b;", "not valid XML"),
        ("</Envelope>", "", "not valid XML"),
        ("Quantity>4<", "Quantity>four<", "CPUs is \"four\""),
        ("Quantity>3<", "Quantity>99999999999999<", "too large"),
        ("Units>byte * 2^30<", "Units>pages<", "is \"pages\""),
        ("shop.spare_mib", "other", "is \"${other}\""),
        (
            "ovf:value=\"300\"",
            "ovf:value=\"0\"",
            "neither a file nor a capacity",
        ),
        ("ovf:/disk/root", "ovf:/disk/boot", "disk \"boot\""),
        ("ovf:/disk/root", "/dev/sda", "not in the package"),
        ("fileRef=\"root\"", "fileRef=\"boot\"", "file \"boot\""),
        (
            "fileRef=\"root\"",
            "fileRef=\"root\" ovf:parentRef=\"logs\"",
            "only the changes",
        ),
        ("ovf:size=", "ovf:chunkSize=", "chunks"),
        ("\"gzip\"", "\"lzma\"", "is \"lzma\""),
        (
            "<Item>",
            &format!("{}<Item>", "<Item/>".repeat(1024)),
            "more than 1024",
        ),
    ] {
        assert_refused(edited(old, new), words);
    }
    assert_refused(read("<html/>", None, None), "root element is \"html\"");
    assert_refused(read(&"<a>".repeat(100_000), None, None), "not valid XML");
}

#[test]
fn a_mac_that_no_nic_can_have_is_ignored() {
    for mac in [
        "01:50:56:ab:cd:ef",
        "00:00:00:00:00:00",
        "+0:50:56:ab:cd:ef",
        "auto",
    ] {
        let machine = edited("00:50:56:AB:CD:EF", mac).unwrap();
        assert_eq!(machine.nics[0].mac, None);
        assert!(machine.ignored[0].contains(mac), "{machine:?}");
    }
}

#[test]
fn encodings_and_line_ends_of_editors_change_nothing() {
    let with_bom = format!("\u{feff}{}", VMWARE.replace('\n', "\r\n"));
    let utf16 = |text: &str, unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
    let variants: [Vec<u8>; 5] = [
        utf16(&with_bom, u16::to_le_bytes),
        utf16(&with_bom, u16::to_be_bytes),
        format!("\n  {VMWARE}").into(),
        VMWARE.replace(">4<", ">\n <!-- was 2 --> 4\n<").into(),
        with_bom.into(),
    ];
    let expected = read(VMWARE, None, None).unwrap();
    for bytes in variants {
        assert_eq!(read_machine(&bytes, Choice::default()).unwrap(), expected);
    }
}

#[test]
fn a_descriptor_in_another_encoding_is_refused_with_the_remedy() {
    let latin1 = VMWARE.chars().map(|character| u8::try_from(character).unwrap());
    let unmarked_utf16 = VMWARE.encode_utf16().flat_map(u16::to_le_bytes);
    for bytes in [latin1.collect::<Vec<_>>(), unmarked_utf16.collect()] {
        assert_refused(read_machine(&bytes, Choice::default()), "save the file as UTF-8");
    }
}
