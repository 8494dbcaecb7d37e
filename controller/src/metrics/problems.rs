//! The list of problems, from the leader.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use drover_proto::v1::Problem;
use drover_views::Severity;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;

use super::gauges::{gauges, label_value};
use crate::leader::memory::LeaderMemory;

/// Maximum number of series of one kind about VMs or their backups. Every host keeps its own series.
const VM_SERIES_PER_KIND_MAX: usize = 100;

#[derive(Debug)]
pub(super) struct ProblemGauges(pub(super) Arc<LeaderMemory>);

impl Collector for ProblemGauges {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let Some(list) = self.0.problems.current() else {
            return Ok(());
        };
        let series = exported(&list.problems).into_iter().map(|problem| {
            let labels = [
                ("kind", problem.kind.clone()),
                ("subject", label_value(&problem.subject)),
                ("severity", Severity::from(problem.severity()).to_string()),
                ("planned", problem.planned.to_string()),
                ("silenced", (problem.silenced_until_ms > 0).to_string()),
            ];
            (labels, 1.0)
        });
        gauges(&mut encoder, "problem", "1 for each current problem", series)
    }
}

/// Prefers the problems that are not silenced, so that silenced ones cannot hide them.
fn exported(problems: &[Problem]) -> Vec<&Problem> {
    let mut exported: Vec<&Problem> = problems.iter().collect();
    exported.sort_by_key(|problem| problem.silenced_until_ms > 0);
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    exported.retain(|problem| {
        if !matches!(problem.subject.split_once('/'), Some(("vm" | "backups", _))) {
            return true;
        }
        let count = counts.entry(problem.kind.clone()).or_default();
        *count += 1;
        *count <= VM_SERIES_PER_KIND_MAX
    });
    exported
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_of_vms_are_limited_but_those_of_hosts_are_not() {
        let problems = |kind: &'static str, prefix: &'static str| {
            (0..150_u64).map(move |number| Problem {
                kind: kind.into(),
                subject: format!("{prefix}/{number}"),
                silenced_until_ms: u64::from(number < 149),
                ..Problem::default()
            })
        };
        let all: Vec<Problem> = problems("vm_failed", "vm")
            .chain(problems("host_down", "host"))
            .collect();
        let series = exported(&all);
        assert_eq!((series.len(), series[0].subject.as_str()), (250, "vm/149"));
    }
}
