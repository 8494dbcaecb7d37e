//! Tables of hosts for a VM, and of moves that even the load out.

use drover_views::{BalanceMoveView, HostFitView};

use crate::output::Tabular;

impl Tabular for HostFitView {
    const HEAD: &'static [&'static str] = &["HOST", "FITS", "MEMORY FREE", "VCPUS FREE", "OBSTACLE"];

    fn id(&self) -> &str {
        &self.host
    }

    fn row(&self) -> Vec<String> {
        let Some(obstacle) = &self.obstacle else {
            let mut drawbacks = Vec::from_iter(self.blocked_network.as_ref().map(|network| {
                format!("chosen last, because its firewall drops the traffic of network {network}; see `ctl host show {}`", self.host)
            }));
            if self.unmet_preferences > 0 {
                drawbacks.push(format!("{} preferences not met", self.unmet_preferences));
            }
            let shown = |figure: String| {
                if self.capacity_hidden {
                    "-".to_owned()
                } else {
                    figure
                }
            };
            return vec![
                self.host.clone(),
                if self.best { "best" } else { "yes" }.to_owned(),
                shown(format!("{} %", self.memory_free_permille / 10)),
                shown(self.vcpus_free.to_string()),
                drawbacks.join("; "),
            ];
        };
        let none = || "-".to_owned();
        vec![
            self.host.clone(),
            "no".to_owned(),
            none(),
            none(),
            obstacle.message.clone(),
        ]
    }
}

impl Tabular for BalanceMoveView {
    const HEAD: &'static [&'static str] = &["VM", "FROM", "TO", "REASON"];

    fn id(&self) -> &str {
        &self.vm
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.vm.clone(),
            self.from.clone(),
            self.to.clone(),
            self.reason.clone(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1;

    use super::*;

    #[test]
    fn hidden_capacity_is_not_shown_as_zero() {
        let fit = HostFitView::from(v1::HostFit {
            host: "host1".into(),
            capacity_hidden: true,
            ..v1::HostFit::default()
        });
        assert_eq!(fit.row(), ["host1", "yes", "-", "-", ""]);
    }
}
