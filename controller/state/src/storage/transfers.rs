//! Selects the hosts that copy data between pools. The choice is not stored, so a host that goes down is replaced.

use drover_proto::v1::{Host, Transfer};
use drover_proto::{ApiError, Code};

use crate::hosts::{has_pool, host_name};
use crate::state::State;

/// The host that reads the data and the one that writes it. They may be the same.
#[derive(Clone, Copy)]
pub(crate) struct Route<'a> {
    pub(crate) from: &'a Host,
    pub(crate) to: &'a Host,
}

impl<'a> Route<'a> {
    pub(crate) fn hosts(self) -> [&'a str; 2] {
        [host_name(self.from), host_name(self.to)]
    }

    /// A transfer on this route, with its volume or snapshot not yet set.
    pub(crate) fn transfer(self, state: &State) -> Transfer {
        let is_remote = host_name(self.from) != host_name(self.to);
        let addr = match state.detour_to(self.from, self.to) {
            Some(second) if is_remote => Some(second.to_string()),
            _ => self.from.spec.as_ref().map(|spec| spec.agent_addr.clone()),
        };
        Transfer {
            from: host_name(self.from).to_owned(),
            from_addr: addr.unwrap_or_default(),
            to: host_name(self.to).to_owned(),
            ..Transfer::default()
        }
    }
}

/// Whether the host supports transfers. Always false below feature level [`crate::levels::TRANSFERS`].
pub(crate) fn supports_transfers(host: &Host) -> bool {
    host.spec.as_ref().is_some_and(|spec| spec.supports_transfers)
}

fn is_up_with(host: &Host, pool: &str) -> bool {
    host.is_reachable() && has_pool(host, pool)
}

/// The route from one pool to another; through a single host if possible.
pub(crate) fn route<'a>(state: &'a State, from: &str, to: &str) -> Option<Route<'a>> {
    let find = |pools: &[&str]| {
        let mut hosts = state.hosts().filter(|host| supports_transfers(host));
        hosts.find(|host| pools.iter().all(|pool| is_up_with(host, pool)))
    };
    if let Some(host) = find(&[from, to]) {
        return Some(Route { from: host, to: host });
    }
    Some(Route {
        from: find(&[from])?,
        to: find(&[to])?,
    })
}

/// Refuses two pools that have no [`route`].
pub(crate) fn check_route(state: &State, from: &str, to: &str) -> Result<(), ApiError> {
    for pool in [from, to] {
        let hosts: Vec<&Host> = state.hosts().filter(|host| is_up_with(host, pool)).collect();
        let Some(first) = hosts.first() else {
            let message = format!("no host that is up has pool {pool}; see `ctl pool list`");
            return Err(ApiError::new(Code::NoHostFits, message).field("pool"));
        };
        if !hosts.iter().any(|host| supports_transfers(host)) {
            let message = format!(
                "the agent of {} is too old for this move; upgrade it",
                host_name(first)
            );
            return Err(ApiError::new(Code::ProtocolVersion, message).field("pool"));
        }
    }
    Ok(())
}
