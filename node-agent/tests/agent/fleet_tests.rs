//! Tests of the calls between the agent and the controllers.

use std::net::SocketAddr;

use drover_node_agent::{Agent, AgentError};
use drover_pki::{Credentials, IdentityKind, host_dns};
use drover_proto::v1::agent_client::AgentClient;
use drover_proto::v1::*;
use drover_proto::{ApiError, Code};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

use crate::PATIENCE;
use crate::fake_fleet::{Call, FakeFleet};
use crate::fake_vmm::CPU_FEATURES;
use crate::vm_tests::started;
use crate::world::{KVM_CAPS, World, kill_9, run};

fn registered(call: &Call) -> Option<HostSpec> {
    match call {
        Call::Register(spec) => Some(spec.clone()),
        _ => None,
    }
}

pub async fn host_registers_its_spec_and_again_after_an_image_is_added() {
    let world = World::new().await;
    let agent = world.agent().await;
    let spec = world.fleet.until("register", registered).await;
    assert_eq!(spec.name, "host1");
    assert_eq!(
        spec.capacity,
        Some(HostCapacity {
            cpus: 2,
            memory_mib: 4096
        })
    );
    assert_eq!(spec.agent_addr, agent.addr().to_string());
    assert!(!spec.cpu_features.is_empty() && !spec.boot_id.is_empty());
    assert_eq!(spec.kvm_caps, KVM_CAPS);
    assert_eq!(spec.optional_cpu_features, CPU_FEATURES);
    assert_eq!(spec.kvm_cpu.as_ref().map(|cpu| cpu.tsc_khz), Some(2_400_000));
    assert_eq!(
        spec.images
            .iter()
            .map(|image| image.name.as_str())
            .collect::<Vec<_>>(),
        ["kernel"]
    );
    std::fs::write(world.config.images_dir.join("broken.elf"), "no kernel").unwrap();
    let again = |call: &Call| registered(call).filter(|spec| spec.images.len() == 2);
    let spec = world.fleet.until("register with the new image", again).await;
    assert_eq!(spec.images[0].kind, "invalid");
}

pub async fn a_host_unknown_to_the_controllers_registers_again() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.until("register", registered).await;
    world.fleet.forget_calls();
    world.fleet.say(|script| script.unknown_host = true);
    world.fleet.until("register again", registered).await;
}

pub async fn agent_prefers_the_leader_unless_it_is_unresponsive() {
    let mut world = World::new().await;
    let tls = world
        .ca
        .issue_to(&world.dir.path().join("tls"), IdentityKind::Controller, "c2")
        .unwrap();
    let (leader, addr) = FakeFleet::start(&Credentials::load(&tls, "test").unwrap()).await;
    world.config.controllers.push(addr);
    world.fleet.say(|script| script.leader = addr.to_string());
    leader.say(|script| script.leader = addr.to_string());
    let _agent = world.agent().await;
    leader.until_heartbeats(3).await;
    // The leader stops answering but is still named in heartbeats: the other controller takes over its calls.
    leader.say(|script| script.mute = true);
    world.fleet.until_heartbeats(10).await;
}

pub async fn desired_state_arrives_even_if_watches_are_slower_than_heartbeats() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(|script| {
        script.watch_delay = std::time::Duration::from_millis(1_200);
        script.desired = run(1, None);
        script.grants = vec![("vm1".into(), 1)];
    });
    world.until_state("e1-start", VmmState::Running).await;
}

pub async fn dead_silent_and_leaderless_controllers_are_skipped() {
    let mut world = World::new().await;
    // One controller is down, one accepts connections but never answers, one has no leader.
    let dead = drover_capabilities::reserved_addr();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let tls = world
        .ca
        .issue_to(&world.dir.path().join("tls"), IdentityKind::Controller, "c2")
        .unwrap();
    let (leaderless, leaderless_addr) = FakeFleet::start(&Credentials::load(&tls, "test").unwrap()).await;
    leaderless.say(|script| script.mute = true);
    world
        .config
        .controllers
        .splice(0..0, [dead, silent.local_addr().unwrap(), leaderless_addr]);
    let _agent = world.agent().await;
    world.fleet.until("register", registered).await;
    world.fleet.until_heartbeats(10).await;
    // The working controller fails and another one recovers.
    world.fleet.say(|script| script.mute = true);
    leaderless.say(|script| script.mute = false);
    leaderless.until_heartbeats(10).await;
}

pub async fn host_reports_its_lineage_and_switches_to_a_new_cluster() {
    let world = World::new().await;
    let _agent = world.agent().await;
    for formed_ms in [1, 2] {
        world.fleet.say(|script| {
            script.lineage = Some(Lineage {
                formed_ms,
                restores: 0,
            })
        });
        world.fleet.until_heartbeats(3).await;
    }
}

pub async fn host_with_a_vm_does_not_switch_to_a_new_cluster() {
    let world = World::new().await;
    let lineage = |formed_ms| Lineage {
        formed_ms,
        restores: 0,
    };
    world.fleet.say(|script| {
        script.lineage = Some(lineage(1));
        (script.desired, script.grants) = (run(1, None), vec![("vm1".into(), 1)]);
    });
    let _agent = world.agent().await;
    world.fleet.until_vm(VmState::Running, 1).await;
    world.fleet.say(|script| script.lineage = Some(lineage(2)));
    world.fleet.forget_calls();
    let tries_again = |calls: &[Call]| calls.iter().filter_map(registered).count() >= 2;
    world.fleet.until_calls("two registrations", tries_again).await;
    let stored = drover_node_agent::cluster::lineage::load(&world.config.data_dir);
    assert_eq!(stored.lineage(), lineage(1));
}

pub async fn host_drops_old_controllers_before_reporting_to_a_restored_cluster() {
    let world = World::new().await;
    world.fleet.say(|script| {
        script.restored = true;
        script.lineage = Some(Lineage {
            formed_ms: 1,
            restores: 5,
        })
    });
    let _agent = world.agent().await;
    let is_report = |call: &Call| matches!(call, Call::Runs(_)).then_some(());
    world.fleet.until("the report", is_report).await;
    let stored = drover_node_agent::cluster::lineage::load(&world.config.data_dir);
    assert_eq!(stored.lineage().restores, 5);
}

pub async fn host_that_a_restored_cluster_refuses_reports_no_ended_runs() {
    let world = World::new().await;
    let _agent = world.agent().await;
    world.fleet.say(started);
    let info = world.until_state("e1-start", VmmState::Running).await;
    world.fleet.say(|script| {
        (script.restored, script.name_taken, script.unknown_host) = (true, true, true);
    });
    let is_report = |call: &Call| matches!(call, Call::Runs(_)).then_some(());
    world.fleet.until("the report", is_report).await;
    kill_9(&info);
    let lacks_run = |call: &&Call| matches!(call, Call::Runs(runs) if runs.vms.is_empty());
    let has_noticed = |calls: &[Call]| calls.iter().filter(lacks_run).count() >= 2;
    world
        .fleet
        .until_calls("two reports without the run", has_noticed)
        .await;
    let is_end = |call: &Call| matches!(call, Call::Vm(report) if report.state() == VmState::Failed);
    assert!(!world.fleet.calls().iter().any(is_end));
    world.fleet.say(|script| script.name_taken = false);
    world.fleet.until_vm(VmState::Failed, 1).await;
}

pub async fn a_controller_of_an_older_version_is_not_obeyed_after_a_restore() {
    let mut world = World::new().await;
    world.fleet.say(|script| {
        script.lineage = Some(Lineage {
            formed_ms: 1,
            restores: 5,
        })
    });
    let agent = world.agent().await;
    world.fleet.until_heartbeats(3).await;
    drop(agent);

    let tls = world
        .ca
        .issue_to(&world.dir.path().join("tls"), IdentityKind::Controller, "c2")
        .unwrap();
    let (old, addr) = FakeFleet::start(&Credentials::load(&tls, "test").unwrap()).await;
    old.say(|script| script.desired = run(1, None));
    world.config.controllers.insert(0, addr);
    world.fleet.forget_calls();
    let _agent = world.agent().await;
    // The old controller is asked first, and answers everything.
    world.fleet.until("register", registered).await;
    world.fleet.say(|_| {});
    world.fleet.until_heartbeats(10).await;
    assert!(!world.folder("e1-start").exists());
}

pub async fn console_as(
    world: &World,
    agent: SocketAddr,
    role: IdentityKind,
    name: &str,
) -> AgentClient<tonic::transport::Channel> {
    let tls = world
        .ca
        .issue_to(&world.dir.path().join("callers"), role, name)
        .unwrap();
    let credentials = Credentials::load(&tls, "test").unwrap();
    let endpoint = Endpoint::from_shared(format!("https://{agent}")).unwrap();
    AgentClient::new(
        endpoint
            .tls_config(credentials.tonic_client(&host_dns("host1")))
            .unwrap()
            .connect()
            .await
            .unwrap(),
    )
}

pub async fn consoles_are_for_controllers_only() {
    let world = World::new().await;
    let agent = world.agent().await;
    world.fleet.say(|script| script.desired = run(1, None));
    world.until_state("e1-start", VmmState::Waiting).await;
    let read = |vm: &str, epoch| ReadConsoleRequest {
        vm: vm.into(),
        epoch,
        offset: 5,
        ..Default::default()
    };
    let mut controller = console_as(&world, agent.addr(), IdentityKind::Controller, "c9").await;
    for epoch in [0, 1] {
        let answer = controller
            .read_console(read("vm1", epoch))
            .await
            .unwrap()
            .into_inner();
        assert_eq!((answer.offset, answer.epoch), (5, 1));
    }
    let write = WriteConsoleRequest {
        vm: "vm1".into(),
        data: b"progress".to_vec(),
        epoch: 1,
        write_id: 0,
    };
    assert_eq!(
        controller
            .write_console(write.clone())
            .await
            .unwrap()
            .into_inner()
            .accepted,
        8
    );
    let code = |status: tonic::Status| ApiError::from(&status).code;
    let dry_run = |epoch| ForecastRequest {
        vm: "vm1".into(),
        epoch,
        bandwidth_bytes_per_s: 77,
        ..Default::default()
    };
    let forecast = controller.forecast(dry_run(1)).await.unwrap().into_inner();
    assert_eq!((forecast.rounds, forecast.bandwidth_bytes_per_s), (3, 77));
    assert_eq!(
        code(controller.forecast(dry_run(2)).await.unwrap_err()),
        Code::StaleEpoch
    );
    assert_eq!(
        code(controller.read_console(read("vm1", 2)).await.unwrap_err()),
        Code::StaleEpoch
    );
    assert_eq!(
        code(controller.read_console(read("vm2", 0)).await.unwrap_err()),
        Code::VmState
    );
    // The call must reach the VMM, because only the VMM knows that the VM has no screen.
    let screen = ReadScreenRequest {
        vm: "vm1".into(),
        epoch: 1,
        ..Default::default()
    };
    let keys = WriteScreenRequest {
        vm: "vm1".into(),
        epoch: 1,
        ..Default::default()
    };
    let refusals = [
        controller.read_screen(screen.clone()).await.unwrap_err(),
        controller.write_screen(keys.clone()).await.unwrap_err(),
    ];
    assert_eq!(refusals.map(code), [Code::DeviceMissing; 2]);
    let guest = drover_proto::v1::GetGuestInfoRequest {
        vm: "vm1".into(),
        epoch: 1,
    };
    let info = controller
        .get_guest_info(guest.clone())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(info.state(), drover_proto::v1::GuestAgentState::NotConnected);
    for (role, name) in [(IdentityKind::User, "admin"), (IdentityKind::Host, "host1")] {
        let mut other = console_as(&world, agent.addr(), role, name).await;
        assert_eq!(
            code(other.read_console(read("vm1", 1)).await.unwrap_err()),
            Code::Denied
        );
        assert_eq!(
            code(other.write_console(write.clone()).await.unwrap_err()),
            Code::Denied
        );
        assert_eq!(
            code(other.get_guest_info(guest.clone()).await.unwrap_err()),
            Code::Denied
        );
        assert_eq!(code(other.forecast(dry_run(1)).await.unwrap_err()), Code::Denied);
        let refusals = [
            other.read_screen(screen.clone()).await.unwrap_err(),
            other.write_screen(keys.clone()).await.unwrap_err(),
            other.receive_tcp(ReceiveTcpRequest::default()).await.unwrap_err(),
            other.send_tcp(SendTcpRequest::default()).await.unwrap_err(),
        ];
        assert_eq!(refusals.map(code), [Code::Denied; 4]);
    }
}

pub async fn guest_connection_is_forwarded_and_closes_with_its_client() {
    let world = World::new().await;
    let agent = world.agent().await;
    world.fleet.say(|script| script.desired = run(1, None));
    world.until_state("e1-start", VmmState::Waiting).await;
    let to = |vm: &str, port, epoch| ConnectPortRequest {
        vm: vm.into(),
        port,
        epoch,
        ..Default::default()
    };
    let connect = async |role, name: &str, first: ConnectPortRequest| {
        let mut client = console_as(&world, agent.addr(), role, name).await;
        let (requests, receiver) = mpsc::channel(1);
        requests.send(first).await.unwrap();
        let answers = client.connect_port(ReceiverStream::new(receiver)).await;
        let answers = answers.map_err(|status| ApiError::from(&status).code)?;
        Ok((requests, answers.into_inner()))
    };
    for (role, name, first, code) in [
        (IdentityKind::User, "admin", to("vm1", 7, 1), Code::Denied),
        (IdentityKind::Host, "host1", to("vm1", 7, 1), Code::Denied),
        (IdentityKind::Controller, "c9", to("vm1", 8, 1), Code::PortClosed),
        (IdentityKind::Controller, "c9", to("vm1", 7, 2), Code::StaleEpoch),
        (IdentityKind::Controller, "c9", to("vm2", 7, 0), Code::VmState),
    ] {
        let refused: Result<_, Code> = connect(role, name, first).await;
        assert_eq!(refused.map(drop), Err(code));
    }
    for finished in [true, false] {
        let (requests, mut answers) = connect(IdentityKind::Controller, "c9", to("vm1", 7, 1))
            .await
            .unwrap();
        let data = vec![7; 40_000];
        let request = ConnectPortRequest {
            data: data.clone(),
            finished,
            ..Default::default()
        };
        requests.send(request).await.unwrap();
        let answer = answers.message().await.unwrap().unwrap();
        assert!(answer.data == data && answer.finished == finished);
        drop((requests, answers));
        let note = format!("connection over, finished: {finished}");
        let noted = async {
            while !world.requests("e1-start").await.contains(&note) {
                tokio::task::yield_now().await;
            }
        };
        let noted = tokio::time::timeout(PATIENCE, noted).await;
        noted.unwrap_or_else(|_| panic!("the VMM does not hear: {note}"));
    }
}

pub async fn agent_does_not_start_with_another_hosts_certificate() {
    let mut world = World::new().await;
    world.config.tls = world
        .ca
        .issue_to(&world.dir.path().join("tls"), IdentityKind::Host, "host2")
        .unwrap();
    let error = Agent::start(world.config.clone(), || Ok(Vec::new()))
        .await
        .err()
        .expect("it started");
    assert!(
        matches!(&error, AgentError::Identity { found, .. } if found == "drover://test/host/host2"),
        "{error}"
    );
}

pub async fn an_agent_without_kvm_does_not_start() {
    let world = World::new().await;
    let no_kvm = || Err(kvm_ioctls::Error::new(libc::ENOENT));
    let error = Agent::start(world.config.clone(), no_kvm)
        .await
        .err()
        .expect("it started");
    assert!(
        error.to_string().starts_with("/dev/kvm cannot be used"),
        "{error}"
    );
}

pub async fn an_error_in_the_configurations_json_is_printed_once() {
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&config, "{").unwrap();
    let ended = std::process::Command::new(env!("CARGO_BIN_EXE_drover-agent"))
        .arg("--config")
        .arg(config.path())
        .env("DROVER_LOG", "info")
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(1), "{said}");
    assert_eq!(said.matches("EOF while parsing").count(), 1, "{said}");
}

pub async fn a_revoked_controller_is_refused_on_its_open_connection_and_after_a_restart() {
    let world = World::new().await;
    let agent = world.agent().await;
    let is_denied = async |client: &mut AgentClient<tonic::transport::Channel>| {
        let refused = client
            .read_console(ReadConsoleRequest::default())
            .await
            .unwrap_err();
        ApiError::from(&refused).code == Code::Denied
    };
    let mut removed = console_as(&world, agent.addr(), IdentityKind::Controller, "c9").await;
    assert!(!is_denied(&mut removed).await);
    world.fleet.say(|script| {
        script.revocations.daemon_revision = 1;
        script.revocations.entries.push(Revocation {
            subject: "controller/c9".into(),
            issued_until_s: u64::MAX,
            ..Default::default()
        });
    });
    let refused = async {
        while !is_denied(&mut removed).await {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, refused).await.unwrap();
    drop((agent, removed));
    world.fleet.say(|script| script.mute = true);
    let agent = world.agent().await;
    for (name, denied) in [("c9", true), ("c8", false)] {
        let mut client = console_as(&world, agent.addr(), IdentityKind::Controller, name).await;
        assert_eq!(is_denied(&mut client).await, denied, "{name}");
    }
}

pub async fn heartbeat_interval_adapts_to_a_shortened_lease() {
    const HOUR_MS: u64 = 3_600_000;
    let world = World::new().await;
    world.fleet.say(|script| {
        script.settings = Some(drover_proto::v1::Settings {
            lease_ms: 10 * HOUR_MS,
            heartbeat_ms: HOUR_MS,
            ..Default::default()
        });
        script.lease_ms = Some(80);
    });
    let _agent = world.agent().await;
    let is_registration = |call: &Call| matches!(call, Call::Register(_)).then_some(());
    world.fleet.until("a registration", is_registration).await;
    world.fleet.until_heartbeats(20).await;
}
