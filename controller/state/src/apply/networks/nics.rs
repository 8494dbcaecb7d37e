//! Changes the settings of an attached NIC. The guest keeps the same device, so the device revision does not change.

use drover_proto::v1::{SetNicRequest, Vm, VmNic, VmSpec};
use drover_proto::{ApiError, Code, text};

use crate::apply::vms::devices::find_own_nic;
use crate::apply::{Applied, Tx};
use crate::conflicts::{Intent, check_free};
use crate::event_kind;
use crate::fields::invalid;
use crate::levels::ADDRESS_CHANGES;
use crate::networks::nic_options::has_run;
use crate::networks::{addresses, nic_options};
use crate::state::{host_of, occupies, spec_of};

/// The NIC named in the request, or else the VM's only NIC.
fn chosen<'a>(spec: &'a VmSpec, asked: &str) -> Result<&'a VmNic, ApiError> {
    let name = &spec.name;
    let own: Vec<&VmNic> = spec.nics.iter().filter(|nic| !nic.unplugged).collect();
    let nic = match own[..] {
        _ if !asked.is_empty() => find_own_nic(spec, asked)?,
        [only] => only,
        [] => {
            return Err(
                ApiError::new(Code::NicNotFound, format!("{name} has no NIC; attach one first")).field("nic"),
            );
        }
        _ => {
            return Err(invalid(
                "nic",
                format!("{name} has several NICs: specify one by its network or its MAC"),
            ));
        }
    };
    if nic.unplugged || nic.detach_revision > 0 {
        let message = format!(
            "the NIC {} is being detached from {name}; attach a new one",
            nic.mac
        );
        return Err(ApiError::new(Code::DeviceBusy, message).field("nic"));
    }
    Ok(nic)
}

fn change(nic: &mut VmNic, asked: &SetNicRequest) {
    if let Some(network) = asked.network.as_ref().filter(|network| **network != nic.network) {
        (nic.network, nic.ip) = (network.clone(), String::new());
    }
    if let Some(ip) = &asked.ip {
        nic.ip.clone_from(ip);
    }
    nic.link_down = asked.link_down.unwrap_or(nic.link_down);
    for (values, list) in [
        (&mut nic.addresses, &asked.addresses),
        (&mut nic.macs, &asked.macs),
        (&mut nic.vlans, &asked.vlans),
    ] {
        if let Some(list) = list {
            values.clone_from(&list.values);
        }
    }
}

/// Rewrites an error's field from its name in the specification to its name in the request.
fn in_request(fault: ApiError) -> ApiError {
    let field = fault.field.trim_start_matches("spec.nics.").to_owned();
    fault.field(field)
}

impl Tx<'_> {
    pub(crate) fn set_nic(&mut self, asked: &SetNicRequest) -> Applied {
        let name = &asked.vm;
        let vm = self.known_vm("vm", name)?;
        check_free(Intent::ChangeDevices, "vm", vm)?;
        let mut spec = spec_of(vm).clone();
        let old = chosen(&spec, &asked.nic)?.clone();
        let at = spec
            .nics
            .iter()
            .position(|nic| *nic == old)
            .expect("it was just found");
        change(&mut spec.nics[at], asked);
        addresses::check_nics(self.state.feature_level, &mut spec).map_err(in_request)?;
        addresses::assign_addresses(self.state, &mut spec, self.is_called_by_team()).map_err(in_request)?;
        let new = spec.nics[at].clone();
        if new == old {
            return Ok(self.vm_response(name, true));
        }
        self.check_live_change(vm, &old, &new)?;
        // A stopped VM that fits no host for another reason can still be changed.
        let needs_support =
            !occupies(vm) && new.uses_options() && self.check_host_has(vm, &spec, spec_of(vm), "").is_ok();
        if new.network != old.network || needs_support {
            let only = VmSpec {
                name: name.clone(),
                nics: vec![new.clone()],
                ..VmSpec::default()
            };
            self.check_host_has(vm, &only, &spec, "network")?;
        }
        *self.spec_mut(name) = spec;
        if (&new.network, &new.ip) != (&old.network, &old.ip) {
            let devices = self
                .vm_mut(name)
                .devices
                .iter_mut()
                .flat_map(|all| &mut all.devices);
            for device in devices.filter(|device| device.mac == new.mac) {
                device.addresses.clear();
            }
            self.await_address(name, &new.ip);
        }
        let link = if new.link_down { "down" } else { "up" };
        let message = format!(
            "{} changed the NIC {} of {name}: {}, link {link}",
            self.caller,
            new.mac,
            addresses::place_of(&new)
        );
        self.vm_event(event_kind!("vm.changed"), name, message);
        Ok(self.vm_response(name, true))
    }

    /// Records that the guest has yet to use `ip`. A guest that has never run knows no other address.
    fn await_address(&mut self, name: &str, ip: &str) {
        let is_recorded = self.state.feature_level >= ADDRESS_CHANGES;
        let vm = self.vm_mut(name);
        if is_recorded && has_run(vm) && !ip.is_empty() {
            vm.pending_addresses.retain(|pending| pending != ip);
            vm.pending_addresses.push(ip.to_owned());
        }
        self.settle_addresses(name);
    }

    /// Forgets the pending addresses that the guest has used, or that no NIC has any more.
    pub(crate) fn settle_addresses(&mut self, name: &str) {
        let vm = self.vm_mut(name);
        let mut pending = std::mem::take(&mut vm.pending_addresses);
        let is_used = |nic: &VmNic| {
            let mut devices = vm.devices.iter().flat_map(|all| &all.devices);
            devices.any(|device| device.mac == nic.mac && device.addresses.contains(&nic.ip))
        };
        pending.retain(|ip| spec_of(vm).nics.iter().any(|nic| nic.ip == *ip && !is_used(nic)));
        vm.pending_addresses = pending;
    }

    /// Checks that the NIC change can be applied live, if the VM is running.
    fn check_live_change(&self, vm: &Vm, old: &VmNic, new: &VmNic) -> Result<(), ApiError> {
        let Some(host) = self.state.host(host_of(vm)).filter(|_| occupies(vm)) else {
            return Ok(());
        };
        let name = &spec_of(vm).name;
        nic_options::check_supported(host, "changing a NIC").map_err(|fault| {
            ApiError::typed(fault.code, text![name, " runs on ", host_of(vm), ": ", &fault]).field("vm")
        })?;
        // The MTU must not change: a guest reads it only once, and a migration's target must offer the same device.
        let [has, needs] =
            [old, new].map(|nic| self.state.network(&nic.network).map_or(0, |network| network.mtu));
        if has == needs {
            return Ok(());
        }
        let message = format!(
            "network {} has an MTU of {needs}, but the running NIC has {has}: stop {name} first, or attach a new NIC",
            new.network
        );
        Err(ApiError::new(Code::VmState, message).field("network"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_nic_choice_ignores_unplugged_nic_of_a_clone() {
        let nics = [true, false].map(|unplugged| VmNic {
            network: "lan".into(),
            unplugged,
            ..VmNic::default()
        });
        let spec = VmSpec {
            nics: nics.to_vec(),
            ..VmSpec::default()
        };
        for asked in ["", "lan"] {
            assert_eq!(chosen(&spec, asked).unwrap(), &nics[1]);
        }
    }
}
