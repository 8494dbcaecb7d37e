//! Tests the keeper. The test program itself runs as the keeper with `--keeper`, and exits when the test's folder is removed.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use drover_node_agent::util::clock::boottime_ns;
use drover_node_agent::{Agent, keeper};
use drover_pki::{Credentials, IdentityKind, Incoming, Link, Room};
use drover_proto::v1::keeper_client::KeeperClient;
use drover_proto::v1::*;
use drover_proto::{ApiError, Code};
use drover_witness::WitnessService;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tonic::service::Routes;
use tonic::transport::Server;

use crate::PATIENCE;
use crate::fake_fleet::{Call, LEASE_MS};
use crate::vm_tests::started;
use crate::world::{World, kill_9, until_ended};

/// Lease duration in the keeper's terms; long enough that the fake controller's grants always count as close to expiry.
const TERMS_LEASE_MS: u64 = 10 * LEASE_MS;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn lineage(formed_ms: u64, restores: u32) -> Option<Lineage> {
    Some(Lineage { formed_ms, restores })
}

pub async fn world() -> World {
    let world = World::new().await;
    world.fleet.say(|script| {
        script.feature_level = 3;
        script.lineage = lineage(1, 0);
    });
    world
}

pub async fn start_agent(world: &World, version: &str) -> Agent {
    let start = || Agent::start_with_keeper(world.config.clone(), || Ok(Vec::new()), version);
    Agent::when_free(start).await.unwrap()
}

fn client(world: &World) -> KeeperClient<Link> {
    KeeperClient::new(keeper::link_to(&world.config.data_dir))
}

pub async fn until_keeper(world: &World, what: &str, wanted: impl Fn(&KeeperStatus) -> bool) -> KeeperStatus {
    let mut client = client(world);
    let found = async {
        loop {
            match client.get_status(GetKeeperStatusRequest {}).await {
                Ok(status) if wanted(status.get_ref()) => return status.into_inner(),
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    };
    timeout(PATIENCE, found)
        .await
        .unwrap_or_else(|_| panic!("no keeper {what}"))
}

/// Offers terms with one witness, and waits until a heartbeat confirms them. The witness does not answer yet.
pub async fn offer_terms(world: &World) -> (TcpListener, KeeperStatus) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let terms = KeeperTerms {
        number: 5,
        witnesses: vec![WitnessRef {
            name: "c2".into(),
            is_controller: true,
            addrs: vec![listener.local_addr().unwrap().to_string()],
        }],
        lease_ms: TERMS_LEASE_MS,
        drift_margin_ms: 500,
    };
    world.fleet.say(|script| script.keeper_terms = Some(terms));
    let confirmed =
        |call: &Call| matches!(call, Call::Keeper(report) if report.terms_number == 5).then_some(());
    world.fleet.until("a confirmation of the terms", confirmed).await;
    world.fleet.say(|script| script.keeper_terms = None);
    (
        listener,
        until_keeper(world, "has terms", |status| status.terms.is_some()).await,
    )
}

/// Serves the witness that [`offer_terms`] has named.
pub fn serve_witness(world: &World, listener: TcpListener, service: impl FnOnce(Arc<Credentials>) -> Routes) {
    let folder = world.dir.path().join("tls");
    let files = world
        .ca
        .issue_to(&folder, IdentityKind::Controller, "c2")
        .unwrap();
    let credentials = Arc::new(Credentials::load(&files, "test").unwrap());
    let room = Room {
        all: 64,
        neighbours: 64,
    };
    let witness = Server::builder()
        .add_routes(service(credentials.clone()))
        .serve_with_incoming(Incoming::new(listener, room).secured(credentials));
    tokio::spawn(witness);
}

fn process(status: &KeeperStatus) -> VmmInfo {
    VmmInfo {
        pid: status.pid,
        ..VmmInfo::default()
    }
}

/// Stops the keeper. The agent must have exited first.
pub async fn end_keeper(world: &World) {
    let status = until_keeper(world, "answers", |_| true).await;
    fs::remove_file(world.config.data_dir.join("keeper/lock")).unwrap();
    until_ended(&process(&status)).await;
}

pub async fn the_keeper_extends_a_lease_without_the_agent_once_a_witness_answers() {
    let world = world().await;
    let agent = start_agent(&world, "1").await;
    world.fleet.say(started);
    world.until_state("e1-start", VmmState::Running).await;
    let (listener, _) = offer_terms(&world).await;
    drop(agent);
    let beyond_grants_ns = boottime_ns() + 5 * LEASE_MS * 1_000_000;
    let info = world.until_state("e1-start", VmmState::Running).await;
    assert!(
        info.deadline_boottime_ns < beyond_grants_ns,
        "no witness has answered"
    );

    serve_witness(&world, listener, |credentials| {
        Routes::new(WitnessService::server(credentials))
    });
    let is_extended = |info: &VmmInfo| info.deadline_boottime_ns > beyond_grants_ns;
    let info = world.until_vmm("e1-start", "extended", is_extended).await;
    assert!(info.deadline_boottime_ns <= boottime_ns() + TERMS_LEASE_MS * 1_000_000);
    end_keeper(&world).await;
}

pub async fn replaced_keeper_retains_terms_and_port_without_controllers() {
    let mut world = world().await;
    world.config.second_ip = Some([127, 0, 0, 4].into());
    let agent = start_agent(&world, "1").await;
    let (_listener, first) = offer_terms(&world).await;
    let is_advertised = |call: &Call| match call {
        Call::Register(spec) => (spec.witness_addrs == first.witness_addrs).then_some(()),
        _ => None,
    };
    world
        .fleet
        .until("a registration with the witness", is_advertised)
        .await;
    assert!(first.witness_addrs[1].starts_with("127.0.0.4:"), "{first:?}");
    TcpStream::connect(first.witness_addrs[1].as_str()).await.unwrap();
    let name = fs::read_to_string(format!("/proc/{}/comm", first.pid)).unwrap();
    assert_eq!(name.trim(), "drover-keeper");
    world.fleet.say(|script| script.mute = true);

    kill_9(&process(&first));
    let is_restarted =
        |status: &KeeperStatus| status.instance != first.instance && status.terms == first.terms;
    let second = until_keeper(&world, "is restarted", is_restarted).await;
    assert_eq!(second.witness_addrs, first.witness_addrs);
    let delayed = ConfigureKeeperRequest {
        instance: first.instance,
        ..ConfigureKeeperRequest::default()
    };
    let refusal = client(&world).configure(delayed).await.unwrap_err();
    assert_eq!(ApiError::from(&refusal).code, Code::StaleEpoch);

    drop(agent);
    let agent = start_agent(&world, "2").await;
    let is_upgraded = |status: &KeeperStatus| status.build.starts_with("2/") && status.terms == first.terms;
    let third = until_keeper(&world, "is upgraded", is_upgraded).await;
    assert_eq!(third.witness_addrs, first.witness_addrs);
    drop(agent);
    end_keeper(&world).await;
}

pub async fn keeper_terms_survive_a_cluster_restore_but_not_a_new_cluster() {
    let world = world().await;
    let agent = start_agent(&world, "1").await;
    let (_listener, first) = offer_terms(&world).await;
    drop(agent);
    world
        .fleet
        .say(|script| (script.lineage, script.restored) = (lineage(2, 1), true));
    let agent = start_agent(&world, "1").await;
    let terms_in = |call: &Call| match call {
        Call::Runs(runs) => Some(runs.terms.clone()),
        _ => None,
    };
    let reported = world.fleet.until("a report", terms_in).await;
    assert_eq!(reported, first.terms.as_slice());
    let kept = until_keeper(&world, "has changed over", |status| {
        status.lineage == lineage(2, 1)
    })
    .await;
    assert_eq!((kept.instance, kept.terms), (first.instance, first.terms));

    world
        .fleet
        .say(|script| (script.lineage, script.restored) = (lineage(3, 0), false));
    let new = until_keeper(&world, "is in the new cluster", |status| {
        status.lineage == lineage(3, 0)
    })
    .await;
    assert_eq!(new.terms, None);
    drop(agent);
    end_keeper(&world).await;
}

pub async fn a_removed_host_replaces_its_keeper_and_drops_its_terms_when_it_joins_again() {
    let world = world().await;
    let agent = start_agent(&world, "1").await;
    let (_listener, first) = offer_terms(&world).await;
    world.fleet.say(|script| script.unknown_host = true);
    let is_configured = |status: &KeeperStatus| status.instance != first.instance && status.lineage.is_some();
    let second = until_keeper(&world, "is replaced", is_configured).await;
    assert_eq!(second.terms, None);
    drop(agent);
    end_keeper(&world).await;
}

pub async fn host_runs_vms_without_a_keeper_and_registers_the_keeper_later() {
    let world = world().await;
    let obstacle = world.config.data_dir.join("keeper");
    fs::create_dir(&world.config.data_dir).unwrap();
    fs::write(&obstacle, "").unwrap();
    let agent = start_agent(&world, "1").await;
    world.fleet.say(started);
    world.fleet.until_vm(VmState::Running, 1).await;
    fs::remove_file(obstacle).unwrap();
    let has_witness =
        |call: &Call| matches!(call, Call::Register(spec) if spec.witness_addrs.len() == 1).then_some(());
    world
        .fleet
        .until("a registration with the witness", has_witness)
        .await;
    drop(agent);
    end_keeper(&world).await;
}
