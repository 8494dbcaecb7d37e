//! Runs `restic check`, and distinguishes repository damage from a store failure.
//!
//! restic exits in the same way in both cases. So the worker reads the files named in restic's errors, and trusts an
//! error about their contents only if the store has answered all requests.

use std::collections::BTreeSet;

use drover_proto::ApiError;

use super::restic::Restic;
use crate::format::damaged;
use crate::store::{FileKind, sha256_hex};

/// Maximum number of verification subsets, because restic partitions packs by the first byte of their names.
const PARTS_MAX: u64 = 256;
/// Maximum number of files of each kind that are read to confirm damage.
const SUSPECTS_MAX: usize = 16;
const FILE_BYTES_MAX: u64 = 160 << 20;
const MISSING: &str = ": does not exist";
const WRONG_SIZE: &str = ": unexpected file size";
/// restic's messages for files that are intact but do not form a complete backup.
const INCONSISTENT: [&str; 4] = [
    "not found in repository",
    "not found in index",
    "ciphertext verification failed",
    "Blob ID does not match",
];
const RETRIED: &str = "returned error, retrying";

/// restic's option that reads part `part` of `parts`, which count from 1.
pub(super) fn subset(part: u32, parts: u32) -> String {
    let (part, parts) = (u64::from(part), u64::from(parts));
    let fewer = parts.min(PARTS_MAX);
    format!("--read-data-subset={}/{fewer}", (part - 1) * fewer / parts + 1)
}

/// Checks the repository's structure, and the data in `subset`. It takes no lock, so that restores can go on.
pub(super) fn check(restic: &Restic<'_>, subset: Option<&str>) -> Result<(), ApiError> {
    let arguments: Vec<&str> = ["check", "--no-lock"].into_iter().chain(subset).collect();
    // Stop at the first missing or wrongly sized pack, because restic 0.14 would retry each for a minute.
    let is_hopeless = |output: &str| output.contains(MISSING) || output.contains(WRONG_SIZE);
    let Err(failure) = restic.run(&arguments, is_hopeless) else {
        return Ok(());
    };
    let damage = confirm(restic, &failure.output)?;
    // A store that has lost its backing storage reports all files as missing, so rule that out.
    restic.probe()?;
    Err(damage.map_or(failure.error, |damage| {
        damaged(format!("repository {} is damaged: {damage}", restic.repository))
    }))
}

/// Checks the errors in restic's `output` against the store, and describes any confirmed damage.
fn confirm(restic: &Restic<'_>, output: &str) -> Result<Option<String>, ApiError> {
    let (store, repository) = (restic.store, restic.repository.as_str());
    let missing = output
        .lines()
        .filter_map(|line| line.strip_prefix("pack ")?.strip_suffix(MISSING));
    for name in missing.filter(|name| name.len() == 64).take(SUSPECTS_MAX) {
        if store.get(repository, FileKind::Pack, name, 0..1)?.is_none() {
            return Ok(Some(format!("pack {name:.8} is missing")));
        }
    }
    let mentioned = mentioned(output);
    for (kind, noun) in [
        (FileKind::Index, "index"),
        (FileKind::Snapshot, "snapshot"),
        (FileKind::Pack, "pack"),
    ] {
        let files = store.list(repository, kind)?;
        let suspects = files
            .iter()
            .filter(|file| file.bytes <= FILE_BYTES_MAX && mentioned.contains(&file.name[..8]));
        for file in suspects.take(SUSPECTS_MAX) {
            let content = store.get(repository, kind, &file.name, 0..file.bytes + 1)?;
            if content.is_some_and(|content| sha256_hex(&content) != file.name) {
                return Ok(Some(format!("{noun} {:.8} does not match its hash", file.name)));
            }
        }
    }
    let complaint = INCONSISTENT
        .iter()
        .find(|words| output.contains(**words) && !output.contains(RETRIED));
    Ok(complaint.map(|words| format!("restic reports \"{words}\"")))
}

/// The first 8 digits of each ID in restic's error messages.
fn mentioned(output: &str) -> BTreeSet<&str> {
    // Ignore unreferenced packs, which are harmless leftovers of an interrupted backup.
    let complaints = output
        .lines()
        .filter(|line| !line.contains("not referenced in any index"));
    let words = complaints.flat_map(|line| line.split(|character: char| !character.is_ascii_hexdigit()));
    words.filter_map(|word| word.get(..8)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verification_subsets_cover_all_packs() {
        assert_eq!(subset(3, 30), "--read-data-subset=3/30");
        let subsets: BTreeSet<_> = (1..=365).map(|part| subset(part, 365)).collect();
        assert_eq!(subsets, (1..=256).map(|part| subset(part, 256)).collect());
    }

    #[test]
    fn file_ids_are_parsed_only_from_restic_error_lines() {
        let output = "pack 171202c5b843: not referenced in any index\nerror: load <snapshot/d199e3e7f8>: invalid data returned";
        assert_eq!(mentioned(output), BTreeSet::from(["d199e3e7"]));
    }
}
