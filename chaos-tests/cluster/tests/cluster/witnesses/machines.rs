//! Clusters of three machines, on which controllers and hosts are lost together.

use serde_json::{Value, json};

use super::*;

/// The machine that survives the others.
const LAST: usize = HOSTS - 1;
/// The number of hosts in a cluster whose last machine has only a controller.
const TWO: usize = 2;

/// Cuts the power of a machine, which has a controller and, if `machine` is below `hosts`, a host.
fn switch_off(cluster: &mut Cluster, machine: usize, hosts: usize) {
    cluster.network.unplug(machine);
    cluster.kill_controller_and_witness(machine);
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
    cluster.await_controllers();
    cluster.await_witnesses();
}

#[test]
fn two_hosts_and_a_small_third_machine_survive_the_loss_of_each() {
    if let Some(cluster) = cluster_on(TWO, SHARED) {
        lose_each_machine(cluster);
    }
}

#[test]
fn a_small_third_machine_completes_the_witnesses_of_two_hosts() {
    let Some(cluster) = cluster_choosing(ON_HOSTS, TWO, SHARED) else {
        return;
    };
    let mut witnesses = cluster.await_witnesses();
    witnesses.retain(|witness| witness.is_controller);
    assert!(
        matches!(&witnesses[..], [only] if only.name == "c3"),
        "{witnesses:?}"
    );
    lose_each_machine(cluster);
}

fn lose_each_machine(mut cluster: Cluster) {
    boot_on(&cluster, VM, 0);
    let (guest, seen) = (Undisturbed::from_now_on(&cluster, VM), last_event(&cluster));

    switch_off(&mut cluster, LAST, TWO);
    assert_run_on(&cluster, &[&guest]);
    switch_on(&mut cluster, LAST, TWO);
    await_whole(&mut cluster);
    assert_no_host_was_lost(&cluster, seen);

    // A VM that loses two hosts in a row is held, so each host has its own.
    boot_on(&cluster, OTHER, 1);
    for (lost, vm) in [(0, VM), (1, OTHER)] {
        switch_off(&mut cluster, lost, TWO);
        let survivor = await_failover(&cluster, vm, lost, 1);
        switch_on(&mut cluster, lost, TWO);
        await_whole(&mut cluster);
        assert_eq!(cluster.await_runs_exactly_once(vm), (survivor, 2));
    }
    cluster.at_most_one_runner.assert_clean();
}

/// The output of a `ctl` on the last machine, or its error.
fn on_last(cluster: &Cluster, words: &str) -> Result<String, String> {
    let ended = cluster.ctl_on_host(LAST, words).output().expect("ctl is built");
    match ended.status.success() {
        true => Ok(String::from_utf8_lossy(&ended.stdout).into_owned()),
        false => Err(String::from_utf8_lossy(&ended.stderr).into_owned()),
    }
}

fn assert_refused(cluster: &Cluster, words: &str, why: &str) {
    let error = on_last(cluster, words).expect_err(words);
    assert!(error.contains(why), "{words}: {error}");
}

fn local_list(cluster: &Cluster) -> Value {
    let listed = on_last(cluster, "local list --json").expect("it needs no controller");
    serde_json::from_str(&listed).expect("ctl prints JSON")
}

#[test]
fn the_last_of_three_machines_freezes_its_guests_until_a_person_keeps_them_running() {
    let Some(mut cluster) = cluster_on(HOSTS, SHARED) else {
        return;
    };
    let mut console = boot_on(&cluster, VM, LAST);
    boot_pinned(
        &cluster,
        OTHER,
        LAST,
        &format!("{QUIET} fault=button fault_after=0"),
    );
    assert!(on_last(&cluster, "host keep-running --yes").is_err());

    (0..LAST).for_each(|machine| switch_off(&mut cluster, machine, HOSTS));
    for vm in [VM, OTHER] {
        cluster.await_frozen(LAST, vm);
    }
    let listed = local_list(&cluster);
    for (at, vm) in [VM, OTHER].into_iter().enumerate() {
        let guest = &listed["vms"][at];
        assert!(guest["name"] == vm && guest["state"] == "frozen", "{listed}");
    }
    let output = on_last(&cluster, &format!("local console {VM} --no-follow")).unwrap();
    assert!(output.contains("probe t="), "{output}");
    assert_refused(&cluster, &format!("local shutdown {OTHER}"), "is frozen");
    assert_refused(&cluster, "host keep-running", "add --yes");
    cluster.assert_nobody_runs(VM);

    on_last(&cluster, "host keep-running --yes").unwrap();
    let guests = [VM, OTHER].map(|vm| Undisturbed::from_now_on(&cluster, vm));
    assert_eq!(local_list(&cluster)["keeper"]["kept_running"], json!([VM, OTHER]));
    assert_run_on(&cluster, &guests.each_ref());
    on_last(&cluster, &format!("local shutdown {OTHER}")).unwrap();
    cluster.assert_nobody_runs(OTHER);

    (0..LAST).for_each(|machine| switch_on(&mut cluster, machine, HOSTS));
    await_whole(&mut cluster);
    assert_eq!(local_list(&cluster)["keeper"]["kept_running"], json!([]));
    cluster
        .client
        .await_vm(OTHER, "stopped", |vm| vm.state() == VmState::Stopped);
    assert_eq!(cluster.await_runs_exactly_once(VM), (LAST, 1));
    guests[0].assert_runs(&cluster);
    console.ping(&cluster.client, "whole");
    assert_sound_at_the_end(&cluster, &mut console);
}
