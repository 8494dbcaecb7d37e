//! Tests that a VM's power state is off only if no run can exist and no start is pending.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    DrainHostRequest, EndRecoveryRequest, EndSwitchOff, NoteDrain, SetHostBmcRequest, ShutdownVm, VmPower,
    VmRun, VmState,
};

use crate::common::*;
use crate::recovery::restore::{formed, formed_at_level, pieces, says};

fn power(c: &Cluster) -> VmPower {
    drover_state::power(&c.state, c.vm("vm1"), c.now_ms)
}

/// The power state of vm1 after each command.
fn after<const N: usize>(c: &mut Cluster, commands: [Kind; N]) -> [VmPower; N] {
    commands.map(|command| {
        c.ok(command);
        power(c)
    })
}

fn running(create: Kind) -> Cluster {
    let mut c = formed("prod", 1_000);
    for host in ["host1", "host2"] {
        c.ok(Kind::RegisterHost(drover_proto::v1::HostSpec {
            installation: host.into(),
            ..host_spec(host)
        }));
    }
    c.ok(create);
    c.run("vm1", "host1");
    c
}

fn stopped(host: &str, epoch: u64) -> Kind {
    report(host, "vm1", epoch, VmState::Stopped)
}

#[test]
fn vm_stopped_during_migration_is_off_once_its_host_reports() {
    use VmPower::{Off, On};
    let mut c = running(create("vm1"));
    c.copying("vm1", "host2");
    assert_eq!(after(&mut c, [stop("vm1"), stopped("host1", 1)]), [On, Off]);

    let mut c = running(create("vm1"));
    let id = c.copying("vm1", "host2");
    c.ok(commit(&id, "host2", "vm1", 2));
    assert_eq!(
        after(&mut c, [stop("vm1"), stopped("host1", 1), stopped("host2", 2)]),
        [On, On, Off]
    );
}

#[test]
fn stopped_vm_on_lost_host_is_reported_off_only_after_fencing() {
    use VmPower::{Off, On};
    let lose_and_stop = || [host_down("host1"), stop("vm1")];
    assert_eq!(after(&mut running(create("vm1")), lose_and_stop()), [On, On]);
    let mut c = running(highly_available(create("vm1")));
    assert_eq!(after(&mut c, lose_and_stop()), [On, Off]);
    assert!(!drover_state::needs_failover(&c.state, c.vm("vm1")));

    let mut c = running(highly_available(create("vm1")));
    c.ok(create_volume("data", "default", 1 << 20));
    c.ok(attach_disk("vm1", "data"));
    c.ok(Kind::SetHostBmc(SetHostBmcRequest {
        name: "host1".into(),
        url: "http://bmc1".into(),
        ..SetHostBmcRequest::default()
    }));
    assert_eq!(after(&mut c, lose_and_stop()), [On, On]);
    let end = EndSwitchOff {
        host: "host1".into(),
        since_ms: c
            .state
            .host("host1")
            .unwrap()
            .bmc
            .as_ref()
            .unwrap()
            .switching_off_ms,
        reason: None,
    };
    assert_eq!(after(&mut c, [Kind::EndSwitchOff(end)]), [Off]);
}

#[test]
fn vm_awaiting_automatic_restart_is_reported_as_starting() {
    use VmPower::{Off, On, Starting};
    let died = || report_failure("host1", "vm1", 1, Code::VmmDied);
    let available = || running(highly_available(create("vm1")));
    assert_eq!(after(&mut running(create("vm1")), [died()]), [Off]);
    assert_eq!(after(&mut available(), [died(), stop("vm1")]), [Starting, Off]);
    let shutdown = Kind::ShutdownVm(ShutdownVm {
        name: "vm1".into(),
        force_after_ms: 0,
    });
    assert_eq!(after(&mut available(), [shutdown, died()]), [On, Off]);

    let drain = Kind::DrainHost(DrainHostRequest {
        name: "host1".into(),
        ..DrainHostRequest::default()
    });
    let stops = Kind::NoteDrain(NoteDrain {
        host: "host1".into(),
        vm: "vm1".into(),
        stops: true,
        ..NoteDrain::default()
    });
    let commands = [drain, stops, stopped("host1", 1), stop("vm1")];
    assert_eq!(after(&mut available(), commands), [On, On, Starting, Off]);
}

#[test]
fn level_2_recovery_reports_possibly_running_vm_as_on() {
    use VmPower::{Off, On};
    let restored = |backup: &Cluster| {
        let mut c = formed_at_level("prod", 5_000, 2);
        for piece in pieces(&backup.state) {
            c.ok(piece);
        }
        c
    };
    let end = || Kind::EndRecovery(EndRecoveryRequest::default());
    let mut old = formed_at_level("prod", 1_000, 2);
    for host in ["host1", "host2"] {
        old.ok(Kind::RegisterHost(host_spec(host)));
    }
    old.ok(highly_available(create("vm1")));
    old.run("vm1", "host1");
    let mut c = restored(&old);
    assert_eq!(
        after(
            &mut c,
            [says("host1", vec![], &[]), says("host2", vec![], &[]), end()]
        ),
        [On; 3]
    );
    c.now_ms += 60_000;
    assert_eq!(power(&c), On, "a host that the backup does not know may have it");
    assert_eq!(after(&mut c, [stop("vm1")]), [Off]);

    after(&mut old, [stop("vm1"), stopped("host1", 1)]);
    let mut c = restored(&old);
    assert_eq!(
        after(&mut c, [says("host1", vec![], &[]), end(), stop("vm1")]),
        [On; 3]
    );
    c.now_ms += 60_000;
    assert_eq!(power(&c), On, "host2 has not reported");
    let late = VmRun {
        vm: "vm1".into(),
        epoch: 2,
        ..VmRun::default()
    };
    assert_eq!(
        after(&mut c, [says("host2", vec![late], &[])]),
        [On],
        "its agent has yet to end the run"
    );
    c.now_ms += 60_000;
    assert_eq!(power(&c), Off);
}
