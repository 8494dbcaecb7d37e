//! The files of a snapshot, and who publishes its manifest.
//!
//! | VMM | its files | the manifest |
//! | --- | --- | --- |
//! | without a sandbox | created here, in an empty folder | published here |
//! | in its sandbox | created empty by its agent, and passed | written and synced here as `manifest.new`, renamed by the agent |
//!
//! Inside the sandbox no file can be created, renamed or removed by path: the files of a failed snapshot are
//! truncated, to free the space, and the agent removes them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use drover_proto::fd_passing::SNAPSHOT_FILES;
use drover_proto::{ApiError, Code};

use super::format::{MANIFEST, MANIFEST_UNFINISHED};
use super::snapshot_file::{SnapshotFile, create_new, write_error};
use super::stage::Completed;

/// The folder of a snapshot, or the files passed for it.
#[derive(Debug)]
pub struct Folder {
    path: PathBuf,
    /// By path; `None`: this process creates its files.
    passed: Option<BTreeMap<PathBuf, File>>,
}

/// The error of a VMM in its sandbox to which the agent has not passed a descriptor.
pub fn fd_not_passed(what: &str) -> ApiError {
    let message = format!("the agent has not passed {what} for the snapshot to this sandboxed VMM");
    ApiError::new(Code::Denied, message)
}

impl Folder {
    /// The folder at `path`, with the files passed by the agent if the VMM is in its sandbox.
    ///
    /// # Errors
    /// `invalid_argument`: it is not a folder, or not empty; a passed file is not empty.
    pub fn new(path: &Path, passed: Option<BTreeMap<PathBuf, File>>) -> Result<Self, ApiError> {
        let refused = |what: String| {
            let message = format!("folder {} {what}", path.display());
            ApiError::new(Code::InvalidArgument, message).field("folder")
        };
        if !path.is_absolute() {
            return Err(refused("must be an absolute path".to_owned()));
        }
        match &passed {
            None => {
                let entries = fs::read_dir(path);
                let mut entries = entries.map_err(|error| refused(format!("cannot be read: {error}")))?;
                if entries.next().is_some() {
                    return Err(refused("is not empty".to_owned()));
                }
            }
            Some(files) => {
                let is_empty = |file: &File| {
                    file.metadata()
                        .is_ok_and(|metadata| metadata.is_file() && metadata.len() == 0)
                };
                if let Some((file, _)) = files.iter().find(|(_, file)| !is_empty(file)) {
                    let what = format!(
                        "is not empty: the passed file {} is not an empty regular file",
                        file.display()
                    );
                    return Err(refused(what));
                }
            }
        }
        Ok(Self {
            path: path.to_owned(),
            passed,
        })
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Checks that all files exist that a snapshot with these disks needs.
    ///
    /// # Errors
    /// `denied`: one was not passed.
    pub fn check<'a>(&self, disks: impl Iterator<Item = &'a str>) -> Result<(), ApiError> {
        let Some(passed) = &self.passed else { return Ok(()) };
        let paths = SNAPSHOT_FILES
            .into_iter()
            .chain(disks)
            .map(|name| self.path.join(name));
        let mut missing = paths.filter(|path| !passed.contains_key(path));
        missing
            .next()
            .map_or(Ok(()), |path| Err(fd_not_passed(&path.display().to_string())))
    }

    fn open_file(&self, name: &str) -> Result<File, ApiError> {
        let path = self.path.join(name);
        let Some(passed) = &self.passed else {
            return create_new(&path);
        };
        let file = passed
            .get(&path)
            .ok_or_else(|| fd_not_passed(&path.display().to_string()))?;
        file.try_clone().map_err(|error| write_error(&path, &error))
    }

    /// Creates the file `name` with the size `bytes`.
    pub fn create_file(&self, name: &str, bytes: u64) -> Result<SnapshotFile, ApiError> {
        SnapshotFile::from_empty_file(self.open_file(name)?, self.path.join(name), name, bytes)
    }

    /// Frees the space of a failed snapshot, so that it does not fill the disk. The agent removes files that cannot
    /// be removed here.
    pub fn clear<'a>(&self, disks: impl Iterator<Item = &'a str>) {
        if let Some(passed) = &self.passed {
            for file in passed.values() {
                let _ = file.set_len(0);
            }
            return;
        }
        for name in SNAPSHOT_FILES.into_iter().chain([MANIFEST]).chain(disks) {
            let _ = fs::remove_file(self.path.join(name));
        }
    }

    /// Publishes the manifest, or writes it completely except for its final name. It is either complete or missing,
    /// whenever the host fails.
    pub fn publish(&self, manifest: &[u8]) -> Result<Completed, ApiError> {
        let (path, unfinished) = (self.path.join(MANIFEST), self.path.join(MANIFEST_UNFINISHED));
        let mut file = self.open_file(MANIFEST_UNFINISHED)?;
        let mut rename = || {
            file.write_all(manifest)?;
            file.sync_all()?;
            if self.passed.is_some() {
                return Ok(Completed::Unnamed);
            }
            fs::rename(&unfinished, &path)?;
            File::open(&self.path)?.sync_all()?;
            Ok(Completed::Named)
        };
        rename().map_err(|error| write_error(&path, &error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::format::{MEMORY, STATE};

    fn passed(folder: &Path, names: &[&str]) -> BTreeMap<PathBuf, File> {
        let create = |name: &&str| {
            let path = folder.join(name);
            (path.clone(), create_new(&path).unwrap())
        };
        names.iter().map(create).collect()
    }

    #[test]
    fn passed_files_are_written_without_renaming_and_truncated_after_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let files = passed(dir.path(), &[MEMORY, STATE, MANIFEST_UNFINISHED, "disk-1.raw"]);
        let folder = Folder::new(dir.path(), Some(files)).unwrap();
        folder.check(["disk-1.raw"].into_iter()).unwrap();
        let mut memory = folder.create_file(MEMORY, 3).unwrap();
        memory.write_all_blocks(b"abc").unwrap();
        memory.finish().unwrap();
        assert_eq!(fs::read(dir.path().join(MEMORY)).unwrap(), b"abc");
        assert_eq!(folder.publish(b"{}").unwrap(), Completed::Unnamed);
        assert_eq!(fs::read(dir.path().join(MANIFEST_UNFINISHED)).unwrap(), b"{}");
        assert!(!dir.path().join(MANIFEST).exists());
        folder.clear(["disk-1.raw"].into_iter());
        for name in [MEMORY, MANIFEST_UNFINISHED] {
            assert_eq!(fs::metadata(dir.path().join(name)).unwrap().len(), 0);
        }
    }

    #[test]
    fn missing_files_are_named_and_nonempty_ones_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::new(dir.path(), Some(passed(dir.path(), &SNAPSHOT_FILES))).unwrap();
        let fault = folder.check(["disk-1.raw"].into_iter()).unwrap_err();
        assert_eq!(fault.code, Code::Denied);
        assert!(fault.message.contains("disk-1.raw"), "{fault}");
        let (path, other) = (dir.path().join("other"), passed(dir.path(), &["other"]));
        fs::write(&path, "of another snapshot").unwrap();
        let fault = Folder::new(dir.path(), Some(other)).unwrap_err();
        assert_eq!(fault.code, Code::InvalidArgument);
        assert_eq!(fs::read(&path).unwrap(), b"of another snapshot");
    }

    #[test]
    fn without_a_sandbox_the_manifest_is_renamed_here_and_the_folder_must_be_empty() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::new(dir.path(), None).unwrap();
        assert_eq!(folder.publish(b"{}").unwrap(), Completed::Named);
        assert!(Folder::new(dir.path(), None).is_err());
        folder.clear([].into_iter());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
