//! A problem that turns into another has not ended.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{self, PlaceVm, PoolStatus, Severity};
use drover_storage::DiskSpace;

use super::Leader;
use crate::problems::finding::Controller;
use crate::problems::kinds::ProblemKind;
use crate::problems::successions::SUCCESSIONS;
use crate::problems::tracker::{Tracker, WARM_UP};
use crate::reconcile::tests_support::vm_spec;

impl Leader {
    /// Whether the targets would be told that the problem has ended.
    pub(super) fn has_ended(&mut self, kind: &str, subject: &str) -> bool {
        let list = self.list();
        let is_listed =
            (list.problems.iter()).any(|problem| problem.kind == kind && problem.subject == subject);
        !is_listed && list.is_known(kind, subject)
    }

    pub(super) fn warm_up(&mut self) {
        self.list();
        self.now += WARM_UP;
    }

    /// Records that a target has got a critical problem, and lets a new leader take over.
    pub(super) fn announce_and_change_leader(&mut self, kind: &str, subject: &str) {
        self.apply(Kind::SetNotifyTarget(v1::SetNotifyTargetRequest {
            name: "ops".into(),
            url: Some("https://hooks.example.com/drover".into()),
            ..v1::SetNotifyTargetRequest::default()
        }));
        self.apply(Kind::RecordNotice(v1::RecordNotice {
            began: vec![v1::NoticeItem {
                kind: kind.into(),
                subject: subject.into(),
                critical: true,
                count: 1,
                since_ms: 1,
                ..v1::NoticeItem::default()
            }],
            ..v1::RecordNotice::default()
        }));
        self.tracker = Tracker::default();
    }
}

/// "web" was on host1, which is lost and confirmed to be off.
fn with_released_vm(changes_leader: bool) -> Leader {
    let mut leader = Leader::new();
    leader.start("web", "host1");
    leader.lose("host1");
    leader.problem("vm_unknown", "vm/web");
    if changes_leader {
        leader.announce_and_change_leader("vm_unknown", "vm/web");
    }
    leader.apply(Kind::ConfirmHostOff(v1::ConfirmHostOffRequest {
        name: "host1".into(),
        ..v1::ConfirmHostOffRequest::default()
    }));
    leader
}

#[test]
fn a_lost_vm_stays_critical_until_it_runs() {
    for changes_leader in [false, true] {
        let mut leader = with_released_vm(changes_leader);
        let assert_is_down = |leader: &mut Leader| {
            assert_eq!(
                leader.problem("vm_waits", "vm/web").severity(),
                Severity::Critical
            );
            assert!(!leader.has_ended("vm_unknown", "vm/web"));
        };
        assert_is_down(&mut leader);
        leader.apply(Kind::PlaceVm(PlaceVm {
            vm: "web".into(),
            host: "host2".into(),
            expected_epoch: 1,
        }));
        assert_is_down(&mut leader);
        leader.report_running("web", "host2", 2);
        assert!(leader.has_ended("vm_unknown", "vm/web") && leader.has_ended("vm_waits", "vm/web"));
    }
}

#[test]
fn a_lost_vm_keeps_its_start_time_while_it_waits() {
    for changes_leader in [false, true] {
        let mut leader = with_released_vm(false);
        let lost_ms = leader.sources.now_ms - 1_000;
        if changes_leader {
            leader.tracker = Tracker::default();
        }
        for _ in 0..2 {
            assert_eq!(leader.problem("vm_waits", "vm/web").since_ms, lost_ms);
            leader.sources.now_ms += 1_000;
        }
    }
}

#[test]
fn stopping_a_lost_vm_ends_its_problems() {
    let mut leader = with_released_vm(false);
    assert!(!leader.has_ended("vm_unknown", "vm/web"));
    leader.apply(Kind::StopVm(v1::StopVm { name: "web".into() }));
    assert!(leader.has_ended("vm_unknown", "vm/web") && leader.has_ended("vm_waits", "vm/web"));
}

#[test]
fn a_vm_that_was_not_down_waits_as_a_warning() {
    let mut leader = with_released_vm(true);
    leader.create("new", true);
    assert_eq!(leader.problem("vm_waits", "vm/new").severity(), Severity::Warning);
}

#[test]
fn an_unreachable_host_that_goes_down_has_not_recovered() {
    let mut leader = Leader::new();
    leader.announce_and_change_leader("host_unreachable", "host/host1");
    leader.lose("host1");
    assert!(!leader.has_ended("host_unreachable", "host/host1"));
    let down = leader.problem("host_down", "host/host1");
    assert_eq!(down.since_ms, leader.state.host("host1").unwrap().changed_ms);
    leader.apply(Kind::HostUp(v1::HostUp {
        host: "host1".into(),
        ..v1::HostUp::default()
    }));
    assert!(leader.has_ended("host_unreachable", "host/host1"));
}

#[test]
fn a_controller_that_exits_on_a_full_disk_stays_critical() {
    let mut leader = Leader::new();
    leader.sources.controllers.push(Controller {
        name: "c2".into(),
        disk_space: Some(DiskSpace {
            size_bytes: 1 << 30,
            free_bytes: 0,
        }),
        ..Controller::default()
    });
    leader.warm_up();
    leader.sources.now_ms += 5_000;
    leader.sources.controllers.clear();
    leader.lose_controller("c2", "c2");
    let unreachable = leader.problem("controller_unreachable", "controller/c2");
    assert_eq!(unreachable.severity(), Severity::Critical);
    assert_eq!(unreachable.since_ms, leader.sources.now_ms, "it is a new harm");
    assert!(!leader.has_ended("controller_disk_nearly_full", "controller/c2"));
    leader.sources.controllers.clear();
    assert!(leader.has_ended("controller_disk_nearly_full", "controller/c2"));
}

#[test]
fn a_lost_rack_has_not_recovered_when_its_zone_is_lost() {
    let mut leader = Leader::new();
    for (host, rack) in [("host1", "rack=a"), ("host2", "rack=a"), ("host3", "rack=b")] {
        leader.label(host, rack);
        leader.label(host, "zone=z");
    }
    leader.lose("host1");
    leader.lose("host2");
    leader.problem("domain_lost", "rack/a");
    leader.lose("host3");
    leader.problem("domain_lost", "zone/z");
    assert!(!leader.has_ended("domain_lost", "rack/a"));
}

#[test]
fn a_full_pool_has_not_recovered_when_no_host_can_use_it() {
    let mut leader = Leader::new();
    leader.warm_up();
    for (problem, has_ended) in [("not mounted", false), ("", true)] {
        let status = PoolStatus {
            name: "nfs".into(),
            problem: problem.into(),
            ..PoolStatus::default()
        };
        leader.sources.pools = vec![("host1".into(), vec![status])];
        assert_eq!(leader.has_ended("pool_nearly_full", "pool/nfs"), has_ended);
    }
}

#[test]
fn a_cluster_shutdown_does_not_end_the_problem_of_a_lost_vm() {
    let mut leader = with_released_vm(false);
    leader.apply(Kind::ShutdownCluster(v1::ShutdownClusterRequest::default()));
    assert!(leader.problem("vm_waits", "vm/web").planned);
    assert!(!leader.has_ended("vm_unknown", "vm/web"));
}

#[test]
fn a_requested_restart_does_not_revive_a_problem_whose_end_is_unsent() {
    let mut leader = with_released_vm(true);
    leader.warm_up();
    leader.apply(Kind::PlaceVm(PlaceVm {
        vm: "web".into(),
        host: "host2".into(),
        expected_epoch: 1,
    }));
    leader.report_running("web", "host2", 2);
    leader.list();
    leader.apply(Kind::RestartVm(v1::RestartVmRequest {
        name: "web".into(),
        force: true,
        ..v1::RestartVmRequest::default()
    }));
    assert!(leader.has_ended("vm_unknown", "vm/web") && leader.has_ended("vm_waits", "vm/web"));
}

#[test]
fn a_lost_vm_stays_critical_after_an_election_without_a_target() {
    let mut leader = with_released_vm(false);
    leader.tracker = Tracker::default();
    assert_eq!(
        leader.problem("vm_waits", "vm/web").severity(),
        Severity::Critical
    );
    leader.apply(Kind::StopVm(v1::StopVm { name: "web".into() }));
    leader.apply(Kind::StartVm(v1::StartVm { name: "web".into() }));
    leader.tracker = Tracker::default();
    assert_eq!(leader.problem("vm_waits", "vm/web").severity(), Severity::Warning);
}

#[test]
fn renaming_a_vm_does_not_end_its_problems() {
    for changes_leader in [false, true] {
        let mut leader = Leader::new();
        leader.apply(Kind::CreateVm(v1::CreateVm {
            spec: Some(v1::VmSpec {
                restart: v1::RestartPolicy::Never.into(),
                ..vm_spec("web", 64)
            }),
            start: true,
        }));
        leader.apply(Kind::PlaceVm(PlaceVm {
            vm: "web".into(),
            host: "host1".into(),
            expected_epoch: 0,
        }));
        leader.apply(Kind::ReportVm(v1::ReportVmRequest {
            host: "host1".into(),
            vm: "web".into(),
            epoch: 1,
            state: v1::VmState::Failed.into(),
            ..v1::ReportVmRequest::default()
        }));
        leader.problem("vm_failed", "vm/web");
        if changes_leader {
            leader.announce_and_change_leader("vm_failed", "vm/web");
        }
        leader.apply(Kind::RenameVm(v1::RenameVmRequest {
            name: "web".into(),
            new_name: "shop".into(),
            ..v1::RenameVmRequest::default()
        }));
        leader.problem("vm_failed", "vm/shop");
        assert!(!leader.has_ended("vm_failed", "vm/web"));
        leader.apply(Kind::StopVm(v1::StopVm { name: "shop".into() }));
        assert!(leader.has_ended("vm_failed", "vm/web") && leader.has_ended("vm_failed", "vm/shop"));
    }
}

#[test]
fn the_alert_rules_have_all_successions() {
    let rules = include_str!("../../../../deploy/prometheus/alerts.yml");
    let rules = Vec::from_iter(rules.split_whitespace()).join(" ");
    let names = |kinds: &[ProblemKind]| Vec::from_iter(kinds.iter().map(|kind| kind.name)).join("|");
    let join = "and on (cluster, subject) subject:drover_problem:unmuted";
    for (earlier, later) in SUCCESSIONS {
        let row = format!(
            r#"{{kind=~"{}"}} {join}{{kind=~"{}"}}"#,
            names(earlier),
            names(later)
        );
        assert!(rules.contains(&row), "alerts.yml lacks {row}");
    }
    assert_eq!(rules.matches(join).count(), SUCCESSIONS.len());
}
