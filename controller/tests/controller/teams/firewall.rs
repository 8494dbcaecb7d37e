//! Tests that a team sees the firewall of its VMs, and cannot change which selectors they match.

use drover_pki::IdentityKind;
use drover_proto::{Code, rpc, v1};

use super::{OTHER, Teams, spec};
use crate::observe::scrape_path;
use crate::support::callers::{agent, channel, credentials};

/// Labels the VM `web` with `tier=db`, and creates a firewall policy for that label and for each team.
async fn with_policies() -> Teams {
    let t = Teams::start().await;
    t.admin::<rpc::UpdateVm>(message!(UpdateVmRequest {
        vm: "web",
        set_labels: ["tier=db".to_owned()]
    }))
    .await;
    for (name, vms) in [("db", "tier=db"), ("web", "team=web"), (OTHER, "team=rival")] {
        let rule = message!(FirewallRule {
            service: "tcp/22",
            peers: ["team=rival", "zone=admin"].map(str::to_owned)
        });
        let policy = message!(FirewallPolicy {
            name,
            vms,
            inbound: message!(FirewallRules { rules: [rule] })
        });
        t.admin::<rpc::CreateFirewallPolicy>(message!(CreateFirewallPolicyRequest { policy }))
            .await;
    }
    t
}

#[tokio::test(flavor = "multi_thread")]
async fn team_cannot_change_which_firewall_selectors_match_its_vms() {
    let t = with_policies().await;
    let relabel = |label: &str| {
        message!(UpdateVmRequest {
            vm: "web",
            set_labels: [label.to_owned()]
        })
    };
    for label in ["tier=other", "zone=admin"] {
        assert_eq!(t.refused::<rpc::UpdateVm>(relabel(label)).await, Code::Denied);
    }
    let remove = message!(ChangeVmRequest {
        vm: "web",
        remove_labels: ["tier".to_owned()]
    });
    assert_eq!(t.refused::<rpc::ChangeVm>(remove).await, Code::Denied);
    let mut member = spec("web-2");
    member.labels.push("tier=db".to_owned());
    assert_eq!(
        t.refused::<rpc::CreateVm>(message!(CreateVmRequest { spec: member }))
            .await,
        Code::Denied
    );

    t.ada::<rpc::UpdateVm>(relabel("zone=lab")).await.unwrap();
    t.ada::<rpc::CreateVm>(message!(CreateVmRequest { spec: spec("web-2") }))
        .await
        .unwrap();
    let clone = |clone: &str| {
        message!(RestoreVmRequest {
            vm: "web",
            snapshot: "web-snap",
            clone,
            new_addresses: true
        })
    };
    let copy = t.ada::<rpc::RestoreVm>(clone("web-3")).await.unwrap();
    assert!(copy.spec.unwrap().labels.contains(&"tier=db".to_owned()));
    // A team's clone does not inherit a label that has a quota, so it would escape that label's firewall policy.
    t.admin::<rpc::SetQuota>(message!(SetQuotaRequest {
        label: "tier=db",
        vcpus: 99u64
    }))
    .await;
    assert_eq!(t.refused::<rpc::RestoreVm>(clone("web-4")).await, Code::Denied);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_sees_only_its_policies_and_their_reports() {
    let t = with_policies().await;
    let listed = t
        .ada::<rpc::ListFirewallPolicies>(Default::default())
        .await
        .unwrap()
        .policies;
    assert_eq!(listed.len(), 2);
    assert_eq!(listed[0].members, ["web"]);
    let run = drover_state::desired(&t.state(), "host1").vms.remove(0);
    let current = run.firewall.unwrap().revision;
    for revision in [current ^ 1, current] {
        let firewall = message!(FirewallReport {
            revision,
            problem: OTHER,
            dropped_inbound: 7u64
        });
        let load = v1::LoadReport {
            host: None,
            connections: None,
            runs: vec![message!(RunLoad {
                vm: "web",
                epoch: 1u64,
                firewall
            })],
        };
        let beat = message!(HeartbeatRequest {
            host: "host1",
            boot_id: "boot-1",
            load
        });
        agent(&t.cluster, 0, "host1").heartbeat(beat).await.unwrap();
        let vms = t
            .ada::<rpc::ListFirewallStatus>(Default::default())
            .await
            .unwrap()
            .vms;
        assert_eq!((vms.len(), vms[0].applied), (1, revision == current));
    }
    let monitor = credentials(&t.cluster, IdentityKind::Monitor, "vms");
    let text = scrape_path(channel(&t.cluster, 0, &monitor), "/metrics/vms")
        .await
        .unwrap()
        .1;
    let dropped = r#"drover_vm_firewall_dropped_packets_total{vm="web",reason="inbound"} 7"#;
    assert!(text.contains(dropped), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_sees_only_its_networks_and_the_forwards_to_its_vms() {
    let t = Teams::start().await;
    let network = message!(Network {
        name: "nat0",
        nat: true,
        floating_address: "192.0.2.50"
    });
    t.admin::<rpc::CreateNetwork>(message!(CreateNetworkRequest { network }))
        .await;
    for (team, port) in [("web", 8001u32), (OTHER, 8002)] {
        let vm = format!("{team}-2");
        let spec = v1::VmSpec {
            nics: vec![message!(VmNic { network: "nat0" })],
            ..spec(&vm)
        };
        t.admin::<rpc::CreateVm>(message!(CreateVmRequest { spec })).await;
        let forward = message!(PortForward {
            port,
            vm,
            vm_port: 443u32
        });
        t.admin::<rpc::AddPortForward>(message!(AddPortForwardRequest {
            network: "nat0",
            forward
        }))
        .await;
    }
    let all = t
        .admin::<rpc::ListPortForwards>(Default::default())
        .await
        .forwards;
    assert_eq!((all.len(), all[0].address.as_str()), (2, "192.0.2.50"));
    let own = t.ada::<rpc::ListPortForwards>(Default::default()).await.unwrap();
    assert_eq!(own.forwards, all[..1]);
    let vm = t
        .ada::<rpc::GetVm>(message!(GetVmRequest { name: "web-2" }))
        .await
        .unwrap();
    assert_eq!(vm.forwards, all[..1]);

    let network = message!(Network { name: "spare" });
    t.admin::<rpc::CreateNetwork>(message!(CreateNetworkRequest { network }))
        .await;
    t.admin::<rpc::Publish>(message!(PublishRequest {
        subject: "network/spare",
        all_teams: true
    }))
    .await;
    let own = t.ada::<rpc::ListNetworks>(Default::default()).await.unwrap();
    let names: Vec<&str> = own.networks.iter().map(|network| network.name.as_str()).collect();
    assert_eq!(names, ["lan", "nat0", "spare", "web-net"]);
    assert_eq!(own.networks[1].vms, ["web-2"]);
    assert_eq!(own.networks[1].forwards.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn port_forward_cannot_use_a_controller_port() {
    let t = Teams::start().await;
    let network = message!(Network {
        name: "nat0",
        nat: true
    });
    t.admin::<rpc::CreateNetwork>(message!(CreateNetworkRequest { network }))
        .await;
    let forward = message!(PortForward {
        port: t.cluster.api_addr(0).port(),
        vm: "web",
        vm_port: 443u32
    });
    let request = message!(AddPortForwardRequest {
        network: "nat0",
        forward
    });
    let fault = super::call::<rpc::AddPortForward>(&t.admin, None, request)
        .await
        .unwrap_err();
    assert!(fault.message.contains("used by the controllers"), "{fault}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_nat_network_is_isolated_unless_the_request_declines() {
    let t = Teams::start().await;
    for (name, nat, isolate, no_isolate, expected) in [
        ("default", true, false, false, Ok(true)),
        ("open", true, false, true, Ok(false)),
        ("bridged", false, false, false, Ok(false)),
        ("both", true, true, true, Err(Code::InvalidArgument)),
    ] {
        let network = message!(Network { name, nat, isolate });
        let request = message!(CreateNetworkRequest { network, no_isolate });
        let created = super::call::<rpc::CreateNetwork>(&t.admin, None, request).await;
        let result = created.map(|network| network.isolate).map_err(|fault| fault.code);
        assert_eq!(result, expected, "{name}");
    }
}
