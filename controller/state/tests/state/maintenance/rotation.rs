//! Runs with `rotate`.

use drover_proto::v1::{MaintenanceState as RunState, MaintenanceStep as Step};

use super::site::*;
use crate::common::*;

fn rotate(site: &mut Site) {
    site.start(options(|options| options.rotate = true));
}

#[test]
fn rotation_moves_the_vms_of_all_but_one_host_once_and_keeps_the_balance() {
    for (hosts, vms) in [(3, 4), (10, 2)] {
        let mut site = Site::new(hosts, vms);
        rotate(&mut site);
        assert_eq!((site.finish(), site.most_out), (RunState::Done, 1));
        let moves = site.c.state.migrations().count();
        assert!(
            moves <= (hosts + 2) * vms,
            "{moves} migrations of {hosts} times {vms} VMs"
        );
        for number in 1..=hosts {
            assert_eq!(site.c.state.usage(&format!("host{number}")).vms as usize, vms);
        }
    }
}

#[test]
fn rotation_returns_pinned_vms_and_leaves_those_that_a_user_has_moved() {
    let mut site = Site::new(4, 1);
    site.add_vm("pinned", "host2", |spec| spec.host = "host2".into());
    rotate(&mut site);
    site.until_step("host2", Step::Done);
    let other = if site.host_of("vm1-1") == "host1" {
        "host2"
    } else {
        "host1"
    };
    site.c.ok(plan("vm1-1", other));
    assert_eq!(site.finish(), RunState::Done);
    assert_eq!([site.host_of("pinned"), site.host_of("vm1-1")], ["host2", other]);
}

#[test]
fn rotation_proves_a_host_before_it_cordons_the_next_one() {
    let mut site = Site::new(3, 2);
    site.mishaps.insert("host1".into(), Mishap::ReturnsBroken);
    rotate(&mut site);
    assert_eq!(
        (site.finish(), site.cordoned()),
        (RunState::Paused, vec!["host1"])
    );
    site.broken.clear();
    site.c.ok(resume(&[]));
    assert_eq!((site.finish(), site.most_out), (RunState::Done, 1));
    assert_eq!(
        ["host1", "host2", "host3"].map(|host| site.c.state.usage(host).vms),
        [2; 3]
    );
}
