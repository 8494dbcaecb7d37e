//! A cluster whose release chose hosts as witnesses is upgraded while it is stopped. These tests need no KVM.

use drover_chaos_cluster::cluster::CONTROLLER_WITNESS_PORT;
use drover_chaos_cluster::machine::CLUSTER_NEEDS;
use drover_chaos_cluster::{await_within, wait_timeout};
use drover_proto::v1::{WitnessMode, WitnessRef};
use serde_json::json;

use super::*;
use crate::witnesses::{
    QUIET, SHARED, STAND_IN_VMM, Undisturbed, assert_run_on, await_failover, boot_on, boot_pinned,
    kill_controllers, start_controllers,
};

/// The code of the warning about inherited witnesses.
const WARNING: &str = "witnesses_inherited";
/// The longest time between two surveys of witnesses that the leader has rejected.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);

/// Three upgraded machines, of which the first `controllers` have a controller; a guest; and the release's witnesses.
/// The port of the controllers' witnesses is blocked if `is_blocked`.
fn upgraded_cluster(controllers: usize, is_blocked: bool) -> Option<(Cluster, Undisturbed, Vec<WitnessRef>)> {
    if !require(&CLUSTER_NEEDS) {
        return None;
    }
    let setup = Setup {
        machines: SHARED,
        ..released_setup(&programs().0, HOSTS)
    };
    let mut cluster = Cluster::with_any_vmm(&setup, Path::new(STAND_IN_VMM)).expect("the cluster starts");
    if controllers == 1 {
        cluster.await_controllers();
        kill_controllers(&mut cluster);
        cluster.lose_controller_folder(0);
        cluster.configure_controller(0, |config| config["members"] = json!([config["members"][0]]));
    }
    await_released_level(&cluster.client);
    cluster.start_agents();
    let witnesses = cluster.await_witnesses();
    assert!(
        witnesses.iter().all(|witness| !witness.is_controller),
        "{witnesses:?}"
    );
    if is_blocked {
        (0..controllers).for_each(|machine| cluster.network.block_port(machine, CONTROLLER_WITNESS_PORT));
    }
    upgrade_stopped(&mut cluster, controllers);
    boot_pinned(&cluster, VM, 0, QUIET);
    let guest = Undisturbed::from_now_on(&cluster, VM);
    Some((cluster, guest, witnesses))
}

fn upgrade_stopped(cluster: &mut Cluster, controllers: usize) {
    let own = programs().1;
    (0..controllers).for_each(|index| cluster.kill_controller(index));
    cluster.use_programs(&own);
    for host in 0..HOSTS {
        cluster.kill_agent(host);
        cluster.kill_keeper(host);
        if Capability::Kvm.missing().is_none() {
            cluster.install_vmm(host, &fs::read(own.join("drover-vmm")).expect("it was built"));
        }
    }
    (0..controllers).for_each(|index| cluster.start_controller(index));
    cluster.start_agents();
    await_newest_level(&cluster.client);
    for host in 0..HOSTS {
        await_within(wait_timeout(), "the new keeper's terms", || {
            let status = cluster
                .keeper_status(host)
                .map_err(|error| format!("{error:#}"))?;
            status.terms.ok_or_else(|| "it has none".to_owned())
        });
    }
}

fn await_default_witnesses(cluster: &Cluster) {
    await_within(SURVEY_INTERVAL + wait_timeout(), "the default witnesses", || {
        let status = cluster.availability()?;
        let mode = status.witness_choice.as_ref().map(|choice| choice.mode());
        let warns = status.warnings.iter().any(|warning| warning.code == WARNING);
        (mode == Some(WitnessMode::Controllers) && !warns)
            .then_some(())
            .ok_or_else(|| format!("{status:?}"))
    });
    cluster.await_witnesses();
}

/// Fails unless the cluster keeps these witnesses for several leases, and warns about them.
fn assert_keeps(cluster: &Cluster, guest: &Undisturbed, witnesses: &[WitnessRef]) {
    assert_run_on(cluster, &[guest]);
    for host in cluster.client.hosts().expect("the hosts are listed") {
        assert!(
            matches!(&host.terms[..], [only] if only.witnesses == witnesses),
            "{host:?}"
        );
    }
    let status = cluster.availability().expect("there is a leader");
    assert!(
        status.warnings.iter().any(|warning| warning.code == WARNING),
        "{status:?}"
    );
    assert_eq!(
        status.witness_choice.unwrap_or_default().mode(),
        WitnessMode::Inherited
    );
    let shown = cluster
        .ctl()
        .args(["cluster", "status"])
        .output()
        .expect("ctl is built");
    assert!(format!("{shown:?}").contains("--witnesses hosts"), "{shown:?}");
}

#[test]
fn the_witnesses_move_to_the_controllers_under_a_running_guest_once_their_port_opens() {
    let Some((mut cluster, guest, witnesses)) = upgraded_cluster(CONTROLLERS, true) else {
        return;
    };
    assert_keeps(&cluster, &guest, &witnesses);

    (0..CONTROLLERS).for_each(|machine| cluster.network.heal(machine));
    await_default_witnesses(&cluster);
    kill_controllers(&mut cluster);
    assert_run_on(&cluster, &[&guest]);
    start_controllers(&mut cluster);
    scratch::ctl(&cluster, &format!("vm set {VM} --any-host"));
    cluster.kill_agent(0);
    cluster.await_host(0, "unreachable", |host| host.unreachable.is_some());
    assert_run_on(&cluster, &[&guest]);
    cluster.start_agent(0);
    cluster.await_ready();

    // Most of the former witnesses are lost.
    boot_on(&cluster, OTHER, 1);
    (1..HOSTS).for_each(|host| cluster.kill_host(host));
    assert_eq!(await_failover(&cluster, OTHER, 1, 1), 0);
    assert_run_on(&cluster, &[&guest]);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn the_hosts_stay_witnesses_in_a_cluster_with_one_controller() {
    let Some((mut cluster, guest, witnesses)) = upgraded_cluster(1, false) else {
        return;
    };
    assert_keeps(&cluster, &guest, &witnesses);
    cluster.kill_controller_and_witness(0);
    assert_run_on(&cluster, &[&guest]);
    cluster.at_most_one_runner.assert_clean();
}
