//! Creating, importing and deleting volumes. Agents manage the files (docs/internals/node-agent.md).

use std::collections::BTreeMap;

use drover_proto::text::Text;
use drover_proto::v1::{
    CommandResponse, CreateVolume, DeleteVolume, ReportVolumeRequest, SetVolumeBackupRequest, TrashKind,
    VmDisk, VmSpec, Volume, VolumeUpdate,
};
use drover_proto::{ApiError, Code, text};

use crate::apply::{Applied, Tx, applied, bounded, reason};
use crate::conflicts::{Intent, check_free};
use crate::dependents::check_volume_unused;
use crate::event_kind;
use crate::fields::{invalid, quoted};
use crate::hosts::has_pool;
use crate::levels::{FINAL_FAILURES, FOLLOWING_VOLUMES, LOCAL_POOLS, VOLUME_IDENTITIES};
use crate::limits::VOLUMES_MAX;
use crate::notifications::EventKind;
use crate::reasons::{stored, with_code};
use crate::requests::validate;
use crate::state::{content_to_fill, spec_of};
use crate::storage::growth::check_fits;
use crate::storage::local_pools::unavailable_reason;
use crate::storage::pool_choice::{HostPools, check_not_cordoned, instead_of_default};
use crate::storage::variables::boot_volume;
use crate::storage::volumes;
use crate::vms::uuid;

impl Tx<'_> {
    /// The first writer generation of a volume. The fencing token beside the file outlives the volume, so a new volume of
    /// the same name, in this or another cluster on the same storage, must start with a higher one.
    pub(crate) fn first_writer_generation(&self) -> u64 {
        let backup = self.state.restored_backup;
        backup
            .map_or(0, |backup| backup.generation_floor + 1)
            .max(self.rising_ms())
    }

    pub(crate) fn create_volume(&mut self, create: &CreateVolume) -> Applied {
        let mut volume = validate::volume(create.volume.as_ref())?;
        let asked = create.volume.as_ref().map(|asked| asked.kept_for.as_slice());
        volume.kept_for = self.team_of_new_volume(asked.unwrap_or_default())?;
        volume.backup_excluded = create.volume.as_ref().is_some_and(|asked| asked.backup_excluded);
        volume.protected = create.volume.as_ref().is_some_and(|asked| asked.protected);
        let name = volume.name.clone();
        if self.state.volumes.contains_key(&name) {
            let message = format!("volume {} already exists", quoted(&name));
            return Err(ApiError::new(Code::VolumeExists, message).field("volume.name"));
        }
        if self.state.volumes.len() >= VOLUMES_MAX {
            let message = format!(
                "the cluster has {VOLUMES_MAX} volumes, the maximum: {name} cannot be added; delete one first"
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("volume.name"));
        }
        self.check_team_volumes("volume.name", &volume.kept_for, 1)?;
        if volume.is_on_export() {
            return self.create_nbd_volume(volume);
        }
        if let Some(pool) = instead_of_default(self.state, &volume) {
            if !volume.image.is_empty() {
                check_not_cordoned(self.state, pool, &volume.image)?;
            }
            (volume.pool, volume.unplaced) = (pool.to_owned(), volume.image.is_empty());
        }
        if !self.state.hosts().any(|host| has_pool(host, &volume.pool)) {
            let message = format!("no host has a pool {}; see `ctl pool list`", quoted(&volume.pool));
            return Err(ApiError::new(Code::PoolNotFound, message).field("volume.pool"));
        }
        if self.state.feature_level >= LOCAL_POOLS
            && !volume.unplaced
            && let Some(why) = unavailable_reason(self.state, &volume.pool)
        {
            let message = format!("{why}; wait for it, or choose another pool");
            return Err(ApiError::new(Code::HostDown, message).field("volume.pool"));
        }
        let mut volume = self.new_volume(volume);
        if !volume.image.is_empty() {
            let image = volumes::resolve_image(self.state, &volume)?;
            (volume.size_bytes, volume.image_blake3) = (image.size_bytes, image.blake3);
            volume.importing = true;
        }
        check_fits(self.state, "volume.size_bytes", &volume.pool, volume.size_bytes)?;
        let message = match volume.image.as_str() {
            "" => format!("{} created {name}", self.caller),
            image => format!("{} created {name} from image {image}", self.caller),
        };
        self.state.volumes.insert(name.clone(), volume.clone());
        self.event(event_kind!("volume.created"), format!("volume/{name}"), message);
        Ok(answer(volume))
    }

    /// The record of a new volume in a pool.
    pub(crate) fn new_volume(&self, volume: Volume) -> Volume {
        Volume {
            created_ms: self.now_ms,
            writer_generation: self.first_writer_generation(),
            content_id: self.new_content_id(),
            ..self.with_identity(volume)
        }
    }

    /// The prefix `volume/` prevents collisions with the UUIDs of VMs.
    pub(super) fn new_volume_uuid(&self, name: &str) -> String {
        self.new_uuid(&format!("volume/{name}"))
    }

    /// Gives a new volume its UUID and its stored name.
    pub(super) fn with_identity(&self, mut volume: Volume) -> Volume {
        if self.state.feature_level >= VOLUME_IDENTITIES {
            let name = volume.name.clone();
            volume.set_names(&name, &self.state.free_stored_name(&name));
            volume.uuid = self.new_volume_uuid(&name);
        }
        volume
    }

    /// Completes the identity of a disk's volume, which the VM's host is going to store with the data.
    fn update_identity(&mut self, vm: &str, disk: &VmDisk) {
        let known = self.state.volume(&disk.volume);
        let Some(known) = known.filter(|_| self.state.feature_level >= VOLUME_IDENTITIES) else {
            return;
        };
        let uuid = uuid::of_volume(self.state, known);
        if let Some(volume) = self.state.volumes.get_mut(&disk.volume) {
            volume.uuid = uuid;
            if !disk.read_only {
                (if disk.uefi_variables { vm } else { "" }).clone_into(&mut volume.variables_of);
            }
        }
    }

    /// Creates a volume on an NBD export, which has its content already.
    fn create_nbd_volume(&mut self, volume: Volume) -> Applied {
        if let Some(other) = self
            .state
            .volumes
            .values()
            .find(|other| other.export == volume.export)
        {
            let message = format!(
                "volume {1} already uses the export {0}",
                volume.export, other.name
            );
            return Err(ApiError::new(Code::VolumeExists, message).field("volume.export"));
        }
        let volume = Volume {
            created_ms: self.now_ms,
            writer_generation: self.first_writer_generation(),
            ..self.with_identity(volume)
        };
        let (name, export) = (&volume.name, &volume.export);
        let message = format!("{} created {name} on {export}", self.caller);
        Ok(self.record_volume(event_kind!("volume.created"), volume, message))
    }

    /// Looks up a volume. The error refers to the request field `name`.
    pub(crate) fn known_volume(&self, name: &str) -> Result<&Volume, ApiError> {
        self.state.volume(name).ok_or_else(|| {
            let message = format!("volume {} not found", quoted(name));
            ApiError::new(Code::VolumeNotFound, message).field("name")
        })
    }

    pub(crate) fn set_volume_backup(&mut self, asked: &SetVolumeBackupRequest) -> Applied {
        let name = asked.name.as_str();
        let mut volume = self.known_volume(name)?.clone();
        let is_variables =
            (self.state.vms_with_volume(name)).any(|vm| spec_of(vm).variables_volume() == Some(name));
        if asked.excluded && is_variables {
            let message = format!(
                "volume {name} has a VM's UEFI variables, which every backup needs; exclude only disks"
            );
            return Err(invalid("name", message));
        }
        if volume.backup_excluded == asked.excluded {
            return Ok(answer(volume));
        }
        volume.backup_excluded = asked.excluded;
        let message = match asked.excluded {
            true => format!("{} excluded {name} from backups", self.caller),
            false => format!("{} included {name} in backups", self.caller),
        };
        Ok(self.record_volume(event_kind!("volume.backup_changed"), volume, message))
    }

    pub(crate) fn delete_volume(&mut self, delete: &DeleteVolume) -> Applied {
        let name = delete.name.as_str();
        check_volume_unused(self.state, name)?;
        let volume = self.known_volume(name)?.clone();
        check_free(Intent::ReleaseVolume, "name", &volume)?;
        if delete.purge && !delete.remove_content {
            let message = "purge deletes the data, and cannot be combined with keeping it".to_owned();
            return Err(invalid("purge", message));
        }
        self.state.volumes.remove(name);
        // Always remove the data of an unfinished import, because it is unusable.
        let removes = !volume.is_on_export() && (delete.remove_content || volume.importing);
        let mut entry = None;
        match removes {
            true => entry = self.release_volume(TrashKind::Volume, &volume, delete.purge || volume.importing),
            false => self.settle_replaced_data(&volume, false),
        }
        let how = match &entry {
            Some(id) => format!("; it is in the trash as {id}"),
            None if removes => ", with its content".to_owned(),
            None => String::new(),
        };
        let message = format!("{} deleted {name}{how}", self.caller);
        self.removed_volume_event(event_kind!("volume.deleted"), &volume, message);
        Ok(answer(Volume {
            trash_entry: entry.unwrap_or_default(),
            ..volume
        }))
    }

    /// Applies a host's report on the result of a volume's import, move or resize.
    pub(crate) fn report_volume(&mut self, report: &ReportVolumeRequest) -> Applied {
        let report = &ReportVolumeRequest {
            volume: self.state.name_for_stored(&report.volume),
            ..report.clone()
        };
        if let Some(trial) = report.growth {
            return self.report_growth(report, trial);
        }
        let level = self.state.feature_level;
        let name = &report.volume;
        let moving = self.state.volume(name).filter(|volume| volume.moving.is_some());
        if moving.and_then(content_to_fill) == Some(report.content_id) {
            return self.report_move(report);
        }
        let awaited = |volume: &&mut Volume| volume.importing && volume.content_id == report.content_id;
        let asked = self
            .state
            .volume(name)
            .and_then(|volume| self.state.import_host(volume));
        let is_asked = asked == Some(report.host.as_str());
        let Some(volume) = self.state.volumes.get_mut(name).filter(awaited) else {
            return Ok(CommandResponse::default());
        };
        let image = volume.image.clone();
        let (kind, message) = match report.news() {
            // A host that was responsible earlier may finish after the import was reported as failed.
            VolumeUpdate::Filled if volume.reason.is_some() && level >= FINAL_FAILURES => {
                return Ok(CommandResponse::default());
            }
            VolumeUpdate::Filled => {
                (volume.importing, volume.reason) = (false, None);
                let message = format!("{} imported image {image} into {name}", report.host);
                (event_kind!("volume.filled"), Text::from(message))
            }
            // Ignore errors of a host that is no longer responsible for the import.
            VolumeUpdate::Failed if volume.reason.is_none() && is_asked => {
                let unsaid = || reason(Code::Internal, "its host gave no reason");
                let why = stored(level, report.reason.as_ref().map_or_else(unsaid, bounded));
                let message = text![
                    format!("{} could not import image {image} into {name}: ", report.host),
                    with_code(&why)
                ];
                volume.reason = Some(why);
                (event_kind!("volume.failed"), message)
            }
            VolumeUpdate::Failed => return Ok(CommandResponse::default()),
            other => return Err(unknown_news(other)),
        };
        let volume = volume.clone();
        self.event(kind, format!("volume/{name}"), message);
        Ok(answer(volume))
    }

    /// Stores the changed volume, with an event.
    pub(crate) fn record_volume(
        &mut self,
        kind: EventKind,
        volume: Volume,
        message: impl Into<Text>,
    ) -> CommandResponse {
        self.state.volumes.insert(volume.name.clone(), volume.clone());
        self.event(kind, format!("volume/{}", volume.name), message);
        answer(volume)
    }

    /// Assigns pools and identities to the VM's volumes before a VMM on `host` opens or creates their files.
    pub(crate) fn place_volumes(&mut self, spec: &VmSpec, host: &str) {
        self.assign_pools(spec, host);
        for disk in &spec.disks {
            self.recheck_size(&disk.volume);
            self.update_identity(&spec.name, disk);
        }
    }

    /// Binds the VM's unplaced volumes to pools of `host`.
    pub(super) fn assign_pools(&mut self, spec: &VmSpec, host: &str) {
        let state = &*self.state;
        let placed = state
            .host(host)
            .map(|host| HostPools::new(state, host).place(spec));
        let mut pools: BTreeMap<String, String> = (placed.into_iter().flatten())
            .map(|(volume, pool)| (volume.to_owned(), pool.to_owned()))
            .collect();
        if let Some((variables, boot)) = spec.variables_volume().zip(boot_volume(state, spec))
            && state.feature_level >= FOLLOWING_VOLUMES
        {
            let pool = pools.get(&boot.name).unwrap_or(&boot.pool).clone();
            pools.insert(variables.to_owned(), pool);
        }
        for disk in &spec.disks {
            if let Some(volume) = self.state.volumes.get_mut(&disk.volume)
                && std::mem::take(&mut volume.unplaced)
                && let Some(pool) = pools.remove(&disk.volume)
            {
                volume.pool = pool;
            }
        }
    }

    /// Raises the writer generation, so that VMs that only read these volumes notice the change.
    pub(crate) fn raise_writer_generation(&mut self, spec: &VmSpec) {
        for disk in spec.disks.iter().filter(|disk| !disk.read_only) {
            let next = (self.state.volume(&disk.volume)).map(|volume| self.next_writer_generation(volume));
            if let Some((volume, next)) = self.state.volumes.get_mut(&disk.volume).zip(next) {
                volume.writer_generation = next;
            }
        }
    }

    pub(crate) fn next_writer_generation(&self, volume: &Volume) -> u64 {
        let floor = self.state.restored_backup.unwrap_or_default().generation_floor;
        volume.writer_generation.max(floor) + 1
    }

    /// Marks the volumes of a VM that has run as initialized. A host that cannot find such a volume's file lacks the
    /// storage, and must not create the file.
    pub(crate) fn mark_initialized(&mut self, vm: &str) {
        let Some(vm) = self.state.vms.get(vm) else { return };
        // Skip hot-plugged disks: the VMM may not have them yet, and reports them separately.
        let disks = spec_of(vm).disks.iter();
        for disk in disks.filter(|disk| disk.attach_revision <= vm.started_devices_revision) {
            if let Some(volume) = self.state.volumes.get_mut(&disk.volume) {
                volume.initialized = true;
            }
        }
    }
}

pub(super) fn unknown_news(news: VolumeUpdate) -> ApiError {
    let message = format!("news is {}, expected FILLED or FAILED", news.as_str_name());
    ApiError::new(Code::InvalidArgument, message).field("news")
}

pub(crate) fn answer(volume: Volume) -> CommandResponse {
    CommandResponse {
        volume: Some(Box::new(volume)),
        ..applied()
    }
}
