//! Tests VMs that run without a lease, and VMs whose hosts are lost repeatedly.

use crate::common::*;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    ConfirmHostOffRequest, CreateVm, HostSpec, RaiseFeatureLevel, ReportVmRequest, RestartPolicy,
    SetVmAvailabilityRequest, ShutdownVm, VmSpec, VmState,
};
use drover_proto::{ApiError, Code};
use drover_state::levels::FEATURE_LEVEL;
use drover_state::limits::SUSPECT_MS;
use drover_state::{desired, grants, needs_failover};

pub fn agent(host: &str, boot_id: &str, installation: &str) -> Kind {
    Kind::RegisterHost(HostSpec {
        installation: installation.into(),
        boot_id: boot_id.into(),
        ..host_spec(host)
    })
}

pub fn confirm_off(host: &str) -> Kind {
    Kind::ConfirmHostOff(ConfirmHostOffRequest {
        name: host.into(),
        ..ConfirmHostOffRequest::default()
    })
}

pub fn set(vm: &str, restart: RestartPolicy) -> Kind {
    Kind::SetVmAvailability(SetVmAvailabilityRequest {
        vm: vm.into(),
        restart: restart.into(),
        ..SetVmAvailabilityRequest::default()
    })
}

fn create_with(restart: RestartPolicy) -> Kind {
    let spec = Some(VmSpec {
        restart: restart.into(),
        ..vm_spec("vm1")
    });
    Kind::CreateVm(CreateVm { spec, start: true })
}

/// A cluster whose agents report installation ids, with vm1 running on host1.
pub fn running(restart: RestartPolicy) -> Cluster {
    let mut c = Cluster::new();
    let level = FEATURE_LEVEL;
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    for host in ["host1", "host2", "host3"] {
        c.ok(agent(host, "boot-1", "first"));
    }
    c.ok(create_with(restart));
    c.run("vm1", "host1");
    c
}

fn assume_without_lease(c: &Cluster, host: &str) -> bool {
    grants(&c.state, host)
        .iter()
        .any(|grant| grant.vm == "vm1" && grant.without_lease)
}

#[test]
fn vm_without_a_lease_waits_for_its_lost_host_even_when_stopped() {
    let mut c = running(RestartPolicy::Never);
    assert!(assume_without_lease(&c, "host1"));
    c.ok(host_down("host1"));
    assert_eq!(c.vm("vm1").state(), VmState::Unknown);
    assert!(!needs_failover(&c.state, c.vm("vm1")));
    let stopping = c.ok(stop("vm1")).vm.unwrap();
    assert_eq!(stopping.state(), VmState::Stopping);
    let why = stopping.reason.unwrap().message;
    assert!(why.contains("ctl host confirm-off host1"), "{why}");
    c.ok(start("vm1"));
    assert_eq!(
        c.vm("vm1").state(),
        VmState::Stopping,
        "the next run waits as well"
    );
    assert_eq!(c.refused(place("vm1", "host2", 1)), Code::VmState);

    c.ok(host_up("host1", "boot-1"));
    assert_eq!(desired(&c.state, "host1").stopping.len(), 1);
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    assert_eq!(c.vm("vm1").state(), VmState::Pending);
    c.ok(place("vm1", "host2", 1));
}

#[test]
fn shutdown_cancels_a_start_that_waits_for_the_previous_run() {
    let mut c = running(RestartPolicy::Never);
    c.ok(stop("vm1"));
    c.ok(start("vm1"));
    c.ok(Kind::ShutdownVm(ShutdownVm {
        name: "vm1".into(),
        force_after_ms: 0,
    }));
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    assert_eq!(c.vm("vm1").state(), VmState::Stopped);
}

#[test]
fn a_vm_that_was_shutting_down_is_stopped_once_its_host_is_off() {
    let mut c = running(RestartPolicy::Never);
    c.ok(Kind::ShutdownVm(ShutdownVm {
        name: "vm1".into(),
        force_after_ms: 0,
    }));
    c.ok(host_down("host1"));
    c.ok(confirm_off("host1"));
    assert_eq!(c.vm("vm1").state(), VmState::Stopped);
}

#[test]
fn confirming_a_host_off_ends_the_run_and_allows_a_start_elsewhere() {
    let mut c = running(RestartPolicy::Never);
    assert_eq!(c.refused(confirm_off("host1")), Code::HostUp);
    c.ok(host_down("host1"));
    assert_eq!(
        c.refused(confirm_off("host9")),
        Code::HostNotFound,
        "and nothing else"
    );
    c.ok(confirm_off("host1"));
    assert_eq!(c.vm("vm1").state(), VmState::Pending);
    c.ok(place("vm1", "host2", 1));
    assert_eq!(c.epoch("vm1"), 2);
    c.ok(host_up("host1", "boot-1"));
    assert!(c.granted("host1").is_empty() && desired(&c.state, "host1").vms.is_empty());
}

#[test]
fn reinstalled_agent_cannot_report_on_runs_without_a_lease() {
    let mut c = running(RestartPolicy::Never);
    c.ok(host_down("host1"));
    c.ok(agent("host1", "boot-1", "second"));
    c.ok(host_up("host1", "boot-1"));
    assert_eq!(c.vm("vm1").state(), VmState::Unknown, "it may run on beside it");
    let wanted = desired(&c.state, "host1");
    assert!(
        wanted.vms.is_empty() && c.granted("host1").is_empty(),
        "nothing is started"
    );
    c.ok(stop("vm1"));
    assert!(
        desired(&c.state, "host1").stopping.is_empty(),
        "it would say that it is gone"
    );
    assert_eq!(c.vm("vm1").state(), VmState::Stopping);
    c.ok(confirm_off("host1"));
    assert_eq!(c.vm("vm1").state(), VmState::Stopped);
}

#[test]
fn run_without_a_lease_ends_on_host_reboot_but_not_on_host_replacement() {
    let mut c = running(RestartPolicy::Never);
    c.ok(host_down("host1"));
    let mut other = c.clone();
    other.ok(agent("host1", "boot-2", "second"));
    other.ok(host_up("host1", "boot-2"));
    assert_eq!(other.vm("vm1").state(), VmState::Unknown);
    c.ok(host_up("host1", "boot-2"));
    assert_eq!(
        c.vm("vm1").state(),
        VmState::Failed,
        "its kernel is gone, and it with it"
    );
}

#[test]
fn enabling_failover_takes_effect_after_vmm_confirms_lease() {
    let mut c = running(RestartPolicy::Never);
    c.ok(set("vm1", RestartPolicy::OnFailure));
    assert!(!assume_without_lease(&c, "host1"));
    let leased = |lease_revision| {
        let Kind::ReportVm(report) = report("host1", "vm1", 1, VmState::Running) else {
            unreachable!("it is a report")
        };
        Kind::ReportVm(ReportVmRequest {
            lease_revision,
            ..report
        })
    };
    let is_saved = |c: &Cluster| {
        let mut later = c.clone();
        later.ok(host_down("host1"));
        needs_failover(&later.state, later.vm("vm1"))
    };
    assert!(!is_saved(&c), "nobody knows yet whether it would stop");
    let revision = grants(&c.state, "host1")[0].lease_revision;
    c.ok(set("vm1", RestartPolicy::Never));
    c.ok(set("vm1", RestartPolicy::OnFailure));
    c.ok(leased(revision));
    assert!(!is_saved(&c), "that was of before, and it had none since");
    c.ok(leased(revision + 2));
    assert!(is_saved(&c));
    c.ok(set("vm1", RestartPolicy::Never));
    assert!(assume_without_lease(&c, "host1"));
}

#[test]
fn vm_from_an_older_level_keeps_its_lease_until_its_policy_is_set() {
    let mut c = Cluster::running();
    let level = FEATURE_LEVEL;
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    c.ok(agent("host1", "boot-1", "first"));
    assert!(!assume_without_lease(&c, "host1"));
    let mut lost = c.clone();
    lost.ok(host_down("host1"));
    assert_eq!(lost.ok(stop("vm1")).vm.unwrap().state(), VmState::Stopped);
    c.ok(set("vm1", RestartPolicy::Never));
    assert!(assume_without_lease(&c, "host1"));
}

#[test]
fn vm_drops_its_lease_once_the_agent_reports_an_installation_id() {
    let mut c = Cluster::new();
    let level = FEATURE_LEVEL;
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    c.ok(create_with(RestartPolicy::Never));
    c.run("vm1", "host1");
    assert!(
        !assume_without_lease(&c, "host1"),
        "an agent of before renews the lease of all"
    );
    c.ok(agent("host1", "boot-1", "first"));
    assert!(assume_without_lease(&c, "host1"));
}

#[test]
fn vm_suspected_of_crashing_hosts_needs_a_manual_start() {
    let mut c = running(RestartPolicy::OnFailure);
    let fail_over = |c: &mut Cluster, host: &str| {
        let epoch = c.epoch("vm1");
        c.ok(Kind::FailOverVm(drover_proto::v1::FailOverVm {
            vm: "vm1".into(),
            expected_epoch: epoch,
            host: host.into(),
            reason: None,
        }));
    };
    c.now_ms += SUSPECT_MS;
    c.ok(host_down("host1"));
    fail_over(&mut c, "host2");
    c.ok(host_down("host2"));
    fail_over(&mut c, "host3");
    c.ok(host_down("host3"));
    let held = c.vm("vm1").clone();
    let why = held.reason.clone().unwrap();
    assert_eq!((held.state(), why.code.as_str()), (VmState::Failed, "held"));
    assert_eq!(held.next_start_ms, 0, "it is not tried again");
    c.ok(host_up("host3", "boot-1"));
    assert!(c.granted("host3").is_empty());
    c.ok(start("vm1"));
    assert_eq!(
        (c.vm("vm1").state(), c.vm("vm1").hosts_lost),
        (VmState::Pending, 0)
    );
}

#[test]
fn batch_answers_each_command_and_rejects_nested_batches() {
    let mut c = Cluster::running();
    let command = |kind| drover_proto::v1::Command {
        kind: Some(kind),
        ..Default::default()
    };
    let batch = |kinds: Vec<Kind>| {
        Kind::Batch(drover_proto::v1::CommandBatch {
            commands: kinds.into_iter().map(command).collect(),
        })
    };
    let inner = batch(vec![delete("vm1")]);
    let answers = c.ok(batch(vec![stop("vm1"), start("vm9"), inner])).answers;
    let codes: Vec<Option<ApiError>> = answers
        .into_iter()
        .map(|answer| drover_state::into_result(answer).err())
        .collect();
    assert_eq!(codes[0], None);
    assert_eq!(codes[1].as_ref().unwrap().code, Code::VmNotFound);
    assert!(codes[2].is_some());
    assert_eq!(c.vm("vm1").state(), VmState::Stopping);
}
