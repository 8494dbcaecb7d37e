//! Tests host-local pools: several per host, free space in placement, the pools of clones, and failover limits.

use std::collections::BTreeMap;

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CreateVolume, HostSpec, Image, Policy, PoolStatus, RaiseFeatureLevel, RemoveHostRequest, RestoreVm,
    SetPolicyRequest, SnapshotUpdate, Volume,
};
use drover_state::levels::LOCAL_POOLS;
use drover_state::placement::{Purpose, select_host};
use drover_state::{admission, failover_obstacle, pool_space_update, vms_without_failover};

use crate::common::*;

const GIB: u64 = 1 << 30;

fn spec_with_pools(host: &str, plain: &[&str]) -> HostSpec {
    let (local, nvme) = (format!("local-{host}"), format!("nvme-{host}"));
    let mut spec = host_spec(host);
    spec.pools = plain.iter().map(|pool| (*pool).to_owned()).collect();
    spec.pools.extend([local.clone(), nvme.clone()]);
    spec.configured_pools = spec.pools.clone();
    (spec.local_pool, spec.more_local_pools) = (local, vec![nvme]);
    spec.supports_volume_moves = true;
    spec.images.push(Image {
        name: "debian".into(),
        kind: "qcow2".into(),
        disk_bytes: GIB,
        ..Image::default()
    });
    spec
}

fn cluster(shared: &[&str]) -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: LOCAL_POOLS }));
    for host in ["host1", "host2", "host3"] {
        c.ok(Kind::RegisterHost(spec_with_pools(host, shared)));
    }
    c
}

/// vm1 runs on host1 with the volume `data` of 10 GiB.
fn run_with_disk(c: &mut Cluster, pool: &str) {
    c.ok(create_volume("data", pool, 10 * GIB));
    c.ok(create_with_disks("vm1", &["data"]));
    c.run("vm1", "host1");
}

/// Reports the free space of the host's two pools, in GiB. Returns whether the state recorded the report.
fn report_space(c: &mut Cluster, host: &str, free_gib: [u64; 2]) -> bool {
    let status = |(kind, free_gib): (&str, u64)| PoolStatus {
        name: format!("{kind}-{host}"),
        size_bytes: 1_000 * GIB,
        free_bytes: free_gib * GIB,
        ..PoolStatus::default()
    };
    let reported: Vec<_> = ["local", "nvme"].into_iter().zip(free_gib).map(status).collect();
    let update = pool_space_update(&c.state, host, &reported);
    update.map(|note| c.ok(Kind::NotePoolSpace(note))).is_some()
}

fn pool_of(c: &Cluster, volume: &str) -> String {
    c.state.volume(volume).unwrap().pool.clone()
}

#[test]
fn small_changes_of_free_space_are_not_recorded() {
    let mut c = cluster(&[]);
    assert!(report_space(&mut c, "host1", [800, 10]));
    assert!(!report_space(&mut c, "host1", [780, 10]));
    assert!(report_space(&mut c, "host1", [780, 9]));
}

#[test]
fn disk_moves_to_a_pool_of_the_same_kind_unless_it_is_full() {
    for (nvme_gib, expected) in [(20, "nvme-host2"), (5, "local-host2")] {
        let mut c = cluster(&[]);
        run_with_disk(&mut c, "nvme-host1");
        report_space(&mut c, "host2", [500, nvme_gib]);
        let migration = c.ok(plan("vm1", "host2")).migration.unwrap();
        assert_eq!(migration.disks[0].to_pool, expected);
    }
}

#[test]
fn migration_prefers_host_with_more_free_pool_space() {
    let mut c = cluster(&[]);
    run_with_disk(&mut c, "local-host1");
    report_space(&mut c, "host2", [1, 1]);
    report_space(&mut c, "host3", [8, 1]);
    let spec = c.vm("vm1").spec.as_ref().unwrap();
    let target = select_host(&c.state, spec, Purpose::Migrate { from: "host1" });
    assert_eq!(target.unwrap(), "host3");
    c.ok(plan("vm1", "host2"));
}

#[test]
fn a_start_with_an_unplaced_volume_avoids_full_pools() {
    let mut c = cluster(&[]);
    report_space(&mut c, "host1", [0, 0]);
    report_space(&mut c, "host2", [0, 50]);
    c.ok(create_volume("data", "", 10 * GIB));
    c.ok(create_with_disks("vm1", &["data"]));
    let spec = c.vm("vm1").spec.as_ref().unwrap();
    assert_eq!(select_host(&c.state, spec, Purpose::Start).unwrap(), "host2");
    c.run("vm1", "host2");
    assert_eq!(pool_of(&c, "data"), "nvme-host2");
}

#[test]
fn volumes_from_an_image_spread_over_the_hosts() {
    let mut c = cluster(&[]);
    let mut counts = BTreeMap::new();
    for number in 0..10 {
        let volume = Some(Volume {
            name: format!("v{number}"),
            image: "debian".into(),
            ..Volume::default()
        });
        let created = c.ok(Kind::CreateVolume(CreateVolume { volume })).volume.unwrap();
        *counts.entry(created.pool).or_insert(0) += 1;
    }
    assert_eq!(counts.into_values().collect::<Vec<u32>>(), [4, 3, 3]);
}

#[test]
fn pool_counts_as_local_until_second_host_configures_it() {
    let mut c = cluster(&[]);
    c.ok(Kind::RegisterHost(spec_with_pools("host1", &["extra"])));
    c.ok(create_volume("data", "extra", GIB));
    let remove = Kind::RemoveHost(RemoveHostRequest {
        name: "host1".into(),
        ..RemoveHostRequest::default()
    });
    assert!(c.fault(remove.clone()).message.contains("volume data"));
    let mut unmounted = spec_with_pools("host2", &[]);
    unmounted.configured_pools.push("extra".into());
    c.ok(Kind::RegisterHost(unmounted));
    c.ok(remove);
}

#[test]
fn the_pool_of_a_dead_host_is_unavailable() {
    let mut c = cluster(&[]);
    c.ok(create_volume("data", "nvme-host1", GIB));
    c.ok(host_down("host1"));
    assert_eq!(
        c.refused(create_volume("more", "nvme-host1", GIB)),
        Code::HostDown
    );
    assert_eq!(
        c.state.volumes_with_users()[0].unavailable_reason,
        "host1, the only host with pool nvme-host1, is down"
    );
}

#[test]
fn a_clone_gets_the_requested_pool_and_never_that_of_a_dead_host() {
    let mut c = cluster(&["default"]);
    c.ok(create_volume("root", "default", GIB));
    c.ok(create_volume("data", "local-host1", GIB));
    c.ok(create_with_disks("vm1", &["root", "data"]));
    c.run("vm1", "host1");
    let snapshot = c.ok(take("vm1", "nightly")).snapshot.unwrap();
    c.ok(news("host1", &snapshot.id, snapshot.epoch, SnapshotUpdate::Done));
    c.ok(host_down("host1"));
    let into = |clone: &str, pool: &str| {
        Kind::RestoreVm(RestoreVm {
            vm: "vm1".into(),
            snapshot: "nightly".into(),
            clone: clone.into(),
            pool: pool.into(),
            ..RestoreVm::default()
        })
    };
    assert_eq!(c.refused(into("a", "local-host1")), Code::PoolNotFound);
    assert_eq!(c.refused(into("", "default")), Code::InvalidArgument);
    c.ok(into("a", ""));
    assert_eq!(pool_of(&c, "a-data"), "default");
    c.ok(into("b", "nvme-host2"));
    assert_eq!([pool_of(&c, "b-root"), pool_of(&c, "b-data")], ["nvme-host2"; 2]);
}

#[test]
fn attaching_a_local_disk_warns_that_failover_is_impossible() {
    let mut c = cluster(&["default"]);
    c.ok(highly_available(create("vm1")));
    c.run("vm1", "host1");
    assert_eq!(vms_without_failover(&c.state), None);
    c.ok(create_volume("data", "nvme-host1", GIB));
    let events = c.events_of(attach_disk("vm1", "data"));
    let why = "vm1 cannot fail over: only one host has volume data in pool nvme-host1";
    assert!(
        events
            .iter()
            .any(|event| event.starts_with(&format!("vm.no_failover: {why}"))),
        "{events:?}"
    );
    assert!(vms_without_failover(&c.state).unwrap().message.starts_with(why));
}

#[test]
fn failover_waits_until_a_host_with_the_image_is_up() {
    let mut c = cluster(&[]);
    c.ok(highly_available(create("vm1")));
    c.run("vm1", "host1");
    c.ok(Kind::RegisterHost(HostSpec {
        images: Vec::new(),
        ..spec_with_pools("host2", &[])
    }));
    c.ok(host_down("host3"));
    let why = failover_obstacle(&c.state, c.vm("vm1")).unwrap().message;
    assert!(why.contains("probe") && why.contains("host3: down"), "{why}");
    c.ok(host_up("host3", "boot-1"));
    assert_eq!(failover_obstacle(&c.state, c.vm("vm1")), None);
}

#[test]
fn drain_estimate_caps_disk_bytes_at_pool_usage() {
    let mut c = cluster(&[]);
    run_with_disk(&mut c, "local-host1");
    let expected_ms = |c: &Cluster| {
        drover_state::drain::plan_as(&c.state, "host1", true)
            .unwrap()
            .expected_ms
    };
    let full_ms = expected_ms(&c);
    c.ok(create_volume("empty", "local-host1", 500 * GIB));
    report_space(&mut c, "host1", [999, 1_000]);
    // The estimate now covers 1 GiB of disk data instead of 10 GiB, at 110 MiB/s.
    assert_eq!(full_ms - expected_ms(&c), 93_090 - 9_309);
}

#[test]
fn a_vm_on_a_local_disk_needs_no_spare_capacity() {
    let mut c = cluster(&[]);
    c.ok(create_volume("data", "local-host1", 10 * GIB));
    c.ok(highly_available(create_with_disks("vm1", &["data"])));
    c.run("vm1", "host1");
    c.ok(Kind::SetPolicy(SetPolicyRequest {
        policy: Some(Policy {
            failures_to_tolerate: 1,
            enforce: true,
            balance: false,
        }),
        ..SetPolicyRequest::default()
    }));
    assert_eq!(admission::missing_capacity(&c.state), None);
    admission::admit_start(&c.state, &vm_spec("other")).unwrap();
}
