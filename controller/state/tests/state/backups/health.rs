//! Tests that each problem of backups reaches the status and the events until it is mended, and the work that follows.

use drover_proto::backups::id_number;
use drover_proto::v1::backup_job::Work;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BackupConsistency, BackupHealth, BackupJobResult, BackupPolicy, BackupSource, BackupStore, BackupUsage,
    ChangeVmRequest, DeleteVmBackup, DeleteVmBackupRequest, MaintainBackups, NoteBackupStore,
    NoteClusterBackup, OperationState, Reason, SetVolumeBackupRequest, SuspectedDamage,
};
use drover_proto::{ApiError, Code};
use drover_state::levels::BACKUPS;
use drover_state::limits::{RESTORE_RETRY_MS_MAX, SCHEDULED_BACKUP_ATTEMPTS_MAX};
use drover_state::{backup_planner, rows_visited};

use crate::backups::support::*;
use crate::backups::tasks::{
    HOUR_MS, begin_run, keep_three, maintenance_of, set_policy, verification, without_options,
};
use crate::common::*;
use crate::recovery::restore::{formed, pieces};

const DAY_MS: u64 = 24 * HOUR_MS;
const HOSTS: [&str; 3] = ["host1", "host2", "host3"];

fn said(code: Code) -> Reason {
    ApiError::new(code, "said by the worker").to_reason()
}

fn ids(sources: &[&BackupSource]) -> Vec<u32> {
    let backups = sources.iter().flat_map(|source| &source.backup);
    backups.map(|backup| id_number(&backup.id).unwrap()).collect()
}

/// A cluster in which vm1 has an old and a new backup.
fn with_backups() -> (Cluster, BackupSource, BackupSource) {
    let mut c = with_vm();
    let (old, new) = (backed_up(&mut c, "vm1"), backed_up(&mut c, "vm1"));
    (c, old, new)
}

fn change_store(change: impl FnOnce(&mut BackupStore)) -> Kind {
    add_store(|request, store| {
        request.replace = true;
        change(store);
    })
}

fn change_policy(change: impl FnOnce(&mut BackupPolicy)) -> Kind {
    let Kind::SetBackupPolicy(mut request) = set_policy(change) else {
        unreachable!()
    };
    request.replace = true;
    Kind::SetBackupPolicy(request)
}

fn note(change: impl FnOnce(&mut NoteBackupStore)) -> Kind {
    let mut note = NoteBackupStore {
        store: "far".into(),
        ..NoteBackupStore::default()
    };
    change(&mut note);
    Kind::NoteBackupStore(note)
}

fn deletion(source: &BackupSource) -> Kind {
    Kind::DeleteVmBackup(DeleteVmBackup {
        asked: Some(DeleteVmBackupRequest {
            vm: "vm1".into(),
            ..DeleteVmBackupRequest::default()
        }),
        backup: source.backup.clone(),
        remaining: None,
    })
}

fn work(c: &Cluster) -> MaintainBackups {
    maintenance_of(only_job(c).1)
}

fn end_with(c: &mut Cluster, change: impl FnOnce(&mut BackupJobResult)) {
    let Kind::ReportBackupJob(mut ended) = job_ended(&only_job(c), None) else {
        unreachable!()
    };
    change(ended.result.as_mut().unwrap());
    c.ok(Kind::ReportBackupJob(ended));
}

/// Ends a maintenance job that has found these backups, the newest first.
fn end_survey(c: &mut Cluster, intact: &[&BackupSource], change: impl FnOnce(&mut BackupHealth)) {
    let mut health = BackupHealth {
        known: ids(intact),
        ..BackupHealth::default()
    };
    change(&mut health);
    end_with(c, |result| {
        result.health = Some(health);
        result.newest_intact = intact.first().and_then(|source| source.backup.clone());
    });
}

/// Begins the policy's next run, and ends the maintenance that precedes its backup.
fn begin_backup(c: &mut Cluster) {
    begin_run(c);
    while matches!(only_job(c).1.work, Some(Work::Maintain(_))) {
        end_job(c, None);
        plan_after(c, 0);
    }
}

/// Ends all work that is due, and returns the number of prunings.
fn end_due_work(c: &mut Cluster) -> usize {
    let mut prunings = 0;
    loop {
        plan_after(c, 0);
        let Some(job) = backup_jobs(&c.state).pop() else {
            return prunings;
        };
        prunings +=
            usize::from(matches!(&job.1.work, Some(Work::Maintain(work)) if !work.retention.is_empty()));
        c.ok(job_ended(&job, None));
    }
}

fn count_events(c: &Cluster, kind: &str, words: &str) -> usize {
    let events = c.state.events_after(0, usize::MAX);
    events
        .filter(|event| event.kind == kind && event.message.contains(words))
        .count()
}

/// Checks that the status of vm1 has these problems, and that events have announced exactly these. In a cluster without a
/// policy, `unscheduled` has no event and is left out.
#[track_caller]
fn assert_problems(c: &mut Cluster, expected: &[&str]) {
    let mut kinds: Vec<String> = status(c, "vm1")
        .problems
        .into_iter()
        .map(|problem| problem.kind)
        .collect();
    kinds.dedup();
    kinds.retain(|kind| kind != "unscheduled" || c.state.backup_policies().next().is_some());
    assert_eq!(kinds, expected);
    for kind in backup_planner::plan(&c.state, c.now_ms, true) {
        if matches!(kind, Kind::AnnounceBackupProblems(_)) {
            c.ok(kind.clone());
            assert_eq!(c.refused(kind), Code::Changed);
        }
    }
    let open = |begun: &str, ended: &str| {
        count_events(c, "backup.problem", begun) - count_events(c, "backup.problem_ended", ended)
    };
    assert_eq!(open("", ""), expected.len());
    for kind in expected {
        assert_eq!(
            open(&format!("in store far: {kind}: "), &format!("\"{kind}\"")),
            1,
            "{kind}"
        );
    }
}

#[test]
fn damaged_and_missing_backups_are_reported_until_they_are_repaired() {
    for kind in ["damaged", "missing"] {
        let (mut c, old, new) = with_backups();
        let id = c.ok(verification(&c, "vm1")).operation;
        assert_eq!(work(&c).health.unwrap().known, ids(&[&new, &old]));
        end_survey(&mut c, &[&old], |health| match kind {
            "damaged" => health.damaged = ids(&[&new]),
            _ => health.missing = ids(&[&new]),
        });
        assert_eq!(failure_of(&c, &id), Some(Code::BackupDamaged));
        assert_problems(&mut c, &[kind]);
        assert_eq!(plan_after(&mut c, 0), 0);
        assert_eq!(status(&c, "vm1").last_good, old.backup);
        assert!(status(&c, "vm1").maintenance_failure.is_some());
        let mut listed = new.backup.clone().unwrap();
        c.state.mark_backup(&mut listed);
        assert_eq!(listed.damage.is_some(), kind == "damaged");

        let mut unrepaired = c.clone();
        backed_up(&mut unrepaired, "vm1");
        halt(&mut unrepaired, "vm1");
        unrepaired.ok(delete("vm1"));
        assert_problems(&mut unrepaired, &[kind]);

        c.ok(verification(&c, "vm1"));
        end_survey(&mut c, &[&new, &old], |_| ());
        assert_problems(&mut c, &[]);
        assert_eq!(status(&c, "vm1").last_good, new.backup);
    }
}

#[test]
fn each_sign_of_damage_causes_a_full_verification() {
    for sign in [
        "damage",
        "generation",
        "empty",
        "older",
        "restore",
        "zeros",
        "leader",
    ] {
        let (mut c, old, _) = with_backups();
        let first = old.backup.clone().unwrap();
        c.ok(match sign {
            "restore" | "zeros" => restore_as(&old, "vm2"),
            "leader" => note(|note| {
                note.suspected.push(SuspectedDamage {
                    uuid: first.uuid.clone(),
                    reason: Some(said(Code::BackupDamaged)),
                })
            }),
            _ => back_up("vm1"),
        });
        match sign {
            "damage" => end_with(&mut c, |result| result.damage = Some(said(Code::BackupDamaged))),
            "generation" => end_with(&mut c, |result| result.backup.as_mut().unwrap().generation = 2),
            "empty" => end_with(&mut c, |result| result.previous_backup = Some(String::new())),
            "older" => end_with(&mut c, |result| result.previous_backup = Some(first.id)),
            "restore" => end_job(&mut c, Some(Code::BackupDamaged)),
            "zeros" => end_with(&mut c, |result| result.zeroed_bytes = 512),
            _ => {}
        }
        assert_problems(&mut c, &["damaged"]);
        assert_eq!(plan_after(&mut c, 0), 1, "{sign}");
        assert_eq!(work(&c).verify_parts, 1);
        let last = BackupSource {
            backup: status(&c, "vm1").last_good,
            vm: None,
        };
        end_survey(&mut c, &[&last], |_| ());
        assert_problems(&mut c, &[]);
    }
}

#[test]
fn suspicion_outlasts_an_earlier_verification_and_is_then_verified_daily() {
    let (mut c, old, new) = with_backups();
    c.ok(verification(&c, "vm1"));
    c.ok(restore_as(&old, "vm2"));
    let read = backup_jobs(&c.state)
        .into_iter()
        .find(|(_, job)| matches!(job.work, Some(Work::Read(_))));
    c.ok(job_ended(&read.unwrap(), Some(Code::BackupDamaged)));
    end_survey(&mut c, &[&new, &old], |_| ());
    assert_problems(&mut c, &["damaged"]);
    plan_after(&mut c, 0);
    end_job(&mut c, Some(Code::BackupDamaged));
    assert_eq!(plan_after(&mut c, HOUR_MS), 0);
    plan_after(&mut c, DAY_MS);
    assert_eq!(work(&c).verify_parts, 1);
}

#[test]
fn older_worker_does_not_clear_damage_of_older_generations() {
    let (mut c, ..) = with_backups();
    c.ok(back_up("vm1"));
    end_with(&mut c, |result| result.backup.as_mut().unwrap().generation = 2);
    let id = c.ok(verification(&c, "vm1")).operation;
    let newest = status(&c, "vm1").last_good.unwrap().id;
    end_with(&mut c, |result| result.newest_backup = newest);
    assert_eq!(operation(&c, &id).notes[0].code, Code::BackupUnsupported.as_str());
    assert_problems(&mut c, &["damaged"]);
}

#[test]
fn store_failure_has_one_event_for_the_whole_store() {
    let (mut c, ..) = with_backups();
    for code in [Code::StoreUnreachable, Code::StoreRefused] {
        c.ok(note(|note| note.failure = Some(said(code))));
    }
    assert_eq!(status(&c, "vm1").problems[0].kind, "store-failed");
    assert_eq!(plan_after(&mut c, 0), 0);
    c.ok(note(|_| ()));
    assert_problems(&mut c, &[]);
    assert_eq!(
        ["backup.store_failed", "backup.store_recovered"].map(|kind| count_events(&c, kind, "")),
        [1, 1]
    );
}

#[test]
fn manual_backup_does_not_hide_a_failing_policy() {
    let mut c = with_vm();
    c.ok(set_policy(|_| ()));
    for expected in [&["failed"][..], &["failed", "overdue"]] {
        begin_backup(&mut c);
        end_job(&mut c, Some(Code::StoreRefused));
        backed_up(&mut c, "vm1");
        assert_problems(&mut c, expected);
    }
    let shown = status(&c, "vm1");
    assert!(shown.failure.is_some() && shown.overdue && shown.problems[0].policy == "nightly");
    begin_backup(&mut c);
    end_job(&mut c, None);
    assert_problems(&mut c, &[]);
}

#[test]
fn vm_that_leaves_its_policy_is_unscheduled_until_that_is_confirmed() {
    let label = |label: &str| {
        Kind::ChangeVm(ChangeVmRequest {
            vm: "vm1".into(),
            set_labels: vec![label.into()],
            ..ChangeVmRequest::default()
        })
    };
    let mut c = with_vm();
    c.ok(label("env=prod"));
    c.ok(set_policy(|policy| policy.labels = vec!["env=prod".into()]));
    begin_backup(&mut c);
    end_job(&mut c, None);
    for (change, mend) in [
        (label("env=production"), label("env=prod")),
        (change_policy(|policy| policy.paused = true), label("backup=none")),
    ] {
        c.ok(change);
        assert_problems(&mut c, &["unscheduled"]);
        c.ok(mend);
        assert_problems(&mut c, &[]);
    }
}

#[test]
fn vm_with_a_disk_is_unscheduled_until_a_policy_selects_it_or_it_opts_out() {
    let opt_out = Kind::ChangeVm(ChangeVmRequest {
        vm: "vm1".into(),
        set_labels: vec!["backup=none".into()],
        ..ChangeVmRequest::default()
    });
    let exclude = Kind::SetVolumeBackup(SetVolumeBackupRequest {
        name: "data".into(),
        excluded: true,
        ..SetVolumeBackupRequest::default()
    });
    let kinds = |c: &Cluster, vm| Vec::from_iter(status(c, vm).problems.into_iter().map(|found| found.kind));
    for mend in [set_policy(|_| ()), opt_out, exclude] {
        let mut c = with_vm();
        c.ok(create_with_disks("diskless", &[]));
        assert!(kinds(&c, "diskless").is_empty());
        assert_eq!(kinds(&c, "vm1"), ["unscheduled"]);
        backed_up(&mut c, "vm1");
        assert_eq!(
            kinds(&c, "vm1"),
            ["unscheduled"],
            "a manual backup is no schedule"
        );
        c.ok(mend);
        assert!(kinds(&c, "vm1").is_empty());
    }
}

#[test]
fn cluster_says_that_its_state_is_unsaved_until_a_store_receives_it() {
    let says = |c: &Cluster| c.state.missing_cluster_backup().unwrap().message;
    assert!(says(&formed("prod", 1_000)).contains("ctl backup store add"));
    let mut c = with_vm();
    assert!(says(&c).contains("--cluster-backup-minutes"));
    c.ok(change_store(|store| store.cluster_backup_minutes = 60));
    assert!(says(&c).contains("yet"));
    c.ok(Kind::NoteClusterBackup(NoteClusterBackup {
        store: "far".into(),
        saved_ms: c.now_ms,
        failure: None,
    }));
    assert_eq!(c.state.missing_cluster_backup(), None);
    c.ok(change_store(|store| store.cluster_backup_minutes = 0));
    assert!(says(&c).contains("--cluster-backup-minutes"));
}

#[test]
fn warning_of_a_policy_lasts_until_its_next_backup() {
    let mut c = with_vm();
    c.ok(set_policy(|_| ()));
    begin_backup(&mut c);
    end_with(&mut c, |result| {
        result.backup.as_mut().unwrap().warnings = vec![said(Code::BackupDegraded)]
    });
    assert_eq!(status(&c, "vm1").problems.len(), 1);
    backed_up(&mut c, "vm1");
    assert_problems(&mut c, &["degraded"]);
    begin_backup(&mut c);
    end_job(&mut c, None);
    assert_problems(&mut c, &[]);
}

#[test]
fn lost_freeze_is_noticed_with_an_older_agent() {
    use BackupConsistency::{CrashConsistent, Quiesced};
    let mut c = with_vm();
    without_options(&mut c, &HOSTS);
    c.ok(set_policy(|_| ()));
    let problems = [
        CrashConsistent,
        Quiesced,
        CrashConsistent,
        CrashConsistent,
        Quiesced,
    ]
    .map(|consistency| {
        begin_backup(&mut c);
        end_with(&mut c, |result| {
            result.backup.as_mut().unwrap().set_consistency(consistency)
        });
        status(&c, "vm1").problems.len()
    });
    assert_eq!(problems, [0, 0, 1, 1, 0]);
}

#[test]
fn failed_pruning_is_reported_and_makes_no_backup_count_as_missing() {
    let (mut c, old, new) = with_backups();
    c.ok(prune_backups(&new));
    assert_eq!(work(&c).health.unwrap().known, ids(&[&new, &old]));
    end_job(&mut c, Some(Code::StoreFull));
    assert_problems(&mut c, &["maintenance-failed"]);
    c.ok(prune_backups(&new));
    assert_eq!(work(&c).health.unwrap().known, ids(&[&new]));
    end_survey(&mut c, &[&new], |_| ());
    assert_problems(&mut c, &[]);
}

#[test]
fn adopted_backup_is_missing_only_if_no_newer_one_exists() {
    let (_, old, new) = with_backups();
    for (found, expected) in [(vec![&new], vec![]), (vec![], vec!["missing"])] {
        let mut c = with_vm();
        c.ok(note(|note| note.found.extend(old.backup.clone())));
        assert_eq!(status(&c, "vm1").last_good, old.backup);
        plan_after(&mut c, DAY_MS);
        assert!(work(&c).health.unwrap().known.is_empty());
        end_survey(&mut c, &found, |_| ());
        assert_problems(&mut c, &expected);
    }
}

#[test]
fn full_store_and_lower_retention_cause_pruning_and_the_run_is_made_up() {
    let mut c = with_vm();
    c.ok(set_policy(keep_three));
    begin_backup(&mut c);
    assert_eq!(end_due_work(&mut c), 1);
    begin_backup(&mut c);
    for prunings in [1, 0] {
        assert_eq!(take_of(&only_job(&c).1).policy, "nightly");
        end_job(&mut c, Some(Code::StoreFull));
        assert_eq!(end_due_work(&mut c), prunings);
        assert_problems(&mut c, &["failed"]);
        plan_after(&mut c, HOUR_MS);
    }
    assert_eq!(end_due_work(&mut c), 1);
    assert_problems(&mut c, &[]);
    for (last, prunings) in [(3, 0), (1, 1)] {
        c.ok(change_policy(|policy| {
            policy.keep.get_or_insert_default().last = last
        }));
        assert_eq!(end_due_work(&mut c), prunings);
    }
}

#[test]
fn audits_read_daily_slices_and_yield_to_the_backup() {
    let slice = |c: &Cluster| {
        take_of(&only_job(c).1)
            .audit_slice
            .map(|slice| (slice.first, slice.count))
    };
    let mut c = with_vm();
    c.ok(set_policy(|policy| policy.audit_days = 5));
    for (skipped_days, expected) in [(0, None), (0, Some((0, 1))), (2, Some((1, 3)))] {
        c.now_ms += skipped_days * DAY_MS;
        begin_backup(&mut c);
        assert_eq!(slice(&c), expected);
        end_with(&mut c, |result| result.audited_slice = true);
    }
    c.now_ms += 10 * DAY_MS;
    begin_backup(&mut c);
    for code in [Code::BackupInterrupted, Code::SnapshotFailed] {
        assert!(take_of(&only_job(&c).1).audit);
        end_job(&mut c, Some(code));
        plan_after(&mut c, HOUR_MS);
    }
    assert!(!take_of(&only_job(&c).1).audit);
    end_job(&mut c, None);
    assert_problems(&mut c, &["degraded"]);
    begin_backup(&mut c);
    assert_eq!(slice(&c), Some((4, 1)));
    end_with(&mut c, |result| result.audited_slice = true);
    assert_problems(&mut c, &[]);
}

#[test]
fn restore_passes_scheduled_backups_and_interrupts_scheduled_pruning() {
    let (mut c, old, _) = with_backups();
    c.ok(change_store(|store| store.concurrency = 1));
    c.ok(set_policy(keep_three));
    begin_backup(&mut c);
    let mut busy = c.clone();
    for name in ["vm2", "vm3"] {
        busy.ok(restore_as(&old, name));
        assert_eq!(backup_jobs(&busy.state).len(), 2);
    }

    end_job(&mut c, None);
    plan_after(&mut c, 0);
    assert_eq!(work(&c).retention.len(), 1);
    c.ok(restore_as(&old, "vm2"));
    end_job(&mut c, Some(Code::RepositoryLocked));
    assert_eq!(plan_after(&mut c, 0), 0);
    plan_after(&mut c, RESTORE_RETRY_MS_MAX);
    end_job(&mut c, None);
    assert!(c.state.vm("vm2").is_some());
    assert_eq!(end_due_work(&mut c), 1);
}

#[test]
fn restore_waits_for_a_store_that_is_away_and_tries_three_hosts() {
    let (mut c, old, _) = with_backups();
    c.ok(Kind::RegisterHost(backup_host("host4")));
    let id = c.ok(restore_as(&old, "vm2")).operation;
    let mut hosts = std::collections::BTreeSet::new();
    for _ in 0..5 * SCHEDULED_BACKUP_ATTEMPTS_MAX {
        hosts.insert(only_job(&c).0);
        end_job(&mut c, Some(Code::StoreUnreachable));
        end_removals(&mut c);
        plan_after(&mut c, RESTORE_RETRY_MS_MAX);
    }
    end_job(&mut c, None);
    assert_eq!(
        (operation(&c, &id).state(), hosts.len()),
        (OperationState::Succeeded, 3)
    );
}

#[test]
fn protection_holds_from_its_request_and_needs_a_newer_agent() {
    let (mut c, old, new) = with_backups();
    c.ok(verification(&c, "vm1"));
    c.ok(protect_backup(&old));
    end_survey(&mut c, &[&new, &old], |_| ());
    assert_eq!(c.refused(deletion(&old)), Code::BackupProtected);
    plan_after(&mut c, 0);
    end_survey(&mut c, &[&new, &old], |health| health.protected = ids(&[&old]));
    assert_eq!(count_events(&c, "backup.protected", ""), 1);

    c.ok(deletion(&new));
    assert!(work(&c).has_protected);
    without_options(&mut c, &HOSTS);
    assert!(backup_jobs(&c.state).is_empty());
    assert_eq!(c.refused(deletion(&new)), Code::BackupUnsupported);
}

#[test]
fn protection_ends_only_when_a_job_has_removed_the_mark() {
    let (mut c, old, new) = with_backups();
    c.ok(protect_backup(&old));
    end_survey(&mut c, &[&new, &old], |health| health.protected = ids(&[&old]));
    let Kind::ProtectVmBackup(mut unprotect) = protect_backup(&old) else {
        unreachable!()
    };
    unprotect.asked.as_mut().unwrap().protected = false;
    c.ok(Kind::ProtectVmBackup(unprotect));
    end_job(&mut c, Some(Code::BackupInterrupted));
    assert_eq!(c.refused(deletion(&old)), Code::BackupProtected);

    plan_after(&mut c, HOUR_MS);
    assert_eq!(work(&c).unprotect, [old.backup.clone().unwrap().id]);
    end_survey(&mut c, &[&new, &old], |_| ());
    assert_eq!(count_events(&c, "backup.unprotected", ""), 1);
    c.ok(deletion(&old));
}

#[test]
fn total_bandwidth_is_shared_by_backups_and_does_not_slow_restores() {
    let limit_kib_s = |c: &Cluster| only_job(c).1.store.unwrap().limit_kib_s();
    let (mut c, old, _) = with_backups();
    c.ok(change_store(|store| {
        (store.concurrency, store.total_bandwidth_kib_s) = (8, Some(1_200))
    }));
    c.ok(back_up("vm1"));
    assert_eq!(limit_kib_s(&c), Some(150));
    end_job(&mut c, None);

    without_options(&mut c, &HOSTS);
    assert_eq!(c.refused(back_up("vm1")), Code::BackupUnsupported);
    c.ok(restore_as(&old, "vm2"));
    assert_eq!(limit_kib_s(&c), None);
}

#[test]
fn usage_of_a_store_sums_the_last_surveys_including_those_of_deleted_vms() {
    let usage = |stored_bytes, unused_bytes| {
        Some(BackupUsage {
            stored_bytes,
            unused_bytes,
        })
    };
    let (mut c, ..) = with_backups();
    c.ok(create("vm2"));
    c.run("vm2", "host2");
    assert_eq!(c.state.backup_usage("far"), None);
    for (vm, measured) in [
        ("vm1", usage(900, 90)),
        ("vm1", usage(100, 10)),
        ("vm2", usage(20, 2)),
    ] {
        let last = backed_up(&mut c, vm);
        c.ok(verification(&c, vm));
        end_survey(&mut c, &[&last], |health| health.usage = measured);
        assert_eq!(status(&c, vm).usage, measured);
    }
    halt(&mut c, "vm1");
    c.ok(delete("vm1"));
    assert_eq!(
        ["far", "other"].map(|store| c.state.backup_usage(store)),
        [usage(120, 12), None]
    );
}

#[test]
fn object_lock_is_renewed_by_an_older_agent_only_if_there_is_no_newer_one() {
    let (mut c, ..) = with_backups();
    c.ok(change_store(|store| {
        (store.url, store.object_lock_days) = ("s3:https://backups.example/vms".into(), 30)
    }));
    let mut outdated = c.clone();
    without_options(&mut outdated, &HOSTS);
    plan_after(&mut outdated, DAY_MS);
    assert_eq!(only_job(&outdated).0, "host1");

    without_options(&mut c, &HOSTS[..2]);
    plan_after(&mut c, DAY_MS);
    assert_eq!(only_job(&c).0, "host3");
    c.ok(host_down("host3"));
    plan_after(&mut c, HOUR_MS);
    assert!(backup_jobs(&c.state).is_empty());
}

#[test]
fn backups_of_a_deleted_vm_expire_unless_something_may_need_them() {
    let (mut c, old, new) = with_backups();
    c.ok(change_store(|store| store.expire_deleted_days = Some(2)));
    halt(&mut c, "vm1");
    c.ok(delete("vm1"));
    assert_eq!(status(&c, "vm1").expires_ms, c.now_ms + 2 * DAY_MS);
    let mut restored = formed("prod", 50_000);
    for piece in pieces(&c.state) {
        restored.ok(piece);
    }
    assert_eq!(status(&restored, "vm1").expires_ms, 0);

    plan_after(&mut c, DAY_MS);
    assert_eq!(work(&c).expire_through, "");
    end_survey(&mut c, &[&new, &old], |_| ());
    plan_after(&mut c, DAY_MS);
    assert_eq!(work(&c).expire_through, new.backup.unwrap().id);
    for rescue in [
        restore_as(&old, "vm2"),
        change_store(|store| store.expire_deleted_days = Some(0)),
    ] {
        let (mut c, id) = (c.clone(), status(&c, "vm1").operation);
        c.ok(rescue);
        assert_eq!(failure_of(&c, &id), Some(Code::Cancelled));
        assert_problems(&mut c, &[]);
    }
    end_with(&mut c, |result| {
        (result.health, result.deleted) = (Some(BackupHealth::default()), 2)
    });
    assert_eq!(count_events(&c, "backup.expired", ""), 1);
    assert!(c.state.backup_statuses(|_, _| true).is_empty());
}

#[test]
fn backups_that_another_cluster_takes_after_the_expiry_do_not_expire() {
    let (mut c, _, mut new) = with_backups();
    let verify = verification(&c, "vm1");
    c.ok(change_store(|store| store.expire_deleted_days = Some(1)));
    halt(&mut c, "vm1");
    c.ok(delete("vm1"));
    plan_after(&mut c, 2 * DAY_MS);
    assert_ne!(work(&c).expire_through, "");
    end_survey(&mut c, &[], |_| ());
    new.backup.as_mut().unwrap().time_ms = c.now_ms;
    c.ok(verify);
    end_survey(&mut c, &[&new], |_| ());
    assert_eq!(status(&c, "vm1").expires_ms, 0);
}

#[test]
fn missing_backups_can_be_given_up_in_a_store_that_the_cluster_does_not_prune() {
    for restriction in [
        change_store(|store| store.read_only = Some(true)),
        change_store(|store| store.append_only = true),
    ] {
        let (mut c, old, _) = with_backups();
        let Kind::PruneVmBackups(mut give_up) = prune_backups(&old) else {
            unreachable!()
        };
        give_up.asked.as_mut().unwrap().damaged = true;
        let give_up = Kind::PruneVmBackups(give_up);
        c.ok(restriction);
        assert_eq!(c.refused(give_up.clone()), Code::StoreRefused);
        c.ok(verification(&c, "vm1"));
        end_survey(&mut c, &[&old], |_| ());
        assert_problems(&mut c, &["missing"]);

        c.ok(verification(&c, "vm1"));
        c.ok(give_up);
        let job = work(&c);
        assert!(!job.prune && !job.delete_damaged && job.health.unwrap().missing.is_empty());
        end_survey(&mut c, &[&old], |_| ());
        assert_problems(&mut c, &[]);
    }
}

#[test]
fn running_restore_shows_that_its_store_is_away() {
    let (mut c, old, _) = with_backups();
    assert!(!c.state.is_restoring_from("far"));
    let id = c.ok(restore_as(&old, "vm2")).operation;
    assert!(c.state.is_restoring_from("far"));
    for failure in [Some(Code::StoreUnreachable), None] {
        c.ok(note(|note| note.failure = failure.map(said)));
        let waits_for = operation(&c, &id).steps.remove(0).waits_for;
        assert_eq!(waits_for.and_then(|why| Code::parse(&why.code)), failure);
    }
}

#[test]
fn reused_name_has_the_deleted_vm_as_its_namesake() {
    let (mut c, old, _) = with_backups();
    assert!(c.state.backup_namesakes("vm1").is_empty());
    halt(&mut c, "vm1");
    c.ok(delete("vm1"));
    c.ok(create("vm1"));
    assert_eq!(c.state.backup_namesakes("vm1"), [old.backup.unwrap().uuid]);
}

#[test]
fn read_only_store_refuses_all_writes_and_stays_read_only() {
    let (mut c, old, _) = with_backups();
    let read_only = change_store(|store| store.read_only = Some(true));
    c.ok(set_policy(|_| ()));
    assert_eq!(c.refused(read_only.clone()), Code::StoreRefused);
    c.ok(change_policy(|policy| policy.paused = true));
    let id = c.ok(back_up("vm1")).operation;
    c.ok(read_only);
    assert_eq!(failure_of(&c, &id), Some(Code::Cancelled));
    c.ok(change_store(|_| ()));
    for write in [
        back_up("vm1"),
        deletion(&old),
        prune_backups(&old),
        protect_backup(&old),
        change_policy(|_| ()),
        change_store(|store| store.expire_deleted_days = Some(1)),
    ] {
        assert_eq!(c.refused(write), Code::StoreRefused);
    }
    c.ok(verification(&c, "vm1"));
    c.ok(restore_as(&old, "vm2"));
    assert_eq!(backup_jobs(&c.state).len(), 2);
}

#[test]
fn stopped_vm_is_backed_up_during_a_cluster_shutdown() {
    let mut c = with_vm();
    halt(&mut c, "vm1");
    c.ok(Kind::ShutdownCluster(Default::default()));
    assert_eq!(backed_up(&mut c, "vm1").backup, status(&c, "vm1").last_good);
    assert_eq!(plan_after(&mut c, DAY_MS), 0);
}

#[test]
fn level_3_records_a_newer_error_code_as_older_controllers_do() {
    let mut c = with_vm_at(BACKUPS);
    let id = c.ok(back_up("vm1")).operation;
    end_job(&mut c, Some(Code::StoreUnsuitable));
    assert_eq!(failure_of(&c, &id), Some(Code::Internal));
    assert_eq!(plan_after(&mut c, 0), 0);
}

#[test]
fn idle_planner_reads_each_vm_and_record_once() {
    let visits = |vms: u64| {
        let mut c = empty_cluster("prod");
        for number in 0..vms {
            c.ok(create(&format!("vm{number}")));
        }
        c.ok(set_policy(keep_three));
        begin_run(&mut c);
        end_due_work(&mut c);
        let before = rows_visited();
        assert!(backup_planner::plan(&c.state, c.now_ms, true).is_empty());
        rows_visited() - before
    };
    assert_eq!(visits(12) - visits(2), 2 * 10);
}

#[test]
fn missing_backup_stays_the_latest_until_it_is_replaced_or_given_up() {
    let after =
        |c: &Cluster, found: &BackupSource| c.state.backup_after(found.backup.as_ref().unwrap(), "far");
    let (mut c, old, new) = with_backups();
    let newest = new.backup.clone().map(|backup| backup.id);
    assert_eq!((after(&c, &old), after(&c, &new)), (newest.clone(), None));
    for job in [verification(&c, "vm1"), prune_backups(&old)] {
        c.ok(job);
        end_survey(&mut c, &[&old], |health| health.missing = ids(&[&new]));
        assert_eq!(after(&c, &old), newest);
    }
    let mut given_up = c.clone();
    given_up.ok(deletion(&new));
    end_survey(&mut given_up, &[&old], |_| ());
    assert_eq!(after(&given_up, &old), None);

    let next = backed_up(&mut c, "vm1");
    assert_eq!(after(&c, &next), None);
    c.ok(verification(&c, "vm1"));
    end_survey(&mut c, &[&next], |health| health.missing = ids(&[&new, &old]));
    assert_eq!(after(&c, &next), None);
}

#[test]
fn deletion_that_the_worker_refuses_is_no_problem_of_the_backups() {
    let (mut c, _, new) = with_backups();
    let id = c.ok(deletion(&new)).operation;
    end_job(&mut c, Some(Code::BackupProtected));
    assert_eq!(failure_of(&c, &id), Some(Code::BackupProtected));
    assert_eq!(operation(&c, &id).reason.unwrap().message, "said by the worker");
    assert_eq!(status(&c, "vm1").last_good, new.backup);
    assert_problems(&mut c, &[]);
}

#[test]
fn adopted_backups_are_surveyed_at_once_and_only_once() {
    let (_, old, new) = with_backups();
    let mut c = empty_cluster("other");
    c.ok(restore_as(&old, ""));
    while !backup_jobs(&c.state).is_empty() {
        end_job(&mut c, None);
    }
    assert_eq!(plan_after(&mut c, 0), 1);
    let mut with_older_worker = c.clone();
    end_job(&mut with_older_worker, None);
    assert_eq!(plan_after(&mut with_older_worker, 0), 0);

    end_survey(&mut c, &[&new, &old], |health| health.protected = ids(&[&new]));
    let last = status(&c, "vm1").last_good.unwrap();
    assert_eq!((last.id, last.protected), (new.backup.unwrap().id, true));
}

#[test]
fn deletion_reports_the_space_that_it_could_not_free() {
    for (unused_mib, expected) in [(10, vec![]), (40, vec!["40 MiB"])] {
        let (mut c, old, new) = with_backups();
        let id = c.ok(deletion(&old)).operation;
        end_survey(&mut c, &[&new], |health| {
            health.usage = Some(BackupUsage {
                stored_bytes: 100 * MIB,
                unused_bytes: unused_mib * MIB,
            });
        });
        let notes = operation(&c, &id).notes;
        assert_eq!(
            Vec::from_iter(notes.iter().map(|note| &note.message[..6])),
            expected
        );
    }
}

#[test]
fn refusal_of_read_only_names_the_setting_that_needs_writes() {
    for (lock_days, expiry_days, remedy) in
        [(1, 0, "--object-lock-days 0"), (0, 1, "--expire-deleted-days 0")]
    {
        let refusal = with_vm().fault(change_store(|store| {
            (store.url, store.read_only) = ("s3:https://backups.example/vms".into(), Some(true));
            (store.object_lock_days, store.expire_deleted_days) = (lock_days, Some(expiry_days));
        }));
        assert!(refusal.message.contains(remedy), "{refusal}");
    }
}
