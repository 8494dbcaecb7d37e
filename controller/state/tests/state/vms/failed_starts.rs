//! Tests placement and retries when a reachable host cannot start VMs.

use drover_proto::v1::VmPriority::Normal;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{CancelStart, NoteHostProblem, VmState};
use drover_proto::{ApiError, Code};
use drover_state::start_queue::start_obstacle;

use crate::common::*;

fn problem(host: &str, code: Option<Code>) -> Kind {
    let problem = code.map(|code| ApiError::new(code, "the data folder is broken").into());
    Kind::NoteHostProblem(NoteHostProblem {
        host: host.into(),
        problem,
    })
}

fn cancel(epoch: u64) -> Kind {
    Kind::CancelStart(CancelStart {
        vm: "a".into(),
        epoch,
        message: "overdue".into(),
        stalled: false,
    })
}

/// A cluster in which the VM `a` is starting on host1, which has more free memory than host2.
fn starting(create: Kind) -> Cluster {
    let mut c = Cluster::with_hosts(&[4_096, 512]);
    c.ok(create);
    assert_eq!(c.serve_queue(&[]), ["a@host1"]);
    c
}

#[test]
fn failed_starts_alternate_between_hosts_and_back_off_once_all_were_tried() {
    let mut c = starting(highly_available(create("a")));
    for (failed, pause_ms, next) in [
        ("host1", 1_000, "a@host2"),
        ("host2", 1_000, "a@host1"),
        ("host1", 4_000, "a@host2"),
    ] {
        c.ok(report_failure(failed, "a", c.epoch("a"), Code::VmmStartFailed));
        assert_eq!(c.vm("a").next_start_ms, c.now_ms + pause_ms);
        c.ok(pending("a", "restart"));
        assert_eq!(c.serve_queue(&[]), [next]);
    }
}

#[test]
fn unhealthy_host_is_excluded_from_placement_until_it_recovers() {
    let mut c = Cluster::with_hosts(&[4_096, 512]);
    c.run_new("resident", "host2", 512, Normal);
    let events = c.events_of(problem("host1", Some(Code::DataFolderUnusable)));
    assert_eq!(events, ["host.unhealthy: host1: the data folder is broken"]);
    c.ok(create("a"));
    assert_eq!(c.serve_queue(&[]), ["a:no_host_fits"]);
    for kind in [
        place("a", "host1", 0),
        plan("resident", "host1"),
        plan("resident", ""),
    ] {
        assert!(c.fault(kind).message.contains("the data folder is broken"));
    }
    c.ok(problem("host1", None));
    assert_eq!(c.serve_queue(&[]), ["a@host1"]);
}

#[test]
fn a_slow_host_gets_only_vms_that_fit_nowhere_else() {
    let mut c = Cluster::with_hosts(&[4_096, 256]);
    c.ok(problem("host1", Some(Code::DataFolderSlow)));
    c.ok(create("a"));
    c.ok(create("b"));
    assert_eq!(c.serve_queue(&[]), ["a@host2", "b@host1"]);
}

#[test]
fn start_on_a_slow_host_is_cancelled_only_if_a_healthy_host_exists() {
    let mut c = starting(create("a"));
    let is_given_up = |c: &Cluster| start_obstacle(&c.state, c.vm("a"), &|_| true).is_some();
    assert!(!is_given_up(&c));
    c.ok(problem("host1", Some(Code::DataFolderSlow)));
    assert!(is_given_up(&c));
    c.ok(problem("host2", Some(Code::DataFolderSlow)));
    assert!(!is_given_up(&c));
}

#[test]
fn cancelled_start_waits_for_the_agent_and_tries_each_host_once() {
    let mut c = starting(create("a"));
    for next in [&["a@host2"][..], &["a@host1"], &[]] {
        c.ok(cancel(c.epoch("a")));
        assert!(c.granted("host1").is_empty() && c.granted("host2").is_empty());
        assert!(c.serve_queue(&[]).is_empty());
        c.report_run("a", VmState::Stopped);
        assert_eq!(c.serve_queue(&[]), next);
    }
    let vm = c.vm("a").clone();
    assert_eq!(
        (vm.state(), &*vm.reason.unwrap().code),
        (VmState::Failed, "start_timeout")
    );
}

#[test]
fn stalled_start_alternates_between_hosts_without_failure_or_backoff() {
    let mut c = starting(create("a"));
    for next in ["a@host2", "a@host1", "a@host2", "a@host1"] {
        c.ok(Kind::CancelStart(CancelStart {
            vm: "a".into(),
            epoch: c.epoch("a"),
            message: "Ceph does not answer".into(),
            stalled: true,
        }));
        c.report_run("a", VmState::Stopped);
        assert_eq!((c.vm("a").state(), c.vm("a").restarts), (VmState::Pending, 0));
        assert_eq!(c.serve_queue(&[]), [next]);
    }
}

#[test]
fn start_cancellation_is_rejected_once_vm_is_running() {
    let mut c = starting(create("a"));
    assert_eq!(c.refused(cancel(0)), Code::StaleEpoch);
    c.report_run("a", VmState::Running);
    assert_eq!(c.refused(cancel(1)), Code::VmState);
}
