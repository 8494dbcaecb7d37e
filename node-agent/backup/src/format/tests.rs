//! Tests the decoders with hostile input.

use drover_proto::Code;
use drover_proto::v1::{BackupDisk, Reason, VmBackup};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::Value;

use super::id::Id;
use super::key::MasterKey;
use super::pack::IndexFile;
use super::seal::Cipher;
use super::snapshot::{Record, Snapshot};
use super::tree::{self, Node};
use super::{from_json, to_json};

fn cipher() -> Cipher {
    MasterKey::derive("password", "vms/a/1").cipher()
}

fn snapshot(name: &str) -> Snapshot {
    let disk = BackupDisk {
        name: name.into(),
        full_read: name.into(),
        blake3: name.into(),
        ..BackupDisk::default()
    };
    let reason = Reason {
        code: name.into(),
        message: name.into(),
        details: name.into(),
    };
    Snapshot {
        tree: Id::of(b"tree"),
        backup: VmBackup {
            vm: name.into(),
            policy: name.into(),
            labels: vec![name.into()],
            disks: vec![disk],
            excluded: vec![name.into()],
            warnings: vec![reason.clone(); 5],
            protected: true,
            damage: Some(reason),
            ..VmBackup::default()
        },
        record: Record::default(),
    }
}

#[test]
fn a_key_file_opens_only_with_its_password() {
    let file = MasterKey::derive("password", "vms/a/1")
        .to_file("password")
        .unwrap();
    assert!(MasterKey::from_file(&file, "other").unwrap().is_none());
    let opened = MasterKey::from_file(&file, "password").unwrap().unwrap();
    assert_eq!(
        opened.cipher().decrypt(&mut cipher().encrypt(b"text")).unwrap(),
        b"text"
    );
}

#[test]
fn costly_key_derivations_are_refused() {
    let file = MasterKey::derive("password", "vms/a/1")
        .to_file("password")
        .unwrap();
    for (field, value) in [
        ("N", 1u64 << 40),
        ("N", 0),
        ("N", 1000),
        ("r", 0),
        ("r", 1 << 20),
        ("p", 1 << 20),
    ] {
        let mut json: Value = from_json(&file).unwrap();
        json[field] = value.into();
        let error = MasterKey::from_file(&to_json(&json), "password").err().unwrap();
        assert_eq!(error.code, Code::BackupDamaged, "{field} = {value}");
    }
}

#[test]
fn decompression_stops_at_the_limit() {
    let (cipher, bomb) = (cipher(), vec![b' '; 1 << 20]);
    let file = cipher.seal_file(&bomb).unwrap();
    assert_eq!(cipher.open_file(file.clone(), bomb.len()).unwrap(), bomb);
    assert_eq!(
        cipher.open_file(file, bomb.len() - 1).unwrap_err().code,
        Code::BackupDamaged
    );
    let blob = cipher.seal_blob(Id::of(&bomb), &bomb).unwrap();
    assert_eq!(
        cipher.open_blob(blob.id, &blob.bytes, 4096).unwrap_err().code,
        Code::BackupDamaged
    );
}

#[test]
fn deeply_nested_json_does_not_overflow_the_stack() {
    let json = format!(r#"{{"nodes":[],"more":{}}}"#, "[".repeat(100_000));
    assert!(tree::decode(json.as_bytes()).is_err());
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn id_parser_accepts_only_the_canonical_form(bytes: [u8; 32], at in 0..64usize, character: char) {
        let mut text = Id(bytes).to_string();
        prop_assert_eq!(Id::parse(&text), Some(Id(bytes)));
        text.replace_range(at..=at, &character.to_string());
        prop_assert!(Id::parse(&text).is_none_or(|id| id.to_string() == text));
    }

    #[test]
    fn open_blob_rejects_modified_data_and_a_wrong_hash(byte: u8, length in 1..300usize, at: prop::sample::Index, bit in 0..8u8) {
        let (cipher, content) = (cipher(), vec![byte; length]);
        let mut blob = cipher.seal_blob(Id::of(&content), &content).unwrap();
        let open = |id, bytes: &[u8]| cipher.open_blob(id, bytes, blob.uncompressed_length);
        prop_assert_eq!(open(blob.id, &blob.bytes).unwrap(), content);
        prop_assert!(open(Id::of(b"other"), &blob.bytes).is_err());
        let at = at.index(blob.bytes.len());
        prop_assert!(open(blob.id, &blob.bytes[..at]).is_err());
        blob.bytes[at] ^= 1u8 << bit;
        prop_assert!(open(blob.id, &blob.bytes).is_err());
    }

    #[test]
    fn snapshot_decode_sanitizes_and_truncates_text_fields(name in "(?s).{0,600}") {
        let backup = Snapshot::decode(&snapshot(&name).encode()).unwrap().unwrap().backup;
        let disk = &backup.disks[0];
        let warning = &backup.warnings[0];
        prop_assert!(backup.warnings.len() == 4 && warning.code == "backup_degraded" && warning.details.is_empty());
        prop_assert!(!backup.protected && backup.damage.is_none() && disk.blake3.is_empty());
        let names = [&backup.vm, &backup.policy, &backup.labels[0], &backup.excluded[0], &disk.name];
        for text in names.into_iter().chain([&disk.full_read, &warning.message]) {
            prop_assert!(text.len() <= 512 && text.bytes().all(|byte| (b' '..=b'~').contains(&byte)));
        }
    }

    #[test]
    fn corrupt_json_either_parses_or_is_reported_as_damage(at: prop::sample::Index, byte: u8) {
        let id = Id::of(b"");
        let damage = |mut json: Vec<u8>| {
            let at = at.index(json.len());
            json[at] = byte;
            json
        };
        let index = format!(r#"{{"packs":[{{"id":"{id}","blobs":[{{"id":"{id}","type":"data","offset":0,"length":9}}]}}]}}"#);
        let nodes = vec![Node::file("data", 1, vec![id]), Node::folder("000".into(), id)];
        for error in [
            Snapshot::decode(&damage(snapshot("web").encode())).err(),
            from_json::<IndexFile>(&damage(index.into_bytes())).err(),
            tree::decode(&damage(tree::encode(nodes))).err(),
        ] {
            prop_assert!(error.is_none_or(|error| error.code == Code::BackupDamaged && error.message.is_ascii()));
        }
    }
}
