//! Tests migration preflight checks, which must be the same for a migration and its dry run.

use crate::common::*;
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CreateVm, HostSpec, MigrationOptions, PlanMigration, RaiseFeatureLevel, ReleaseHostRequest, VmDisk,
    VmNic, VmSpec,
};
use drover_state::levels::QUARANTINED_TARGETS;
use drover_state::limits::HOST_LOSSES_MAX;
use drover_state::preflight::{Preflight, preflight};

fn asked(vm: &str, to: &str) -> PlanMigration {
    PlanMigration {
        vm: vm.to_owned(),
        to: to.to_owned(),
        ..PlanMigration::default()
    }
}

fn against(found: &Preflight) -> Vec<(&'static str, Code)> {
    let refused = |finding: &drover_state::preflight::PreflightCheck| {
        finding
            .outcome
            .as_ref()
            .err()
            .map(|fault| (finding.check, fault.code))
    };
    found.checks.iter().filter_map(refused).collect()
}

#[test]
fn valid_migration_passes_preflight_and_each_check_reports_a_result() {
    let c = Cluster::running();
    let found = preflight(&c.state, &asked("vm1", "host2")).unwrap();
    assert_eq!(found.refusal(), None);
    assert_eq!((found.from.as_str(), found.to.as_str()), ("host1", "host2"));
    assert_eq!(
        found.options.max_downtime_ms,
        c.state.settings().max_downtime_ms,
        "the cluster's defaults are filled in"
    );
    let checks: Vec<_> = found.checks.iter().map(|finding| finding.check).collect();
    assert_eq!(
        checks,
        [
            "options",
            "migration",
            "state",
            "target",
            "other_host",
            "host_up",
            "memory",
            "vcpus",
            "images",
            "cpu",
            "device_model"
        ]
    );
    assert!(
        found
            .checks
            .iter()
            .all(|finding| !finding.outcome.as_ref().unwrap().is_empty())
    );
}

#[test]
fn preflight_reports_all_failures_and_the_plan_returns_the_first() {
    let mut c = Cluster::running();
    c.ok(plan("vm1", "host3"));
    c.ok(host_down("host2"));
    let mut poor = host_spec("host2");
    poor.cpu_features.clear();
    poor.images.clear();
    poor.device_model = 0;
    if let Some(capacity) = &mut poor.capacity {
        capacity.memory_mib = 1;
    }
    c.ok(Kind::RegisterHost(poor));
    let mut request = asked("vm1", "host2");
    request.options = Some(MigrationOptions {
        max_downtime_ms: u32::MAX,
        ..MigrationOptions::default()
    });
    let found = preflight(&c.state, &request).unwrap();
    let codes = against(&found);
    for wanted in [
        ("options", Code::InvalidArgument),
        ("migration", Code::MigrationActive),
        ("memory", Code::NoHostFits),
        ("images", Code::NoHostFits),
    ] {
        assert!(codes.contains(&wanted), "{wanted:?} is not in {codes:?}");
    }
    assert_eq!(c.refused(Kind::PlanMigration(request)), codes[0].1);
}

#[test]
fn a_vm_with_an_rng_device_avoids_hosts_with_a_lower_device_model() {
    let mut c = Cluster::new();
    let register = |host, device_model| {
        Kind::RegisterHost(HostSpec {
            device_model,
            ..host_spec(host)
        })
    };
    for host in ["host1", "host2", "host3"] {
        c.ok(register(host, 10));
    }
    assert!(c.ok(create("vm1")).vm.unwrap().spec.unwrap().rng);
    c.ok(register("host2", 8));
    assert_eq!(c.refused(place("vm1", "host2", 0)), Code::NoHostFits);
    c.run("vm1", "host1");
    let found = preflight(&c.state, &asked("vm1", "host2")).unwrap();
    assert_eq!(against(&found), [("device_model", Code::NoHostFits)]);
    assert_eq!(c.ok(plan("vm1", "")).migration.unwrap().to, "host3");
}

#[test]
fn a_vsock_device_takes_a_slot_from_disks_and_nics() {
    let mut c = Cluster::new();
    let with = |disks: usize, vsock| VmSpec {
        vsock,
        disks: (0..disks)
            .map(|number| VmDisk {
                volume: format!("v{number}"),
                ..VmDisk::default()
            })
            .collect(),
        nics: vec![
            VmNic {
                network: "lan".into(),
                ..VmNic::default()
            };
            4
        ],
        ..vm_spec("vm1")
    };
    let create = |spec| {
        Kind::CreateVm(CreateVm {
            spec: Some(spec),
            start: false,
        })
    };
    let refused = c.apply(create(with(24, true))).unwrap_err();
    assert_eq!(
        (refused.code, refused.field.as_str()),
        (Code::InvalidArgument, "spec.vsock")
    );
    assert!(
        refused
            .message
            .contains("24 disks and 4 NICs, at most 27 together"),
        "{refused}"
    );
    // These specifications pass the slot check, and fail only because their volumes do not exist.
    for spec in [with(23, true), with(24, false)] {
        assert_eq!(c.refused(create(spec)), Code::VolumeNotFound);
    }
}

#[test]
fn migration_plan_and_dry_run_give_the_same_result() {
    let mut c = Cluster::running();
    c.ok(create("vm2"));
    c.ok(host_down("host3"));
    for vm in ["vm1", "vm2", "vm9"] {
        for to in ["", "host1", "host2", "host3", "host9"] {
            let dry = preflight(&c.state, &asked(vm, to))
                .and_then(|found| found.refusal().cloned().map_or(Ok(found.to.clone()), Err));
            let mut copy = Cluster {
                state: c.state.clone(),
                ..Cluster::new()
            };
            let real = copy
                .apply(plan(vm, to))
                .map(|response| response.migration.unwrap().to);
            assert_eq!(dry, real, "{vm} to {to:?}");
        }
    }
}

/// A cluster in which vm1 runs on host1; host2 is up, but in quarantine.
fn with_quarantined_host(level: u32) -> Cluster {
    let mut c = Cluster::running();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    for _ in 0..HOST_LOSSES_MAX {
        c.ok(host_down("host2"));
        c.ok(host_up("host2", "boot-1"));
    }
    assert_ne!(c.state.host("host2").unwrap().quarantined_ms, 0);
    c
}

#[test]
fn a_named_target_in_quarantine_is_refused_until_it_is_released() {
    let mut c = with_quarantined_host(QUARANTINED_TARGETS);
    let fault = c.fault(plan("vm1", "host2"));
    assert_eq!((fault.code, fault.field.as_str()), (Code::NoHostFits, "to"));
    assert!(fault.message.contains("ctl host release host2"), "{fault}");
    c.ok(Kind::ReleaseHost(ReleaseHostRequest {
        name: "host2".into(),
        ..ReleaseHostRequest::default()
    }));
    c.ok(plan("vm1", "host2"));
}

/// Released controllers accept a quarantined target, and replaying their logs must give the same state.
#[test]
fn a_named_target_in_quarantine_is_accepted_at_feature_level_1() {
    with_quarantined_host(1).ok(plan("vm1", "host2"));
}
