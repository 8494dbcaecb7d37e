//! Tables of the cluster and its controllers.

use drover_views::{AvailabilityView, ClusterView, MemberView, WitnessView};

use super::cell::{addresses, dash};
use crate::output::{Detailed, Tabular};
use crate::units::instant;

/// Agents shorten the interval of their heartbeats to send this many in a lease.
const HEARTBEATS_PER_LEASE_MIN: u64 = 4;

impl Tabular for MemberView {
    const HEAD: &'static [&'static str] = &["ID", "NAME", "ADDRESS", "ROLE", "MATCHED"];

    fn id(&self) -> &str {
        &self.name
    }

    fn row(&self) -> Vec<String> {
        vec![
            match self.id {
                0 => "-".to_owned(),
                id => id.to_string(),
            },
            self.name.clone(),
            addresses(&self.addr, self.second_ip.as_deref(), self.lost_link.as_deref()),
            self.role.to_string(),
            self.matched.to_string(),
        ]
    }
}

impl Detailed for ClusterView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields = vec![
            ("cluster", self.id.clone()),
            ("leader", dash(self.leader.as_deref())),
            ("term", self.term.to_string()),
            ("applied", self.applied.to_string()),
            ("answered by", self.answered_by.clone()),
            (
                "lease",
                format!(
                    "{} ms, renewed every {} ms",
                    self.settings.lease_ms,
                    self.settings
                        .heartbeat_ms
                        .min(self.settings.lease_ms / HEARTBEATS_PER_LEASE_MIN)
                ),
            ),
            ("max downtime", format!("{} ms", self.settings.max_downtime_ms)),
            ("start delay", format!("{} ms", self.settings.start_delay_ms)),
            ("policy", self.policy_line()),
        ];
        fields.extend(self.settings.migration_policy.row());
        if self.settings.team_images {
            fields.push(("team images", "on".to_owned()));
        }
        if let Some(level) = self.feature_level {
            let line = match level.held {
                true => format!(
                    "{} (held; all controllers support {})",
                    level.current, level.supported
                ),
                false => level.current.to_string(),
            };
            fields.push(("feature level", line));
        }
        if let Some(shutdown) = &self.shutdown {
            let (since, by) = (instant(shutdown.started_ms), &shutdown.requested_by);
            fields.push(("shutdown", shutdown.line()));
            fields.push(("", format!("since {since} by {by}; `ctl cluster start` ends it")));
        }
        if let Some(hosts) = &self.awaited_hosts {
            let recovery = match hosts.as_slice() {
                [] => "restored; no host is awaited any more".to_owned(),
                hosts => format!(
                    "restored; waiting for hosts to report their VMs: {}",
                    hosts.join(", ")
                ),
            };
            fields.push(("recovery", recovery));
        }
        if let Some(awaited) = &self.awaited_confirmation {
            fields.push(("restore", awaited.message.clone()));
        }
        if self.spare_known {
            let all = || {
                "all VMs could restart after the loss of the largest host, unless they are bound to it"
                    .to_owned()
            };
            let spare = self.no_spare.as_ref().map_or_else(all, |why| why.message.clone());
            fields.push(("spare", spare));
        }
        if let Some(why) = &self.no_failover {
            fields.push(("failover", why.message.clone()));
        }
        fields.extend(self.availability.iter().flat_map(witness_fields));
        fields
    }
}

fn witness_fields(found: &AvailabilityView) -> Vec<(&'static str, String)> {
    let summary = match found.witnesses.len() {
        0 => "none".to_owned(),
        count => format!(
            "{count}, which protect the guests of {} of {} hosts",
            found.hosts_with_witnesses, found.hosts_up
        ),
    };
    let summary = match &found.witness_obstacle {
        Some(obstacle) => format!("{summary}; {obstacle}"),
        None => summary,
    };
    let mut fields = vec![("witnesses", summary)];
    fields.extend(found.witnesses.iter().map(|witness| ("", witness_line(witness))));
    fields
}

fn witness_line(witness: &WitnessView) -> String {
    let kind = if witness.is_controller {
        "controller"
    } else {
        "host"
    };
    let state = match (witness.answers, witness.hosts_unreached) {
        (None, _) => "not probed".to_owned(),
        (Some(false), _) => "does not answer".to_owned(),
        (Some(true), 0) => "answers".to_owned(),
        (Some(true), hosts) => format!("answers; hosts that cannot reach it: {hosts}"),
    };
    format!("{kind} {} at {}: {state}", witness.name, witness.addrs.join(", "))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1;

    use super::*;

    #[test]
    fn the_status_says_which_witness_does_not_answer() {
        let witness = v1::WitnessHealth {
            name: "host3".into(),
            addrs: vec!["10.0.0.3:7102".into()],
            answers: Some(false),
            ..Default::default()
        };
        let availability = v1::Availability {
            witnesses: vec![witness],
            ..Default::default()
        };
        let cluster = v1::Cluster {
            availability: Some(availability),
            ..Default::default()
        };
        let fields = ClusterView::from(cluster).fields();
        let line = ("", "host host3 at 10.0.0.3:7102: does not answer".to_owned());
        assert!(fields.contains(&line), "{fields:?}");
    }
}
