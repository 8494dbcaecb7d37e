//! Witnesses prevent no failover while the machines of most controllers work.

use std::ops::Range;

use drover_chaos_cluster::cluster::{CONTROLLER_WITNESS_PORT, WITNESS_PORT};
use drover_chaos_cluster::process::find;
use drover_chaos_cluster::{await_within, wait_timeout};
use nix::sys::signal::{Signal, kill};

use super::*;

const SEVEN: usize = 7;
/// The hosts that are lost together. They would be most of the witnesses if the leader chose hosts.
const RACK: Range<usize> = 0..3;
/// How long the leader keeps witnesses of which no majority answers.
const USELESS_TIME: Duration = Duration::from_secs(70);

/// Ends all processes of these hosts. The links go first, so that no peer sees a connection close.
fn switch_off(cluster: &mut Cluster, hosts: Range<usize>) {
    for host in hosts.clone() {
        cluster.network.unplug(cluster.machine_of_host(host));
    }
    hosts.for_each(|host| cluster.kill_host(host));
}

/// All machines lose their power. Two controllers and the hosts outside [`RACK`] return.
fn cut_power(cluster: &mut Cluster, hosts: usize) {
    (0..CONTROLLERS).for_each(|index| cluster.kill_controller_and_witness(index));
    cluster.unplug_controller(0);
    switch_off(cluster, RACK);
    (RACK.end..hosts).for_each(|host| cluster.kill_host(host));
    (1..CONTROLLERS).for_each(|index| cluster.start_controller(index));
    (RACK.end..hosts).for_each(|host| cluster.boot_host(host));
}

fn close_witness_ports(cluster: &Cluster) {
    for machine in 0..CONTROLLERS {
        for port in [WITNESS_PORT, CONTROLLER_WITNESS_PORT] {
            cluster.network.block_port(machine, port);
        }
    }
}

/// Waits until the terms of these hosts name `count` witnesses. The leader delays such a change on purpose, and a
/// new leader begins that delay again.
fn await_witness_count(cluster: &Cluster, hosts: Range<usize>, count: usize) {
    await_within(
        USELESS_TIME * 2 + wait_timeout(),
        &format!("{count} witnesses"),
        || {
            std::thread::sleep(CHECK_INTERVAL);
            let known = cluster.client.hosts().map_err(|fault| fault.to_string())?;
            for host in &known[hosts.clone()] {
                if host
                    .terms
                    .iter()
                    .map(|terms| terms.witnesses.len())
                    .sum::<usize>()
                    != count
                {
                    return Err(format!("{:?}", host.terms));
                }
            }
            Ok(())
        },
    );
}

#[test]
fn the_vms_of_the_first_three_of_seven_hosts_fail_over() {
    let Some(mut cluster) = cluster_on(SEVEN, Machines::default()) else {
        return;
    };
    let vms = [VM, OTHER, "vm3"];
    for host in RACK {
        boot_on(&cluster, vms[host], host);
    }
    boot_on(&cluster, "bystander", RACK.end);
    let bystander = Undisturbed::from_now_on(&cluster, "bystander");
    switch_off(&mut cluster, RACK);
    for host in RACK {
        await_failover(&cluster, vms[host], host, 1);
    }
    bystander.assert_runs(&cluster);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn all_vms_start_when_four_of_seven_hosts_return_after_a_power_cut() {
    let Some(mut cluster) = cluster_on(SEVEN, Machines::default()) else {
        return;
    };
    boot_on(&cluster, VM, 0);
    boot_on(&cluster, OTHER, RACK.end);
    cut_power(&mut cluster, SEVEN);
    for vm in [VM, OTHER] {
        assert_eq!(cluster.await_runs_exactly_once(vm).1, 2, "{vm}");
    }
    for host in RACK.end..SEVEN {
        cluster.await_host(host, "up", Host::is_reachable);
    }
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn without_an_agent_only_the_vms_whose_vmms_exit_or_hang_fail_over() {
    let Some(mut cluster) = witnessed_cluster() else {
        return;
    };
    let mut console = boot_on(&cluster, VM, 0);
    for vm in ["killed", "hung"] {
        boot_on(&cluster, vm, 0);
    }
    let plain = probe_spec("plain", &host_name(0), 32, 1, QUIET);
    cluster.client.create_vm(&plain, true).expect("the VM is created");
    cluster.client.await_running("plain");
    let (guest, seen) = (Undisturbed::from_now_on(&cluster, VM), last_event(&cluster));
    cluster.kill_agent(0);
    await_unreachable(&cluster, 0, Code::HeardByWitnesses);

    for vm in ["killed", "plain"] {
        assert_eq!(cluster.kill_vmms(0, vm), 1);
    }
    await_failover(&cluster, "killed", 0, 1);
    let failed = cluster
        .client
        .await_vm("plain", "failed", |vm| vm.state() == VmState::Failed);
    assert_eq!(reason_of(&failed), "vmm_died");

    let hung = find("drover-vmm", &cluster.vm_dir(0, "hung"))[0];
    kill(hung, Signal::SIGSTOP).expect("the VMM exists");
    await_failover(&cluster, "hung", 0, 1);
    kill(hung, Signal::SIGCONT).expect("the VMM exists");
    cluster.await_frozen(0, "hung");
    assert_run_on(&cluster, &[&guest]);
    assert_eq!(events(&cluster, seen, &["host.down"]), []);

    cluster.start_agent(0);
    cluster.await_ready();
    for vm in ["killed", "hung"] {
        assert_eq!(cluster.await_runs_exactly_once(vm).1, 2, "{vm}");
    }
    guest.assert_runs(&cluster);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn a_closed_port_of_the_default_witnesses_delays_no_failover() {
    let Some(mut cluster) = cluster_on(HOSTS, SHARED) else {
        return;
    };
    boot_on(&cluster, VM, 0);
    close_witness_ports(&cluster);
    cluster.kill_host(0);
    await_failover(&cluster, VM, 0, 1);

    let guest = Undisturbed::from_now_on(&cluster, VM);
    await_witness_count(&cluster, 1..HOSTS, 0);
    (0..HOSTS).for_each(|host| cluster.heal_host(host));
    await_witness_count(&cluster, 1..HOSTS, CONTROLLERS);
    cluster.await_witnesses_of(&[1, 2]);
    kill_controllers(&mut cluster);
    assert_run_on(&cluster, &[&guest]);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn hosts_behind_a_closed_port_are_dropped_as_witnesses() {
    let Some(mut cluster) = cluster_choosing(ON_HOSTS, HOSTS, SHARED) else {
        return;
    };
    boot_on(&cluster, VM, 0);
    let guest = Undisturbed::from_now_on(&cluster, VM);
    close_witness_ports(&cluster);
    await_witness_count(&cluster, 0..HOSTS, 0);
    guest.assert_runs(&cluster);

    cluster.kill_host(0);
    await_failover(&cluster, VM, 0, 1);
    cluster.boot_host(0);
    cluster.await_ready();
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_host_without_an_agent_is_fenced_after_the_configured_time() {
    let Some(mut cluster) = witnessed_cluster() else {
        return;
    };
    boot_on(&cluster, VM, 0);
    let guest = Undisturbed::from_now_on(&cluster, VM);
    let fence_after_s = 2 * several_leases().as_secs();
    ctl(&cluster, &format!("cluster set --fence-after {fence_after_s}s"));
    cluster.kill_agent(0);
    await_unreachable(&cluster, 0, Code::HeardByWitnesses);
    assert_run_on(&cluster, &[&guest]);

    let host = await_failover(&cluster, VM, 0, 1);
    cluster.await_frozen(0, VM);
    cluster.start_agent(0);
    cluster.await_ready();
    assert_eq!(cluster.await_runs_exactly_once(VM), (host, 2));
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn without_the_named_witnesses_one_command_releases_all_rebooted_hosts() {
    const SIX: usize = 6;
    const IDLE: usize = SIX - 1;
    let named = "--witness-hosts host1,host2,host3";
    let Some(mut cluster) = cluster_choosing(named, SIX, Machines::default()) else {
        return;
    };
    let vms = [("missing", 0), (VM, 3), (OTHER, 4)];
    for (vm, host) in vms {
        boot_on(&cluster, vm, host);
    }
    let boot_id = |host: &Host| host.spec.as_ref().map(|spec| spec.boot_id.clone());
    let first_boot = boot_id(&cluster.await_host(IDLE, "up", Host::is_reachable));
    cut_power(&mut cluster, SIX);

    cluster.await_host(IDLE, "back", |host| {
        host.is_reachable() && boot_id(host) != first_boot
    });
    await_some("the status to list the hosts whose VMs wait", || {
        let undecided = cluster.availability()?.undecided_hosts;
        let with_vms = undecided.iter().filter(|host| host.vms > 0);
        let listed = with_vms.map(|host| (host.name.as_str(), host.rebooted));
        let expected = [("host1", false), ("host4", true), ("host5", true)];
        listed
            .eq(expected)
            .then_some(())
            .ok_or_else(|| format!("{undecided:?}"))
    });
    throughout(several_leases(), || {
        vms.iter().for_each(|(vm, _)| cluster.assert_nobody_runs(vm))
    });

    ctl(&cluster, "host confirm-off --rebooted --yes");
    for (vm, host) in &vms[1..] {
        assert_eq!(cluster.await_runs_exactly_once(vm).1, 2, "{vm}");
        cluster.await_host(*host, "up", Host::is_reachable);
    }
    await_unreachable(&cluster, 0, Code::WitnessesMissing);
    cluster.assert_nobody_runs("missing");
    ctl(&cluster, "host confirm-off host1 host2 host3 --yes");
    await_failover(&cluster, "missing", 0, 1);
    cluster.at_most_one_runner.assert_clean();
}
