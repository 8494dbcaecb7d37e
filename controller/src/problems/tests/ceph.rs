//! Each of Ceph's health checks is a problem of its own.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{CephClusterStatus, CephHealth, CephProblem, PoolStatus, RaiseFeatureLevel};
use drover_state::levels::CEPH_CHECK_PROBLEMS;

use super::Leader;
use crate::reconcile::tests_support::cluster;

impl Leader {
    /// Lets Ceph report only these checks.
    fn report_checks(&mut self, errors: &[&str], warnings: &[&str]) {
        let mut problems = Vec::new();
        for (codes, severity) in [(errors, CephHealth::Error), (warnings, CephHealth::Warning)] {
            problems.extend(codes.iter().map(|code| CephProblem {
                code: (*code).to_owned(),
                severity: severity.into(),
                ..CephProblem::default()
            }));
        }
        self.sources.ceph.clusters = vec![CephClusterStatus {
            fsid: "f1".into(),
            managed: true,
            health: CephHealth::Warning.into(),
            problems,
            ..CephClusterStatus::default()
        }];
    }
}

#[test]
fn a_lasting_error_hides_no_later_one() {
    let mut leader = Leader::new();
    leader.report_checks(&["OSD_SCRUB_ERRORS"], &[]);
    leader.list();
    leader.sources.now_ms += 5_000;
    leader.report_checks(&["OSD_SCRUB_ERRORS", "writes_blocked"], &["odd/ code"]);
    assert_eq!(
        leader.unplanned(),
        [
            "ceph_error ceph/f1/OSD_SCRUB_ERRORS",
            "ceph_error ceph/f1/writes_blocked",
            "ceph_warning ceph/f1/odd__code"
        ]
    );
    let blocked = leader.problem("ceph_error", "ceph/f1/writes_blocked");
    assert_eq!(blocked.title, "Ceph has an error (writes_blocked)");
    assert_eq!(blocked.since_ms, leader.sources.now_ms);
}

#[test]
fn a_check_has_not_ended_while_it_is_worse_but_ends_beside_a_lasting_error() {
    for (kind, subject, worse) in [
        ("ceph_degraded", "ceph/f1/copies_missing", "writes_blocked"),
        ("ceph_error", "ceph/f1/writes_blocked", "no_manager"),
        ("ceph_warning", "ceph/f1/unencrypted", "no_manager"),
        ("ceph_no_answer", "ceph/f1", "writes_blocked"),
        ("ceph_near_full", "ceph/f1/monitor_near_full", "MON_DISK_CRIT"),
        ("ceph_warning", "ceph/f1/flags_set", "flags_set"),
    ] {
        let mut leader = Leader::new();
        leader.announce_and_change_leader(kind, subject);
        leader.report_checks(&["OSD_SCRUB_ERRORS", worse], &[]);
        assert!(!leader.has_ended(kind, subject), "{subject}");
        leader.report_checks(&["OSD_SCRUB_ERRORS"], &[]);
        assert!(leader.has_ended(kind, subject), "{subject}");
    }
}

#[test]
fn an_upgrade_ends_no_problem_while_one_of_its_checks_lasts() {
    let mut leader = Leader::new();
    leader.state = cluster();
    let raise = |level: u32| Kind::RaiseFeatureLevel(RaiseFeatureLevel { level });
    leader.apply(raise(CEPH_CHECK_PROBLEMS - 1));
    leader.announce_and_change_leader("ceph_warning", "ceph/f1");
    leader.report_checks(&[], &["clocks", "flags_set"]);
    assert_eq!(leader.unplanned(), ["ceph_warning ceph/f1"]);

    leader.apply(raise(CEPH_CHECK_PROBLEMS));
    leader.warm_up();
    assert_eq!(leader.unplanned().len(), 2);
    // Ceph misses an answer.
    leader.report_checks(&[], &[]);
    leader.sources.ceph.clusters[0].set_health(CephHealth::Unspecified);
    assert!(!leader.has_ended("ceph_warning", "ceph/f1"));
    leader.report_checks(&[], &["clocks"]);
    assert!(!leader.has_ended("ceph_warning", "ceph/f1"));
    leader.report_checks(&[], &[]);
    assert!(leader.has_ended("ceph_warning", "ceph/f1"));
}

#[test]
fn a_host_outside_cephs_network_is_named_with_that_network() {
    let mut leader = Leader::new();
    leader.report_checks(&[], &[]);
    let ceph = &mut leader.sources.ceph.clusters[0];
    (ceph.pools, ceph.network) = (vec!["default".into()], "10.0.1.0/24".into());
    let report = |host: &str, problem: &str| {
        let status = PoolStatus {
            name: "default".into(),
            problem: problem.into(),
            ..PoolStatus::default()
        };
        (host.to_owned(), vec![status])
    };
    let silent = "Ceph has not answered for 10 s";
    leader.sources.pools = vec![report("host1", ""), report("host2", silent)];
    let problem = leader.problem("pool_unusable", "pool/default");
    assert_eq!(problem.title, "Pool default is unusable on host2");
    assert!(
        problem
            .remedy
            .contains("host2 can reach Ceph's network 10.0.1.0/24"),
        "{problem:?}"
    );

    leader.sources.pools = vec![report("host1", silent), report("host2", silent)];
    let problem = leader.problem("pool_unusable", "pool/default");
    assert!(!problem.remedy.contains("10.0.1.0/24"), "{problem:?}");
}
