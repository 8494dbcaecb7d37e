//! Moves the gateways of NAT networks. `crate::networks::gateways` selects their hosts.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{DrainPhase, Network};

use crate::apply::Tx;
use crate::event_kind;
use crate::levels::{GATEWAY_CHOICE, NETWORK_OPTIONS, WITNESSES};
use crate::networks::gateway_choice::{forwards_host_ports, is_lost_once, unreported_drain_warning};
use crate::networks::gateways::{is_drained, select_gateway};

/// Whether the command may change which hosts are suitable.
fn concerns_gateways(kind: &Kind, level: u32) -> bool {
    match kind {
        Kind::RegisterHost(_)
        | Kind::UpdateHost(_)
        | Kind::HostDown(_)
        | Kind::HostUp(_)
        | Kind::RemoveHost(_)
        | Kind::DrainHost(_)
        | Kind::AdvanceMaintenance(_)
        | Kind::AdoptHost(_) => true,
        Kind::NoteUnreachable(_) | Kind::ConfirmHostOff(_) | Kind::EndSwitchOff(_) => level >= WITNESSES,
        Kind::EndRecovery(_) => level >= NETWORK_OPTIONS,
        Kind::RestoreHost(_) | Kind::UncordonHost(_) | Kind::ReleaseHost(_) => level >= GATEWAY_CHOICE,
        _ => false,
    }
}

impl Tx<'_> {
    /// Updates the gateway hosts of NAT networks after a command.
    pub(crate) fn update_gateways(&mut self, kind: Option<&Kind>) {
        if !kind.is_some_and(|kind| concerns_gateways(kind, self.state.feature_level)) {
            return;
        }
        for name in self.networks_with(|network| network.nat) {
            self.update_return(&name);
            if let Some(network) = self.state.network(&name) {
                let next = select_gateway(self.state, network);
                self.move_gateway(&name, next);
            }
        }
    }

    /// Lets the gateways return for which a user has chosen this host.
    pub(crate) fn recall_gateways(&mut self, host: &str) {
        let is_away =
            |network: &Network| network.preferred_gateway_host == host && network.gateway_host != host;
        for name in self.networks_with(is_away) {
            if let Some(network) = self.state.networks.get_mut(&name) {
                network.awaits_preferred_host = true;
            }
        }
    }

    fn networks_with(&self, is_wanted: impl Fn(&Network) -> bool) -> Vec<String> {
        let wanted = self.state.networks().filter(|network| is_wanted(network));
        wanted.map(|network| network.name.clone()).collect()
    }

    /// Forgets removed hosts, and plans the return to a chosen host that is down.
    fn update_return(&mut self, name: &str) {
        let Some(before) = self.state.network(name) else {
            return;
        };
        let mut network = before.clone();
        if self.state.host(&network.drained_gateway_host).is_none() {
            network.drained_gateway_host.clear();
        }
        let mut removed = String::new();
        match self.state.host(&network.preferred_gateway_host) {
            Some(host) => network.awaits_preferred_host |= is_lost_once(host, self.now_ms),
            None => {
                removed = std::mem::take(&mut network.preferred_gateway_host);
                network.awaits_preferred_host = false;
            }
        }
        if network != *before {
            self.state.networks.insert(name.to_owned(), network);
        }
        if !removed.is_empty() {
            let message =
                format!("{name} has no chosen gateway host any more, because {removed} was removed");
            self.event(event_kind!("network.changed"), format!("network/{name}"), message);
        }
    }

    pub(super) fn move_gateway(&mut self, name: &str, next: String) {
        let state = &*self.state;
        let Some(network) = state.network(name).filter(|network| network.gateway_host != next) else {
            return;
        };
        let mut network = network.clone();
        let previous = std::mem::replace(&mut network.gateway_host, next);
        let next = network.gateway_host.clone();
        let mut message = match next.is_empty() {
            true => format!("no host can be the NAT gateway of {name}"),
            false => format!("{next} is the NAT gateway of {name}"),
        };
        let is_recorded = state.feature_level >= GATEWAY_CHOICE;
        let is_in_drain =
            |host: &str| is_recorded && state.host(host).is_some_and(|host| is_drained(state, host));
        let was_drained = is_in_drain(&previous);
        // If the substitute is drained too, the gateway still returns to the first host.
        if was_drained && !is_in_drain(&network.drained_gateway_host) {
            network.drained_gateway_host.clone_from(&previous);
        }
        if !next.is_empty() && next == network.preferred_gateway_host {
            network.forget_gateway_return();
        } else if next == network.drained_gateway_host {
            network.drained_gateway_host.clear();
        }
        let moves_ports = is_recorded && !previous.is_empty() && forwards_host_ports(&network);
        if moves_ports {
            message += &format!(", and its port forwards have left {previous}");
        }
        self.state.networks.insert(name.to_owned(), network);
        self.event(event_kind!("network.gateway"), format!("network/{name}"), message);
        if was_drained {
            self.note_departed_gateway(&previous, moves_ports.then_some(name));
        }
    }

    /// Updates the host's drain after a gateway has left. `with_ports` is its network, if clients must follow.
    fn note_departed_gateway(&mut self, host: &str, with_ports: Option<&str>) {
        if let Some(drain) = self.drain_mut(host) {
            drain.moved_forwards.extend(with_ports.map(str::to_owned));
            drain.moved_forwards.sort_unstable();
            drain.moved_forwards.dedup();
        }
        let warning = unreported_drain_warning(self.state, host);
        if let Some(drain) = self
            .drain_mut(host)
            .filter(|drain| drain.phase() == DrainPhase::Empty)
        {
            drain.gateway_warning = warning;
        }
    }
}
