//! Agents and controllers that are older than the previous release are reported, and their guests keep running.

use drover_proto::{Code, v1};

use crate::problems::listing;
use crate::support::callers::{agent, beat, create, desired, fault, granted, host_spec, register, user};
use crate::support::{Cluster, patient};

fn registration(host: &str, version: &str) -> v1::RegisterHostRequest {
    let spec = v1::HostSpec {
        version: version.into(),
        ..host_spec(host, "127.0.0.1:1")
    };
    v1::RegisterHostRequest {
        spec: Some(spec),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_agent_of_a_known_host_is_reported_and_keeps_its_leases() {
    let cluster = Cluster::start(1, &patient()).await;
    let mut host1 = agent(&cluster, cluster.leader().await, "host1");
    register(&mut host1, "host1", "127.0.0.1:1").await;
    user(&cluster, 0).create_vm(create("vm1")).await.unwrap();
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;

    host1.register_host(registration("host1", "0.2.0")).await.unwrap();
    let list = listing(&cluster, 0, false, "release_too_old").await;
    let mut problems = list.problems.iter();
    let problem = problems.find(|found| found.kind == "release_too_old").unwrap();
    assert_eq!(problem.subject, "host/host1");
    assert!(problem.detail.contains("upgrade it to 0.3.0"), "{problem:?}");
    assert_eq!(granted(&beat(&mut host1, "host1").await), [("vm1", 1)]);
    assert_eq!(desired(&mut host1, "host1", |_| true).await.vms[0].epoch, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_host_joins_only_with_the_previous_release_or_a_later_one() {
    let cluster = Cluster::start(1, &patient()).await;
    let mut host1 = agent(&cluster, cluster.leader().await, "host1");
    let refused = fault(host1.register_host(registration("host1", "0.2.0")).await);
    assert_eq!(refused.code, Code::ProtocolVersion);
    assert!(refused.message.contains("upgrade it to 0.3.0"), "{refused}");
    assert_eq!(cluster.node(0).read(drover_state::State::host_count), 0);
    host1.register_host(registration("host1", "0.3.0")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_installed_vmm_is_reported() {
    let cluster = Cluster::start(1, &patient()).await;
    let mut host1 = agent(&cluster, cluster.leader().await, "host1");
    let mut request = registration("host1", "0.3.0");
    request.spec.as_mut().unwrap().vmm = Some(v1::VmmBuild {
        version: "0.2.0".into(),
        build: "0aff".into(),
    });
    host1.register_host(request).await.unwrap();
    let list = listing(&cluster, 0, false, "release_too_old").await;
    let is_named = |found: &v1::Problem| found.detail.contains("the installed VMM on host1");
    assert!(list.problems.iter().any(is_named), "{list:?}");
}

#[cfg(feature = "chaos")]
#[tokio::test(flavor = "multi_thread")]
async fn an_old_controller_is_reported_and_keeps_getting_entries() {
    use crate::support::{Files, LOOK_PAUSE, soon};

    let (files, listeners) = Files::new(3, &patient()).await;
    drop(listeners);
    // The old controller is too slow to win an election.
    let mut timing = patient();
    timing["raft"]["election_min_ms"] = 5_000.into();
    timing["raft"]["election_max_ms"] = 6_000.into();
    files.write_config(2, &timing);
    let start = |at: usize, level: u32| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_drover-controller"));
        command.arg("--config").arg(files.config_file(at));
        command.env("DROVER_LIMIT_FEATURE_LEVEL", level.to_string());
        crate::agreement::Process(command.spawn().unwrap())
    };
    let newest = drover_state::levels::FEATURE_LEVEL;
    let _processes = [start(0, newest), start(1, newest), start(2, 3)];
    let cluster = Cluster::outside(files);
    let mut admin = user(&cluster, 0);
    soon("a leader", async {
        while admin.get_cluster(v1::GetClusterRequest::default()).await.is_err() {
            tokio::time::sleep(LOOK_PAUSE).await;
        }
    })
    .await;
    let list = listing(&cluster, 0, false, "release_too_old").await;
    let too_old = list
        .problems
        .iter()
        .filter(|found| found.kind == "release_too_old");
    let subjects: Vec<&str> = too_old.map(|found| found.subject.as_str()).collect();
    assert_eq!(subjects, ["controller/c3"]);
    register(&mut agent(&cluster, 0, "host1"), "host1", "127.0.0.1:1").await;
    let request = v1::GetHostRequest {
        name: "host1".into(),
        allow_stale: true,
    };
    let mut old = user(&cluster, 2);
    soon("the old controller has the host", async {
        while old.get_host(request.clone()).await.is_err() {
            tokio::time::sleep(LOOK_PAUSE).await;
        }
    })
    .await;
}
