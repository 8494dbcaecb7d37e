//! Tests uploads of images.

use drover_proto::v1::Role;
use serde_json::json;
use tokio::io::AsyncWriteExt;

use super::files::{begin_upload, status, status_without_body, upload};
use super::guest::{ARRIVING, running_vm};
use super::{host, keep_up};
use crate::api::serve_console;
use crate::support::callers::host_spec;
use crate::support::http::Http;
use crate::support::{Cluster, patient, until};

const MIB: usize = 1 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn an_image_arrives_unchanged_and_is_replaced_only_on_request() {
    let cluster = Cluster::start(3, &patient()).await;
    let near = (cluster.leader().await + 1) % 3;
    let (guest, program) = running_vm(&cluster, near).await;
    // Larger than the JSON body limit, and not a multiple of the message size.
    let content: Vec<u8> = (0..=250).cycle().take(MIB + 5).collect();
    let path = format!("/images/a.raw?blake3={}", blake3::hash(&content));
    let imported = upload(&program, &path, content.clone()).await.done();
    let hosts = json!([{"host": "host1", "unchanged": false, "reason": null}]);
    assert_eq!(imported, json!({"name": "a.raw", "hosts": hosts, "down": []}));
    assert_eq!(blake3::hash(&guest.images()["a.raw"]), blake3::hash(&content));

    let refused = upload(&program, "/images/a.raw", "other").await;
    assert_eq!(refused.refusal(409).0, "image_unusable");
    upload(&program, "/images/a.raw?replace=true", "other")
        .await
        .done();
    assert_eq!(guest.images()["a.raw"], b"other");
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_response_reports_failures_per_host() {
    let cluster = Cluster::start(1, &patient()).await;
    let (_guest, program) = running_vm(&cluster, 0).await;
    let without_space = serve_console(&cluster, "host2").await;
    host(&cluster, 0, "host2", &without_space).await;
    let imported = upload(&program, "/images/full", "content").await.done();
    assert!(imported["hosts"][0]["reason"].is_null(), "{imported}");
    assert_eq!(imported["hosts"][1]["reason"]["code"], "internal");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_is_passed_on_as_it_arrives_and_discarded_if_interrupted() {
    let cluster = Cluster::start(1, &patient()).await;
    let (guest, program) = running_vm(&cluster, 0).await;
    let mut stream = begin_upload(&program, "/images/a.raw", 1024 * MIB).await;
    assert_eq!(status(&mut stream).await, 100);
    stream.write_all(&vec![7; MIB]).await.unwrap();
    stream.flush().await.unwrap();
    let arrived = || guest.images().get(ARRIVING).map(Vec::len);
    until("the first MiB on the host", || {
        arrived().filter(|bytes| *bytes == MIB)
    })
    .await;
    drop(stream);
    until("no image on the host", || guest.images().is_empty().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_with_another_digest_is_discarded() {
    let cluster = Cluster::start(1, &patient()).await;
    let (guest, program) = running_vm(&cluster, 0).await;
    let path = format!("/images/a.raw?blake3={}", blake3::hash(b"content"));
    let refused = upload(&program, &path, "damaged").await;
    assert_eq!(
        refused.refusal(409),
        ("digest_mismatch".to_owned(), "blake3".to_owned())
    );
    assert!(!guest.images().contains_key("a.raw"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_upload_is_refused_before_its_body_is_read() {
    let cluster = Cluster::start(1, &patient()).await;
    let (guest, operator) = running_vm(&cluster, 0).await;
    let anonymous = Http::anonymous(&cluster, 0);
    let vm_user = Http::with_role(&cluster, 0, Role::VmUser).await;
    let form = operator.and("content-type", "multipart/form-data; boundary=x");
    for (program, path, size_bytes, expected) in [
        (&anonymous, "/images/a.raw", MIB, 401),
        (&vm_user, "/images/a.raw", MIB, 403),
        (&form, "/images/a.raw", MIB, 415),
        (&operator, "/images/a.raw", 0, 400),
        (&operator, "/images/a.raw?blake3=abc", MIB, 400),
        (&operator, "/images/.hidden", MIB, 400),
        (&operator, "/images/a%2Fb", MIB, 400),
        // Replacing `probe` is a conflict, because the VM boots from that image.
        (&operator, "/images/probe?replace=true", MIB, 409),
    ] {
        let status = status_without_body(program, path, size_bytes).await;
        assert_eq!(status, expected, "{path}");
    }
    let without_length = operator.and("transfer-encoding", "chunked");
    let refused = upload(&without_length, "/images/a.raw", "content").await;
    assert_eq!(refused.refusal(411).0, "length_required");
    assert!(guest.images().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_is_rejected_if_any_host_has_a_conflicting_image() {
    let cluster = Cluster::start(1, &patient()).await;
    let (guest, program) = running_vm(&cluster, 0).await;
    let mut spec = host_spec("host2", &serve_console(&cluster, "host2").await);
    spec.images[0].name = "a.raw".into();
    spec.images[0].blake3 = blake3::hash(b"old").to_string();
    keep_up(&cluster, 0, "host2", spec).await;
    let refused = upload(&program, "/images/a.raw", "new").await;
    assert_eq!(refused.refusal(409).1, "replace");
    assert!(!guest.images().contains_key("a.raw"));
}
