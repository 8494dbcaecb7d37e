//! The released versions from which upgrades are tested.

use std::ffi::OsString;

/// The commit and the feature level of each release.
pub const RELEASES: [(&str, u32); 4] = [("3565a7c", 0), ("b52a7ac", 1), ("2d92bb1", 2), ("f381987", 3)];

/// The release whose packages a test upgrades.
pub const PACKAGED: (&str, u32) = RELEASES[3];

/// The path of an archive with the programs of [`PACKAGED`], or why there is none.
pub fn packaged_programs() -> Result<OsString, String> {
    let variable = format!("DROVER_ARCHIVE_{}", PACKAGED.0);
    std::env::var_os(&variable).ok_or_else(|| format!("{variable} is not set"))
}

/// The path of an archive with the stored data of a release, if the environment names one.
pub fn data_of(commit: &str) -> Option<OsString> {
    std::env::var_os(format!("DROVER_DATA_{commit}"))
}

pub(crate) fn all_data() -> Result<(), String> {
    match RELEASES.iter().find(|(commit, _)| data_of(commit).is_none()) {
        Some((commit, _)) => Err(format!("DROVER_DATA_{commit} is not set")),
        None => Ok(()),
    }
}
