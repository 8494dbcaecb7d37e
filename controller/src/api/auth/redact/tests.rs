//! Tests redaction with random commands from two teams. All object names of the hidden team contain [`SECRET`].

use std::collections::BTreeMap;
use std::fmt::Debug;

use drover_proto::Code;
use drover_proto::text::Messages;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{self, ArgumentKind, Command, PlacementRuleKind, RoleBinding, VmSpec, VmState};
use drover_state::access::Permissions;
use drover_state::levels::{AUDIT_VALUES, FEATURE_LEVEL, TYPED_REASONS};
use drover_state::start_queue::{self, Situation};
use drover_state::{State, admission, epoch_of, host_of, placement, preflight};
use prost::Message;

use super::*;
use crate::reconcile::tests_support::{apply, cluster, vm_spec};

const SECRET: &str = "secret";
const HOSTS: [&str; 3] = ["host1", "host2", "host3"];
const POOLS: [&str; 2] = ["default", "fast"];
const MACS: [&str; 2] = ["52:54:00:00:00:01", "52:54:00:00:00:02"];
const VOLUMES: [&str; 2] = ["shared1", "shared2"];

/// A seeded, deterministic random number generator.
struct Dice(u64);

impl Dice {
    fn below(&mut self, count: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        usize::try_from(self.0 >> 33).unwrap() % count
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }
}

fn team() -> Permissions {
    let role = RoleBinding {
        role: Role::Operator.into(),
        vms: "team=own".into(),
    };
    Permissions::new(&[role], &[])
}

/// A cluster at feature level `level` with three hosts, two pools, a network and the test volumes.
fn cluster_at(level: u32) -> State {
    let mut state = cluster();
    for host in HOSTS {
        let spec = v1::HostSpec {
            pools: POOLS.map(String::from).into(),
            networks: vec!["lan".into()],
            networking: "ok".into(),
            snapshots: true,
            supports_content_ids: true,
            supports_unplugged_nics: true,
            supports_volume_moves: true,
            ..state.host(host).unwrap().spec.clone().unwrap()
        };
        apply(&mut state, Kind::RegisterHost(spec));
    }
    let network = Some(v1::Network {
        name: "lan".into(),
        ..v1::Network::default()
    });
    apply(&mut state, Kind::CreateNetwork(v1::CreateNetwork { network }));
    for name in VOLUMES {
        let volume = Some(Volume {
            name: name.into(),
            pool: "default".into(),
            size_bytes: 1 << 20,
            ..Volume::default()
        });
        apply(&mut state, Kind::CreateVolume(v1::CreateVolume { volume }));
    }
    apply(
        &mut state,
        Kind::RaiseFeatureLevel(v1::RaiseFeatureLevel { level }),
    );
    state
}

/// Proposes and applies a command, as the leader does.
fn propose(state: &mut State, kind: Kind) -> Result<v1::CommandResponse, ApiError> {
    let mut command = Command {
        now_ms: 1_000 + state.last_event(),
        kind: Some(kind),
        ..Command::default()
    };
    drover_state::prepare_messages(state, &mut command);
    drover_state::into_result(drover_state::apply(state, &command).0)
}

fn create(name: &str, team: &str, change: impl FnOnce(&mut VmSpec)) -> Kind {
    let mut spec = VmSpec {
        labels: vec![format!("team={team}")],
        ..vm_spec(name, 64)
    };
    change(&mut spec);
    Kind::CreateVm(v1::CreateVm {
        spec: Some(spec),
        start: true,
    })
}

fn disk(volume: &str, read_only: bool) -> v1::VmDisk {
    v1::VmDisk {
        volume: volume.into(),
        read_only,
        ..v1::VmDisk::default()
    }
}

fn cordon(host: &str, reason: &str) -> Kind {
    Kind::CordonHost(v1::CordonHostRequest {
        name: host.into(),
        reason: reason.into(),
        ..v1::CordonHostRequest::default()
    })
}

fn plan(vm: &str, to: &str) -> v1::PlanMigration {
    v1::PlanMigration {
        vm: vm.into(),
        to: to.into(),
        ..v1::PlanMigration::default()
    }
}

/// Builds an agent's report for `vm`. A failure message names all VMs on the same host.
fn report(state: &State, vm: &Vm, reported: VmState) -> Kind {
    let name_of = |vm: &Vm| vm.spec.as_ref().unwrap().name.clone();
    let neighbours: Vec<String> = state.vms_on(host_of(vm)).map(name_of).collect();
    let fault = ApiError::new(Code::VmmDied, format!("see {}", neighbours.join(", ")));
    Kind::ReportVm(v1::ReportVmRequest {
        host: host_of(vm).into(),
        vm: name_of(vm),
        epoch: epoch_of(vm),
        state: reported.into(),
        reason: (reported == VmState::Failed).then(|| fault.into()),
        ..v1::ReportVmRequest::default()
    })
}

fn snapshot_done(snapshot: &Snapshot) -> Kind {
    Kind::ReportSnapshot(v1::ReportSnapshotRequest {
        host: snapshot.host.clone(),
        snapshot: snapshot.id.clone(),
        epoch: snapshot.epoch,
        news: v1::SnapshotUpdate::Done.into(),
        ..v1::ReportSnapshotRequest::default()
    })
}

fn random_command(dice: &mut Dice, state: &State, team: &str) -> Kind {
    let name = format!("{team}{}", dice.below(3));
    let (host, volume) = (dice.pick(&HOSTS), dice.pick(&VOLUMES));
    let Some(vm) = state.vm(&name) else {
        return create(&name, team, |spec| {
            spec.memory_mib = dice.pick(&[64, 600]);
            spec.host = dice.pick(&["", "", host]).into();
            if dice.below(2) == 0 {
                spec.disks = vec![disk(volume, dice.below(3) > 0)];
            }
            let kind = dice.pick(&[PlacementRuleKind::Affinity, PlacementRuleKind::AntiAffinity]);
            spec.rules = vec![v1::PlacementRule {
                kind: kind.into(),
                name: "group".into(),
                preferred: dice.below(3) == 0,
            }];
        });
    };
    if let Some(snapshot) = state.snapshot(&vm.snapshot).filter(|_| dice.below(2) == 0) {
        return snapshot_done(snapshot);
    }
    let clone = format!("{team}{}", dice.below(4));
    match dice.below(20) {
        0 => Kind::StartVm(v1::StartVm { name }),
        1 => Kind::StopVm(v1::StopVm { name }),
        2 => Kind::DeleteVm(v1::DeleteVm { name, purge: false }),
        3 => Kind::RestartVm(v1::RestartVmRequest {
            name,
            ..v1::RestartVmRequest::default()
        }),
        4 => Kind::AttachDisk(v1::AttachDisk {
            vm: name,
            disk: Some(disk(volume, dice.below(2) == 0)),
        }),
        5 => Kind::DeleteVolume(v1::DeleteVolume {
            name: VOLUMES[0].into(),
            remove_content: true,
            purge: false,
        }),
        6 => Kind::PlanMigration(plan(&name, dice.pick(&["", host]))),
        7 => Kind::CreateSnapshot(v1::CreateSnapshot {
            vm: name,
            name: format!("{team}-snapshot"),
            ..Default::default()
        }),
        8 => cordon(host, "kept for secret"),
        9 => Kind::UncordonHost(v1::UncordonHostRequest {
            name: host.into(),
            ..v1::UncordonHostRequest::default()
        }),
        10 => report(state, vm, dice.pick(&[VmState::Failed, VmState::Stopped])),
        11 => Kind::AttachNic(v1::AttachNic {
            vm: name,
            nic: Some(v1::VmNic {
                network: "lan".into(),
                mac: dice.pick(&MACS).into(),
                ..v1::VmNic::default()
            }),
        }),
        12 => Kind::RestoreVm(v1::RestoreVm {
            vm: name,
            snapshot: format!("{team}-snapshot"),
            clone: dice.pick(&["", clone.as_str()]).into(),
            new_addresses: false,
            pool: String::new(),
            copy_options: None,
            disks_only: false,
        }),
        13 => Kind::MoveVolume(v1::MoveVolumeRequest {
            name: volume.into(),
            pool: dice.pick(&POOLS).into(),
            ..v1::MoveVolumeRequest::default()
        }),
        14 if state.feature_level() >= TYPED_REASONS => Kind::CloneVm(v1::CloneVmRequest {
            vm: name,
            clone,
            ..v1::CloneVmRequest::default()
        }),
        _ => report(state, vm, VmState::Running),
    }
}

/// Places pending VMs, or records why they cannot be placed.
fn schedule(state: &mut State) {
    let situation = Situation {
        now_ms: 1_000 + state.last_event(),
        is_responsive: &|_| true,
        problems: &BTreeMap::new(),
        starts_max: 8,
    };
    let before = state.clone();
    let planned = start_queue::plan(&before, &situation);
    let starts = planned.starts.into_iter().map(|(vm, host)| {
        Kind::PlaceVm(v1::PlaceVm {
            vm: vm.spec.as_ref().unwrap().name.clone(),
            host,
            expected_epoch: epoch_of(vm),
        })
    });
    let waits = planned.waiting.into_iter().map(|(vm, fault)| {
        Kind::VmPending(v1::VmPending {
            vm: vm.spec.as_ref().unwrap().name.clone(),
            reason: Some(fault.to_reason()),
        })
    });
    for kind in starts.chain(waits) {
        drop(propose(state, kind));
    }
}

/// Asserts that the answer is typed, and has no secret or details once redacted. Returns whether it had a secret.
fn check<T: Any + Debug>(seed: u64, visible: &Visible<'_>, mut answer: Result<T, ApiError>) -> bool {
    let before = format!("{answer:?}");
    let assert_typed = |text: Text| {
        let is_untyped = text
            .arguments()
            .iter()
            .any(|it| it.kind() == ArgumentKind::Untyped);
        assert!(!is_untyped, "seed {seed}: untyped in {before}");
    };
    match &mut answer {
        Ok(response) => {
            if let Some(messages) = messages_of(response) {
                messages
                    .visit_messages(&mut |found| assert_typed(Text::decode(found.message, found.details)));
            }
        }
        Err(fault) => assert_typed(Text::from(&*fault)),
    }
    redact_answer(&mut answer, visible);
    let shown = format!("{answer:?}");
    let has_details = shown.matches("details: ").count()
        > shown.matches("details: []").count() + shown.matches("details: None").count();
    assert!(
        !shown.contains(SECRET) && !shown.contains("of 1024") && !has_details,
        "seed {seed}: {shown}"
    );
    before.contains(SECRET)
}

/// Checks what the team can read, except events. Returns the number of answers that had a secret.
fn check_reads(seed: u64, state: &State, visible: &Visible<'_>) -> usize {
    let mut had_secrets = Vec::new();
    for vm in state.vms().filter(|vm| visible.has_vm(vm)) {
        let spec = vm.spec.as_ref().unwrap();
        let shown = Vm {
            broken_rules: drover_state::broken_rules(state, vm),
            no_failover: drover_state::failover_obstacle(state, vm),
            status: Some(crate::status::vms::status(state, vm)),
            ..vm.clone()
        };
        had_secrets.push(check(seed, visible, Ok(shown)));
        had_secrets.push(check(seed, visible, placement::explain(state, &spec.name)));
        had_secrets.push(check(seed, visible, admission::admit_start(state, spec)));
        for to in ["", HOSTS[0]] {
            let found = preflight::preflight(state, &plan(&spec.name, to)).unwrap();
            for fault in found.checks.into_iter().filter_map(|it| it.outcome.err()) {
                had_secrets.push(check::<()>(seed, visible, Err(fault)));
            }
        }
    }
    for volume in state.volumes_with_users() {
        had_secrets.push(visible.has_volume(&volume) && check(seed, visible, Ok(volume)));
    }
    for migration in state.migrations().filter(|it| visible.has_migration(it)) {
        had_secrets.push(check(seed, visible, Ok(migration.clone())));
    }
    for snapshot in state.snapshots().filter(|it| visible.has_snapshot(it)) {
        had_secrets.push(check(seed, visible, Ok(snapshot.clone())));
    }
    for operation in state.operations(false) {
        if visible.has_operation(operation) {
            let operations = vec![operation.record(state, &|_| None)];
            had_secrets.push(check(
                seed,
                visible,
                Ok(v1::ListOperationsResponse { operations }),
            ));
        }
    }
    had_secrets.into_iter().filter(|had| *had).count()
}

#[test]
fn team_sees_and_counts_only_its_own_part_of_a_side_effect() {
    let audience = |team: &str, subject_count| v1::SideEffectAudience {
        labels: vec![format!("team={team}")],
        subjects: vec![format!("vm/{team}")],
        subject_count,
        vm_uuids: vec![format!("uuid-{team}")],
        ..Default::default()
    };
    let deleted_vm = |name: &str| Text::vm(name, &format!("uuid-{name}"));
    let (message, details) = Text::join(["own", SECRET].map(deleted_vm), " and ").encode();
    let effect = |audiences| SideEffect {
        subjects: vec!["vm/own".into(), format!("vm/{SECRET}")],
        subject_count: 90,
        message: message.clone(),
        details: details.clone(),
        audiences,
        ..Default::default()
    };
    let mut answer = Ok(Vm {
        side_effects: vec![
            effect(vec![audience("own", 40), audience(SECRET, 50)]),
            effect(vec![audience(SECRET, 50)]),
        ],
        ..Default::default()
    });
    redact_answer(&mut answer, &Visible::new(&State::default(), &team()));
    let expected = SideEffect {
        subjects: vec!["vm/own".into()],
        subject_count: 40,
        message: "own and (hidden)".into(),
        ..Default::default()
    };
    assert_eq!(answer.unwrap().side_effects, [expected]);
}

#[test]
fn errors_reads_and_events_hide_other_teams_names() {
    let permissions = team();
    let (mut in_refusals, mut in_reads, mut in_events) = (0, 0, 0);
    for seed in 0..24 {
        let (mut dice, mut state) = (Dice(seed), cluster_at(FEATURE_LEVEL));
        for _ in 0..90 {
            let (team, last_event) = (dice.pick(&["own", SECRET]), state.last_event());
            let kind = random_command(&mut dice, &state, team);
            let refusal = propose(&mut state, kind).err().filter(|_| team != SECRET);
            schedule(&mut state);
            let visible = Visible::new(&state, &permissions);
            in_refusals += usize::from(check(seed, &visible, refusal.map_or(Ok(()), Err)));
            in_reads += check_reads(seed, &state, &visible);
            for event in state.events_after(last_event, usize::MAX) {
                in_events +=
                    usize::from(visible.has_event(event) && check(seed, &visible, Ok(event.clone())));
            }
        }
    }
    assert!(
        in_refusals > 0 && in_reads > 0 && in_events > 0,
        "nothing had to be hidden"
    );
}

fn shown(state: &State, fault: &ApiError) -> String {
    let mut answer = Err::<(), _>(fault.clone());
    redact_answer(&mut answer, &Visible::new(state, &team()));
    answer.unwrap_err().message
}

#[test]
fn other_teams_vm_name_stays_redacted_after_the_name_is_reused() {
    let mut state = cluster_at(FEATURE_LEVEL);
    let writer =
        |name: &str, team: &str| create(name, team, |spec| spec.disks = vec![disk(VOLUMES[0], false)]);
    propose(&mut state, writer("db", SECRET)).unwrap();
    let earlier = propose(&mut state, writer("web", "own")).unwrap_err();
    propose(
        &mut state,
        Kind::DeleteVm(v1::DeleteVm {
            name: "db".into(),
            purge: false,
        }),
    )
    .unwrap();
    propose(&mut state, writer("db", "own")).unwrap();
    let later = propose(&mut state, writer("web", "own")).unwrap_err();
    assert_eq!(earlier.message, later.message);
    assert_eq!(
        shown(&state, &earlier),
        earlier.message.replace("VM db", "VM (hidden)")
    );
    assert_eq!(shown(&state, &later), later.message);
}

/// A cluster with the team's stopped VM `web`, which has the volume `shared1`, and another team's `db` with `shared2`.
fn stopped_vms_of_two_teams(level: u32) -> State {
    let mut state = cluster_at(level);
    for (name, team, volume) in [("web", "own", VOLUMES[0]), ("db", SECRET, VOLUMES[1])] {
        let spec = Some(VmSpec {
            labels: vec![format!("team={team}")],
            disks: vec![disk(volume, false)],
            ..vm_spec(name, 64)
        });
        propose(&mut state, Kind::CreateVm(v1::CreateVm { spec, start: false })).unwrap();
    }
    state
}

/// The subjects of the events of one kind that the team gets when it asks for `subject`.
fn listed_subjects(state: &State, kind: &str, subject: &str) -> Vec<String> {
    let request = v1::ListEventsRequest {
        subject: subject.into(),
        ..v1::ListEventsRequest::default()
    };
    let events = crate::api::calls::shown::events(state, &request, &team()).events;
    let of_kind = events.into_iter().filter(|event| event.kind == kind);
    of_kind.map(|event| event.subject).collect()
}

#[test]
fn renamed_vm_keeps_its_events_and_gets_none_of_a_namesake() {
    let mut state = stopped_vms_of_two_teams(FEATURE_LEVEL);
    for (name, new_name) in [("web", "spare"), ("db", "web"), ("spare", "db")] {
        let rename = v1::RenameVmRequest {
            name: name.into(),
            new_name: new_name.into(),
            ..v1::RenameVmRequest::default()
        };
        propose(&mut state, Kind::RenameVm(rename)).unwrap();
    }
    for subject in ["", "vm/db"] {
        assert_eq!(listed_subjects(&state, "vm.created", subject), ["vm/web"]);
        assert_eq!(
            listed_subjects(&state, "vm.renamed", subject),
            ["vm/web", "vm/spare", "vm/spare", "vm/db"]
        );
    }
    assert_eq!(listed_subjects(&state, "vm.renamed", "vm/web"), ["vm/web"]);
    let uuid = drover_state::uuid_of(state.vm("db").unwrap());
    assert!(Visible::new(&state, &team()).has_vm_with("web", uuid));
}

/// The team's volume has got the name `data`, which another team's volume had before.
fn after_volume_renames(level: u32) -> State {
    let mut state = stopped_vms_of_two_teams(level);
    for (name, new_name) in [
        ("shared2", "data"),
        ("data", "other"),
        ("shared1", "spare"),
        ("spare", "data"),
    ] {
        let rename = v1::RenameVolumeRequest {
            name: name.into(),
            new_name: new_name.into(),
            ..v1::RenameVolumeRequest::default()
        };
        propose(&mut state, Kind::RenameVolume(rename)).unwrap();
    }
    state
}

#[test]
fn volume_events_without_a_uuid_are_shown_only_since_the_last_rename() {
    let state = after_volume_renames(AUDIT_VALUES - 1);
    assert_eq!(listed_subjects(&state, "volume.renamed", ""), ["volume/data"]);
}

#[test]
fn renamed_volume_keeps_its_events_and_gets_none_of_a_namesake() {
    // The wording of events must not matter.
    let encoded = after_volume_renames(FEATURE_LEVEL).encode();
    let mut stored = v1::StateSnapshot::decode(encoded.as_slice()).unwrap();
    for event in &mut stored.events {
        event.message = "reworded".to_owned();
    }
    let state = State::decode(&stored.encode_to_vec()).unwrap();
    for subject in ["", "volume/data"] {
        assert_eq!(
            listed_subjects(&state, "volume.renamed", subject),
            ["volume/shared1", "volume/spare", "volume/spare", "volume/data"]
        );
    }
}

#[test]
fn cordon_reason_text_does_not_affect_the_reported_cause() {
    let mut state = cluster_at(FEATURE_LEVEL);
    for host in HOSTS {
        propose(&mut state, cordon(host, "network card")).unwrap();
    }
    let fault = placement::select_host(&state, &vm_spec("web", 64), placement::Purpose::Start).unwrap_err();
    assert!(
        fault.message.contains("host1: cordoned (network card); "),
        "{fault}"
    );
    assert_eq!(
        shown(&state, &fault),
        "no suitable host for web (1 vCPU, 64 MiB): host cordoned"
    );
}

#[test]
fn state_omits_message_details_at_an_older_feature_level() {
    for seed in 0..8 {
        let (mut dice, mut state) = (Dice(seed), cluster_at(TYPED_REASONS - 1));
        for step in 0..60 {
            let team = dice.pick(&["own", SECRET]);
            let mut command = Command {
                request_id: format!("r{step}"),
                kind: Some(random_command(&mut dice, &state, team)),
                ..Command::default()
            };
            drover_state::prepare_messages(&state, &mut command);
            command.visit_messages(&mut |found| assert!(found.details.is_empty(), "seed {seed}"));
            drover_state::apply(&mut state, &command);
            schedule(&mut state);
            let mut stored = v1::StateSnapshot::decode(state.encode().as_slice()).unwrap();
            stored.visit_messages(&mut |found| {
                assert!(found.details.is_empty(), "seed {seed}: {}", found.message)
            });
        }
    }
}

#[test]
fn commands_omit_message_details_at_an_older_feature_level() {
    for (level, expected) in [(TYPED_REASONS - 1, false), (TYPED_REASONS, true)] {
        let fault = ApiError::typed(Code::NoHostFits, Text::vm("db", "uuid"));
        let mut command = Command {
            kind: Some(Kind::VmPending(v1::VmPending {
                vm: "web".into(),
                reason: Some(fault.to_reason()),
            })),
            ..Command::default()
        };
        drover_state::prepare_messages(&cluster_at(level), &mut command);
        let mut has_details = false;
        command.visit_messages(&mut |found| has_details |= !found.details.is_empty());
        assert_eq!(has_details, expected, "level {level}");
    }
}
