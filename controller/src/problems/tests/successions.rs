//! A problem that turns into another has not ended.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{self, PlaceVm, PoolStatus, Severity};
use drover_storage::DiskSpace;

use super::Leader;
use crate::problems::finding::Controller;
use crate::problems::tracker::{Tracker, WARM_UP};

impl Leader {
    /// Whether the targets would be told that the problem has ended.
    fn has_ended(&mut self, kind: &str, subject: &str) -> bool {
        let list = self.list();
        let is_listed =
            (list.problems.iter()).any(|problem| problem.kind == kind && problem.subject == subject);
        !is_listed && list.is_known(kind, subject)
    }

    fn warm_up(&mut self) {
        self.list();
        self.now += WARM_UP;
    }

    /// Records that a target has got a critical problem, and lets a new leader take over.
    fn announce_and_change_leader(&mut self, kind: &str, subject: &str) {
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
    leader.sources.controllers.clear();
    leader.lose_controller("c2", "c2");
    let unreachable = leader.problem("controller_unreachable", "controller/c2");
    assert_eq!(unreachable.severity(), Severity::Critical);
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
