//! Images go to the agents of all hosts that are up, through any controller. Uses the fake agents from `api`.

use std::time::Duration;

use drover_proto::{Code, v1};
use tokio_stream::iter;

use crate::api::serve_console;
use crate::support::callers::{agent, create, fault, host_spec, register, user};
use crate::support::{Cluster, patient};

pub fn pieces(name: &str, finished: bool) -> Vec<v1::ImportImageRequest> {
    let first = v1::ImportImageRequest {
        name: name.into(),
        ..Default::default()
    };
    let data = v1::ImportImageRequest {
        data: vec![7; 128 << 10],
        ..Default::default()
    };
    let last = v1::ImportImageRequest {
        finished: true,
        bytes: 100 * (128 << 10),
        ..Default::default()
    };
    let mut all = vec![first];
    all.extend(vec![data; 100]);
    all.extend(finished.then_some(last));
    all
}

/// Each host with the code of its failure.
fn outcomes(hosts: &[v1::ImageOnHost]) -> Vec<(&str, &str)> {
    let outcome = hosts.iter().map(|host| {
        let code = host.failure.as_ref().map_or("", |reason| reason.code.as_str());
        (host.host.as_str(), code)
    });
    outcome.collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn image_import_reaches_all_reachable_hosts_and_lists_failed_hosts() {
    let cluster = Cluster::start(3, &patient()).await;
    let leader = cluster.leader().await;
    // The server at host2's address presents host3's certificate.
    for (host, answers_as) in [("host1", "host1"), ("host2", "host3")] {
        let addr = serve_console(&cluster, answers_as).await;
        register(&mut agent(&cluster, leader, host), host, &addr).await;
    }
    for at in 0..3 {
        let answer = user(&cluster, at).import_image(iter(pieces("a.raw", true))).await;
        let hosts = answer.unwrap().into_inner().hosts;
        assert_eq!(outcomes(&hosts), [("host1", ""), ("host2", "host_unreachable")]);
    }
    let mut client = user(&cluster, leader);
    let full = client.import_image(iter(pieces("full", true))).await.unwrap();
    assert_eq!(outcomes(&full.get_ref().hosts)[0], ("host1", "internal"));
    let incomplete = client.import_image(iter(pieces("a.raw", false))).await;
    assert_eq!(fault(incomplete).code, Code::Cancelled);

    let delete = |name: &str| v1::DeleteImageRequest {
        name: name.into(),
        ..Default::default()
    };
    let deleted = client.delete_image(delete("a.raw")).await.unwrap().into_inner();
    assert_eq!(outcomes(&deleted.hosts)[0], ("host1", ""));
    client.create_vm(create("vm1")).await.unwrap();
    assert_eq!(
        fault(client.delete_image(delete("probe")).await).code,
        Code::VmState
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn import_skips_an_identical_file_and_replaces_only_on_request() {
    let cluster = Cluster::start(1, &patient()).await;
    let leader = cluster.leader().await;
    let image = |name: &str, kind: &str, blake3: &str| v1::Image {
        name: name.into(),
        kind: kind.into(),
        blake3: blake3.into(),
        ..Default::default()
    };
    let foreign = v1::Image {
        problem: "another format".into(),
        remedy: "qemu-img convert".into(),
        ..image("a.vmdk", "vmdk", "bb")
    };
    let spec = v1::HostSpec {
        images: vec![image("a.raw", "disk", "aa"), foreign],
        ..host_spec("host1", "127.0.0.1:1")
    };
    let request = v1::RegisterHostRequest {
        spec: Some(spec),
        ..Default::default()
    };
    agent(&cluster, leader, "host1")
        .register_host(request)
        .await
        .unwrap();
    let mut client = user(&cluster, leader);
    for (blake3, unchanged, code) in [("aa", true, ""), ("cc", false, "image_unusable")] {
        let first = v1::ImportImageRequest {
            name: "a.raw".into(),
            blake3: blake3.into(),
            ..Default::default()
        };
        let hosts = client
            .import_image(iter([first]))
            .await
            .unwrap()
            .into_inner()
            .hosts;
        assert_eq!((hosts[0].unchanged, outcomes(&hosts)[0].1), (unchanged, code));
    }
    let mut request = create("vm1");
    request.spec.as_mut().unwrap().kernel = "a.vmdk".into();
    let refused = fault(client.create_vm(request).await);
    assert_eq!(refused.code, Code::ImageInvalid);
    assert!(refused.message.contains("qemu-img convert"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_volume_waits_for_its_image_digest_with_a_timeout() {
    let cluster = Cluster::start(1, &patient()).await;
    let leader = cluster.leader().await;
    let registration = |digest_of_small: &str| {
        let disk = |name: &str, blake3: &str| v1::Image {
            name: name.into(),
            kind: "disk".into(),
            blake3: blake3.into(),
            disk_bytes: if blake3.is_empty() { 0 } else { 1 << 20 },
            ..Default::default()
        };
        let spec = v1::HostSpec {
            pools: vec!["default".into()],
            images: vec![disk("large", ""), disk("small", digest_of_small)],
            ..host_spec("host1", "127.0.0.1:1")
        };
        v1::RegisterHostRequest {
            spec: Some(spec),
            ..Default::default()
        }
    };
    let volume_of = |image: &str| v1::CreateVolumeRequest {
        request_id: format!("create-{image}"),
        volume: Some(v1::Volume {
            name: image.into(),
            image: image.into(),
            ..Default::default()
        }),
    };
    let mut host = agent(&cluster, leader, "host1");
    host.register_host(registration("")).await.unwrap();
    let mut client = user(&cluster, leader);
    let mut creating = Box::pin(client.create_volume(volume_of("small")));
    // The only sign that the controller is waiting is that it does not respond.
    let early = tokio::time::timeout(Duration::from_millis(100), &mut creating).await;
    assert!(early.is_err(), "{early:?}");
    host.register_host(registration("aa")).await.unwrap();
    assert_eq!(creating.await.unwrap().into_inner().image_blake3, "aa");

    let refused = fault(client.create_volume(volume_of("large")).await);
    assert_eq!(refused.code, Code::ImageUnusable);
    assert!(
        refused.message.contains("still computing the digest"),
        "{refused}"
    );
}
