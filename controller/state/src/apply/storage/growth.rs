//! Resizes a volume. A new size takes effect only after a host has tested it in the pool.
//!
//! ```text
//!                             ┌─ FILLED ───────────────────────────► it becomes `size_bytes`
//!   ResizeVolume ─ `growth` ──┤
//!                             └─ FAILED, or a resize to the old size ► it is withdrawn
//! ```
//!
//! The trial uses a scratch file, and only `size_bytes` makes a volume's file grow. So no guest sees more than `size_bytes`,
//! and a trial that is lost, repeated or late does no harm. If no host can try a size, it applies at once.
//!
//! A size that was not tried may exceed the pool's limit. No file and no guest can have had it, so it is the only one that is
//! ever lowered: to the size of the file, which the trial then reports.

use drover_proto::v1::{
    CommandResponse, GrowthReport, Reason, ReportVolumeRequest, ResizeVolume, VmSpec, Volume, VolumeGrowth,
    VolumeUpdate,
};
use drover_proto::{ApiError, Code, text};

use super::volumes::{answer, unknown_news};
use crate::apply::{Applied, Tx, bounded, reason};
use crate::conflicts::{Intent, check_free};
use crate::dependents::check_volume_resizable;
use crate::event_kind;
use crate::fields;
use crate::reasons::with_code;
use crate::state::{State, snapshot_number, specs_of};
use crate::storage::growth::{check_fits, check_users_idle, is_oversized};

impl Tx<'_> {
    pub(crate) fn resize_volume(&mut self, resize: &ResizeVolume) -> Applied {
        let (name, bytes) = (&resize.name, resize.size_bytes);
        let mut volume = self.known_volume(name)?.clone();
        check_resize(self.state, &volume, bytes)?;
        let (has, caller) = (volume.size_bytes, self.caller);
        if bytes == has {
            if volume.growth.is_some_and(|growth| growth.size_bytes > has) {
                let why = reason(Code::Cancelled, format!("cancelled by {caller}"));
                return Ok(self.withdraw_growth(volume, why));
            }
            return Ok(answer(volume));
        }
        check_volume_resizable(self.state, name)?;
        check_fits(self.state, "size_bytes", &volume.pool, bytes)?;
        (volume.growth, volume.growth_failure) = (None, None);
        if bytes > has && self.state.trial_host(&volume.pool).is_some() {
            volume.growth = Some(self.new_growth(bytes));
            let message = format!("{caller} is resizing {name} to {} MiB", bytes >> 20);
            return Ok(self.record_volume(event_kind!("volume.resizing"), volume, message));
        }
        set_size(&mut volume, bytes);
        let message = format!("{caller} resized {name} to {} MiB", bytes >> 20);
        Ok(self.record_volume(event_kind!("volume.resized"), volume, message))
    }

    fn new_growth(&self, size_bytes: u64) -> VolumeGrowth {
        VolumeGrowth {
            id: self.new_content_id(),
            size_bytes,
        }
    }

    /// Requests a size check of the volumes that were resized beyond their pools' limits.
    pub(crate) fn recheck_sizes(&mut self) {
        let resized = self
            .state
            .volumes
            .values()
            .filter(|volume| volume.initial_bytes > 0);
        let names: Vec<String> = resized.map(|volume| volume.name.clone()).collect();
        for name in names {
            self.recheck_size(&name);
        }
    }

    /// Requests a size check of the volume if it was resized beyond its pool's limit.
    pub(super) fn recheck_size(&mut self, name: &str) {
        let is_due = |volume: &&Volume| {
            volume.initial_bytes > 0 && volume.growth.is_none() && is_oversized(self.state, volume)
        };
        let Some(mut volume) = self.state.volume(name).filter(is_due).cloned() else {
            return;
        };
        volume.growth = Some(self.new_growth(volume.size_bytes));
        let message = format!(
            "{name} was resized beyond the limit of pool {}; a host checks its file",
            volume.pool
        );
        self.record_volume(event_kind!("volume.resizing"), volume, message);
    }

    /// Applies a host's report on whether the pool can hold a volume's new size.
    pub(super) fn report_growth(&mut self, report: &ReportVolumeRequest, trial: GrowthReport) -> Applied {
        let is_awaited = |volume: &&Volume| {
            volume.growth.is_some_and(|growth| growth.id == trial.id)
                && volume.content_id == report.content_id
                && self.state.growth_host(volume) == Some(report.host.as_str())
        };
        let Some(mut volume) = self.state.volume(&report.volume).filter(is_awaited).cloned() else {
            return Ok(CommandResponse::default());
        };
        match report.news() {
            VolumeUpdate::Filled => Ok(self.confirm_growth(volume)),
            VolumeUpdate::Failed => {
                if let Some(file_bytes) = trial.file_bytes {
                    self.correct_size(&mut volume, file_bytes);
                }
                let unsaid = || reason(Code::Internal, "its host gave no reason");
                let why = report.reason.as_ref().map_or_else(unsaid, bounded);
                Ok(self.withdraw_growth(volume, why))
            }
            other => Err(unknown_news(other)),
        }
    }

    fn confirm_growth(&mut self, mut volume: Volume) -> CommandResponse {
        let bytes = volume.growth.unwrap_or_default().size_bytes;
        if bytes > volume.size_bytes {
            // Check again, because a snapshot taken since the resize request may block the resize.
            if let Err(fault) = check_volume_resizable(self.state, &volume.name) {
                return self.withdraw_growth(volume, fault.into());
            }
            set_size(&mut volume, bytes);
        }
        volume.growth = None;
        let message = format!("{} was resized to {} MiB", volume.name, volume.size_bytes >> 20);
        self.record_volume(event_kind!("volume.resized"), volume, message)
    }

    fn withdraw_growth(&mut self, mut volume: Volume, why: Reason) -> CommandResponse {
        let (growth, why) = (volume.growth.take().unwrap_or_default(), self.stored(why));
        let message = text![
            format!(
                "{} has {} MiB, its resize to {} MiB was withdrawn: ",
                volume.name,
                volume.size_bytes >> 20,
                growth.size_bytes >> 20
            ),
            with_code(&why)
        ];
        volume.growth_failure = Some(why);
        self.record_volume(event_kind!("volume.resize_failed"), volume, message)
    }

    /// Replaces a size that the pool cannot hold with the file's actual size, in the volume and in its snapshots.
    fn correct_size(&mut self, volume: &mut Volume, file_bytes: u64) {
        let wrong = volume.size_bytes;
        let bytes = match file_bytes {
            0 => volume.initial_bytes,
            bytes => bytes,
        };
        let is_plausible =
            (volume.initial_bytes..wrong).contains(&bytes) && fields::volume_bytes("", bytes).is_ok();
        if !is_plausible || !is_oversized(self.state, volume) {
            return;
        }
        volume.size_bytes = bytes;
        if volume.initial_bytes == bytes {
            volume.initial_bytes = 0;
        }
        let is_wrong = |then: &Volume| {
            then.name == volume.name && (then.content_id, then.size_bytes) == (volume.content_id, wrong)
        };
        let snapshots = self.state.snapshots();
        let numbers: Vec<u64> = snapshots
            .filter(|snapshot| snapshot.volumes.iter().any(is_wrong))
            .filter_map(|snapshot| snapshot_number(&snapshot.id))
            .collect();
        for number in numbers {
            let snapshot = self.state.snapshots.get_mut(&number);
            let volumes = snapshot.into_iter().flat_map(|snapshot| &mut snapshot.volumes);
            for then in volumes.filter(|then| is_wrong(then)) {
                then.size_bytes = bytes;
            }
        }
    }
}

fn set_size(volume: &mut Volume, bytes: u64) {
    if volume.initial_bytes == 0 && bytes > volume.size_bytes {
        volume.initial_bytes = volume.size_bytes;
    }
    volume.size_bytes = bytes;
}

fn check_resize(state: &State, volume: &Volume, bytes: u64) -> Result<(), ApiError> {
    let (name, has) = (&volume.name, volume.size_bytes);
    if volume.is_on_export() {
        let message = format!(
            "{name} is on the export {}, whose size is only read when the volume is created: delete the volume (this keeps the data) and create it again",
            volume.export
        );
        return Err(ApiError::new(Code::InvalidArgument, message).field("name"));
    }
    let stores_variables = |spec: &&VmSpec| spec.variables_volume() == Some(name.as_str());
    if let Some(spec) = state
        .vms_with_volume(name)
        .flat_map(specs_of)
        .find(stores_variables)
    {
        let message = format!(
            "volume {name} stores the UEFI variables of {}, whose size is fixed",
            spec.name
        );
        return Err(ApiError::new(Code::InvalidArgument, message).field("name"));
    }
    fields::volume_bytes("size_bytes", bytes)?;
    check_free(Intent::UseVolume, "name", volume)?;
    if bytes < has && volume.growth.is_some_and(|growth| growth.size_bytes <= has) {
        let message =
            format!("a host has yet to check the size of volume {name}; wait until this is complete");
        return Err(ApiError::new(Code::VolumeNotReady, message).field("name"));
    }
    // Shrinking is allowed for a volume created above the pool's size limit, because it has never had a file.
    let is_unused = || !volume.initialized && volume.initial_bytes == 0 && volume.image.is_empty();
    if bytes < has && !(is_unused() && is_oversized(state, volume)) {
        let message = format!("size_bytes is {bytes}, but volume {name} has {has}; volumes can only grow");
        return Err(ApiError::new(Code::InvalidArgument, message).field("size_bytes"));
    }
    check_users_idle(state, name)
}
