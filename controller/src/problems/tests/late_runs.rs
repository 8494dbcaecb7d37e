//! A VM that should run and does not has a problem, also if nothing has failed.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{self, Severity};

use super::Leader;
use crate::consensus::log_time::millis;
use crate::problems::TRANSITION_TIME;
use crate::problems::tracker::Tracker;

#[test]
fn a_start_or_a_restart_that_takes_long_is_listed_until_the_vm_runs() {
    let mut leader = Leader::new();
    let assert_is_listed_late = |leader: &mut Leader| {
        leader.sources.now_ms += millis(TRANSITION_TIME) - 1;
        assert_eq!(leader.list().problems, []);
        leader.sources.now_ms += 1;
        assert_eq!(leader.unplanned(), ["vm_waits vm/web"]);
    };
    leader.start("web", "host1");
    assert_is_listed_late(&mut leader);
    leader.report_running("web", "host1", 1);
    assert_eq!(leader.list().problems, []);
    leader.apply(Kind::RestartVm(v1::RestartVmRequest {
        name: "web".into(),
        force: true,
        ..v1::RestartVmRequest::default()
    }));
    assert_is_listed_late(&mut leader);
    leader.apply(Kind::StopVm(v1::StopVm { name: "web".into() }));
    assert_eq!(leader.list().problems, []);
}

#[test]
fn an_election_does_not_end_the_problem_of_a_starting_vm() {
    let mut leader = Leader::new();
    leader.sources.leads = true;
    leader.create("web", true);
    leader.problem("vm_waits", "vm/web");
    leader.apply(Kind::PlaceVm(v1::PlaceVm {
        vm: "web".into(),
        host: "host1".into(),
        expected_epoch: 0,
    }));
    leader.tracker = Tracker::default();
    leader.problem("vm_waits", "vm/web");
    leader.start("new", "host2");
    assert_eq!(leader.unplanned(), ["vm_waits vm/web"]);
}

#[test]
fn a_frozen_guest_is_listed_although_its_host_is_up() {
    let mut leader = Leader::new();
    leader.start("web", "host1");
    leader.report_running("web", "host1", 1);
    leader.sources.frozen_vms.push("web".into());
    let problem = leader.problem("vm_unresponsive", "vm/web");
    assert_eq!(
        (problem.title.as_str(), problem.severity()),
        ("VM web is paused", Severity::Critical)
    );
    leader.sources.frozen_vms.clear();
    assert_eq!(leader.list().problems, []);
}

#[test]
fn a_failed_power_cut_is_no_problem_once_the_host_is_back() {
    let mut leader = Leader::new();
    leader.apply(Kind::SetHostBmc(v1::SetHostBmcRequest {
        name: "host1".into(),
        url: "https://bmc1".into(),
        user: "root".into(),
        password: "secret".into(),
        ..v1::SetHostBmcRequest::default()
    }));
    leader.start("web", "host1");
    leader.lose("host1");
    let bmc = leader.state.host("host1").unwrap().bmc.clone().unwrap();
    leader.apply(Kind::EndSwitchOff(v1::EndSwitchOff {
        host: "host1".into(),
        since_ms: bmc.switching_off_ms,
        reason: Some(v1::Reason {
            code: "internal".into(),
            message: "the BMC does not answer".into(),
            details: Vec::new(),
        }),
    }));
    leader.problem("power_off_failed", "host/host1");
    leader.apply(Kind::HostUp(v1::HostUp {
        host: "host1".into(),
        ..v1::HostUp::default()
    }));
    leader.report_running("web", "host1", 1);
    assert_eq!(leader.list().problems, []);
    leader.lose("host1");
    assert_eq!(leader.unplanned(), ["host_down host/host1", "vm_unknown vm/web"]);
}
