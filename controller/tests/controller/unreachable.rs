//! What clients see of an unreachable host.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{self, VmState};
use drover_proto::{ApiError, Code};

use crate::support::callers::{agent, create, desired, register, report, user};
use crate::support::{Cluster, patient};

#[tokio::test(flavor = "multi_thread")]
async fn the_vms_of_an_unreachable_host_name_it_and_the_remedy() {
    let cluster = Cluster::start(1, &patient()).await;
    let leader = cluster.leader().await;
    let (mut client, mut host1) = (user(&cluster, leader), agent(&cluster, leader, "host1"));
    register(&mut host1, "host1", "127.0.0.1:1").await;
    crate::support::callers::beat(&mut host1, "host1").await;
    client.create_vm(create("vm1")).await.unwrap();
    desired(&mut host1, "host1", |desired| desired.vms.len() == 1).await;
    assert!(report(&mut host1, "host1", "vm1", 1, VmState::Running).await);
    let note = v1::NoteUnreachable {
        host: "host1".into(),
        reason: Some(ApiError::new(Code::HeardByWitnesses, "for the test").into()),
    };
    let command = v1::Command {
        kind: Some(Kind::NoteUnreachable(note)),
        ..Default::default()
    };
    cluster.propose(command).await;
    let listed = client.list_vms(v1::ListVmsRequest::default()).await.unwrap();
    let vm = listed.into_inner().vms.remove(0);
    assert_eq!(vm.state(), VmState::Running);
    assert!(vm.reason.unwrap().message.contains("ctl host fence host1"));
}
