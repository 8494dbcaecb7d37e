//! The trash in tables.

use drover_views::{TrashEntryView, units};

use super::cell::dash;
use crate::output::Tabular;
use crate::units::instant;

impl Tabular for TrashEntryView {
    const HEAD: &'static [&'static str] = &["ID", "KIND", "POOL", "SIZE", "DELETED", "BY", "EXPIRES"];

    fn id(&self) -> &str {
        &self.id
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.kind.to_string(),
            dash(self.pool.as_deref()),
            dash(self.size_bytes.map(units::bytes).as_deref()),
            instant(self.deleted_ms),
            self.deleted_by.clone(),
            instant(self.expires_ms),
        ]
    }
}
