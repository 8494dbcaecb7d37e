//! The text of `ctl ceph status`.

use drover_views::units::bytes;
use drover_views::{CephClusterView, CephDaemonView, CephPhase, CephProblemView, CephView, prefixed};

use super::cell::{dash, joined_or};
use crate::output::{Tabular, list_text};
use crate::units::instant;

/// Each Ceph with its disks and problems, then the permit.
pub fn text(ceph: &CephView) -> String {
    if ceph.clusters.is_empty() {
        return "the cluster uses no Ceph; to set it up, run `ctl ceph join DISK` on three hosts".to_owned();
    }
    let mut sections = Vec::new();
    for cluster in &ceph.clusters {
        sections.push(summary(cluster));
        if !cluster.disks.is_empty() {
            sections.push(list_text(&cluster.disks));
        }
        let of_daemons = cluster.daemons().filter_map(|daemon| daemon.problem.as_ref());
        let unlisted = of_daemons.filter(|problem| !cluster.problems.contains(problem));
        sections.extend(cluster.problems.iter().chain(unlisted).map(problem_section));
    }
    if let Some(permit) = &ceph.permit {
        let (host, since) = (&permit.host, instant(permit.since_ms));
        sections.push(format!("maintenance permit: {host} since {since}"));
    }
    sections.join("\n\n")
}

/// A problem with its remedy, on one line.
pub fn problem_line(problem: &CephProblemView) -> String {
    format!(
        "{}{}",
        problem.message,
        prefixed("; fix: ", problem.remedy.as_ref())
    )
}

/// Lines are not wrapped, so that commands can be copied.
fn problem_section(problem: &CephProblemView) -> String {
    let fix = prefixed("\n  fix: ", problem.remedy.as_ref());
    format!(
        "{}: {} [{}]{fix}",
        problem.severity, problem.message, problem.code
    )
}

fn summary(cluster: &CephClusterView) -> String {
    let origin = if cluster.managed { "managed" } else { "not managed" };
    let space = match cluster.used_bytes.zip(cluster.size_bytes) {
        Some((used, size)) => format!("{} of {} used, counting all copies", bytes(used), bytes(size)),
        None => "unknown".to_owned(),
    };
    let monitor = |daemon: &CephDaemonView| {
        let host = daemon.host.as_ref().filter(|host| **host != daemon.id);
        format!("{}{} ({})", daemon.id, prefixed(" on ", host), state(daemon))
    };
    let monitors: Vec<String> = cluster.monitors.iter().map(monitor).collect();
    let mut lines = vec![
        format!("Ceph{}, {origin} by Drover", prefixed(" ", cluster.fsid.as_ref())),
        format!("health: {}", cluster.health),
        format!("pools: {}", joined_or(&cluster.pools, ", ", "none")),
        format!("space: {space}"),
        format!(
            "monitors: {}",
            joined_or(&monitors, ", ", "none known on the hosts")
        ),
    ];
    lines.extend(cluster.network.iter().map(|cidr| format!("network: {cidr}")));
    lines.join("\n")
}

/// One word, such as `up` or `down,out,leaving`.
fn state(daemon: &CephDaemonView) -> String {
    let mut words = vec![match daemon.up {
        Some(true) => "up",
        Some(false) => "down",
        None => "unknown",
    }];
    words.extend((daemon.r#in == Some(false)).then_some("out"));
    words.extend((daemon.noout == Some(true)).then_some("noout"));
    words.extend((daemon.phase != CephPhase::Ready).then_some(daemon.phase.as_str()));
    words.join(",")
}

impl Tabular for CephDaemonView {
    const HEAD: &'static [&'static str] = &[
        "HOST", "OSD", "STATE", "USED", "SIZE", "VERSION", "DEVICE", "SERIAL",
    ];

    fn id(&self) -> &str {
        self.name.as_str()
    }

    fn row(&self) -> Vec<String> {
        vec![
            dash(self.host.as_deref()),
            self.name.clone(),
            state(self),
            dash(self.used_bytes.map(bytes).as_deref()),
            dash(self.size_bytes.map(bytes).as_deref()),
            dash(self.version.as_deref()),
            dash(self.device.as_deref()),
            dash(self.serial.as_deref()),
        ]
    }
}
