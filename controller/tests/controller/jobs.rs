//! Tests host jobs.

use drover_proto::Code;
use drover_proto::v1::{self, JobUpdate};
use tonic::transport::Channel;

use crate::support::callers::{agent, fault, host_spec, user};
use crate::support::{Cluster, patient};

type Agent = v1::fleet_client::FleetClient<Channel>;

/// A cluster in which host1 must import an image into the volume `root`.
async fn importing() -> (Cluster, Agent) {
    let cluster = Cluster::start(1, &patient()).await;
    let mut host1 = agent(&cluster, cluster.leader().await, "host1");
    let image = v1::Image {
        name: "base".into(),
        kind: "disk".into(),
        blake3: "aa".into(),
        disk_bytes: 1 << 20,
        ..Default::default()
    };
    let spec = v1::HostSpec {
        pools: vec!["default".into()],
        images: vec![image],
        snapshots: true,
        ..host_spec("host1", "127.0.0.1:1")
    };
    let request = v1::RegisterHostRequest {
        spec: Some(spec),
        ..Default::default()
    };
    host1.register_host(request).await.unwrap();
    let request = v1::CreateVolumeRequest {
        request_id: "create".into(),
        volume: Some(v1::Volume {
            name: "root".into(),
            image: "base".into(),
            ..Default::default()
        }),
    };
    user(&cluster, 0).create_volume(request).await.unwrap();
    (cluster, host1)
}

async fn with_jobs(host1: &mut Agent) -> v1::HostDesired {
    let request = v1::WatchDesiredRequest {
        host: "host1".into(),
        ..Default::default()
    };
    host1.watch_desired(request).await.unwrap().into_inner()
}

async fn root(cluster: &Cluster) -> v1::Volume {
    let list = user(cluster, 0)
        .list_volumes(v1::ListVolumesRequest::default())
        .await;
    list.unwrap().into_inner().volumes.remove(0)
}

async fn is_current(agent: &mut Agent, report: v1::ReportJobRequest) -> bool {
    agent.report_job(report).await.unwrap().into_inner().current
}

fn report(host: &str, job: &v1::Job, update: JobUpdate) -> v1::ReportJobRequest {
    v1::ReportJobRequest {
        host: host.into(),
        id: job.id.clone(),
        update: update.into(),
        ..Default::default()
    }
}

fn hostile_reason() -> Option<v1::Reason> {
    Some(v1::Reason {
        code: Code::ImageUnusable.as_str().into(),
        message: "bad\u{1b}[2J".into(),
        ..Default::default()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_host_that_has_a_job_can_report_it() {
    let (cluster, mut host1) = importing().await;
    let import = with_jobs(&mut host1).await.jobs.remove(0);
    let mut host2 = agent(&cluster, 0, "host2");
    let as_host1 = host2.report_job(report("host1", &import, JobUpdate::Done)).await;
    assert_eq!(fault(as_host1).code, Code::Denied);
    assert!(!is_current(&mut host2, report("host2", &import, JobUpdate::Done)).await);

    let progress = Some(v1::SnapshotProgress {
        bytes_done: 1,
        bytes_total: 2,
    });
    let update = v1::ReportJobRequest {
        progress,
        ..report("host1", &import, JobUpdate::Progress)
    };
    assert!(is_current(&mut host1, update).await);
    let volume = root(&cluster).await;
    assert_eq!((volume.importing, volume.progress), (true, progress));

    assert!(is_current(&mut host1, report("host1", &import, JobUpdate::Done)).await);
    assert!(!root(&cluster).await.importing);
    assert!(!is_current(&mut host1, report("host1", &import, JobUpdate::Done)).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_report_is_accepted_for_import_jobs_but_not_removal_jobs() {
    let (cluster, mut host1) = importing().await;
    let import = with_jobs(&mut host1).await.jobs.remove(0);
    let failed = v1::ReportJobRequest {
        reason: hostile_reason(),
        ..report("host1", &import, JobUpdate::Failed)
    };
    assert!(is_current(&mut host1, failed).await);
    assert_eq!(root(&cluster).await.reason.unwrap().message, "bad\u{fffd}[2J");

    let request = v1::DeleteVolumeRequest {
        request_id: "delete".into(),
        name: "root".into(),
        remove_content: true,
        purge: true,
    };
    user(&cluster, 0).delete_volume(request).await.unwrap();
    let removal = with_jobs(&mut host1).await.jobs.remove(0);
    let refused = host1
        .report_job(report("host1", &removal, JobUpdate::Failed))
        .await;
    assert_eq!(fault(refused).code, Code::InvalidArgument);
    assert!(is_current(&mut host1, report("host1", &removal, JobUpdate::Done)).await);
    assert!(with_jobs(&mut host1).await.jobs.is_empty());
}
