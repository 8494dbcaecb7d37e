//! NIC options (link state; allowed addresses, MACs and VLANs): host support, and their handling in a restore.

use drover_proto::v1::{Host, VmSpec};
use drover_proto::{ApiError, Code};

/// Whether the host's agent knows the newer options of NICs and networks.
pub(crate) fn is_supported(host: &Host) -> bool {
    host.spec
        .as_ref()
        .is_some_and(|spec| spec.supports_network_options)
}

/// Rejects the feature `what` if the host's agent is too old. Error messages omit the host's name.
pub(crate) fn check_supported(host: &Host, what: &str) -> Result<(), ApiError> {
    if is_supported(host) {
        return Ok(());
    }
    let message = format!("agent too old for {what}; upgrade drover-agent there");
    Err(ApiError::new(Code::NetworkUnavailable, message))
}

/// Copies the current NIC options from `now` into `saved`, so that a restore does not bring back revoked allowances. If
/// the VM was deleted, only a cluster-wide operator gets the saved allowances.
pub(crate) fn keep_current(now: Option<&VmSpec>, saved: &mut VmSpec, is_team: bool) {
    if now.is_none() && !is_team {
        return;
    }
    for nic in &mut saved.nics {
        nic.clear_allowances();
        let Some(same) = now.and_then(|now| now.nics.iter().find(|now| now.mac == nic.mac)) else {
            continue;
        };
        nic.link_down = same.link_down;
        if same.network == nic.network {
            nic.addresses.clone_from(&same.addresses);
            nic.macs.clone_from(&same.macs);
            nic.vlans.clone_from(&same.vlans);
        }
    }
}
