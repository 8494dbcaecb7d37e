use drover_proto::v1::{HostSpec, KeeperReport, KeeperTerms, WitnessRef};

use super::*;

/// A controller at `10.0.0.NUMBER` for each entry, with its role.
fn controllers(roles: &[(u8, &str)]) -> Vec<Member> {
    let member = |(index, (number, role)): (usize, &(u8, &str))| Member {
        name: format!("c{}", index + 1),
        addr: format!("10.0.0.{number}:7001"),
        role: (*role).to_owned(),
        ..Member::default()
    };
    roles.iter().enumerate().map(member).collect()
}

/// Returns the failover warning for a cluster whose witnesses are host1 to host3, at 10.0.0.1 to 10.0.0.3.
fn warning_of(roles: &[(u8, &str)], answers: [Option<bool>; 3]) -> Option<AvailabilityWarning> {
    let addrs = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
    let names = ["host1", "host2", "host3"];
    let machines = Machines {
        names: addrs.into_iter().filter_map(ip_of).zip(names).collect(),
        count: 3,
    };
    let witnesses: [WitnessHealth; 3] = std::array::from_fn(|index| WitnessHealth {
        name: names[index].to_owned(),
        addrs: vec![format!("{}:7102", addrs[index])],
        answers: answers[index],
        ..WitnessHealth::default()
    });
    majority_warning(&machines, &controllers(roles), &witnesses)
}

const HEALTHY: [(u8, &str); 3] = [(1, "leader"), (2, "follower"), (3, "follower")];

#[test]
fn three_working_machines_cause_no_warning() {
    assert_eq!(warning_of(&HEALTHY, [Some(true); 3]), None);
    assert_eq!(warning_of(&HEALTHY, [None; 3]), None);
}

#[test]
fn failover_warning_lists_each_machine_once() {
    let roles = [(1, "leader"), (2, "follower"), (3, "unreachable")];
    let found = warning_of(&roles, [Some(true), Some(true), Some(false)]).unwrap();
    assert_eq!(found.code, FAILOVER_AT_RISK);
    assert!(
        found.message.ends_with("these machines: host1, host2"),
        "{found:?}"
    );
    assert_eq!(found.remedy, "bring back c3, host3, or add a machine");
}

#[test]
fn two_of_three_controllers_on_one_machine_cause_a_warning() {
    let roles = [(1, "leader"), (1, "follower"), (3, "follower")];
    let found = warning_of(&roles, [Some(true); 3]).unwrap();
    assert!(found.message.ends_with("these machines: host1"), "{found:?}");
}

#[test]
fn failover_is_impossible_without_most_witnesses() {
    let found = warning_of(&HEALTHY, [Some(true), Some(false), Some(false)]).unwrap();
    assert_eq!(found.code, FAILOVER_IMPOSSIBLE);
    assert!(found.message.contains("too few witnesses"), "{found:?}");
}

#[test]
fn a_host_is_protected_while_its_keeper_reaches_most_witnesses() {
    let witness = |addr: &str| WitnessRef {
        addrs: vec![addr.to_owned()],
        ..WitnessRef::default()
    };
    let host = Host {
        spec: Some(HostSpec {
            name: "host1".into(),
            witness_addrs: vec!["a".into()],
            ..HostSpec::default()
        }),
        terms: vec![KeeperTerms {
            number: 7,
            witnesses: ["a", "b", "c"].map(witness).to_vec(),
            ..KeeperTerms::default()
        }],
        ..Host::default()
    };
    let memory = LeaderMemory::default();
    let gap = |report: Option<(u64, &str)>| {
        let report = report.map(|(terms_number, unreached)| KeeperReport {
            terms_number,
            unreached_addrs: unreached.chars().map(String::from).collect(),
            ..KeeperReport::default()
        });
        memory.leases.note(1, "host1", Instant::now());
        memory.witnesses.note_report("host1", report, Instant::now());
        Gap::of(&host, &memory)
    };
    assert_eq!(gap(Some((7, "b"))), None);
    assert_eq!(gap(Some((7, "bc"))), Some(Gap::Unreached));
    assert_eq!(gap(Some((0, ""))), Some(Gap::NoTerms));
    assert_eq!(gap(None), Some(Gap::NoKeeper));
}
