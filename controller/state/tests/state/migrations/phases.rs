//! Tests migration log entries: their order, the outcome, and which host has the run permission after each entry.

use crate::common::*;
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    DirtyWindow, Forecast, MigrationOptions, MigrationPhase, PlanMigration, RaiseFeatureLevel, VmRole,
    VmState,
};
use drover_state::levels::CPU_VENDORS;
use drover_state::limits::MIGRATIONS_ENDED_MAX;
use drover_state::{State, desired};

#[test]
fn migration_passes_all_phases_and_transfers_the_run_permission() {
    let mut c = Cluster::running();
    let id = c.ok(plan("vm1", "host2")).migration.unwrap().id;
    assert_eq!(id, "m1");
    assert!(
        desired(&c.state, "host2").vms.is_empty(),
        "nothing to prepare while it is only planned"
    );
    c.ok(advance(&id, MigrationPhase::Preparing, ""));
    let incoming = &desired(&c.state, "host2").vms[0];
    assert_eq!((incoming.role(), incoming.epoch), (VmRole::Incoming, 2));
    c.ok(advance(&id, MigrationPhase::PreCopy, "127.0.0.1:9000"));
    let leaving = desired(&c.state, "host1").vms[0].migration.clone().unwrap();
    assert_eq!(
        (leaving.target_addr.as_str(), leaving.to.as_str()),
        ("127.0.0.1:9000", "host2")
    );
    assert_eq!(
        (c.granted("host1"), c.granted("host2")),
        (vec!["vm1@1".to_owned()], vec![])
    );
    assert!(c.ok(commit(&id, "host2", "vm1", 2)).current);
    assert_eq!(
        (c.granted("host1"), c.granted("host2")),
        (vec![], vec!["vm1@2".to_owned()])
    );
    assert!(desired(&c.state, "host1").vms.is_empty());
    let arrived = &desired(&c.state, "host2").vms[0];
    assert_eq!(
        (arrived.role(), arrived.migration.as_ref().unwrap().id.as_str()),
        (VmRole::Run, "m1")
    );
    assert_eq!(c.refused(plan("vm1", "host3")), Code::MigrationActive);
    c.ok(finish(&id, 5));
    assert_eq!(c.phase(&id), MigrationPhase::Done);
    assert_eq!(c.vm("vm1").seen_epoch, 2, "a receipt says that it ran");
    assert_eq!(
        c.state.migration(&id).unwrap().receipt.as_ref().unwrap().total_ms,
        5
    );
    assert_eq!(
        (
            c.vm("vm1").migration.as_str(),
            c.vm("vm1").last_migration.as_str()
        ),
        ("", "m1")
    );
}

#[test]
fn started_by_migration_is_kept_until_the_next_epoch() {
    let mut c = Cluster::running();
    let by = |c: &Cluster, host: &str| desired(&c.state, host).vms[0].started_by_migration.clone();
    assert_eq!(by(&c, "host1"), "", "it booted there");
    let first = c.copying("vm1", "host2");
    assert_eq!(by(&c, "host2"), "", "an incoming VMM has not arrived");
    c.ok(commit(&first, "host2", "vm1", 2));
    c.ok(finish(&first, 5));
    assert_eq!(by(&c, "host2"), first);
    // A later migration in the same epoch, active or aborted, does not change `started_by_migration`.
    let second = c.copying("vm1", "host3");
    let shown = desired(&c.state, "host2").vms[0].clone();
    assert_eq!(
        (shown.started_by_migration, shown.migration.unwrap().id),
        (first.clone(), second.clone())
    );
    c.ok(abort(&second, "host3", Code::TargetFailed));
    assert_eq!(by(&c, "host2"), first);
    let restored = State::decode(&c.state.encode()).unwrap();
    assert_eq!(desired(&restored, "host2"), desired(&c.state, "host2"));
    c.ok(stop("vm1"));
    c.ok(report("host2", "vm1", 2, VmState::Stopped));
    c.ok(start("vm1"));
    c.ok(place("vm1", "host2", 2));
    assert_eq!(by(&c, "host2"), "", "it boots anew");
}

#[test]
fn invalid_migration_requests_return_their_error_codes() {
    let mut c = Cluster::running();
    assert_eq!(c.refused(plan("vm9", "host2")), Code::VmNotFound);
    assert_eq!(c.refused(plan("vm1", "host9")), Code::HostNotFound);
    assert_eq!(c.refused(plan("vm1", "host1")), Code::SameHost);
    let long = MigrationOptions {
        max_downtime_ms: u32::MAX,
        ..MigrationOptions::default()
    };
    let request = PlanMigration {
        vm: "vm1".into(),
        to: "host2".into(),
        options: Some(long),
        ..PlanMigration::default()
    };
    assert_eq!(c.refused(Kind::PlanMigration(request)), Code::InvalidArgument);
    c.ok(create("vm2"));
    assert_eq!(c.refused(plan("vm2", "host2")), Code::VmState);
    c.ok(plan("vm1", "host2"));
    assert_eq!(c.refused(plan("vm1", "host3")), Code::MigrationActive);
    c.ok(abort("m1", "", Code::Cancelled));
    c.ok(host_down("host2"));
    assert_eq!(c.refused(plan("vm1", "host2")), Code::HostDown);
}

#[test]
fn migration_chooses_a_default_target_and_reserves_its_capacity() {
    let mut c = Cluster::running();
    for name in ["a", "b", "c"] {
        c.ok(create(name));
        c.run(name, "host2");
    }
    assert_eq!(c.ok(plan("vm1", "")).migration.unwrap().to, "host3");
    for name in ["d", "e", "f"] {
        c.ok(create(name));
        c.run(name, "host3");
    }
    c.ok(create("g"));
    assert_eq!(c.refused(place("g", "host3", 0)), Code::NoHostFits);
    c.ok(abort("m1", "", Code::Cancelled));
    c.ok(place("g", "host3", 0));
    let fault = c.apply(plan("vm1", "host3")).unwrap_err();
    assert_eq!((fault.code, fault.field.as_str()), (Code::NoHostFits, "to"));
    assert!(
        fault.message.contains("not enough memory: 0 of"),
        "{}",
        fault.message
    );
}

/// A cluster in which vm1 runs on host1 with the CPU `profile`. `features` lists each host's CPU features.
fn on_host1_with(profile: &str, features: [&[&str]; 3]) -> Cluster {
    let mut c = Cluster::new();
    for (host, features) in ["host1", "host2", "host3"].into_iter().zip(features) {
        let mut spec = host_spec(host);
        spec.cpu_features = features.iter().map(|name| (*name).to_owned()).collect();
        c.ok(Kind::RegisterHost(spec));
    }
    let Kind::CreateVm(mut request) = create("vm1") else {
        unreachable!()
    };
    let spec = request.spec.as_mut().expect("a VM is created with its spec");
    spec.cpu_profile = profile.into();
    c.ok(Kind::CreateVm(request));
    c.run("vm1", "host1");
    c
}

#[test]
fn migration_rejects_a_target_missing_a_guest_cpu_feature() {
    let all: &[&str] = &["avx2", "sse4_2"];
    let mut c = on_host1_with("host", [all, &["sse4_2"], all]);
    let fault = c.apply(plan("vm1", "host2")).unwrap_err();
    assert!(
        fault.code == Code::NoHostFits && fault.message.contains("avx2"),
        "{}",
        fault.message
    );
    assert_eq!(c.ok(plan("vm1", "")).migration.unwrap().to, "host3");
}

#[test]
fn baseline_guest_needs_the_sources_baseline_features_on_the_target() {
    // The guest sees only popcnt and sse3 (which Linux calls pni) of host1, not avx2.
    let source: &[&str] = &["avx2", "pni", "popcnt"];
    let mut c = on_host1_with("baseline", [source, &["avx2", "ssse3"], &["sse3", "popcnt"]]);
    let fault = c.apply(plan("vm1", "host2")).unwrap_err();
    assert_eq!(fault.code, Code::NoHostFits);
    assert!(fault.message.ends_with(": popcnt, sse3"), "{}", fault.message);
    assert_eq!(c.ok(plan("vm1", "host3")).migration.unwrap().to, "host3");
}

#[test]
fn migration_rejects_a_target_with_another_cpu_vendor() {
    let (intel, amd): (&[&str], &[&str]) = (&["GenuineIntel", "sse4_2"], &["AuthenticAMD", "sse4_2"]);
    for profile in ["baseline", "host"] {
        let mut c = on_host1_with(profile, [intel, amd, &["sse4_2"]]);
        c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: CPU_VENDORS }));
        let fault = c.apply(plan("vm1", "host2")).unwrap_err();
        assert_eq!(fault.code, Code::NoHostFits);
        assert!(fault.message.contains("AuthenticAMD"), "{}", fault.message);
        // The older agent of host3 reports no CPU vendor, so the check is left to the VMMs.
        assert_eq!(c.ok(plan("vm1", "host3")).migration.unwrap().to, "host3");
    }
}

#[test]
fn a_target_that_reads_only_older_save_state_is_refused() {
    let mut c = Cluster::running();
    let mut spec = host_spec("host1");
    spec.device_model = 2;
    c.ok(Kind::RegisterHost(spec));
    let fault = c.apply(plan("vm1", "host2")).unwrap_err();
    assert!(
        fault.message.contains("supports device model 1"),
        "{}",
        fault.message
    );
}

#[test]
fn guest_device_model_is_limited_to_what_all_live_hosts_support() {
    let mut c = Cluster::running();
    for (host, device_model) in [("host1", 9), ("host2", 7), ("host3", 8)] {
        let mut spec = host_spec(host);
        spec.device_model = device_model;
        c.ok(Kind::RegisterHost(spec));
    }
    let offered = |c: &Cluster, host| desired(&c.state, host).vms[0].device_model;
    assert_eq!(offered(&c, "host1"), 7);
    let mut next = host_spec("host2");
    next.device_model = 9;
    c.ok(Kind::RegisterHost(next));
    assert_eq!(offered(&c, "host1"), 8, "host2 was upgraded");
    c.ok(host_down("host3"));
    assert_eq!(offered(&c, "host1"), 9, "host3 is gone");
}

#[test]
fn migration_rejects_out_of_order_phase_changes() {
    let mut c = Cluster::running();
    let id = c.ok(plan("vm1", "host2")).migration.unwrap().id;
    assert_eq!(
        c.refused(advance(&id, MigrationPhase::PreCopy, "127.0.0.1:9000")),
        Code::InvalidArgument
    );
    c.ok(advance(&id, MigrationPhase::Preparing, ""));
    assert_eq!(
        c.refused(advance(&id, MigrationPhase::PreCopy, "nowhere")),
        Code::InvalidArgument
    );
    assert_eq!(c.refused(commit(&id, "host2", "vm1", 2)), Code::InvalidArgument);
    c.ok(advance(&id, MigrationPhase::PreCopy, "127.0.0.1:9000"));
    assert_eq!(
        c.refused(advance(&id, MigrationPhase::Preparing, "")),
        Code::InvalidArgument
    );
    assert_eq!(
        c.refused(advance(&id, MigrationPhase::Committed, "")),
        Code::InvalidArgument
    );
    assert_eq!(
        c.refused(advance(&id, MigrationPhase::PreCopy, "127.0.0.1:9001")),
        Code::InvalidArgument
    );
    c.ok(advance(&id, MigrationPhase::PreCopy, "127.0.0.1:9000"));
    assert_eq!(c.refused(finish(&id, 1)), Code::InvalidArgument);
    c.ok(commit(&id, "host2", "vm1", 2));
    assert_eq!(
        c.refused(advance(&id, MigrationPhase::PreCopy, "127.0.0.1:9000")),
        Code::MigrationEnded
    );
}

#[test]
fn migration_commit_and_abort_are_mutually_exclusive() {
    let mut c = Cluster::running();
    let id = c.copying("vm1", "host2");
    c.ok(abort(&id, "host1", Code::LinkLost));
    let late = c.ok(commit(&id, "host2", "vm1", 2));
    assert!(!late.current);
    assert_eq!(late.migration.unwrap().reason.unwrap().code, "link_lost");
    assert_eq!(c.granted("host1"), ["vm1@1"]);
    assert_eq!(c.state.migration(&id).unwrap().ended_in(), MigrationPhase::Ready);
    assert!(
        c.ok(abort(&id, "host2", Code::TargetFailed)).current,
        "reported twice, aborted once"
    );
    assert_eq!(c.refused(abort(&id, "", Code::Cancelled)), Code::MigrationEnded);
    let told = desired(&c.state, "host1").vms[0].migration.clone().unwrap();
    assert_eq!(
        told.phase(),
        MigrationPhase::Aborted,
        "the source learns the outcome"
    );

    let id = c.copying("vm1", "host2");
    assert!(c.ok(commit(&id, "host2", "vm1", 2)).current);
    assert_eq!(
        c.refused(abort(&id, "host1", Code::LinkLost)),
        Code::MigrationEnded
    );
    assert!(
        c.ok(commit(&id, "host2", "vm1", 2)).current,
        "asked again, it is committed still"
    );
    assert_eq!(c.epoch("vm1"), 2);
}

#[test]
fn a_commit_for_a_stale_epoch_is_refused() {
    let mut c = Cluster::running();
    let id = c.copying("vm1", "host2");
    for epoch in [1, 3] {
        let stale = || commit(&id, "host2", "vm1", epoch);
        assert!(
            c.apply(stale()).is_err(),
            "a commit for a stale epoch was accepted"
        );
        assert_eq!(c.refused(stale()), Code::StaleEpoch);
    }
    assert_eq!(c.granted("host1"), ["vm1@1"]);
}

#[test]
fn commit_with_the_wrong_host_or_vm_is_rejected() {
    let mut c = Cluster::running();
    c.ok(create("vm2"));
    let id = c.copying("vm1", "host2");
    assert_eq!(c.refused(commit(&id, "host3", "vm1", 2)), Code::InvalidArgument);
    assert_eq!(c.refused(commit(&id, "host2", "vm2", 2)), Code::InvalidArgument);
    assert_eq!(
        c.refused(commit("m9", "host2", "vm1", 2)),
        Code::MigrationNotFound
    );
    assert_eq!(
        c.refused(abort(&id, "host3", Code::LinkLost)),
        Code::InvalidArgument
    );
}

#[test]
fn a_commit_to_a_host_that_is_down_is_refused() {
    let mut c = Cluster::running();
    let id = c.copying("vm1", "host2");
    c.ok(host_down("host2"));
    assert_eq!(c.refused(commit(&id, "host2", "vm1", 2)), Code::HostDown);
}

#[test]
fn commit_succeeds_while_the_source_host_is_down() {
    let mut c = Cluster::running();
    let id = c.copying("vm1", "host2");
    c.ok(host_down("host1"));
    c.ok(commit(&id, "host2", "vm1", 2));
    assert_eq!(c.vm("vm1").state(), VmState::Running);
    c.ok(host_up("host1", "boot-1"));
    assert!(c.granted("host1").is_empty());
}

#[test]
fn source_vm_failure_aborts_migration_immediately() {
    let mut c = Cluster::running();
    let id = c.copying("vm1", "host2");
    c.ok(report("host1", "vm1", 1, VmState::Failed));
    let migration = c.state.migration(&id).unwrap();
    assert_eq!(migration.phase(), MigrationPhase::Aborted);
    assert_eq!(migration.reason.as_ref().unwrap().code, "source_failed");
    assert!(!c.ok(commit(&id, "host2", "vm1", 2)).current);
    assert_eq!(c.vm("vm1").state(), VmState::Failed);
    assert!(desired(&c.state, "host2").vms.is_empty());
}

#[test]
fn source_failure_after_the_commit_does_not_affect_the_vm() {
    let mut c = Cluster::running();
    let id = c.copying("vm1", "host2");
    c.ok(commit(&id, "host2", "vm1", 2));
    assert!(!c.ok(report("host1", "vm1", 1, VmState::Failed)).current);
    assert_eq!(c.granted("host2"), ["vm1@2"]);
    c.ok(report("host2", "vm1", 2, VmState::Failed));
    assert_eq!(
        c.phase(&id),
        MigrationPhase::Done,
        "the target's failure is the VM's, and nothing is left under way"
    );
    c.ok(finish(&id, 9));
    assert!(
        c.state.migration(&id).unwrap().receipt.is_some(),
        "a late receipt is kept"
    );
}

#[test]
fn stopping_or_deleting_a_vm_aborts_its_uncommitted_migration() {
    for kind in [stop("vm1"), delete("vm1")] {
        let mut c = Cluster::running();
        let id = c.copying("vm1", "host2");
        c.ok(kind);
        assert_eq!(
            c.state.migration(&id).unwrap().reason.as_ref().unwrap().code,
            "vm_stopped"
        );
        assert!(!c.ok(commit(&id, "host2", "vm1", 2)).current);
        assert!(c.granted("host1").is_empty() && c.granted("host2").is_empty());
    }
}

#[test]
fn history_drops_old_migrations_but_keeps_each_vms_latest() {
    let mut c = Cluster::running();
    c.ok(create("vm2"));
    c.run("vm2", "host1");
    let kept = c.ok(plan("vm2", "host2")).migration.unwrap().id;
    c.ok(abort(&kept, "", Code::Cancelled));
    for _ in 0..MIGRATIONS_ENDED_MAX + 5 {
        let id = c.ok(plan("vm1", "host2")).migration.unwrap().id;
        c.ok(abort(&id, "", Code::Cancelled));
    }
    assert_eq!(c.state.migrations().count(), MIGRATIONS_ENDED_MAX);
    assert!(c.state.migration(&kept).is_some());
    assert!(c.state.migration("m2").is_none());
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

#[test]
fn migration_stores_its_forecast_truncated_to_the_limits() {
    let mut c = Cluster::running();
    let forecast = Forecast {
        total_ms: 900,
        bandwidth_source: "receipts".repeat(100),
        windows: vec![DirtyWindow { us: 1, bytes: 2 }; 1_000],
        ..Forecast::default()
    };
    let planned = |forecast| {
        Kind::PlanMigration(PlanMigration {
            vm: "vm1".into(),
            to: "host2".into(),
            forecast,
            ..PlanMigration::default()
        })
    };
    let first = c
        .apply_as("r1", planned(Some(forecast)))
        .unwrap()
        .migration
        .unwrap();
    let kept = first.forecast.clone().unwrap();
    assert_eq!(kept.total_ms, 900);
    assert!(kept.bandwidth_source.len() <= 16 && kept.windows.len() <= 16);
    let again = c.apply_as("r1", planned(None)).unwrap().migration.unwrap();
    assert_eq!(
        again, first,
        "asked again of a leader that does not remember the forecast"
    );
}
