//! Tests which VMs of a lost host wait for BMC fencing, and when the BMC powers the host off.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    EndSwitchOff, FailOverVm, HostSpec, OrderSwitchOff, RaiseFeatureLevel, SetHostBmcRequest, VmPower,
};
use drover_proto::{ApiError, Code};
use drover_state::fencing::{PowerCut, power_cut};
use drover_state::levels::SELECTIVE_FENCING;
use drover_state::{needs_failover, power, power_orders};

use crate::common::*;

struct Lost {
    c: Cluster,
    since_ms: u64,
}

impl Lost {
    /// host1 has a BMC and is lost. It ran the highly available vm1 with `disks`, and the VMs `without_lease`. Each volume is
    /// named like its pool; only host1 has `own`.
    fn at(level: u32, disks: &[&str], without_lease: &[&str]) -> Self {
        let mut c = Cluster::new();
        c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        c.ok(crate::ceph::pools::add(|pool| pool.name = "ceph".into()));
        let pools = ["ceph", "default", "own"].map(String::from);
        for (host, pools) in [("host1", &pools[..]), ("host2", &pools[..2])] {
            c.ok(Kind::RegisterHost(HostSpec {
                installation: host.into(),
                pools: pools.to_vec(),
                ..host_spec(host)
            }));
        }
        for pool in &pools {
            c.ok(create_volume(pool, pool, 1 << 20));
        }
        c.ok(highly_available(create_with_disks("vm1", disks)));
        c.run("vm1", "host1");
        for vm in without_lease {
            c.ok(create(vm));
            c.run(vm, "host1");
        }
        c.ok(Kind::SetHostBmc(SetHostBmcRequest {
            name: "host1".into(),
            url: "http://bmc1".into(),
            ..SetHostBmcRequest::default()
        }));
        c.ok(host_down("host1"));
        Self {
            since_ms: c.now_ms,
            c,
        }
    }

    fn with(disks: &[&str]) -> Self {
        Self::at(SELECTIVE_FENCING, disks, &[])
    }

    fn cut(&self) -> Result<PowerCut, Code> {
        power_cut(&self.c.state, "host1", self.since_ms).map_err(|fault| fault.code)
    }

    fn fails_over(&self) -> bool {
        needs_failover(&self.c.state, self.c.vm("vm1"))
    }

    fn order(&self) -> Kind {
        Kind::OrderSwitchOff(OrderSwitchOff {
            host: "host1".into(),
            since_ms: self.since_ms,
            found_off: false,
        })
    }

    fn end(&self, code: Option<Code>) -> Kind {
        Kind::EndSwitchOff(EndSwitchOff {
            host: "host1".into(),
            since_ms: self.since_ms,
            reason: code.map(|code| ApiError::new(code, "for the test").into()),
        })
    }
}

fn fail_over() -> Kind {
    Kind::FailOverVm(FailOverVm {
        vm: "vm1".into(),
        expected_epoch: 1,
        host: "host2".into(),
        reason: None,
    })
}

#[test]
fn vm_with_storage_fencing_fails_over_without_a_power_cut() {
    for disks in [&[][..], &["ceph"], &["ceph", "default:ro"]] {
        let mut lost = Lost::with(disks);
        assert_eq!(lost.cut(), Ok(PowerCut::Delayed), "{disks:?}");
        lost.c.ok(fail_over());
        assert_eq!(lost.c.refused(lost.order()), Code::Cancelled);
        lost.c.ok(lost.end(Some(Code::Cancelled)));
        assert_eq!(power_orders(&lost.c.state), []);
        assert_eq!(
            lost.c.state.host("host1").unwrap().bmc.as_ref().unwrap().problem,
            None
        );
    }
}

#[test]
fn vm_writing_to_a_folder_pool_waits_for_an_immediate_power_cut() {
    for result in [None, Some(Code::BmcFailed)] {
        let mut lost = Lost::with(&["ceph", "default"]);
        assert_eq!(lost.cut(), Ok(PowerCut::Prompt));
        assert_eq!(lost.c.refused(fail_over()), Code::VmState);
        assert_eq!(lost.c.refused(lost.end(Some(Code::Cancelled))), Code::HostDown);
        lost.c.ok(lost.order());
        assert!(!lost.fails_over());
        lost.c.ok(lost.end(result));
        lost.c.ok(fail_over());
    }
}

#[test]
fn nobody_is_advised_to_switch_off_a_machine_that_the_quorum_needs() {
    for (code, advises) in [(Code::BmcFailed, true), (Code::ControllerNeeded, false)] {
        let mut lost = Lost::at(SELECTIVE_FENCING, &["default"], &[]);
        lost.c.ok(lost.end(Some(code)));
        let mut events = lost.c.state.events_after(0, usize::MAX);
        let event = events
            .find(|event| event.kind == "host.not_switched_off")
            .unwrap();
        assert_eq!(event.message.contains("confirm-off"), advises, "{event:?}");
    }
}

#[test]
fn a_guest_without_a_lease_delays_the_power_cut() {
    for (disk, fails_over) in [("ceph", true), ("default", false)] {
        let lost = Lost::at(SELECTIVE_FENCING, &[disk], &["alone"]);
        assert_eq!(
            (lost.cut(), lost.fails_over()),
            (Ok(PowerCut::Delayed), fails_over)
        );
        let why = lost.c.vm("vm1").reason.clone().unwrap().message;
        assert_eq!(why.contains("waits 60 s"), !fails_over, "{why}");
    }
}

#[test]
fn power_cut_is_delayed_if_vm_has_no_failover_target() {
    assert_eq!(Lost::with(&["own"]).cut(), Ok(PowerCut::Delayed));
}

#[test]
fn power_cut_cannot_be_cancelled_once_requested() {
    let mut lost = Lost::with(&[]);
    lost.c.ok(lost.order());
    lost.c.ok(fail_over());
    assert_eq!(lost.cut(), Ok(PowerCut::Prompt));
    assert_eq!(lost.c.refused(lost.end(Some(Code::Cancelled))), Code::HostDown);
}

#[test]
fn stopping_vm_on_lost_host_needs_storage_fencing_or_power_cut() {
    for (disk, state, cut) in [
        ("ceph", VmPower::Off, Err(Code::Cancelled)),
        ("default", VmPower::On, Ok(PowerCut::Prompt)),
    ] {
        let mut lost = Lost::with(&[disk]);
        lost.c.ok(stop("vm1"));
        assert_eq!(
            (power(&lost.c.state, lost.c.vm("vm1"), lost.c.now_ms), lost.cut()),
            (state, cut)
        );
    }
}

#[test]
fn no_power_is_cut_during_a_cluster_shutdown() {
    let mut lost = Lost::at(SELECTIVE_FENCING, &["default"], &["alone"]);
    lost.c.ok(Kind::ShutdownCluster(Default::default()));
    assert_eq!(power_orders(&lost.c.state), []);
    assert_eq!(lost.c.refused(lost.order()), Code::HostDown);
}

#[test]
fn every_vm_waits_for_the_bmc_at_older_feature_levels() {
    let lost = Lost::at(SELECTIVE_FENCING - 1, &["ceph"], &[]);
    assert_eq!((lost.cut(), lost.fails_over()), (Ok(PowerCut::Prompt), false));
}

#[test]
fn restarting_vm_on_lost_host_waits_for_bmc_result() {
    for outcome in [None, Some(Code::BmcFailed)] {
        let mut lost = Lost::with(&["default"]);
        for step in [
            host_up("host1", "boot-1"),
            restart_vm("vm1", true, 0),
            host_down("host1"),
        ] {
            lost.c.ok(step);
        }
        lost.since_ms = lost.c.now_ms;
        assert_eq!(lost.c.refused(place("vm1", "host2", 1)), Code::VmState);
        assert_eq!(lost.cut(), Ok(PowerCut::Prompt));
        lost.c.ok(lost.end(outcome));
        lost.c.run("vm1", "host2");
    }
}
