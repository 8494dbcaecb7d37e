//! Tests that every operation completes or rolls back fully, whichever step fails, and does not continue afterwards.

use drover_proto::v1::command::Kind;
use drover_proto::v1::note_action::Action;
use drover_proto::v1::{
    Authorization, BeginOperationRequest, CancelOperationRequest, ChangeUserRequest, CloneVmRequest, Command,
    CommandBatch, CommandResponse, CreateToken, CreateUserRequest, CreateVolume, DeleteUserRequest,
    DeleteVmBackup, DeleteVmBackupRequest, DrainHostRequest, EndOperationRequest, ExpireOperation, Image,
    ImageOnHost, MoveVolumeRequest, NoteAction, OperationRecord, OperationState, PlacementRule,
    PlacementRuleKind, RecordImage, RemoveHostRequest, ReportImageRemoval, ReportSnapshotRequest,
    ReportVmRequest, RestartPolicy, RevokeTokenRequest, Role, RoleBinding, ScheduleBackup, Snapshot,
    SnapshotPhase, SnapshotUpdate, StepState, Token, User, VerifyVmBackups, VerifyVmBackupsRequest, VmState,
    Volume, VolumeUpdate,
};
use drover_proto::{ApiError, Code};
use drover_state::access::hash_secret;
use drover_state::limits::{
    MIGRATIONS_ENDED_MAX, OPERATIONS_ENDED_MAX, OPERATIONS_ENDED_OF_TEAM_USER_MAX,
    OPERATIONS_OF_TEAM_USER_MAX,
};
use drover_state::{
    State, apply, broken_references, content_to_fill, desired, epoch_of, host_of, into_result, may_restart,
    rows_visited,
};

use crate::backups::support::{
    add_store, attach_backup, back_up, backed_up, backup_host, backup_jobs, empty_cluster, job_ended,
    plugged, protect_backup, prune_backups, restore_as, restore_backup,
};
use crate::backups::tasks::{keep_three, next_run, set_policy};
use crate::common::*;
use crate::indexes::apply_checked;
use crate::recovery::restore::{formed, formed_at_level, pieces};
use crate::storage::disk_snapshots::{disks_restored, take_disks};
use crate::storage::following_volumes::move_vm;
use crate::storage::transfers::{move_snapshot, snapshot_copied};
use crate::storage::volume_moves::{copied, with_both_pools};
use crate::vms::devices::has;

const MIB: u64 = 1 << 20;
const HOSTS: [&str; 3] = ["host1", "host2", "host3"];

/// A cluster in which vm1 runs on host1 with the volume `data`. No VM has the volume `spare`. Only host1 has the image `debian`.
pub fn cluster() -> Cluster {
    with_objects(formed("prod", 1_000))
}

/// Adds the objects of [`cluster`] to a new cluster.
pub fn with_objects(mut c: Cluster) -> Cluster {
    for host in HOSTS {
        let mut spec = backup_host(host);
        spec.supports_transfers = true;
        spec.supports_disk_snapshots = true;
        spec.images.extend((host == "host1").then(|| Image {
            name: "debian".into(),
            kind: "qcow2".into(),
            disk_bytes: MIB,
            ..Image::default()
        }));
        c.ok(Kind::RegisterHost(spec));
    }
    for volume in ["data", "spare"] {
        c.ok(create_volume(volume, "", MIB));
    }
    c.ok(create_with_disks("vm1", &["data"]));
    c.run("vm1", "host1");
    c
}

pub fn clone_vm(vm: &str, clone: &str) -> Kind {
    Kind::CloneVm(CloneVmRequest {
        vm: vm.into(),
        clone: clone.into(),
        ..CloneVmRequest::default()
    })
}

pub fn begin_operation(kind: &str) -> Kind {
    Kind::BeginOperation(BeginOperationRequest {
        kind: kind.into(),
        vm: "vm2".into(),
        ..BeginOperationRequest::default()
    })
}

pub fn cancel(id: &str) -> Kind {
    Kind::CancelOperation(CancelOperationRequest {
        id: id.into(),
        ..CancelOperationRequest::default()
    })
}

pub fn end_operation(id: &str, failure: Option<Code>) -> Kind {
    Kind::EndOperation(EndOperationRequest {
        id: id.into(),
        failure: failure.map(|code| ApiError::new(code, "said by the client").into()),
        ..EndOperationRequest::default()
    })
}

fn from_image(name: &str) -> Kind {
    Kind::CreateVolume(CreateVolume {
        volume: Some(Volume {
            name: name.into(),
            image: "debian".into(),
            ..Volume::default()
        }),
    })
}

fn record_image(name: &str) -> Kind {
    Kind::RecordImage(RecordImage { name: name.into() })
}

pub fn record(c: &Cluster, id: &str) -> OperationRecord {
    c.state.operation(id).unwrap().record(&c.state, &|_| None)
}

/// Applies a command as part of `operation`, then round-trips the state through its encoding.
fn part(c: &mut Cluster, operation: &str, request_id: &str, kind: Kind) -> Result<CommandResponse, ApiError> {
    c.now_ms += 1;
    let command = Command {
        now_ms: c.now_ms,
        request_id: request_id.into(),
        caller: "user/test".into(),
        operation: operation.into(),
        kind: Some(kind),
        ..Command::default()
    };
    let response = apply_checked(&mut c.state, &command);
    c.state = State::decode(&c.state.encode()).unwrap();
    assert_eq!(broken_references(&c.state), [""; 0], "after {command:?}");
    into_result(response)
}

/// The next report of a host or the leader, as a success and, where possible, as a failure.
pub fn next_report(state: &State) -> Option<(Kind, Option<Kind>)> {
    if let Some(job) = backup_jobs(state).pop() {
        return Some((
            job_ended(&job, None),
            Some(job_ended(&job, Some(Code::StoreFull))),
        ));
    }
    if let Some(of) = state
        .snapshots()
        .find(|found| found.phase() == SnapshotPhase::Creating)
    {
        let say = |update| news(&of.host, &of.id, of.epoch, update);
        return Some((say(SnapshotUpdate::Done), Some(say(SnapshotUpdate::Failed))));
    }
    if let Some(of) = state.snapshots().find(|found| found.moving.is_some()) {
        let say = |failure| snapshot_copied("host1", of, failure);
        return Some((say(None), Some(say(Some(Code::DiskUnusable)))));
    }
    for vm in state.vms() {
        let (name, host, epoch) = (&vm.spec.as_ref().unwrap().name, host_of(vm), epoch_of(vm));
        let say = |reached| report(host, name, epoch, reached);
        return Some(match (vm.state(), &vm.restore) {
            (_, Some(of)) if of.disks_only => {
                let say = |update| disks_restored(of, update);
                (say(SnapshotUpdate::Done), Some(say(SnapshotUpdate::Failed)))
            }
            (VmState::Pending, _) if state.shutdown().is_none() => (
                place(name, "host2", epoch),
                Some(pending(name, "all hosts are full")),
            ),
            (VmState::Starting, Some(of)) => {
                (begin(host, name, epoch, of.number), Some(say(VmState::Failed)))
            }
            (VmState::Starting, None) => (say(VmState::Running), Some(say(VmState::Failed))),
            (VmState::Stopping, _) => (say(VmState::Stopped), Some(say(VmState::Failed))),
            _ => continue,
        });
    }
    for volume in state.volumes_with_users() {
        if let Some(content) = content_to_fill(&volume) {
            let say = |update| copied("host1", &volume.name, content, update);
            return Some((say(VolumeUpdate::Filled), Some(say(VolumeUpdate::Failed))));
        }
    }
    if let Some(removal) = HOSTS
        .iter()
        .flat_map(|host| desired(state, host).removals())
        .next()
    {
        let removed = ReportSnapshotRequest {
            news: SnapshotUpdate::Removed.into(),
            removal: Some(removal),
            ..ReportSnapshotRequest::default()
        };
        return Some((Kind::ReportSnapshot(removed), None));
    }
    let mut active = state.operations(true).into_iter();
    if active.any(|found| found.record(state, &|_| None).kind == "backup-attachment") {
        return Some((
            plugged(state, None),
            Some(plugged(state, Some(Code::DiskUnusable))),
        ));
    }
    let (operation, name) = state.images_to_remove().into_iter().next()?;
    let say = |failure: Option<ApiError>| {
        Kind::ReportImageRemoval(ReportImageRemoval {
            operation: operation.clone(),
            name: name.clone(),
            failure: failure.map(Into::into),
        })
    };
    Some((
        say(None),
        Some(say(Some(ApiError::new(Code::HostDown, "host3 is down")))),
    ))
}

pub fn settle(c: &mut Cluster) {
    while let Some((kind, _)) = next_report(&c.state) {
        c.ok(kind);
    }
}

/// Lists the cluster's objects. `with_failed` includes failed snapshots and failed imports.
fn objects(c: &Cluster, with_failed: bool) -> Vec<String> {
    let vms = c
        .state
        .vms()
        .map(|vm| format!("vm {}", vm.spec.as_ref().unwrap().name));
    let volumes = c.state.volumes_with_users().into_iter();
    let volumes = volumes
        .filter(|volume| with_failed || volume.reason.is_none())
        .map(|volume| {
            // Keep only restore numbers, because other content ids depend on the time.
            let restore = Some(volume.content_id).filter(|id| *id < 1_000);
            let is_busy = volume.importing || volume.moving.is_some();
            format!("volume {} {} {restore:?} {is_busy}", volume.name, volume.pool)
        });
    let snapshots = c
        .state
        .snapshots()
        .filter(|snapshot| with_failed || !snapshot.cleared);
    let snapshots = snapshots.map(|snapshot| {
        let Snapshot { id, pool, moving, .. } = snapshot;
        format!("snapshot {id} {:?} {pool} {moving:?}", snapshot.phase())
    });
    let networks = c
        .state
        .networks()
        .map(|network| format!("network {}", network.name));
    vms.chain(volumes).chain(snapshots).chain(networks).collect()
}

pub struct Case {
    pub kind: &'static str,
    pub prepare: Vec<Kind>,
    pub start: Kind,
    /// The commands that the operation's client sends.
    pub calls: Vec<Kind>,
    /// The net number of objects that the operation adds.
    pub adds: isize,
}

/// One test case per kind of stored operation. `cluster` must create at least the objects of this module's fixture.
pub fn cases(cluster: fn() -> Cluster) -> Vec<Case> {
    let case = |kind, prepare, start, adds| Case {
        kind,
        prepare,
        start,
        calls: Vec::new(),
        adds,
    };
    let of_client = |kind, adds, last: Vec<Kind>| {
        let mut calls = vec![
            record_image("disk.raw"),
            from_image("new"),
            create_volume("unused", "", MIB),
            create_network("net", 5, ""),
            create_with_disks("vm2", &["new"]),
        ];
        calls.extend(last);
        Case {
            calls,
            ..case(kind, vec![], begin_operation(kind), adds)
        }
    };
    let move_spare = Kind::MoveVolume(MoveVolumeRequest {
        name: "spare".into(),
        pool: "fast".into(),
        ..MoveVolumeRequest::default()
    });
    let mut with_own_pool = with_both_pools("host2");
    with_own_pool.supports_transfers = true;
    with_own_pool.pools.push("own".into());
    let store = || add_store(|_, _| ());
    let mut with_store = cluster();
    with_store.ok(store());
    let source = backed_up(&mut with_store, "vm1");
    let verify = Kind::VerifyVmBackups(VerifyVmBackups {
        asked: Some(VerifyVmBackupsRequest {
            vm: "vm1".into(),
            ..VerifyVmBackupsRequest::default()
        }),
        uuid: source.backup.clone().unwrap().uuid,
        store: "far".into(),
    });
    let delete_backup = Kind::DeleteVmBackup(DeleteVmBackup {
        asked: Some(DeleteVmBackupRequest {
            vm: "vm1".into(),
            ..DeleteVmBackupRequest::default()
        }),
        backup: source.backup.clone(),
        remaining: None,
    });
    let schedule = |policy: &str| {
        Kind::ScheduleBackup(ScheduleBackup {
            uuid: source.backup.clone().unwrap().uuid,
            store: "far".into(),
            policy: policy.into(),
            vm: "vm1".into(),
        })
    };
    let mut with_policy = cluster();
    with_policy.ok(store());
    with_policy.ok(set_policy(keep_three));
    let begun_run = vec![store(), set_policy(keep_three), next_run(&mut with_policy)];
    let served_run = [begun_run.clone(), vec![schedule("nightly")]].concat();
    vec![
        case("clone", vec![], clone_vm("vm1", "vm2"), 2),
        case("clone", vec![stop("vm1")], clone_vm("vm1", "vm2"), 2),
        case("snapshot", vec![], take("vm1", "a"), 1),
        case("snapshot", vec![], take_disks("vm1", "a"), 1),
        case("snapshot", vec![stop("vm1")], take("vm1", "a"), 1),
        case(
            "restore",
            vec![stop("vm1"), take("vm1", "a")],
            restore("vm1", "a", ""),
            0,
        ),
        case(
            "restore",
            vec![take_disks("vm1", "a")],
            restore("vm1", "a", "vm2"),
            2,
        ),
        case(
            "snapshot-deletion",
            vec![take("vm1", "a")],
            drop_snapshot("vm1", "a"),
            -1,
        ),
        case(
            "restore",
            vec![take("vm1", "a"), stop("vm1")],
            restore("vm1", "a", ""),
            0,
        ),
        case(
            "restore",
            vec![take("vm1", "a")],
            clone_anew("vm1", "a", "vm2"),
            2,
        ),
        case(
            "restore",
            vec![take("vm1", "a"), stop("vm1")],
            restore_disks("vm1", "a", ""),
            0,
        ),
        case(
            "snapshot-move",
            vec![take("vm1", "a")],
            move_snapshot("a", "fast"),
            0,
        ),
        case("volume-creation", vec![], from_image("new"), 1),
        case("volume-move", vec![], move_spare, 0),
        case(
            "vm-move",
            vec![stop("vm1"), attach_disk("vm1", "spare")],
            move_vm("vm1", "host2", "fast"),
            0,
        ),
        case(
            "disk-attachment",
            vec![
                Kind::RegisterHost(with_own_pool),
                create_volume("far", "own", MIB),
            ],
            attach_disk("vm1", "far"),
            0,
        ),
        case("backup", vec![store()], back_up("vm1"), 0),
        case("backup", vec![store(), stop("vm1")], back_up("vm1"), 0),
        case(
            "backup-restore",
            vec![store(), stop("vm1")],
            restore_as(&source, ""),
            0,
        ),
        case("backup-restore", vec![store()], restore_as(&source, "vm2"), 2),
        case(
            "backup-attachment",
            vec![store()],
            attach_backup(&source, "vm1"),
            1,
        ),
        case("backup", begun_run, schedule("nightly"), 0),
        case("backup-maintenance", served_run, schedule(""), 0),
        case("backup-verification", vec![store()], verify, 0),
        case("backup-deletion", vec![store()], delete_backup, 0),
        case("backup-pruning", vec![store()], prune_backups(&source), 0),
        case("backup-protection", vec![store()], protect_backup(&source), 0),
        of_client("vm-import", 2, vec![]),
        of_client("vm-creation", 2, vec![]),
        of_client(
            "validation",
            0,
            vec![
                take("vm2", "a"),
                clone_vm("vm2", "vm3"),
                end_operation("o1", None),
            ],
        ),
    ]
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mishap {
    Fail,
    Repeat,
    Cancel,
    /// A cancellation, and a start of vm1 before any host has reacted.
    CancelAndStart,
    Abandon,
}

impl Mishap {
    const ALL: [Self; 5] = [
        Self::Fail,
        Self::Repeat,
        Self::Cancel,
        Self::CancelAndStart,
        Self::Abandon,
    ];
}

/// Runs all work to completion, with a fault injected at one step. Returns the operation's ID, the step count, and the
/// report of success that a failure has replaced.
fn run(c: &mut Cluster, case: &Case, mishap: Option<(usize, Mishap)>) -> (String, usize, Option<Kind>) {
    let mut withheld = None;
    let id = part(c, "", "start", case.start.clone()).unwrap().operation;
    let mut calls = case.calls.iter();
    for at in 0..100 {
        let (operation, request_id, (mut kind, failure)) = match next_report(&c.state) {
            Some(reports) => ("", String::new(), reports),
            None => match calls.next() {
                Some(call) => {
                    let failure = end_operation(&id, Some(Code::ImageInvalid));
                    (id.as_str(), format!("r{at}"), (call.clone(), Some(failure)))
                }
                None => return (id.clone(), at, withheld),
            },
        };
        // Each of these commands may come too late, and is refused then.
        match mishap.filter(|(step, _)| *step == at).map(|(_, mishap)| mishap) {
            Some(Mishap::Fail) => {
                let success = failure.map(|failure| std::mem::replace(&mut kind, failure));
                withheld = success.filter(|_| operation.is_empty());
            }
            Some(Mishap::Repeat) => drop(part(c, operation, &request_id, kind.clone())),
            Some(Mishap::Cancel) => drop(part(c, "", "", cancel(&id))),
            Some(Mishap::CancelAndStart) => {
                drop(part(c, "", "", cancel(&id)).and_then(|_| part(c, "", "", start("vm1"))));
            }
            Some(Mishap::Abandon) => {
                let expire = ExpireOperation {
                    id: id.clone(),
                    abandoned: true,
                    revision: 0,
                };
                part(c, "", "", Kind::ExpireOperation(expire)).unwrap();
            }
            None => {}
        }
        if part(c, operation, &request_id, kind).is_err() && !operation.is_empty() {
            part(c, "", "", end_operation(&id, Some(Code::VmState))).unwrap();
        }
    }
    panic!("{} does not end after {mishap:?}", case.kind)
}

/// The names of the VMs that are to run.
fn wanted_vms(c: &Cluster) -> Vec<String> {
    let wanted = c.state.vms().filter(|vm| vm.desired_running);
    wanted.map(|vm| vm.spec.as_ref().unwrap().name.clone()).collect()
}

/// The volumes that vm1 gets at its next start.
fn next_disks(c: &Cluster) -> Vec<String> {
    let disks = c.vm("vm1").spec.as_ref().unwrap().disks.iter();
    let kept = disks.filter(|disk| disk.detach_revision == 0);
    kept.map(|disk| disk.volume.clone()).collect()
}

/// Lets a day pass, in which the restart policies act and the hosts finish all work.
fn let_time_pass(c: &mut Cluster) {
    c.now_ms += 24 * 3_600_000;
    let failed = c.state.vms().filter(|vm| vm.state() == VmState::Failed);
    let due = failed.filter(|vm| may_restart(&c.state, vm));
    let restarts: Vec<Kind> = due
        .map(|vm| pending(&vm.spec.as_ref().unwrap().name, "restarts"))
        .collect();
    for restart in restarts {
        c.ok(restart);
    }
    settle(c);
}

/// Asserts that nothing of an unsuccessful operation happens when its obstacle is gone, by itself or at the next start.
fn assert_nothing_follows(c: &mut Cluster, late_success: Option<Kind>, may_run: &[String], context: &str) {
    let data = |c: &Cluster| (objects(c, true), next_disks(c));
    let at_the_end = data(c);
    assert!(c.state.vms().all(|vm| vm.restore.is_none()), "{context}");
    drop(late_success.map(|report| part(c, "", "", report)));
    let_time_pass(c);
    assert!(wanted_vms(c).iter().all(|vm| may_run.contains(vm)), "{context}");
    assert_eq!(data(c), at_the_end, "{context}");
    for command in [stop("vm1"), start("vm1")] {
        c.ok(command);
        let_time_pass(c);
    }
    assert_eq!(
        (c.vm("vm1").state(), c.vm("vm1").restored),
        (VmState::Running, 0),
        "{context}"
    );
    assert_eq!(data(c), at_the_end, "{context}");
}

#[test]
fn every_operation_completes_or_rolls_back_after_a_fault_at_any_step() {
    inject_faults(RestartPolicy::Never);
}

#[test]
fn no_restart_policy_continues_an_operation_after_a_fault_at_any_step() {
    inject_faults(RestartPolicy::OnFailure);
}

fn inject_faults(restart: RestartPolicy) {
    for case in cases(cluster) {
        let mut prepared = cluster();
        for kind in &case.prepare {
            prepared.ok(kind.clone());
            settle(&mut prepared);
        }
        prepared.ok(update("vm1", |vm| vm.set_restart(restart)));
        let with_failed = !matches!(case.kind, "snapshot" | "volume-creation");
        let (before, mut c) = (objects(&prepared, with_failed), prepared.clone());
        let (id, steps, _) = run(&mut c, &case, None);
        let (complete, ended) = (objects(&c, with_failed), record(&c, &id));
        assert_eq!(
            (ended.kind.as_str(), ended.state()),
            (case.kind, OperationState::Succeeded)
        );
        assert_eq!(
            Some(complete.len()),
            before.len().checked_add_signed(case.adds),
            "{complete:?}"
        );

        let mut is_undone_once = false;
        for step in 0..steps {
            for mishap in Mishap::ALL {
                let mut c = prepared.clone();
                let (_, _, late_success) = run(&mut c, &case, Some((step, mishap)));
                let ended = record(&c, &id);
                let context = format!("{mishap:?} at step {step}: {ended:#?}");
                assert!(c.state.operations(true).is_empty(), "{context}");
                let has_succeeded = ended.state() == OperationState::Succeeded;
                assert_eq!(ended.reason.is_none(), has_succeeded, "{context}");
                assert!(has_succeeded || mishap != Mishap::Repeat, "{context}");
                let cancels = matches!(mishap, Mishap::Cancel | Mishap::CancelAndStart);
                assert!(
                    has_succeeded || cancels == (ended.state() == OperationState::Cancelled),
                    "{context}"
                );
                // A guest that may have run keeps its volumes.
                let has_run = c.state.vms().any(|vm| vm.restored != 0);
                // The copies of a backup stay as volumes if only their hot-plug fails.
                let has_copies =
                    case.kind == "backup-attachment" && ended.steps[0].state() == StepState::Done;
                let expected = if has_succeeded || has_run || has_copies {
                    &complete
                } else {
                    &before
                };
                assert_eq!(&objects(&c, with_failed), expected, "{context}");
                if has_succeeded {
                    continue;
                }
                is_undone_once = true;
                assert_eq!(next_disks(&c), next_disks(&prepared), "{context}");
                let mut may_run = wanted_vms(&prepared);
                may_run.extend((mishap == Mishap::CancelAndStart).then(|| "vm1".to_owned()));
                assert_nothing_follows(&mut c, late_success, &may_run, &context);
            }
        }
        assert_eq!(is_undone_once, case.kind != "snapshot-deletion", "{}", case.kind);
    }
}

#[test]
fn a_clone_that_cannot_succeed_is_refused_before_its_snapshot() {
    let mut c = cluster();
    for (name, code) in [
        ("vm1", Code::VmExists),
        ("-a", Code::InvalidArgument),
        ("a".repeat(64).as_str(), Code::InvalidArgument),
    ] {
        let fault = c.fault(clone_vm("vm1", name));
        assert_eq!((fault.code, fault.field.as_str()), (code, "clone"), "{name}");
    }
    c.ok(clone_vm("vm1", "vm2"));
    assert_eq!(c.refused(clone_vm("vm1", "vm2")), Code::OperationConflict);
}

#[test]
fn clone_name_conflict_does_not_affect_existing_vm() {
    let mut c = cluster();
    c.ok(clone_vm("vm1", "vm2"));
    c.ok(create("vm2"));
    settle(&mut c);
    assert_eq!(record(&c, "o1").reason.unwrap().code, Code::VmExists.as_str());
    assert_eq!(
        (c.vm("vm2").state(), c.state.snapshots().count()),
        (VmState::Running, 0)
    );
}

#[test]
fn rollback_keeps_objects_that_others_used_or_recreated() {
    let mut c = cluster();
    c.ok(begin_operation("vm-import"));
    for name in ["used", "again", "own"] {
        part(&mut c, "o1", "", create_volume(name, "", MIB)).unwrap();
    }
    part(&mut c, "o1", "", record_image("debian")).unwrap();
    c.ok(create_with_disks("other", &["used"]));
    c.ok(delete("other"));
    c.ok(delete_volume("again"));
    c.ok(create_volume("again", "", MIB));
    c.ok(cancel("o1"));
    while let Some((kind, _)) = next_report(&c.state) {
        assert!(c.state.images_to_remove().is_empty(), "a host had it before");
        c.ok(kind);
    }
    assert_eq!(record(&c, "o1").state(), OperationState::Cancelled);
    let exists = ["used", "again", "own"].map(|name| c.state.volume(name).is_some());
    assert_eq!(exists, [true, true, false]);
    let late = part(&mut c, "o1", "", create_volume("late", "", MIB));
    assert_eq!(late.unwrap_err().code, Code::OperationEnded);
}

#[test]
fn rollback_keeps_a_newer_vm_and_network_of_the_same_name() {
    let mut c = cluster();
    c.ok(begin_operation("validation"));
    for (creation, deletion) in [
        (create("vm2"), delete("vm2")),
        (create_network("net", 5, ""), delete_network("net")),
    ] {
        part(&mut c, "o1", "", creation.clone()).unwrap();
        c.ok(deletion);
        c.ok(creation);
    }
    c.ok(cancel("o1"));
    settle(&mut c);
    assert_eq!(record(&c, "o1").state(), OperationState::Cancelled);
    assert_eq!(c.vm("vm2").state(), VmState::Running);
    assert!(c.state.network("net").is_some());
}

#[test]
fn clone_is_not_rolled_back_once_its_guest_may_have_run() {
    let mut c = cluster();
    c.ok(clone_vm("vm1", "vm2"));
    while c.state.vm("vm2").is_none_or(|vm| vm.restored == 0) {
        let (kind, _) = next_report(&c.state).unwrap();
        c.ok(kind);
    }
    assert_eq!(c.refused(cancel("o1")), Code::OperationConflict);
    let (_, failure) = next_report(&c.state).unwrap();
    c.ok(failure.unwrap());
    settle(&mut c);
    assert_eq!(record(&c, "o1").state(), OperationState::Failed);
    assert!(!c.vm("vm2").deleting && c.state.volume("vm2-data").is_some());
}

fn operator_of(vms: &str) -> Vec<RoleBinding> {
    vec![RoleBinding {
        role: Role::Operator.into(),
        vms: vms.into(),
    }]
}

fn create_ada() -> Kind {
    Kind::CreateUser(CreateUserRequest {
        user: Some(User {
            name: "ada".into(),
            roles: operator_of(""),
            ..User::default()
        }),
        ..CreateUserRequest::default()
    })
}

fn set_team(c: &mut Cluster, vm: &str, label: &str) {
    c.ok(update(vm, |change| change.set_labels = vec![label.into()]));
}

/// vm1 belongs to a team. Also returns the ID of a token that restricts the user ada to this team.
pub fn with_team() -> (Cluster, String) {
    let mut c = cluster();
    set_team(&mut c, "vm1", "team=web");
    let token = create_team_token(&mut c);
    (c, token)
}

/// Creates the user ada, and returns the ID of a token that restricts her to team=web.
pub fn create_team_token(c: &mut Cluster) -> String {
    c.ok(create_ada());
    let token = Token {
        user: "ada".into(),
        roles: operator_of("team=web"),
        secret_hash: hash_secret("secret"),
        ..Token::default()
    };
    let created = c.ok(Kind::CreateToken(CreateToken {
        token: Some(token),
        ..CreateToken::default()
    }));
    created.token.unwrap().id
}

pub fn by_ada(c: &mut Cluster, token: &str, kind: Kind) -> Result<CommandResponse, ApiError> {
    c.now_ms += 1;
    let command = Command {
        now_ms: c.now_ms,
        caller: "user/ada".into(),
        token: token.into(),
        authorization: Some(Authorization {
            role: Role::Operator.into(),
            ..Authorization::default()
        }),
        kind: Some(kind),
        ..Command::default()
    };
    into_result(apply(&mut c.state, &command).0)
}

#[test]
fn clone_continues_after_logout_but_fails_if_user_loses_access() {
    let (mut started, token) = with_team();
    by_ada(&mut started, &token, clone_vm("vm1", "vm2")).unwrap();
    started.state = State::decode(&started.state.encode()).unwrap();
    let log_out = Kind::RevokeToken(RevokeTokenRequest {
        id: token,
        ..RevokeTokenRequest::default()
    });
    let delete_ada = Kind::DeleteUser(DeleteUserRequest {
        name: "ada".into(),
        ..DeleteUserRequest::default()
    });
    let change_ada = |set_roles, disabled| {
        Kind::ChangeUser(ChangeUserRequest {
            name: "ada".into(),
            set_roles,
            disabled,
            ..ChangeUserRequest::default()
        })
    };
    let give_away = update("vm1", |change| change.set_labels = vec!["team=db".into()]);
    for (changes, succeeds) in [
        (vec![log_out.clone()], true),
        (vec![log_out, give_away], false),
        (vec![change_ada(true, None)], false),
        (vec![change_ada(false, Some(true))], false),
        (vec![delete_ada.clone()], false),
        (vec![delete_ada, create_ada()], false),
    ] {
        let mut c = started.clone();
        for kind in &changes {
            c.ok(kind.clone());
        }
        settle(&mut c);
        let expected = if succeeds {
            OperationState::Succeeded
        } else {
            OperationState::Failed
        };
        assert_eq!(
            (
                record(&c, "o1").state(),
                c.state.vm("vm2").is_some(),
                c.state.snapshots().count()
            ),
            (expected, succeeds, 0),
            "{changes:?}"
        );
    }

    started.now_ms += drover_state::limits::TOKEN_MS;
    settle(&mut started);
    assert_eq!(record(&started, "o1").state(), OperationState::Succeeded);
}

#[test]
fn clone_rollback_keeps_team_ownership_of_a_read_only_volume() {
    let (mut c, token) = with_team();
    c.ok(create_with_disks("writer", &["spare"]));
    c.ok(create_with_disks("reader", &[]));
    for vm in ["writer", "reader"] {
        set_team(&mut c, vm, "team=web");
        c.ok(stop(vm));
    }
    for kind in [
        delete("writer"),
        attach_disk("reader", "spare:ro"),
        start("reader"),
    ] {
        by_ada(&mut c, &token, kind).unwrap();
    }
    settle(&mut c);
    let spec = c.vm("reader").spec.clone().unwrap();
    let Kind::ReportVm(plugged) = has(
        &c,
        "reader",
        spec.devices_revision,
        &[(spec.disks[0].slot, "spare")],
    ) else {
        unreachable!("it is a report")
    };
    let host = host_of(c.vm("reader")).to_owned();
    c.ok(Kind::ReportVm(ReportVmRequest { host, ..plugged }));
    let id = by_ada(&mut c, &token, clone_vm("reader", "vm2"))
        .unwrap()
        .operation;
    let (snapshot_is_done, _) = next_report(&c.state).unwrap();
    c.ok(snapshot_is_done);
    assert_eq!(c.vm("vm2").state(), VmState::Pending);
    by_ada(&mut c, &token, cancel(&id)).unwrap();
    assert!(c.state.vm("vm2").is_none());
    assert_eq!(c.state.volume("spare").unwrap().kept_for, ["team=web"]);
}

#[test]
fn team_cannot_cancel_another_users_client_operation_on_its_vm() {
    let (mut c, token) = with_team();
    c.ok(begin_operation("vm-import"));
    for kind in [create_volume("new", "", MIB), take("vm1", "a")] {
        part(&mut c, "o1", "", kind).unwrap();
    }
    assert_eq!(
        by_ada(&mut c, &token, cancel("o1")).unwrap_err().code,
        Code::Denied
    );
    assert!(c.state.volume("new").is_some());
    let own = by_ada(&mut c, &token, begin_operation("vm-import"))
        .unwrap()
        .operation;
    by_ada(&mut c, &token, cancel(&own)).unwrap();
}

#[test]
fn team_cannot_exhaust_the_cluster_operation_limit() {
    let (mut c, token) = with_team();
    c.ok(take("vm1", "a"));
    settle(&mut c);
    for number in 0..=OPERATIONS_OF_TEAM_USER_MAX {
        by_ada(&mut c, &token, restore("vm1", "a", &format!("copy{number}"))).unwrap();
    }
    assert_eq!(c.state.operations(true).len(), OPERATIONS_OF_TEAM_USER_MAX);
    let refusal = by_ada(&mut c, &token, clone_vm("vm1", "vm2")).unwrap_err();
    assert!(refusal.message.starts_with("user/ada has 256"), "{refusal:?}");
    c.ok(clone_vm("vm1", "vm2"));
}

#[test]
fn host_change_does_not_scan_running_operations() {
    let visited_with = |operations: usize| {
        let mut c = cluster();
        for _ in 0..operations {
            c.ok(begin_operation("vm-import"));
        }
        let command = Command {
            now_ms: c.now_ms,
            kind: Some(host_down("host3")),
            ..Command::default()
        };
        let before = rows_visited();
        into_result(apply(&mut c.state, &command).0).unwrap();
        rows_visited() - before
    };
    assert_eq!(visited_with(20), visited_with(1));
}

#[test]
fn only_one_validation_runs_at_a_time() {
    let mut c = cluster();
    c.ok(begin_operation("validation"));
    assert_eq!(c.refused(begin_operation("validation")), Code::OperationConflict);
    c.ok(end_operation("o1", None));
    c.ok(begin_operation("validation"));
}

#[test]
fn operation_times_out_if_its_host_stays_down() {
    let mut c = cluster();
    c.ok(from_image("new"));
    assert!(c.state.operations_with_limited_waits().is_empty());
    c.ok(host_down("host1"));
    let (id, revision) = c.state.operations_with_limited_waits().remove(0);
    let expire = |revision| {
        Kind::ExpireOperation(ExpireOperation {
            id: id.clone(),
            abandoned: false,
            revision,
        })
    };
    c.ok(expire(revision + 1));
    assert!(c.state.volume("new").is_some(), "that was another wait");
    c.ok(expire(revision));
    settle(&mut c);
    let ended = record(&c, &id);
    assert_eq!(ended.state(), OperationState::Failed);
    assert!(
        ended
            .reason
            .unwrap()
            .message
            .contains("no host that is up has pool default")
    );
    assert!(c.state.volume("new").is_none());
}

#[test]
fn removing_the_last_host_of_a_pool_ends_the_move_into_it() {
    let mut c = cluster();
    let mut spec = with_both_pools("host4");
    spec.pools = vec!["default".into(), "far".into()];
    c.ok(Kind::RegisterHost(spec));
    c.ok(Kind::MoveVolume(MoveVolumeRequest {
        name: "spare".into(),
        pool: "far".into(),
        ..MoveVolumeRequest::default()
    }));
    c.ok(host_down("host4"));
    c.ok(Kind::RemoveHost(RemoveHostRequest {
        name: "host4".into(),
        ..RemoveHostRequest::default()
    }));
    assert_eq!(record(&c, "o1").state(), OperationState::Failed);
    c.ok(delete_volume("spare"));
}

#[test]
fn cluster_restore_fails_running_operations_without_rollback() {
    let mut old = cluster();
    old.ok(begin_operation("vm-import"));
    part(&mut old, "o1", "", create_volume("new", "", MIB)).unwrap();
    let mut c = formed("prod", 5_000);
    for piece in pieces(&old.state) {
        c.ok(piece);
    }
    assert_eq!(record(&c, "o1").reason.unwrap().code, Code::Recovering.as_str());
    assert!(c.state.operations(true).is_empty() && c.state.volume("new").is_some());
    // Check the step's state to prove that no rollback was tried: the recovery would reject a deletion anyway.
    assert_eq!(step_states(&c, "o1"), [StepState::Done]);
}

#[test]
fn migrations_and_drains_are_shown_and_cancelled_as_operations() {
    let mut c = cluster();
    let migration = c.copying("vm1", "host2");
    c.ok(Kind::DrainHost(DrainHostRequest {
        name: "host3".into(),
        ..DrainHostRequest::default()
    }));
    assert_eq!(c.state.operations(true).len(), 2);
    for id in [migration.as_str(), "drain-host3"] {
        assert!(record(&c, id).can_cancel);
        c.ok(cancel(id));
        assert_eq!(record(&c, id).state(), OperationState::Cancelled);
        assert_eq!(c.refused(cancel(id)), Code::OperationEnded);
    }
}

#[test]
fn an_operation_keeps_the_last_labels_of_its_deleted_vm() {
    let mut c = cluster();
    c.ok(take("vm1", "a"));
    settle(&mut c);
    c.ok(update("vm1", |change| {
        change.set_labels = vec!["team=web".into()]
    }));
    c.ok(delete("vm1"));
    settle(&mut c);
    c.ok(create("vm1"));
    assert_eq!(
        c.state.operation("o1").unwrap().labels(&c.state).concat(),
        ["team=web"]
    );
}

#[test]
fn operations_need_feature_level_3() {
    let mut c = formed_at_level("prod", 1_000, 2);
    assert_eq!(c.refused(begin_operation("validation")), Code::ProtocolVersion);
    assert_eq!(c.refused(clone_vm("vm1", "vm2")), Code::ProtocolVersion);
}

#[test]
fn apply_cost_does_not_grow_with_a_full_history() {
    let mut c = cluster();
    let mut round = |number: usize| {
        let (operation, migration) = (format!("o{number}"), format!("m{number}"));
        let before = rows_visited();
        for kind in [
            begin_operation("validation"),
            cancel(&operation),
            plan("vm1", "host2"),
            cancel(&migration),
        ] {
            let command = Command {
                kind: Some(kind),
                ..Command::default()
            };
            into_result(apply(&mut c.state, &command).0).unwrap();
        }
        rows_visited() - before
    };
    let rounds = OPERATIONS_ENDED_MAX.max(MIGRATIONS_ENDED_MAX) + 10;
    let visited: Vec<u64> = (1..=rounds).map(&mut round).collect();
    // Allow for the few rows visited to evict the oldest operation and migration.
    assert!(
        visited[rounds - 1] <= visited[5] + 50,
        "{} and {}",
        visited[5],
        visited[rounds - 1]
    );
    let kept = OPERATIONS_ENDED_MAX + MIGRATIONS_ENDED_MAX + 1;
    assert_eq!(c.state.operations(false).len(), kept);
    assert!(c.state.operation("o1").is_none() && c.state.operation("m1").is_none());
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

#[test]
fn import_operation_must_create_its_vm_and_rejects_clones() {
    let mut c = cluster();
    c.ok(begin_operation("vm-import"));
    let refusal = part(&mut c, "o1", "", clone_vm("vm1", "copy")).unwrap_err();
    assert!(
        refusal.message.contains("cannot be a part of operation o1"),
        "{refusal:?}"
    );
    c.ok(end_operation("o1", None));
    assert_eq!(record(&c, "o1").state(), OperationState::Cancelled);
}

#[test]
fn pending_restore_or_disk_attach_blocks_conflicting_requests() {
    let mut c = cluster();
    c.ok(take("vm1", "a"));
    settle(&mut c);
    c.ok(restore("vm1", "a", "vm2"));
    let fault = c.fault(update("vm2", |change| change.vcpus = 3));
    assert_eq!((fault.code, fault.field.as_str()), (Code::VmState, "vm"));
    let expected = "vm2 is being restored from a snapshot and keeps its ";
    assert!(fault.message.starts_with(expected), "{fault:?}");

    c.ok(attach_disk("vm1", "spare"));
    let fault = c.fault(take("vm1", "b"));
    assert_eq!((fault.code, fault.field.as_str()), (Code::DeviceBusy, "vm"));
    let expected = "volume spare is being attached to vm1 or detached from it";
    assert!(fault.message.starts_with(expected), "{fault:?}");
    assert!(fault.message.contains("repeat a pending detach"), "{fault:?}");
}

#[test]
fn operation_tracking_cost_is_linear_in_batch_size() {
    let (idle, mut busy) = (cluster(), cluster());
    busy.ok(begin_operation("vm-import"));
    let visited = |c: &Cluster, commands: usize| {
        let command = |kind| Command {
            now_ms: c.now_ms,
            kind: Some(kind),
            ..Command::default()
        };
        let commands = (0..commands).map(|number| command(create_volume(&format!("v{number}"), "", MIB)));
        let batch = command(Kind::Batch(CommandBatch {
            commands: commands.collect(),
        }));
        let (mut state, before) = (c.state.clone(), rows_visited());
        let answers = apply(&mut state, &batch).0.answers;
        assert!(answers.iter().all(|answer| answer.error.is_none()));
        rows_visited() - before
    };
    let [few, many] = [20, 80].map(|commands| visited(&busy, commands) - visited(&idle, commands));
    assert!(many <= 5 * few, "{few} and {many}");
}

#[test]
fn a_validation_removes_only_the_volumes_that_its_own_vms_use() {
    let mut c = cluster();
    c.ok(begin_operation("validation"));
    for kind in [
        create_volume("own", "", MIB),
        create_volume("used", "", MIB),
        create_with_disks("probe", &["own"]),
    ] {
        part(&mut c, "o1", "", kind).unwrap();
    }
    c.ok(create_with_disks("other", &["used"]));
    c.ok(end_operation("o1", None));
    settle(&mut c);
    let exists = ["own", "used"].map(|name| c.state.volume(name).is_some());
    assert_eq!(exists, [false, true]);
}

fn step_states(c: &Cluster, id: &str) -> Vec<StepState> {
    record(c, id).steps.iter().map(|step| step.state()).collect()
}

/// The reason code of the operation's first waiting step.
fn waits_for(c: &Cluster, id: &str) -> String {
    let why = record(c, id).steps.into_iter().find_map(|step| step.waits_for);
    why.map(|why| why.code).unwrap_or_default()
}

fn expire_wait(c: &mut Cluster, id: &str) {
    let mut waits = c.state.operations_with_limited_waits().into_iter();
    let (id, revision) = waits.find(|(found, _)| found == id).unwrap();
    c.ok(Kind::ExpireOperation(ExpireOperation {
        id,
        abandoned: false,
        revision,
    }));
}

#[test]
fn rollback_of_a_moving_volume_is_retried_until_its_timeout() {
    let mut c = cluster();
    c.ok(begin_operation("vm-import"));
    part(&mut c, "o1", "", from_image("new")).unwrap();
    settle(&mut c);
    c.ok(Kind::MoveVolume(MoveVolumeRequest {
        name: "new".into(),
        pool: "fast".into(),
        ..MoveVolumeRequest::default()
    }));
    c.ok(cancel("o1"));
    assert_eq!(step_states(&c, "o1"), [StepState::Undoing]);
    assert_eq!(waits_for(&c, "o1"), Code::VolumeMoving.as_str());

    let mut late = c.clone();
    expire_wait(&mut late, "o1");
    settle(&mut late);
    assert_eq!(step_states(&late, "o1"), [StepState::Failed]);
    assert!(late.state.volume("new").is_some());

    settle(&mut c);
    assert_eq!(record(&c, "o1").state(), OperationState::Cancelled);
    assert_eq!(step_states(&c, "o1"), [StepState::Undone]);
    assert!(waits_for(&c, "o1").is_empty() && c.state.volume("new").is_none());
}

#[test]
fn clone_cleanup_waits_until_temporary_snapshot_is_unused() {
    let mut started = cluster();
    started.ok(clone_vm("vm1", "vm2"));
    let (snapshot_is_done, _) = next_report(&started.state).unwrap();
    started.ok(snapshot_is_done);
    started.ok(restore("vm1", "s1", "vm3"));
    for is_cancelled in [false, true] {
        let mut waiting = started.clone();
        if is_cancelled {
            waiting.ok(cancel("o1"));
        }
        while waiting
            .state
            .vm("vm2")
            .is_some_and(|vm| vm.state() != VmState::Running)
        {
            let (kind, _) = next_report(&waiting.state).unwrap();
            part(&mut waiting, "", "", kind).unwrap();
        }
        assert_eq!(waits_for(&waiting, "o1"), Code::SnapshotInUse.as_str());
        for release in [None, Some(delete("vm3"))] {
            let mut c = waiting.clone();
            if let Some(kind) = release {
                c.ok(kind);
            }
            settle(&mut c);
            assert!(c.state.operations(true).is_empty() && waits_for(&c, "o1").is_empty());
            assert_eq!(c.state.snapshots().count(), 0);
        }
        expire_wait(&mut waiting, "o1");
        settle(&mut waiting);
        assert!(waiting.state.operations(true).is_empty());
        assert_eq!(waiting.state.snapshots().count(), 1);
        assert!(step_states(&waiting, "o1").contains(&StepState::Failed));
    }
}

#[test]
fn image_clean_up_waits_for_another_volumes_import() {
    let mut waiting = formed("prod", 1_000);
    waiting.ok(begin_operation("vm-import"));
    part(&mut waiting, "o1", "", record_image("debian")).unwrap();
    let host = cluster().state.host("host1").unwrap().spec.clone().unwrap();
    waiting.ok(Kind::RegisterHost(host));
    waiting.ok(from_image("other"));
    waiting.ok(cancel("o1"));
    assert_eq!(waits_for(&waiting, "o1"), Code::VolumeNotReady.as_str());
    assert!(waiting.state.images_to_remove().is_empty());
    let (is_filled, _) = next_report(&waiting.state).unwrap();
    for kind in [is_filled, delete_volume("other")] {
        let mut c = waiting.clone();
        c.ok(kind);
        assert_eq!(c.state.images_to_remove().len(), 1);
        settle(&mut c);
        assert_eq!(step_states(&c, "o1"), [StepState::Undone]);
    }
}

#[test]
fn image_import_step_completes_only_after_upload() {
    let mut c = cluster();
    c.ok(begin_operation("vm-import"));
    for name in ["whole", "cut-off", "killed"] {
        part(&mut c, "o1", "", record_image(name)).unwrap();
    }
    let note = |name: &str, error: Option<ApiError>| {
        Kind::NoteAction(NoteAction {
            action: Some(Action::ImportImage(name.into())),
            hosts: Vec::from_iter(error.is_none().then(ImageOnHost::default)),
            error: error.map(Into::into),
            ..NoteAction::default()
        })
    };
    part(&mut c, "o1", "", note("whole", None)).unwrap();
    let cut_off = ApiError::new(Code::Cancelled, "the client has disconnected");
    part(&mut c, "o1", "", note("cut-off", Some(cut_off))).unwrap_err();
    assert_eq!(
        step_states(&c, "o1"),
        [StepState::Done, StepState::Failed, StepState::Running]
    );
    c.ok(cancel("o1"));
    settle(&mut c);
    assert_eq!(step_states(&c, "o1"), [StepState::Undone; 3]);
}

#[test]
fn cancelled_operation_waits_for_pending_image_uploads() {
    let mut c = cluster();
    c.ok(begin_operation("vm-import"));
    let download = drover_state::download_name("cd");
    for name in ["repeated", "repeated", download.as_str()] {
        part(&mut c, "o1", "", record_image(name)).unwrap();
    }
    c.ok(cancel("o1"));
    assert!(!c.state.awaits_upload("o1", &download));
    for _ in 0..2 {
        assert!(c.state.awaits_upload("o1", "repeated"));
        let stored = Kind::NoteAction(NoteAction {
            action: Some(Action::ImportImage("repeated".into())),
            hosts: vec![ImageOnHost::default()],
            ..NoteAction::default()
        });
        part(&mut c, "o1", "", stored).unwrap();
    }
    assert!(!c.state.awaits_upload("o1", "repeated"));
    settle(&mut c);
    assert_eq!(step_states(&c, "o1"), [StepState::Undone; 2]);
}

#[test]
fn a_vm_that_is_deleted_during_its_clone_leaves_no_temporary_snapshot() {
    let mut c = cluster();
    c.ok(take("vm1", "a"));
    settle(&mut c);
    let id = c.ok(clone_vm("vm1", "vm2")).operation;
    let left = c.ok(delete("vm1")).vm.unwrap().left_behind.unwrap();
    assert_eq!(left.snapshots, ["s1"]);
    settle(&mut c);
    assert_eq!(record(&c, &id).reason.unwrap().message, "vm1 was deleted");
    assert_eq!(c.state.snapshots().count(), 1);
}

#[test]
fn team_cannot_clone_vm_whose_placement_group_has_hidden_vms() {
    let (mut c, token) = with_team();
    c.ok(create("secret"));
    let rule = PlacementRule {
        kind: PlacementRuleKind::AntiAffinity.into(),
        name: "spread".into(),
        preferred: true,
    };
    for vm in ["vm1", "secret"] {
        c.ok(update(vm, |change| change.rules = vec![rule.clone()]));
    }
    let message = by_ada(&mut c, &token, clone_vm("vm1", "vm2"))
        .unwrap_err()
        .message;
    assert!(message.contains("--no-rules"), "{message}");
    assert!(
        !message.contains("another name") && !message.contains("secret"),
        "{message}"
    );
    by_ada(&mut c, &token, update("vm1", |change| change.clear_rules = true)).unwrap();
    by_ada(&mut c, &token, clone_vm("vm1", "vm2")).unwrap();
}

#[test]
fn cancelling_finished_operation_reports_its_outcome() {
    let mut c = cluster();
    c.ok(clone_vm("vm1", "vm2"));
    let mut failed = c.clone();
    while record(&c, "o1").can_cancel {
        let (kind, _) = next_report(&c.state).unwrap();
        c.ok(kind);
    }
    assert_eq!(c.refused(cancel("o1")), Code::OperationConflict);
    settle(&mut c);
    let fault = c.fault(cancel("o1"));
    assert_eq!(
        (fault.code, fault.message.as_str()),
        (Code::OperationEnded, "operation o1 has ended: it has succeeded")
    );

    failed.ok(stop("vm1"));
    settle(&mut failed);
    assert_eq!(
        failed.fault(cancel("o1")).message,
        "operation o1 has ended: it has failed [vm_stopped]"
    );
    assert_eq!(step_states(&failed, "o1"), [StepState::Failed]);
}

#[test]
fn team_cannot_evict_the_whole_operation_history() {
    let (mut c, token) = with_team();
    c.ok(take("vm1", "a"));
    settle(&mut c);
    let mut last = String::new();
    for _ in 0..OPERATIONS_ENDED_MAX {
        last = by_ada(&mut c, &token, begin_operation("vm-import"))
            .unwrap()
            .operation;
        by_ada(&mut c, &token, cancel(&last)).unwrap();
    }
    assert_eq!(
        c.state.operations(false).len(),
        OPERATIONS_ENDED_OF_TEAM_USER_MAX + 1
    );
    let kept = ["o1", "o2", last.as_str()].map(|id| c.state.operation(id).is_some());
    assert_eq!(kept, [true, false, true]);
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

#[test]
fn a_clean_up_waits_for_a_restore_of_its_volume() {
    let mut c = empty_cluster("prod");
    let id = c.ok(begin_operation("validation")).operation;
    part(&mut c, &id, "", create_volume("disk", "fast", MIB)).unwrap();
    part(&mut c, &id, "", create_with_disks("vm2", &["disk"])).unwrap();
    c.ok(stop("vm2"));
    let source = backed_up(&mut c, "vm2");
    c.ok(restore_backup(&source, |_| ()));
    c.ok(end_operation(&id, None));
    assert!(c.state.vm("vm2").is_none());
    assert_eq!(c.state.volume("disk"), None);
}
