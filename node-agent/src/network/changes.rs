//! Updates the NICs of an existing VMM to match its VM's desired state. Pure.

use drover_proto::ApiError;
use drover_proto::v1::{VmDesired, VmRole};

use super::nic::{self, Names, Nic};
use super::policy::Policy;
use crate::vmm::id::VmmId;

/// The desired state of a running or incoming VMM. If `None`, the VMM keeps its current NICs until it exits.
pub(crate) fn desired_for<'a>(vms: &'a [VmDesired], key: &VmmId) -> Option<&'a VmDesired> {
    vms.iter().find(|vm| {
        vm.vm == key.vm && vm.epoch == key.epoch && matches!(vm.role(), VmRole::Run | VmRole::Incoming)
    })
}

/// Updates the NICs. A NIC that is no longer in the specification gets only policy updates. An invalid value leaves the
/// settings that depend on it unchanged, and is returned as an error.
pub(super) fn update(
    names: &Names,
    key: &VmmId,
    nics: &mut [Nic],
    desired: &VmDesired,
) -> Result<(), ApiError> {
    let mut outcome = Ok(());
    for known in nics.iter_mut() {
        let mut specified = desired.spec.iter().flat_map(|spec| &spec.nics);
        let found =
            specified.find(|nic| nic.mac == known.mac_text() && nic.attach_revision == known.revision);
        let Some(found) = found.map(std::slice::from_ref) else {
            continue;
        };
        match nic::nics(names, key, found, &desired.networks, known.several) {
            Ok(mut new) => {
                *known = Nic {
                    tap: known.tap.clone(),
                    policy: known.policy.take(),
                    zone: if new[0].network == known.network {
                        known.zone
                    } else {
                        0
                    },
                    ..new.remove(0)
                };
            }
            Err(error) => outcome = Err(error),
        }
    }
    let policy = desired.firewall.as_ref().map(Policy::parse).transpose()?;
    for known in nics {
        known.policy.clone_from(&policy);
    }
    outcome
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{FirewallRule, FirewallRules, Network, VmFirewall, VmNic, VmSpec};

    use super::*;

    /// A NIC list as stored by the first release.
    const STORED: &str = r#"[{"tap":"dvt","mac":[82,84,0,0,0,1],"ip":null,"network":"lan","vxlan":null,"mtu":1500,"allow_spoofing":false}]"#;

    fn change(nics: &mut [Nic], address: &str, service: &str) -> Result<(), ApiError> {
        let nic = VmNic {
            mac: "52:54:00:00:00:01".into(),
            network: "dmz".into(),
            addresses: vec![address.into()],
            vlans: vec!["20-29".into()],
            ..VmNic::default()
        };
        let rules = vec![FirewallRule {
            service: service.into(),
            peers: vec!["tier=web".into()],
        }];
        let desired = VmDesired {
            spec: Some(VmSpec {
                nics: vec![nic],
                ..VmSpec::default()
            }),
            networks: vec![Network {
                name: "dmz".into(),
                ..Network::default()
            }],
            firewall: Some(VmFirewall {
                inbound: Some(FirewallRules { rules }),
                ..VmFirewall::default()
            }),
            ..VmDesired::default()
        };
        update(&Names::new("c", "host1"), &VmmId::start("vm1", 1), nics, &desired)
    }

    #[test]
    fn a_nic_from_an_older_agent_is_updated_and_stored_again() {
        let mut nics: Vec<Nic> = serde_json::from_str(STORED).unwrap();
        change(&mut nics, "fd00::/64", "tcp/22").unwrap();
        let nic = &nics[0];
        assert_eq!((nic.tap.as_str(), nic.network.as_str()), ("dvt", "dmz"));
        assert_eq!(nic.vlans, [(20, 29)]);
        assert!(nic.policy.is_some() && nic.addresses.len() == 1);
        let stored = serde_json::to_string(&nics).unwrap();
        assert_eq!(serde_json::from_str::<Vec<Nic>>(&stored).unwrap(), nics);
    }

    #[test]
    fn invalid_update_keeps_the_previous_value() {
        let mut nics: Vec<Nic> = serde_json::from_str(STORED).unwrap();
        change(&mut nics, "10.0.0.9", "tcp/22").unwrap();
        let before = nics.clone();
        for (address, service) in [("10.0.0.0/33", "tcp/22"), ("10.0.0.9", "tcp/70000")] {
            change(&mut nics, address, service).unwrap_err();
            assert_eq!(nics, before);
        }
    }
}
