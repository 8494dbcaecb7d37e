//! Hosts that are emptied while their guests write, and given back.

use drover_proto::v1::{Drain, DrainPhase, OnStuck};

use super::*;

const VMS: [&str; 3] = ["vm1", "vm2", "vm3"];

fn drain_of(cluster: &Cluster, host: &str) -> Drain {
    let hosts = cluster.client.hosts().expect("a controller answers");
    let host = hosts
        .iter()
        .find(|known| known.spec.as_ref().is_some_and(|spec| spec.name == host));
    let host = host.expect("it is registered");
    host.drain.clone().unwrap_or_default()
}

pub fn await_phase(cluster: &Cluster, host: &str, wanted: DrainPhase) {
    drover_chaos_cluster::await_some("the drain's next phase", || {
        let drain = drain_of(cluster, host);
        match drain.phase() {
            phase if phase == wanted => Ok(()),
            DrainPhase::Empty | DrainPhase::Failed | DrainPhase::Aborted => {
                panic!("the drain of {host} has ended, but not as {wanted:?}: {drain:?}")
            }
            _ => Err(format!("{drain:?}")),
        }
    });
}

/// The host of each VM, which runs there and nowhere else.
fn places(cluster: &Cluster) -> Vec<usize> {
    VMS.iter()
        .map(|vm| cluster.await_runs_exactly_once(vm).0)
        .collect()
}

#[test]
fn a_host_is_emptied_while_guests_write_and_has_them_back_whichever_controller_dies_meanwhile() {
    let Some(mut cluster) = cluster() else { return };
    let mut consoles = Vec::new();
    for vm in VMS {
        let spec = probe_spec(vm, "", 32, 1, STEADY);
        cluster.client.create_vm(&spec, true).expect("the VM is created");
        cluster.client.await_running(vm);
        let mut console = Console::new(vm);
        console.await_more(&cluster.client, 1);
        consoles.push(console);
    }
    let home = host_name(0);
    for vm in VMS {
        if cluster.await_runs_exactly_once(vm).0 != 0 {
            let migration = cluster.client.migrate(vm, &home).expect("it is planned");
            assert_done(&cluster.client.await_end(&migration.id));
        }
    }
    let client = &cluster.client;
    client
        .drain_host(&home, OnStuck::Fail)
        .expect("it can be drained");
    let leader = cluster.leader();
    cluster.kill_controller(leader);
    await_phase(&cluster, &home, DrainPhase::Empty);
    cluster.start_controller(leader);
    assert!(places(&cluster).iter().all(|host| *host != 0));
    let client = &cluster.client;
    let refused = client.migrate(VM, &home).expect_err("it is cordoned");
    assert!(refused.message.contains("uncordon"), "{refused}");
    client.restore_host(&home).expect("it is given back");
    await_phase(&cluster, &home, DrainPhase::Unspecified);
    assert_eq!(places(&cluster), [0; VMS.len()]);
    for console in &mut consoles {
        console.await_more(&cluster.client, 2);
    }
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_drain_ends_with_a_reason_when_nothing_can_take_a_vm_and_stops_it_where_that_is_asked_for() {
    let Some(mut cluster) = cluster() else { return };
    boot(&cluster, 1, STEADY);
    let (host, _) = cluster.await_runs_exactly_once(VM);
    let home = host_name(host);
    let client = &cluster.client;
    for other in (0..HOSTS).filter(|other| *other != host) {
        client
            .drain_host(&host_name(other), OnStuck::Fail)
            .expect("it can be drained");
        await_phase(&cluster, &host_name(other), DrainPhase::Empty);
    }
    client
        .drain_host(&home, OnStuck::Fail)
        .expect("it can be drained");
    await_phase(&cluster, &home, DrainPhase::Failed);
    cluster.await_runs_exactly_once(VM);
    let drain_by_stopping = |cluster: &Cluster| {
        let client = &cluster.client;
        client
            .drain_host(&home, OnStuck::Stop)
            .expect("it can be drained");
        client.await_vm(VM, "asked to shut down", |vm| !vm.desired_running);
    };
    let restore = |cluster: &Cluster| {
        await_phase(cluster, &home, DrainPhase::Empty);
        cluster.client.restore_host(&home).expect("it is given back");
    };
    // The probe does not heed its power button, and the drain would wait three minutes for it.
    drain_by_stopping(&cluster);
    assert_eq!(cluster.kill_vmms(host, VM), 1);
    restore(&cluster);
    cluster.client.await_running(VM);
    assert_eq!(cluster.await_runs_exactly_once(VM).0, host);

    drain_by_stopping(&cluster);
    cluster.client.stop_vm(VM).expect("it can be stopped at once");
    restore(&cluster);
    let vm = cluster.client.vm(VM).expect("it exists");
    assert!(!vm.desired_running, "its user has stopped it: {vm:?}");
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_drain_tries_another_target_after_a_failure_instead_of_stopping_the_guest() {
    let Some(cluster) = cluster() else { return };
    let mut console = boot(&cluster, 1, STEADY);
    let (client, home) = (&cluster.client, host_name(0));
    // The controllers still reach host2, which is the first choice.
    cluster.cut_hosts(0, 1);
    client
        .drain_host(&home, OnStuck::Stop)
        .expect("it can be drained");
    await_phase(&cluster, &home, DrainPhase::Empty);
    let migrations = client.migrations().expect("they are listed");
    let targets: Vec<&str> = migrations.iter().rev().map(|migration| &*migration.to).collect();
    assert_eq!(targets, ["host2", "host3"], "{migrations:?}");
    assert_done(&client.await_end(&migrations[0].id));
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn a_drain_throttles_a_guest_that_writes_faster_than_the_link() {
    const LINK_MBIT_S: u32 = 200;
    let Some(cluster) = cluster() else { return };
    let mut console = boot(&cluster, 1, flat_out());
    let (client, source) = (&cluster.client, cluster.await_runs_exactly_once(VM).0);
    let newest = || client.migrations().expect("they are listed").remove(0);
    cluster.shape_host(source, LINK_MBIT_S);
    assert_aborted(
        &client.await_end(&migrate_on(&cluster, source).id),
        &["no_convergence"],
    );

    let home = host_name(source);
    client
        .drain_host(&home, OnStuck::Fail)
        .expect("it can be drained");
    await_phase(&cluster, &home, DrainPhase::Empty);
    let receipt = newest().receipt.expect("a receipt");
    assert!(
        receipt.throttle_percent > 0 && receipt.post_copy.is_none(),
        "{receipt:?}"
    );

    // The way back is optional, so it needs a policy that lets the guest converge.
    cluster.shape_host(cluster.await_runs_exactly_once(VM).0, LINK_MBIT_S);
    scratch::ctl(&cluster, "vm set vm1 --max-downtime 1m");
    client.restore_host(&home).expect("it is given back");
    await_phase(&cluster, &home, DrainPhase::Unspecified);
    assert_eq!(cluster.await_runs_exactly_once(VM).0, source);
    assert_eq!(newest().options.expect("its options").max_throttle_percent, 0);
    assert_sound_at_the_end(&cluster, &mut console);
}
