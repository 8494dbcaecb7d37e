//! The tables of a drain that is planned.

use drover_views::units::{bytes, micros, millis};
use drover_views::{PlannedDataView, PlannedMoveView, ReasonView};

use super::cell::dash;
use crate::output::Tabular;

impl Tabular for PlannedMoveView {
    const HEAD: &'static [&'static str] = &["VM", "TO", "DURATION", "BLACKOUT", "DISKS", "OBSTACLE"];

    fn id(&self) -> &str {
        &self.vm
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.vm.clone(),
            dash(self.to.as_deref()),
            dash(self.expected_ms.map(millis).as_deref()),
            dash(self.expected_blackout_us.map(micros).as_deref()),
            dash((self.disk_bytes > 0).then(|| bytes(self.disk_bytes)).as_deref()),
            self.obstacle.as_ref().map(ReasonView::line).unwrap_or_default(),
        ]
    }
}

impl Tabular for PlannedDataView {
    const HEAD: &'static [&'static str] = &["DATA", "POOL", "SIZE", "TO", "OBSTACLE"];

    fn id(&self) -> &str {
        &self.subject
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.description.clone(),
            self.pool.clone(),
            bytes(self.size_bytes),
            dash(self.to_pool.as_deref()),
            self.obstacle.as_ref().map(ReasonView::line).unwrap_or_default(),
        ]
    }
}
