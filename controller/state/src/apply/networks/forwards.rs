//! Adding and removing port forwards. A forward refers to its VM by name, and is deleted with the VM.

use drover_proto::v1::{AddPortForwardRequest, PortForward, RemovePortForwardRequest};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx};
use crate::conflicts::{Intent, check_free};
use crate::event_kind;
use crate::fields::{check_range, invalid};
use crate::limits::FORWARDS_MAX;
use crate::networks::forwards::{check_port, port_text, target_in};
use crate::state::index::By;

fn position(forwards: &[PortForward], udp: bool, port: u32) -> Result<usize, usize> {
    forwards.binary_search_by_key(&(port, udp), |forward| (forward.port, forward.udp))
}

impl Tx<'_> {
    pub(crate) fn add_port_forward(&mut self, asked: &AddPortForwardRequest) -> Applied {
        let name = &asked.network;
        let mut network = self.known_network("network", name)?.clone();
        if !network.nat {
            let message = format!(
                "network {name} has no NAT, so it has no port forwards; connect to the VM's own address"
            );
            return Err(invalid("network", message));
        }
        let mut forward = asked.forward.clone().unwrap_or_default();
        (forward.vm_address, forward.address_pending) = Default::default();
        for (field, port) in [
            ("forward.port", forward.port),
            ("forward.vm_port", forward.vm_port),
        ] {
            check_range(field, port.into(), 1..=u64::from(u16::MAX))?;
        }
        let vm = self.known_vm("forward.vm", &forward.vm)?;
        check_free(Intent::Change, "forward.vm", vm)?;
        if target_in(self.state, vm, name).is_none() {
            let message = format!("{} has no NIC in network {name}; attach one first", forward.vm);
            return Err(ApiError::new(Code::NicNotFound, message).field("forward.vm"));
        }
        let port = port_text(forward.udp, forward.port);
        let Err(at) = position(&network.forwards, forward.udp, forward.port) else {
            let message = format!(
                "network {name} already forwards port {port}; remove that forward, or choose another port"
            );
            return Err(ApiError::new(Code::AddressInUse, message).field("forward.port"));
        };
        check_port(self.state, &network, &forward, "forward.port")?;
        if network.forwards.len() >= FORWARDS_MAX {
            let message =
                format!("network {name} has {FORWARDS_MAX} port forwards, the maximum; remove one first");
            return Err(invalid("network", message));
        }
        let change = format!(
            "forwarded port {port} of {name} to {}:{}",
            forward.vm, forward.vm_port
        );
        network.forwards.insert(at, forward);
        self.change_network("network", network, &change)
    }

    pub(crate) fn remove_port_forward(&mut self, asked: &RemovePortForwardRequest) -> Applied {
        let (name, port) = (&asked.network, port_text(asked.udp, asked.port));
        let mut network = self.known_network("network", name)?.clone();
        let Ok(at) = position(&network.forwards, asked.udp, asked.port) else {
            let message =
                format!("network {name} does not forward port {port}; see `ctl network forward list`");
            return Err(invalid("port", message));
        };
        network.forwards.remove(at);
        self.change_network(
            "network",
            network,
            &format!("removed the forward of port {port} from {name}"),
        )
    }

    pub(crate) fn rename_in_forwards(&mut self, old: &str, new: &str) {
        for (_, name) in self.state.networks.tagged(By::Vm, old).keys() {
            let forwards = self
                .state
                .networks
                .get_mut(name)
                .into_iter()
                .flat_map(|network| &mut network.forwards);
            for forward in forwards.filter(|forward| forward.vm == old) {
                new.clone_into(&mut forward.vm);
            }
        }
    }

    /// Removes the port forwards to a VM, because the next VM with this name may belong to another user.
    pub(crate) fn remove_forwards_to(&mut self, vm: &str) {
        for (_, name) in self.state.networks.tagged(By::Vm, vm).keys() {
            if let Some(network) = self.state.networks.get_mut(name) {
                network.forwards.retain(|forward| forward.vm != vm);
            }
            let message = format!("the port forwards of {name} to the deleted VM {vm} were removed");
            self.event(event_kind!("network.changed"), format!("network/{name}"), message);
        }
    }
}
