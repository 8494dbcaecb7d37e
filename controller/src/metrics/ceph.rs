//! The state of each Ceph that is managed or runs on the hosts, from the leader's last observation.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use drover_proto::v1::{CephClusterStatus, CephHealth, CephPhase};
use drover_state::State;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;

use super::gauges::{Figure, gauges, label_value};
use crate::consensus::Consensus;
use crate::leader::memory::LeaderMemory;
use crate::problems::ceph::{AGE_MAX, is_polled};

type Series = (Vec<(&'static str, String)>, f64);

const FIGURES: [Figure<CephClusterStatus>; 3] = [
    (
        "ceph_health",
        "Health of a Ceph: 0 ok, 1 warning, 2 error, 3 no answer",
        |ceph| {
            Some(match ceph.health() {
                CephHealth::Ok => 0.0,
                CephHealth::Warning => 1.0,
                CephHealth::Error => 2.0,
                CephHealth::Unspecified => 3.0,
            })
        },
    ),
    ("ceph_size_bytes", "Size of all disks of a Ceph", |ceph| {
        ceph.usage.map(|usage| usage.size_bytes as f64)
    }),
    ("ceph_used_bytes", "Space that all copies use in a Ceph", |ceph| {
        ceph.usage.map(|usage| usage.used_bytes as f64)
    }),
];

pub(super) struct CephGauges {
    pub(super) consensus: Consensus,
    pub(super) memory: Arc<LeaderMemory>,
}

impl fmt::Debug for CephGauges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CephGauges")
    }
}

impl Collector for CephGauges {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        if self.consensus.leadership().borrow().is_none() {
            return Ok(());
        }
        let state = self.consensus.read(State::clone);
        let now_ms = self.consensus.now_ms(&state);
        let status = self
            .memory
            .ceph
            .planner
            .lock()
            .status(&state, Instant::now(), now_ms, AGE_MAX);
        let polled: Vec<&CephClusterStatus> = status.clusters.iter().filter(|ceph| is_polled(ceph)).collect();
        for (name, help, read) in FIGURES {
            let values = polled
                .iter()
                .filter_map(|ceph| Some(([("fsid", ceph.fsid.as_str())], read(ceph)?)));
            gauges(&mut encoder, name, help, values)?;
        }
        let problems = polled.iter().copied().flat_map(problem_series);
        gauges(
            &mut encoder,
            "ceph_problem",
            "1 for each kind of problem that a Ceph has",
            problems,
        )?;
        for (name, help, of_disks) in [
            ("ceph_disk_up", "Whether an OSD is up", true),
            ("ceph_monitor_up", "Whether a monitor is in the quorum", false),
        ] {
            gauges(
                &mut encoder,
                name,
                help,
                polled.iter().flat_map(|ceph| daemon_series(ceph, of_disks)),
            )?;
        }
        let age = status.permit.iter().map(|permit| {
            (
                [("host", permit.host.as_str())],
                now_ms.saturating_sub(permit.since_ms) as f64 / 1e3,
            )
        });
        gauges(
            &mut encoder,
            "ceph_permit_age_seconds",
            "How long a host has held the maintenance permit",
            age,
        )
    }
}

/// Omits Ceph's own checks, which are in upper case and differ between its versions.
fn problem_series(ceph: &CephClusterStatus) -> Vec<Series> {
    let codes: BTreeSet<&String> = ceph.problems.iter().map(|problem| &problem.code).collect();
    let own = codes
        .into_iter()
        .filter(|code| code.starts_with(|first: char| first.is_ascii_lowercase()));
    own.map(|code| (vec![("fsid", ceph.fsid.clone()), ("code", code.clone())], 1.0))
        .collect()
}

fn daemon_series(ceph: &CephClusterStatus, of_disks: bool) -> Vec<Series> {
    let mut series = Vec::new();
    for status in &ceph.daemons {
        let (Some(daemon), Some(is_up)) = (&status.daemon, status.up) else {
            continue;
        };
        let is_elsewhere = !ceph.managed && daemon.host.is_empty();
        if is_elsewhere || daemon.is_osd() != of_disks || daemon.phase() != CephPhase::Ready {
            continue;
        }
        let mut labels = vec![("fsid", ceph.fsid.clone()), ("host", daemon.host.clone())];
        match daemon.osd {
            Some(number) => labels.extend([
                ("osd", number.to_string()),
                ("device", label_value(&daemon.device)),
                ("serial", label_value(&daemon.serial)),
            ]),
            None => labels.push(("monitor", label_value(&daemon.id))),
        }
        series.push((labels, f64::from(u8::from(is_up))));
    }
    series
}
