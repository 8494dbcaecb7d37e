//! Tests that volumes reach the VMM's configuration.

use std::os::unix::fs::PermissionsExt;

use drover_proto::Code;
use drover_proto::v1::*;
use serde_json::json;

use crate::fake_fleet::Call;
use crate::fake_vmm::DEVICE_MODEL;
use crate::job_tests::result_of;
use crate::world::{World, run};

const BYTES: u64 = 4 << 20;

pub fn volume(name: &str, pool: &str, used: bool) -> Volume {
    Volume {
        name: name.into(),
        pool: pool.into(),
        size_bytes: BYTES,
        initialized: used,
        writer_generation: 6,
        ..Volume::default()
    }
}

/// A desired state in which vm1 has `volumes`; `base` is read-only, the others are writable.
pub fn with_disks(volumes: Vec<Volume>) -> HostDesired {
    let mut desired = run(1, None);
    let disk = |volume: &Volume| VmDisk {
        volume: volume.name.clone(),
        read_only: volume.name == "base",
        serial: if volume.name == "base" { "S-1" } else { "" }.into(),
        ..VmDisk::default()
    };
    let vm = &mut desired.vms[0];
    vm.spec.as_mut().unwrap().disks = volumes.iter().map(disk).collect();
    vm.volumes = volumes;
    desired
}

pub async fn volumes_are_attached_as_disks_and_created_only_once() {
    let world = World::new().await;
    let pool = world.config.pools["default"].clone();
    let base = pool.join("base/data.raw");
    std::fs::create_dir(pool.join("base")).unwrap();
    let content = vec![7; usize::try_from(BYTES).unwrap()];
    std::fs::write(&base, &content).unwrap();
    let _agent = world.agent().await;
    let long = "a-name-of-more-than-twenty-characters";
    let mut desired = with_disks(vec![
        volume(long, "default", false),
        volume("base", "default", true),
    ]);
    // Another host's VMMs support only a lower device model.
    desired.vms[0].device_model = DEVICE_MODEL - 2;
    desired.vms[0].optional_cpu_features = vec!["pcid".into(), "unknown".into()];
    world.fleet.say(|script| {
        script.desired = desired;
        script.grants = vec![("vm1".into(), 1)];
    });
    world.until_state("e1-start", VmmState::Running).await;
    let config = std::fs::read(world.folder("e1-start").join("config.json")).unwrap();
    let config: serde_json::Value = serde_json::from_slice(&config).unwrap();
    assert_eq!(config["device_model"], DEVICE_MODEL - 2);
    assert_eq!(config["optional_cpu_features"], json!(["pcid"]));
    let made = pool.join(long).join("data.raw");
    assert_eq!(
        config["disks"],
        json!([
            {"path": made, "read_only": false, "serial": "a-name-of-more-than-", "slot": 1,
                "fence": {"path": pool.join(long).join("writer"), "writers": 6}},
            {"path": base, "read_only": true, "serial": "S-1", "slot": 2},
        ])
    );
    assert_eq!(made.metadata().unwrap().len(), BYTES);
    assert!(pool.join(long).join("writer").exists() && !pool.join("base/writer").exists());
    assert_eq!(std::fs::read(&base).unwrap(), content, "what was there stays");
}

pub async fn run_whose_file_is_gone_is_reported_as_ending_to_a_restored_cluster() {
    let world = World::new().await;
    let file = world.config.pools["default"].join("data/data.raw");
    std::fs::create_dir(file.parent().unwrap()).unwrap();
    std::fs::File::create(&file).unwrap().set_len(BYTES).unwrap();
    let _agent = world.agent().await;
    world.fleet.say(|script| {
        script.desired = with_disks(vec![volume("data", "default", true)]);
        script.grants = vec![("vm1".into(), 1)];
    });
    world.until_state("e1-start", VmmState::Running).await;
    std::fs::remove_file(file).unwrap();
    world
        .fleet
        .say(|script| (script.restored, script.unknown_host) = (true, true));
    let report = |call: &Call| match call {
        Call::Runs(runs) => Some(runs.clone()),
        _ => None,
    };
    let runs = world.fleet.until("the report", report).await;
    assert_eq!(runs.vms, []);
    let ending = runs.ending.iter().map(|run| (run.vm.as_str(), run.running));
    assert_eq!(ending.collect::<Vec<_>>(), [("vm1", Some(true))]);
}

pub async fn unavailable_volume_fails_the_start_before_a_vmm_is_spawned() {
    for (bad, code) in [
        (volume("data", "tape", false), Code::PoolNotFound),
        (volume("data", "default", true), Code::DiskUnusable),
        (volume("small", "default", false), Code::DiskUnusable),
    ] {
        let world = World::new().await;
        let pool = world.config.pools["default"].clone();
        std::fs::create_dir(pool.join("small")).unwrap();
        std::fs::write(pool.join("small/data.raw"), "somebody's").unwrap();
        let _agent = world.agent().await;
        let desired = with_disks(vec![bad]);
        world.fleet.say(|script| script.desired = desired);
        let reason = world.fleet.until_vm(VmState::Failed, 1).await.reason.unwrap();
        assert_eq!(reason.code, code.as_str(), "{}", reason.message);
        assert!(!world.folder("e1-start").join("config.json").exists());
        assert!(!pool.join("data").exists());
        assert_eq!(std::fs::read(pool.join("small/data.raw")).unwrap(), b"somebody's");
    }
}

pub async fn seed_is_attached_as_an_extra_disk_with_private_permissions() {
    let world = World::new().await;
    let _agent = world.agent().await;
    let mut desired = with_disks(vec![volume("data", "default", false)]);
    desired.vms[0].seed = Some(CloudSeed {
        user_data: b"#!/bin/sh\n".to_vec(),
        meta_data: "instance-id: \"vm1-7\"\n".to_owned(),
        network_config: String::new(),
    });
    world.fleet.say(|script| {
        script.desired = desired;
        script.grants = vec![("vm1".into(), 1)];
    });
    world.until_state("e1-start", VmmState::Running).await;
    let config = std::fs::read(world.folder("e1-start").join("config.json")).unwrap();
    let config: serde_json::Value = serde_json::from_slice(&config).unwrap();
    let seed = world.folder("e1-start").join("seed.img");
    assert_eq!(config["disks"].as_array().unwrap().len(), 2);
    assert_eq!(
        config.get("device_model"),
        None,
        "its guest is offered all there is"
    );
    assert_eq!(
        config["disks"][1],
        json!({"path": seed, "read_only": true, "serial": "cidata", "slot": 30})
    );
    let found = seed.metadata().unwrap();
    assert_eq!(
        (found.len(), found.permissions().mode() & 0o777),
        (256 << 10, 0o600)
    );
}

pub async fn image_import_success_and_failure_are_reported() {
    let world = World::new().await;
    let image = vec![7; 3 << 20];
    std::fs::write(world.config.images_dir.join("root.raw"), &image).unwrap();
    let volume = |name: &str, content: u64, image: &[u8]| Volume {
        name: name.into(),
        pool: "default".into(),
        size_bytes: 4 << 20,
        content_id: content,
        image: "root.raw".into(),
        image_blake3: blake3::hash(image).to_hex().to_string(),
        importing: true,
        ..Volume::default()
    };
    let jobs = [volume("root", 9, &image), volume("other", 10, b"another")]
        .map(|volume| Job::from(job::Work::ImageImport(volume)));
    world.fleet.say(|script| script.desired.jobs = jobs.to_vec());
    let _agent = world.agent().await;
    let [root, other] = jobs
        .each_ref()
        .map(|job| move |call: &Call| result_of(call, &job.id));
    let filled = world.fleet.until("the news of root", root).await;
    assert_eq!(
        (filled.host.as_str(), filled.update()),
        ("host1", JobUpdate::Done)
    );
    let pool = &world.config.pools["default"];
    let mut there = std::fs::read(pool.join("root/data-9.raw")).unwrap();
    assert!(there.split_off(image.len()).iter().all(|byte| *byte == 0));
    assert!(there == image);
    let failed = world.fleet.until("the news of other", other).await;
    assert_eq!(failed.update(), JobUpdate::Failed);
    assert_eq!(failed.reason.unwrap().code, Code::ImageUnusable.as_str());
    assert!(!pool.join("other").exists());
    // Each result is reported only once.
    world.fleet.until_heartbeats(5).await;
    let reports = |calls: &[Call]| calls.iter().filter_map(root).count() == 1;
    world.fleet.until_calls("one report", reports).await;
}

pub async fn pool_contents_are_reported_to_a_restored_cluster() {
    let world = World::new().await;
    let pool = &world.config.pools["default"];
    let mut token = [*b"DROVERWR", 77_u64.to_le_bytes(), 3_u64.to_le_bytes()].concat();
    let digest = blake3::hash(&token);
    token.extend(&digest.as_bytes()[..16]);
    let mut torn = token.clone();
    torn[9] = 1;
    let files: [(&str, &[u8]); 7] = [
        ("db/data-7.raw", b"seven"),
        ("db/data.raw", b"old"),
        ("db/.data-9.raw.host1.vm1.2", b"half"),
        ("db/writer", &token),
        ("gone/writer", &torn),
        (".snapshots/test/s12/memory", b""),
        (".snapshots/test/s9/memory", b""),
    ];
    for (name, content) in files {
        let path = pool.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
    world.fleet.say(|script| script.restored = true);
    let _agent = world.agent().await;
    let with_pools = |call: &Call| match call {
        Call::Runs(runs) if !runs.volumes.is_empty() => Some(runs.clone()),
        _ => None,
    };
    let runs = world.fleet.until("the report", with_pools).await;
    let folder = |name: &str, files: &[(u64, u64)], writer_generation| PoolVolume {
        pool: "default".into(),
        name: name.into(),
        files: files
            .iter()
            .map(|&(content_id, size_bytes)| PoolFile {
                content_id,
                size_bytes,
                ..Default::default()
            })
            .collect(),
        writer_generation,
    };
    assert_eq!(
        runs.volumes,
        [folder("db", &[(0, 3), (7, 5)], 77), folder("gone", &[], 0)]
    );
    assert_eq!(runs.last_snapshot, 12);
}
