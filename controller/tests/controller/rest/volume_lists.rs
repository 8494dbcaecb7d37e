//! Tests pages and filters of the list of volumes.

use drover_proto::v1::{ListVolumesRequest, Role};
use serde_json::json;

use super::host;
use crate::api::serve_console;
use crate::support::callers::user;
use crate::support::http::Http;
use crate::support::{Cluster, patient};

#[tokio::test(flavor = "multi_thread")]
async fn volumes_are_searched_and_paged() {
    let cluster = Cluster::start(1, &patient()).await;
    let admin = Http::with_role(&cluster, 0, Role::Admin).await;
    host(&cluster, 0, "host1", &serve_console(&cluster, "host1").await).await;
    for (name, pool) in [
        ("v1", "default"),
        ("v2", "fast"),
        ("v3", "default"),
        ("w", "fast"),
    ] {
        let volume = json!({"name": name, "pool": pool, "size_bytes": 1 << 20});
        admin.post("/volumes", volume).await.done();
    }
    let vm = json!({"name": "shop", "kernel": "probe", "disks": [{"volume": "v3"}]});
    admin.post("/vms", vm).await.done();

    for (filter, expected) in [
        ("search=v", json!(["v1", "v2", "v3"])),
        ("search=Fas", json!(["v2", "w"])),
        ("search=hop", json!(["v3"])),
        ("search=v&pool=default", json!(["v1", "v3"])),
    ] {
        let path = format!("/volumes?limit=1&{filter}");
        let mut page = admin.get(&path).await.done();
        let mut names = vec![page["items"][0]["name"].clone()];
        while let Some(token) = page["next_page"].as_str() {
            page = admin.get(&format!("{path}&page_token={token}")).await.done();
            names.push(page["items"][0]["name"].clone());
        }
        assert_eq!(json!(names), expected, "{filter}");
    }

    let request = ListVolumesRequest {
        after: "v1".into(),
        limit: 2,
        ..ListVolumesRequest::default()
    };
    let listed = user(&cluster, 0)
        .list_volumes(request)
        .await
        .unwrap()
        .into_inner();
    let names: Vec<_> = listed.volumes.into_iter().map(|volume| volume.name).collect();
    assert_eq!(names, ["v2", "v3"]);
}
