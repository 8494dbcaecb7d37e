//! Volumes and their pools.

use std::collections::BTreeMap;

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;
use crate::reason::ReasonView;
use crate::snapshot::BytesView;
use crate::text::prefixed;
use crate::units;
use crate::wire::some;

/// The status of a pool as reported by one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct PoolView {
    /// Name of the pool.
    pub name: String,
    /// Size of the pool's file system, in bytes.
    pub size_bytes: u64,
    /// Space that the host can still write to, in bytes.
    pub free_bytes: u64,
    /// Whether the host can clone data in the pool instantly, by reflinks or RBD clones; null if unknown.
    pub clones_instantly: Option<bool>,
    /// Reason why the host cannot use the pool, with a remedy; null if it can.
    pub problem: Option<String>,
}

impl From<v1::PoolStatus> for PoolView {
    fn from(pool: v1::PoolStatus) -> Self {
        Self {
            name: pool.name,
            size_bytes: pool.size_bytes,
            free_bytes: pool.free_bytes,
            clones_instantly: pool.clones_instantly,
            problem: some(pool.problem),
        }
    }
}

impl PoolView {
    /// Its space or its problem, for people.
    pub fn line(&self) -> String {
        match &self.problem {
            Some(problem) => format!("{}: not usable: {problem}", self.name),
            None => format!("{}: {}", self.name, self.space()),
        }
    }

    /// Hosts report the size 0 for a Ceph pool whose space they do not know.
    fn has_known_space(&self) -> bool {
        self.size_bytes > 0
    }

    fn space(&self) -> String {
        if !self.has_known_space() {
            return "free space unknown".to_owned();
        }
        let (free, size) = (units::bytes(self.free_bytes), units::bytes(self.size_bytes));
        format!("{free} of {size} free")
    }
}

/// The space of all pools, and the sizes to which their volumes may grow.
pub struct PoolSpace {
    /// Of each pool that a host offers, the report with the least free space. Reports of unknown space come last.
    pools: BTreeMap<String, PoolView>,
    promised_bytes: BTreeMap<String, u64>,
}

impl PoolSpace {
    fn new(hosts: Vec<v1::Host>, volumes: &[VolumeView]) -> Self {
        let mut pools: BTreeMap<String, PoolView> = BTreeMap::new();
        let reports = hosts.into_iter().flat_map(|host| host.pools).map(PoolView::from);
        let rank = |pool: &PoolView| (!pool.has_known_space(), pool.free_bytes);
        for report in reports.filter(|report| report.problem.is_none()) {
            let known = pools.entry(report.name.clone()).or_insert_with(|| report.clone());
            if rank(&report) < rank(&*known) {
                *known = report;
            }
        }
        let mut promised_bytes = BTreeMap::new();
        for volume in volumes.iter().filter(|volume| volume.export.is_none()) {
            *promised_bytes.entry(volume.pool.clone()).or_default() += volume.size_bytes;
        }
        Self {
            pools,
            promised_bytes,
        }
    }

    fn known(&self, pool: &str) -> Option<&PoolView> {
        self.pools.get(pool).filter(|pool| pool.has_known_space())
    }

    /// A line for each pool.
    pub fn lines(&self) -> Vec<String> {
        let line = |pool: &PoolView| {
            let promised = self.promised_bytes.get(&pool.name).copied().unwrap_or(0);
            let promised = units::bytes(promised);
            format!("pool {}, its volumes may grow to {promised}", pool.line())
        };
        self.pools.values().map(line).collect()
    }

    /// A warning if the pool's volumes may grow beyond its size.
    pub fn warning(&self, pool: &str) -> Option<String> {
        let space = self.known(pool)?;
        let promised = *self.promised_bytes.get(pool)?;
        (promised > space.size_bytes).then(|| {
            format!(
                "warning: the volumes in pool {pool} may grow to {}, but it has {}; when it is full, their VMs wait",
                units::bytes(promised),
                space.space()
            )
        })
    }

    /// Adds the space of its pool to a volume.
    pub fn add_to(&self, volume: &mut VolumeView) {
        let pool = self.known(&volume.pool).filter(|_| volume.export.is_none());
        volume.pool_size_bytes = pool.map(|pool| pool.size_bytes);
        volume.pool_free_bytes = pool.map(|pool| pool.free_bytes);
    }
}

/// A volume: disk data that outlives the VMs that use it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct VolumeView {
    /// Name of the volume.
    pub name: String,
    /// UUID of the volume, which is stored with its data; null for an older volume with which no VM has started since.
    pub uuid: Option<String>,
    /// Name of the volume's folder or RBD images. A rename does not change it.
    pub stored_name: String,
    /// Name of the pool that stores the volume; empty for a volume on an NBD export.
    pub pool: String,
    /// Size of the pool, in bytes; null outside lists, and if unknown.
    pub pool_size_bytes: Option<u64>,
    /// Free space of the pool, in bytes; null outside lists, and if unknown.
    pub pool_free_bytes: Option<u64>,
    /// URI of the NBD export that stores the volume; null for a volume in a pool.
    pub export: Option<String>,
    /// Whether the volume is on a read-only NBD export.
    pub read_only: bool,
    /// Size of the disk that a guest sees, in bytes.
    pub size_bytes: u64,
    /// Size that a host has yet to try in the pool, in bytes; null if no resize is in progress.
    pub requested_size_bytes: Option<u64>,
    /// Reason why the last resize was withdrawn; null if it was not.
    pub resize_failure: Option<ReasonView>,
    /// Current state of the volume.
    pub state: VolumeState,
    /// Reason why no VM can use the volume now, whatever `state` is: the only host of its pool is down, or cannot use the
    /// pool. Null otherwise.
    pub unavailable_reason: Option<String>,
    /// Reason why the import failed; null if it did not fail.
    pub reason: Option<ReasonView>,
    /// The move to another pool; null if none is in progress.
    pub moving: Option<VolumeMoveView>,
    /// Reason why the last move ended without a change of pool; null if none did.
    pub move_failure: Option<ReasonView>,
    /// Reason why no host works on the import, the move or the resize at the moment; null if none is waiting.
    pub pending_reason: Option<String>,
    /// Old name of `pending_reason`, with the same value.
    pub waits: Option<String>,
    /// Progress of the import or the move; null if neither is running, or its progress is unknown.
    pub progress: Option<BytesView>,
    /// ID of the operation that fills or moves the volume; null if there is none.
    pub operation: Option<String>,
    /// Name of the image from which the volume was created; null if there was none.
    pub image: Option<String>,
    /// Whether a VM has run with the volume, so that its file exists.
    pub used: bool,
    /// Number in the name of the volume's file, `data-N.raw`; a restore or a move changes it. Null if the file is `data.raw`.
    pub content: Option<u64>,
    /// Names of the VMs that have the volume as a disk.
    pub vms: Vec<String>,
    /// Whether the cluster refuses to delete the volume, and to replace or abandon its data.
    pub protected: bool,
    /// Labels whose roles apply to the volume while no VM has it.
    pub kept_for: Vec<String>,
    /// Whether backups of VMs leave the volume out.
    pub backup_excluded: bool,
    /// ID of the volume's entry in the trash; null except in the answer to a deletion that has created one.
    pub trash_entry: Option<String>,
    /// Time of creation, in Unix milliseconds.
    pub created_ms: u64,
}

/// A move of a volume. It is complete when the volume has this `pool` and `content`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct VolumeMoveView {
    /// Name of the target pool.
    pub pool: String,
    /// Number in the name of the volume's new file.
    pub content: u64,
}

view_enum! {
    /// State of a volume.
    VolumeState {
        /// VMs can use the volume.
        Ready = "ready",
        /// A host has yet to finish copying the image into the volume.
        Importing = "filling",
        /// The import failed and is not retried.
        Failed = "failed",
    }
}

impl From<v1::Volume> for VolumeView {
    fn from(volume: v1::Volume) -> Self {
        let v1::Volume {
            unplaced: _,
            side_effects: _,
            unavailable_reason,
            name,
            pool,
            size_bytes,
            created_ms,
            initialized: used,
            vms,
            initial_bytes: _,
            growth,
            growth_failure,
            content_id: content,
            writer_generation: _,
            image,
            image_blake3: _,
            importing: filling,
            reason,
            progress,
            pending_reason,
            export,
            read_only,
            moving,
            move_failure,
            move_in_backup: _,
            provisional_copy: _,
            uuid,
            stored_name,
            shown_name: _,
            variables_of: _,
            protected,
            origin_uuid: _,
            former_nics: _,
            trash_entry,
            kept_for,
            backup_excluded,
            operation,
        } = volume;
        let state = match (filling, &reason) {
            (false, _) => VolumeState::Ready,
            (true, None) => VolumeState::Importing,
            (true, Some(_)) => VolumeState::Failed,
        };
        let pending_reason = some(pending_reason);
        Self {
            uuid: some(uuid),
            stored_name: some(stored_name).unwrap_or_else(|| name.clone()),
            name,
            pool,
            pool_size_bytes: None,
            pool_free_bytes: None,
            export: some(export),
            read_only,
            size_bytes,
            requested_size_bytes: growth.map(|growth| growth.size_bytes),
            resize_failure: ReasonView::from_proto(growth_failure),
            state,
            unavailable_reason: some(unavailable_reason),
            reason: ReasonView::from_proto(reason),
            moving: moving.map(|moving| VolumeMoveView {
                pool: moving.pool,
                content: moving.content_id,
            }),
            move_failure: ReasonView::from_proto(move_failure),
            waits: pending_reason.clone(),
            pending_reason,
            progress: progress.map(BytesView::from),
            operation: some(operation),
            image: some(image),
            used,
            content: some(content),
            vms,
            protected,
            kept_for,
            backup_excluded,
            trash_entry: some(trash_entry),
            created_ms,
        }
    }
}

impl VolumeView {
    /// The space of all pools, with all volumes.
    pub fn pool_space(hosts: Vec<v1::Host>, volumes: &[Self]) -> PoolSpace {
        PoolSpace::new(hosts, volumes)
    }

    /// Its file, within the pool's folder.
    pub fn file(&self) -> String {
        match self.content {
            Some(number) => format!("{}/data-{number}.raw", self.stored_name),
            None => format!("{}/data.raw", self.stored_name),
        }
    }

    /// What was created, in a sentence.
    pub fn sentence(&self) -> String {
        let Self {
            name, pool, state, ..
        } = self;
        let size = self.size();
        if let Some(export) = &self.export {
            let only = if self.read_only { ", read-only" } else { "" };
            return format!("{name} created: {size} on {export}{only}");
        }
        let of = prefixed(", from image ", self.image.as_ref());
        match (*state, &self.reason) {
            (VolumeState::Ready, _) => format!("{name} created: {size} in pool {pool}{of}"),
            (_, Some(reason)) => format!("import of {name} failed{of}: {}", reason.message),
            _ => format!("importing {name}: {size} in pool {pool}{of}"),
        }
    }

    /// Its size for people.
    pub fn size(&self) -> String {
        units::bytes(self.size_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn host(free_gib: u64, problem: &str) -> v1::Host {
        let pool = v1::PoolStatus {
            name: "default".to_owned(),
            size_bytes: 40 * GIB,
            free_bytes: free_gib * GIB,
            problem: problem.to_owned(),
            ..v1::PoolStatus::default()
        };
        v1::Host {
            pools: vec![pool],
            ..v1::Host::default()
        }
    }

    fn volume(gib: u64) -> VolumeView {
        VolumeView::from(v1::Volume {
            pool: "default".to_owned(),
            size_bytes: gib * GIB,
            ..v1::Volume::default()
        })
    }

    #[test]
    fn a_pool_warns_once_its_volumes_may_grow_beyond_its_size() {
        let hosts = vec![host(12, ""), host(10, ""), host(0, "not mounted")];
        let space = PoolSpace::new(hosts.clone(), &[volume(40)]);
        assert_eq!(
            space.lines(),
            ["pool default: 10.0 GiB of 40.0 GiB free, its volumes may grow to 40.0 GiB"]
        );
        assert_eq!(space.warning("default"), None);
        let space = PoolSpace::new(hosts, &[volume(40), volume(1)]);
        let warning = space.warning("default").unwrap();
        assert!(warning.contains("may grow to 41.0 GiB"), "{warning}");
        let mut listed = volume(1);
        space.add_to(&mut listed);
        assert_eq!(listed.pool_free_bytes, Some(10 * GIB));
        assert_eq!(space.warning("fast"), None);
    }

    #[test]
    fn unknown_space_is_not_shown_as_zero() {
        let mut unknown = host(0, "");
        unknown.pools[0].size_bytes = 0;
        let space = PoolSpace::new(vec![unknown.clone()], &[volume(1)]);
        assert_eq!(
            space.lines(),
            ["pool default: free space unknown, its volumes may grow to 1.0 GiB"]
        );
        assert_eq!(space.warning("default"), None);
        let mut listed = volume(1);
        space.add_to(&mut listed);
        assert_eq!((listed.pool_size_bytes, listed.pool_free_bytes), (None, None));
        PoolSpace::new(vec![unknown.clone(), host(10, ""), unknown], &[]).add_to(&mut listed);
        assert_eq!(listed.pool_free_bytes, Some(10 * GIB));
    }
}
