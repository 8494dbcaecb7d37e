//! After an outage every VM reports that it froze and resumed. These reports must not delay lease renewals.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::callers::{agent, beat, create, desired, host_spec, register, report, user};
use crate::support::{Cluster, patient, soon};
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::v1::fleet_client::FleetClient;
use drover_proto::v1::{self, HostCapacity, RegisterHostRequest, RestartPolicy, VmState};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::transport::Channel;

const HOSTS: [&str; 3] = ["host1", "host2", "host3"];
const VMS_OF_HOST: usize = 8;

#[tokio::test(flavor = "multi_thread")]
async fn frozen_vms_are_shown_as_paused_without_log_entries() {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let mut client = user(&cluster, leader);
    let (mut vms, mut lives) = (Vec::new(), JoinSet::new());
    for host in HOSTS {
        let mut host_agent = agent(&cluster, leader, host);
        register(&mut host_agent, host, "127.0.0.1:1").await;
        lives.spawn(live(host_agent.clone(), host.to_owned()));
        for number in 0..VMS_OF_HOST {
            let name = format!("{host}-{number}");
            let mut vm = create(&name);
            let spec = vm.spec.as_mut().unwrap();
            (spec.host, spec.memory_mib) = (host.into(), 16);
            client.create_vm(vm).await.unwrap();
            vms.push((host, name));
        }
        desired(&mut host_agent, host, |desired| desired.vms.len() == VMS_OF_HOST).await;
    }
    let all_report = async |state: VmState| {
        let mut reports = JoinSet::new();
        for (host, vm) in vms.clone() {
            let mut host_agent = agent(&cluster, leader, host);
            reports.spawn(async move { report(&mut host_agent, host, &vm, 1, state).await });
        }
        assert!(reports.join_all().await.iter().all(|is_current| *is_current));
    };
    let mut all_are = async |state: VmState| {
        let request = v1::ListVmsRequest::default();
        let listed = client.list_vms(request).await.unwrap().into_inner().vms;
        assert_eq!(listed.len(), vms.len());
        assert!(listed.iter().all(|vm| vm.state() == state), "{listed:?}");
    };
    all_report(VmState::Running).await;
    all_are(VmState::Running).await;
    let before = cluster.node(leader).status().applied;
    for _ in 0..3 {
        all_report(VmState::Paused).await;
        all_are(VmState::Paused).await;
        all_report(VmState::Running).await;
        all_are(VmState::Running).await;
    }
    let entries = cluster.node(leader).status().applied - before;
    assert!(
        entries < u64::try_from(vms.len()).unwrap(),
        "{entries} entries of {} VMs",
        vms.len()
    );
}

type User = ControllerClient<Channel>;
type Agent = FleetClient<Channel>;

/// Interval between a host's heartbeats.
const BEAT: Duration = Duration::from_millis(500);
const MANY_HOSTS: usize = 20;
const MANY_OF_HOST: usize = 100;

/// Registers a host with capacity for all its VMs.
async fn register_large(cluster: &Cluster, leader: usize, host: &str) {
    let mut spec = host_spec(host, "127.0.0.1:1");
    spec.capacity = Some(HostCapacity {
        cpus: 64,
        memory_mib: 1 << 20,
    });
    let request = RegisterHostRequest {
        spec: Some(spec),
        ..Default::default()
    };
    agent(cluster, leader, host).register_host(request).await.unwrap();
}

/// Creates the VMs of a host and reports them as running.
async fn run_many(mut client: User, mut host_agent: Agent, host: String) {
    for number in 0..MANY_OF_HOST {
        let name = format!("{host}-{number}");
        let mut vm = create(&name);
        let spec = vm.spec.as_mut().unwrap();
        (spec.host, spec.memory_mib) = (host.clone(), 16);
        spec.set_restart(RestartPolicy::OnFailure);
        client.create_vm(vm).await.unwrap();
    }
    // Starts are throttled, so a host may wait for all other hosts. Only the test runner's timeout limits this loop.
    let (mut run, mut seen_revision) = (BTreeSet::new(), 0);
    while run.len() < MANY_OF_HOST {
        let watch = v1::WatchDesiredRequest {
            host: host.clone(),
            seen_revision,
            wait_ms: 5_000,
            ..Default::default()
        };
        let desired = host_agent.watch_desired(watch).await.unwrap().into_inner();
        seen_revision = desired.revision;
        for vm in desired.vms {
            if run.insert(vm.vm.clone()) {
                assert!(report(&mut host_agent, &host, &vm.vm, vm.epoch, VmState::Running).await);
            }
        }
    }
}

/// Sends heartbeats for a host forever.
async fn live(mut host_agent: Agent, host: String) {
    let mut due = tokio::time::interval(BEAT);
    loop {
        due.tick().await;
        beat(&mut host_agent, &host).await;
    }
}

/// Reports all VMs of a host concurrently as frozen, and then as running.
async fn all_report(host_agent: Agent, host: String) {
    let mut reports = JoinSet::new();
    for number in 0..MANY_OF_HOST {
        let (mut host_agent, host) = (host_agent.clone(), host.clone());
        reports.spawn(async move {
            let vm = format!("{host}-{number}");
            for state in [VmState::Paused, VmState::Running] {
                assert!(report(&mut host_agent, &host, &vm, 1, state).await);
            }
        });
    }
    reports.join_all().await;
}

/// Renews a host's lease until `over` is true, and asserts that each response has all grants.
async fn keep_leases(mut host_agent: Agent, host: String, mut over: watch::Receiver<bool>) {
    loop {
        let last = *over.borrow_and_update();
        let answer = beat(&mut host_agent, &host).await;
        assert_eq!(answer.grants.len(), MANY_OF_HOST, "{host}: {answer:?}");
        if last {
            return;
        }
        // Wait until the next heartbeat is due or all reports are done.
        let _ = tokio::time::timeout(BEAT, over.changed()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_vms_reporting_after_an_outage_keep_their_leases() {
    // Use long Raft timeouts, so that the load causes no election on a slow machine.
    let mut timing = patient();
    timing["raft"] =
        serde_json::json!({"heartbeat_ms": 2_000, "election_min_ms": 15_000, "election_max_ms": 18_000});
    let mut cluster = Cluster::start(3, &timing).await;
    let leader = cluster.leader().await;
    let hosts: Vec<String> = (0..MANY_HOSTS).map(|number| format!("host{number}")).collect();
    let (mut runs, mut lives) = (JoinSet::new(), JoinSet::new());
    for host in &hosts {
        register_large(&cluster, leader, host).await;
        let (client, host_agent) = (user(&cluster, leader), agent(&cluster, leader, host));
        lives.spawn(live(host_agent.clone(), host.clone()));
        runs.spawn(run_many(client, host_agent, host.clone()));
    }
    runs.join_all().await;
    lives.shutdown().await;
    cluster.stop_all().await;
    for at in 0..3 {
        cluster.start_again(at).await;
    }

    let leader = cluster.leader().await;
    let before = cluster.node(leader).status().applied;
    let (over, _) = watch::channel(false);
    let (mut beats, mut reports) = (JoinSet::new(), JoinSet::new());
    for host in &hosts {
        let host_agent = agent(&cluster, leader, host);
        beats.spawn(keep_leases(host_agent.clone(), host.clone(), over.subscribe()));
        reports.spawn(all_report(host_agent, host.clone()));
    }
    soon("all have reported", reports.join_all()).await;
    over.send_replace(true);
    soon("the last grants", beats.join_all()).await;
    // Log entries for the reports would delay heartbeats and let leases expire.
    let entries = cluster.node(leader).status().applied - before;
    assert!(entries < MANY_HOSTS as u64, "the reports took {entries} entries");
}
