//! Whether a failover is due whatever the witnesses say. That is so with default settings, while the machines of most
//! controllers are healthy and connected.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use drover_proto::v1::{WitnessMode, WitnessRef};
use drover_state::State;
use drover_state::levels::WITNESSES;

use super::health::Quorum;
use crate::cluster::cluster;

/// Whether the administrator or an older feature level has ever made hosts the witnesses.
static HAD_HOSTS_AS_WITNESSES: AtomicBool = AtomicBool::new(false);

/// Records the settings of the newest state.
pub fn follow(state: &State) {
    let uses_hosts = !matches!(state.witness_mode(), WitnessMode::Controllers | WitnessMode::None);
    if uses_hosts && state.feature_level() >= WITNESSES {
        HAD_HOSTS_AS_WITNESSES.store(true, Ordering::Relaxed);
    }
}

/// Whether the witness is left from other settings, or belongs to a controller that the administrator has removed or moved.
fn is_former(witness: &WitnessRef) -> bool {
    if !witness.is_controller {
        return HAD_HOSTS_AS_WITNESSES.load(Ordering::Relaxed);
    }
    let addr: Option<SocketAddr> = witness.addrs.first().and_then(|addr| addr.parse().ok());
    let mut members = cluster().members().into_iter();
    !members.any(|(name, ip)| name == witness.name && addr.is_some_and(|addr| addr.ip() == ip))
}

/// Whether the settings are the default, but the host has yet to confirm the administrator's last change. Until then, its
/// former witnesses may extend its leases.
pub fn has_former_witnesses(state: &State, host: &str) -> bool {
    let terms = state.host(host).into_iter().flat_map(|host| &host.terms);
    state.witness_mode() == WitnessMode::Controllers
        && terms.flat_map(|terms| &terms.witnesses).any(is_former)
}

/// Whether the default settings are in force for the host.
pub fn has_default_witnesses(state: &State, host: &str) -> bool {
    state.witness_mode() == WitnessMode::Controllers && !has_former_witnesses(state, host)
}

/// Whether the host's stopped VMs must run again without a person.
pub fn is_failover_promised(state: &State, quorum: &Quorum, host: &str) -> bool {
    has_default_witnesses(state, host) && quorum.has_healthy_machines()
}
