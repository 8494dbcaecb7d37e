//! The table of volumes.

use drover_views::VolumeView;

use super::cell::joined;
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
            self.state.to_string(),
            joined(&self.vms, ","),
            instant(self.created_ms),
        ]
    }
}
