//! VMs: the table, and one in full.

use drover_views::{DiskView, NicView, VmView};

use super::cell::{dash, joined};
use crate::output::{Detailed, Tabular};
use crate::units;

/// When it was started, and why there, if that is told.
fn started(vm: &VmView) -> String {
    let because = vm.started_because.as_ref().map(|why| format!(", because {why}"));
    let when = vm.started_ms.map_or_else(|| dash(None), units::instant);
    when + &because.unwrap_or_default()
}

/// What it boots: a kernel's image, or `disk:root`.
fn boots(vm: &VmView) -> String {
    let disk = || vm.spec.disks.first().map(|disk| format!("disk:{}", disk.volume));
    dash(vm.spec.kernel.clone().or_else(disk).as_deref())
}

/// Its disks in a line: `data, base (read-only)`.
fn disks(vm: &VmView) -> String {
    let one = |disk: &DiskView| {
        let how = if disk.read_only { " (read-only)" } else { "" };
        let error = disk.error.as_ref().map(|why| format!(" ({why})"));
        format!("{}{how}{}", disk.volume, error.unwrap_or_default())
    };
    let disks: Vec<String> = vm.spec.disks.iter().map(one).collect();
    joined(&disks, ", ")
}

/// Its NICs in a line: `lan 52:54:00:00:00:01 10.1.0.7, wide …`.
fn nics(vm: &VmView) -> String {
    let one = |nic: &NicView| {
        let unplugged = nic.unplugged.then_some("(unplugged)");
        let others = nic.seen.iter().filter(|seen| nic.ip.as_ref() != Some(seen));
        let others: Vec<&str> = others.map(String::as_str).collect();
        let seen = (!others.is_empty()).then(|| format!("(seen: {})", others.join(" ")));
        let parts = [
            Some(nic.network.as_str()),
            nic.mac.as_deref(),
            nic.ip.as_deref(),
            seen.as_deref(),
            unplugged,
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
    };
    let nics: Vec<String> = vm.spec.nics.iter().map(one).collect();
    joined(&nics, ", ")
}

/// What cloud-init is told in a line.
fn cloud_init(vm: &VmView) -> String {
    let line = vm.spec.cloud_init.as_ref().map(|cloud| {
        let network = if cloud.own_network_config {
            ", custom network-config"
        } else {
            ""
        };
        format!(
            "{} bytes of user data, hostname {}, {} SSH keys{network}",
            cloud.user_data_bytes,
            cloud.hostname.as_deref().unwrap_or(&vm.name),
            cloud.ssh_keys.len()
        )
    });
    dash(line.as_deref())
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
            if self.deleting {
                format!("{},deleting", self.state)
            } else {
                self.state.to_string()
            },
            dash(self.placement.host.as_deref()),
            self.placement.epoch.to_string(),
            self.spec.vcpus.to_string(),
            format!("{} MiB", self.spec.memory_mib),
            boots(self),
            dash(self.migration.as_deref()),
        ]
    }
}

impl Detailed for VmView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields = vec![
            ("name", self.name.clone()),
            ("state", self.state.to_string()),
            ("host", dash(self.placement.host.as_deref())),
            ("epoch", self.placement.epoch.to_string()),
        ];
        if let Some(reason) = &self.reason {
            fields.push(("reason", reason.line()));
        }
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
        let of_snapshots = [("snapshot", &self.snapshot), ("restoring", &self.restoring)];
        for (label, id) in of_snapshots {
            fields.extend(id.clone().map(|id| (label, id)));
        }
        fields.extend([
            (
                "wanted",
                if self.wanted_running { "running" } else { "stopped" }.to_owned(),
            ),
            ("vcpus", self.spec.vcpus.to_string()),
            ("memory", self.memory_line()),
            ("kernel", boots(self)),
            ("initrd", dash(self.spec.initrd.as_deref())),
            ("cmdline", self.spec.cmdline.clone()),
            ("cpu profile", self.spec.cpu_profile.clone()),
            ("cpu features", joined(&self.optional_cpu_features, " ")),
            (
                "restart",
                format!("{} ({} so far)", self.spec.restart, self.restarts),
            ),
            ("priority", self.spec.priority.to_string()),
            (
                "lease",
                if self.without_lease {
                    "none: the VM runs on without controllers, and fails over only after its host is confirmed to be off"
                } else {
                    "that of its host"
                }
                .to_owned(),
            ),
            ("disks", disks(self)),
            ("nics", nics(self)),
            ("cloud-init", cloud_init(self)),
            (
                "console",
                if self.spec.virtio_console {
                    "serial port, virtio"
                } else {
                    "serial port"
                }
                .to_owned(),
            ),
            ("vsock", if self.spec.vsock { "yes" } else { "no" }.to_owned()),
            ("pinned to", dash(self.spec.host.as_deref())),
            ("rules", joined(&self.spec.rules, ", ")),
            ("broken rules", joined(&self.broken_rules, "; ")),
        ]);
        if !self.spec.labels.is_empty() {
            fields.push(("labels", self.spec.labels.join(", ")));
        }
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
