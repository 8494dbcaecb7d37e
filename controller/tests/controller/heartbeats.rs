//! Tests heartbeats while a user's command is committed but not applied, and hosts whose registration is slow.

use std::time::Duration;

use drover_pki::IdentityKind;
use drover_proto::Code;
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::v1::fleet_client::FleetClient;
use drover_proto::v1::{self, HostState};
use drover_state::State;
use drover_state::levels::FEATURE_LEVEL;
use tokio::time::sleep;
use tonic::transport::Channel;

use crate::process::Process;
use crate::support::callers::{
    agent, beat, channel_to, create, credentials_by, fault, granted, host_spec, register,
};
use crate::support::{Cluster, Files, LOOK_PAUSE, patient, soon, until, usual};

const POINT: &str = "controller.before_user_command";

/// A controller process, with `vm1` on `host1` and `vm2` on `host2`.
struct Scene {
    _process: Process,
    files: Files,
    user: ControllerClient<Channel>,
    agents: [FleetClient<Channel>; 2],
}

impl Scene {
    async fn start() -> Self {
        let (files, _) = Files::new(1, &patient()).await;
        let process = Process::with_pause_points(&files.config_file(0), files.folder.path());
        let channel = |kind, name| channel_to(&files, 0, &credentials_by(&files, kind, name));
        let mut user = ControllerClient::new(channel(IdentityKind::User, "admin"));
        let mut agents = ["host1", "host2"].map(|host| FleetClient::new(channel(IdentityKind::Host, host)));
        for (agent, (host, vm)) in agents.iter_mut().zip([("host1", "vm1"), ("host2", "vm2")]) {
            register(agent, host, "127.0.0.1:1").await;
            let mut request = create(vm);
            request.spec.as_mut().unwrap().host = host.into();
            user.create_vm(request).await.unwrap();
            let is_ready = |answer: v1::HeartbeatResponse| {
                answer.feature_level == FEATURE_LEVEL && !answer.grants.is_empty()
            };
            soon("the first grant", async {
                while !is_ready(beat(agent, host).await) {
                    sleep(LOOK_PAUSE).await;
                }
            })
            .await;
        }
        Self {
            _process: process,
            files,
            user,
            agents,
        }
    }

    /// Returns when the stop of `vm1` is committed. It is not applied while the file [`POINT`] exists.
    async fn commit_stop(&self) {
        let (folder, mut user) = (self.files.folder.path(), self.user.clone());
        std::fs::write(folder.join(POINT), "").unwrap();
        let stop = v1::StopVmRequest {
            request_id: "stop".into(),
            name: "vm1".into(),
        };
        tokio::spawn(async move { user.stop_vm(stop).await });
        let reached = folder.join(format!("{POINT}.reached"));
        until("the stop is committed", || reached.exists().then_some(())).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heartbeat_does_not_wait_for_commands_about_other_hosts() {
    let mut scene = Scene::start().await;
    scene.commit_stop().await;
    assert_eq!(granted(&beat(&mut scene.agents[1], "host2").await), [("vm2", 1)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn grant_reflects_a_stop_that_is_committed_but_not_applied() {
    let mut scene = Scene::start().await;
    scene.commit_stop().await;
    let request = v1::HeartbeatRequest {
        host: "host1".into(),
        ..Default::default()
    };
    let answer = scene.agents[0].heartbeat(request).await;
    assert!(
        answer.is_err(),
        "a run was granted after its stop was committed: {answer:?}"
    );
    assert_eq!(fault(answer).code, Code::NoLeader);

    std::fs::remove_file(scene.files.folder.path().join(POINT)).unwrap();
    assert_eq!(granted(&beat(&mut scene.agents[0], "host1").await), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn host_stays_up_during_a_registration_that_outlasts_its_lease() {
    let mut timing = usual();
    timing["settings"]["lease_ms"] = 2_000.into();
    // A pending registration counts as contact once per heartbeat interval. The rest of the timeout is room for stalls.
    timing["settings"]["heartbeat_ms"] = 50.into();
    let cluster = Cluster::start(1, &timing).await;
    let (node, mut agent) = (cluster.node(0), agent(&cluster, 0, "host1"));
    let is_formed = || (node.read(State::feature_level) == FEATURE_LEVEL).then_some(());
    until("the newest feature level", is_formed).await;
    let request = v1::RegisterHostRequest {
        spec: Some(host_spec("host1", "127.0.0.1:1")),
        ..Default::default()
    };
    agent.register_host(request.clone()).await.unwrap();

    // The agent has missed the response, and retries.
    let timeout = Duration::from_millis(node.read(State::host_timeout_ms));
    cluster.files.delay_syncs(0, timeout + Duration::from_millis(500));
    agent.register_host(request).await.unwrap();
    cluster.files.delay_syncs(0, Duration::ZERO);
    // This entry follows any `HostDown` that was proposed meanwhile.
    cluster.propose(crate::support::register("host2")).await;
    assert_eq!(
        node.read(|state| state.host("host1").unwrap().state()),
        HostState::Up
    );
}
