//! Tables of hosts.

use drover_views::{HostCephView, HostState, HostUpdatesView, HostView, PoolView, VmmView};

use super::cell::{addresses, dash, joined, state_cell, status_rows};
use crate::output::{Detailed, Tabular};
use crate::units::instant;

fn bandwidth_line(host: &HostView) -> String {
    match host.migration_bandwidth_mib_s {
        Some(mib_s) => format!("{mib_s} MiB/s for migrations in each direction"),
        None => "unlimited".to_owned(),
    }
}

fn pool_line(pool: &PoolView) -> String {
    match pool.clones_instantly.filter(|_| pool.problem.is_none()) {
        Some(true) => format!("{}, clones instantly", pool.line()),
        Some(false) => format!("{}, clones by copying", pool.line()),
        None => pool.line(),
    }
}

fn ceph_line(ceph: HostCephView) -> String {
    let permit = if ceph.has_permit {
        "; holds the maintenance permit"
    } else {
        ""
    };
    format!(
        "OSDs: {}, monitors: {}, reserved memory: {} MiB{permit}",
        ceph.osds, ceph.monitors, ceph.memory_mib
    )
}

fn tsc_line(host: &HostView) -> String {
    let scaling = if host.tsc_scaling == Some(true) {
        "with"
    } else {
        "without"
    };
    dash(
        host.tsc_khz
            .map(|khz| format!("{khz} kHz, {scaling} scaling"))
            .as_deref(),
    )
}

fn bmc_line(host: &HostView) -> String {
    let problem = host.bmc_problem.as_ref();
    let problem = problem.map_or_else(String::new, |why| format!("; power-off failed: {}", why.line()));
    let check = host.bmc_check_problem.as_ref();
    let check = check.map_or_else(String::new, |why| format!("; unusable: {}", why.line()));
    dash(host.bmc.as_deref()) + &check + &problem
}

/// One word, such as `12,drover,reboot`.
fn updates_cell(updates: &HostUpdatesView) -> String {
    let mut cell = (updates.packages).map_or_else(|| "unknown".to_owned(), |count| count.to_string());
    if updates.drover_packages > Some(0) {
        cell += ",drover";
    }
    if updates.reboot_needed || updates.ceph_restart_needed {
        cell += ",reboot";
    }
    cell
}

fn updates_line(updates: &HostUpdatesView) -> String {
    let mut parts = vec![match (updates.packages, updates.drover_packages) {
        (Some(count), Some(own @ 1..)) => format!("{count} pending, and {own} of Drover"),
        (Some(count), _) => format!("{count} pending"),
        (None, _) => format!("unknown: {}", dash(updates.problem.as_deref())),
    }];
    parts.extend(updates.reboot_needed.then(|| "a reboot is needed".to_owned()));
    parts.extend((updates.ceph_restart_needed).then(|| "Ceph's daemons need a restart".to_owned()));
    parts.extend((!updates.kernel.is_empty()).then(|| format!("running kernel {}", updates.kernel)));
    parts.join("; ")
}

impl Tabular for HostView {
    const HEAD: &'static [&'static str] = &[
        "NAME", "STATE", "VMS", "VCPUS", "MEMORY", "AGENT", "VERSION", "UPDATES",
    ];

    fn id(&self) -> &str {
        &self.name
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            state_cell(self.state.as_str(), &self.status),
            self.vms.to_string(),
            format!("{}/{}", self.used_vcpus, self.cpus),
            format!("{}/{}MiB", self.used_memory_mib, self.memory_mib),
            self.agent_addr.clone(),
            self.version.clone(),
            dash(self.updates.as_ref().map(updates_cell).as_deref()),
        ]
    }
}

impl Detailed for HostView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let images: Vec<_> = self
            .images
            .iter()
            .map(|image| format!("{} ({})", image.name, image.kind))
            .collect();
        let mut fields = vec![("name", self.name.clone()), ("state", self.state.to_string())];
        fields.extend(self.unreachable.as_ref().map(|why| ("reason", why.line())));
        fields.extend(
            self.fenced_ms
                .map(|since| ("fencing", format!("since {}", instant(since)))),
        );
        fields.extend(self.problem.as_ref().map(|why| ("problem", why.line())));
        fields.extend(self.outage.as_ref().map(|why| ("outage", why.line())));
        let shown = [&self.unreachable, &self.problem, &self.outage];
        fields.extend(status_rows(self.state.as_str(), &self.status, &shown));
        fields.extend(
            self.quarantined_ms
                .map(|since| ("quarantine", format!("since {}", instant(since)))),
        );
        let cordon = self.cordon.as_ref().map(|cordon| {
            let why = cordon
                .reason
                .as_ref()
                .map_or_else(String::new, |why| format!(": {why}"));
            format!(
                "since {} by {}{why}; `ctl host uncordon {}` ends it",
                instant(cordon.since_ms),
                cordon.requested_by,
                self.name
            )
        });
        fields.extend(cordon.map(|line| ("cordoned", line)));
        if let Some(drain) = &self.drain {
            let why = drain
                .reason
                .as_ref()
                .map_or_else(String::new, |why| format!(": {}", why.line()));
            fields.push(("drain", format!("{}{why}", drain.phase)));
            fields.extend(
                drain
                    .vms
                    .iter()
                    .map(|vm| match vm.restarting && vm.reason.is_none() {
                        true => ("", format!("{}, and does not run again yet", vm.line())),
                        false => ("", vm.line()),
                    }),
            );
            fields.extend(drain.waits.iter().map(|why| ("", why.line())));
            fields.extend(
                drain
                    .side_effects
                    .iter()
                    .map(|effect| ("side effect", effect.line())),
            );
            fields.extend(drain.data_obstacle.iter().map(|why| ("", why.line())));
            fields.extend(drain.ceph_obstacle.iter().map(|why| ("", why.line())));
            fields.extend(drain.gateway_warning.clone().map(|warning| ("", warning)));
            if drain.ignore_ceph && self.ceph.is_some() {
                fields.push(("", "Ceph was not asked".to_owned()));
            }
            fields.extend(
                drain
                    .remaining_data
                    .iter()
                    .map(|data| ("", format!("left on the host: {data}"))),
            );
        }
        fields.extend([("labels", joined(&self.labels, ", ")), ("bmc", bmc_line(self))]);
        if let Some(identity) = &self.bmc_identity {
            fields.push((
                "bmc identity",
                format!("{} ({})", identity.result, identity.message),
            ));
        }
        fields.extend([
            ("vms", self.vms.to_string()),
            ("vcpus", format!("{} on {} CPUs", self.used_vcpus, self.cpus)),
            (
                "memory",
                format!("{} of {} MiB used", self.used_memory_mib, self.memory_mib),
            ),
            (
                "agent",
                addresses(
                    &self.agent_addr,
                    self.second_ip.as_deref(),
                    self.lost_link.as_deref(),
                ),
            ),
            ("witnesses", witnesses_line(self)),
            ("migration ip", self.migration_ip.clone()),
            ("bandwidth", bandwidth_line(self)),
            ("version", self.version.clone()),
            (
                "updates",
                self.updates
                    .as_ref()
                    .map_or_else(|| "unknown".to_owned(), updates_line),
            ),
            ("vmm", dash(self.vmm.as_ref().map(VmmView::line).as_deref())),
            ("device model", self.device_model.to_string()),
            ("boot id", self.boot_id.clone()),
            ("images", images.join(", ")),
        ]);
        let mut pools: Vec<String> = self.pool_status.iter().map(pool_line).collect();
        if pools.is_empty() {
            pools.push(joined(&self.pools, ", "));
        }
        let labels = std::iter::once("pools").chain(std::iter::repeat(""));
        fields.extend(labels.zip(pools));
        fields.extend(self.ceph.map(|ceph| ("ceph", ceph_line(ceph))));
        fields.extend(
            self.bridges
                .iter()
                .map(|bridge| ("bridge", format!("{}={}", bridge.network, bridge.interface))),
        );
        fields.extend([
            ("networks", joined(&self.networks, ", ")),
            ("vxlan", dash(self.vxlan.as_deref())),
            ("networking", dash(self.networking.as_deref())),
            ("nat", dash(self.nat.as_deref())),
            ("firewall", dash(self.firewall.as_deref())),
            ("firmware", joined(&self.firmware, ", ")),
            ("sandbox", dash(self.sandbox.as_deref())),
            ("exports", dash(self.exports.as_deref())),
            ("kvm", self.kvm_caps.join(" ")),
            ("cpu", self.cpu_features.join(" ")),
            ("cpu features", joined(&self.optional_cpu_features, " ")),
            ("cpu extensions", joined(&self.cpu_extensions, " ")),
            ("tsc", tsc_line(self)),
            (
                "address bits",
                dash(self.address_bits.map(|bits| bits.to_string()).as_deref()),
            ),
            ("registered", instant(self.registered_ms)),
            ("changed", instant(self.changed_ms)),
        ]);
        fields
    }
}

fn witnesses_line(host: &HostView) -> String {
    // The witnesses refuse to extend the leases of a fenced host.
    if matches!(host.state, HostState::Down) || host.fenced_ms.is_some() {
        return dash(None);
    }
    match (&host.witness_problem, host.witnesses.as_slice()) {
        (Some(problem), _) => format!("guests are not protected: {problem}"),
        (None, []) => dash(None),
        (None, names) => format!("guests are protected by {}", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1;

    use super::*;

    #[test]
    fn the_guests_of_a_down_or_fenced_host_are_not_called_protected() {
        let line = |state: HostState, fenced_ms| {
            let mut host = HostView::from(v1::Host::default());
            (host.state, host.fenced_ms) = (state, fenced_ms);
            host.witnesses = vec!["host2".to_owned()];
            witnesses_line(&host)
        };
        assert_eq!(
            line(HostState::Unreachable, None),
            "guests are protected by host2"
        );
        assert_eq!(line(HostState::Unreachable, Some(1)), "-");
        assert_eq!(line(HostState::Down, None), "-");
    }

    #[test]
    fn a_host_says_which_features_it_does_not_hide_from_the_cluster() {
        let spec = v1::HostSpec {
            optional_cpu_features: vec!["pcid".into(), "ssbd".into()],
            ..v1::HostSpec::default()
        };
        let host = v1::Host {
            spec: Some(spec),
            ..v1::Host::default()
        };
        let fields = HostView::from(host).fields();
        assert!(
            fields.contains(&("cpu features", "pcid ssbd".to_owned())),
            "{fields:?}"
        );
    }
}
