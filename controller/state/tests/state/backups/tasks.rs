//! Tests backup stores, interruption of backups by other work, policies and maintenance.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AddBackupStoreRequest, AdvanceBackupPolicy, BackupJob, BackupPolicy, BackupRetention, BackupStore,
    ConfirmHostOffRequest, DeleteVmBackup, DeleteVmBackupRequest, MaintainBackups, OperationState,
    RemoveBackupStoreRequest, RenameVmRequest, SetBackupPolicyRequest, StateSnapshot, VerifyVmBackups,
    VerifyVmBackupsRequest, backup_job,
};
use drover_state::levels::{BACKUP_HEALTH, BACKUPS};
use drover_state::limits::{BACKUP_ATTEMPTS_MAX, BACKUP_RETRY_MS, OPERATIONS_ENDED_SCHEDULED_MAX};
use drover_state::{State, rows_visited};
use prost::Message;

use crate::backups::support::*;
use crate::common::*;
use crate::operations::steps::cancel;
use crate::recovery::restore::{formed, pieces};
use crate::storage::volume_moves::with_both_pools;

pub const HOUR_MS: u64 = 3_600_000;

pub fn set_policy(change: impl FnOnce(&mut BackupPolicy)) -> Kind {
    let mut policy = BackupPolicy {
        name: "nightly".into(),
        times: vec!["02:00".into()],
        ..BackupPolicy::default()
    };
    change(&mut policy);
    Kind::SetBackupPolicy(SetBackupPolicyRequest {
        policy: Some(policy),
        ..SetBackupPolicyRequest::default()
    })
}

pub fn keep_three(policy: &mut BackupPolicy) {
    policy.keep = Some(BackupRetention {
        last: 3,
        ..BackupRetention::default()
    });
}

/// Advances the clock by a day, and returns the command that starts the backup policy's next run.
pub fn next_run(c: &mut Cluster) -> Kind {
    c.now_ms += 24 * HOUR_MS;
    Kind::AdvanceBackupPolicy(AdvanceBackupPolicy {
        name: "nightly".into(),
        since_ms: c.state.backup_policies().next().unwrap().since_ms,
        to_ms: c.now_ms,
        runs: true,
    })
}

pub fn begin_run(c: &mut Cluster) {
    let run = next_run(c);
    c.ok(run);
    plan_after(c, 0);
}

pub fn verification(c: &Cluster, vm: &str) -> Kind {
    Kind::VerifyVmBackups(VerifyVmBackups {
        asked: Some(VerifyVmBackupsRequest {
            vm: vm.into(),
            ..VerifyVmBackupsRequest::default()
        }),
        uuid: drover_state::uuid_of(c.vm(vm)).to_owned(),
        store: "far".into(),
    })
}

pub fn maintenance_of(job: BackupJob) -> MaintainBackups {
    match job.work {
        Some(backup_job::Work::Maintain(work)) => work,
        other => panic!("{other:?} is no maintenance"),
    }
}

/// Gives the hosts agents that know no options of backup jobs, and so survey no backups.
pub fn without_options(c: &mut Cluster, hosts: &[&str]) {
    for host in hosts {
        let mut spec = backup_host(host);
        spec.supports_backup_options = false;
        c.ok(Kind::RegisterHost(spec));
    }
}

#[test]
fn only_the_job_host_gets_store_secrets_and_no_host_gets_the_store_key() {
    let mut c = with_vm();
    let changed = c.apply_as("r1", add_store(|request, _| request.replace = true));
    c.ok(back_up("vm1"));
    let snapshot = StateSnapshot::decode(c.state.encode().as_slice()).unwrap();
    let shown = format!("{changed:?} {snapshot:?} {:?}", c.state);
    assert!(!shown.contains(SECRET) && !shown.contains(KEY));

    let (host, job) = only_job(&c);
    assert_eq!(host, "host1");
    assert!(!String::from_utf8_lossy(&job.encode_to_vec()).contains(KEY));
    assert_eq!(job.store.unwrap().credentials.unwrap().secret, SECRET);
    let uuid = drover_state::uuid_of(c.vm("vm1"));
    assert_eq!(job.repository.unwrap().folder, format!("vms/{uuid}"));
}

#[test]
fn jobs_prefer_the_host_of_the_vm_and_then_a_host_with_its_pool() {
    let host_of_job = |c: &Cluster, request: Kind| {
        let mut c = c.clone();
        c.ok(request);
        only_job(&c).0
    };
    let mut c = with_vm();
    let source = backed_up(&mut c, "vm1");
    halt(&mut c, "vm1");
    c.ok(start("vm1"));
    c.run("vm1", "host3");
    for request in [verification(&c, "vm1"), restore_as(&source, "vm2")] {
        assert_eq!(host_of_job(&c, request), "host3");
    }

    halt(&mut c, "vm1");
    for host in ["host1", "host3"] {
        let mut spec = backup_host(host);
        spec.pools.retain(|pool| pool != "fast");
        c.ok(Kind::RegisterHost(spec));
    }
    assert_eq!(host_of_job(&c, verification(&c, "vm1")), "host2");
    c.ok(host_down("host2"));
    assert_ne!(host_of_job(&c, verification(&c, "vm1")), "host2");
}

#[test]
fn restores_and_maintenance_that_keep_failing_are_tried_on_three_hosts() {
    for (level, restores) in [(BACKUPS, false), (BACKUPS, true), (BACKUP_HEALTH, false)] {
        let mut ready = with_vm_at(level);
        without_options(&mut ready, &["host4"]);
        let source = backed_up(&mut ready, "vm1");
        let request = if restores {
            restore_as(&source, "vm2")
        } else {
            verification(&ready, "vm1")
        };
        for (code, expected) in [
            (Code::StoreUnreachable, vec![2, 2, 1]),
            (Code::StoreRefused, vec![1, 1, 1]),
            (Code::BackupDamaged, vec![1]),
        ] {
            let (mut c, mut hosts) = (ready.clone(), Vec::new());
            let id = c.ok(request.clone()).operation;
            while let Some(job) = backup_jobs(&c.state).pop() {
                c.ok(job_ended(&job, Some(code)));
                hosts.push(job.0);
                plan_after(&mut c, HOUR_MS);
            }
            let in_a_row: Vec<usize> = hosts.chunk_by(|a, b| a == b).map(<[_]>::len).collect();
            assert_eq!(in_a_row, expected, "{hosts:?}");
            assert_eq!(std::collections::BTreeSet::from_iter(hosts).len(), expected.len());
            assert_eq!(failure_of(&c, &id), Some(code));
        }
    }
}

#[test]
fn object_lock_renewal_stays_on_the_fallback_host() {
    let mut c = with_vm();
    c.ok(add_store(|request, store| {
        (request.replace, store.object_lock_days) = (true, 30);
        store.url = "s3:https://backups.example/vms".into();
    }));
    backed_up(&mut c, "vm1");
    let hosts = [Some(Code::StoreRefused), None, None, None].map(|failure| {
        plan_after(&mut c, 24 * HOUR_MS);
        let job = only_job(&c);
        c.ok(job_ended(&job, failure));
        job.0
    });
    assert_ne!(hosts[0], hosts[1]);
    assert!(hosts[2..].iter().all(|host| *host == hosts[1]), "{hosts:?}");
}

#[test]
fn maintenance_job_skips_host_without_restic() {
    let mut c = with_vm();
    let mut spec = backup_host("host1");
    spec.lacks_restic = true;
    c.ok(Kind::RegisterHost(spec));
    backed_up(&mut c, "vm1");
    c.ok(verification(&c, "vm1"));
    assert_ne!(only_job(&c).0, "host1");
}

#[test]
fn a_host_maintains_one_repository_at_a_time() {
    let mut c = with_vm();
    c.ok(create("vm2"));
    c.run("vm2", "host1");
    for vm in ["vm1", "vm2"] {
        c.ok(verification(&c, vm));
    }
    assert_eq!(plan_after(&mut c, HOUR_MS), 0);
    end_job(&mut c, None);
    plan_after(&mut c, 0);
    assert_eq!(only_job(&c).0, "host1");
}

#[test]
fn a_store_with_bad_settings_is_refused_without_quoting_a_secret() {
    type Change = fn(&mut AddBackupStoreRequest, &mut BackupStore);
    let changes: [(&str, Change); 7] = [
        ("store.url", |_, store| {
            store.url = format!("rest:https://ann:{SECRET}@host/")
        }),
        ("store.url", |_, store| store.url = "backups".into()),
        ("store.url", |_, store| store.url = "s3:https://host".into()),
        ("store.object_lock_days", |_, store| store.object_lock_days = 1),
        ("store.concurrency", |_, store| store.concurrency = 257),
        ("recovery_key", |request, _| request.recovery_key = SECRET.into()),
        ("credentials", |request, store| {
            (request.credentials, store.url) = (None, "s3:https://host/bucket".into());
        }),
    ];
    let mut c = formed("prod", 1_000);
    for (field, change) in changes {
        let fault = c.fault(add_store(change));
        assert_eq!((fault.code, fault.field.as_str()), (Code::InvalidArgument, field));
        assert!(!fault.message.contains(SECRET), "{fault}");
    }
    c.ok(add_store(|_, _| ()));
    let same_url = add_store(|_, store| store.name = "again".into());
    assert_eq!(c.refused(same_url), Code::BackupNameTaken);
}

#[test]
fn store_used_by_a_policy_or_operation_cannot_be_removed() {
    let remove = || {
        Kind::RemoveBackupStore(RemoveBackupStoreRequest {
            name: "far".into(),
            ..RemoveBackupStoreRequest::default()
        })
    };
    let mut c = with_vm();
    c.ok(back_up("vm1"));
    assert_eq!(c.refused(remove()), Code::StoreInUse);
    end_job(&mut c, None);
    let mut with_policy = c.clone();
    with_policy.ok(set_policy(|_| ()));
    assert_eq!(with_policy.refused(remove()), Code::StoreInUse);
    c.ok(remove());
    assert_eq!(status(&c, "vm1").store, "");
}

#[test]
fn backup_interrupted_by_migration_restarts_on_target() {
    let mut c = with_vm();
    let id = c.ok(back_up("vm1")).operation;
    let first = only_job(&c);
    let migration = c.copying("vm1", "host2");
    assert!(!c.ok(job_ended(&first, None)).current);
    assert_eq!(plan_after(&mut c, HOUR_MS), 0);
    let waits_for = operation(&c, &id).steps.remove(0).waits_for.unwrap();
    assert_eq!(waits_for.code, Code::MigrationActive.as_str());

    c.ok(commit(&migration, "host2", "vm1", 2));
    c.ok(report("host2", "vm1", 2, drover_proto::v1::VmState::Running));
    c.ok(finish(&migration, 1));
    plan_after(&mut c, 0);
    let (host, job) = only_job(&c);
    assert_eq!((host.as_str(), take_of(&job).epoch), ("host2", 2));
    assert_ne!(job.id, first.1.id);
    end_job(&mut c, None);
    assert_eq!(operation(&c, &id).state(), OperationState::Succeeded);
    assert!(status(&c, "vm1").last_good.is_some());
}

#[test]
fn backup_of_stopped_vm_is_interrupted_by_start_but_not_rename() {
    let mut c = with_vm();
    halt(&mut c, "vm1");
    let id = c.ok(back_up("vm1")).operation;
    let first = only_job(&c);
    c.ok(Kind::RenameVm(RenameVmRequest {
        name: "vm1".into(),
        new_name: "web".into(),
        ..RenameVmRequest::default()
    }));
    assert_eq!(only_job(&c), first);
    assert!(operation(&c, &id).subjects.contains(&"vm/web".to_owned()));

    c.ok(start("web"));
    c.run("web", "host2");
    assert!(!c.ok(job_ended(&first, None)).current);
    assert_eq!(status(&c, "web").last_good, None);
    c.ok(delete("web"));
    assert_eq!(failure_of(&c, &id), Some(Code::Cancelled));
}

#[test]
fn backup_retries_back_off_and_are_limited() {
    let mut c = with_vm();
    let id = c.ok(back_up("vm1")).operation;
    for attempt in 0..BACKUP_ATTEMPTS_MAX - 1 {
        end_job(&mut c, Some(Code::StoreUnreachable));
        assert_eq!(plan_after(&mut c, BACKUP_RETRY_MS * 4_u64.pow(attempt) - 1), 0);
        assert_eq!(plan_after(&mut c, 1), 1);
    }
    end_job(&mut c, Some(Code::StoreUnreachable));
    assert_eq!(failure_of(&c, &id), Some(Code::StoreUnreachable));
    let failure = status(&c, "vm1").failure.unwrap();
    assert!(failure.message.contains("said by the worker"), "{failure:?}");
    backed_up(&mut c, "vm1");
    assert_eq!(status(&c, "vm1").failure, None);
}

#[test]
fn a_host_with_an_older_agent_gets_no_job() {
    let mut c = with_vm();
    c.ok(Kind::RegisterHost(with_both_pools("host1")));
    assert_eq!(c.refused(back_up("vm1")), Code::BackupUnsupported);
    halt(&mut c, "vm1");
    c.ok(back_up("vm1"));
    assert_eq!(only_job(&c).0, "host2");
}

#[test]
fn policy_run_backs_up_each_vm_once_and_yields_to_user_requests() {
    let mut c = empty_cluster("prod");
    without_options(&mut c, &["host1", "host2", "host3"]);
    c.ok(add_store(|request, store| {
        (request.replace, store.concurrency) = (true, 2)
    }));
    for number in 0..6 {
        c.ok(create(&format!("vm{number}")));
    }
    c.ok(set_policy(|_| ()));
    let run = next_run(&mut c);
    c.ok(run.clone());
    assert_eq!(c.refused(run), Code::Changed);
    c.ok(create("later"));
    assert_eq!(plan_after(&mut c, 0), 2);
    c.ok(back_up("later"));

    let mut order = Vec::new();
    loop {
        let jobs = backup_jobs(&c.state);
        assert!(jobs.len() <= 2 && c.state.operations(true).len() <= 3);
        let Some(oldest) = jobs.iter().min_by_key(|(_, job)| take_of(job).time_ms) else {
            break;
        };
        order.push(take_of(&oldest.1).vm.clone().unwrap().spec.unwrap().name);
        c.ok(job_ended(oldest, None));
        plan_after(&mut c, 0);
    }
    assert_eq!(order, ["vm0", "vm1", "later", "vm2", "vm3", "vm4", "vm5"]);
}

#[test]
fn policy_run_command_cost_is_independent_of_cluster_size() {
    let visits = |vms: usize| {
        let mut c = empty_cluster("prod");
        for number in 0..vms {
            c.ok(create(&format!("vm{number:03}")));
        }
        c.ok(set_policy(|policy| policy.concurrency = 1));
        let run = next_run(&mut c);
        let mut measured = |kind: Option<Kind>| {
            let kind = kind
                .unwrap_or_else(|| drover_state::backup_planner::plan(&c.state, c.now_ms, true).remove(0));
            let command = drover_proto::v1::Command {
                now_ms: c.now_ms,
                kind: Some(kind),
                ..Default::default()
            };
            let before = rows_visited();
            assert_eq!(drover_state::apply(&mut c.state, &command).0.error, None);
            rows_visited() - before
        };
        [measured(Some(run)), measured(None)]
    };
    assert_eq!(visits(2), visits(20));
}

#[test]
fn scheduled_backups_cannot_fill_the_operation_history() {
    let mut c = with_vm();
    without_options(&mut c, &["host1", "host2", "host3"]);
    backed_up(&mut c, "vm1");
    c.ok(set_policy(|_| ()));
    for _ in 0..OPERATIONS_ENDED_SCHEDULED_MAX + 5 {
        let run = next_run(&mut c);
        c.ok(run);
        let command = drover_proto::v1::Command {
            now_ms: c.now_ms,
            caller: "leader".into(),
            kind: drover_state::backup_planner::plan(&c.state, c.now_ms, true).pop(),
            ..Default::default()
        };
        assert_eq!(drover_state::apply(&mut c.state, &command).0.error, None);
        end_job(&mut c, None);
    }
    assert_eq!(
        c.state.operations(false).len(),
        OPERATIONS_ENDED_SCHEDULED_MAX + 1
    );
    assert!(c.state.operation("o1").is_some() && c.state.operation("o2").is_none());
}

#[test]
fn clock_step_during_a_policy_run_does_not_skip_a_new_vm() {
    let mut c = with_vm();
    c.ok(set_policy(|_| ()));
    c.now_ms += 60_000;
    let since_ms = c.state.backup_policies().next().unwrap().since_ms;
    c.ok(Kind::AdvanceBackupPolicy(AdvanceBackupPolicy {
        name: "nightly".into(),
        since_ms,
        to_ms: c.now_ms,
        runs: true,
    }));
    c.ok(Kind::SetClock(drover_proto::v1::SetClock {
        offset_ms: 120_000,
        ..Default::default()
    }));
    plan_after(&mut c, 0);
    assert_eq!(take_of(&only_job(&c).1).policy, "nightly");
}

#[test]
fn clock_step_back_preserves_time_since_the_last_policy_run() {
    let mut c = with_vm();
    c.ok(set_policy(|_| ()));
    let run = next_run(&mut c);
    let run_ms = c.now_ms;
    c.ok(run);
    c.ok(Kind::SetClock(drover_proto::v1::SetClock {
        offset_ms: -3_600_000,
        ..Default::default()
    }));
    assert_eq!(
        c.state.backup_policies().next().unwrap().since_ms,
        run_ms - HOUR_MS
    );
}

#[test]
fn a_vm_is_overdue_after_two_runs_without_a_good_backup_at_level_3() {
    let mut c = with_vm_at(BACKUPS);
    c.ok(set_policy(|_| ()));
    for is_overdue in [false, true] {
        begin_run(&mut c);
        end_job(&mut c, Some(Code::StoreFull));
        assert_eq!(plan_after(&mut c, 0), 0);
        assert_eq!(status(&c, "vm1").overdue, is_overdue);
    }
    backed_up(&mut c, "vm1");
    assert!(!status(&c, "vm1").overdue);
}

#[test]
fn policy_prunes_and_verifies_daily_and_audits_periodically_at_level_3() {
    let mut c = with_vm_at(BACKUPS);
    c.ok(set_policy(|policy| {
        keep_three(policy);
        (policy.verify_days, policy.audit_days) = (2, 2);
    }));
    let mut days = Vec::new();
    for _ in 0..3 {
        begin_run(&mut c);
        let (mut audit, mut parts, mut prunings) = (false, Vec::new(), 0);
        while let Some(job) = backup_jobs(&c.state).pop() {
            if let Some(backup_job::Work::Take(take)) = &job.1.work {
                audit = take.audit;
            } else {
                let work = maintenance_of(job.1.clone());
                prunings += work.retention.len();
                parts.extend((work.verify_parts > 0).then_some((work.verify_part, work.verified_backup)));
            }
            c.ok(job_ended(&job, None));
            plan_after(&mut c, 0);
        }
        days.push((audit, prunings, parts));
    }
    let day = |audit, part, verified: &str| (audit, 1, vec![(part, verified.to_owned())]);
    assert_eq!(
        days,
        [day(false, 1, ""), day(false, 2, ""), day(true, 1, "0000cafe")]
    );
}

#[test]
fn verification_advances_while_pruning_fails_and_does_not_hide_that_failure() {
    let mut c = with_vm();
    c.ok(set_policy(|policy| {
        keep_three(policy);
        policy.verify_days = 5;
    }));
    let (mut parts, mut prunings) = (Vec::new(), 0);
    for _ in 0..3 {
        // The daily check is due a day after the last one began.
        c.now_ms += HOUR_MS;
        begin_run(&mut c);
        while let Some(job) = backup_jobs(&c.state).pop() {
            let mut failure = None;
            if let Some(backup_job::Work::Maintain(work)) = &job.1.work {
                if work.retention.is_empty() {
                    parts.push(work.verify_part);
                } else {
                    (failure, prunings) = (Some(Code::StoreFull), prunings + 1);
                }
            }
            c.ok(job_ended(&job, failure));
            assert_eq!(status(&c, "vm1").maintenance_failure.is_some(), prunings > 0);
            plan_after(&mut c, 0);
        }
    }
    assert_eq!((parts, prunings), (vec![1, 2], 3));
}

#[test]
fn verifying_a_missing_backup_fails_and_is_recorded_only_if_one_existed() {
    let mut c = with_vm();
    let verify = verification(&c, "vm1");
    for was_taken in [false, true] {
        if was_taken {
            backed_up(&mut c, "vm1");
        }
        let id = c.ok(verify.clone()).operation;
        let Kind::ReportBackupJob(mut ended) = job_ended(&only_job(&c), None) else {
            unreachable!()
        };
        ended.result = None;
        c.ok(Kind::ReportBackupJob(ended));
        assert_eq!(failure_of(&c, &id), Some(Code::BackupNotFound));
        let shown = status(&c, "vm1");
        assert_eq!(
            (shown.verified_ms, shown.maintenance_failure.is_some()),
            (0, was_taken)
        );
    }
}

#[test]
fn nothing_is_pruned_in_an_append_only_store_or_for_a_deleted_vm() {
    for is_append_only in [true, false] {
        let mut c = with_vm();
        c.ok(add_store(|request, store| {
            (request.replace, store.append_only) = (true, is_append_only)
        }));
        c.ok(set_policy(keep_three));
        begin_run(&mut c);
        end_job(&mut c, None);
        if !is_append_only {
            halt(&mut c, "vm1");
            c.ok(delete("vm1"));
            assert!(status(&c, "vm1").vm_deleted);
        }
        assert_eq!(plan_after(&mut c, 24 * HOUR_MS), 1);
        let survey = maintenance_of(only_job(&c).1);
        assert!(survey.retention.is_empty() && survey.expire_through.is_empty() && !survey.prune);
    }
}

#[test]
fn lost_pruning_host_blocks_writers_until_confirmed_off() {
    let mut c = with_vm();
    halt(&mut c, "vm1");
    c.ok(set_policy(keep_three));
    begin_run(&mut c);
    end_job(&mut c, None);
    plan_after(&mut c, 0);
    let (pruner, job) = only_job(&c);
    assert_eq!(maintenance_of(job).retention.len(), 1);
    c.ok(back_up("vm1"));
    c.ok(host_down(&pruner));
    assert_eq!(plan_after(&mut c, HOUR_MS), 0);

    c.ok(Kind::ConfirmHostOff(ConfirmHostOffRequest {
        name: pruner,
        ..ConfirmHostOffRequest::default()
    }));
    assert_eq!(plan_after(&mut c, 0), 1);
    assert_eq!(take_of(&only_job(&c).1).policy, "");
}

#[test]
fn prune_retries_on_host_that_holds_repository_lock() {
    let mut c = with_vm();
    c.ok(set_policy(keep_three));
    begin_run(&mut c);
    end_job(&mut c, None);
    let last_good = status(&c, "vm1").last_good.unwrap().id;
    let (away, locked) = (Some(Code::StoreUnreachable), Some(Code::RepositoryLocked));
    let hosts = [away, away, locked, locked, locked, None].map(|failure| {
        plan_after(&mut c, HOUR_MS);
        let job = only_job(&c);
        c.ok(job_ended(&job, failure));
        assert_eq!(maintenance_of(job.1).last_good_backup, last_good);
        job.0
    });
    let is_first = hosts.each_ref().map(|host| *host == hosts[0]);
    assert_eq!(is_first, [true, true, false, true, true, true], "{hosts:?}");
}

#[test]
fn a_restored_cluster_keeps_stores_and_results_and_has_no_jobs() {
    let mut c = with_vm();
    backed_up(&mut c, "vm1");
    let id = c.ok(back_up("vm1")).operation;
    let mut new = formed("prod", 50_000);
    for piece in pieces(&c.state) {
        new.ok(piece);
    }
    assert_eq!(State::decode(&new.state.encode()).unwrap(), new.state);
    assert_eq!(failure_of(&new, &id), Some(Code::Recovering));
    assert!(backup_jobs(&new.state).is_empty() && status(&new, "vm1").last_good.is_some());
}

#[test]
fn partly_deleted_backup_is_no_longer_the_last_good_backup() {
    for is_cancelled in [false, true] {
        let mut c = with_vm();
        let remaining = backed_up(&mut c, "vm1").backup;
        c.now_ms += HOUR_MS;
        let backup = backed_up(&mut c, "vm1").backup;
        assert_eq!(status(&c, "vm1").last_good, backup);
        c.ok(Kind::DeleteVmBackup(DeleteVmBackup {
            asked: Some(DeleteVmBackupRequest {
                vm: "vm1".into(),
                ..DeleteVmBackupRequest::default()
            }),
            backup,
            remaining: remaining.clone(),
        }));
        if is_cancelled {
            c.ok(cancel(&status(&c, "vm1").operation));
        } else {
            end_job(&mut c, Some(Code::BackupDamaged));
        }
        assert_eq!(status(&c, "vm1").last_good, remaining);
    }
}
