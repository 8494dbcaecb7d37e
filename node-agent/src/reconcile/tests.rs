//! Tests every row of the decision table in `reconcile`, and properties that hold for all desired and observed states.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::LOCAL_ADDR;
use drover_proto::v1::VmRef;
use proptest::prelude::*;

use super::observed::HotplugStatus;
use super::*;

const HOST: &str = "host1";

fn migration(id: &str, from: &str, to: &str, epoch: u64, phase: MigrationPhase) -> Migration {
    Migration {
        id: id.into(),
        vm: "vm1".into(),
        from: from.into(),
        to: to.into(),
        epoch,
        phase: phase.into(),
        target_addr: "127.0.0.1:9".into(),
        ..Migration::default()
    }
}

fn wanted(role: VmRole, epoch: u64, migration: Option<Migration>) -> VmDesired {
    VmDesired {
        vm: "vm1".into(),
        epoch,
        spec: None,
        role: role.into(),
        migration,
        started_by_migration: String::new(),
        volumes: Vec::new(),
        networks: Vec::new(),
        ..VmDesired::default()
    }
}

fn run(epoch: u64, migration: Option<Migration>) -> HostDesired {
    HostDesired {
        revision: 1,
        vms: vec![wanted(VmRole::Run, epoch, migration)],
        stopping: vec![],
        ..HostDesired::default()
    }
}

fn arrived(epoch: u64, by: &str, newest: Option<Migration>) -> HostDesired {
    let mut desired = run(epoch, newest);
    desired.vms[0].started_by_migration = by.into();
    desired
}

fn incoming(epoch: u64, id: &str, phase: MigrationPhase) -> HostDesired {
    let migration = migration(id, "host2", HOST, epoch, phase);
    HostDesired {
        revision: 1,
        vms: vec![wanted(VmRole::Incoming, epoch, Some(migration))],
        stopping: vec![],
        ..HostDesired::default()
    }
}

fn observed_vmm(id: VmmId, process: ProcessState) -> ObservedVmm {
    ObservedVmm {
        epoch_confirmed: id.migration().is_none(),
        id,
        process,
        commit_refused: false,
        outgoing_started: None,
        switch_requested: None,
        commit_delivered: false,
        end_reported: false,
        hotplug: HotplugStatus::default(),
        snapshot_started: None,
        snapshot_reported: None,
        nics: Vec::new(),
        addresses: BTreeMap::new(),
    }
}

fn responsive(state: VmmState) -> ProcessState {
    ProcessState::Responsive(VmmStatus {
        state,
        reason: None,
        outgoing: None,
        devices: None,
        snapshot: None,
    })
}

fn handed_over(id: &str) -> ProcessState {
    ProcessState::Responsive(VmmStatus {
        state: VmmState::HandedOver,
        reason: None,
        outgoing: Some(id.into()),
        devices: None,
        snapshot: None,
    })
}

fn exited() -> ProcessState {
    ProcessState::Exited(reason(Code::VmmDied, "killed"))
}

fn observed(vmms: Vec<ObservedVmm>) -> Observed {
    let markers = vmms.iter().map(|vmm| vmm.id.clone()).collect();
    let highest = vmms.iter().map(|vmm| (vmm.id.vm.clone(), vmm.id.epoch)).collect();
    Observed {
        host: HOST.into(),
        vmms,
        markers,
        highest,
        confirmed: true,
        reported: BTreeSet::new(),
    }
}

fn nothing() -> HostDesired {
    HostDesired {
        revision: 1,
        ..HostDesired::default()
    }
}

#[test]
fn desired_vm_is_started_once() {
    let desired = run(3, None);
    let actions = reconcile(&desired, &observed(vec![]));
    assert!(
        matches!(&actions[..], [Action::StartVmm { id, .. }] if *id == VmmId::start("vm1", 3)),
        "{actions:?}"
    );
    let starting = observed(vec![observed_vmm(VmmId::start("vm1", 3), ProcessState::Starting)]);
    assert_eq!(reconcile(&desired, &starting), []);
    let running = observed(vec![observed_vmm(
        VmmId::start("vm1", 3),
        responsive(VmmState::Running),
    )]);
    assert_eq!(reconcile(&desired, &running), []);
}

#[test]
fn used_or_stale_epoch_is_reported_as_failed() {
    let mut before = observed(vec![]);
    before.markers.insert(VmmId::start("vm1", 3));
    let mut below = observed(vec![]);
    below.highest.insert("vm1".into(), 4);
    for (observed, code) in [(before, Code::VmmDied), (below, Code::VmmStartFailed)] {
        let actions = reconcile(&run(3, None), &observed);
        let [
            Action::ReportMissing {
                epoch: 3,
                state: VmState::Failed,
                reason,
                ..
            },
        ] = &actions[..]
        else {
            panic!("{actions:?}")
        };
        assert_eq!(reason.code, code.as_str());
        let told = Observed {
            reported: [("vm1".to_owned(), 3)].into(),
            ..observed
        };
        assert_eq!(reconcile(&run(3, None), &told), []);
    }
}

#[test]
fn run_started_by_a_migration_is_never_booted() {
    let by = migration("m1", "host2", HOST, 3, MigrationPhase::Committed);
    let actions = reconcile(&arrived(3, "m1", Some(by)), &observed(vec![]));
    assert!(
        matches!(
            &actions[..],
            [Action::ReportMissing {
                state: VmState::Failed,
                ..
            }]
        ),
        "{actions:?}"
    );
}

/// Every phase of a later migration away from this host, after the VM arrived in m1 with epoch 2.
fn later_migrations() -> impl Iterator<Item = Migration> {
    [
        MigrationPhase::Planned,
        MigrationPhase::Preparing,
        MigrationPhase::PreCopy,
        MigrationPhase::Aborted,
    ]
    .into_iter()
    .map(|phase| migration("m2", HOST, "host3", 3, phase))
}

#[test]
fn exit_of_a_migrated_vm_is_reported_despite_a_later_migration() {
    for later in later_migrations() {
        // The next agent finds the VMM exited, and does not know that its epoch was confirmed.
        let desired = arrived(2, "m1", Some(later));
        let found = observed_vmm(VmmId::incoming("vm1", 2, "m1"), exited());
        let mut here = observed(vec![found.clone()]);
        let actions = reconcile(&desired, &here);
        let [Action::ReportEnd { id, state, .. }] = &actions[..] else {
            panic!("{actions:?}")
        };
        assert_eq!((id, *state), (&found.id, VmState::Failed));
        here.vmms[0].end_reported = true;
        assert_eq!(reconcile(&desired, &here), []);
        // The VM must not boot for this epoch even after that VMM has been forgotten.
        here.vmms.clear();
        for markers in [here.markers.clone(), BTreeSet::new()] {
            here.markers = markers;
            let actions = reconcile(&desired, &here);
            assert!(
                matches!(
                    &actions[..],
                    [Action::ReportMissing {
                        state: VmState::Failed,
                        epoch: 2,
                        ..
                    }]
                ),
                "{actions:?}"
            );
        }
    }
}

#[test]
fn migrated_vmm_is_not_destroyed_while_starting_or_unresponsive() {
    for later in later_migrations().map(Some).chain([None]) {
        for process in [ProcessState::Starting, ProcessState::Unresponsive] {
            let silent = observed_vmm(VmmId::incoming("vm1", 2, "m1"), process);
            assert_eq!(
                reconcile(&arrived(2, "m1", later.clone()), &observed(vec![silent])),
                []
            );
        }
        let found = observed_vmm(VmmId::incoming("vm1", 2, "m1"), responsive(VmmState::Ready));
        let actions = reconcile(&arrived(2, "m1", later), &observed(vec![found.clone()]));
        assert_eq!(actions, [Action::ConfirmEpoch { id: found.id }]);
    }
}

#[test]
fn other_vmms_with_the_runs_epoch_are_destroyed() {
    let right = observed_vmm(VmmId::incoming("vm1", 2, "m1"), responsive(VmmState::Running));
    let right = ObservedVmm {
        epoch_confirmed: true,
        ..right
    };
    for wrong in [VmmId::start("vm1", 2), VmmId::incoming("vm1", 2, "m0")] {
        let wrong = observed_vmm(wrong, responsive(VmmState::Running));
        let both = observed(vec![right.clone(), wrong.clone()]);
        let actions = reconcile(&arrived(2, "m1", None), &both);
        assert!(
            matches!(&actions[..], [Action::Destroy { id, .. }] if *id == wrong.id),
            "{actions:?}"
        );
    }
    let actions = reconcile(&run(2, None), &observed(vec![right]));
    assert!(matches!(&actions[..], [Action::Destroy { .. }]), "{actions:?}");
}

#[test]
fn old_vmm_is_destroyed_before_the_next_run_starts() {
    let old = observed_vmm(VmmId::start("vm1", 3), responsive(VmmState::Running));
    let actions = reconcile(&run(4, None), &observed(vec![old]));
    assert!(
        matches!(&actions[..], [Action::Destroy { id, .. }] if id.epoch == 3),
        "{actions:?}"
    );
}

#[test]
fn incoming_vmm_starts_once_per_migration_and_only_while_preparing() {
    let actions = reconcile(&incoming(4, "m1", MigrationPhase::Preparing), &observed(vec![]));
    assert!(matches!(&actions[..], [Action::StartVmm { id, .. }] if *id == VmmId::incoming("vm1", 4, "m1")));
    let late = reconcile(&incoming(4, "m1", MigrationPhase::PreCopy), &observed(vec![]));
    assert!(matches!(&late[..], [Action::Abort { .. }]), "{late:?}");
    let mut before = observed(vec![]);
    before.markers.insert(VmmId::incoming("vm1", 4, "m1"));
    before.highest.insert("vm1".into(), 4);
    let again = reconcile(&incoming(4, "m1", MigrationPhase::Preparing), &before);
    assert!(matches!(&again[..], [Action::Abort { .. }]), "{again:?}");
    let next = reconcile(&incoming(4, "m2", MigrationPhase::Preparing), &before);
    assert!(matches!(&next[..], [Action::StartVmm { .. }]), "{next:?}");
}

#[test]
fn target_exit_aborts_the_migration() {
    for process in [
        exited(),
        responsive(VmmState::Failed),
        responsive(VmmState::Exited),
    ] {
        let target = observed_vmm(VmmId::incoming("vm1", 4, "m1"), process);
        let actions = reconcile(
            &incoming(4, "m1", MigrationPhase::PreCopy),
            &observed(vec![target]),
        );
        let [Action::Abort { migration, phase, .. }] = &actions[..] else {
            panic!("{actions:?}")
        };
        assert_eq!((migration.as_str(), *phase), ("m1", MigrationPhase::PreCopy));
    }
}

#[test]
fn target_exit_after_the_commit_fails_the_vm() {
    let by = migration("m1", "host2", HOST, 4, MigrationPhase::Committed);
    let target = observed_vmm(VmmId::incoming("vm1", 4, "m1"), exited());
    let actions = reconcile(&arrived(4, "m1", Some(by)), &observed(vec![target]));
    assert!(
        matches!(
            &actions[..],
            [Action::ReportEnd {
                state: VmState::Failed,
                ..
            }]
        ),
        "{actions:?}"
    );
}

#[test]
fn target_confirms_its_epoch_when_the_desired_state_shows_a_commit() {
    let by = migration("m1", "host2", HOST, 4, MigrationPhase::Committed);
    let target = observed_vmm(VmmId::incoming("vm1", 4, "m1"), responsive(VmmState::Ready));
    let actions = reconcile(&arrived(4, "m1", Some(by)), &observed(vec![target]));
    assert_eq!(
        actions,
        [Action::ConfirmEpoch {
            id: VmmId::incoming("vm1", 4, "m1")
        }]
    );
}

#[test]
fn aborted_target_is_not_reused_for_a_run_with_the_same_epoch() {
    let left = observed_vmm(VmmId::incoming("vm1", 4, "m1"), responsive(VmmState::Ready));
    let actions = reconcile(&run(4, None), &observed(vec![left.clone()]));
    assert!(matches!(&actions[..], [Action::Destroy { .. }]), "{actions:?}");
    let mut over = observed(vec![ObservedVmm {
        process: exited(),
        ..left
    }]);
    let actions = reconcile(&run(4, None), &over);
    assert!(
        matches!(&actions[..], [Action::Forget { .. }, Action::StartVmm { .. }]),
        "{actions:?}"
    );
    over.vmms.clear();
    assert!(
        matches!(&reconcile(&run(4, None), &over)[..], [Action::StartVmm { id, .. }] if id.kind == Kind::Start)
    );
}

#[test]
fn source_connects_to_the_target_once_in_pre_copy() {
    let planned = migration("m1", HOST, "host2", 4, MigrationPhase::PreCopy);
    let source = observed_vmm(VmmId::start("vm1", 3), responsive(VmmState::Running));
    let actions = reconcile(&run(3, Some(planned.clone())), &observed(vec![source.clone()]));
    let [Action::StartOutgoing { request, .. }] = &actions[..] else {
        panic!("{actions:?}")
    };
    assert_eq!((request.target_host.as_str(), request.target_epoch), ("host2", 4));
    let taken = ObservedVmm {
        outgoing_started: Some("m1".into()),
        switch_requested: None,
        ..source.clone()
    };
    assert_eq!(
        reconcile(&run(3, Some(planned.clone())), &observed(vec![taken])),
        []
    );
    let begun = ProcessState::Responsive(VmmStatus {
        state: VmmState::Running,
        reason: None,
        outgoing: Some("m1".into()),
        devices: None,
        snapshot: None,
    });
    assert_eq!(
        reconcile(
            &run(3, Some(planned.clone())),
            &observed(vec![ObservedVmm {
                process: begun,
                ..source.clone()
            }])
        ),
        []
    );
    let preparing = Migration {
        phase: MigrationPhase::Preparing.into(),
        ..planned.clone()
    };
    assert_eq!(
        reconcile(&run(3, Some(preparing)), &observed(vec![source.clone()])),
        []
    );
    let no_address = Migration {
        target_addr: String::new(),
        ..planned
    };
    assert_eq!(reconcile(&run(3, Some(no_address)), &observed(vec![source])), []);
}

#[test]
fn paused_source_waits_for_the_commit_or_abort() {
    let source = observed_vmm(VmmId::start("vm1", 3), handed_over("m1"));
    let under_way = migration("m1", HOST, "host2", 4, MigrationPhase::PreCopy);
    assert_eq!(
        reconcile(&run(3, Some(under_way.clone())), &observed(vec![source.clone()])),
        []
    );

    let aborted = Migration {
        phase: MigrationPhase::Aborted.into(),
        ..under_way.clone()
    };
    let actions = reconcile(&run(3, Some(aborted.clone())), &observed(vec![source.clone()]));
    let resume = Action::Outcome {
        id: source.id.clone(),
        migration: "m1".into(),
        committed: false,
    };
    assert_eq!(actions, std::slice::from_ref(&resume));
    // The abort is resent until the VMM's info shows it: an answer may have gone to an earlier agent or raced with the pause.
    let resumed = |outgoing: Option<&str>| {
        let process = ProcessState::Responsive(VmmStatus {
            state: VmmState::Running,
            reason: None,
            outgoing: outgoing.map(str::to_owned),
            devices: None,
            snapshot: None,
        });
        observed(vec![ObservedVmm {
            outgoing_started: Some("m1".into()),
            switch_requested: None,
            process,
            ..source.clone()
        }])
    };
    let desired = run(3, Some(aborted));
    assert_eq!(
        reconcile(&desired, &resumed(Some("m1"))),
        std::slice::from_ref(&resume)
    );
    assert_eq!(reconcile(&desired, &resumed(None)), []);

    // A later migration of the same run proves that the earlier one was aborted.
    let later = migration("m2", HOST, "host3", 4, MigrationPhase::Planned);
    assert_eq!(
        reconcile(&run(3, Some(later)), &observed(vec![source.clone()])),
        [resume]
    );

    let over = Action::Outcome {
        id: source.id.clone(),
        migration: "m1".into(),
        committed: true,
    };
    assert_eq!(reconcile(&nothing(), &observed(vec![source])), [over]);
}

#[test]
fn undesired_vmm_ends_only_on_a_confirmed_state_or_higher_epoch() {
    let vmm = || observed_vmm(VmmId::start("vm1", 3), handed_over("m1"));
    let unconfirmed = Observed {
        confirmed: false,
        ..observed(vec![vmm()])
    };
    assert_eq!(reconcile(&nothing(), &unconfirmed), [Action::Confirm]);
    let actions = reconcile(&incoming(5, "m2", MigrationPhase::Preparing), &unconfirmed);
    assert!(
        matches!(&actions[..], [Action::Outcome { committed: true, .. }]),
        "{actions:?}"
    );
    let gone = Observed {
        confirmed: false,
        ..observed(vec![ObservedVmm {
            process: exited(),
            ..vmm()
        }])
    };
    assert_eq!(reconcile(&nothing(), &gone), [Action::Confirm]);
}

#[test]
fn ended_vmm_is_reported_then_destroyed_then_forgotten() {
    for (state, reported) in [
        (VmmState::Failed, VmState::Failed),
        (VmmState::Exited, VmState::Stopped),
    ] {
        let vmm = observed_vmm(VmmId::start("vm1", 3), responsive(state));
        let actions = reconcile(&run(3, None), &observed(vec![vmm.clone()]));
        assert!(
            matches!(&actions[..], [Action::ReportEnd { state, .. }] if *state == reported),
            "{actions:?}"
        );
        let told = ObservedVmm {
            end_reported: true,
            ..vmm
        };
        assert!(matches!(
            &reconcile(&run(3, None), &observed(vec![told.clone()]))[..],
            [Action::Destroy { .. }]
        ));
        let gone = ObservedVmm {
            process: exited(),
            ..told
        };
        assert_eq!(reconcile(&run(3, None), &observed(vec![gone.clone()])), []);
        assert_eq!(
            reconcile(&nothing(), &observed(vec![gone.clone()])),
            [Action::Forget { id: gone.id }]
        );
    }
}

#[test]
fn a_stopped_vm_is_destroyed_then_reported_stopped_then_forgotten() {
    let stopping = HostDesired {
        stopping: vec![VmRef {
            vm: "vm1".into(),
            epoch: 3,
            ..VmRef::default()
        }],
        ..nothing()
    };
    let vmm = observed_vmm(VmmId::start("vm1", 3), handed_over("m1"));
    assert!(matches!(
        &reconcile(&stopping, &observed(vec![vmm.clone()]))[..],
        [Action::Destroy { .. }]
    ));
    let gone = ObservedVmm {
        process: exited(),
        ..vmm
    };
    let actions = reconcile(&stopping, &observed(vec![gone.clone()]));
    assert!(
        matches!(
            &actions[..],
            [Action::ReportEnd {
                state: VmState::Stopped,
                ..
            }]
        ),
        "{actions:?}"
    );
    let told = ObservedVmm {
        end_reported: true,
        ..gone
    };
    assert!(matches!(
        &reconcile(&stopping, &observed(vec![told]))[..],
        [Action::Forget { .. }]
    ));
    let never = reconcile(&stopping, &observed(vec![]));
    assert!(
        matches!(
            &never[..],
            [Action::ReportMissing {
                state: VmState::Stopped,
                epoch: 3,
                ..
            }]
        ),
        "{never:?}"
    );
}

#[test]
fn an_aborted_target_is_destroyed_and_forgotten_without_a_report() {
    let target = observed_vmm(VmmId::incoming("vm1", 4, "m1"), responsive(VmmState::Ready));
    assert!(matches!(
        &reconcile(&nothing(), &observed(vec![target.clone()]))[..],
        [Action::Destroy { .. }]
    ));
    let refused = ObservedVmm {
        commit_refused: true,
        ..target.clone()
    };
    let still_listed = incoming(4, "m1", MigrationPhase::PreCopy);
    assert!(matches!(
        &reconcile(&still_listed, &observed(vec![refused]))[..],
        [Action::Destroy { .. }]
    ));
    let gone = ObservedVmm {
        process: exited(),
        ..target
    };
    assert_eq!(
        reconcile(&nothing(), &observed(vec![gone.clone()])),
        [Action::Forget { id: gone.id }]
    );
}

/// The desired state during a VMM upgrade of epoch 1, before the commit.
fn upgrading(phase: MigrationPhase) -> HostDesired {
    let mut upgrade = migration("m1", HOST, HOST, 2, phase);
    upgrade.target_addr = LOCAL_ADDR.into();
    HostDesired {
        revision: 1,
        vms: vec![
            wanted(VmRole::Run, 1, Some(upgrade.clone())),
            wanted(VmRole::Incoming, 2, Some(upgrade)),
        ],
        stopping: vec![],
        ..HostDesired::default()
    }
}

#[test]
fn upgrade_target_starts_only_if_its_source_is_the_only_other_vmm() {
    let running = || observed_vmm(VmmId::start("vm1", 1), responsive(VmmState::Running));
    let target = VmmId::incoming("vm1", 2, "m1");
    let starts = |vmms| {
        let desired = upgrading(MigrationPhase::Preparing);
        let actions = reconcile(&desired, &observed(vmms));
        actions
            .iter()
            .any(|action| matches!(action, Action::StartVmm { id, .. } if *id == target))
    };
    assert!(starts(vec![running()]));
    let earlier = VmmId::incoming("vm1", 2, "m0");
    assert!(
        !starts(vec![
            running(),
            observed_vmm(earlier, responsive(VmmState::Ready))
        ]),
        "the target of an aborted one goes first"
    );
    // If the VM comes from another host, a local VMM of that epoch is a leftover.
    let mut desired = upgrading(MigrationPhase::Preparing);
    desired.vms.remove(0);
    desired.vms[0].migration = Some(migration("m1", "host2", HOST, 2, MigrationPhase::Preparing));
    let actions = reconcile(&desired, &observed(vec![running()]));
    assert!(
        matches!(&actions[..], [Action::Destroy { id, .. }] if id.epoch == 1),
        "{actions:?}"
    );
}

#[test]
fn both_upgrade_vmms_follow_the_commit_or_abort() {
    let target = VmmId::incoming("vm1", 2, "m1");
    let both = |source: ProcessState, next: ProcessState| {
        let vmms = vec![
            observed_vmm(VmmId::start("vm1", 1), source),
            observed_vmm(target.clone(), next),
        ];
        observed(vmms)
    };
    let waiting = both(responsive(VmmState::Running), responsive(VmmState::Incoming));
    let actions = reconcile(&upgrading(MigrationPhase::PreCopy), &waiting);
    let [Action::StartOutgoing { id, request }] = &actions[..] else {
        panic!("{actions:?}")
    };
    assert_eq!(*id, VmmId::start("vm1", 1));
    assert_eq!(
        (request.target_addr.as_str(), request.target_epoch),
        (LOCAL_ADDR, 2)
    );

    let paused = both(handed_over("m1"), responsive(VmmState::Ready));
    assert_eq!(reconcile(&upgrading(MigrationPhase::PreCopy), &paused), []);

    let committed = arrived(
        2,
        "m1",
        Some(migration("m1", HOST, HOST, 2, MigrationPhase::Committed)),
    );
    let actions = reconcile(&committed, &paused);
    assert!(
        matches!(
            &actions[..],
            [
                Action::Outcome { id: source, committed: true, .. },
                Action::ConfirmEpoch { id: next },
            ] if source.epoch == 1 && *next == target
        ),
        "{actions:?}"
    );

    let aborted = run(1, Some(migration("m1", HOST, HOST, 2, MigrationPhase::Aborted)));
    let actions = reconcile(&aborted, &paused);
    assert!(
        matches!(
            &actions[..],
            [
                Action::Outcome { id: source, committed: false, .. },
                Action::Destroy { id: next, .. },
            ] if source.epoch == 1 && *next == target
        ),
        "{actions:?}"
    );
}

#[test]
fn upgrade_target_exit_aborts_and_source_exit_fails_the_vm() {
    let target = VmmId::incoming("vm1", 2, "m1");
    let desired = upgrading(MigrationPhase::PreCopy);
    let vmms = |source, next| {
        observed(vec![
            observed_vmm(VmmId::start("vm1", 1), source),
            observed_vmm(target.clone(), next),
        ])
    };
    let actions = reconcile(&desired, &vmms(responsive(VmmState::Running), exited()));
    assert!(
        actions
            .iter()
            .any(|action| matches!(action, Action::Abort { migration, .. } if migration == "m1"))
            && !actions
                .iter()
                .any(|action| matches!(action, Action::ReportEnd { .. })),
        "the guest runs on: {actions:?}"
    );
    let actions = reconcile(&desired, &vmms(exited(), responsive(VmmState::Incoming)));
    assert!(
        matches!(&actions[..], [Action::ReportEnd { id, state: VmState::Failed, .. }] if id.epoch == 1),
        "{actions:?}"
    );
}

fn id() -> impl Strategy<Value = VmmId> {
    (
        "vm[12]",
        1u64..5,
        prop_oneof![Just(None), (1u8..4).prop_map(Some)],
    )
        .prop_map(|(vm, epoch, id)| match id {
            None => VmmId::start(&vm, epoch),
            Some(id) => VmmId::incoming(&vm, epoch, &format!("m{id}")),
        })
}

fn process_state() -> impl Strategy<Value = ProcessState> {
    let status = (1i32..9, proptest::option::of("m[123]")).prop_map(|(state, outgoing)| {
        let state = VmmState::try_from(state).unwrap();
        ProcessState::Responsive(VmmStatus {
            state,
            reason: None,
            outgoing,
            devices: None,
            snapshot: None,
        })
    });
    prop_oneof![4 => status, 1 => Just(ProcessState::Starting), 1 => Just(ProcessState::Unresponsive), 1 => Just(exited())]
}

fn any_migration() -> impl Strategy<Value = Migration> {
    ("m[123]", 0usize..3, 0usize..3, 1u64..6, 1i32..9).prop_map(|(id, from, to, epoch, phase)| {
        let hosts = [HOST, "host2", "host3"];
        migration(
            &id,
            hosts[from],
            hosts[to],
            epoch,
            MigrationPhase::try_from(phase).unwrap(),
        )
    })
}

prop_compose! {
    fn any_seen()(id in id(), process in process_state(), flags in any::<[bool; 3]>(), ids in any::<[Option<bool>; 2]>()) -> ObservedVmm {
        let [epoch_confirmed, commit_refused, end_reported] = flags;
        ObservedVmm {
            epoch_confirmed: epoch_confirmed || id.migration().is_none(),
            id, process, commit_refused, end_reported,
            outgoing_started: ids[0].map(|_| "m1".into()),
            switch_requested: None,
            commit_delivered: ids[1] == Some(true), hotplug: HotplugStatus::default(), snapshot_started: None, snapshot_reported: None, nics: Vec::new(),
            addresses: BTreeMap::new(), }
    }
}

prop_compose! {
    fn any_observed()(
        vmms in proptest::collection::vec(any_seen(), 0..4),
        markers in proptest::collection::btree_set(id(), 0..4),
        highest in proptest::collection::btree_map("vm[12]", 1u64..5, 0..3),
        confirmed in any::<bool>(),
    ) -> Observed {
        let mut vmms = vmms;
        vmms.sort_by(|a, b| a.id.cmp(&b.id));
        vmms.dedup_by(|a, b| a.id == b.id);
        let markers = markers.into_iter().chain(vmms.iter().map(|vmm| vmm.id.clone())).collect();
        Observed { host: HOST.into(), vmms, markers, highest, confirmed, reported: BTreeSet::new() }
    }
}

prop_compose! {
    fn any_desired()(
        vms in proptest::collection::vec(
            ("vm[12]", 1u64..6, any::<bool>(), proptest::option::of(any_migration()), "|m[123]"), 0..4),
        stopping in proptest::collection::vec(("vm[12]", 1u64..5), 0..2),
    ) -> HostDesired {
        let vms = vms.into_iter().map(|(vm, epoch, run, migration, by)| VmDesired {
            vm, epoch, spec: None, role: if run { VmRole::Run } else { VmRole::Incoming }.into(), migration,
            started_by_migration: if run { by } else { String::new() }, volumes: Vec::new(), networks: Vec::new(), ..VmDesired::default() }).collect();
        let stopping = stopping.into_iter().map(|(vm, epoch)| VmRef { vm, epoch, ..VmRef::default() }).collect();
        HostDesired { revision: 1, vms, stopping, ..HostDesired::default() }
    }
}

fn vmm<'a>(observed: &'a mut Observed, id: &VmmId) -> &'a mut ObservedVmm {
    observed
        .vmms
        .iter_mut()
        .find(|vmm| vmm.id == *id)
        .expect("only what is here is acted on")
}

fn is_desired(desired: &HostDesired, vmm: &ObservedVmm) -> bool {
    desired.vms.iter().any(|wanted| matches(&vmm.id, wanted))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4096))]

    #[test]
    fn no_vmm_starts_for_a_used_or_stale_epoch_or_beside_a_live_vmm(desired in any_desired(), observed in any_observed()) {
        for action in reconcile(&desired, &observed) {
            let Action::StartVmm { id, desired: wanted } = action else { continue };
            prop_assert!(!observed.markers.contains(&id), "{id} has a marker");
            prop_assert!(observed.highest.get(&id.vm).is_none_or(|&highest| id.epoch >= highest));
            prop_assert!(desired.vms.contains(&wanted) && (id.vm.as_str(), id.epoch) == (&wanted.vm, wanted.epoch));
            let upgrade = wanted.role() == VmRole::Incoming && wanted.migration.as_ref().is_some_and(|m| m.from == m.to);
            let beside = observed.vmms.iter().any(|vmm| {
                let is_source = upgrade && vmm.epoch_confirmed && vmm.id.epoch + 1 == id.epoch;
                vmm.id.vm == id.vm && !matches!(vmm.process, ProcessState::Exited(_)) && !is_source
            });
            prop_assert!(!beside, "{id} beside a VMM that lives");
            prop_assert!(wanted.started_by_migration.is_empty(), "{id} is booted, and arrived by {}", wanted.started_by_migration);
            prop_assert_eq!(wanted.role() == VmRole::Run, id.kind == Kind::Start);
        }
    }

    #[test]
    fn desired_vmm_is_destroyed_only_after_end_report_or_refused_commit(
        desired in any_desired(), observed in any_observed(),
    ) {
        for action in reconcile(&desired, &observed) {
            let (Action::Destroy { id, .. } | Action::Outcome { id, committed: true, .. }) = &action else { continue };
            let vmm = observed.vmms.iter().find(|vmm| vmm.id == *id).expect("only what is here is destroyed");
            if is_desired(&desired, vmm) {
                prop_assert!(vmm.end_reported || vmm.commit_refused, "{action:?}");
            } else {
                let higher = desired.vms.iter().any(|wanted| wanted.vm == id.vm && wanted.epoch > id.epoch);
                prop_assert!(observed.confirmed || higher, "{action:?} without a confirmation");
            }
        }
    }

    #[test]
    fn undesired_vmms_are_eventually_removed(desired in any_desired(), observed in any_observed()) {
        let mut observed = Observed { confirmed: true, ..observed };
        for _ in 0..16 {
            let actions = reconcile(&desired, &observed);
            for action in actions {
                match action {
                    Action::Destroy { id, .. } | Action::Outcome { id, committed: true, .. } => {
                        vmm(&mut observed, &id).process = exited();
                    }
                    Action::ReportEnd { id, .. } => vmm(&mut observed, &id).end_reported = true,
                    Action::Forget { id } => observed.vmms.retain(|vmm| vmm.id != id),
                    _ => {}
                }
            }
        }
        for vmm in &observed.vmms {
            prop_assert!(is_desired(&desired, vmm), "{vmm:?} stayed");
        }
    }

    #[test]
    fn source_resumes_only_if_the_desired_state_shows_an_abort(desired in any_desired(), observed in any_observed()) {
        for action in reconcile(&desired, &observed) {
            let Action::Outcome { id, migration, committed: false } = action else { continue };
            let shown = desired.vms.iter().filter(|wanted| (&wanted.vm, wanted.epoch) == (&id.vm, id.epoch));
            let proves = |m: &Migration| {
                (m.id == migration && m.phase() == MigrationPhase::Aborted)
                    || migration_number(&m.id) > migration_number(&migration)
            };
            prop_assert!(shown.filter_map(|wanted| wanted.migration.as_ref()).any(proves));
        }
    }

    #[test]
    fn each_vmm_gets_at_most_one_action(desired in any_desired(), observed in any_observed()) {
        let actions = reconcile(&desired, &observed);
        for vmm in &observed.vmms {
            let asked = actions.iter().filter(|action| match action {
                Action::StartOutgoing { id, .. } | Action::Outcome { id, .. } | Action::ConfirmEpoch { id }
                | Action::Destroy { id, .. } | Action::ReportEnd { id, .. } | Action::Forget { id } => *id == vmm.id,
                _ => false,
            });
            prop_assert!(asked.count() <= 1);
        }
        prop_assert_eq!(&actions, &reconcile(&desired, &observed));
    }
}

#[test]
fn post_copy_switch_is_requested_once_after_the_migration_starts() {
    let wanted = Migration {
        post_copy_wanted: true,
        ..migration("m1", HOST, "host2", 4, MigrationPhase::PreCopy)
    };
    let desired = run(3, Some(wanted));
    let source = observed_vmm(VmmId::start("vm1", 3), responsive(VmmState::Running));
    let actions = reconcile(&desired, &observed(vec![source.clone()]));
    assert!(
        matches!(&actions[..], [Action::StartOutgoing { .. }]),
        "{actions:?}"
    );
    let begun = ObservedVmm {
        outgoing_started: Some("m1".into()),
        ..source
    };
    let switch = Action::SwitchToPostCopy {
        id: begun.id.clone(),
        migration: "m1".into(),
    };
    assert_eq!(reconcile(&desired, &observed(vec![begun.clone()])), [switch]);
    let told = ObservedVmm {
        switch_requested: Some("m1".into()),
        ..begun
    };
    assert_eq!(reconcile(&desired, &observed(vec![told])), []);
}

#[test]
fn the_target_of_a_post_copy_is_told_that_its_source_has_ended() {
    let id = VmmId::incoming("vm1", 3, "m3");
    let actions = |phase, source_ended| {
        let newest = Migration {
            source_ended,
            ..migration("m3", "host2", HOST, 3, phase)
        };
        let vmm = ObservedVmm {
            epoch_confirmed: true,
            ..observed_vmm(id.clone(), responsive(VmmState::Running))
        };
        reconcile(&arrived(3, "m3", Some(newest)), &observed(vec![vmm]))
    };
    let tell = Action::Outcome {
        id: id.clone(),
        migration: "m3".into(),
        committed: false,
    };
    assert_eq!(actions(MigrationPhase::PostCopy, true), [tell]);
    assert_eq!(actions(MigrationPhase::PostCopy, false), []);
    assert_eq!(actions(MigrationPhase::Done, true), []);
}

#[test]
fn post_copy_source_is_kept_until_it_leaves_the_desired_state() {
    let newest = migration("m3", HOST, "host2", 3, MigrationPhase::PostCopy);
    let desired = HostDesired {
        revision: 1,
        vms: vec![wanted(VmRole::PostCopySource, 2, Some(newest))],
        stopping: vec![],
        ..HostDesired::default()
    };
    let id = || VmmId::start("vm1", 2);
    let here = |process: ProcessState| Observed {
        host: HOST.into(),
        vmms: vec![observed_vmm(id(), process)],
        confirmed: true,
        ..Observed::default()
    };
    let serving = |state| {
        ProcessState::Responsive(VmmStatus {
            state,
            reason: None,
            outgoing: Some("m3".into()),
            devices: None,
            snapshot: None,
        })
    };
    let serve = Action::CommitPostCopy {
        id: id(),
        migration: "m3".into(),
    };
    assert_eq!(reconcile(&desired, &here(handed_over("m3"))), [serve]);
    assert_eq!(reconcile(&desired, &here(serving(VmmState::PostCopySource))), []);
    // No other VMM of that epoch is kept or started.
    for process in [
        responsive(VmmState::Running),
        responsive(VmmState::Incoming),
        handed_over("m2"),
    ] {
        let actions = reconcile(&desired, &here(process.clone()));
        assert!(
            matches!(&actions[..], [Action::Destroy { .. }]),
            "{process:?}: {actions:?}"
        );
    }
    let nobody = Observed {
        vmms: vec![],
        ..here(ProcessState::Unresponsive)
    };
    let actions = reconcile(&desired, &nobody);
    assert!(
        matches!(&actions[..], [Action::Abort { reason, .. }] if reason.code == "postcopy_lost"),
        "{actions:?}"
    );
    let mut reported = desired.clone();
    reported.vms[0].migration.as_mut().unwrap().source_ended = true;
    assert_eq!(reconcile(&reported, &nobody), []);
    let over = HostDesired {
        revision: 2,
        ..HostDesired::default()
    };
    let actions = reconcile(&over, &here(serving(VmmState::PostCopySource)));
    assert!(matches!(&actions[..], [Action::Destroy { .. }]), "{actions:?}");

    // A restored cluster has adopted the source as the VM's run.
    let source_as_run = |phase: Option<MigrationPhase>| {
        let known = phase.map(|phase| migration("m3", HOST, "host2", 3, phase));
        let desired = HostDesired {
            vms: vec![wanted(VmRole::Run, 2, known)],
            ..desired.clone()
        };
        reconcile(&desired, &here(serving(VmmState::PostCopySource)))
    };
    for phase in [None, Some(MigrationPhase::Aborted)] {
        let actions = source_as_run(phase);
        assert!(
            matches!(&actions[..], [Action::Destroy { reason, .. }] if reason.code == "postcopy_lost"),
            "{actions:?}"
        );
    }
    // A desired state from before the commit is only outdated, so it causes no action.
    assert_eq!(source_as_run(Some(MigrationPhase::PreCopy)), []);
}
