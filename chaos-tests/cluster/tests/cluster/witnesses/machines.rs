//! Clusters of three machines, on which controllers and hosts are lost together.

use super::*;

/// Cuts the power of a machine, which has a controller and, if `machine` is below `hosts`, a host.
fn switch_off(cluster: &mut Cluster, machine: usize, hosts: usize) {
    cluster.network.unplug(machine);
    cluster.kill_controller(machine);
    if machine < hosts {
        cluster.kill_host(machine);
    }
}

fn switch_on(cluster: &mut Cluster, machine: usize, hosts: usize) {
    cluster.network.plug(machine);
    cluster.start_controller(machine);
    if machine < hosts {
        cluster.boot_host(machine);
    }
}

/// Waits until the cluster can lose another machine.
fn await_whole(cluster: &mut Cluster) {
    cluster.await_ready();
    await_some("all controllers to follow", || {
        let members = cluster
            .client
            .cluster()
            .map_err(|fault| fault.to_string())?
            .members;
        let all_vote = members
            .iter()
            .all(|member| ["leader", "follower"].contains(&member.role.as_str()));
        all_vote.then_some(()).ok_or_else(|| format!("{members:?}"))
    });
    cluster.await_witnesses();
}

#[test]
fn two_hosts_and_a_small_third_machine_survive_the_loss_of_each() {
    const TWO: usize = 2;
    const SMALL: usize = 2;
    let Some(mut cluster) = cluster_on(TWO, SHARED) else {
        return;
    };
    let mut witnesses = cluster.await_witnesses();
    witnesses.retain(|witness| witness.is_controller);
    assert!(
        matches!(&witnesses[..], [only] if only.name == "c3"),
        "{witnesses:?}"
    );
    boot_on(&cluster, VM, 0);
    let (guest, seen) = (Undisturbed::from_now_on(&cluster, VM), last_event(&cluster));

    switch_off(&mut cluster, SMALL, TWO);
    assert_run_on(&cluster, &[&guest]);
    switch_on(&mut cluster, SMALL, TWO);
    await_whole(&mut cluster);
    assert_no_host_was_lost(&cluster, seen);

    for (lost, epoch) in [(0, 1), (1, 2)] {
        switch_off(&mut cluster, lost, TWO);
        let survivor = await_failover(&cluster, VM, lost, epoch);
        switch_on(&mut cluster, lost, TWO);
        await_whole(&mut cluster);
        assert_eq!(cluster.await_runs_exactly_once(VM), (survivor, epoch + 1));
    }
    cluster.at_most_one_runner.assert_clean();
}
