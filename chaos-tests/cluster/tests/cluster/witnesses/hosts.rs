//! Agents, hosts and witnesses fail while the controllers work.

use drover_chaos_cluster::cluster::{CONTROLLER_WITNESS_PORT, WITNESS_PORT};
use drover_proto::v1::HostState;

use super::*;
use crate::failover::{assert_failed_over, boot_highly_available};

#[test]
fn a_host_whose_agent_is_stopped_keeps_its_guest_until_it_is_fenced() {
    if !can_run_guests() {
        return;
    }
    let Some(cluster) = witnessed_cluster() else {
        return;
    };
    let mut console = boot_highly_available(&cluster);
    let (host, epoch) = cluster.await_runs_exactly_once(VM);
    let (guest, seen) = (Undisturbed::from_now_on(&cluster, VM), last_event(&cluster));

    cluster.pause_agent(host, true);
    await_unreachable(&cluster, host, Code::HeardByWitnesses);
    assert!(ctl(&cluster, "host list").contains("unreachable"));
    assert_run_on(&cluster, &[&guest]);
    cluster.pause_agent(host, false);
    cluster.await_host(host, "heard again", |host| host.unreachable.is_none());
    console.ping(&cluster.client, "undisturbed");
    assert_no_host_was_lost(&cluster, seen);

    cluster.pause_agent(host, true);
    await_unreachable(&cluster, host, Code::HeardByWitnesses);
    guest.assert_runs(&cluster);
    ctl(&cluster, &format!("host fence {} --yes", host_name(host)));
    assert_failed_over(&cluster, host, epoch, &console);
    cluster.await_frozen(host, VM);
    cluster.pause_agent(host, false);
    assert_ne!(cluster.await_runs_exactly_once(VM).0, host);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn witnesses_that_die_or_lose_their_only_link_fail_over_and_are_replaced() {
    const MACHINES: usize = 4;
    let Some(mut cluster) = cluster_choosing(ON_HOSTS, MACHINES, Machines::default()) else {
        return;
    };
    let witnesses = cluster.await_witnesses();
    let dead = (0..MACHINES).find(|&host| host_name(host) == witnesses[0].name);
    let dead = dead.expect("all witnesses are hosts");
    boot_on(&cluster, VM, dead);
    cluster.kill_host(dead);
    let cut_off = await_failover(&cluster, VM, dead, 1);
    let others: Vec<usize> = (0..MACHINES).filter(|&host| host != dead).collect();
    cluster.await_witnesses_of(&others);

    // A VM that loses two hosts in a row is held, so another one shows the second failover.
    boot_on(&cluster, OTHER, cut_off);
    // If this host was one of the first witnesses, only the replacement can complete a majority.
    cluster.network.unplug(cluster.machine_of_host(cut_off));
    let last = await_failover(&cluster, OTHER, cut_off, 1);
    cluster.await_frozen(cut_off, OTHER);
    cluster.network.plug(cluster.machine_of_host(cut_off));
    cluster.boot_host(dead);
    cluster.await_ready();
    assert_eq!(cluster.await_runs_exactly_once(OTHER), (last, 2));
    cluster.await_witnesses();
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn without_most_witnesses_guests_run_on_grants_and_a_failover_waits_for_a_confirmation() {
    let Some(mut cluster) = cluster_choosing(ON_HOSTS, HOSTS, Machines::default()) else {
        return;
    };
    boot_on(&cluster, VM, 0);
    boot_on(&cluster, OTHER, 2);
    let (other, seen) = (Undisturbed::from_now_on(&cluster, OTHER), last_event(&cluster));
    cluster.kill_host(0);
    cluster.kill_host(1);
    await_unreachable(&cluster, 0, Code::WitnessesMissing);
    assert_run_on(&cluster, &[&other]);
    assert_no_host_was_lost(&cluster, seen);
    cluster.assert_nobody_runs(VM);

    cluster.client.confirm_host_off(&host_name(0)).expect("it is off");
    assert_eq!(await_failover(&cluster, VM, 0, 1), 2);
    cluster.await_host(0, "down", |host| {
        host.state() == HostState::Down && host.unreachable.is_none()
    });

    // A host with a new boot id is accepted only once it is down, so its keeper must be a witness before that.
    cluster.boot_host(0);
    cluster.boot_host(1);
    cluster.await_ready();
    cluster.await_witnesses();
    other.assert_runs(&cluster);
    assert_eq!(cluster.await_runs_exactly_once(VM), (2, 2));
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn witnesses_behind_a_firewall_are_activated_only_when_it_opens() {
    open_the_firewall_late("controllers", CONTROLLER_WITNESS_PORT);
}

#[test]
fn hosts_behind_a_firewall_become_witnesses_only_when_it_opens() {
    open_the_firewall_late("hosts", WITNESS_PORT);
}

fn open_the_firewall_late(mode: &str, port: u16) {
    let Some(mut cluster) = controllers_on(HOSTS, SHARED) else {
        return;
    };
    (0..HOSTS).for_each(|host| cluster.network.block_port(cluster.machine_of_host(host), port));
    crate::released::await_newest_level(&cluster.client);
    // A host that registers first on the leader's machine would pass a survey, together with the other two controllers.
    ctl(&cluster, "cluster set --witnesses none");
    cluster.start_agents();
    ctl(&cluster, &format!("cluster set --witnesses {mode}"));
    boot_on(&cluster, VM, 0);
    await_some("the leader to reject a witness", || {
        let log = std::fs::read_to_string(cluster.controller_dir(cluster.leader()).join("log"));
        let log = log.map_err(|error| error.to_string())?;
        log.contains("passing over a witness").then_some(()).ok_or(log)
    });
    for host in cluster.client.hosts().expect("the hosts are listed") {
        assert!(
            host.terms.iter().all(|terms| terms.witnesses.is_empty()),
            "{host:?}"
        );
    }
    let checked = cluster.ctl().args(["host", "check", "host2"]).output();
    assert!(
        format!("{checked:?}").contains(&format!("allow TCP port {port}")),
        "{checked:?}"
    );
    // So a failover does not depend on them.
    cluster.kill_host(0);
    await_failover(&cluster, VM, 0, 1);

    (0..HOSTS).for_each(|host| cluster.heal_host(host));
    cluster.boot_host(0);
    cluster.await_ready();
    cluster.await_witnesses();
    cluster.at_most_one_runner.assert_clean();
}
