//! Tables of the cluster and its controllers.

use drover_views::{
    AvailabilityView, ClusterView, FailureToleranceView, MemberView, UndecidedHostView, VmsStayingDownView,
    WitnessView,
};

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
        if self
            .feature_level
            .is_some_and(|level| level.current >= drover_proto::trash::FEATURE_LEVEL)
        {
            fields.push(("trash", self.settings.trash_retention()));
        }
        if self.settings.fence_after_ms != 0 {
            fields.push(("fence after", format!("{} ms", self.settings.fence_after_ms)));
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
            let FailureToleranceView { verdict, message } = &self.failure_tolerance;
            fields.push(("spare", format!("{verdict}: {message}")));
        }
        fields.extend(labelled("stay down", staying_down_lines(&self.staying_down)));
        if let Some(why) = &self.no_failover {
            fields.push(("failover", why.message.clone()));
        }
        fields.extend(self.availability.iter().flat_map(witness_fields));
        fields.extend((self.no_state_backup.as_ref()).map(|why| ("backup", why.message.clone())));
        fields
    }
}

/// The number of VMs that would stay down after the loss of their host, then a line for each reason.
fn staying_down_lines(groups: &[VmsStayingDownView]) -> Vec<String> {
    let summary = match groups.iter().map(|group| u64::from(group.vms)).sum::<u64>() {
        0 => return Vec::new(),
        1 => "1 running VM would stay down after the loss of its host".to_owned(),
        count => format!("{count} running VMs would stay down after the loss of their host"),
    };
    let reasons = groups.iter().map(VmsStayingDownView::line);
    std::iter::once(summary).chain(reasons).collect()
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
    let Some(choice) = &found.witness_choice else {
        return fields;
    };
    fields.push(("witness mode", choice.to_string()));
    if !found.blocks_failover.is_empty() {
        fields.push(("no failover", after_loss_of(&found.blocks_failover)));
    }
    fields.extend(labelled("guests pause", pause_lines(found)));
    fields.extend(labelled("undecided", undecided_lines(&found.undecided_hosts)));
    fields
}

/// Gives the first line the label, and the other lines none.
fn labelled(label: &'static str, lines: Vec<String>) -> impl Iterator<Item = (&'static str, String)> {
    std::iter::once(label).chain(std::iter::repeat("")).zip(lines)
}

fn after_loss_of(losses: &[String]) -> String {
    format!("after the loss of {}", losses.join(" or "))
}

/// The losses that pause highly available guests on other hosts: first the single ones, then the general rule.
fn pause_lines(found: &AvailabilityView) -> Vec<String> {
    let mut lines = Vec::new();
    if !found.pauses_guests.is_empty() {
        lines.push(after_loss_of(&found.pauses_guests));
    }
    let names: Vec<&str> = found
        .witnesses
        .iter()
        .map(|witness| witness.name.as_str())
        .collect();
    if names.is_empty() {
        lines.push("while the controllers have no majority".to_owned());
    } else if found.witnesses.iter().all(|witness| witness.is_controller) {
        lines.push(match names.as_slice() {
            [name] => format!("while the machine of controller {name} is lost"),
            names => format!(
                "while the machines of any {} of the controllers {} are lost",
                names.len() / 2 + 1,
                names.join(", ")
            ),
        });
        lines.push(
            "`ctl cluster set --witnesses hosts` uses hosts instead, whose loss can prevent a failover"
                .to_owned(),
        );
    } else {
        lines.push("while neither the controllers nor the witnesses have a majority".to_owned());
    }
    lines
}

fn undecided_lines(hosts: &[UndecidedHostView]) -> Vec<String> {
    let line = |host: &UndecidedHostView| {
        let state = if host.rebooted {
            "has rebooted"
        } else {
            "is silent"
        };
        format!("{} {state}; VMs that wait: {}", host.name, host.vms)
    };
    let mut lines: Vec<String> = hosts.iter().map(line).collect();
    if hosts.iter().any(|host| !host.rebooted) {
        lines.push("run `ctl host confirm-off HOST...` for the hosts that are powered off".to_owned());
    }
    if hosts.iter().any(|host| host.rebooted) {
        lines.push("run `ctl host confirm-off --rebooted` unless a rebooted host is a copy".to_owned());
    }
    lines
}

fn witness_line(witness: &WitnessView) -> String {
    let kind = if witness.is_controller {
        "controller"
    } else {
        "host"
    };
    if witness.addrs.is_empty() {
        return format!("{kind} {}: has no address", witness.name);
    }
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
    fn the_status_counts_the_vms_that_would_stay_down() {
        let group = |obstacle: v1::FailoverObstacle, vms, name: &str| v1::VmsStayingDown {
            obstacle: obstacle.into(),
            vms,
            names: vec![name.to_owned()],
        };
        let cluster = v1::Cluster {
            staying_down: vec![
                group(v1::FailoverObstacle::LocalVolume, 3, "db"),
                group(v1::FailoverObstacle::RestartNever, 1, "old"),
            ],
            ..Default::default()
        };
        let fields = ClusterView::from(cluster).fields();
        let at = fields
            .iter()
            .position(|(label, _)| *label == "stay down")
            .unwrap();
        assert!(fields[at].1.starts_with("4 running VMs would stay down"));
        assert!(
            fields[at + 1]
                .1
                .starts_with("db and 2 more: a volume is in a local pool")
        );
        assert!(fields[at + 2].1.starts_with("old: the restart policy is never"));
    }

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
