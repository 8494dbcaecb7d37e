//! The keepers of a development cluster, which outlive their agents and so must be found on their own.
//!
//! A keeper has its lock file (`host1/data/keeper/lock`) open for its life.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use drover_proto::data_folder::KEEPER;

use super::folder::Folder;
use super::process::{ProcessId, is_keeper, pids};

/// The keepers that run, each with its host's name.
pub fn running(folder: &Folder) -> Vec<(&str, ProcessId)> {
    let file_id = |path: PathBuf| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let keepers: Vec<i32> = pids().filter(|pid| is_keeper(*pid)).collect();
    let mut found = Vec::new();
    for host in &folder.plan.hosts {
        let Some(lock) = file_id(
            folder
                .member_dir(&host.name)
                .join("data")
                .join(KEEPER)
                .join("lock"),
        ) else {
            continue;
        };
        for pid in &keepers {
            let mut open = fs::read_dir(format!("/proc/{pid}/fd"))
                .into_iter()
                .flatten()
                .flatten();
            if open.any(|file| file_id(file.path()) == Some(lock)) {
                found.extend(ProcessId::from_pid(*pid).map(|process| (host.name.as_str(), process)));
            }
        }
    }
    found
}
