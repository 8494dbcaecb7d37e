//! The table of upgrades to another VMM.

use drover_views::units::micros;
use drover_views::{UpgradeView, VmmView};

use super::cell::dash;
use crate::output::Tabular;

impl Tabular for UpgradeView {
    const HEAD: &'static [&'static str] = &[
        "VM",
        "HOST",
        "BEFORE",
        "INSTALLED",
        "OUTCOME",
        "BLACKOUT",
        "MIGRATION",
    ];

    fn id(&self) -> &str {
        &self.vm
    }

    fn row(&self) -> Vec<String> {
        let vmm = |vmm: &Option<VmmView>| dash(vmm.as_ref().map(VmmView::line).as_deref());
        vec![
            self.vm.clone(),
            dash(self.host.as_deref()),
            vmm(&self.before),
            vmm(&self.installed),
            self.outcome.to_string(),
            dash(self.blackout_us.map(micros).as_deref()),
            dash(self.migration.as_deref()),
        ]
    }
}
