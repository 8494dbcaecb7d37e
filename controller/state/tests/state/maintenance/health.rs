//! What a run accepts as a healthy host.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CephDaemon, CephGateStep, CephPhase, HostSpec, MaintenanceState as RunState, MaintenanceStep as Step,
    OnStuck, UpdateAction,
};

use super::site::*;
use crate::ceph::support::{FSID, gate, join, monitor, note, osd, pool_created};

fn site_paused_without_kvm() -> Site {
    let mut site = Site::new(3, 0);
    site.mishaps.insert("host1".into(), Mishap::ReturnsWithoutKvm);
    site.start(options(|_| {}));
    assert_eq!(site.finish(), RunState::Paused);
    site
}

#[test]
fn later_runs_refuse_the_host_that_an_earlier_one_has_broken() {
    let mut site = site_paused_without_kvm();
    for _ in 0..2 {
        site.c.ok(abort_run());
        site.start(options(|_| {}));
        assert_eq!(
            (site.finish(), site.step("host2")),
            (RunState::Paused, Step::Ready)
        );
        assert!(
            site.reason().1.contains("maintenance: KVM;"),
            "{:?}",
            site.reason()
        );
    }
}

#[test]
fn user_accepts_a_loss_by_restoring_the_host() {
    let mut site = site_paused_without_kvm();
    site.c.ok(restore_host("host1"));
    site.c.ok(resume(&[]));
    assert_eq!((site.finish(), site.step("host1")), (RunState::Done, Step::Done));
}

#[test]
fn restore_before_the_run_has_reported_a_loss_does_not_accept_it() {
    let mut site = Site::new(3, 0);
    site.mishaps.insert("host1".into(), Mishap::ReturnsWithoutKvm);
    site.start(options(|_| {}));
    site.until_step("host1", Step::Verifying);
    site.c.ok(restore_host("host1"));
    assert_eq!(
        (site.finish(), site.reason().0),
        (RunState::Paused, Code::HostDegraded)
    );
    site.c.ok(resume(&[]));
    assert_eq!(site.finish(), RunState::Done);
}

#[test]
fn lost_cpu_feature_counts_only_if_a_vm_uses_it() {
    for (is_used, expected) in [(false, RunState::Done), (true, RunState::Paused)] {
        let mut site = Site::new(2, 0);
        let offer = |site: &mut Site, host: &str, features: &[&str]| {
            let optional_cpu_features = names(features);
            site.c.ok(Kind::RegisterHost(HostSpec {
                optional_cpu_features,
                ..site.spec(host)
            }));
        };
        offer(&mut site, "host1", &["pcid"]);
        offer(&mut site, "host2", if is_used { &["pcid"] } else { &[] });
        site.add_vm("db", "host2", |_| {});
        site.start(options(|options| options.hosts = names(&["host1"])));
        site.until_step("host1", Step::Rebooting);
        offer(&mut site, "host1", &[]);
        assert_eq!(site.finish(), expected);
    }
}

#[test]
fn vms_that_cannot_return_are_named_and_pause_the_run_once_if_the_host_stays_empty() {
    for (memory_mib, expected) in [(300, RunState::Done), (100, RunState::Paused)] {
        let mut site = Site::new(3, 0);
        site.add_vm("big", "host1", |spec| spec.memory_mib = 400);
        site.add_vm("small", "host1", |spec| spec.memory_mib = 128);
        site.start(options(|options| options.hosts = names(&["host1"])));
        site.until_step("host1", Step::Rebooting);
        let mut spec = site.spec("host1");
        spec.capacity.as_mut().unwrap().memory_mib = memory_mib;
        site.c.ok(Kind::RegisterHost(spec));
        assert_eq!(site.finish(), expected);
        if expected == RunState::Paused {
            assert!(
                site.reason()
                    .1
                    .contains("no VM could return to the host: big, small"),
                "{:?}",
                site.reason()
            );
            site.c.ok(resume(&[]));
            assert_eq!(site.finish(), RunState::Done);
        }
        let summary = site.run().hosts[0].summary();
        assert!(summary.contains("VMs that could not return: big"), "{summary}");
        assert!(site.run().summary().ends_with("missing some of their VMs: host1"));
    }
}

#[test]
fn guest_that_is_too_busy_to_return_does_not_pause_the_run() {
    let mut site = Site::new(2, 1);
    site.start(options(|options| options.hosts = names(&["host1"])));
    site.until_step("host1", Step::Rebooting);
    site.busy.insert("vm1-1".into());
    assert_eq!(
        (site.finish(), &site.run().hosts[0].stayed),
        (RunState::Done, &names(&["vm1-1"]))
    );
}

fn storage_hosts() -> Site {
    let mut site = Site::new(3, 0);
    for number in 1..=3 {
        site.c.ok(join(number, monitor(number, CephPhase::Ready)));
        site.c.ok(join(number, osd(number, CephPhase::Ready)));
    }
    site.c.ok(pool_created());
    site
}

/// A run on three storage hosts, in which host1 has passed Ceph's gate.
fn storage_site() -> Site {
    let mut site = storage_hosts();
    site.start(options(|_| {}));
    site.until_step("host1", Step::Draining);
    site.c.ok(gate(&site.c.state, "host1", CephGateStep::Take));
    site.c.ok(gate(&site.c.state, "host1", CephGateStep::Clear));
    site
}

#[test]
fn host_is_not_done_while_its_ceph_daemon_is_down_even_without_the_permit() {
    let report = |site: &mut Site, reported_down| {
        let daemon = CephDaemon {
            reported_down,
            ..osd(1, CephPhase::Ready)
        };
        site.c
            .ok(note(&site.c.state, FSID, |note| note.changed = vec![daemon]));
    };
    let mut site = storage_site();
    site.until_step("host1", Step::Refilling);
    report(&mut site, true);
    site.c.ok(gate(&site.c.state, "host1", CephGateStep::Release));
    for _ in 0..2 {
        assert_eq!(
            (site.finish(), site.step("host2")),
            (RunState::Paused, Step::Ready)
        );
        assert!(
            site.reason().1.contains("Ceph daemon osd.1 is down"),
            "{:?}",
            site.reason()
        );
        site.c.ok(resume(&[]));
    }
    report(&mut site, false);
    site.until_step("host2", Step::Draining);
}

#[test]
fn run_that_cannot_give_its_host_back_pauses_when_another_drain_gets_the_permit() {
    let mut site = storage_hosts();
    site.c.ok(drain("host3", OnStuck::Fail));
    site.start(options(|options| options.hosts = names(&["host1"])));
    site.until_step("host1", Step::Draining);
    site.c.ok(super::runs::cordon("host1"));
    site.c.ok(gate(&site.c.state, "host3", CephGateStep::Take));
    site.rounds(3);
    assert_eq!(
        (site.run().state(), site.reason().0),
        (RunState::Paused, Code::CephUnsafe)
    );
    assert_eq!(site.cordoned(), ["host1", "host3"]);
}

#[test]
fn no_storage_host_is_drained_while_a_skipped_one_holds_the_permit() {
    let mut site = storage_site();
    site.mishaps
        .insert("host1".into(), Mishap::Fails(UpdateAction::Install));
    site.finish();
    site.c.ok(resume(&["host1"]));
    assert_eq!(
        (site.finish(), site.reason().0, site.most_out),
        (RunState::Paused, Code::CephUnsafe, 1)
    );
    assert!(
        site.reason().1.contains("`ctl host restore host1`"),
        "{:?}",
        site.reason()
    );
}

#[test]
fn run_gives_its_host_back_when_another_drain_gets_the_permit_first() {
    let mut site = storage_hosts();
    site.c.ok(drain("host3", OnStuck::Fail));
    site.start(options(|options| options.hosts = names(&["host1"])));
    site.until_step("host1", Step::Draining);
    site.c.ok(gate(&site.c.state, "host3", CephGateStep::Take));
    assert_eq!(
        (site.finish(), site.reason().0),
        (RunState::Paused, Code::CephUnsafe)
    );
    assert_eq!(site.cordoned(), ["host3"]);
}

#[test]
fn no_storage_host_is_drained_while_a_skipped_one_may_go_down_without_cephs_consent() {
    let mut site = storage_hosts();
    let Kind::DrainHost(mut unasked) = drain("host3", OnStuck::Fail) else {
        unreachable!()
    };
    unasked.ignore_ceph = true;
    site.c.ok(Kind::DrainHost(unasked));
    site.rounds(10);
    site.start(options(|options| options.skip = names(&["host3"])));
    assert_eq!(
        (site.finish(), site.reason().0),
        (RunState::Paused, Code::CephUnsafe)
    );
    assert!(
        site.reason().1.contains("`ctl host restore host3`"),
        "{:?}",
        site.reason()
    );
    assert_eq!(site.cordoned(), ["host3"]);
}
