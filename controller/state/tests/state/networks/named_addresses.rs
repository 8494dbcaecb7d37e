//! Tests that no NIC gets the rights of an address in a firewall rule by chance.

use drover_proto::Code;
use drover_proto::v1::SideEffectKind;
use drover_state::levels::NAMED_ADDRESSES;

use crate::backups::restores::spec;
use crate::common::*;
use crate::networks::firewall::{create_policy, tier_policy};
use crate::networks::nic_options::set_nic;
use crate::operations::conflict_samples::cluster_at;
use crate::operations::steps::{clone_vm, settle};
use crate::side_effects::networks::effect;

/// The range of the network `nat` begins with vm1's address 10.9.0.2. The VM `shop` has 10.9.0.3.
fn cluster(level: u32, peers: &str) -> Cluster {
    let mut c = cluster_at(level, |_| ());
    c.ok(create_with_nics("shop", &["nat"]));
    assert_eq!(address(&c, "shop"), "10.9.0.3");
    c.ok(create_policy(tier_policy("db", &[&format!("tcp/5432 {peers}")])));
    c
}

fn address<'a>(c: &'a Cluster, vm: &str) -> &'a str {
    let mut nics = spec(c, vm).nics.iter();
    &nics.find(|nic| !nic.unplugged).unwrap().ip
}

#[test]
fn a_new_nic_gets_a_named_address_only_on_request() {
    let mut c = cluster(NAMED_ADDRESSES, "10.9.0.3");
    let message = effect(&c.ok(delete("shop")), SideEffectKind::AddressWithdrawn);
    assert!(
        message.starts_with("vm/shop: The firewall policy db still names"),
        "{message}"
    );

    c.ok(create_with_nics("new", &["nat"]));
    c.ok(clone_vm("vm1", "clone"));
    settle(&mut c);
    c.ok(create_network("side", 5, "10.1.0.0/24"));
    c.ok(create_with_nics("moved", &["side"]));
    c.ok(set_nic("moved", |asked| asked.network = Some("nat".into())));
    c.ok(create_with_nics("heir", &["nat,ip=10.9.0.3"]));
    assert_eq!(
        ["new", "clone", "moved", "heir"].map(|vm| address(&c, vm)),
        ["10.9.0.4", "10.9.0.5", "10.9.0.6", "10.9.0.3"]
    );
}

#[test]
fn blocks_are_avoided_unless_they_cover_the_range() {
    for (level, peers, expected) in [
        (NAMED_ADDRESSES, "10.9.0.0/29", "10.9.0.8"),
        (NAMED_ADDRESSES, "10.9.0.0/24", "10.9.0.3"),
        (NAMED_ADDRESSES, "10.9.0.0/25 10.9.0.128/25 10.9.0.3", "10.9.0.4"),
        (NAMED_ADDRESSES - 1, "10.9.0.3", "10.9.0.3"),
    ] {
        let mut c = cluster(level, peers);
        let is_reported = !c.ok(delete("shop")).side_effects.is_empty();
        c.ok(create_with_nics("new", &["nat"]));
        assert_eq!(address(&c, "new"), expected, "{peers}");
        assert_eq!(is_reported, expected != "10.9.0.3", "{peers}");
    }
}

#[test]
fn a_network_with_only_named_addresses_says_how_to_get_one() {
    let mut c = cluster(
        NAMED_ADDRESSES,
        "10.1.0.1 10.1.0.2 10.1.0.3 10.1.0.4 10.1.0.5 10.1.0.6",
    );
    c.ok(create_network("small", 5, "10.1.0.0/29"));
    let fault = c.fault(create_with_nics("new", &["small"]));
    assert_eq!(fault.code, Code::AddressInUse);
    assert!(fault.message.contains("specify the NIC's address"), "{fault}");
    c.ok(create_with_nics("new", &["small,ip=10.1.0.3"]));
}
