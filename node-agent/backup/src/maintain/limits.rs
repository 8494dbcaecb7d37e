//! Limits restic's memory and scratch space to protect the host's guests. Its use of both grows with the repository.

use std::path::Path;

use drover_proto::space::Space;
use drover_proto::{ApiError, Code};

/// Lower bound of restic's memory limit. restic needs about 300 MiB even for a small repository.
const MEMORY_KIB_MIN: u64 = 1 << 20;

/// The limit of restic's memory in KiB: half of what the host has available now.
pub(super) fn memory_kib() -> u64 {
    memory_kib_with(&std::fs::read_to_string("/proc/meminfo").unwrap_or_default())
}

fn memory_kib_with(meminfo: &str) -> u64 {
    let line = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemAvailable:"));
    let available = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    (available.unwrap_or(0) / 2).max(MEMORY_KIB_MIN)
}

/// The free space that restic's cache must leave in a folder.
pub(super) struct SpaceFloor<'a> {
    folder: &'a Path,
    bytes: u64,
}

impl<'a> SpaceFloor<'a> {
    /// Sets the minimum to 3/4 of the remaining reserve, so that small repositories can be maintained on a full host.
    pub(super) fn of(folder: &'a Path) -> Self {
        let reserve = Space::of_folder(folder).map_or(0, |space| space.free_bytes() - space.spare_bytes());
        Self {
            folder,
            bytes: reserve / 4 * 3,
        }
    }

    pub(super) fn check(&self) -> Result<(), ApiError> {
        if Space::of_folder(self.folder).is_none_or(|space| space.free_bytes() >= self.bytes) {
            return Ok(());
        }
        let folder = self.folder.display();
        let message =
            format!("restic was stopped, because {folder} has no space for its cache; free some space there");
        Err(ApiError::new(Code::BackupInterrupted, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restic_gets_half_of_the_available_memory_and_at_least_1_gib() {
        assert_eq!(
            memory_kib_with("MemFree: 9 kB\nMemAvailable:   8000000 kB\n"),
            4_000_000
        );
        assert_eq!(memory_kib_with("MemAvailable: 9 kB\n"), MEMORY_KIB_MIN);
        assert_eq!(memory_kib_with(""), MEMORY_KIB_MIN);
    }

    #[test]
    fn free_space_check_fails_below_the_minimum() {
        let folder = std::env::temp_dir();
        let mut floor = SpaceFloor::of(&folder);
        floor.check().unwrap();
        floor.bytes = u64::MAX;
        assert_eq!(floor.check().unwrap_err().code, Code::BackupInterrupted);
    }
}
