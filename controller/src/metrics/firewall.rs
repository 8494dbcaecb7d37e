//! Firewall metrics for each running VM that has a firewall policy.

use std::fmt;
use std::time::Instant;

use drover_proto::v1::ListFirewallStatusRequest;
use drover_state::access::Permissions;
use drover_state::{FirewallReader, State};
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use super::gauges::gauges;
use crate::leader::memory::LeaderMemory;

pub(super) fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    state: &State,
    memory: &LeaderMemory,
    now: Instant,
) -> fmt::Result {
    let (everything, all) = (
        Permissions::of_certificate(),
        ListFirewallStatusRequest::default(),
    );
    let rows = FirewallReader::new(state, &everything).status(&all, |vm| memory.loads.firewall.of(vm, now));
    let mut rows = rows.map_err(|_| fmt::Error)?;
    rows.retain(|row| !row.host.is_empty());
    if rows.is_empty() {
        return Ok(());
    }
    let applied = rows
        .iter()
        .map(|row| ([("vm", row.vm.as_str())], f64::from(u8::from(row.applied))));
    gauges(
        encoder,
        "vm_firewall_applied",
        "Whether the host has reported the current rules",
        applied,
    )?;
    let (name, help) = (
        "vm_firewall_dropped_packets",
        "Packets that the firewall has dropped",
    );
    let mut counter = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    for row in &rows {
        let Some(report) = &row.report else { continue };
        for (reason, packets) in [
            ("inbound", report.dropped_inbound),
            ("outbound", report.dropped_outbound),
            ("over_limit", report.dropped_over_limit),
        ] {
            let labels = [("vm", row.vm.as_str()), ("reason", reason)];
            counter
                .encode_family(&labels)?
                .encode_counter::<NoLabelSet, _, u64>(&packets, None)?;
        }
    }
    Ok(())
}
