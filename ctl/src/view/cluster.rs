//! Tables of the cluster and its controllers.

use drover_views::{ClusterView, MemberView};

use super::cell::{addresses, dash};
use crate::output::{Detailed, Tabular};
use crate::units::instant;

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
                    self.settings.lease_ms, self.settings.heartbeat_ms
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
                [] => "restored; all hosts have reported their VMs".to_owned(),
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
        fields
    }
}
