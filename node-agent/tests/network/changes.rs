//! Tests changes to NICs and bridges while VMs run.

use std::io::Write;
use std::pin::pin;

use drover_node_agent::network::{NICS_FILE, Networks, rules};
use drover_proto::v1::{HostBridge, HostDesired, NetworkPeers, VmDesired, VmRole};
use futures_util::FutureExt;
use nix::net::if_::if_nametoindex;
use serde_json::json;

use crate::pair::{add_stored, agent};
use crate::support::*;

/// The desired state with vm1 in `network`.
fn host_with(network: &str, link_down: bool) -> HostDesired {
    let mut vm = VmDesired {
        vm: "vm1".into(),
        epoch: 1,
        role: VmRole::Run.into(),
        ..desired(1, &[network], true)
    };
    vm.spec.as_mut().unwrap().nics[0].link_down = link_down;
    HostDesired {
        vms: vec![vm],
        ..HostDesired::default()
    }
}

fn is_up(device: &str) -> bool {
    !ip(&format!("-o link show dev {device} up")).trim().is_empty()
}

fn master(device: &str) -> Option<String> {
    let shown = ip(&format!("-o link show dev {device}"));
    Some(shown.split_once(" master ")?.1.split(' ').next()?.to_owned())
}

#[test]
fn a_nic_changes_its_link_and_network_also_after_an_agent_restart() {
    in_namespace(async || {
        let config = config("host1", &json!({"bridges": {"lan": {}, "dmz": {}}}));
        let networks = Networks::new(&config).await;
        let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let mut nics = Vec::new();
        for (number, network, folder) in [(1, "lan", &folders[0]), (2, "dmz", &folders[1])] {
            let vm = desired(number, &[network], true);
            let made = networks.attach(&key(number), &vm, false).await.unwrap();
            std::fs::write(folder.path().join(NICS_FILE), serde_json::to_vec(&made).unwrap()).unwrap();
            nics.extend(made);
        }
        let (mut one, mut two) = (Guest::open(&nics[0]), Guest::open(&nics[1]));
        let (tap, dmz) = (&nics[0].tap, master(&nics[1].tap));

        networks.set_desired(&host_with("dmz", false));
        settled(&networks, || is_up(tap) && master(tap) == dmz).await;
        one.meet(&mut two, [10, 1, 0, 1]);

        networks.set_desired(&host_with("dmz", true));
        settled(&networks, || !is_up(tap)).await;
        one.tap.write_all(&[0; VNET_HEADER + 60]).unwrap_err();

        let stored = HostDesired {
            revision: networks.revision() + 1,
            ..host_with("dmz", false)
        };
        drop(networks);
        let next = Networks::new(&config).await;
        next.restore(&stored);
        next.add_vmm(&key(1), folders[0].path());
        next.add_vmm(&key(2), folders[1].path());
        settled(&next, || is_up(tap)).await;
        assert_eq!(master(tap), dmz);
        one.meet(&mut two, [10, 1, 0, 1]);
    });
}

#[test]
fn stale_stored_state_is_applied_only_if_the_rules_are_missing() {
    for is_flushed in [false, true] {
        in_namespace(async move || {
            let (networks, vm) = (agent().await, desired(1, &["lan"], true));
            let nic = networks.attach(&key(1), &vm, false).await.unwrap().remove(0);
            let mut stored = host_with("lan", false);
            networks.set_desired(&stored);
            stored.revision = networks.revision();
            networks.set_desired(&host_with("lan", true));
            settled(&networks, || !is_up(&nic.tap)).await;
            drop(networks);

            let next = agent().await;
            next.restore(&stored);
            add_stored(&next, 1, &nic);
            // Attach another NIC, because `attach` waits for a full reconcile pass.
            let pass = next.attach(&key(2), &desired(2, &["lan"], true), false).await;
            assert!(!is_up(&nic.tap));
            assert!(pass.unwrap_err().message.contains("outdated"));
            match is_flushed {
                true => drop(tool("nft", "flush ruleset")),
                false => next.set_desired(&stored),
            }
            settled(&next, || is_up(&nic.tap)).await;
        });
    }
}

#[test]
fn vmm_exit_during_adoption_keeps_the_devices_of_other_vmms() {
    in_namespace(async || {
        let (networks, mut nics) = (agent().await, Vec::new());
        for number in [1, 2] {
            let vm = desired(number, &["lan"], true);
            nics.extend(networks.attach(&key(number), &vm, false).await.unwrap());
        }
        let index = || if_nametoindex(nics[1].tap.as_str()).unwrap();
        let before = index();
        drop(networks);

        let next = agent().await;
        add_stored(&next, 1, &nics[0]);
        next.detach(&key(1));
        let mut pass = pin!(next.next_pass());
        assert!(pass.as_mut().now_or_never().is_none());
        add_stored(&next, 2, &nics[1]);
        tokio::select! {
            () = next.run() => unreachable!("it never ends"),
            () = pass => {}
        }
        assert_eq!(index(), before);
        let rules = tool("nft", "list ruleset bridge");
        assert!(
            !rules.contains(&nics[0].tap) && rules.contains(&nics[1].tap),
            "{rules}"
        );
    });
}

#[test]
fn dns_name_change_bumps_the_revision_without_rewriting_rules() {
    in_namespace(async || {
        let (networks, mut host) = (agent().await, host_with("lan", false));
        let mut listings = Vec::new();
        for name in ["web1", "web2", "web3"] {
            host.peers = vec![NetworkPeers {
                network: "nat0".into(),
                names: vec![name.into()],
                addresses: vec!["10.70.0.5".into()],
                ..NetworkPeers::default()
            }];
            networks.set_desired(&host);
            networks.attach(&key(1), &host.vms[0], false).await.unwrap();
            let listing = tool("nft", "--handle list ruleset bridge");
            let revision = format!("revision_{} ", networks.revision());
            assert!(listing.contains(&revision), "{listing}");
            listings.push(listing.replace(&revision, ""));
        }
        listings.dedup();
        assert_eq!(listings.len(), 1, "{listings:#?}");
    });
}

#[test]
fn networks_moved_to_the_same_bridge_share_a_conntrack_zone() {
    in_namespace(async || {
        ip("link add br0 up type bridge");
        ip("link add br1 up type bridge");
        let networks = Networks::new(&config("host1", &json!({"bridges": {"a": {"bridge": "br0"}}}))).await;
        let offer = |interface: &str| {
            networks.set_desired(&HostDesired {
                bridges: vec![HostBridge {
                    network: "b".into(),
                    interface: interface.into(),
                }],
                ..HostDesired::default()
            });
        };
        offer("br1");
        networks
            .attach(&key(1), &desired(1, &["a", "b"], false), false)
            .await
            .unwrap();
        for (interface, is_shared) in [("br0", true), ("br1", false)] {
            offer(interface);
            let nics = networks.nics_of(&key(1));
            assert_eq!(nics[0].zone == nics[1].zone, is_shared);
        }
    });
}

#[test]
fn nic_attach_uses_the_latest_desired_link_state() {
    in_namespace(async || {
        let networks = Networks::new(&config("host1", &json!({"bridges": {"lan": {}}}))).await;
        networks.set_desired(&host_with("lan", true));
        let nics = networks.attach(&key(1), &desired(1, &["lan"], true), false).await;
        assert!(!is_up(&nics.unwrap()[0].tap));
    });
}

#[test]
fn bridge_setup_rejects_an_uplink_that_has_a_host_address() {
    in_namespace(async || {
        ip("link add br0 up type bridge");
        ip("link add free0 up type veth peer name used0");
        ip("link set used0 up");
        ip("address add 10.9.0.1/24 dev used0");
        let networks = Networks::new(&config("host1", &json!({}))).await;
        let bridges = [
            ("a", "br0"),
            ("b", "free0"),
            ("c", "used0"),
            ("d", "free0"),
            ("e", "x\"y"),
        ];
        let bridges = bridges.map(|(network, interface)| HostBridge {
            network: network.into(),
            interface: interface.into(),
        });
        networks.set_desired(&HostDesired {
            bridges: bridges.into(),
            ..HostDesired::default()
        });
        settled(&networks, || networks.support().networks == ["a", "b"]).await;
        let problems = networks.support().networking;
        for words in [
            "c: used0 has the host's address 10.9.0.1",
            "d: uplink free0",
            "may only contain",
        ] {
            assert!(problems.contains(words), "{problems}");
        }

        let nics = networks
            .attach(&key(1), &desired(1, &["a", "b"], false), false)
            .await
            .unwrap();
        assert_eq!(master(&nics[0].tap).unwrap(), "br0");
        assert_eq!(master(&nics[1].tap).unwrap(), master("free0").unwrap());
        networks
            .attach(&key(2), &desired(2, &["c"], false), false)
            .await
            .unwrap_err();
        assert_eq!(master("used0"), None);
    });
}

#[test]
fn nft_receives_the_whole_script_even_if_the_agent_stalls() {
    in_namespace(async || {
        let padding = "# Longer than a pipe holds.\n".repeat(5000);
        let script = format!("add table ip first\n{padding}add table ip second\n");
        let mut applying = pin!(rules::apply(&script, false));
        applying.as_mut().now_or_never().transpose().unwrap();
        let tables = || tool("nft", "list tables");
        until("nft has not got its script", || !tables().is_empty()).await;
        assert_eq!(tables(), "table ip first\ntable ip second\n");
    });
}
