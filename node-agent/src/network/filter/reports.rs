//! Builds each VMM's firewall report: the applied policies and the dropped-packet counts. Does no I/O.

use std::collections::BTreeMap;

use drover_proto::v1::FirewallReport;

use super::render::{Port, counters};
use crate::vmm::id::VmmId;

/// Each report, with the kernel's counters when they were last read.
#[derive(Default)]
pub(super) struct Reports(BTreeMap<VmmId, (FirewallReport, [u64; 3])>);

impl Reports {
    /// Records the applied `ports`. `refused` has the error for each TAP whose rules were rejected.
    pub fn set_rules(&mut self, ports: &[Port], refused: &BTreeMap<String, String>) {
        let mut earlier = std::mem::take(&mut self.0);
        for Port { vmm, nic, .. } in ports {
            let problem = refused.get(&nic.tap);
            if problem.is_none() && (nic.policy.is_none() || self.0.contains_key(vmm)) {
                continue;
            }
            let (report, _) = self
                .0
                .entry(vmm.clone())
                .or_insert_with(|| earlier.remove(vmm).unwrap_or_default());
            report.revision = nic.policy.as_ref().map_or(0, |policy| policy.revision);
            report.problem = problem.cloned().unwrap_or_default();
        }
    }

    /// Sets `problem` in the report of every VMM.
    pub fn set_problem(&mut self, problem: &str) {
        for (report, _) in self.0.values_mut() {
            problem.clone_into(&mut report.problem);
        }
    }

    /// Adds the counter increments from the output of `nft list counters`. A ruleset flush resets the kernel's counters.
    pub fn count(&mut self, listing: &str) {
        let words: Vec<&str> = listing.split_whitespace().collect();
        let values = words.windows(5).filter_map(|words| match *words {
            ["counter", name, "{", "packets", packets] => Some((name, packets.parse::<u64>().ok()?)),
            _ => None,
        });
        let values: BTreeMap<&str, u64> = values.collect();
        for (vmm, (report, last)) in &mut self.0 {
            let totals = [
                &mut report.dropped_inbound,
                &mut report.dropped_outbound,
                &mut report.dropped_over_limit,
            ];
            for ((total, last), name) in totals.into_iter().zip(last).zip(counters(vmm)) {
                let now = values.get(name.as_str()).copied().unwrap_or(0);
                *total += now.checked_sub(*last).unwrap_or(now);
                *last = now;
            }
        }
    }

    pub fn all(&self) -> BTreeMap<VmmId, FirewallReport> {
        self.0
            .iter()
            .map(|(vmm, (report, _))| (vmm.clone(), report.clone()))
            .collect()
    }
}
