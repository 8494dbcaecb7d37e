//! Divides the time of a maintenance run into migrations, reboots and overhead.
//!
//! ```text
//!   first event ─┬─ migrations ─┬──┬─ off ── on ── host.up ─┬──┬─ migrations ─┬─ … ─ last event
//!                               └┬─┘         └─ starting ─┘ └┬─┘
//!                             overhead                    overhead
//! ```
//!
//! Overhead is all time in which no migration is in progress and no machine reboots. The controllers share the benchmark's clock.

use std::ops::Range;

use anyhow::{Context, Result};
use drover_proto::v1::{Event, Migration};
use serde::Serialize;

/// The kinds of a run's first event, and of its last one. Older releases have only those of the drains.
const FIRST_EVENTS: [&str; 2] = ["maintenance.started", "host.cordoned"];
const LAST_EVENTS: [&str; 2] = ["maintenance.ended", "host.returned"];

/// The reboot of a host's machine. Times are in Unix milliseconds.
pub struct Reboot {
    pub host: String,
    /// When its daemons were killed.
    pub off_ms: u64,
    /// When they were started again.
    pub on_ms: u64,
}

/// The records of one run.
pub struct Timeline {
    /// Oldest first.
    pub events: Vec<Event>,
    pub migrations: Vec<Migration>,
    /// One for each host.
    pub reboots: Vec<Reboot>,
}

/// The figures of one run. Times are per host.
#[derive(Serialize)]
pub struct Figures {
    /// Aborted migrations count too.
    pub migrations_per_vm: f64,
    /// Time in which at least one migration is in progress.
    pub migrating_s: f64,
    pub rebooting_s: f64,
    /// The part of the reboot from the start of the daemons until the host is up.
    pub starting_s: f64,
    pub overhead_s: f64,
    /// Each event's time since the start of the run in milliseconds, its kind and its subject.
    events: Vec<(u64, String, String)>,
}

impl Timeline {
    /// The figures of a run in a cluster with `vms` VMs.
    pub fn figures(&self, vms: usize) -> Result<Figures> {
        let times_of = |kinds: [&'static str; 2]| {
            let events = self.events.iter();
            events.filter_map(move |event| kinds.contains(&event.kind.as_str()).then_some(event.time_ms))
        };
        let began_ms = times_of(FIRST_EVENTS)
            .min()
            .context("the run has no first event")?;
        let ended_ms = times_of(LAST_EVENTS).max().context("the run has no last event")?;
        let migrating: Vec<_> = (self.migrations.iter())
            .map(|migration| migration.created_ms..migration.changed_ms.min(ended_ms))
            .collect();
        let (mut rebooting, mut starting) = (Vec::new(), Vec::new());
        for reboot in &self.reboots {
            let up_ms = self.up_ms(&reboot.host)?;
            rebooting.push(reboot.off_ms..up_ms);
            starting.push(reboot.on_ms..up_ms);
        }
        let busy_ms = covered_ms(&[&migrating[..], &rebooting[..]].concat());
        let per_host_s = |ms: u64| ms as f64 / 1000.0 / self.reboots.len() as f64;
        let listed = |event: &Event| {
            (
                event.time_ms.saturating_sub(began_ms),
                event.kind.clone(),
                event.subject.clone(),
            )
        };
        Ok(Figures {
            migrations_per_vm: self.migrations.len() as f64 / vms as f64,
            migrating_s: per_host_s(covered_ms(&migrating)),
            rebooting_s: per_host_s(covered_ms(&rebooting)),
            starting_s: per_host_s(covered_ms(&starting)),
            overhead_s: per_host_s(ended_ms.saturating_sub(began_ms + busy_ms)),
            events: self.events.iter().map(listed).collect(),
        })
    }

    fn up_ms(&self, host: &str) -> Result<u64> {
        let subject = format!("host/{host}");
        let up = (self.events.iter()).find(|event| event.kind == "host.up" && event.subject == subject);
        Ok(up
            .with_context(|| format!("{host} has no event host.up"))?
            .time_ms)
    }
}

/// The length of the union of the spans.
fn covered_ms(spans: &[Range<u64>]) -> u64 {
    let mut spans = spans.to_vec();
    spans.sort_by_key(|span| span.start);
    let (mut covered_ms, mut until_ms) = (0, 0);
    for span in spans {
        covered_ms += span.end.saturating_sub(span.start.max(until_ms));
        until_ms = span.end.max(until_ms);
    }
    covered_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_spans_count_once() {
        assert_eq!(covered_ms(&[50..60, 10..30, 15..20, 25..40]), 40);
    }
}
