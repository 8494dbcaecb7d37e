//! Tests that one caller's request backlog blocks neither other callers nor that caller's own stop requests.

use drover_pki::IdentityKind;
use drover_proto::{Code, rpc};
use futures_util::{StreamExt, stream};

use super::call;
use crate::support::callers::{channel, credentials};
use crate::support::{Cluster, patient, soon};

/// More changes than a controller accepts from all callers together.
const BACKLOG: usize = 600;

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_with_too_many_changes_blocks_neither_other_callers_nor_stops() {
    // Without a majority, each accepted change holds its slot for seconds, and then fails with `no_leader`.
    let mut cluster = Cluster::start(3, &patient()).await;
    cluster.leader().await;
    cluster.stop(1).await;
    cluster.stop(2).await;
    let [ada, bob] =
        ["ada", "bob"].map(|name| channel(&cluster, 0, &credentials(&cluster, IdentityKind::User, name)));
    let change = |caller| call::<rpc::ChangeVm>(caller, None, message!(ChangeVmRequest { vm: "web" }));
    let stop = |caller| call::<rpc::StopVm>(caller, None, message!(StopVmRequest { name: "web" }));

    let mut backlog = stream::repeat_with(|| change(&ada)).buffer_unordered(BACKLOG);
    soon("a refusal", async {
        while backlog.next().await.unwrap().unwrap_err().code != Code::Overloaded {}
    })
    .await;
    let answers: [_; 3] = tokio::join!(change(&bob), stop(&bob), stop(&ada)).into();
    assert_eq!(
        answers.map(|answer| answer.unwrap_err().code),
        [Code::NoLeader; 3]
    );
}
