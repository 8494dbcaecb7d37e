//! The tables of volumes and pools.

use drover_views::units::bytes;
use drover_views::{ClusterPoolView, PoolEntryView, VolumeView};

use super::cell::{dash, joined};
use crate::output::Tabular;
use crate::units::instant;

impl Tabular for VolumeView {
    const HEAD: &'static [&'static str] = &["NAME", "POOL", "SIZE", "STATE", "VMS", "CREATED"];

    fn id(&self) -> &str {
        &self.name
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.export.clone().unwrap_or_else(|| self.pool.clone()),
            self.size(),
            match (&self.moving, self.requested_size_bytes) {
                (Some(moving), _) => format!("moving to {}", moving.pool),
                _ if self.unavailable_reason.is_some() => "unavailable".to_owned(),
                (None, Some(size)) => format!("resizing to {}", bytes(size)),
                (None, None) => self.state.to_string(),
            } + if self.protected { ",protected" } else { "" },
            joined(&self.vms, ","),
            instant(self.created_ms),
        ]
    }
}

impl Tabular for PoolEntryView {
    const HEAD: &'static [&'static str] = &["DATA", "KIND", "VOLUME", "SIZE", "VARIABLES-OF"];

    fn id(&self) -> &str {
        &self.data
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.data.clone(),
            self.kind.to_string(),
            dash(self.volume.as_deref()),
            bytes(self.size_bytes),
            dash(self.variables_of.as_deref()),
        ]
    }
}

impl Tabular for ClusterPoolView {
    const HEAD: &'static [&'static str] = &[
        "NAME", "KIND", "SCOPE", "HOSTS", "SIZE", "FREE", "VOLUMES", "CLONES",
    ];

    fn id(&self) -> &str {
        &self.name
    }

    fn row(&self) -> Vec<String> {
        /// Longer lists of hosts are shown as a number.
        const NAMES_MAX: usize = 3;
        let hosts = match self.hosts.len() {
            0..=NAMES_MAX => joined(&self.hosts, ","),
            count => count.to_string(),
        };
        let space = |space: Option<u64>| space.map_or_else(|| "-".to_owned(), bytes);
        vec![
            self.name.clone(),
            dash(self.kind.as_deref()),
            if self.shared { "shared" } else { "local" }.to_owned(),
            match self.unusable_hosts.len() {
                0 => hosts,
                count => format!("{hosts} (unusable on {count})"),
            },
            space(self.size_bytes),
            space(self.free_bytes),
            format!("{} ({})", self.volumes, bytes(self.volumes_bytes)),
            match self.clones_instantly {
                Some(true) => "instant",
                Some(false) => "copied",
                None => "-",
            }
            .to_owned(),
        ]
    }
}
