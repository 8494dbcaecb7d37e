//! Snapshot files. Drover adds one field, which restic ignores, so that a listing needs neither index nor packs.

use std::collections::BTreeSet;

use drover_backup_protocol::DISK_BYTES_MAX;
use drover_proto::backups::WARNINGS_MAX;
use drover_proto::v1::{BackedUpVm, Reason, VmBackup};
use drover_proto::{ApiError, Code};
use prost::Message;
use serde::{Deserialize, Serialize};

use super::id::Id;
use super::{base64_bytes, damaged, from_json, to_json};

/// The largest JSON of a snapshot, in bytes.
pub const JSON_BYTES_MAX: usize = 2 << 20;
/// Maximum number of disks per backup. A VM has at most 24, plus UEFI variables, a kernel and an initrd.
pub const DISKS_MAX: usize = 64;
const LABELS_MAX: usize = 64;
const NAME_CHARACTERS_MAX: usize = 128;
const REASON_CHARACTERS_MAX: usize = 512;
/// Size limits of the encoded protobuf messages, which can grow a hundredfold when decoded.
const BACKUP_BYTES_MAX: usize = 64 << 10;
pub const VM_BYTES_MAX: usize = 256 << 10;
/// restic and the listings support dates up to the year 9999.
const TIME_MS_MAX: u64 = 253_000_000_000_000;

/// A backup or a checkpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct Snapshot {
    pub tree: Id,
    /// The backup's metadata, without `id`, `store`, `uuid` and `generation`, which are derived from the file's path.
    pub backup: VmBackup,
    pub record: Record,
}

/// Drover's metadata of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// Orders the snapshots of a repository independently of clocks.
    pub sequence: u64,
    /// Whether the snapshot holds only the partial data of an unfinished job.
    pub is_checkpoint: bool,
    pub job: String,
    /// Name of the change-tracking point that this backup created.
    pub instant: String,
    /// An encoded `BackedUpVm`.
    #[serde(with = "base64_bytes")]
    pub vm: Vec<u8>,
    /// ID prefixes (16 digits) of the large index files that list no trees, which the next backup can skip.
    pub data_indexes: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
struct File {
    #[serde(skip_deserializing)]
    time: String,
    tree: Id,
    #[serde(skip_deserializing)]
    paths: [&'static str; 1],
    #[serde(skip_deserializing)]
    hostname: String,
    #[serde(skip_deserializing)]
    tags: Vec<String>,
    drover: Option<Extension>,
}

#[derive(Serialize, Deserialize)]
struct Extension {
    #[serde(with = "base64_bytes")]
    backup: Vec<u8>,
    record: Record,
}

impl Snapshot {
    pub fn encode(&self) -> Vec<u8> {
        let policy = [self.backup.policy.clone()];
        to_json(&File {
            time: time_text(self.backup.time_ms),
            tree: self.tree,
            paths: [if self.record.is_checkpoint {
                "/partial"
            } else {
                "/"
            }],
            hostname: self.backup.vm.clone(),
            tags: policy.into_iter().filter(|name| !name.is_empty()).collect(),
            drover: Some(Extension {
                backup: self.backup.encode_to_vec(),
                record: self.record.clone(),
            }),
        })
    }

    /// Decodes a snapshot, and sanitizes and truncates its text fields. `None` if another program wrote the snapshot.
    pub fn decode(json: &[u8]) -> Result<Option<Self>, ApiError> {
        let File { tree, drover, .. } = from_json(json)?;
        let Some(Extension { backup, mut record }) = drover else {
            return Ok(None);
        };
        let mut backup: VmBackup = decode_message(&backup, BACKUP_BYTES_MAX)?;
        if backup.disks.len() > DISKS_MAX
            || backup.labels.len() > LABELS_MAX
            || backup.time_ms > TIME_MS_MAX
            || backup.disks.iter().any(|disk| disk.size_bytes > DISK_BYTES_MAX)
        {
            return Err(damaged("its disks, labels or time are out of bounds"));
        }
        let names = [
            &mut backup.vm,
            &mut backup.policy,
            &mut record.job,
            &mut record.instant,
        ];
        for name in names.into_iter().chain(&mut backup.labels) {
            make_printable(name, NAME_CHARACTERS_MAX);
        }
        for disk in &mut backup.disks {
            make_printable(&mut disk.name, NAME_CHARACTERS_MAX);
            make_printable(&mut disk.full_read, REASON_CHARACTERS_MAX);
            if Id::parse(&disk.blake3).is_none() {
                disk.blake3.clear();
            }
        }
        backup.excluded.truncate(DISKS_MAX);
        for name in &mut backup.excluded {
            make_printable(name, NAME_CHARACTERS_MAX);
        }
        let warnings = backup.warnings.iter().take(WARNINGS_MAX);
        backup.warnings = warnings.map(|stored| warning(&stored.message)).collect();
        (backup.protected, backup.damage) = (false, None);
        (backup.id, backup.store, backup.uuid) = Default::default();
        Ok(Some(Self { tree, backup, record }))
    }

    /// The VM's description. The caller must validate it like a user's request.
    pub fn vm(&self) -> Result<BackedUpVm, ApiError> {
        decode_message(&self.record.vm, VM_BYTES_MAX)
    }
}

/// An entry of `VmBackup.warnings`.
pub fn warning(text: &str) -> Reason {
    let mut message = text.to_owned();
    make_printable(&mut message, REASON_CHARACTERS_MAX);
    ApiError::new(Code::BackupDegraded, message).into()
}

fn decode_message<M: Message + Default>(bytes: &[u8], bytes_max: usize) -> Result<M, ApiError> {
    let message = (bytes.len() <= bytes_max).then(|| M::decode(bytes).ok());
    let malformed = || {
        damaged(format!(
            "its description is malformed or exceeds {bytes_max} bytes"
        ))
    };
    message.flatten().ok_or_else(malformed)
}

/// Unix milliseconds in the form of RFC 3339.
pub fn time_text(time_ms: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(time_ms.min(TIME_MS_MAX).cast_signed());
    time.unwrap_or_default().to_string()
}

/// Truncates the text and replaces characters other than printable ASCII, which Drover's own texts never contain.
pub fn make_printable(text: &mut String, characters_max: usize) {
    let printable = |character| match character {
        ' '..='~' => character,
        _ => '?',
    };
    *text = text.chars().take(characters_max).map(printable).collect();
}
