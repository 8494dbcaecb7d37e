//! Post-copy log entries: the roles of source and target between the commit and the last page, and the outcomes.

use crate::common::*;
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CreateVm, FailOverVm, MigrationOptions, MigrationPhase, PlanMigration, RaiseFeatureLevel,
    ReportVmRequest, RequestPostCopy, RestartPolicy, VmRole, VmSpec, VmState,
};
use drover_state::desired;
use drover_state::levels::{ENDED_SOURCES, FAILOVER_TO_SOURCES};
use drover_state::preflight::preflight;

fn commit_with_pages_missing(c: &mut Cluster, allowed: bool) -> String {
    let plan = PlanMigration {
        vm: "vm1".into(),
        to: "host2".into(),
        options: Some(MigrationOptions {
            allow_postcopy: allowed,
            ..MigrationOptions::default()
        }),
        ..PlanMigration::default()
    };
    let id = c
        .ok(Kind::PlanMigration(plan))
        .migration
        .expect("it is planned")
        .id;
    c.ok(advance(&id, MigrationPhase::Preparing, ""));
    c.ok(advance(&id, MigrationPhase::PreCopy, "127.0.0.1:9000"));
    id
}

fn missing(id: &str) -> Kind {
    match commit(id, "host2", "vm1", 2) {
        Kind::CommitHandover(mut commit) => {
            commit.post_copy = true;
            Kind::CommitHandover(commit)
        }
        other => other,
    }
}

#[test]
fn source_memory_stays_reserved_until_post_copy_completes() {
    let mut c = Cluster::running();
    let id = commit_with_pages_missing(&mut c, true);
    assert!(c.ok(missing(&id)).current);
    assert_eq!(c.phase(&id), MigrationPhase::PostCopy);
    assert_eq!(
        (c.granted("host1"), c.granted("host2")),
        (vec![], vec!["vm1@2".to_owned()])
    );
    let source = &desired(&c.state, "host1").vms[0];
    assert_eq!((source.role(), source.epoch), (VmRole::PostCopySource, 1));
    let used = |c: &Cluster, host: &str| c.state.usage(host).memory_mib;
    assert_eq!(used(&c, "host1"), used(&c, "host2"), "its memory is still there");
    assert!(used(&c, "host1") > 0);
    assert!(c.ok(missing(&id)).current, "asked again it is committed still");
    assert_eq!(c.refused(abort(&id, "", Code::Cancelled)), Code::MigrationEnded);
    assert_eq!(
        c.refused(abort(&id, "host1", Code::LinkLost)),
        Code::MigrationEnded
    );
    assert_eq!(c.refused(plan("vm1", "host3")), Code::MigrationActive);
    c.ok(finish(&id, 5));
    assert_eq!(c.phase(&id), MigrationPhase::Done);
    assert!(c.state.migration(&id).unwrap().reason.is_none());
    assert!(desired(&c.state, "host1").vms.is_empty());
    assert_eq!(used(&c, "host1"), 0);
}

#[test]
fn run_ending_during_post_copy_ends_the_migration_with_a_reason() {
    let mut c = Cluster::running();
    let id = commit_with_pages_missing(&mut c, true);
    c.ok(missing(&id));
    let mut lost = ReportVmRequest {
        host: "host2".into(),
        vm: "vm1".into(),
        epoch: 2,
        ..ReportVmRequest::default()
    };
    lost.set_state(VmState::Failed);
    lost.reason = Some(drover_proto::ApiError::new(Code::PostCopyLost, "1000 pages were missing").into());
    c.ok(Kind::ReportVm(lost));
    let migration = c.state.migration(&id).unwrap();
    assert_eq!(
        (migration.phase(), migration.ended_in()),
        (MigrationPhase::Done, MigrationPhase::PostCopy)
    );
    assert_eq!(
        migration.reason.as_ref().unwrap().code,
        Code::PostCopyLost.as_str()
    );
    assert_eq!(migration.receipt, None);
    assert_eq!(c.vm("vm1").state(), VmState::Failed);
    assert!(
        desired(&c.state, "host1").vms.is_empty() && desired(&c.state, "host2").vms.is_empty(),
        "nobody is needed any more"
    );
}

#[test]
fn post_copy_failure_event_includes_reason() {
    let mut c = Cluster::running();
    let id = commit_with_pages_missing(&mut c, true);
    c.ok(missing(&id));
    let events = c.events_of(Kind::ReportVm(ReportVmRequest {
        host: "host2".into(),
        vm: "vm1".into(),
        epoch: 2,
        state: VmState::Failed.into(),
        reason: Some(drover_proto::ApiError::new(Code::PostCopyLost, "the source is gone").into()),
        ..ReportVmRequest::default()
    }));
    let expected = "migration.done: vm1: host1 -> host2, ended before all pages had arrived: the source is gone [postcopy_lost]";
    assert!(events.iter().any(|event| event == expected), "{events:?}");
}

fn target_knows_that_the_source_ended(c: &Cluster) -> bool {
    let told = desired(&c.state, "host2");
    told.vms[0].migration.as_ref().unwrap().source_ended
}

#[test]
fn post_copy_target_is_notified_when_source_vmm_exits() {
    let mut c = Cluster::running();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: ENDED_SOURCES,
    }));
    let id = commit_with_pages_missing(&mut c, true);
    c.ok(missing(&id));
    assert_eq!(
        c.refused(abort(&id, "host2", Code::PostCopyLost)),
        Code::MigrationEnded
    );
    assert!(!target_knows_that_the_source_ended(&c));
    let before = desired(&c.state, "host2").revision;
    c.ok(abort(&id, "host1", Code::PostCopyLost));
    assert!(target_knows_that_the_source_ended(&c));
    assert_ne!(desired(&c.state, "host2").revision, before);
    // A source also exits normally after sending its last page, so the migration can still succeed.
    assert_eq!(c.phase(&id), MigrationPhase::PostCopy);
    c.ok(finish(&id, 5));
    assert_eq!(c.state.migration(&id).unwrap().reason, None);
}

#[test]
fn post_copy_target_is_notified_when_source_host_is_confirmed_off() {
    let mut c = Cluster::running();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: ENDED_SOURCES,
    }));
    let id = commit_with_pages_missing(&mut c, true);
    c.ok(missing(&id));
    c.ok(host_down("host1"));
    assert!(!target_knows_that_the_source_ended(&c));
    c.ok(Kind::ConfirmHostOff(drover_proto::v1::ConfirmHostOffRequest {
        name: "host1".into(),
        ..Default::default()
    }));
    assert!(target_knows_that_the_source_ended(&c));
}

#[test]
fn failover_after_target_loss_reuses_the_vms_capacity_on_the_source() {
    for level in [FAILOVER_TO_SOURCES - 1, FAILOVER_TO_SOURCES] {
        let mut c = Cluster::new();
        let spec = Some(VmSpec {
            memory_mib: HOST_MEMORY_MIB,
            restart: RestartPolicy::OnFailure.into(),
            ..vm_spec("vm1")
        });
        c.ok(Kind::CreateVm(CreateVm { spec, start: true }));
        c.run("vm1", "host1");
        c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        let id = commit_with_pages_missing(&mut c, true);
        c.ok(missing(&id));
        c.ok(host_down("host2"));

        let fail_over = Kind::FailOverVm(FailOverVm {
            vm: "vm1".into(),
            expected_epoch: 2,
            host: "host1".into(),
            reason: None,
        });
        if level < FAILOVER_TO_SOURCES {
            assert!(c.apply(fail_over).is_err());
            continue;
        }
        c.ok(fail_over);
        assert_eq!((c.epoch("vm1"), c.phase(&id)), (3, MigrationPhase::Done));
        assert_eq!(c.state.usage("host1").memory_mib, HOST_MEMORY_MIB);
    }
}

#[test]
fn commit_with_missing_pages_requires_post_copy_to_be_allowed() {
    let mut c = Cluster::running();
    let id = commit_with_pages_missing(&mut c, false);
    assert_eq!(c.refused(missing(&id)), Code::InvalidArgument);
    assert_eq!(c.phase(&id), MigrationPhase::PreCopy);
}

fn want(id: &str) -> Kind {
    Kind::RequestPostCopy(RequestPostCopy { id: id.into() })
}

/// Registers host2 with `told` as its reported post-copy support.
fn says_of_post_copy(c: &mut Cluster, told: &str) {
    let spec = drover_proto::v1::HostSpec {
        post_copy: told.into(),
        ..host_spec("host2")
    };
    c.ok(Kind::RegisterHost(spec));
}

#[test]
fn user_can_request_allowed_post_copy_at_any_time_before_the_commit() {
    let mut c = Cluster::running();
    let id = commit_with_pages_missing(&mut c, true);
    let before = desired(&c.state, "host1").revision;
    c.ok(want(&id));
    assert!(c.state.migration(&id).unwrap().post_copy_wanted);
    let told = desired(&c.state, "host1");
    assert_ne!(told.revision, before, "the source's agent learns of it");
    assert!(told.vms[0].migration.as_ref().unwrap().post_copy_wanted);
    let events = c.state.events_after(0, usize::MAX).count();
    c.ok(want(&id));
    assert_eq!(
        c.state.events_after(0, usize::MAX).count(),
        events,
        "asked again it is old news"
    );
    c.ok(missing(&id));
    c.ok(want(&id));
    c.ok(finish(&id, 5));
    assert_eq!(c.refused(want(&id)), Code::MigrationEnded);
    assert_eq!(c.refused(want("m99")), Code::MigrationNotFound);
}

#[test]
fn post_copy_is_rejected_if_not_allowed_or_unsupported_by_the_target() {
    let mut c = Cluster::running();
    let id = commit_with_pages_missing(&mut c, false);
    assert_eq!(c.refused(want(&id)), Code::PostCopyNotAllowed);
    assert!(!c.state.migration(&id).unwrap().post_copy_wanted);
    c.ok(abort(&id, "", Code::Cancelled));
    says_of_post_copy(&mut c, "userfaultfd is denied");
    let id = commit_with_pages_missing(&mut c, true);
    assert_eq!(c.refused(want(&id)), Code::PostCopyUnavailable);
}

#[test]
fn missing_post_copy_support_is_only_a_preflight_warning() {
    let mut c = Cluster::running();
    let plan = |allow_postcopy| PlanMigration {
        vm: "vm1".into(),
        to: "host2".into(),
        options: Some(MigrationOptions {
            allow_postcopy,
            ..MigrationOptions::default()
        }),
        ..PlanMigration::default()
    };
    let found = |c: &Cluster, allowed| {
        let found = preflight(&c.state, &plan(allowed)).unwrap();
        assert_eq!(found.refusal(), None);
        let finding = found
            .checks
            .into_iter()
            .find(|finding| finding.check == "post_copy");
        finding.map(|finding| finding.outcome.map_err(|fault| (fault.code, fault.message)))
    };
    assert_eq!(found(&c, false), None, "it was not asked for");
    assert!(found(&c, true).unwrap().is_ok());
    says_of_post_copy(&mut c, "userfaultfd is denied");
    let (code, message) = found(&c, true).unwrap().unwrap_err();
    assert_eq!(code, Code::PostCopyUnavailable);
    assert!(message.contains("userfaultfd is denied"), "{message}");
    says_of_post_copy(&mut c, "ok");
    assert!(found(&c, true).unwrap().is_ok());
}
