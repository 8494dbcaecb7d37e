//! Tests image imports from a web server that the tests run.

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Redirect};
use drover_proto::v1::Role;
use futures_util::StreamExt;
use futures_util::stream::repeat;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::time::sleep;

use super::guest::{ARRIVING, running_vm};
use crate::support::http::Http;
use crate::support::{Cluster, patient, until};

const ROUTE: &str = "/images/a.raw/from-url";
/// The digest of `abc`, from FIPS 180-2.
const SHA256: &str = "BA7816BF8F01CFEA414140DE5DAE2223B00361A396177A9CB410FF61F20015AD";

/// Returns a cluster that may download from a server's `/public`, the server's URL, and the paths requested so far.
async fn cluster_with_mirror() -> (Cluster, String, Arc<Mutex<Vec<String>>>) {
    let requested = Arc::<Mutex<Vec<String>>>::default();
    let paths = requested.clone();
    let router: Router = Router::new().fallback(move |uri: Uri| async move {
        paths.lock().unwrap().push(uri.path().to_owned());
        match uri.path() {
            "/public/abc" => "abc".into_response(),
            "/public/other" => "other".into_response(),
            "/public/moved" => Redirect::temporary("/private").into_response(),
            "/public/endless" => {
                let slowly = |data| async move {
                    sleep(Duration::from_millis(20)).await;
                    Ok::<_, Infallible>(data)
                };
                Body::from_stream(repeat(vec![7_u8; 100]).then(slowly)).into_response()
            }
            _ => StatusCode::NOT_FOUND.into_response(),
        }
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mirror = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, router).into_future());
    let mut config = patient();
    config["media"] = json!({"url_prefixes": [format!("{mirror}/public")]});
    (Cluster::start(1, &config).await, mirror, requested)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_is_verified_and_replaces_an_image_only_on_request() {
    let (cluster, mirror, _) = cluster_with_mirror().await;
    let (guest, program) = running_vm(&cluster, 0).await;
    let (abc, other) = (format!("{mirror}/public/abc"), format!("{mirror}/public/other"));
    let damaged = program.post(ROUTE, json!({"url": other, "sha256": SHA256})).await;
    assert_eq!(damaged.refusal(409).0, "digest_mismatch");
    assert!(!guest.images().contains_key("a.raw"));
    until("no partial file", || guest.images().is_empty().then_some(())).await;

    program
        .post(ROUTE, json!({"url": abc, "sha256": SHA256}))
        .await
        .done();
    program.post(ROUTE, json!({"url": other})).await.refusal(409);
    assert_eq!(guest.images()["a.raw"], b"abc");
    program
        .post(ROUTE, json!({"url": other, "replace": true}))
        .await
        .done();
    assert_eq!(guest.images()["a.raw"], b"other");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_operators_download_and_only_from_allowed_urls() {
    let (cluster, mirror, requested) = cluster_with_mirror().await;
    let vm_user = Http::with_role(&cluster, 0, Role::VmUser).await;
    let operator = Http::with_role(&cluster, 0, Role::Operator).await;
    let url = format!("{mirror}/public/abc");
    vm_user.post(ROUTE, json!({"url": url})).await.refusal(403);
    let refused = operator.post(ROUTE, json!({"url": url, "sha256": "abc"})).await;
    assert_eq!(refused.refusal(400).1, "sha256");
    for (path, status) in [
        ("/private", 400),
        ("/public/moved", 400),
        ("/public/missing", 409),
    ] {
        let refused = operator
            .post(ROUTE, json!({"url": format!("{mirror}{path}")}))
            .await;
        assert_eq!(refused.refusal(status).1, "url", "{path}");
    }
    assert_eq!(*requested.lock().unwrap(), ["/public/moved", "/public/missing"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_ends_when_its_caller_disconnects() {
    let (cluster, mirror, _) = cluster_with_mirror().await;
    let (guest, program) = running_vm(&cluster, 0).await;
    let source = json!({"url": format!("{mirror}/public/endless")});
    tokio::select! {
        reply = program.post(ROUTE, source) => panic!("{reply:?}"),
        () = until("data on the host", || guest.images().contains_key(ARRIVING).then_some(())) => {}
    }
    until("no image on the host", || guest.images().is_empty().then_some(())).await;
}
