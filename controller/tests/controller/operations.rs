//! Tests operations that a client drives, through followers and across a change of the leader.

use std::time::Duration;

use drover_proto::v1::{self, OperationState, StepState};
use drover_proto::{Code, OPERATION_KEY};
use drover_state::State;
use drover_state::levels::OPERATIONS;
use tokio::time::sleep;
use tokio_stream::iter;
use tonic::Request;

use crate::api::serve_console;
use crate::images::pieces;
use crate::support::callers::{agent, create, fault, register, user};
use crate::support::{Cluster, patient, soon, until};

fn part_of<T>(id: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(OPERATION_KEY, id.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn new_leader_rolls_back_an_operation_after_its_idle_timeout() {
    let mut cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let addr = serve_console(&cluster, "host1").await;
    register(&mut agent(&cluster, leader, "host1"), "host1", &addr).await;
    let level = || cluster.node(follower).read(State::feature_level);
    until("operations are enabled", || (level() >= OPERATIONS).then_some(())).await;

    let mut client = user(&cluster, follower);
    let begin = v1::BeginOperationRequest {
        kind: "validation".into(),
        idle_timeout_ms: 5_000,
        ..Default::default()
    };
    let id = client.begin_operation(begin).await.unwrap().into_inner().id;
    let stopped = |name: &str| v1::CreateVmRequest {
        start: false,
        ..create(name)
    };
    let (mut renewer, renewal) = (client.clone(), v1::RenewOperationRequest { id: id.clone() });
    let renewals = tokio::spawn(async move {
        while renewer.renew_operation(renewal.clone()).await.is_ok() {
            sleep(Duration::from_millis(500)).await;
        }
    });
    client
        .import_image(part_of(&id, iter(pieces("a.raw", true))))
        .await
        .unwrap();
    client.create_vm(part_of(&id, stopped("vm1"))).await.unwrap();
    client.create_vm(stopped("other")).await.unwrap();
    renewals.abort();
    cluster.stop(leader).await;

    let ended = soon("the operation ends", async {
        let mut watch = v1::WatchOperationRequest {
            id: id.clone(),
            seen: 0,
            wait_ms: 10_000,
        };
        loop {
            // Retry on errors, because the call may time out during an election.
            let Ok(response) = client.watch_operation(watch.clone()).await else {
                continue;
            };
            let v1::WatchOperationResponse { operation, seen } = response.into_inner();
            let operation = operation.unwrap();
            if !matches!(
                operation.state(),
                OperationState::Running | OperationState::Undoing
            ) {
                return operation;
            }
            watch.seen = seen;
        }
    })
    .await;
    assert_eq!(ended.state(), OperationState::Failed);
    assert_eq!(
        ended.reason.as_ref().unwrap().code,
        Code::DeadlineExceeded.as_str()
    );
    let steps = ended.steps.iter().map(|step| (step.title.as_str(), step.state()));
    assert_eq!(
        steps.collect::<Vec<_>>(),
        [
            ("import image a.raw", StepState::Undone),
            ("create VM vm1", StepState::Undone)
        ]
    );
    let vms = client
        .list_vms(v1::ListVmsRequest::default())
        .await
        .unwrap()
        .into_inner()
        .vms;
    let names: Vec<String> = vms.into_iter().map(|vm| vm.spec.unwrap().name).collect();
    assert_eq!(names, ["other"]);
    let late = client.create_vm(part_of(&id, stopped("vm2"))).await;
    assert_eq!(fault(late).code, Code::OperationEnded);
}
