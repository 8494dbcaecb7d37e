//! A block device. It stays open from its first check until its OSD runs, so its name cannot pass to another disk.

mod paths;

use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;

use super::contents::Contents;
use super::holders::{self, attribute, device_number, entries, node};
use super::state::Setup;
use super::tools;
use super::verdict::in_use;
use crate::failure::{CliError, Result};
use crate::setup::files::failed;
use crate::setup::machine::unfit;
use crate::wait::WaitStatus;

const SYS_BLOCK: &str = "/sys/block";
/// The start of an OSD's partition as sysfs shows it, in units of 512 bytes.
const PARTITION_START: &str = "2048";
/// Devices that may hang, and that belong to guests.
const REMOTE: [&str; 2] = ["/dev/nbd", "/dev/rbd"];
const SERIAL_CHARS_MAX: usize = 64;
/// How long udev may take to finish examining a disk.
const LOCK_TIMEOUT_S: &str = "30";

/// An open block device.
pub struct Disk {
    pub contents: Contents,
    /// The name for messages.
    path: String,
    /// Its folder in sysfs.
    sys: PathBuf,
    /// The exclusive descriptor. It is read-only, because udev rereads the partitions of a disk that was open for writing.
    claim: Option<File>,
    /// The other devices that may lead to this disk. They are claimed with it.
    other_paths: Vec<Disk>,
}

impl Disk {
    /// Opens the disk for reading, past the page cache, which does not show writes to partitions.
    pub fn open(path: &str) -> Result<Self> {
        let wrong = || {
            CliError::usage(format!(
                "{path:?} is not a disk; `lsblk` lists the disks, and --file SIZE serves for a trial"
            ))
        };
        if !fs::metadata(path).is_ok_and(|about| device_number(&about).is_some()) {
            return Err(wrong());
        }
        let mut file = open_direct(path, false, OFlag::empty()).map_err(failed(path))?;
        let number = device_number(&file.metadata().map_err(failed(path))?).ok_or_else(wrong)?;
        let sys = fs::canonicalize(format!("/sys/dev/block/{number}")).map_err(failed(path))?;
        // A partition has the queue of its disk.
        let sector_bytes = ["queue", "../queue"].into_iter().find_map(|queue| {
            attribute(&sys.join(queue), "logical_block_size")
                .parse::<u64>()
                .ok()
        });
        let sector_bytes = sector_bytes.filter(|bytes| *bytes > 0).ok_or_else(wrong)?;
        let size_bytes = file.seek(SeekFrom::End(0)).map_err(failed(path))? / sector_bytes * sector_bytes;
        Ok(Self {
            contents: Contents {
                file,
                size_bytes,
                sector_bytes,
            },
            path: path.to_owned(),
            sys,
            claim: None,
            other_paths: Vec::new(),
        })
    }

    /// The paths of this host's disks whose only partition starts where an OSD's does, or whose partitions dm-multipath hides.
    pub fn list() -> Vec<String> {
        let disks = entries(Path::new(SYS_BLOCK));
        let nodes = disks
            .iter()
            .filter(|sys| only_partition(sys).is_some() || paths::multipath_above(sys).is_some())
            .map(|sys| node(sys));
        nodes
            .filter(|path| !REMOTE.into_iter().any(|start| path.starts_with(start)))
            .collect()
    }

    /// The serial number, or the file of a loop device. Empty: unknown.
    pub fn serial(&self) -> String {
        // SCSI's page 0x80 has a header of four bytes.
        let sources = [
            ("device/serial", 0),
            ("serial", 0),
            ("device/vpd_pg80", 4),
            ("device/wwid", 0),
            ("loop/backing_file", 0),
        ];
        let read = |(name, header): (&str, usize)| {
            let bytes = fs::read(self.sys.join(name)).ok()?.into_iter().skip(header);
            let text: String = bytes.filter(u8::is_ascii_graphic).map(char::from).collect();
            (!text.is_empty()).then(|| text[text.len().saturating_sub(SERIAL_CHARS_MAX)..].to_owned())
        };
        sources.into_iter().find_map(read).unwrap_or_default()
    }

    /// Refuses a device of dm-multipath, and each of its paths.
    pub fn check_no_multipath(&self) -> Result<()> {
        paths::check_no_multipath(&self.path, &self.sys)
    }

    /// Refuses a disk that is in use or unsuitable. From now on the kernel lets nobody mount it or its partitions.
    pub fn claim(&mut self) -> Result<()> {
        self.claim_path()?;
        self.claim_other_paths()?;
        let path = &self.path;
        if attribute(&self.sys, "ro") == "1" {
            return Err(CliError::usage(format!(
                "{path} is read-only; choose another disk"
            )));
        }
        if matches!(attribute(&self.sys, "ext_range").as_str(), "" | "1") {
            return Err(CliError::usage(format!(
                "{path} is a partition or a logical volume, but Ceph needs a whole disk; `lsblk --nodeps` lists them"
            )));
        }
        let sector_bytes = self.contents.sector_bytes;
        if !matches!(sector_bytes, 512 | 4096) {
            return Err(CliError::usage(format!(
                "{path} has sectors of {sector_bytes} bytes, expected 512 or 4096; choose another disk"
            )));
        }
        Ok(())
    }

    fn claim_path(&mut self) -> Result<()> {
        let path = &self.path;
        check_unused(path, &self.sys)?;
        if self.claim.is_none() {
            let claim = self
                .reopen(false, OFlag::O_EXCL)
                .map_err(|error| match error.kind() {
                    ErrorKind::ResourceBusy => busy(path, "is held by swap, a file system or a program"),
                    _ => CliError::io(path, &error),
                })?;
            self.claim = Some(claim);
        }
        Ok(())
    }

    /// The kernel takes each path for a disk of its own, so a claim of one does not notice a mount through another.
    fn claim_other_paths(&mut self) -> Result<()> {
        self.other_paths.clear();
        for sys in paths::with_same_id(&self.sys, Path::new(SYS_BLOCK)) {
            let name = format!("{}, which is also {},", self.path, node(&sys));
            match Self::open(&node(&sys)) {
                Ok(other) if self.contents.differs_from(&other.contents) => {}
                Ok(mut other) => {
                    other.path = name;
                    other.claim_path()?;
                    self.other_paths.push(other);
                }
                // The path is offline.
                Err(_) => check_unused(&name, &sys)?,
            }
        }
        Ok(())
    }

    fn reopen(&self, writes: bool, flags: OFlag) -> io::Result<File> {
        open_direct(
            &format!("/proc/self/fd/{}", self.contents.file.as_raw_fd()),
            writes,
            flags,
        )
    }

    /// Replaces the contents of a claimed disk with the empty partition of OSD `uuid`.
    pub fn overwrite(&mut self, uuid: &str) -> Result<()> {
        let claim = self
            .claim
            .as_ref()
            .ok_or_else(|| unfit(format!("{} was not checked", self.path)))?;
        let _inherited = tools::share(claim)?;
        self.contents.file = self.reopen(true, OFlag::empty()).map_err(failed(&self.path))?;
        self.lock()?;
        self.forget_partitions()?;
        self.other_paths.iter().try_for_each(Self::forget_partitions)?;
        self.contents.overwrite(&self.path, uuid)?;
        for other in &self.other_paths {
            // Each path has its own page cache, which may still have the old table.
            let path = node(&other.sys);
            let _ = tools::run(&["blockdev", "--flushbufs", &path]);
            // This fails for an offline path, and for another blank disk with the same ID.
            let _ = tools::run(&["partx", "--update", &path]);
        }
        Ok(())
    }

    fn forget_partitions(&self) -> Result<()> {
        if !partitions(&self.sys).is_empty() {
            // This changes only the kernel's list, and fails while any program has a partition open.
            let disk = node(&self.sys);
            let deleted = tools::run(&["partx", "--delete", &disk]);
            if !partitions(&self.sys).is_empty() {
                let _ = tools::run(&["partx", "--update", &disk]);
                let cause = deleted.err().map(|failure| failure.message).unwrap_or_default();
                return Err(in_use(format!(
                    "{} is held through a partition; release it first",
                    self.path
                ))
                .followed_by(&cause));
            }
        }
        Ok(())
    }

    /// Keeps udev from opening and recreating partitions until [`Self::release`]. See systemd's "Locking Block Device Access".
    fn lock(&self) -> Result<()> {
        let shared = tools::share(&self.contents.file)?;
        let number = shared.as_raw_fd().to_string();
        let locked = tools::run(&["flock", "--timeout", LOCK_TIMEOUT_S, &number]);
        locked.map(drop).map_err(|_| {
            in_use(format!(
                "{} is held by a program's lock; `lslocks` shows which",
                self.path
            ))
        })
    }

    /// Gives the OSD's partition to the user `ceph`. Returns its path, and a descriptor that keeps udev from recreating it.
    pub async fn open_partition(&self, setup: &Setup) -> Result<(String, File)> {
        self.check_no_multipath()?;
        if only_partition(&self.sys).is_none() {
            tools::run(&["partx", "--update", &node(&self.sys)])?;
        }
        let open = || {
            let sys = only_partition(&self.sys)?;
            let file = File::open(node(&sys)).ok()?;
            (device_number(&file.metadata().ok()?)? == attribute(&sys, "dev")).then(|| (node(&sys), file))
        };
        let status = |found: &Option<(String, File)>| match found {
            Some(_) => WaitStatus::Done,
            None => WaitStatus::Pending(String::new()),
        };
        let what = format!("the partition of {}", self.path);
        let found = setup
            .wait(&what, "see `dmesg`, and repeat this command")
            .until(async || Ok(open()), status)
            .await?;
        let (path, file) = found.ok_or_else(|| unfit(format!("{what} is missing")))?;
        let user = tools::ceph_user()?;
        fchown(&file, Some(user.uid.as_raw()), Some(user.gid.as_raw())).map_err(failed(&path))?;
        Ok((path, file))
    }

    /// Ends the claim, because Ceph opens the partition exclusively.
    pub fn release(&mut self) -> Result<()> {
        self.contents.file = self.reopen(false, OFlag::empty()).map_err(failed(&self.path))?;
        self.claim = None;
        self.other_paths.clear();
        Ok(())
    }
}

fn check_unused(path: &str, sys: &Path) -> Result<()> {
    let mut devices = partitions(sys);
    devices.push(sys.to_owned());
    holders::find(&devices).map_or(Ok(()), |cause| Err(busy(path, &cause)))
}

fn busy(path: &str, cause: &str) -> CliError {
    in_use(format!(
        "{path} {cause}; release it first, or choose another disk"
    ))
}

fn open_direct(path: &str, writes: bool, flags: OFlag) -> io::Result<File> {
    File::options()
        .read(true)
        .write(writes)
        .custom_flags((flags | OFlag::O_DIRECT).bits())
        .open(path)
}

fn partitions(sys: &Path) -> Vec<PathBuf> {
    let mut found = entries(sys);
    found.retain(|entry| entry.join("partition").exists());
    found
}

fn only_partition(sys: &Path) -> Option<PathBuf> {
    match &partitions(sys)[..] {
        [only] if attribute(only, "start") == PARTITION_START => Some(only.clone()),
        _ => None,
    }
}
