//! Observability: watching a migration through any controller and across a leader change, and metrics with their access
//! control. The tests simulate the agents; everything else is real.

use std::time::Duration;

use crate::support::callers::{
    agent, beat, channel, create, credentials, desired, fault, register, report, user,
};
use crate::support::http::Http;
use crate::support::{Cluster, patient, soon};
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use drover_pki::{IdentityKind, controller_dns};
use drover_proto::Code;
use drover_proto::v1::{self, MigrationPhase, VmState};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::codegen::Service;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};

/// Long-poll timeout, in ms. Longer than any awaited change takes.
const WAIT_MS: u32 = 30_000;

pub async fn scrape(channel: Channel) -> Result<(StatusCode, String), tonic::transport::Error> {
    scrape_path(channel, "/metrics").await
}

pub async fn scrape_path(
    mut channel: Channel,
    path: &str,
) -> Result<(StatusCode, String), tonic::transport::Error> {
    let request = Request::get(path).body(tonic::body::Body::empty()).unwrap();
    std::future::poll_fn(|context| channel.poll_ready(context)).await?;
    let response = channel.call(request).await?;
    let status = response.status();
    let body = to_bytes(Body::new(response.into_body()), 1 << 20).await.unwrap();
    Ok((status, String::from_utf8(body.to_vec()).unwrap()))
}

pub async fn metrics(cluster: &Cluster, at: usize) -> String {
    let monitor = credentials(cluster, IdentityKind::Monitor, "prometheus");
    let (status, text) = scrape(channel(cluster, at, &monitor)).await.unwrap();
    assert_eq!(status, StatusCode::OK, "{text}");
    assert!(text.ends_with("# EOF\n"), "{text}");
    text
}

fn has(text: &str, line: &str) -> bool {
    text.lines().any(|found| found == line)
}

fn look(seen: u64) -> v1::WatchMigrationRequest {
    v1::WatchMigrationRequest {
        id: "m1".into(),
        seen,
        wait_ms: WAIT_MS,
    }
}

/// vm1 runs on host1 and is copied to host2; both hosts' leases are renewed for as long as the test lasts.
async fn migration_in_pre_copy(cluster: &Cluster, at: usize) {
    for host in ["host1", "host2"] {
        let mut host_agent = agent(cluster, at, host);
        register(&mut host_agent, host, "127.0.0.1:1").await;
        tokio::spawn(async move {
            loop {
                let request = v1::HeartbeatRequest {
                    host: host.into(),
                    boot_id: "boot-1".into(),
                    ..Default::default()
                };
                // Ignore errors during an election; the next heartbeat follows soon.
                let _ = host_agent.heartbeat(request).await;
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        });
    }
    let (mut host1, mut host2) = (agent(cluster, at, "host1"), agent(cluster, at, "host2"));
    let mut client = user(cluster, at);
    let mut vm = create("vm1");
    vm.spec.as_mut().unwrap().host = "host1".into();
    client.create_vm(vm).await.unwrap();
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    beat(&mut host1, "host1").await;
    assert!(report(&mut host1, "host1", "vm1", 1, VmState::Running).await);
    let request = v1::MigrateVmRequest {
        vm: "vm1".into(),
        to: "host2".into(),
        ..Default::default()
    };
    client.migrate_vm(request).await.unwrap();
    desired(&mut host2, "host2", |desired| !desired.vms.is_empty()).await;
    let listening = v1::ReportMigrationRequest {
        host: "host2".into(),
        migration: "m1".into(),
        target_addr: "127.0.0.1:9000".into(),
        ..Default::default()
    };
    let phase = host2
        .report_migration(listening)
        .await
        .unwrap()
        .into_inner()
        .phase();
    assert_eq!(phase, MigrationPhase::PreCopy);
}

fn progress() -> v1::ReportMigrationRequest {
    let stream = |number, stalled_ms| v1::StreamProgress {
        number,
        bytes: 1_000,
        bytes_per_s: 500,
        pages_queued: 256,
        stalled_ms,
    };
    let mut progress = v1::Progress {
        round: 3,
        bytes_sent: 2_000,
        bytes_remaining: 77,
        throttle_percent: 20,
        streams: 2,
        by_stream: vec![stream(0, 0), stream(1, 2_500)],
        ..Default::default()
    };
    progress.set_phase(MigrationPhase::PreCopy);
    v1::ReportMigrationRequest {
        host: "host1".into(),
        migration: "m1".into(),
        progress: Some(progress),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_exports_host_metrics_and_counts_a_frozen_vm_as_paused() {
    let cluster = Cluster::start(1, &patient()).await;
    let leader = cluster.leader().await;
    let mut host1 = agent(&cluster, leader, "host1");
    register(&mut host1, "host1", "127.0.0.1:1").await;
    user(&cluster, leader).create_vm(create("vm1")).await.unwrap();
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    beat(&mut host1, "host1").await;
    for state in [VmState::Running, VmState::Paused] {
        assert!(report(&mut host1, "host1", "vm1", 1, state).await);
    }
    let text = metrics(&cluster, leader).await;
    for line in [
        r#"drover_vms{state="paused"} 1.0"#,
        r#"drover_host_info{host="host1",state="up",version="",vmm_version=""} 1.0"#,
        r#"drover_host_vms{host="host1"} 1.0"#,
        r#"drover_host_vcpus{host="host1"} 2.0"#,
        r#"drover_host_used_vcpus{host="host1"} 1.0"#,
        r#"drover_host_memory_bytes{host="host1"} 1073741824.0"#,
        r#"drover_host_used_memory_bytes{host="host1"} 67108864.0"#,
    ] {
        assert!(has(&text, line), "{line} in {text}");
    }
    assert!(!text.contains(r#"drover_vms{state="running"}"#), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_watch_and_metrics_survive_a_leader_change() {
    let mut cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let far = (leader + 1) % 3;
    migration_in_pre_copy(&cluster, far).await;

    let mut watcher = user(&cluster, far);
    let first = watcher.watch_migration(look(0)).await.unwrap().into_inner();
    assert_eq!(first.migration.unwrap().phase(), MigrationPhase::PreCopy);
    let at_the_leader = user(&cluster, leader).watch_migration(look(0)).await.unwrap();
    assert_eq!(
        at_the_leader.into_inner().seen,
        first.seen,
        "the same sight, the same name"
    );
    let held = tokio::spawn({
        let mut watcher = watcher.clone();
        async move { watcher.watch_migration(look(first.seen)).await }
    });
    agent(&cluster, far, "host1")
        .report_migration(progress())
        .await
        .unwrap();
    let second = soon("the news", held).await.unwrap().unwrap().into_inner();
    let told = second.migration.unwrap().progress.unwrap();
    assert_eq!(
        (told.round, told.by_stream.len(), told.by_stream[1].stalled_ms),
        (3, 2, 2_500)
    );
    let nobodys = v1::WatchMigrationRequest {
        id: "m9".into(),
        ..look(0)
    };
    assert_eq!(
        fault(watcher.watch_migration(nobodys).await).code,
        Code::MigrationNotFound
    );

    let text = metrics(&cluster, leader).await;
    for line in [
        "drover_controller_leader 1.0",
        "drover_vms{state=\"running\"} 1.0",
        "drover_hosts{state=\"up\"} 2.0",
        "drover_migrations_under_way{phase=\"pre-copy\"} 1.0",
        "drover_migration_info{vm=\"vm1\",migration=\"m1\",source=\"host1\",target=\"host2\",phase=\"pre-copy\"} 1.0",
        "drover_migration_round{vm=\"vm1\",migration=\"m1\"} 3.0",
        "drover_migration_remaining_bytes{vm=\"vm1\",migration=\"m1\"} 77.0",
        "drover_migration_throttle_ratio{vm=\"vm1\",migration=\"m1\"} 0.2",
        "drover_migration_stream_sent_bytes{vm=\"vm1\",migration=\"m1\",stream=\"0\"} 1000.0",
        "drover_migration_stream_stalled_seconds{vm=\"vm1\",migration=\"m1\",stream=\"1\"} 2.5",
    ] {
        assert!(has(&text, line), "{line} in {text}");
    }
    assert!(
        !text.contains("drover_migration_eta_seconds{"),
        "nobody knows it yet"
    );
    let text = metrics(&cluster, far).await;
    assert!(
        has(&text, "drover_controller_leader 0.0") && !text.contains("vm1"),
        "{text}"
    );

    let held = tokio::spawn({
        let mut watcher = watcher.clone();
        async move { watcher.watch_migration(look(second.seen)).await }
    });
    cluster.stop(leader).await;
    let third = soon("the next leader's answer", held)
        .await
        .unwrap()
        .unwrap()
        .into_inner();
    let migration = third.migration.unwrap();
    assert_eq!(
        (migration.phase(), migration.progress),
        (MigrationPhase::PreCopy, None)
    );
    let next = cluster.leader().await;
    agent(&cluster, far, "host1")
        .report_migration(progress())
        .await
        .unwrap();
    assert!(
        metrics(&cluster, next)
            .await
            .contains("drover_migration_round{vm=\"vm1\"")
    );

    let cancel = v1::CancelMigrationRequest {
        id: "m1".into(),
        ..Default::default()
    };
    watcher.cancel_migration(cancel).await.unwrap();
    let last = watcher
        .watch_migration(look(third.seen))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(last.migration.unwrap().phase(), MigrationPhase::Aborted);
    let again = watcher
        .watch_migration(look(last.seen))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        again.seen, last.seen,
        "what has ended is told at once, also to who knows it"
    );
    let counted = "drover_migrations_finished_total{result=\"aborted\",code=\"cancelled\"} 1";
    let text = soon("the count", async {
        loop {
            let text = metrics(&cluster, next).await;
            if has(&text, counted) {
                return text;
            }
        }
    })
    .await;
    assert!(!text.contains("vm1"), "no series outlives its migration: {text}");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_need_an_authorized_certificate_and_monitors_get_only_metrics() {
    let mut cluster = Cluster::start(1, &patient()).await;
    cluster.leader().await;
    for role in [
        IdentityKind::Monitor,
        IdentityKind::User,
        IdentityKind::Controller,
    ] {
        let name = if role == IdentityKind::Controller {
            "c1"
        } else {
            "someone"
        };
        let (status, text) = scrape(channel(&cluster, 0, &credentials(&cluster, role, name)))
            .await
            .unwrap();
        assert_eq!(status, StatusCode::OK, "{role}: {text}");
    }
    let host = credentials(&cluster, IdentityKind::Host, "host1");
    let (status, text) = scrape(channel(&cluster, 0, &host)).await.unwrap();
    assert_eq!(status, StatusCode::FORBIDDEN);
    assert!(
        text.contains("drover://test/host/host1") && !text.contains("drover_"),
        "{text}"
    );

    let addr = cluster.files.addrs[0];
    let ca = std::fs::read(cluster.files.home(0).join("ca.pem")).unwrap();
    let nobody = ClientTlsConfig::new()
        .domain_name(controller_dns(None))
        .ca_certificate(Certificate::from_pem(ca));
    let endpoint = Endpoint::from_shared(format!("https://{addr}")).unwrap();
    let unnamed = endpoint.tls_config(nobody).unwrap().connect_lazy();
    let refused = scrape(unnamed).await;
    assert!(refused.is_err(), "{refused:?}");

    let mut plain = tokio::net::TcpStream::connect(addr).await.unwrap();
    plain
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: c1\r\n\r\n")
        .await
        .unwrap();
    let mut answer = Vec::new();
    // A connection reset also counts as closed.
    let _ = soon("the end of the connection", plain.read_to_end(&mut answer)).await;
    assert!(
        !String::from_utf8_lossy(&answer).contains("drover_"),
        "{answer:?}"
    );

    let monitor = channel(
        &cluster,
        0,
        &credentials(&cluster, IdentityKind::Monitor, "prometheus"),
    );
    let mut client = v1::controller_client::ControllerClient::new(monitor.clone());
    let read = v1::GetClusterRequest {
        allow_stale: true,
        ..Default::default()
    };
    assert_eq!(fault(client.get_cluster(read).await).code, Code::Denied);
    let mut fleet = v1::fleet_client::FleetClient::new(monitor);
    let beat = v1::HeartbeatRequest {
        host: "host1".into(),
        boot_id: "boot-1".into(),
        ..Default::default()
    };
    assert_eq!(fault(fleet.heartbeat(beat).await).code, Code::Denied);
    cluster.stop_all().await;
}

/// Reports loads, pools and migration progress, and calls the REST API, because metrics without a value are omitted.
async fn report_every_figure(cluster: &Cluster) {
    let load = Some(v1::Load {
        cpus: 1,
        per_second: Some(v1::Traffic::default()),
        io_per_hour: Some([1; 4].into()),
        ..Default::default()
    });
    let runs = vec![v1::RunLoad {
        vm: "vm1".into(),
        epoch: 1,
        load,
        firewall: None,
    }];
    let pool = v1::PoolStatus {
        name: "default".into(),
        size_bytes: 2,
        free_bytes: 1,
        ..Default::default()
    };
    register(&mut agent(cluster, 0, "host3"), "host3", "127.0.0.1:1").await;
    // Also report the pool from host3, because host1's background heartbeats list no pools.
    for host in ["host1", "host3"] {
        let request = v1::HeartbeatRequest {
            host: host.into(),
            pools: vec![pool.clone()],
            boot_id: "boot-1".into(),
            load: Some(v1::LoadReport {
                host: load,
                runs: runs.clone(),
                connections: Some(v1::ConnectionTable {
                    entries: 7,
                    entries_max: 64,
                }),
            }),
            ..Default::default()
        };
        agent(cluster, 0, host).heartbeat(request).await.unwrap();
    }
    let mut report = progress();
    let figures = report.progress.as_mut().unwrap();
    (figures.bandwidth_bytes_per_s, figures.eta_ms) = (1_000, 77);
    agent(cluster, 0, "host1").report_migration(report).await.unwrap();
    Http::anonymous(cluster, 0).get("/session").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_keeps_its_released_metrics() {
    let cluster = Cluster::start(1, &patient()).await;
    migration_in_pre_copy(&cluster, cluster.leader().await).await;
    report_every_figure(&cluster).await;
    let monitor = channel(
        &cluster,
        0,
        &credentials(&cluster, IdentityKind::Monitor, "prometheus"),
    );
    let families = async |path| -> Vec<String> {
        let (_, text) = scrape_path(monitor.clone(), path).await.unwrap();
        let lines = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        lines
            .map(|name_and_type| format!("{path} {name_and_type}"))
            .collect()
    };
    let mut items = [families("/metrics").await, families("/metrics/vms").await].concat();
    let (_, text) = scrape_path(monitor.clone(), "/metrics").await.unwrap();
    for series in [
        "connections{host=\"host3\"} 7",
        "connections_max{host=\"host3\"} 64",
    ] {
        assert!(
            text.contains(&format!("drover_host_tracked_{series}")),
            "{series}"
        );
    }

    let cancel = v1::CancelMigrationRequest {
        id: "m1".into(),
        ..Default::default()
    };
    user(&cluster, 0).cancel_migration(cancel).await.unwrap();
    // Background tasks of the leader provide these.
    for metric in ["drover_migrations_finished", "drover_problem"] {
        soon(metric, async {
            while !items.iter().any(|item| item.contains(metric)) {
                items.extend(families("/metrics").await);
            }
        })
        .await;
    }
    drover_interfaces::assert_nothing_removed("metrics", items);
}
