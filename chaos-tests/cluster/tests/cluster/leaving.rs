//! All machines are shut down. Each runs `drover-agent --leave`, and loses its host and its controller when that has ended.

use drover_chaos_cluster::await_some;
use drover_chaos_cluster::vmms::folders;
use drover_proto::v1::{RestartPolicy, VmmState};

use super::*;

const LAST: usize = HOSTS - 1;
const VMS: [(&str, RestartPolicy); 2] = [
    ("leased", RestartPolicy::OnFailure),
    ("plain", RestartPolicy::Never),
];

/// A cluster with both VMs on the last host. Their guests obey the power button.
fn cluster_with_guests() -> Option<Cluster> {
    let cluster = cluster()?;
    for (name, restart) in VMS {
        let mut spec = probe_spec(
            name,
            &host_name(LAST),
            32,
            1,
            "own=4M rate=100 fault=button fault_after=0",
        );
        spec.set_restart(restart);
        cluster.client.create_vm(&spec, true).expect("the VM is created");
        cluster.client.await_running(name);
    }
    Some(cluster)
}

/// Shuts these machines down at once.
fn shut_down(cluster: &mut Cluster, machines: &[usize], seconds: u32, target: &str) {
    let start = |&index: &usize| (index, cluster.start_leave(index, seconds, target));
    let mut leaving: Vec<_> = machines.iter().map(start).collect();
    await_some("the machines to shut down", || {
        leaving.retain_mut(|(index, leave)| {
            let Some(how) = leave.ended() else { return true };
            assert_eq!(how, "exit status: 0", "{}", host_name(*index));
            cluster.kill_controller_and_witness(*index);
            cluster.kill_host(*index);
            false
        });
        leaving
            .first()
            .map_or(Ok(()), |(index, _)| Err(host_name(*index)))
    });
}

fn has_shut_down(cluster: &Cluster, vm: &str) -> bool {
    // A drain may have moved it first.
    (0..HOSTS)
        .flat_map(|host| folders(&cluster.data_dir(host), Some(vm)))
        .any(|folder| {
            let log = std::fs::read_to_string(folder.join("vmm.log")).unwrap_or_default();
            log.contains("the power button is pressed") && log.contains(VmmState::Exited.as_str_name())
        })
}

fn assert_guests_shut_down_and_return(cluster: &mut Cluster) {
    for (name, _) in VMS {
        assert!(has_shut_down(cluster, name), "{name}");
    }
    for index in 0..HOSTS {
        cluster.start_controller(index);
        cluster.boot_host(index);
    }
    for (name, _) in VMS {
        cluster.await_runs_exactly_once(name);
    }
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn machines_that_shut_down_at_once_stop_all_guests_which_return_at_the_next_boot() {
    let Some(mut cluster) = cluster_with_guests() else {
        return;
    };
    // The test's hosts and controllers have different addresses, so only the drain in progress holds the others back.
    let first = cluster.start_leave(LAST, 600, "poweroff.target");
    await_some("the drain to begin", || {
        let mut hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
        hosts.remove(LAST).drain.ok_or_else(String::new)
    });
    shut_down(&mut cluster, &[0, 1, LAST], 600, "poweroff.target");
    drop(first);
    assert_guests_shut_down_and_return(&mut cluster);
}

/// Shuts the first machine down, and waits until the cluster has noticed it.
fn lose_first_machine(cluster: &mut Cluster) {
    shut_down(cluster, &[0], 60, "poweroff.target");
    await_some("its controller to be unreachable", || {
        let members = cluster
            .client
            .cluster()
            .map_err(|fault| fault.to_string())?
            .members;
        (members[0].role == "unreachable")
            .then_some(())
            .ok_or_else(|| format!("{members:?}"))
    });
}

#[test]
fn machines_that_shut_down_in_turn_stop_all_guests_which_return_at_the_next_boot() {
    let Some(mut cluster) = cluster_with_guests() else {
        return;
    };
    lose_first_machine(&mut cluster);
    shut_down(&mut cluster, &[1], 60, "poweroff.target");
    assert!(!has_shut_down(&cluster, "plain"), "it needs no quorum");
    shut_down(&mut cluster, &[LAST], 600, "poweroff.target");
    assert_guests_shut_down_and_return(&mut cluster);
}

#[test]
fn a_reboot_that_ends_the_quorum_stops_no_guest_and_a_frozen_one_never_runs_for_its_shutdown() {
    let Some(mut cluster) = cluster_with_guests() else {
        return;
    };
    lose_first_machine(&mut cluster);
    shut_down(&mut cluster, &[1], 10, "reboot.target");
    cluster.await_frozen(LAST, "leased");
    let mut last = cluster.start_leave(LAST, 600, "poweroff.target");
    assert_eq!(
        await_some("the last machine", || last.ended().ok_or_else(String::new)),
        "exit status: 1"
    );
    assert!(cluster.agent_said(LAST, "leased cannot shut down without a lease"));
    assert!(has_shut_down(&cluster, "plain"));
    cluster.start_controller(1);
    assert_eq!(cluster.await_runs_exactly_once("leased"), (LAST, 1));
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn machines_that_leave_during_a_cluster_shutdown_wait_for_it_and_start_no_drain() {
    let Some(mut cluster) = cluster_with_guests() else {
        return;
    };
    let request = drover_proto::v1::ShutdownClusterRequest::default();
    let begun = cluster.client.call(&request, |mut client, request| async move {
        client.shutdown_cluster(request).await
    });
    begun.expect("the shutdown begins");
    shut_down(&mut cluster, &[0, 1, LAST], 600, "poweroff.target");
    assert_guests_shut_down_and_return(&mut cluster);
    let events = cluster.client.events_after(0).expect("the events are listed");
    assert!(
        events.iter().all(|event| event.kind != "host.draining"),
        "{events:?}"
    );
}
