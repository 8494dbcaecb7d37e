//! Counts the hosts that were declared down or unreachable while they were alive.
//!
//! Events are dropped under load, and `Host.lost_ms` omits losses in a grace period. But both changes set `Host.changed_ms`,
//! and nothing else in this benchmark does so after the registration.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use drover_proto::v1::{HostState, ListHostsRequest};

use crate::hosts::Hosts;
use crate::users::{Client, Users};

#[derive(Default)]
pub struct WronglyDown {
    first_changed_ms: BTreeMap<String, u64>,
    hosts: BTreeSet<String>,
}

impl WronglyDown {
    /// Reads all hosts, and returns the count since the start of the run.
    pub async fn count(&mut self, users: &Users, hosts: &Hosts) -> Result<usize> {
        let live: BTreeSet<&str> = hosts.names().collect();
        for host in users
            .call(ListHostsRequest::default(), Client::list_hosts)
            .await?
            .hosts
        {
            let was_lost = host.state() == HostState::Down || !host.lost_ms.is_empty();
            let name = host.spec.unwrap_or_default().name;
            let first_ms = *self
                .first_changed_ms
                .entry(name.clone())
                .or_insert(host.changed_ms);
            if live.contains(name.as_str()) && (was_lost || host.changed_ms != first_ms) {
                self.hosts.insert(name);
            }
        }
        Ok(self.hosts.len())
    }
}
