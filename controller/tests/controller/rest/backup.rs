//! Tests that a backup is downloaded from one cluster, and restored in a new one.

use drover_proto::backup_file::{self, CHUNK_BYTES};
use drover_proto::v1::Role;
use drover_proto::{BACKUP_BYTES_MAX, BACKUP_MESSAGE_BYTES_MAX};
use drover_state::State;
use drover_state::levels::FEATURE_LEVEL;
use serde_json::{Value, json};

use super::files::{begin_upload, download, status, status_without_body, upload};
use super::host;
use crate::support::callers::{create, user};
use crate::support::http::{Http, token_of};
use crate::support::{CLUSTER, Cluster, patient, soon, until};

const RESTORE: &str = "/cluster/restore";

/// A new cluster at the highest feature level, and the token of its administrator.
async fn new_cluster() -> (Cluster, String) {
    let cluster = Cluster::start(1, &patient()).await;
    let level = || cluster.node(0).read(State::feature_level);
    until("the feature level", || (level() == FEATURE_LEVEL).then_some(())).await;
    let token = token_of(&cluster, 0, Role::Admin).await;
    (cluster, token)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_several_chunks_is_restored_once_in_a_new_cluster() {
    // Enough VMs with long command lines to exceed both one chunk and the JSON body limit.
    const VMS: usize = 140;
    let (old, old_token) = new_cluster().await;
    host(&old, 0, "host1", "127.0.0.1:1").await;
    let mut client = user(&old, 0);
    for number in 0..VMS {
        let mut request = create(&format!("vm{number}"));
        request.start = false;
        request.spec.as_mut().unwrap().cmdline = "x".repeat(2_000);
        client.create_vm(request).await.unwrap();
    }
    let admin = Http::with_token(&old, 0, &old_token).await;
    let (headers, file) = download(&admin, "/cluster/backup").await;
    assert_eq!(headers["content-type"], "application/octet-stream");
    assert_eq!(headers["cache-control"], "no-store");
    let backup = backup_file::decode(&file).unwrap();
    assert_eq!(backup.cluster_id, CLUSTER);
    assert!(backup.state.len() > CHUNK_BYTES);

    let (new, new_token) = new_cluster().await;
    let first = Http::with_token(&new, 0, &new_token).await;
    let restored = upload(&first.and("idempotency-key", "k1"), RESTORE, file.clone()).await;
    assert_eq!(restored.done()["awaited_hosts"], json!(["host1"]));
    assert_eq!(first.get("/session").await.refusal(401).0, "unauthenticated");

    let admin = Http::with_token(&new, 0, &old_token).await;
    let vms = admin.get("/vms?limit=1000").await.done();
    assert_eq!(vms["items"].as_array().unwrap().len(), VMS);
    upload(&admin.and("idempotency-key", "k1"), RESTORE, file.clone())
        .await
        .done();
    assert_eq!(
        upload(&admin, RESTORE, file).await.refusal(409).0,
        "cluster_in_use"
    );
    // The recovery cannot end yet, because host1 has not reported its VMs.
    let ended = admin.post("/cluster/end-recovery", Value::Null).await;
    assert_eq!(ended.refusal(409).0, "recovering");
    assert_eq!(
        admin.get("/cluster").await.done()["awaited_confirmation"]["code"],
        "recovering"
    );
    let confirmation = json!({"machines_off": true});
    let ended = admin.post("/cluster/end-recovery", confirmation).await.done();
    assert_eq!(ended["awaited_confirmation"], Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_backup_needs_no_leader() {
    let mut cluster = Cluster::start(3, &patient()).await;
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    cluster.stop(1).await;
    cluster.stop(2).await;
    let (_, file) = download(&admin, "/cluster/backup?stale=true").await;
    assert_eq!(backup_file::decode(&file).unwrap().cluster_id, CLUSTER);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_backup_is_refused() {
    let (cluster, token) = new_cluster().await;
    let admin = Http::with_token(&cluster, 0, &token).await;
    let (_, file) = download(&admin, "/cluster/backup").await;
    let mut changed = file.to_vec();
    changed[file.len() / 2] ^= 1;
    for damaged in [changed, file[..file.len() - 1].to_vec(), b"{}".to_vec()] {
        let refused = upload(&admin, RESTORE, damaged).await.refusal(400);
        assert_eq!(refused, ("invalid_argument".to_owned(), "body".to_owned()));
    }
    assert_eq!(admin.get("/cluster").await.done()["awaited_hosts"], Value::Null);
}

#[tokio::test(flavor = "multi_thread")]
async fn role_and_size_are_checked_before_a_backup_is_read() {
    let (cluster, token) = new_cluster().await;
    let admin = Http::with_token(&cluster, 0, &token).await;
    let operator = Http::with_role(&cluster, 0, Role::Operator).await;
    let anonymous = Http::anonymous(&cluster, 0);
    for (program, size_bytes, expected) in [
        (&anonymous, BACKUP_BYTES_MAX, 401),
        (&operator, BACKUP_BYTES_MAX, 403),
        (&admin, BACKUP_MESSAGE_BYTES_MAX + 1, 413),
    ] {
        assert_eq!(status_without_body(program, RESTORE, size_bytes).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_restore_is_refused_until_the_first_has_ended() {
    let (cluster, token) = new_cluster().await;
    let admin = Http::with_token(&cluster, 0, &token).await;
    let mut first = begin_upload(&admin, RESTORE, 1_000).await;
    assert_eq!(status(&mut first).await, 100);
    assert_eq!(status_without_body(&admin, RESTORE, 1_000).await, 429);
    drop(first);
    soon("the end of the first restore", async {
        while status_without_body(&admin, RESTORE, 1_000).await != 100 {
            tokio::task::yield_now().await;
        }
    })
    .await;
}
