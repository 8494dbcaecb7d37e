use drover_migration::run_permission::RunPermission;
use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};

use super::*;

const MS: u64 = 1_000_000;
const LEASE_MS: u64 = 2_000;
/// The time of the last answered heartbeat in the tests, ms.
const START: u64 = 10_000;

fn witness(index: usize) -> WitnessRef {
    WitnessRef {
        name: format!("host{index}"),
        is_controller: false,
        addrs: vec![format!("10.0.0.{index}:7102")],
    }
}

fn request(number: u64, heartbeat_ms: u64) -> ConfigureKeeperRequest {
    ConfigureKeeperRequest {
        sent_boottime_ns: heartbeat_ms * MS,
        terms: Some(KeeperTerms {
            number,
            witnesses: (0..3).map(witness).collect(),
            lease_ms: LEASE_MS,
            drift_margin_ms: 500,
        }),
        heartbeat_boottime_ns: heartbeat_ms * MS,
        grant_deadline_boottime_ns: (heartbeat_ms + LEASE_MS) * MS,
        ..ConfigureKeeperRequest::default()
    }
}

fn configure(rules: &mut Rules, request: &ConfigureKeeperRequest) -> bool {
    rules.configure(request, &["a", "b"].map(PathBuf::from).into())
}

fn info(vm: &str, state: VmmState, deadline_ms: u64) -> VmmInfo {
    VmmInfo {
        vm: vm.to_owned(),
        epoch: 1,
        state: state.into(),
        deadline_boottime_ns: deadline_ms * MS,
        ..VmmInfo::default()
    }
}

fn leased() -> VmmInfo {
    info("a", VmmState::Running, START + LEASE_MS)
}

fn unleased() -> VmmInfo {
    VmmInfo {
        without_lease: true,
        deadline_boottime_ns: u64::MAX,
        ..info("b", VmmState::Running, 0)
    }
}

/// Passes `info` to the rules and returns the deadline of the resulting lease extension, in ms.
fn read(rules: &mut Rules, info: &VmmInfo, now_ms: u64) -> Option<u64> {
    let grant = rules.read(Path::new(&info.vm), info, now_ms * MS)?;
    assert_eq!(
        (grant.epoch, grant.without_lease, grant.lease_revision),
        (1, false, None)
    );
    Some(grant.deadline_boottime_ns / MS)
}

fn keeper_of(vmms: &[VmmInfo]) -> Rules {
    let mut rules = Rules::default();
    configure(&mut rules, &request(1, START));
    for vmm in vmms {
        assert_eq!(read(&mut rules, vmm, START), None);
    }
    rules
}

fn next_round_ms(rules: &Rules, now_ms: u64) -> Option<u64> {
    rules.next_round_ns(now_ms * MS).map(|due_ns| due_ns / MS)
}

/// Runs a witness round with `answers`, and returns the outcome after the last answer.
fn round(rules: &mut Rules, began_ms: u64, answers: &[bool], answered_ms: u64) -> Option<bool> {
    let calls = rules.begin_round(began_ms * MS).unwrap();
    let mut outcome = None;
    for (witness, has_heard) in calls.witnesses.iter().zip(answers) {
        outcome = rules.answered(calls.round, witness, *has_heard, answered_ms * MS);
    }
    outcome
}

fn run(vm: &str) -> KeptRun {
    KeptRun {
        vm: vm.to_owned(),
        epoch: 1,
    }
}

fn with_witnesses(witnesses: Vec<WitnessRef>, vmm: VmmInfo) -> Rules {
    let (mut rules, mut changed) = (keeper_of(&[vmm]), request(2, START));
    changed.terms.as_mut().unwrap().witnesses = witnesses;
    configure(&mut rules, &changed);
    rules
}

#[test]
fn all_witnesses_are_called_when_the_lease_is_at_risk() {
    for (unreached, began_ms, expected) in [(None, 1_000, 3), (None, 1_001, 5), (Some(4), 600, 5)] {
        let mut rules = with_witnesses((0..5).map(witness).collect(), leased());
        rules.probed(
            0,
            unreached.into_iter().flat_map(|at| witness(at).addrs).collect(),
        );
        let calls = rules.begin_round((START + began_ms) * MS).unwrap();
        let at_once = calls.with_delays().filter(|(_, delay)| delay.is_zero());
        assert_eq!(at_once.count(), expected, "after {began_ms} ms");
    }
}

#[test]
fn rounds_rotate_three_of_five_witnesses_and_call_all_after_a_failure() {
    let mut rules = with_witnesses((0..5).map(witness).collect(), unleased());
    let mut now_ms = START;
    let mut called_at_once = |has_heard| {
        now_ms += LEASE_MS;
        let calls = rules.begin_round(now_ms * MS).unwrap();
        let (round, mut digits) = (calls.round, String::new());
        assert!(rules.is_open(round));
        for (witness, _) in calls.with_delays().filter(|(_, delay)| delay.is_zero()) {
            rules.answered(round, &witness, has_heard, now_ms * MS);
            digits += witness.name.trim_start_matches("host");
        }
        assert!(!rules.is_open(round));
        digits
    };
    let called = [true, true, false, true, true].map(&mut called_at_once);
    assert_eq!(called, ["012", "340", "123", "40123", "234"]);
}

#[test]
fn rounds_rotate_four_of_seven_witnesses() {
    let mut rules = with_witnesses((0..7).map(witness).collect(), unleased());
    for (leases, expected) in [(1, "0123"), (2, "4560")] {
        let now_ns = (START + leases * LEASE_MS) * MS;
        let calls = rules.begin_round(now_ns).unwrap();
        let (round, mut digits) = (calls.round, String::new());
        for (witness, _) in calls.with_delays().filter(|(_, delay)| delay.is_zero()) {
            assert!(rules.is_open(round));
            rules.answered(round, &witness, true, now_ns);
            digits += witness.name.trim_start_matches("host");
        }
        assert_eq!((digits.as_str(), rules.is_open(round)), (expected, false));
    }
}

#[test]
fn successful_heartbeat_postpones_the_next_witness_round() {
    let mut rules = keeper_of(&[leased()]);
    assert_eq!(next_round_ms(&rules, START), Some(START + 600));
    configure(&mut rules, &request(1, START + 500));
    assert_eq!(next_round_ms(&rules, START + 500), Some(START + 1_100));
    assert!(rules.begin_round((START + 1_099) * MS).is_none());
}

#[test]
fn round_begins_when_heartbeats_do_not_renew_a_lease() {
    let mut rules = keeper_of(&[leased()]);
    configure(&mut rules, &request(1, START + 900));
    read(&mut rules, &leased(), START + 1_000);
    assert!(rules.begin_round((START + 1_000) * MS).is_some());
}

#[test]
fn witness_majority_extends_the_lease_from_the_round_start() {
    for state in [VmmState::Running, VmmState::HandedOver] {
        let vmm = info("a", state, START + LEASE_MS);
        let mut rules = keeper_of(std::slice::from_ref(&vmm));
        assert_eq!(
            round(&mut rules, START + 600, &[true, true], START + 900),
            Some(true)
        );
        assert_eq!(read(&mut rules, &vmm, START + 900), Some(START + 2_600));
        assert_eq!(next_round_ms(&rules, START + 900), Some(START + 1_200));
    }
}

#[test]
fn only_a_valid_lease_is_extended() {
    let mut rules = keeper_of(&[leased()]);
    round(&mut rules, START + 1_900, &[true, true], START + 1_950);
    assert_eq!(read(&mut rules, &leased(), START + LEASE_MS), None);
    assert_eq!(read(&mut rules, &unleased(), START + LEASE_MS), None);
    for state in [VmmState::Waiting, VmmState::Incoming, VmmState::Ready] {
        assert_eq!(read(&mut rules, &info("a", state, 0), START + LEASE_MS), None);
    }
}

#[test]
fn failed_round_extends_no_lease_and_is_retried_soon() {
    let mut rules = keeper_of(&[leased()]);
    let outcome = round(&mut rules, START + 600, &[true, false, false], START + 700);
    assert_eq!(outcome, Some(false));
    assert_eq!(read(&mut rules, &leased(), START + 700), None);
    assert_eq!(next_round_ms(&rules, START + 700), Some(START + 800));
}

#[test]
fn duplicate_witness_answers_count_once() {
    let mut rules = keeper_of(&[leased()]);
    let calls = rules.begin_round((START + 600) * MS).unwrap();
    for _ in 0..2 {
        assert_eq!(
            rules.answered(calls.round, &witness(0), true, (START + 600) * MS),
            None
        );
    }
}

#[test]
fn a_late_answer_does_not_count_in_the_next_round() {
    let mut rules = keeper_of(&[leased()]);
    let first = rules.begin_round((START + 600) * MS).unwrap().round;
    for index in 0..2 {
        rules.answered(first, &witness(index), true, (START + 600) * MS);
    }
    assert_eq!(round(&mut rules, START + 1_200, &[true], START + 1_200), None);
    assert_eq!(
        rules.answered(first, &witness(2), true, (START + 1_200) * MS),
        None
    );
    assert_eq!(read(&mut rules, &leased(), START + 1_200), Some(START + 2_600));
}

#[test]
fn witness_answers_are_ignored_after_the_keeper_terms_change() {
    let mut rules = keeper_of(&[leased()]);
    assert_eq!(
        round(&mut rules, START + 600, &[true, true], START + 600),
        Some(true)
    );
    let calls = rules.begin_round((START + 1_200) * MS).unwrap();
    configure(&mut rules, &request(2, START));
    for witness in &calls.witnesses {
        assert_eq!(
            rules.answered(calls.round, witness, true, (START + 1_200) * MS),
            None
        );
    }
    assert_eq!(read(&mut rules, &leased(), START + 1_200), None);
}

#[test]
fn no_round_is_due_without_running_guests_or_if_all_leases_expired() {
    let frozen = info("a", VmmState::Frozen, START - 1);
    let due = |vmms: &[VmmInfo]| next_round_ms(&keeper_of(vmms), START);
    assert_eq!(due(&[]), None);
    assert_eq!(due(&[info("a", VmmState::Ready, 0)]), None);
    assert_eq!(due(&[info("a", VmmState::Exited, START + LEASE_MS)]), None);
    assert_eq!(due(&[unleased()]), Some(START + 600));
    assert_eq!(due(&[frozen, unleased()]), None);
}

#[test]
fn migration_target_is_polled_faster_until_its_first_grant() {
    let mut rules = keeper_of(&[info("a", VmmState::Ready, 0)]);
    let interval = |rules: &Rules| rules.poll_interval(Path::new("a"), START * MS).as_millis();
    assert_eq!(interval(&rules), 500);
    read(&mut rules, &leased(), START + 500);
    assert_eq!(interval(&rules), 1_000);
    assert_eq!(next_round_ms(&rules, START + 500), Some(START + 600));
}

#[test]
fn long_lease_increases_the_poll_and_probe_intervals() {
    let (mut rules, mut long) = (Rules::default(), request(1, START));
    long.terms.as_mut().unwrap().lease_ms = 30_000;
    long.grant_deadline_boottime_ns = (START + 30_000) * MS;
    configure(&mut rules, &long);
    let interval_s = |rules: &Rules| rules.poll_interval(Path::new("a"), START * MS).as_secs();
    read(&mut rules, &leased(), START);
    assert_eq!(interval_s(&rules), 1, "the VMM still has a short lease");
    read(&mut rules, &info("a", VmmState::Running, START + 30_000), START);
    assert_eq!((interval_s(&rules), rules.probe_pause().as_secs()), (6, 15));
    // When the lease is shortened, the grants change before the terms do.
    configure(&mut rules, &request(1, START + 1));
    rules.probed(0, witness(0).addrs.into_iter().collect());
    assert_eq!((interval_s(&rules), rules.probe_pause().as_secs()), (1, 5));
}

#[test]
fn older_terms_and_out_of_order_configurations_are_ignored() {
    let mut rules = keeper_of(&[]);
    assert!(configure(&mut rules, &request(3, START + 1)));
    assert!(configure(&mut rules, &request(2, START + 2)));
    assert!(!configure(&mut rules, &request(4, START)));
    assert_eq!(rules.terms_number(), 3);
}

#[test]
fn keep_running_extends_the_lease_until_heartbeats_resume() {
    let [a, b] = ["a", "b"].map(|vm| info(vm, VmmState::Frozen, START));
    let mut rules = keeper_of(&[a.clone(), b.clone()]);
    rules.keep_running(vec![run("a")], 20_000 * MS).unwrap();
    assert_eq!(read(&mut rules, &a, 20_000), Some(22_000));
    assert_eq!(read(&mut rules, &b, 20_000), None);
    assert!(rules.begin_round(20_000 * MS).is_some());
    configure(&mut rules, &request(1, 19_999));
    assert_eq!(read(&mut rules, &a, 21_000), Some(23_000));
    configure(&mut rules, &request(1, 20_001));
    assert_eq!(read(&mut rules, &a, 22_000), None);
}

#[test]
fn keep_running_ends_when_a_witness_majority_answers() {
    let frozen = info("a", VmmState::Frozen, START);
    let mut rules = keeper_of(std::slice::from_ref(&frozen));
    rules.keep_running(vec![run("a")], 20_000 * MS).unwrap();
    assert_eq!(
        round(&mut rules, 20_000, &[true, false, false], 20_000),
        Some(false)
    );
    assert_eq!(read(&mut rules, &frozen, 20_000), Some(22_000));
    assert_eq!(round(&mut rules, 21_000, &[true, true], 21_000), Some(true));
    assert_eq!(
        read(&mut rules, &info("a", VmmState::Running, 22_000), 21_000),
        Some(23_000)
    );
    assert_eq!(
        read(&mut rules, &info("a", VmmState::Running, 23_000), 22_900),
        None
    );
}

#[test]
fn keep_running_refuses_a_run_that_may_belong_to_another_host() {
    for state in [VmmState::Waiting, VmmState::Ready, VmmState::HandedOver] {
        let vmm = info("b", state, 0);
        let mut rules = keeper_of(&[leased(), vmm.clone()]);
        let refusal = rules.keep_running(vec![run("a"), run("b")], START * MS);
        assert_eq!(refusal.unwrap_err().code, Code::VmState);
        assert_eq!(read(&mut rules, &leased(), 20_000), None);
    }
}

#[test]
fn keep_running_does_not_extend_the_lease_of_a_migrated_vm() {
    let mut rules = keeper_of(&[leased()]);
    rules.keep_running(vec![run("a")], START * MS).unwrap();
    let source = info("a", VmmState::HandedOver, START + LEASE_MS);
    assert_eq!(read(&mut rules, &source, 20_000), None);
}

#[test]
fn a_survey_is_reported_only_after_its_candidates_were_probed() {
    let mut rules = keeper_of(&[]);
    let report = |rules: &Rules| {
        let mut status = KeeperStatus::default();
        rules.describe(&mut status);
        let report = status.report.unwrap();
        (report.survey_id, report.unreached_addrs)
    };
    let mut surveyed = request(1, START);
    surveyed.survey = Some(WitnessSurvey {
        id: 9,
        candidates: vec![witness(2), witness(3)],
    });
    configure(&mut rules, &surveyed);
    assert_eq!(rules.to_probe(), (9, (0..4).map(witness).collect()));
    assert_eq!(report(&rules), (0, Vec::new()));
    rules.probed(9, witness(3).addrs.into_iter().collect());
    assert_eq!(report(&rules), (9, witness(3).addrs));
    configure(&mut rules, &request(1, START));
    assert_eq!(report(&rules), (0, Vec::new()));
}

/// Runs a round that all witnesses answer at once, and returns the lists of its calls.
fn heard_lists(rules: &mut Rules, now_ms: u64) -> Option<Arc<KeeperRuns>> {
    let calls = rules.begin_round(now_ms * MS).unwrap();
    for witness in &calls.witnesses {
        rules.answered(calls.round, witness, true, now_ms * MS);
    }
    calls.runs
}

fn heard_vms(rules: &mut Rules, now_ms: u64) -> Vec<String> {
    let runs = heard_lists(rules, now_ms).unwrap();
    runs.extended.iter().map(|run| run.vm.clone()).collect()
}

fn exited(vm: &str, powered_off: bool) -> ExitedRun {
    ExitedRun {
        run: Some(RunId {
            vm: vm.to_owned(),
            epoch: 1,
        }),
        powered_off,
    }
}

#[test]
fn witness_call_lists_only_runs_with_a_valid_lease_or_keep_running() {
    let frozen = info("b", VmmState::Frozen, START);
    for other in [frozen.clone(), unleased(), info("b", VmmState::Waiting, 0)] {
        assert_eq!(heard_vms(&mut keeper_of(&[leased(), other]), START + 600), ["a"]);
    }
    let mut rules = keeper_of(&[leased(), frozen]);
    rules.keep_running(vec![run("b")], START * MS).unwrap();
    assert_eq!(heard_vms(&mut rules, START), ["a", "b"]);
}

#[test]
fn unnamed_run_is_extended_only_by_a_new_round_that_begins_at_once() {
    let mut rules = keeper_of(&[leased(), info("b", VmmState::Ready, 0)]);
    let (started, now) = (info("b", VmmState::Running, START + LEASE_MS), START + 1_990);
    assert_eq!(heard_vms(&mut rules, now), ["a"]);
    assert_eq!(read(&mut rules, &started, now), None);
    assert_eq!(heard_vms(&mut rules, now), ["a", "b"]);
    assert_eq!(read(&mut rules, &started, now), Some(now + LEASE_MS));
    assert_eq!(next_round_ms(&rules, now), Some(now + 600));
}

#[test]
fn failed_round_names_no_run_and_keeps_its_pause() {
    let mut rules = keeper_of(&[leased(), info("b", VmmState::Ready, 0)]);
    let (started, now) = (info("b", VmmState::Running, START + LEASE_MS), START + 600);
    heard_vms(&mut rules, now);
    read(&mut rules, &started, now);
    assert_eq!(round(&mut rules, now, &[false, false], now), Some(false));
    assert_eq!(read(&mut rules, &started, now), None);
    assert_eq!(next_round_ms(&rules, now), Some(now + 100));
}

#[test]
fn only_the_first_round_covers_unread_vmms() {
    let mut rules = keeper_of(&[leased()]);
    assert_eq!(heard_lists(&mut rules, START + 600), None);
    let late = info("b", VmmState::Running, START + LEASE_MS);
    assert_eq!(read(&mut rules, &late, START + 600), Some(START + 2_600));
    rules.gone(Path::new("b"));
    assert_eq!(heard_vms(&mut rules, START + 1_200), ["a"]);
}

#[test]
fn too_many_runs_are_extended_without_a_list() {
    for count in [RUNS_MAX, RUNS_MAX + 1] {
        let running = |number| info(&format!("vm{number}"), VmmState::Running, START + LEASE_MS);
        let vmms: Vec<VmmInfo> = (0..count).map(running).collect();
        let mut rules = Rules::default();
        rules.configure(
            &request(1, START),
            &vmms.iter().map(|vmm| PathBuf::from(&vmm.vm)).collect(),
        );
        assert!(vmms.iter().all(|vmm| read(&mut rules, vmm, START).is_none()));
        assert_eq!(heard_lists(&mut rules, START + 600).is_some(), count == RUNS_MAX);
        assert!(
            vmms.iter()
                .all(|vmm| read(&mut rules, vmm, START + 600).is_some())
        );
    }
}

#[test]
fn exit_is_listed_from_its_proof_until_the_agent_has_reported_it() {
    let mut rules = keeper_of(&[leased(), unleased()]);
    let listed = |rules: &mut Rules, after_ms| heard_lists(rules, START + after_ms).unwrap().exited.clone();
    assert!(listed(&mut rules, 600).is_empty());
    rules.gone(Path::new("a"));
    assert!(listed(&mut rules, 1_200).is_empty());
    rules.ended(
        Path::new("a"),
        Some(exited("a", false)),
        false,
        (START + 1_200) * MS,
    );
    configure(&mut rules, &request(1, START + 2_000));
    assert_eq!(listed(&mut rules, 60_000), [exited("a", false)]);
    rules.configure(&request(1, START + 61_000), &[PathBuf::from("b")].into());
    assert!(listed(&mut rules, 62_000).is_empty());
}

#[test]
fn last_exit_causes_rounds_for_two_leases_unless_it_would_fail_over_anyway() {
    for (powered_off, without_lease, calls) in
        [(true, false, true), (false, true, true), (false, false, false)]
    {
        let mut rules = keeper_of(&[leased()]);
        rules.ended(
            Path::new("a"),
            Some(exited("a", powered_off)),
            without_lease,
            START * MS,
        );
        assert_eq!(next_round_ms(&rules, START + 3_999), calls.then_some(START + 600));
        assert_eq!(next_round_ms(&rules, START + 4_000), None);
    }
}

#[test]
fn paused_source_is_extended_for_one_lease_and_resumes_with_a_later_grant() {
    let grant = |deadline_ms: u64| GrantRequest {
        epoch: 1,
        deadline_boottime_ns: deadline_ms * MS,
        ..GrantRequest::default()
    };
    let view = |vmm: &RunPermission, now: u64| info("a", vmm.state(now * MS), vmm.deadline_ns() / MS);
    let mut source = RunPermission::new_cold_start(1);
    source.grant(&grant(START + LEASE_MS)).unwrap();
    source.hand_over().unwrap();
    let mut rules = keeper_of(&[view(&source, START), unleased()]);
    // The rounds continue for the guest without a lease.
    for now in (START + 600..20_000).step_by(600) {
        assert_eq!(heard_vms(&mut rules, now).is_empty(), now >= START + LEASE_MS);
        if let Some(deadline_ms) = read(&mut rules, &view(&source, now), now) {
            source.grant(&grant(deadline_ms)).unwrap();
        }
    }
    assert_eq!(source.deadline_ns() / MS, START + 3_800);
    rules.gone(Path::new("b"));
    assert_eq!(next_round_ms(&rules, 20_000), None);

    source.aborted();
    assert_eq!(read(&mut rules, &view(&source, 20_000), 20_000), None);
    source.grant(&grant(22_000)).unwrap();
    assert!(source.may_run(20_000 * MS));
    read(&mut rules, &view(&source, 20_000), 20_000);
    assert_eq!(heard_vms(&mut rules, 20_600), ["a"]);
}

#[test]
fn each_migration_has_its_own_pause() {
    let mut rules = keeper_of(&[info("a", VmmState::HandedOver, START + LEASE_MS)]);
    let mut again = info("a", VmmState::HandedOver, 22_000);
    again.migration.get_or_insert_default().id = "m2".to_owned();
    read(&mut rules, &again, 20_000);
    assert_eq!(next_round_ms(&rules, 20_000), Some(20_600));
}

#[test]
fn gateway_calls_without_guests_unless_one_is_frozen() {
    let (mut rules, mut gateway) = (keeper_of(&[]), request(1, START));
    gateway.is_gateway = true;
    configure(&mut rules, &gateway);
    assert_eq!(next_round_ms(&rules, START), Some(START + 600));
    assert_eq!(next_round_ms(&rules, START + 6_000), None, "after three leases");
    read(&mut rules, &info("a", VmmState::Frozen, START), START);
    assert_eq!(next_round_ms(&rules, START), None);
}

#[test]
fn single_witness_decides_each_round() {
    let (mut rules, mut one) = (keeper_of(&[leased()]), request(2, START));
    one.terms.as_mut().unwrap().witnesses = vec![witness(7)];
    configure(&mut rules, &one);
    assert_eq!(round(&mut rules, START + 600, &[false], START + 600), Some(false));
    assert_eq!(round(&mut rules, START + 700, &[true], START + 700), Some(true));
    assert_eq!(read(&mut rules, &leased(), START + 700), Some(START + 2_700));
}

/// Answers arrive late and in any order, and terms change at any time.
#[test]
fn extension_needs_a_valid_lease_and_a_majority_under_current_terms() {
    let config = ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let steps = prop::collection::vec((0..20_u8, 0..150_u64, 0..8_usize), 0..300);
    let outcome = runner.run(&steps, |steps| {
        let mut rules = keeper_of(&[leased()]);
        let (mut now, mut deadline, mut number) = (START, START + LEASE_MS, 1);
        let mut in_flight: Vec<(u64, WitnessRef)> = Vec::new();
        // The start time and acknowledgement count of each round under the current terms.
        let mut rounds: BTreeMap<u64, (u64, usize)> = BTreeMap::new();
        for (kind, pause, pick) in steps {
            now += pause;
            if let Some(calls) = rules.begin_round(now * MS) {
                rounds.insert(calls.round, (now, 0));
                let round = calls.round;
                in_flight.extend(calls.witnesses.into_iter().map(|witness| (round, witness)));
            }
            match kind {
                0 => {
                    number += 1;
                    configure(&mut rules, &request(number, START));
                    rounds.clear();
                }
                1..=12 if !in_flight.is_empty() => {
                    let (round, witness) = in_flight.remove(pick % in_flight.len());
                    let has_heard = kind > 3;
                    rules.answered(round, &witness, has_heard, now * MS);
                    rounds
                        .entry(round)
                        .and_modify(|round| round.1 += usize::from(has_heard));
                }
                _ => {
                    if let Some(until) = read(&mut rules, &info("a", VmmState::Running, deadline), now) {
                        prop_assert!(now < deadline);
                        let backs = |(began, heard): &(u64, usize)| *heard >= 2 && until == began + LEASE_MS;
                        prop_assert!(rounds.values().any(backs));
                        deadline = until;
                    }
                }
            }
        }
        Ok(())
    });
    outcome.unwrap();
}
