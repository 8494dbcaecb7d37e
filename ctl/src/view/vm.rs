//! VMs: the table, and one in full.

use drover_views::VmView;

use super::cell::{dash, state_cell, status_rows};
use crate::output::{Detailed, Tabular};
use crate::units;

/// When it was started, and why there, if that is told.
fn started(vm: &VmView) -> String {
    let because = vm.started_because.as_ref().map(|why| format!(", because {why}"));
    let when = vm.started_ms.map_or_else(|| dash(None), units::instant);
    when + &because.unwrap_or_default()
}

impl Tabular for VmView {
    const HEAD: &'static [&'static str] = &[
        "NAME",
        "STATE",
        "HOST",
        "EPOCH",
        "VCPUS",
        "MEMORY",
        "KERNEL",
        "MIGRATION",
    ];

    fn id(&self) -> &str {
        &self.name
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            state_cell(self.state.as_str(), &self.status),
            dash(self.current_host().or(self.next_host.as_deref())),
            self.placement.epoch.to_string(),
            self.spec.vcpus.to_string(),
            format!("{} MiB", self.spec.memory_mib),
            dash(self.boot_source().as_deref()),
            dash(self.migration.as_deref()),
        ]
    }
}

impl Detailed for VmView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields = vec![
            ("name", self.name.clone()),
            ("uuid", dash(self.uuid.as_deref())),
            ("state", self.state.to_string()),
            ("host", dash(self.current_host().or(self.next_host.as_deref()))),
            ("epoch", self.placement.epoch.to_string()),
        ];
        if let Some(reason) = &self.reason {
            fields.push(("reason", reason.line()));
        }
        fields.extend(status_rows(self.state.as_str(), &self.status, &[&self.reason]));
        fields.extend(
            self.next_start_ms
                .map(|next| ("next restart", units::instant(next))),
        );
        if let Some(vmm) = &self.vmm {
            let due = match self.upgrade_due {
                Some(true) => ", outdated: run `ctl vm upgrade`",
                Some(false) => ", up to date",
                None => "",
            };
            fields.push(("vmm", format!("{}{due}", vmm.line())));
        }
        let in_progress = [
            ("snapshot", &self.snapshot),
            ("restoring", &self.restoring),
            ("restoring backup", &self.restoring_backup),
            ("operation", &self.operation),
        ];
        for (label, id) in in_progress {
            fields.extend(id.clone().map(|id| (label, id)));
        }
        let wanted = if self.wanted_running { "running" } else { "stopped" };
        let restart = if self.restarting { ", after a restart" } else { "" };
        fields.push(("wanted", format!("{wanted}{restart}")));
        fields.extend(self.spec_rows());
        fields.extend([
            ("migration", dash(self.migration.as_deref())),
            ("last migration", dash(self.last_migration.as_deref())),
            ("created", units::instant(self.created_ms)),
            ("started", started(self)),
            ("changed", units::instant(self.changed_ms)),
        ]);
        fields
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1;

    use super::*;

    #[test]
    fn labels_are_shown_where_there_are_any() {
        let shown = |labels: &[&str]| {
            let spec = v1::VmSpec {
                labels: labels.iter().map(|&label| label.to_owned()).collect(),
                ..Default::default()
            };
            let vm = VmView::from(v1::Vm {
                spec: Some(spec),
                ..Default::default()
            });
            let fields = vm.fields().into_iter();
            fields
                .filter(|(name, _)| *name == "labels")
                .map(|(_, value)| value)
                .collect::<Vec<_>>()
        };
        assert_eq!(shown(&["stage=test", "team=web"]), ["stage=test, team=web"]);
        assert!(shown(&[]).is_empty());
    }
}
