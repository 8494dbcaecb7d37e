//! The URL of a host's BMC leads to another host's system, as after a change in DHCP or DNS.

use std::time::Duration;

use drover_state::fencing::POWER_CUT_DELAY_MS;
use drover_state::{State, power_orders};

use super::aimed::{holds, host_of_unleased_guest};
use super::{Fault, network};
use crate::bmc;
use crate::cluster::cluster;
use crate::kernel::random;
use crate::timeline::note;
use crate::users::steps;

/// Whether every wrong BMC can be recognized, and no host depends on its BMC at the moment.
fn is_ready(state: &State) -> bool {
    let mut specs = state.hosts().filter_map(|host| host.spec.as_ref());
    specs.all(|spec| spec.hardware_id.is_some()) && power_orders(state).is_empty()
}

/// A host with a guest without a lease is cut off for long enough to lose its power. Its BMC's URL has become wrong
/// before or after it was set.
pub(super) async fn cut(mut fault: Fault) {
    let Some(server) = host_of_unleased_guest().await else {
        return;
    };
    let was_set = random::chance(70) && steps::set_bmc(server.name).await;
    let others: Vec<_> = cluster()
        .servers
        .iter()
        .filter(|other| other.name != server.name)
        .collect();
    let Some(&other) = random::pick(&others).filter(|_| holds(is_ready)) else {
        return;
    };
    note!(
        "fault: the URL of the BMC of {} leads to {}",
        server.name,
        other.name
    );
    bmc::set_detour(Some((server.name, other.clone())));
    if !was_set {
        steps::set_bmc(server.name).await;
    }
    fault.duration = Duration::from_millis(POWER_CUT_DELAY_MS) + random::millis(12_000, 25_000);
    network::cut_off(&fault, server.machine).await;
    bmc::set_detour(None);
}
