//! Tests of images that controllers store on a host and remove.

use drover_pki::IdentityKind;
use drover_proto::v1::*;
use drover_proto::{ApiError, Code};
use tokio_stream::iter;

use crate::fake_fleet::Call;
use crate::fleet_tests::console_as;
use crate::world::World;

fn upload(name: &str, content: &[u8]) -> Vec<ImportImageRequest> {
    let first = ImportImageRequest {
        name: name.into(),
        ..Default::default()
    };
    let pieces = content.chunks(100_000).map(|data| ImportImageRequest {
        data: data.to_vec(),
        ..Default::default()
    });
    let last = ImportImageRequest {
        finished: true,
        bytes: content.len() as u64,
        blake3: blake3::hash(content).to_hex().to_string(),
        ..Default::default()
    };
    [first].into_iter().chain(pieces).chain([last]).collect()
}

pub async fn only_controllers_store_and_remove_images_and_digests_are_registered() {
    let world = World::new().await;
    let leftover = world.config.images_dir.join(".old.host1.import");
    std::fs::write(&leftover, "half").unwrap();
    let agent = world.agent().await;
    let mut controller = console_as(&world, agent.addr(), IdentityKind::Controller, "c9").await;
    let content = vec![7; 3_000_000];
    for unchanged in [false, true] {
        let stored = controller
            .store_image(iter(upload("new", &content)))
            .await
            .unwrap();
        assert_eq!(stored.get_ref().unchanged, unchanged);
    }
    assert!(!leftover.exists());
    assert!(std::fs::read(world.config.images_dir.join("new")).unwrap() == content);
    let digest = blake3::hash(&content).to_hex().to_string();
    let has_it = |call: &Call| match call {
        Call::Register(spec) => spec
            .images
            .iter()
            .any(|image| image.blake3 == digest)
            .then_some(()),
        _ => None,
    };
    world.fleet.until("register with the new image", has_it).await;

    let remove = || RemoveImageRequest { name: "new".into() };
    let mut user = console_as(&world, agent.addr(), IdentityKind::User, "admin").await;
    for refused in [
        user.remove_image(remove()).await.map(drop),
        user.store_image(iter(upload("other", b"x"))).await.map(drop),
    ] {
        assert_eq!(ApiError::from(&refused.unwrap_err()).code, Code::Denied);
    }
    for existed in [true, false] {
        let removed = controller.remove_image(remove()).await.unwrap();
        assert_eq!(removed.get_ref().existed, existed);
    }
}
