//! Administrative settings: host labels and bandwidth limits, the policy, and the certificate authority.

use drover_proto::v1::{
    Policy, PolicyChange, SetAuthorityRequest, SetHostBandwidthRequest, SetHostLabelsRequest,
    SetPolicyRequest,
};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx, applied};
use crate::event_kind;
use crate::fields::check_range;
use crate::limits::BANDWIDTH_MIB_S_MAX;
use crate::migrations::host_bandwidth::LIMIT_EVENT;
use crate::requests::labels::changed_labels;
use crate::scheduling::admission;

impl Tx<'_> {
    pub(crate) fn set_host_labels(&mut self, asked: &SetHostLabelsRequest) -> Applied {
        let name = &asked.name;
        let host = self.known_host("name", name)?;
        let labels = changed_labels(&host.labels, ("set", &asked.set), ("remove", &asked.remove))?;
        self.store_host_labels(name, labels);
        Ok(self.host_response(name))
    }

    pub(crate) fn store_host_labels(&mut self, name: &str, labels: Vec<String>) {
        let Some(host) = self
            .state
            .hosts
            .get_mut(name)
            .filter(|host| host.labels != labels)
        else {
            return;
        };
        let message = format!("{} set the labels of {name}: {}", self.caller, labels.join(", "));
        host.labels = labels;
        host.changed_ms = self.now_ms;
        self.host_event(event_kind!("host.labels"), name, message);
    }

    pub(crate) fn set_host_bandwidth(&mut self, asked: &SetHostBandwidthRequest) -> Applied {
        let (now_ms, caller, name, mib_s) = (self.now_ms, self.caller, &asked.name, asked.bandwidth_mib_s);
        check_range("bandwidth_mib_s", mib_s, 0..=BANDWIDTH_MIB_S_MAX)?;
        let host = self.known_host("name", name)?;
        if host.migration_bandwidth_mib_s != mib_s {
            (host.migration_bandwidth_mib_s, host.changed_ms) = (mib_s, now_ms);
            let message = match mib_s {
                0 => format!("{caller} removed the migration bandwidth limit of {name}"),
                _ => format!("{caller} limited the migrations of {name} to {mib_s} MiB/s"),
            };
            self.host_event(LIMIT_EVENT, name, message);
        }
        Ok(self.host_response(name))
    }

    pub(crate) fn set_policy(&mut self, asked: &SetPolicyRequest) -> Applied {
        let changed = asked.change.map(|change| changed(self.state.policy, change));
        let policy = admission::check(changed.or(asked.policy).as_ref())?;
        if self.state.policy != policy {
            self.state.policy = policy;
            let caller = self.caller;
            let message = format!(
                "{caller} set the policy: tolerate {} host failures{}, automatic balancing: {}",
                policy.failures_to_tolerate,
                if policy.enforce { ", enforced" } else { "" },
                policy.balance
            );
            self.cluster_event(event_kind!("cluster.policy"), message);
        }
        Ok(applied())
    }

    pub(crate) fn set_authority(&mut self, asked: &SetAuthorityRequest) -> Applied {
        let Some(authority) = asked.authority.as_ref().filter(|given| !given.key_id.is_empty()) else {
            let message = "authority is missing";
            return Err(ApiError::new(Code::InvalidArgument, message).field("authority"));
        };
        if self.state.authority.as_ref() != Some(authority) {
            let what = if self.state.authority.is_some() {
                "another authority now issues certificates; hosts and controllers get new ones"
            } else {
                "hosts and controllers now renew their certificates automatically"
            };
            self.state.authority = Some(authority.clone());
            let message = format!(
                "{} gave the certificate authority to the controllers: {what}",
                self.caller
            );
            self.cluster_event(event_kind!("cluster.authority"), message);
        }
        Ok(applied())
    }
}

fn changed(now: Policy, change: PolicyChange) -> Policy {
    Policy {
        failures_to_tolerate: change.failures_to_tolerate.unwrap_or(now.failures_to_tolerate),
        enforce: change.enforce.unwrap_or(now.enforce),
        balance: change.balance.unwrap_or(now.balance),
    }
}
