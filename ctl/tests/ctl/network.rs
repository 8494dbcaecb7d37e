//! `ctl network` and the NICs of `ctl vm`.

use drover_proto::v1;
use serde_json::json;

use crate::availability::assert_says;
use crate::fake::Fake;

fn network(name: &str, vms: &[&str]) -> v1::Network {
    v1::Network {
        name: name.to_owned(),
        kind: v1::NetworkKind::Bridge.into(),
        subnet: "10.1.0.0/24".to_owned(),
        gateway: "10.1.0.1".to_owned(),
        mtu: 1500,
        vms: vms.iter().map(|vm| (*vm).to_owned()).collect(),
        hosts: vec!["host1".to_owned(), "host2".to_owned()],
        ..Default::default()
    }
}

#[test]
fn a_network_is_created_with_what_was_said_of_it_and_one_request_id() {
    let fake = Fake::start();
    fake.state().lose_answers = 1;
    let ended = fake.run("network create wide --vxlan 7 --mtu 1400 --subnet 10.2.0.0/16 --allow-spoofing");
    assert_eq!(
        (ended.code, ended.stdout.as_str()),
        (Some(0), "wide created: vxlan 7, 10.2.0.0/16, MTU 1400\n"),
        "{ended:?}"
    );
    assert_eq!(fake.run("network create lan").code, Some(0));
    let state = fake.state();
    let (wide, lan) = (&state.networks[0], state.networks.last().unwrap());
    assert_eq!(
        (wide.kind(), wide.vni, wide.allow_spoofing),
        (v1::NetworkKind::Vxlan, 7, true)
    );
    assert_eq!(
        (lan.kind(), lan.mtu, lan.subnet.as_str()),
        (v1::NetworkKind::Bridge, 0, "")
    );
    let ids: Vec<_> = state.calls.iter().map(|(_, id)| id).collect();
    assert!(ids.len() == 3 && ids[0] == ids[1] && ids[1] != ids[2], "{ids:?}");
}

#[test]
fn what_a_network_gives_out_is_set_and_one_empty_value_takes_it_away() {
    let fake = Fake::start();
    let ended = fake.run(
        "network create office --subnet 10.1.0.0/24 --range 10.1.0.100-10.1.0.199 --exclude 10.1.0.150 --dns 10.1.0.1 --bridge lan --vlan 20",
    );
    assert_eq!(
        ended.stdout, "office created: vlan 20 of lan, 10.1.0.0/24, MTU 0\n",
        "{ended:?}"
    );
    let ended =
        fake.run("network set office --exclude 10.1.0.7 --exclude 10.1.0.8 --dns 10.1.0.2 --dns 10.1.0.3");
    assert_eq!(
        ended.stdout,
        "office assigns 10.1.0.100-10.1.0.199 without 10.1.0.7, 10.1.0.8, DNS servers 10.1.0.2, 10.1.0.3\n",
        "{ended:?}"
    );
    for (option, left) in [
        (
            "--range=",
            "10.1.0.0/24 without 10.1.0.7, 10.1.0.8, DNS servers 10.1.0.2, 10.1.0.3",
        ),
        ("--exclude=", "10.1.0.0/24, DNS servers 10.1.0.2, 10.1.0.3"),
        ("--dns=", "10.1.0.0/24"),
    ] {
        let ended = fake.run(&format!("network set office {option}"));
        assert_eq!(ended.stdout, format!("office assigns {left}\n"), "{ended:?}");
    }
    assert_eq!(fake.run("network set office").code, Some(2), "nothing to change");
    assert_eq!(fake.run("network set none --dns 10.1.0.1").code, Some(3));
    assert_eq!(fake.run("network create x --vlan 20").code, Some(2));
}

#[test]
fn networks_are_listed_and_shown_with_their_vms_and_hosts() {
    let fake = Fake::start();
    fake.state().networks = vec![network("lan", &["vm1", "vm2"]), network("other", &[])];
    fake.state().hosts.push(v1::Host {
        spec: Some(v1::HostSpec {
            name: "host1".to_owned(),
            networking: "lan: br0 is down: ip link set br0 up; the host's firewall drops guests' packets"
                .to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    });
    let (problems, host) = (
        |network: &str| fake.run(&format!("network show {network} -o json")).json()["problems"].clone(),
        "host1",
    );
    assert_eq!(
        problems("lan"),
        json!([
            format!("{host}: lan: br0 is down: ip link set br0 up"),
            format!("{host}: the host's firewall drops guests' packets")
        ])
    );
    assert_eq!(
        problems("other"),
        json!([format!("{host}: the host's firewall drops guests' packets")])
    );
    assert_eq!(fake.run("network list -q").stdout, "lan\nother\n");
    let shown = fake.run("network show lan");
    for part in ["vm1, vm2", "host1, host2", "10.1.0.1", "their own addresses"] {
        assert!(shown.stdout.contains(part), "{part}: {shown:?}");
    }
    let json = fake.run("network show lan -o json").json();
    assert_eq!(
        (&json["kind"], &json["vni"], &json["vms"]),
        (&json!("bridge"), &json!(null), &json!(["vm1", "vm2"]))
    );
    let ended = fake.run("network show none");
    assert!(
        ended.code == Some(3) && ended.stderr.contains("network_not_found"),
        "{ended:?}"
    );
}

#[test]
fn deleting_a_network_in_use_has_the_exit_code_of_a_refusal() {
    let fake = Fake::start();
    fake.state().networks = vec![network("lan", &["vm1"]), network("other", &[])];
    let ended = fake.run("network delete lan -o json");
    assert!(
        ended.code == Some(4) && ended.stderr.contains("network_in_use"),
        "{ended:?}"
    );
    assert_eq!(fake.run("network delete none").code, Some(3));
    assert_eq!(fake.run("network delete other").stdout, "other deleted\n");
}

#[test]
fn a_vm_is_created_with_its_nics_and_shows_them() {
    let fake = Fake::start();
    let ended =
        fake.run("vm create vm1 --image probe --nic lan:mac=52:54:00:00:00:01,ip=10.1.0.7 --nic wide");
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let shown = fake.run("vm show vm1");
    assert!(
        shown.stdout.contains("lan 52:54:00:00:00:01 10.1.0.7"),
        "{shown:?}"
    );
    let json = fake.run("vm show vm1 -o json").json();
    assert_eq!(
        json["spec"]["nics"],
        json!([
            {"network": "lan", "mac": "52:54:00:00:00:01", "ip": "10.1.0.7", "seen": [], "problem": null, "unplugged": false, "limits": null,
             "detaching": false, "link_down": false, "addresses": [], "macs": [], "vlans": []},
            {"network": "wide", "mac": null, "ip": null, "seen": [], "problem": null, "unplugged": false, "limits": null,
             "detaching": false, "link_down": false, "addresses": [], "macs": [], "vlans": []},
        ])
    );
}

#[test]
fn a_nic_comes_with_the_addresses_that_were_chosen_and_goes_by_its_network_or_mac() {
    let fake = Fake::start();
    assert_eq!(fake.run("vm create vm1 --image probe").code, Some(0));
    let ended = fake.run("vm attach-nic vm1 lan");
    assert_eq!(
        ended.stdout, "attached NIC lan 52:54:00:00:00:01 10.1.0.2 to vm1\n",
        "{ended:?}"
    );
    let unknown = fake.run("vm detach-nic vm1 wide");
    assert!(
        unknown.code == Some(3) && unknown.stderr.contains("nic_not_found"),
        "{unknown:?}"
    );
    let ended = fake.run("vm detach-nic vm1 52:54:00:00:00:01");
    assert_eq!(ended.code, Some(0), "{ended:?}");
    assert_eq!(fake.run("vm attach-nic vm1 lan:speed=9").code, Some(2));
    assert_eq!(fake.run("vm attach-nic vm9 lan").code, Some(3));
}

#[test]
fn a_new_nat_network_is_isolated_unless_declined() {
    let fake = Fake::start();
    fake.state().feature_level = 3;
    assert_says(&fake, "network create nat0 --nat", 0, "; isolated");
    assert_says(&fake, "network create nat1 --nat --isolate", 0, "; isolated");
    assert_says(
        &fake,
        "network create nat2 --nat --no-isolate",
        0,
        "; not isolated",
    );
    assert_says(
        &fake,
        "network create nat3 --nat --no-isolate --reachable 10.0.0.1",
        2,
        "--no-isolate",
    );
}

#[test]
fn isolation_is_not_sent_to_a_cluster_that_would_ignore_it() {
    let fake = Fake::start();
    let create = "network create nat0 --nat --reachable 10.0.5.0/24";
    fake.state().feature_level = 2;
    for line in [create, "network set nat0 --isolate"] {
        assert_says(&fake, line, 1, "isolate needs feature level 3");
    }
    fake.state().feature_level = 3;
    assert_says(&fake, create, 0, "nat0 created");
    assert_says(&fake, "network show nat0", 0, "isolated, but reaches 10.0.5.0/24");
    assert_says(&fake, "network set nat0 --reachable=", 0, "; isolated;");
    assert_says(&fake, "network set nat0 --no-isolate", 0, "not isolated");
}

#[test]
fn forwards_are_added_listed_and_removed_by_protocol_and_port() {
    let fake = Fake::start();
    fake.state().networks = vec![v1::Network {
        gateway_host: "host2".into(),
        ..network("nat0", &[])
    }];
    for (line, code, words) in [
        (
            "add nat0 8443 web1:443",
            0,
            "tcp/8443 of host2 is forwarded to web1:443",
        ),
        ("add nat0 udp/8443 web1:443", 0, "udp/8443"),
        ("add nat0 0 web1:443", 2, "1 to 65535"),
        ("add nat0 80 web1:65536", 2, "1 to 65535"),
        ("add nat0 sctp/80 web1:80", 2, "udp/PORT"),
        ("add nat0 80 web1", 2, "web1:443"),
        ("remove nat0 8443", 0, "no longer forwards tcp/8443"),
        ("list nat0", 0, "web1:443"),
        ("list none", 3, "network_not_found"),
    ] {
        assert_says(&fake, &format!("network forward {line}"), code, words);
    }
    assert_eq!(fake.run("network forward list -q").stdout, "udp/8443\n");
    assert_says(&fake, "network forward list", 0, "host2 (192.0.2.2)");
}

#[test]
fn gateway_host_is_chosen_from_feature_level_4() {
    let fake = Fake::start();
    fake.state().networks = vec![v1::Network {
        gateway_host: "host2".into(),
        ..network("nat0", &[])
    }];
    let choose = "network set nat0 --gateway-host host1";
    fake.state().feature_level = 3;
    assert_says(&fake, choose, 1, "needs feature level 4");
    fake.state().feature_level = 4;
    assert_says(&fake, choose, 0, "gateway host: host2, in place of host1");
    assert_says(
        &fake,
        "network set nat0 --gateway-host host2",
        0,
        "host2 (chosen)",
    );
    assert_says(&fake, "network create nat1 --gateway-host host1", 2, "--nat");
}

#[test]
fn a_change_that_cannot_reach_the_gateway_has_a_warning() {
    let fake = Fake::start();
    fake.state().networks = vec![v1::Network {
        gateway_host: "host2".into(),
        ..network("nat0", &[])
    }];
    let warning = "the gateway host host2 is unreachable";
    for is_unreachable in [false, true] {
        fake.state().hosts = vec![v1::Host {
            spec: Some(v1::HostSpec {
                name: "host2".into(),
                ..Default::default()
            }),
            unreachable: is_unreachable.then(Default::default),
            ..Default::default()
        }];
        for line in ["add nat0 8443 web1:443", "remove nat0 8443"] {
            let ended = fake.run(&format!("network forward {line}"));
            assert_eq!(
                (ended.code, ended.stderr.contains(warning)),
                (Some(0), is_unreachable)
            );
        }
        assert_eq!(
            fake.run("network show nat0").stdout.contains(warning),
            is_unreachable
        );
    }
}

#[test]
fn a_change_of_a_nic_has_only_the_given_options() {
    let fake = Fake::start();
    assert_eq!(fake.run("vm create vm1 --image probe --nic lan").code, Some(0));
    assert_says(&fake, "vm set-nic vm1", 2, "--link");
    assert_says(
        &fake,
        "vm set-nic vm1 --link down --address 10.1.0.9 --vlan=",
        0,
        "NICs of vm1: lan",
    );
    let sent = fake.state().nic_changes.remove(0);
    let expected = v1::SetNicRequest {
        request_id: sent.request_id.clone(),
        vm: "vm1".into(),
        link_down: Some(true),
        addresses: Some(v1::TextList {
            values: vec!["10.1.0.9".into()],
        }),
        vlans: Some(v1::TextList::default()),
        ..Default::default()
    };
    assert_eq!(sent, expected);
}

#[test]
fn bridges_of_a_host_are_added_and_removed() {
    let fake = Fake::start();
    fake.state().hosts.push(v1::Host::default());
    assert_says(&fake, "host set host1 --bridge br0", 2, "lan=br0");
    assert_says(
        &fake,
        "host set host1 --bridge lan=br0 --bridge dmz=eth2",
        0,
        "changed",
    );
    let host = fake.run("host set host1 --remove-bridge lan -o json").json();
    assert_eq!(host["bridges"], json!([{"network": "dmz", "interface": "eth2"}]));
}
