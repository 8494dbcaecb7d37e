//! Decides what may be done with a disk. Only the marks on a disk identify it, because its name can change with each boot.

#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::path::Path;

use drover_proto::v1::{CephDaemon, CephPhase};

use super::layout::Marks;
use super::maps::Osd;
use super::tools::conflict;
use crate::failure::{CliError, Exit, Result};

/// A disk or file that could hold an OSD.
pub struct Candidate {
    /// As the user has named it. For a file that does not exist yet, its folder.
    pub path: String,
    pub serial: String,
    pub size_bytes: u64,
    pub marks: Marks,
}

/// What the cluster, Ceph and this host know about OSDs.
pub struct Known<'a> {
    pub host: &'a str,
    pub address: IpAddr,
    pub fsid: &'a str,
    pub records: &'a [CephDaemon],
    /// `None`: Ceph was not asked yet, so the verdict serves only to refuse early.
    pub map: Option<&'a [Osd]>,
    /// The UUIDs on this host's disks.
    pub present: &'a [String],
}

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The disk is or was in this Ceph. Only the map can tell which.
    AskCeph,
    /// The disk is this OSD, and keeps its data.
    Start { uuid: String, number: u32 },
    /// The disk may be formatted unless it is in use. `uuid` is that of an unfinished OSD to continue.
    Format { uuid: Option<String>, data: Data },
}

/// What a format does about data on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data {
    Erase,
    /// Erase what an interrupted format has written, unless the disk has got another signature since.
    EraseRemains,
    Refuse,
    /// Refuse despite `--wipe`, because an earlier run may have meant another disk by this name.
    RefuseRenamed,
}

pub fn in_use(message: String) -> CliError {
    CliError::new(Exit::Refused, "disk_in_use", message)
}

impl Known<'_> {
    pub fn judge(&self, disk: &Candidate, wipe: bool) -> Result<Verdict> {
        let label = disk.marks.label.as_ref();
        let is_of_this_ceph = label.is_some_and(|label| {
            label.fsid.as_deref() == Some(self.fsid) || self.record(&label.uuid).is_some()
        });
        if is_of_this_ceph && self.map.is_none() {
            return Ok(Verdict::AskCeph);
        }
        let mut uuids = label.map(|label| &label.uuid).into_iter().chain(&disk.marks.uuid);
        match uuids.find(|uuid| self.record(uuid).is_some() || self.osd(uuid).is_some()) {
            Some(uuid) => self.judge_member(disk, uuid, wipe),
            None => Ok(self.judge_new(disk, wipe)),
        }
    }

    /// For a disk with the mark of the existing OSD `uuid`.
    fn judge_member(&self, disk: &Candidate, uuid: &str, wipe: bool) -> Result<Verdict> {
        let (record, osd) = (self.record(uuid), self.osd(uuid));
        let (path, label) = (&disk.path, disk.marks.label.as_ref());
        let name = osd.map_or_else(|| uuid.to_owned(), |osd| format!("osd.{}", osd.number));
        let host = record.map_or(self.host, |record| record.host.as_str());
        let remove = format!("ctl ceph remove-disk {host}:{name}");
        if osd.is_some_and(|osd| osd.runs_elsewhere(self.address)) {
            return Err(in_use(format!(
                "{path} is held by {name}, which runs on another host; stop it there first"
            )));
        }
        let phase = record.map(CephDaemon::phase);
        // The disk of a removed host may run elsewhere, so that Ceph can copy its data.
        if phase == Some(CephPhase::Purging)
            || (phase == Some(CephPhase::Leaving) && (wipe || host == self.host))
        {
            return Err(conflict(format!(
                "{path} is {name}, which is being removed; wait for that, or run `{remove} --cancel`"
            )));
        }
        let is_intact =
            disk.marks.uuid.as_deref() == Some(uuid) && label.is_none_or(|label| label.uuid == uuid);
        let is_formatted = label.is_some_and(|label| label.is_ready);
        if is_intact
            && is_formatted
            && let Some(osd) = osd
        {
            return Ok(Verdict::Start {
                uuid: uuid.to_owned(),
                number: osd.number,
            });
        }
        // An OSD enters the map before it gets its label.
        let has_never_run = osd.map_or(label.is_none(), |osd| osd.up_from == 0);
        if is_intact
            && !is_formatted
            && has_never_run
            && phase == Some(CephPhase::Joining)
            && host == self.host
        {
            let data = match (wipe, label) {
                (true, _) => Data::Erase,
                (false, Some(_)) => Data::EraseRemains,
                (false, None) => Data::Refuse,
            };
            return Ok(Verdict::Format {
                uuid: Some(uuid.to_owned()),
                data,
            });
        }
        Err(in_use(format!(
            "{path} is held by {name}, but is not an intact, whole disk of that OSD; to give up its data, run `{remove} --lost`, and then use --wipe"
        )))
    }

    fn judge_new(&self, disk: &Candidate, wipe: bool) -> Verdict {
        let own = || {
            self.records
                .iter()
                .filter(|record| record.is_osd() && record.host == self.host)
        };
        let is_absent = |record: &CephDaemon| !self.present.contains(&record.id);
        let has_name = |record: &CephDaemon| Path::new(&record.device).starts_with(&disk.path);
        let is_same = |record: &CephDaemon| {
            !disk.serial.is_empty()
                && record.serial == disk.serial
                && record.size_bytes == disk.size_bytes
                && is_absent(record)
        };
        let data = match wipe {
            true if own().any(|record| has_name(record) && !is_same(record)) => Data::RefuseRenamed,
            true => Data::Erase,
            false => Data::Refuse,
        };
        // Such a record was left before anything was formatted. It lends its UUID, but permits nothing.
        let unused = own().find(|record| {
            record.phase() == CephPhase::Joining
                && self.osd(&record.id).is_none()
                && is_absent(record)
                && (has_name(record) || is_same(record))
        });
        Verdict::Format {
            uuid: unused.map(|record| record.id.clone()),
            data,
        }
    }

    fn record(&self, uuid: &str) -> Option<&CephDaemon> {
        self.records.iter().find(|record| record.id == uuid)
    }

    fn osd(&self, uuid: &str) -> Option<&Osd> {
        self.map?.iter().find(|osd| osd.uuid == uuid)
    }
}
