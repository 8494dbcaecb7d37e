//! The table of a drain that is planned.

use drover_views::units::{bytes, micros, millis};
use drover_views::{PlannedMoveView, ReasonView};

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
