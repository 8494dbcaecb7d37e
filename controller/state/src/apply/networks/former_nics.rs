//! Carries a guest's addresses from a deleted VM to the next VM with its boot disk.
//!
//! cloud-init has configured the guest for these MACs and IP addresses. Without a new seed disk nothing changes that, so the
//! guest would have no network with other ones.

use drover_proto::v1::{VmNic, VmSpec};

use crate::apply::Tx;
use crate::levels::FORMER_NICS;
use crate::networks::addresses::assign_addresses;

impl Tx<'_> {
    /// Records the addresses of a VM that is being deleted with its boot disk.
    pub(crate) fn remember_nics(&mut self, spec: &VmSpec) {
        let disk = spec.boot_disk().filter(|disk| !disk.read_only);
        let disk = disk.filter(|_| self.state.feature_level >= FORMER_NICS);
        if let Some(volume) = disk.and_then(|disk| self.state.volumes.get_mut(&disk.volume)) {
            let addresses = |nic: &VmNic| VmNic {
                network: nic.network.clone(),
                mac: nic.mac.clone(),
                ip: nic.ip.clone(),
                ..VmNic::default()
            };
            let plugged = spec.nics.iter().filter(|nic| !nic.unplugged);
            volume.former_nics = plugged.map(addresses).collect();
        }
    }

    /// Gives the NICs of a new VM without a seed disk each former address that is available, unless they ask for another one.
    pub(crate) fn reuse_nics(&self, spec: &mut VmSpec) {
        let volume = spec.boot_disk().and_then(|disk| self.state.volume(&disk.volume));
        let Some(volume) = volume.filter(|volume| volume.initialized && spec.cloud_init.is_none()) else {
            return;
        };
        for (at, former) in volume.former_nics.iter().enumerate().take(spec.nics.len()) {
            // The rules for a team exclude the addresses that carry rights in the firewall.
            let is_available = |nic: &VmNic| {
                let mut trial = spec.clone();
                trial.nics[at].clone_from(nic);
                assign_addresses(self.state, &mut trial, true).is_ok()
            };
            let mut nic = spec.nics[at].clone();
            let with_mac = VmNic {
                mac: former.mac.clone(),
                ..nic.clone()
            };
            if nic.mac.is_empty() && is_available(&with_mac) {
                nic = with_mac;
            }
            let with_ip = VmNic {
                ip: former.ip.clone(),
                ..nic.clone()
            };
            if nic.ip.is_empty() && nic.network == former.network && is_available(&with_ip) {
                nic = with_ip;
            }
            spec.nics[at] = nic;
        }
    }
}
