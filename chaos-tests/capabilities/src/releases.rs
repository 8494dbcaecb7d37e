//! The released versions whose programs and stored data the tests use.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

/// The commit and the feature level of each release.
pub const RELEASES: [(&str, u32); 5] = [
    ("3565a7c", 0),
    ("b52a7ac", 1),
    ("2d92bb1", 2),
    ("f381987", 3),
    ("bd33f0e8", 4),
];

/// The previous release. Only its programs may run beside those of this version.
pub const PREVIOUS: (&str, u32) = RELEASES[4];
/// The newest release from which a running cluster cannot be upgraded.
pub const TOO_OLD: (&str, u32) = RELEASES[3];

/// The path of an archive with the programs of a release, or why they cannot be packed. Their units come from Git's history.
pub fn packaged_programs(commit: &str) -> Result<OsString, String> {
    let variable = format!("DROVER_ARCHIVE_{commit}");
    let archive = std::env::var_os(&variable).ok_or_else(|| format!("{variable} is not set"))?;
    let found = Command::new("git")
        .args(["-C", env!("CARGO_MANIFEST_DIR"), "cat-file", "-e", commit])
        .output();
    match found {
        Ok(output) if output.status.success() => Ok(archive),
        _ => Err(format!("this copy of the repository lacks the commit {commit}")),
    }
}

/// The path of an archive with the stored data of a release, if the environment names one.
pub fn data_of(commit: &str) -> Option<OsString> {
    std::env::var_os(format!("DROVER_DATA_{commit}"))
}

/// The folder with the programs of the release that this test is about, or the reason why there is none.
pub fn programs() -> Result<PathBuf, String> {
    let why =
        "DROVER_RELEASED is not set; `cargo xtask test` sets it if DROVER_ARCHIVE_<commit> names an archive";
    let folder = std::env::var_os("DROVER_RELEASED").ok_or(why)?;
    Ok(folder.into())
}

pub(crate) fn all_packages() -> Result<(), String> {
    packaged_programs(PREVIOUS.0)
        .and(packaged_programs(TOO_OLD.0))
        .map(drop)
}

pub(crate) fn all_data() -> Result<(), String> {
    match RELEASES.iter().find(|(commit, _)| data_of(commit).is_none()) {
        Some((commit, _)) => Err(format!("DROVER_DATA_{commit} is not set")),
        None => Ok(()),
    }
}
