//! The disk or file of an OSD, and the checks before it is overwritten.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use drover_proto::ceph::is_uuid;
use drover_views::units::bytes;
use nix::fcntl::OFlag;
use nix::sys::statvfs::statvfs;

use super::contents::{Contents, SAMPLES};
use super::disk::Disk;
use super::holders::entries;
use super::layout::{LABEL_BYTES, Label, MIB, Marks};
use super::maps::Osd;
use super::state::Setup;
use super::tools::conflict;
use super::verdict::{Candidate, Data, Known, Verdict, in_use};
use crate::failure::{CliError, Exit, Result};
use crate::setup::files::failed;

/// Has the file of `--file`, named `UUID.img`.
pub const FILES_DIR: &str = "/var/lib/ceph/drover";
/// An empty OSD already uses 300 MiB.
const SIZE_BYTES_MIN: u64 = 1 << 30;
/// Space that a file must leave for the monitor and the system.
const FREE_BYTES_MIN: u64 = 2 << 30;
const IF_RESTORED: &str =
    "if the cluster was restored from a backup, run `ctl ceph join` first on a host that still has /etc/ceph";

/// A disk or a file.
pub struct Device {
    pub candidate: Candidate,
    /// `None`: it is a file.
    pub disk: Option<Disk>,
    /// Whether the user has allowed its data to be destroyed.
    pub wipe: bool,
    /// Whether its samples were found blank since it was claimed.
    is_sampled: bool,
}

impl Device {
    fn new(path: String, size_bytes: u64, marks: Marks, disk: Option<Disk>) -> Self {
        let serial = disk.as_ref().map(Disk::serial).unwrap_or_default();
        Self {
            candidate: Candidate {
                path,
                serial,
                size_bytes,
                marks,
            },
            disk,
            wipe: false,
            is_sampled: false,
        }
    }

    pub fn disk(path: &Path) -> Result<Self> {
        let path = std::path::absolute(path)
            .map_err(failed(path.display()))?
            .display()
            .to_string();
        let disk = Disk::open(&path)?;
        let marks = disk.contents.marks().map_err(failed(&path))?;
        Ok(Self::new(path, disk.contents.size_bytes, marks, Some(disk)))
    }

    /// This host's one file, which need not exist.
    pub fn file(size_mib: u64, setup: &mut Setup) -> Result<Self> {
        let size_bytes = size_mib.saturating_mul(MIB);
        setup.warn("a file is slow, and is lost with the system disk; use it only for trials".to_owned());
        let mut device = Self::existing_file()?
            .unwrap_or_else(|| Self::new(FILES_DIR.to_owned(), 0, Marks::default(), None));
        let found = &mut device.candidate;
        let is_kept = found
            .marks
            .label
            .as_ref()
            .is_some_and(|label| label.is_ready && setup.osd(&label.uuid).is_some());
        if is_kept && found.size_bytes != size_bytes {
            return Err(CliError::usage(format!(
                "--file {}: a host has only one file, and {} has {}; add a disk instead",
                bytes(size_bytes),
                found.path,
                bytes(found.size_bytes)
            )));
        }
        check_space(size_bytes.saturating_sub(found.size_bytes))?;
        found.size_bytes = size_bytes;
        Ok(device)
    }

    fn existing_file() -> Result<Option<Self>> {
        let found = entries(Path::new(FILES_DIR)).into_iter().find_map(|path| {
            let uuid = path.file_name()?.to_str()?.strip_suffix(".img")?;
            is_uuid(uuid).then(|| (path.display().to_string(), uuid.to_owned()))
        });
        let Some((path, uuid)) = found else {
            return Ok(None);
        };
        let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
        let file = File::options()
            .read(true)
            .custom_flags(flags.bits())
            .open(&path)
            .map_err(failed(&path))?;
        let size_bytes = file.metadata().map_err(failed(&path))?.len();
        let mut head = Vec::new();
        file.take(LABEL_BYTES)
            .read_to_end(&mut head)
            .map_err(failed(&path))?;
        let marks = Marks {
            uuid: Some(uuid),
            label: Label::parse(&head),
        };
        Ok(Some(Self::new(path, size_bytes, marks, None)))
    }

    /// This host's readable devices that were prepared for an OSD, each with its UUID.
    pub fn marked() -> Vec<(String, Self)> {
        let disks = Disk::list()
            .into_iter()
            .filter_map(|path| Self::disk(Path::new(&path)).ok());
        let all = disks.chain(Self::existing_file().ok().flatten());
        all.filter_map(|device| Some((device.candidate.marks.uuid.clone()?, device)))
            .collect()
    }

    /// The verdict by the marks alone. It does not permit a format.
    pub fn judge(&self, setup: &Setup, map: Option<&[Osd]>, present: &[String]) -> Result<Verdict> {
        let known = Known {
            host: &setup.host,
            address: setup.address,
            fsid: &setup.identity.fsid,
            records: &setup.cluster.daemons,
            map,
            present,
        };
        known.judge(&self.candidate, self.wipe)
    }

    /// Writes nothing. After [`Verdict::Format`] a disk is claimed, and no data was found that must be kept.
    pub fn check(&mut self, setup: &Setup, map: Option<&[Osd]>) -> Result<Verdict> {
        if let Some(disk) = &self.disk {
            disk.check_no_multipath()?;
        }
        let present: Vec<String> = Self::marked().into_iter().map(|(uuid, _)| uuid).collect();
        let verdict = self.judge(setup, map, &present)?;
        let Verdict::Format { uuid, data } = &verdict else {
            return Ok(verdict);
        };
        let Candidate {
            path,
            marks,
            size_bytes,
            ..
        } = &self.candidate;
        if let Some(disk) = &mut self.disk {
            disk.claim()?;
            if disk.contents.marks().map_err(failed(path))? != *marks {
                return Err(in_use(format!(
                    "{path} has changed during the checks; find out what writes to it"
                )));
            }
        }
        let found = match data {
            Data::Erase => None,
            Data::EraseRemains => self.find_later_use(),
            Data::Refuse | Data::RefuseRenamed => {
                self.find_data(uuid.is_some() && *uuid == marks.uuid, setup)?
            }
        };
        if let Some(found) = found {
            let remedy = match data {
                Data::RefuseRenamed => {
                    "an earlier `ctl ceph join` may have meant another disk by this name. To use --wipe, check the disk with `lsblk -o +SERIAL`, and give another of its names in /dev/disk/by-id"
                }
                _ => "check that you mean this one, and add --wipe to destroy the data",
            };
            return Err(CliError::new(
                Exit::Refused,
                "disk_has_data",
                format!("{path} has data ({found}); {remedy}"),
            ));
        }
        self.is_sampled |= matches!(data, Data::Refuse | Data::RefuseRenamed);
        if *size_bytes < SIZE_BYTES_MIN {
            return Err(CliError::usage(format!(
                "{path}: an OSD needs at least 1 GiB, got {}",
                bytes(*size_bytes)
            )));
        }
        Ok(verdict)
    }

    /// Describes the data on the device. The table of an unfinished OSD is not data.
    fn find_data(&self, is_unfinished: bool, setup: &Setup) -> Result<Option<String>> {
        let Candidate { path, marks, .. } = &self.candidate;
        if marks.label.is_some() || (marks.uuid.is_some() && !is_unfinished) {
            return Ok(Some(match self.fsid() {
                Some(fsid) if fsid == setup.identity.fsid => "an OSD that was removed".to_owned(),
                Some(fsid) if setup.identity.fsid.is_empty() => {
                    format!("an OSD of Ceph {fsid}; {IF_RESTORED}")
                }
                Some(fsid) => format!("an OSD of another Ceph, {fsid}"),
                None => "the partition or label of an unknown OSD".to_owned(),
            }));
        }
        let Some(Disk { contents, .. }) = &self.disk else {
            return Ok(None);
        };
        let range = contents.extent(is_unfinished);
        let mut parts = contents.signature_ranges(&range);
        if !self.is_sampled {
            setup.out.note(&format!("checking {path} for data at both ends, at the places of Ceph's labels, and in {SAMPLES} samples"));
            parts.extend(contents.sample_ranges(&range));
        }
        let found = contents.find_data(&parts).map_err(failed(path))?;
        Ok(found.map(|offset| describe(contents, is_unfinished, offset)))
    }

    /// Describes what the disk was used for after its format was interrupted.
    fn find_later_use(&self) -> Option<String> {
        match self.disk.as_ref()?.contents.later_signatures() {
            Ok(kinds) => (!kinds.is_empty()).then(|| kinds.join(", ")),
            // `blkid` also fails if it finds several file systems.
            Err(failure) => Some(failure.message),
        }
    }

    fn fsid(&self) -> Option<&str> {
        self.candidate.marks.label.as_ref()?.fsid.as_deref()
    }
}

/// Refuses to create a Ceph beside the disks of an earlier one, whose place in a restored cluster it would take.
pub fn check_no_earlier_ceph() -> Result<()> {
    for (_, device) in Device::marked() {
        if let Some(fsid) = device.fsid() {
            let path = &device.candidate.path;
            let argument = if device.disk.is_some() {
                path.as_str()
            } else {
                "--file SIZE"
            };
            return Err(conflict(format!(
                "{path} is an OSD of Ceph {fsid}, of which the cluster has no record; {IF_RESTORED}. To create a new Ceph, remove it, or destroy its data with `ctl ceph join {argument} --wipe`"
            )));
        }
    }
    Ok(())
}

fn describe(contents: &Contents, is_unfinished: bool, offset: u64) -> String {
    let kinds = match is_unfinished {
        true => contents.later_signatures(),
        false => contents.signatures(contents.extent(false)),
    };
    match kinds {
        Ok(kinds) if !kinds.is_empty() => kinds.join(", "),
        _ => format!("of an unknown kind, in the sector at byte {offset}"),
    }
}

fn check_space(needed_bytes: u64) -> Result<()> {
    let space = statvfs(FILES_DIR)
        .or_else(|_| statvfs("/var/lib/ceph"))
        .map_err(std::io::Error::from)
        .map_err(failed(FILES_DIR))?;
    let free_bytes = space.blocks_available().saturating_mul(space.fragment_size());
    if needed_bytes > free_bytes.saturating_sub(FREE_BYTES_MIN) {
        return Err(CliError::usage(format!(
            "--file needs {}, but {FILES_DIR} has {} free, of which 2 GiB must remain; choose a smaller size",
            bytes(needed_bytes),
            bytes(free_bytes)
        )));
    }
    Ok(())
}
