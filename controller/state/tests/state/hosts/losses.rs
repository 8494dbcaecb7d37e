//! Tests lost hosts: the grace period after a mass loss, quarantine, takeovers, and BMCs.

use crate::common::*;
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BeginGracePeriod, CreateVm, EndGracePeriod, EndSwitchOff, EndSwitchOn, FailOverVm, HostSpec, HostUp,
    OrderSwitchOff, RaiseFeatureLevel, RestartPolicy, SetHostBmcRequest, VmSpec, VmState,
};
use drover_state::levels::{FAILOVER, FEATURE_LEVEL};
use drover_state::limits::{HOST_LOSSES_MAX, SUSPECT_MS};
use drover_state::{PowerChange, State, needs_failover, power_orders};

const HOSTS: [&str; 3] = ["host1", "host2", "host3"];

fn agent(boot_id: &str, installation: &str) -> Kind {
    Kind::RegisterHost(HostSpec {
        installation: installation.into(),
        boot_id: boot_id.into(),
        ..host_spec("host1")
    })
}

fn heartbeat(boot_id: &str, installation: &str) -> Kind {
    Kind::HostUp(HostUp {
        host: "host1".into(),
        boot_id: boot_id.into(),
        installation: installation.into(),
    })
}

/// A cluster in which the highly available vm1 has just started on host1.
fn running(level: u32) -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    c.ok(agent("boot-1", "first"));
    let spec = Some(VmSpec {
        restart: RestartPolicy::OnFailure.into(),
        ..vm_spec("vm1")
    });
    c.ok(Kind::CreateVm(CreateVm { spec, start: true }));
    c.run("vm1", "host1");
    c
}

fn lose_together(c: &mut Cluster, hosts: &[&str]) {
    let lost = u32::try_from(hosts.len()).unwrap();
    c.ok(Kind::BeginGracePeriod(BeginGracePeriod { lost, hosts: 3 }));
    for host in hosts {
        c.ok(host_down(host));
    }
}

fn elapse(c: &mut Cluster) {
    let id = c.state.grace_period().unwrap();
    c.ok(Kind::EndGracePeriod(EndGracePeriod { id }));
}

fn fail_over(host: &str) -> Kind {
    Kind::FailOverVm(FailOverVm {
        vm: "vm1".into(),
        expected_epoch: 1,
        host: host.into(),
        reason: None,
    })
}

fn flap(c: &mut Cluster, host: &str, times: usize) {
    for _ in 0..times {
        c.ok(host_down(host));
        c.ok(host_up(host, ""));
    }
}

fn quarantined(c: &Cluster) -> Vec<&'static str> {
    let is_quarantined = |host: &&str| c.state.host(host).unwrap().quarantined_ms != 0;
    HOSTS.into_iter().filter(is_quarantined).collect()
}

fn why(c: &Cluster) -> &str {
    &c.vm("vm1").reason.as_ref().unwrap().message
}

#[test]
fn repeated_mass_losses_cause_no_restart_hold_or_quarantine() {
    let mut c = running(FEATURE_LEVEL);
    for _ in 0..=HOST_LOSSES_MAX {
        lose_together(&mut c, &HOSTS);
        c.ok(host_up("host2", ""));
        assert_eq!(c.refused(fail_over("host2")), Code::VmState);
        assert!(why(&c).contains("11 s after the first host"), "{}", why(&c));
        assert_eq!(c.vm("vm1").hosts_lost, 0);
        c.ok(host_up("host3", ""));
        c.ok(host_up("host1", ""));
        elapse(&mut c);
    }
    assert_eq!(c.granted("host1"), ["vm1@1"]);
    assert!(c.state.hosts().all(|host| host.lost_ms.is_empty()));
    assert!(quarantined(&c).is_empty());
}

#[test]
fn only_the_first_returning_host_extends_the_grace_period() {
    let mut c = running(FEATURE_LEVEL);
    lose_together(&mut c, &HOSTS);
    let id = c.state.grace_period().unwrap();
    c.ok(host_up("host2", ""));
    c.ok(Kind::EndGracePeriod(EndGracePeriod { id }));
    let extended = c
        .state
        .grace_period()
        .expect("the end of the earlier period is ignored");
    c.ok(host_up("host3", ""));
    assert_eq!(c.state.grace_period(), Some(extended));
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
    elapse(&mut c);
    assert_eq!(why(&c), "host1 is down");
    c.ok(fail_over("host2"));
}

#[test]
fn failover_is_delayed_when_first_host_returns_from_mass_outage() {
    let mut c = running(FEATURE_LEVEL);
    lose_together(&mut c, &["host1", "host2"]);
    elapse(&mut c);
    assert!(needs_failover(&c.state, c.vm("vm1")), "host3 may take it");
    c.ok(host_up("host2", ""));
    assert_eq!(c.refused(fail_over("host2")), Code::VmState);
    elapse(&mut c);
    flap(&mut c, "host3", 1);
    c.ok(fail_over("host2"));
}

#[test]
fn at_most_half_of_hosts_are_quarantined() {
    for (level, expected) in [(FAILOVER, &HOSTS[..]), (FEATURE_LEVEL, &HOSTS[..1])] {
        let mut c = running(level);
        for host in HOSTS {
            flap(&mut c, host, HOST_LOSSES_MAX);
        }
        assert_eq!(quarantined(&c), expected, "level {level}");
    }
}

#[test]
fn last_live_host_is_not_quarantined() {
    let mut c = running(FEATURE_LEVEL);
    c.ok(host_down("host2"));
    c.ok(host_down("host3"));
    flap(&mut c, "host1", 2 * HOST_LOSSES_MAX);
    assert!(quarantined(&c).is_empty());
    c.ok(host_up("host2", ""));
    flap(&mut c, "host1", 1);
    assert_eq!(quarantined(&c), ["host1"]);
}

#[test]
fn lost_host_counter_ignores_outage_that_vm_survives() {
    let mut c = running(FEATURE_LEVEL);
    flap(&mut c, "host1", 2);
    let vm = c.vm("vm1");
    assert_eq!((vm.state(), vm.hosts_lost), (VmState::Running, 0));

    let mut c = running(FAILOVER);
    flap(&mut c, "host1", 2);
    assert_eq!(c.vm("vm1").state(), VmState::Failed, "old logs keep their result");
}

/// A cluster in which vm1 has lost host1 just after its start, and runs on host2.
fn failed_over(level: u32) -> Cluster {
    let mut c = running(level);
    c.ok(host_down("host1"));
    c.ok(fail_over("host2"));
    c.report_run("vm1", VmState::Running);
    assert_eq!(c.vm("vm1").hosts_lost, 1);
    c
}

#[test]
fn vm_exit_on_live_host_resets_lost_host_counter() {
    for (level, expected) in [(FAILOVER, 1), (FEATURE_LEVEL, 0)] {
        for end in [VmState::Stopped, VmState::Failed] {
            let mut c = failed_over(level);
            c.report_run("vm1", end);
            assert_eq!(c.vm("vm1").hosts_lost, expected, "level {level}, {end:?}");
        }
    }
}

#[test]
fn a_long_run_resets_the_count_of_lost_hosts() {
    for (level, run_ms, expected) in [
        (FAILOVER, SUSPECT_MS, 1),
        (FEATURE_LEVEL, 0, 1),
        (FEATURE_LEVEL, SUSPECT_MS, 0),
    ] {
        let mut c = failed_over(level);
        c.now_ms += run_ms;
        c.ok(stop("vm1"));
        assert_eq!(c.vm("vm1").state(), VmState::Stopping);
        assert_eq!(c.vm("vm1").hosts_lost, expected, "level {level}, {run_ms} ms");
    }
}

#[test]
fn lost_host_counter_counts_same_host_once() {
    let mut c = running(FEATURE_LEVEL);
    c.ok(host_down("host1"));
    c.ok(host_up("host1", "boot-2"));
    c.ok(pending("vm1", "restart"));
    c.run("vm1", "host1");
    c.ok(host_down("host1"));
    let vm = c.vm("vm1");
    assert_eq!((vm.state(), vm.hosts_lost), (VmState::Unknown, 1));
}

#[test]
fn second_agent_cannot_register_as_reconnected_host() {
    let takeovers = [
        agent("boot-2", "first"),
        agent("boot-1", "second"),
        heartbeat("boot-2", "first"),
        heartbeat("boot-2", ""),
    ];
    for takeover in takeovers {
        let mut c = running(FEATURE_LEVEL);
        c.ok(host_down("host1"));
        c.clone().ok(takeover.clone());
        c.ok(heartbeat("boot-1", "first"));
        assert_eq!(c.refused(takeover.clone()), Code::HostNameTaken);
        assert_eq!(c.granted("host1"), ["vm1@1"]);
        running(FAILOVER).ok(takeover);
    }
}

#[test]
fn heartbeat_from_replaced_agent_is_rejected() {
    let mut c = running(FEATURE_LEVEL);
    c.ok(host_down("host1"));
    c.ok(agent("boot-1", "second"));
    for boot_id in ["boot-1", "boot-2"] {
        assert_eq!(c.refused(heartbeat(boot_id, "first")), Code::HostNameTaken);
    }
    c.ok(heartbeat("boot-1", "second"));
}

/// Gives host1 a BMC and declares it down. Returns the id of the switch-off.
fn lose_host_with_bmc(c: &mut Cluster) -> u64 {
    c.ok(Kind::SetHostBmc(SetHostBmcRequest {
        name: "host1".into(),
        url: "http://bmc1".into(),
        ..SetHostBmcRequest::default()
    }));
    c.ok(host_down("host1"));
    c.now_ms
}

fn order_off(since_ms: u64) -> Kind {
    let host = "host1".into();
    Kind::OrderSwitchOff(OrderSwitchOff {
        host,
        since_ms,
        found_off: false,
    })
}

fn switch_off(c: &mut Cluster) {
    let since_ms = lose_host_with_bmc(c);
    c.ok(order_off(since_ms));
    c.ok(Kind::EndSwitchOff(EndSwitchOff {
        host: "host1".into(),
        since_ms,
        reason: None,
    }));
}

fn power_changes(c: &Cluster) -> Vec<PowerChange> {
    power_orders(&c.state).iter().map(|order| order.change).collect()
}

#[test]
fn bmc_power_off_waits_until_grace_period_ends() {
    let mut c = running(FEATURE_LEVEL);
    c.ok(Kind::BeginGracePeriod(BeginGracePeriod { lost: 3, hosts: 3 }));
    let since_ms = lose_host_with_bmc(&mut c);
    assert_eq!(power_changes(&c), []);
    assert_eq!(c.refused(order_off(since_ms)), Code::HostDown);
    elapse(&mut c);
    assert_eq!(power_changes(&c), [PowerChange::Off { since_ms }]);
    c.ok(order_off(since_ms));
}

#[test]
fn switch_on_order_persists_until_the_bmc_responds() {
    let mut c = running(FEATURE_LEVEL);
    switch_off(&mut c);
    assert_eq!(power_changes(&c), [PowerChange::On]);
    c.ok(host_up("host1", "boot-1"));
    assert_eq!(
        power_changes(&c),
        [PowerChange::On],
        "a late heartbeat proves nothing"
    );
    c.ok(Kind::EndSwitchOn(EndSwitchOn {
        host: "host1".into(),
        reason: Some(drover_proto::ApiError::new(Code::BmcFailed, "no route").into()),
    }));
    assert_eq!(power_changes(&c), []);
    let event = c.state.events_after(c.state.last_event() - 1, 1).next().unwrap();
    assert_eq!(event.kind, "host.not_switched_on");

    let mut c = running(FAILOVER);
    switch_off(&mut c);
    assert_eq!(power_changes(&c), [], "old logs keep their result");
}

#[test]
fn vm_without_lease_recovers_when_original_agent_reconnects() {
    let mut c = running(FEATURE_LEVEL);
    c.ok(create("alone"));
    c.ok(start("alone"));
    c.run("alone", "host1");
    for (installation, state) in [("second", VmState::Unknown), ("first", VmState::Running)] {
        c.ok(host_down("host1"));
        c.ok(agent("boot-1", installation));
        c.ok(heartbeat("boot-1", installation));
        assert_eq!(c.vm("alone").state(), state, "{installation}");
    }
    assert_eq!(c.granted("host1"), ["alone@1"]);
}

#[test]
fn a_bmc_and_labels_are_set_together_or_not_at_all() {
    let mut c = running(2);
    let set = |label: &str| {
        Kind::SetHostBmc(SetHostBmcRequest {
            name: "host1".into(),
            url: "http://bmc1".into(),
            set_labels: vec![label.into()],
            ..SetHostBmcRequest::default()
        })
    };
    assert_eq!(c.refused(set("no label")), Code::InvalidArgument);
    assert_eq!(c.state.host("host1").unwrap().bmc, None);
    c.ok(set("rack=a"));
    let host = c.state.host("host1").unwrap();
    assert!(host.bmc.is_some());
    assert_eq!(host.labels, ["rack=a"]);
}
