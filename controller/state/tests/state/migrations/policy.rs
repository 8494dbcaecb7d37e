//! Tests migration policies: precedence, validation, and their handling in snapshot restores.

use drover_proto::Code;
use drover_proto::v1::MigrationNeed::{self, Optional, Required, Unspecified};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CreateVm, HostSpec, MigrationOptions, MigrationPolicy, MigrationPolicyChange, PlanMigration,
    RaiseFeatureLevel, SnapshotUpdate, UpdateSettingsRequest,
};
use drover_state::levels::{MIGRATION_POLICIES, level_of};
use drover_state::migration_policy::automatic_plan;
use drover_state::preflight::preflight;
use drover_state::{State, drain};

use crate::common::*;
use crate::recovery::adoption::end;

const NONE: MigrationPolicy = MigrationPolicy {
    max_downtime_ms: None,
    max_throttle_percent: None,
    allow_postcopy: None,
    bandwidth_mib_s: None,
};

pub const GENEROUS: MigrationPolicy = MigrationPolicy {
    max_downtime_ms: Some(500),
    max_throttle_percent: Some(80),
    allow_postcopy: Some(true),
    bandwidth_mib_s: Some(200),
};

pub const STRICT: MigrationPolicy = MigrationPolicy {
    max_downtime_ms: Some(30),
    max_throttle_percent: Some(0),
    allow_postcopy: Some(false),
    bandwidth_mib_s: Some(0),
};

/// Downtime, throttle, post-copy and bandwidth.
type Limits = (u32, u32, bool, u64);

fn cluster() -> Cluster {
    let (mut c, level) = (Cluster::running(), MIGRATION_POLICIES);
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    c
}

fn replacement(policy: MigrationPolicy) -> Option<MigrationPolicyChange> {
    Some(MigrationPolicyChange {
        set: Some(policy),
        reset_downtime: true,
        reset_throttle: true,
        reset_postcopy: true,
        reset_bandwidth: true,
    })
}

/// Replaces the VM's policy.
pub fn set_for_vm(vm: &str, policy: MigrationPolicy) -> Kind {
    update(vm, |asked| asked.migration_policy = replacement(policy))
}

pub fn set_for_cluster(policy: MigrationPolicy) -> Kind {
    Kind::UpdateSettings(UpdateSettingsRequest {
        migration_policy: replacement(policy),
        ..UpdateSettingsRequest::default()
    })
}

fn create_with(policy: MigrationPolicy) -> Kind {
    let mut spec = vm_spec("vm2");
    spec.migration_policy = Some(policy);
    Kind::CreateVm(CreateVm {
        spec: Some(spec),
        start: false,
    })
}

pub fn policy_of(c: &Cluster, vm: &str) -> MigrationPolicy {
    c.vm(vm)
        .spec
        .as_ref()
        .unwrap()
        .migration_policy
        .unwrap_or_default()
}

fn to_host2(c: &Cluster, need: MigrationNeed) -> PlanMigration {
    automatic_plan(&c.state, "vm1", "host2".into(), need)
}

/// The limits of the planned migration. Asserts that its dry run has the same limits.
fn limits(c: &Cluster, plan: PlanMigration) -> Limits {
    let dry = preflight(&c.state, &plan).unwrap();
    assert!(dry.checks.iter().all(|check| check.outcome.is_ok()), "{dry:?}");
    let planned = c.clone().ok(Kind::PlanMigration(plan)).migration.unwrap();
    let options = dry.options;
    assert_eq!(planned.options, Some(options));
    (
        options.max_downtime_ms,
        options.max_throttle_percent,
        options.allow_postcopy,
        options.bandwidth_mib_s,
    )
}

#[test]
fn request_overrides_vm_policy_and_vm_policy_overrides_cluster_policy() {
    let mut c = cluster();
    let plain = to_host2(&c, Unspecified);
    assert_eq!(limits(&c, plain.clone()), (100, 0, false, 0));
    c.ok(set_for_cluster(GENEROUS));
    assert_eq!(limits(&c, plain.clone()), (500, 80, true, 200));
    let mut asked = plain.clone();
    asked.overrides = Some(STRICT);
    assert_eq!(limits(&c, asked), (30, 0, false, 0));

    c.ok(set_for_vm("vm1", STRICT));
    assert_eq!(limits(&c, plain.clone()), (30, 0, false, 0));
    let mut asked = plain.clone();
    asked.options = Some(MigrationOptions {
        max_throttle_percent: 10,
        allow_postcopy: true,
        ..MigrationOptions::default()
    });
    assert_eq!(limits(&c, asked), (30, 10, true, 0));
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);

    c.ok(set_for_vm("vm1", NONE));
    assert_eq!(limits(&c, plain.clone()), (500, 80, true, 200));
    c.ok(set_for_cluster(NONE));
    assert_eq!(limits(&c, plain), (100, 0, false, 0));
}

#[test]
fn mandatory_migration_throttles_unless_a_policy_forbids_it() {
    let mut c = cluster();
    assert_eq!(limits(&c, to_host2(&c, Required)), (100, 99, false, 0));
    c.ok(set_for_cluster(STRICT));
    assert_eq!(limits(&c, to_host2(&c, Required)), (30, 0, false, 0));
    c.ok(set_for_vm("vm1", GENEROUS));
    assert_eq!(limits(&c, to_host2(&c, Required)), (500, 80, true, 200));
    let preview = drain::plan(&c.state, "host1").unwrap();
    assert_eq!(preview.moves[0].expected_blackout_us, 500_000);
}

#[test]
fn optional_migration_throttles_only_if_the_vm_policy_allows_it() {
    let mut c = cluster();
    c.ok(set_for_cluster(GENEROUS));
    assert_eq!(limits(&c, to_host2(&c, Optional)), (500, 0, false, 200));
    c.ok(set_for_vm("vm1", GENEROUS));
    assert_eq!(limits(&c, to_host2(&c, Optional)), (500, 80, true, 200));
}

#[test]
fn vmm_upgrade_inherits_only_the_downtime_limit() {
    let mut c = cluster();
    c.ok(set_for_vm("vm1", GENEROUS));
    let Kind::PlanMigration(plan) = upgrade("vm1", "host1") else {
        unreachable!()
    };
    assert_eq!(limits(&c, plan), (500, 0, false, 0));
}

#[test]
fn post_copy_is_disabled_if_target_does_not_support_it() {
    let mut c = cluster();
    c.ok(set_for_vm("vm1", GENEROUS));
    c.ok(Kind::RegisterHost(HostSpec {
        post_copy: "no userfaultfd".into(),
        ..host_spec("host2")
    }));
    assert_eq!(limits(&c, to_host2(&c, Required)), (500, 80, false, 200));
}

#[test]
fn policy_change_does_not_affect_an_active_migration() {
    let mut c = cluster();
    let id = c.copying("vm1", "host2");
    let events = c.events_of(set_for_vm("vm1", GENEROUS));
    assert!(events[0].ends_with("vm1: migration policy"), "{events:?}");
    assert_eq!(
        c.state.migration(&id).unwrap().options.unwrap().max_downtime_ms,
        100
    );
}

#[test]
fn values_out_of_range_are_refused_with_field_value_and_range() {
    type Change = fn(&mut MigrationPolicy);
    let cases: [(&str, Change, &str); 3] = [
        (
            "max_downtime_ms",
            |p| p.max_downtime_ms = Some(0),
            "1 and 600000, got 0",
        ),
        (
            "max_throttle_percent",
            |p| p.max_throttle_percent = Some(100),
            "0 and 99, got 100",
        ),
        (
            "bandwidth_mib_s",
            |p| p.bandwidth_mib_s = Some(2_000_000),
            "1048576, got 2000000",
        ),
    ];
    let mut c = cluster();
    for (field, change, words) in cases {
        let mut bad = NONE;
        change(&mut bad);
        for kind in [set_for_cluster(bad), set_for_vm("vm1", bad), create_with(bad)] {
            let fault = c.fault(kind);
            assert_eq!(fault.code, Code::InvalidArgument);
            assert!(
                fault.field.ends_with(&format!("migration_policy.{field}")),
                "{fault:?}"
            );
            assert!(fault.message.ends_with(words), "{fault}");
        }
    }
}

#[test]
fn restores_and_clones_get_the_policy_that_the_vm_has_now() {
    let mut c = cluster();
    c.ok(set_for_vm("vm1", GENEROUS));
    c.ok(take("vm1", ""));
    c.ok(news("host1", "s1", 1, SnapshotUpdate::Done));
    c.ok(set_for_vm("vm1", STRICT));
    end(&mut c, "vm1", stop);
    c.ok(restore("vm1", "s1", "copy"));
    c.ok(restore("vm1", "s1", ""));
    assert_eq!([policy_of(&c, "vm1"), policy_of(&c, "copy")], [STRICT; 2]);
}

#[test]
fn migration_policies_require_their_feature_level() {
    let old = Cluster::running();
    assert_eq!(level_of(&Kind::PlanMigration(to_host2(&old, Required))), 0);
    assert_eq!(limits(&old, to_host2(&old, Required)), (100, 0, false, 0));
    let mut overriding = to_host2(&old, Unspecified);
    overriding.overrides = Some(STRICT);
    for kind in [
        set_for_cluster(STRICT),
        set_for_vm("vm1", STRICT),
        create_with(STRICT),
        Kind::PlanMigration(overriding),
        Kind::PlanMigration(to_host2(&cluster(), Required)),
    ] {
        assert_eq!(level_of(&kind), MIGRATION_POLICIES, "{kind:?}");
    }
}
