//! The request that creates a volume.

use drover_proto::v1;
use serde::Deserialize;
use utoipa::ToSchema;

/// A new volume: empty, copied from an image, or on an NBD export.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"name": "data", "size_bytes": 10_737_418_240_u64}))]
pub struct NewVolume {
    /// Name of the volume: 1 to 63 lower-case letters, digits and inner hyphens.
    pub name: String,
    /// Name of the pool that stores the volume. Default: `default`.
    pub pool: Option<String>,
    /// Size of the volume, in bytes; a multiple of 1 MiB, at most 64 TiB. Required for an empty volume. With `image`,
    /// the default is the size of the image's disk.
    pub size_bytes: Option<u64>,
    /// Name of the image to copy into the volume.
    pub image: Option<String>,
    /// URI of an NBD export that stores the volume, as `nbd://HOST:PORT/NAME`. Cannot be combined with `pool` or
    /// `image`.
    pub export: Option<String>,
    /// Label of the team that gets the volume, such as `team=web`. Default: the caller's team; none for an operator of the
    /// whole cluster.
    pub team: Option<String>,
}

impl From<NewVolume> for v1::CreateVolumeRequest {
    fn from(new: NewVolume) -> Self {
        let NewVolume {
            name,
            pool,
            size_bytes,
            image,
            export,
            team,
        } = new;
        let volume = v1::Volume {
            unplaced: false,
            side_effects: Vec::new(),
            unavailable_reason: String::new(),
            name,
            pool: pool.unwrap_or_default(),
            size_bytes: size_bytes.unwrap_or_default(),
            image: image.unwrap_or_default(),
            export: export.unwrap_or_default(),
            kept_for: Vec::from_iter(team),
            protected: false,
            backup_excluded: false,
            // Set by the cluster.
            created_ms: 0,
            former_nics: Vec::new(),
            initialized: false,
            vms: Vec::new(),
            initial_bytes: 0,
            growth: None,
            growth_failure: None,
            content_id: 0,
            writer_generation: 0,
            image_blake3: String::new(),
            importing: false,
            reason: None,
            progress: None,
            pending_reason: String::new(),
            read_only: false,
            moving: None,
            move_failure: None,
            move_in_backup: 0,
            provisional_copy: false,
            uuid: String::new(),
            stored_name: String::new(),
            shown_name: String::new(),
            variables_of: String::new(),
            origin_uuid: String::new(),
            trash_entry: String::new(),
            operation: String::new(),
        };
        Self {
            request_id: String::new(),
            volume: Some(volume),
        }
    }
}
