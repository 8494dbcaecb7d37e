//! Tells the guest the state of its NICs' links. The host blocks the frames by itself: see [`crate::network`].
//!
//! A NIC that changes its network loses its link for a while, so that the guest asks for an address again. The VMM keeps the
//! former network's name until the link is up again, so a restarted agent completes an interrupted change.

use std::time::Duration;

use drover_proto::ApiError;
use drover_proto::v1::{NicLink, NicLinks, VmDesired, VmNic};
use tokio::time::sleep;

use crate::network::desired_for;
use crate::vmm::handle::{VmmHandle, call_vmm};

/// How long a NIC's link stays down when its network changes. Guests' network managers ignore a loss of a few seconds.
const RECONNECT_TIME: Duration = Duration::from_secs(7);
/// MAC prefixes of virtual routers (VRRP, CARP). The active router announces them; a standby must not attract their traffic.
const VIRTUAL_ROUTER_MACS: [&str; 2] = ["00:00:5e:00:01:", "00:00:5e:00:02:"];

pub(super) fn of_vm(desired: &VmDesired) -> Vec<NicLink> {
    let is_announced = |mac: &&String| !VIRTUAL_ROUTER_MACS.iter().any(|start| mac.starts_with(*start));
    let link = |nic: &VmNic| {
        let has_dhcp = desired
            .networks
            .iter()
            .any(|network| network.name == nic.network && network.nat);
        NicLink {
            mac: nic.mac.clone(),
            down: nic.link_down,
            further_macs: nic.macs.iter().filter(is_announced).cloned().collect(),
            attachment: match has_dhcp {
                true => format!("{} {}", nic.network, nic.ip),
                false => nic.network.clone(),
            },
        }
    };
    desired
        .spec
        .iter()
        .flat_map(|spec| &spec.nics)
        .map(link)
        .collect()
}

/// Records the NICs' link states from a new desired state.
pub(crate) fn note_nic_links(vms: &[VmDesired], vmm: &VmmHandle) {
    vmm.desired_links
        .send_replace(desired_for(vms, &vmm.id).map(of_vm));
}

/// The desired links, except that each NIC that changes its network is down and still in its old network.
fn disconnected(desired: &[NicLink], current: &[NicLink]) -> Vec<NicLink> {
    let mut links = desired.to_vec();
    for link in &mut links {
        if let Some(old) = current.iter().find(|old| old.mac == link.mac)
            && old.attachment != link.attachment
        {
            link.down = true;
            link.attachment.clone_from(&old.attachment);
        }
    }
    links
}

/// Corrects the VMM's links if they differ.
async fn correct(vmm: &VmmHandle) -> Result<(), ApiError> {
    let desired = vmm.desired_links.borrow().clone();
    let current = (vmm.info.borrow().as_ref()).and_then(|info| info.devices.as_ref()?.nic_links.clone());
    let Some((desired, current)) = desired
        .zip(current)
        .filter(|(desired, current)| *desired != current.links)
    else {
        return Ok(());
    };
    let first = disconnected(&desired, &current.links);
    if first != desired {
        set(vmm, first).await?;
        sleep(RECONNECT_TIME).await;
    }
    set(vmm, desired).await
}

async fn set(vmm: &VmmHandle, links: Vec<NicLink>) -> Result<(), ApiError> {
    let info = call_vmm(vmm.client.clone().set_nic_links(NicLinks { links })).await?;
    // Store the new info now, or the next comparison could still see the old network.
    vmm.note_info(info);
    Ok(())
}

/// Corrects the links after every change. Never returns.
pub(super) async fn follow(vmm: &VmmHandle) {
    vmm.follow("NIC links", &vmm.desired_links, || correct(vmm)).await;
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::VmSpec;

    use super::*;

    #[test]
    fn the_mac_of_a_virtual_router_is_not_announced() {
        let nic = VmNic {
            macs: vec!["00:00:5e:00:01:33".into(), "02:00:00:00:00:07".into()],
            ..VmNic::default()
        };
        let desired = VmDesired {
            spec: Some(VmSpec {
                nics: vec![nic],
                ..VmSpec::default()
            }),
            ..VmDesired::default()
        };
        assert_eq!(of_vm(&desired)[0].further_macs, ["02:00:00:00:00:07"]);
    }
}
