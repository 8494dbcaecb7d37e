//! The rule `rebooted-host-joins`: the cluster accepts the new boot of a host in time, unless the old boot has runs that only
//! missing witnesses could prove to have ended.

use std::collections::BTreeMap;
use std::time::Duration;

use drover_state::State;
use drover_state::levels::WITNESS_CHOICE;

use super::defaults::is_failover_promised;
use super::health::Quorum;
use super::room::hosts_of;
use super::testimony::{has_unknown_boot, proven_silence};
use crate::cluster::cluster;
use crate::kernel::{self, lock};
use crate::server::Server;
use crate::timeline::{self, violation};

/// The name of the rule.
pub const JOINS: &str = "rebooted-host-joins";
/// Time for an election, the queries and the agent's next attempt, besides the host's timeout.
const JOIN_TIME: Duration = Duration::from_secs(15);

/// Whether the cluster must accept a new boot of the host without a person.
pub fn may_join(state: &State, quorum: &Quorum, server: &Server) -> bool {
    let has_runs = || {
        state
            .vms()
            .flat_map(|vm| hosts_of(state, vm))
            .any(|host| host == server.name)
    };
    is_failover_promised(state, quorum, server.name)
        || proven_silence(state, server).is_some()
        || (state.feature_level() >= WITNESS_CHOICE && !has_runs())
}

/// The hosts that must join, and their deadlines.
#[derive(Default)]
pub struct Reboots(BTreeMap<&'static str, Duration>);

impl Reboots {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn check(&mut self, state: &State, quorum: &Quorum) {
        for server in &cluster().servers {
            let deadline = self.0.remove(server.name);
            let Some(host) = state.host(server.name) else {
                continue;
            };
            if !has_unknown_boot(state, server) {
                if deadline.is_some() {
                    timeline::met(JOINS);
                }
                continue;
            }
            let is_broken = lock(&server.host).defects().any();
            let is_switched_off = host.bmc.as_ref().is_some_and(|bmc| bmc.ordered);
            if is_broken
                || is_switched_off
                || !quorum.is_reached_by(server)
                || !may_join(state, quorum, server)
            {
                continue;
            }
            let limit = Duration::from_millis(state.timeout_ms_of(host)) + JOIN_TIME;
            let deadline = deadline.unwrap_or(kernel::now() + limit);
            if kernel::now() > deadline {
                violation(
                    JOINS,
                    format!("{} has rebooted, and has not joined after {limit:?}", server.name),
                );
            }
            self.0.insert(server.name, deadline);
        }
    }
}
