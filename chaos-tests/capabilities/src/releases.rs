//! The released versions from which upgrades are tested.

use std::ffi::OsString;

/// The commit and the feature level of each release.
pub const RELEASES: [(&str, u32); 4] = [("3565a7c", 0), ("b52a7ac", 1), ("2d92bb1", 2), ("f381987", 3)];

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
