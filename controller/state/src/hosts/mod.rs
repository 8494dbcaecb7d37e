//! Capabilities and status of hosts, as reported by their agents.

pub(crate) mod bmc_identity;
pub mod cluster_shutdown;
pub(crate) mod hardware_id;
pub(crate) mod identity;
mod links;
pub(crate) mod outages;
pub mod terms;
mod unreachable;
pub(crate) mod witness_choice;

use drover_proto::v1::{Drain, DrainPhase, Host, HostSpec, Network, NetworkKind};
use drover_proto::{ApiError, Code};

use crate::fields::quoted;

pub(crate) fn host_name(host: &Host) -> &str {
    host.spec.as_ref().map_or("", |spec| spec.name.as_str())
}

/// Whether the host has the pool.
pub fn has_pool(host: &Host, pool: &str) -> bool {
    let pools = host.spec.as_ref().map(|spec| spec.pools.as_slice());
    pools.unwrap_or_default().iter().any(|has| has == pool)
}

/// [`has_pool`] for a volume that is still to be created. Error messages omit the host's name.
pub(crate) fn check_pool(host: &Host, pool: &str) -> Result<(), ApiError> {
    if has_pool(host, pool) {
        return Ok(());
    }
    Err(ApiError::new(
        Code::PoolNotFound,
        format!("pool {} missing", quoted(pool)),
    ))
}

pub(crate) fn offers(host: Option<&HostSpec>, network: &Network) -> bool {
    let Some(host) = host else { return false };
    match network.kind() {
        _ if !network.trunk.is_empty() => host.vlans && host.networks.contains(&network.trunk),
        NetworkKind::Vxlan => !host.vxlan.is_empty(),
        _ => host.networks.contains(&network.name),
    }
}

/// Whether two ids (of a boot or an installation) differ. An empty id matches any.
pub fn id_changed(known: &str, now: &str) -> bool {
    !known.is_empty() && !now.is_empty() && known != now
}

/// The phase of the host's drain; unspecified if there is none.
pub fn drain_phase(host: &Host) -> DrainPhase {
    host.drain.as_ref().map_or(DrainPhase::Unspecified, Drain::phase)
}

/// Whether the host has requested its drain itself, because it shuts down.
pub fn is_own_drain(host: &str, drain: &Drain) -> bool {
    drain.requested_by.strip_prefix("host/") == Some(host)
}

/// Whether a drain requires all VMs to leave the host.
pub(crate) fn is_drained(host: &Host) -> bool {
    matches!(drain_phase(host), DrainPhase::Moving | DrainPhase::Empty)
}

/// Fails while the host's BMC is switching it off. The host must stay down during that time.
///
/// # Errors
/// `host_down`
pub fn check_not_switching_off(host: &Host) -> Result<(), ApiError> {
    if host.bmc.as_ref().is_some_and(|bmc| bmc.ordered) {
        let message = "the host was lost and its BMC is switching it off";
        return Err(ApiError::new(Code::HostDown, message).field("host"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_host_itself_requests_its_own_drain() {
        let is_own = |caller: &str| {
            let drain = Drain {
                requested_by: caller.to_owned(),
                ..Drain::default()
            };
            is_own_drain("host1", &drain)
        };
        let callers = ["host/host1", "host/host10", "user/host1", "host1"];
        assert_eq!(callers.map(is_own), [true, false, false, false]);
    }
}
