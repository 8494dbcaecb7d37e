//! Tests host bandwidth limits: each migration's share, and the effect on drain durations.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{DrainHostRequest, MigrationPolicy, SetHostBandwidthRequest, VmPriority, VmRole};
use drover_state::former_limits::FormerLimits;
use drover_state::host_bandwidth::share_if_planned;
use drover_state::levels::level_of;
use drover_state::limits::DRAIN_MS;
use drover_state::preflight::preflight;
use drover_state::{State, desired, drain};

use crate::common::*;
use crate::migrations::policy::{set_for_cluster, set_for_vm};

/// Three hosts, with the VMs a and b on host1 and c on host2, of 1000 MiB each.
fn cluster() -> Cluster {
    let mut c = Cluster::with_hosts(&[8192; 3]);
    for (vm, host) in [("a", "host1"), ("b", "host1"), ("c", "host2")] {
        c.run_new(vm, host, 1000, VmPriority::default());
    }
    c
}

fn limit(host: &str, bandwidth_mib_s: u64) -> Kind {
    Kind::SetHostBandwidth(SetHostBandwidthRequest {
        request_id: String::new(),
        name: host.into(),
        bandwidth_mib_s,
    })
}

/// The bandwidth limits of the host's outgoing migrations, ordered by VM name.
fn limits_on(c: &Cluster, host: &str) -> Vec<u64> {
    let mut vms = desired(&c.state, host).vms;
    vms.retain(|vm| vm.role() != VmRole::Incoming);
    vms.sort_by(|one, other| one.vm.cmp(&other.vm));
    let migrations = vms.into_iter().filter_map(|vm| vm.migration);
    migrations
        .map(|migration| migration.options.unwrap().bandwidth_mib_s)
        .collect()
}

#[test]
fn outgoing_migrations_share_the_host_limit_once_planned() {
    let mut c = cluster();
    let first = c.copying("a", "host2");
    assert_eq!(limits_on(&c, "host1"), [0]);
    c.ok(limit("host1", 100));
    assert_eq!(limits_on(&c, "host1"), [100]);
    c.ok(plan("b", "host3"));
    assert_eq!(limits_on(&c, "host1"), [50, 50]);
    c.copying("c", "host1");
    assert_eq!(
        limits_on(&c, "host2"),
        [100],
        "the other direction has its own limit"
    );
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
    let epoch = c.epoch("a") + 1;
    c.ok(commit(&first, "host2", "a", epoch));
    assert_eq!(limits_on(&c, "host1"), [100]);
    c.ok(limit("host1", 0));
    assert_eq!(limits_on(&c, "host1"), [0]);
}

#[test]
fn migrations_from_several_hosts_share_the_limit_of_their_target() {
    let mut c = cluster();
    c.copying("a", "host3");
    c.ok(limit("host3", 100));
    assert_eq!(limits_on(&c, "host1"), [100]);
    let second = c.copying("c", "host3");
    assert_eq!([limits_on(&c, "host1"), limits_on(&c, "host2")], [[50], [50]]);
    c.ok(limit("host1", 30));
    assert_eq!(limits_on(&c, "host1"), [30]);
    c.ok(limit("host1", 0));
    c.ok(abort(&second, "host2", Code::LinkLost));
    assert_eq!(limits_on(&c, "host1"), [100]);
    c.ok(limit("host3", 0));
    assert_eq!(limits_on(&c, "host1"), [0]);
}

#[test]
fn lower_policy_limit_applies_and_dry_run_shows_remaining_bandwidth() {
    let mut c = cluster();
    c.ok(limit("host1", 100));
    let slow = MigrationPolicy {
        bandwidth_mib_s: Some(10),
        ..MigrationPolicy::default()
    };
    c.ok(set_for_vm("a", slow));
    c.copying("a", "host2");
    let Kind::PlanMigration(asked) = plan("b", "host2") else {
        unreachable!()
    };
    let found = preflight(&c.state, &asked).unwrap();
    assert_eq!(share_if_planned(&c.state, "b", &found), Some(90));
    c.copying("b", "host2");
    assert_eq!(limits_on(&c, "host1"), [10, 90]);
}

#[test]
fn drain_replaces_post_copy_bandwidth_limit_with_cluster_limit() {
    let mut c = cluster();
    let policy = |mib_s| MigrationPolicy {
        bandwidth_mib_s: Some(mib_s),
        allow_postcopy: Some(true),
        ..MigrationPolicy::default()
    };
    c.ok(set_for_vm("a", policy(1)));
    let id = c.copying("a", "host3");
    let Kind::CommitHandover(mut handover) = commit(&id, "host3", "a", c.epoch("a") + 1) else {
        unreachable!()
    };
    handover.post_copy = true;
    c.ok(Kind::CommitHandover(handover));
    c.ok(limit("host3", 100));
    c.copying("c", "host3");
    let limits = |c: &Cluster| [limits_on(c, "host1"), limits_on(c, "host2")];
    assert_eq!(limits(&c), [[1], [99]]);
    c.ok(Kind::DrainHost(DrainHostRequest {
        name: "host1".into(),
        ..DrainHostRequest::default()
    }));
    assert_eq!(limits(&c), [[50], [50]]);
    c.ok(limit("host3", 0));
    assert_eq!(limits(&c), [[0], [0]]);
    c.ok(set_for_cluster(policy(20)));
    assert_eq!(limits_on(&c, "host1"), [20]);
}

#[test]
fn drain_estimate_and_deadline_account_for_bandwidth_limits() {
    let mut c = cluster();
    let expected_ms = |c: &Cluster| drain::plan(&c.state, "host1").unwrap().expected_ms;
    assert!(expected_ms(&c) < 20_000);
    c.ok(limit("host2", 20));
    c.ok(limit("host3", 20));
    assert_eq!(expected_ms(&c), 100_000);
    c.ok(limit("host1", 10));
    assert_eq!(expected_ms(&c), 200_000);
    c.ok(Kind::DrainHost(DrainHostRequest {
        name: "host1".into(),
        ..DrainHostRequest::default()
    }));
    let begun = c.state.host("host1").unwrap().drain.as_ref().unwrap();
    assert_eq!(begun.deadline_ms - begun.started_ms, DRAIN_MS + 200_000);
}

#[test]
fn a_limit_needs_a_known_host_a_valid_value_and_feature_level_3() {
    let mut c = cluster();
    assert_eq!(c.refused(limit("host9", 1)), Code::HostNotFound);
    assert_eq!(c.fault(limit("host1", u64::MAX)).field, "bandwidth_mib_s");
    assert_eq!(level_of(&limit("host1", 1)), 3);
}

#[test]
fn forecast_ignores_migrations_under_outdated_bandwidth_limit() {
    let mut c = cluster();
    let migrate = |c: &mut Cluster, vm: &str, to: &str| {
        let id = c.copying(vm, to);
        let epoch = c.epoch(vm) + 1;
        c.ok(commit(&id, to, vm, epoch));
        c.ok(finish(&id, 1_000));
    };
    let ignored = |c: &Cluster| -> Vec<bool> {
        let former_limits = FormerLimits::of(&c.state);
        let migrations = c.state.migrations();
        migrations.map(|one| former_limits.affected(one)).collect()
    };
    migrate(&mut c, "a", "host2");
    c.ok(limit("host2", 10));
    migrate(&mut c, "b", "host2");
    assert_eq!(ignored(&c), [false, false]);
    c.ok(limit("host2", 0));
    migrate(&mut c, "c", "host1");
    assert_eq!(ignored(&c), [false, true, false]);
}
