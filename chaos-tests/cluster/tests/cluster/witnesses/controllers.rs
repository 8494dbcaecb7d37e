//! The controllers fail, and the witnesses extend the leases.

use drover_proto::v1::VmmState;

use super::*;

#[test]
fn a_guest_runs_on_without_controllers() {
    let Some(mut cluster) = witnessed_cluster() else {
        return;
    };
    let mut console = boot_on(&cluster, VM, 0);
    let (guest, seen) = (Undisturbed::from_now_on(&cluster, VM), last_event(&cluster));
    kill_controllers(&mut cluster);
    assert_run_on(&cluster, &[&guest]);
    start_controllers(&mut cluster);
    console.ping(&cluster.client, "undisturbed");
    guest.assert_runs(&cluster);
    assert_no_host_was_lost(&cluster, seen);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn a_guest_runs_on_while_the_controllers_stall_or_keep_crashing() {
    let Some(mut cluster) = witnessed_cluster() else {
        return;
    };
    let mut console = boot_on(&cluster, VM, 0);
    let guest = Undisturbed::from_now_on(&cluster, VM);

    (0..CONTROLLERS).for_each(|index| cluster.pause_controller(index, true));
    assert_run_on(&cluster, &[&guest]);
    // The leader wakes up with heartbeats that are several leases old.
    (0..CONTROLLERS).for_each(|index| cluster.pause_controller(index, false));
    console.ping(&cluster.client, "stalled");

    throughout(several_leases(), || {
        kill_controllers(&mut cluster);
        (0..CONTROLLERS).for_each(|index| cluster.start_controller(index));
        std::thread::sleep(Duration::from_millis(400));
        guest.assert_never_froze(&cluster);
    });
    cluster.await_ready();
    console.ping(&cluster.client, "crashed");
    guest.assert_runs(&cluster);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn two_witness_processes_keep_a_guest_running_and_a_hung_one_is_replaced() {
    let Some(mut cluster) = witnessed_cluster() else {
        return;
    };
    let mut console = boot_on(&cluster, VM, 0);
    let guest = Undisturbed::from_now_on(&cluster, VM);
    let [hung, others @ ..] = [0, 1, 2].map(|index| cluster.witness_processes(index));
    kill_controllers(&mut cluster);
    cluster.pause_witness(0, true);
    assert_run_on(&cluster, &[&guest]);

    start_controllers(&mut cluster);
    await_some("another witness process", || {
        match cluster.witness_processes(0).as_slice() {
            [only] if !hung.contains(only) => Ok(()),
            found => Err(format!("{found:?}")),
        }
    });
    assert_eq!([1, 2].map(|index| cluster.witness_processes(index)), others);
    guest.assert_runs(&cluster);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn without_controllers_a_killed_keeper_returns_with_its_terms_and_a_hung_witness_does_no_harm() {
    let Some(mut cluster) = cluster_choosing(ON_HOSTS, HOSTS, Machines::default()) else {
        return;
    };
    let mut console = boot_on(&cluster, VM, 0);
    let guest = Undisturbed::from_now_on(&cluster, VM);
    let killed = cluster.keepers(0);
    assert_eq!(killed.len(), 1);
    kill_controllers(&mut cluster);
    // Its agent would replace a keeper that hangs.
    cluster.pause_agent(1, true);
    cluster.pause_keeper(1, true);
    cluster.kill_keeper(0);
    assert_run_on(&cluster, &[&guest]);
    let keepers = cluster.keepers(0);
    assert!(keepers.len() == 1 && keepers != killed, "{keepers:?}");

    // A new agent cannot register, and must leave the keeper and its terms alone.
    cluster.kill_agent(0);
    cluster.start_agent(0);
    assert_run_on(&cluster, &[&guest]);
    assert_eq!(cluster.keepers(0), keepers);

    cluster.pause_host(1, false);
    start_controllers(&mut cluster);
    assert_sound_at_the_end(&cluster, &mut console);
    guest.assert_runs(&cluster);
}

#[test]
fn without_controllers_only_the_guest_of_a_cut_off_host_freezes_and_only_a_leader_resumes_it() {
    let Some(mut cluster) = witnessed_cluster() else {
        return;
    };
    let mut console = boot_on(&cluster, VM, 0);
    boot_on(&cluster, OTHER, 1);
    let (other, seen) = (Undisturbed::from_now_on(&cluster, OTHER), last_event(&cluster));
    kill_controllers(&mut cluster);
    cluster.network.unplug(cluster.machine_of_host(0));
    cluster.await_frozen(0, VM);

    cluster.network.plug(cluster.machine_of_host(0));
    throughout(several_leases(), || cluster.assert_nobody_runs(VM));
    other.assert_runs(&cluster);

    start_controllers(&mut cluster);
    assert_eq!(cluster.await_runs_exactly_once(VM), (0, 1));
    console.ping(&cluster.client, "resumed");
    other.assert_runs(&cluster);
    assert_no_host_was_lost(&cluster, seen);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn controllers_lost_during_a_switchover_leave_only_that_guest_paused() {
    const POINT: &str = "agent.before_commit";
    if !can_run_guests() {
        return;
    }
    let Some(mut cluster) = witnessed_cluster() else {
        return;
    };
    let mut console = boot_on(&cluster, VM, 0);
    // The keepers of both hosts have a reason to call the witnesses.
    let bystanders = [(OTHER, 0), ("vm3", 1)].map(|(vm, host)| {
        boot_on(&cluster, vm, host);
        Undisturbed::from_now_on(&cluster, vm)
    });
    cluster.hold(POINT);
    let planned = migrate_on(&cluster, 0);
    cluster.await_reached(POINT);
    kill_controllers(&mut cluster);
    cluster.release(POINT);

    throughout(several_leases(), || cluster.assert_nobody_runs(VM));
    let seen = cluster.vmms(VM);
    assert!(
        seen.iter().any(|vmm| vmm.info.state() == VmmState::HandedOver),
        "{seen:?}"
    );
    bystanders.iter().for_each(|guest| guest.assert_runs(&cluster));

    start_controllers(&mut cluster);
    let ended = cluster.client.await_end(&planned.id);
    let runs = if ended.phase() == MigrationPhase::Done {
        (1, 2)
    } else {
        (0, 1)
    };
    assert_eq!(cluster.await_runs_exactly_once(VM), runs, "{ended:?}");
    console.ping(&cluster.client, "decided");
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn a_guest_that_has_migrated_and_was_drained_from_a_witness_runs_on_without_controllers() {
    if !can_run_guests() {
        return;
    }
    let Some(mut cluster) = cluster_choosing(ON_HOSTS, HOSTS, Machines::default()) else {
        return;
    };
    let mut console = boot_on(&cluster, VM, 0);
    assert_done(&cluster.client.await_end(&migrate_on(&cluster, 0).id));
    assert_eq!(cluster.await_runs_exactly_once(VM), (1, 2));
    ctl(&cluster, &format!("host drain {}", host_name(1)));
    let (host, epoch) = cluster.await_runs_exactly_once(VM);
    assert!(host != 1 && epoch == 3, "{host} in epoch {epoch}");

    let guest = Undisturbed::from_now_on(&cluster, VM);
    kill_controllers(&mut cluster);
    assert_run_on(&cluster, &[&guest]);
    start_controllers(&mut cluster);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn with_a_lease_of_2_s_the_loss_of_the_leader_freezes_nobody() {
    let Some(mut cluster) = witnessed_cluster() else {
        return;
    };
    let mut console = boot_on(&cluster, VM, 0);
    let lease_ms = 2_000 * u64::from(slowdown());
    ctl(&cluster, &format!("cluster set --lease {lease_ms}ms"));
    for host in 0..HOSTS {
        cluster.await_host(
            host,
            "on the short lease",
            |host| matches!(&host.terms[..], [only] if only.lease_ms == lease_ms),
        );
    }
    let (guest, seen) = (Undisturbed::from_now_on(&cluster, VM), last_event(&cluster));
    // After the second leader there is no majority, and only the witnesses are left.
    for _ in 0..2 {
        let leader = cluster.leader();
        cluster.kill_controller(leader);
        throughout(Duration::from_millis(lease_ms) * LEASES, || {
            guest.assert_never_froze(&cluster)
        });
    }
    kill_controllers(&mut cluster);
    start_controllers(&mut cluster);
    guest.assert_runs(&cluster);
    assert_no_host_was_lost(&cluster, seen);
    assert_sound_at_the_end(&cluster, &mut console);
}
