//! Creating, changing and deleting networks. Agents create the actual devices (docs/internals/node-agent.md).

use std::net::IpAddr;

use drover_proto::v1::{
    CommandResponse, CreateNetwork, DeleteNetwork, Network, NetworkKind, NoteControllers, SetNetworkRequest,
};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx, applied};
use crate::dependents::check_network_unused;
use crate::event_kind;
use crate::fields::quoted;
use crate::limits::NETWORKS_MAX;
use crate::networks::{self, forwards, gateway_choice, gateways, nat_options};

/// An upper bound on the number of controllers, even during a replacement.
const CONTROLLERS_MAX: usize = 64;

impl Tx<'_> {
    pub(crate) fn create_network(&mut self, create: &CreateNetwork) -> Applied {
        let network = networks::check_network(self.state, create.network.as_ref())?;
        let name = network.name.clone();
        if self.state.networks.contains_key(&name) {
            let message = format!("network {} already exists", quoted(&name));
            return Err(ApiError::new(Code::NetworkExists, message).field("network.name"));
        }
        if self.state.networks.len() >= NETWORKS_MAX {
            let message = format!(
                "the cluster has {NETWORKS_MAX} networks, the maximum: {name} cannot be added; delete one first"
            );
            return Err(ApiError::new(Code::InvalidArgument, message).field("network.name"));
        }
        let is_vxlan = network.kind() == NetworkKind::Vxlan;
        let same_number = |other: &&Network| is_vxlan && other.vni == network.vni;
        if let Some(other) = self.state.networks().find(same_number) {
            let message = format!(
                "network.vni {} is used by network {}; choose another one",
                network.vni, other.name
            );
            return Err(ApiError::new(Code::NetworkExists, message).field("network.vni"));
        }
        let same_vlan = |other: &&Network| {
            !network.trunk.is_empty() && (&other.trunk, other.vlan) == (&network.trunk, network.vlan)
        };
        if let Some(other) = self.state.networks().find(same_vlan) {
            let message = format!(
                "network.vlan {} of {} is used by network {}; choose another one",
                network.vlan, network.trunk, other.name
            );
            return Err(ApiError::new(Code::NetworkExists, message).field("network.vlan"));
        }
        if let Some(other) = self
            .state
            .networks()
            .find(|other| forwards::takes_host_port(other, true, network.port))
        {
            let message = format!(
                "network.port {} is forwarded by network {}; choose another one",
                network.port, other.name
            );
            return Err(ApiError::new(Code::AddressInUse, message).field("network.port"));
        }
        let mut network = Network {
            created_ms: self.now_ms,
            ..network
        };
        if network.nat {
            network.gateway_host = gateways::gateway_for_options(self.state, &network)
                .map_err(|fault| fault.field("network"))?;
            network.awaits_preferred_host &= network.gateway_host != network.preferred_gateway_host;
        }
        let message = format!("{} created {name}", self.caller);
        self.state.networks.insert(name.clone(), network.clone());
        self.event(event_kind!("network.created"), format!("network/{name}"), message);
        Ok(answer(network))
    }

    pub(super) fn known_network(&self, field: &str, name: &str) -> Result<&Network, ApiError> {
        self.state
            .network(name)
            .ok_or_else(|| not_found(name).field(field))
    }

    /// Stores a changed network, with a gateway that supports its options. `change` is the event text after the caller.
    pub(super) fn change_network(&mut self, field: &str, network: Network, change: &str) -> Applied {
        let name = network.name.clone();
        let before = self.known_network(field, &name)?;
        if *before != network {
            let has_options = before.nat_option().or(network.nat_option()).is_some();
            let next = match has_options || network.awaits_preferred_host {
                true => {
                    gateways::gateway_for_options(self.state, &network).map_err(|fault| fault.field(field))?
                }
                false => network.gateway_host.clone(),
            };
            self.state.networks.insert(name.clone(), network);
            let message = format!("{} {change}", self.caller);
            self.event(event_kind!("network.changed"), format!("network/{name}"), message);
            self.move_gateway(&name, next);
        }
        let network = self.known_network(field, &name)?.clone();
        Ok(answer(forwards::with_vm_addresses(self.state, network)))
    }

    pub(crate) fn set_network(&mut self, set: &SetNetworkRequest) -> Applied {
        let mut network = self.known_network("name", &set.name)?.clone();
        let values =
            |list: &Option<drover_proto::v1::TextList>| list.as_ref().map(|list| list.values.clone());
        networks::set_addressing(
            &mut network,
            "",
            set.range.as_deref(),
            values(&set.excluded).as_deref(),
            values(&set.dns).as_deref(),
        )?;
        network.isolate = set.isolate.unwrap_or(network.isolate);
        network.resolves_names = set.resolves_names.unwrap_or(network.resolves_names);
        network.reachable = values(&set.reachable).unwrap_or(network.reachable);
        network.floating_address = set.floating_address.clone().unwrap_or(network.floating_address);
        nat_options::check(self.state, &mut network, "")?;
        let mut what = set.nat_option().map_or("addressing", |_| "NAT options");
        if let Some(host) = &set.preferred_gateway_host {
            gateway_choice::choose(self.state, &mut network, "preferred_gateway_host", host)?;
            what = "NAT options";
        }
        self.change_network("name", network, &format!("changed the {what} of {}", set.name))
    }

    pub(crate) fn note_controllers(&mut self, note: &NoteControllers) -> Applied {
        let ip = |text: &String| text.parse::<IpAddr>().ok().map(|ip| ip.to_string());
        let mut controllers: Vec<String> = note
            .addresses
            .iter()
            .filter_map(ip)
            .take(CONTROLLERS_MAX)
            .collect();
        controllers.sort_unstable();
        controllers.dedup();
        self.state.controllers = controllers;
        self.note_vital_machine(note.has_vital_machine);
        Ok(applied())
    }

    pub(crate) fn delete_network(&mut self, DeleteNetwork { name }: &DeleteNetwork) -> Applied {
        check_network_unused(self.state, name)?;
        let Some(network) = self.state.networks.remove(name) else {
            return Err(not_found(name));
        };
        self.take_publication("network", name);
        let message = format!("{} deleted {name}", self.caller);
        self.event(event_kind!("network.deleted"), format!("network/{name}"), message);
        Ok(answer(network))
    }
}

fn not_found(name: &str) -> ApiError {
    let message = format!("network {} not found", quoted(name));
    ApiError::new(Code::NetworkNotFound, message).field("name")
}

fn answer(network: Network) -> CommandResponse {
    CommandResponse {
        network: Some(network),
        ..applied()
    }
}
