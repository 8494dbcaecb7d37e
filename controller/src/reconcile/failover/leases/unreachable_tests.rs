//! Tests what the task does about an unreachable host: ended runs, the timed fence, and a new boot.

use drover_proto::v1::{
    CreateVm, ExitedRun, KeeperRuns, PlaceVm, RaiseFeatureLevel, RestartPolicy, RunId, RunSilences,
    UpdateSettingsRequest, VmState,
};
use drover_state::levels::WITNESS_CHOICE;

use super::*;
use crate::reconcile::failover::witness_verdicts::Query;
use crate::reconcile::tests_support::{apply, cluster_with_witnesses, vm_spec};

struct Leader {
    state: State,
    task: Leases,
    start: Instant,
    /// The hosts that send heartbeats.
    heard: &'static [&'static str],
}

fn run(vm: &str) -> RunId {
    RunId {
        vm: vm.to_owned(),
        epoch: 1,
    }
}

impl Leader {
    /// host1 has these highly available VMs, was last heard at time 0, and is unreachable.
    fn new(why: Code, vms: &[&str]) -> Self {
        let mut state = cluster_with_witnesses();
        apply(
            &mut state,
            Kind::RaiseFeatureLevel(RaiseFeatureLevel {
                level: WITNESS_CHOICE,
            }),
        );
        for vm in vms {
            let mut spec = vm_spec(vm, 64);
            spec.set_restart(RestartPolicy::OnFailure);
            apply(
                &mut state,
                Kind::CreateVm(CreateVm {
                    spec: Some(spec),
                    start: true,
                }),
            );
            apply(
                &mut state,
                Kind::PlaceVm(PlaceVm {
                    vm: (*vm).into(),
                    host: "host1".into(),
                    ..Default::default()
                }),
            );
        }
        let reason = Some(ApiError::new(why, "for the test").into());
        apply(
            &mut state,
            Kind::NoteUnreachable(NoteUnreachable {
                host: "host1".into(),
                reason,
            }),
        );
        let mut leader = Self {
            state,
            task: Leases::new(Arc::default()),
            start: Instant::now(),
            heard: &["host2", "host3"],
        };
        leader.task.begin(1);
        leader.plan(0);
        leader
    }

    fn at(&self, ms: u64) -> Instant {
        self.start + Duration::from_millis(ms)
    }

    fn plan(&mut self, ms: u64) -> Vec<Kind> {
        let instant = self.at(ms);
        for host in self.heard {
            self.task.memory.leases.note(1, host, instant);
        }
        let mut commands = self.task.plan(&self.state, Clock { instant, unix_ms: 0 });
        commands.retain(|kind| !matches!(kind, Kind::NoteUnreachable(_)));
        commands
    }

    fn query(&mut self, ms: u64) -> Vec<Query> {
        assert_eq!(self.plan(ms), []);
        let now = self.at(ms);
        self.task.ended_runs.queries(now)
    }

    /// The witness answers after 80 ms. The keeper has just named the run of `living`, and these exits.
    fn answer(&mut self, query: &Query, other_runs_ms: u64, exited: Vec<ExitedRun>) {
        let latest = Some(KeeperRuns {
            extended: vec![run("living")],
            exited,
        });
        let silences = RunSilences {
            latest,
            latest_ms: 100,
            other_runs_ms,
        };
        self.task
            .ended_runs
            .on_answer(query, silences, query.sent + Duration::from_millis(80));
    }

    fn states_after(&mut self, commands: Vec<Kind>) -> Vec<VmState> {
        for kind in commands {
            self.task.on_result(&kind, &Ok(()));
            apply(&mut self.state, kind);
        }
        self.state.vms().map(|vm| vm.state()).collect()
    }
}

#[test]
fn a_run_expires_when_a_majority_has_not_heard_of_it_for_timeout_and_round_trip() {
    let mut leader = Leader::new(Code::HeardByWitnesses, &["frozen", "living"]);
    let queries = leader.query(8_000);
    for (at, silence_ms) in [(0, 5_590), (0, 5_590), (1, 5_589), (2, 5_590)] {
        assert_eq!(leader.plan(8_100), []);
        leader.answer(&queries[at], silence_ms, vec![]);
    }
    let commands = leader.plan(8_100);
    leader
        .task
        .on_result(&commands[0], &Err(ApiError::new(Code::NoLeader, "no quorum")));
    assert!(!leader.task.memory.leases.may_answer(1, "host1"));
    assert_eq!(leader.plan(8_200), commands);
    assert_eq!(
        leader.states_after(commands),
        [VmState::Pending, VmState::Starting]
    );
    assert!(leader.task.memory.leases.may_answer(1, "host1"));
}

#[test]
fn answers_about_runs_do_not_count_after_another_query_or_a_heartbeat() {
    let mut leader = Leader::new(Code::HeardByWitnesses, &["frozen"]);
    let (first, second) = (leader.query(8_000), leader.query(10_000));
    leader.answer(&first[0], 9_000, vec![]);
    leader.answer(&second[1], 9_000, vec![]);
    assert_eq!(leader.plan(10_100), []);
    leader.answer(&second[2], 9_000, vec![]);
    leader.task.memory.leases.note(1, "host1", leader.at(10_100));
    assert_eq!(leader.task.end_runs(&leader.state), []);
}

#[test]
fn single_runs_expire_only_while_witnesses_hear_their_host() {
    for (why, latest_ms, commands) in [
        (Code::HeardByWitnesses, 100, 1),
        (Code::HeardByWitnesses, 9_000, 0),
        (Code::WitnessesMissing, 100, 0),
    ] {
        let mut leader = Leader::new(why, &["frozen"]);
        for query in leader.query(8_000) {
            let silences = RunSilences {
                latest: Some(KeeperRuns::default()),
                latest_ms,
                other_runs_ms: 9_000,
            };
            leader.task.ended_runs.on_answer(&query, silences, query.sent);
        }
        assert_eq!(leader.plan(8_100).len(), commands, "{why:?}, {latest_ms} ms");
    }
}

#[test]
fn one_witness_is_enough_to_report_exited_vmms() {
    let mut leader = Leader::new(Code::HeardByWitnesses, &["killed", "living", "off"]);
    let queries = leader.query(8_000);
    let earlier = RunId {
        epoch: 0,
        ..run("living")
    };
    let exits = [(run("killed"), false), (earlier, false), (run("off"), true)];
    let exits = exits.map(|(run, powered_off)| ExitedRun {
        run: Some(run),
        powered_off,
    });
    leader.answer(&queries[0], 0, exits.to_vec());
    let commands = leader.plan(8_100);
    assert_eq!(
        leader.states_after(commands),
        [VmState::Failed, VmState::Starting, VmState::Stopped]
    );
}

#[test]
fn a_power_off_is_reported_before_its_host_is_unreachable_or_down() {
    let mut leader = Leader::new(Code::HeardByWitnesses, &["frozen", "killed", "off"]);
    let reachable = NoteUnreachable {
        host: "host1".into(),
        reason: None,
    };
    apply(&mut leader.state, Kind::NoteUnreachable(reachable));
    let exits = [("killed", false), ("off", true)].map(|(vm, powered_off)| ExitedRun {
        run: Some(run(vm)),
        powered_off,
    });
    for query in leader.query(8_000) {
        leader.answer(&query, 9_000, exits.to_vec());
    }
    let commands = leader.plan(8_100);
    assert_eq!(
        leader.states_after(commands),
        [VmState::Starting, VmState::Starting, VmState::Stopped]
    );
}

#[test]
fn a_heard_host_is_fenced_after_the_set_time_unless_most_hosts_are_silent() {
    assert_eq!(Leader::new(Code::HeardByWitnesses, &[]).plan(100_000_000), []);
    for (heard, fences) in [(&["host2", "host3"][..], 1), (&["host3"], 0)] {
        let mut leader = Leader::new(Code::HeardByWitnesses, &[]);
        leader.heard = heard;
        let set = UpdateSettingsRequest {
            fence_after_ms: Some(60_000),
            ..Default::default()
        };
        apply(&mut leader.state, Kind::UpdateSettings(set));
        assert_eq!(leader.plan(59_999), []);
        let fence = Kind::FenceHost(FenceHostRequest {
            name: "host1".into(),
            ..Default::default()
        });
        assert_eq!(leader.plan(60_000), vec![fence; fences]);
    }
}

#[test]
fn a_rebooted_host_needs_no_witnesses_if_it_had_no_runs() {
    let down = Kind::HostDown(HostDown { host: "host1".into() });
    for (vms, expected) in [(&[][..], vec![down]), (&["vm1"], vec![])] {
        let mut leader = Leader::new(Code::WitnessesMissing, vms);
        assert_eq!(leader.plan(9_000), []);
        leader
            .task
            .memory
            .witnesses
            .note_reboot("host1", leader.at(9_000));
        assert_eq!(leader.plan(9_100), expected);
    }
}

#[test]
fn a_wave_of_joins_excuses_only_the_silence_of_hosts_without_runs() {
    for (joins, vms, suspected_ms) in [
        (1_000, &[][..], 20_000),
        (1_000, &["vm1"], 6_000),
        (3, &[], 6_000),
    ] {
        let mut leader = Leader::new(Code::WitnessesMissing, vms);
        for number in 1..=joins {
            leader
                .task
                .memory
                .leases
                .note_registration(1, &format!("host{number}"), leader.start);
        }
        let first = (0..30_000).step_by(1_000).find(|ms| {
            leader.plan(*ms);
            leader.task.inquiry.is_suspected("host1")
        });
        assert_eq!(first, Some(suspected_ms), "{joins} joins, {vms:?}");
    }
}
