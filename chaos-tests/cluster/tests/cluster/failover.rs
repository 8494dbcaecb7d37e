//! Hosts that are lost, and agents that claim to be one.

use drover_proto::v1::{RestartPolicy, VmDisk, VmState, VmmState};

use super::storage_cluster::{Layout, StorageCluster, local_pool};
use super::*;

/// Boots the VM, highly available, with a journal on a volume of the shared pool.
pub(super) fn boot_highly_available(cluster: &Cluster) -> Console {
    let client = &cluster.client;
    client
        .create_volume("data", 1 << 20)
        .expect("a volume is created");
    let mut spec = probe_spec(VM, "", 64, 1, "own=16M hot=4M rate=1000 disk=journal");
    spec.disks = vec![VmDisk {
        volume: "data".to_owned(),
        ..VmDisk::default()
    }];
    spec.set_restart(RestartPolicy::OnFailure);
    client.create_vm(&spec, true).expect("the VM is created");
    client.await_running(VM);
    let mut console = Console::new(VM);
    console.await_more(client, 1);
    console
}

/// Waits until the VM runs on another host than `lost`, as the epoch after `epoch`, with every acknowledged write.
pub(super) fn assert_failed_over(cluster: &Cluster, lost: usize, epoch: u64, before: &Console) {
    let vm = cluster.client.await_vm(VM, "started elsewhere", |vm| {
        vm.state() == VmState::Running && vm.placement.as_ref().is_some_and(|now| now.epoch > epoch)
    });
    let placement = vm.placement.clone().unwrap_or_default();
    assert_eq!(placement.epoch, epoch + 1, "{vm:?}");
    assert_ne!(placement.host, host_name(lost));
    let because = format!("its host {} was lost", host_name(lost));
    assert_eq!((vm.started_because, vm.restarts), (because, 0));
    let mut console = Console::new(VM);
    console.await_more(&cluster.client, 1);
    console.journal_found(before.acknowledged());
}

#[test]
fn a_vm_of_a_host_that_dies_runs_elsewhere_with_all_that_was_written() {
    let Some(mut cluster) = cluster() else { return };
    let console = boot_highly_available(&cluster);
    let (lost, epoch) = cluster.await_runs_exactly_once(VM);
    cluster.await_witnesses();
    cluster.kill_host(lost);
    assert_failed_over(&cluster, lost, epoch, &console);
    cluster.await_runs_exactly_once(VM);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_vm_of_a_host_that_is_cut_off_freezes_there_before_it_runs_elsewhere_and_goes_when_the_host_is_back() {
    let Some(cluster) = cluster() else { return };
    let console = boot_highly_available(&cluster);
    let (lost, epoch) = cluster.await_runs_exactly_once(VM);
    cluster.await_witnesses();
    cluster.network.unplug(CONTROLLERS + lost);
    assert_failed_over(&cluster, lost, epoch, &console);
    cluster.await_frozen(lost, VM);
    cluster.network.plug(CONTROLLERS + lost);
    let (runs_on, _) = cluster.await_runs_exactly_once(VM);
    assert_ne!(runs_on, lost, "nothing moves back by itself");
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_second_agent_of_a_hosts_name_is_refused_and_disturbs_nothing() {
    let Some(cluster) = cluster() else { return };
    let mut console = boot(&cluster, 1, STEADY);
    let runs = cluster.await_runs_exactly_once(VM);
    let (second, log) = cluster.start_second_agent(runs.0);
    drover_chaos_cluster::await_some("the second agent to be refused", || {
        let said = std::fs::read_to_string(&log).map_err(|error| error.to_string())?;
        match said.contains("host_name_taken") {
            true => Ok(()),
            false => Err(said),
        }
    });
    console.ping(&cluster.client, "undisturbed");
    assert_eq!(cluster.await_runs_exactly_once(VM), runs);
    drop(second);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn what_runs_without_a_lease_outlives_its_agents_folder_and_starts_elsewhere_only_by_a_persons_word() {
    let Some(mut cluster) = cluster() else { return };
    boot(&cluster, 1, STEADY);
    let (host, epoch) = cluster.await_runs_exactly_once(VM);
    cluster
        .client
        .await_vm(VM, "without a lease", |vm| vm.without_lease);
    cluster.kill_agent(host);
    cluster.lose_agent_folder(host);
    cluster.start_agent(host);
    cluster
        .client
        .await_vm(VM, "unknown", |vm| vm.state() == VmState::Unknown);
    cluster.await_ready();
    let vm = cluster.client.vm(VM).expect("it is known");
    let why = vm.reason.clone().unwrap_or_default().message;
    assert!(
        vm.state() == VmState::Unknown && why.contains("confirm-off"),
        "{vm:?}"
    );
    // The VMM of the lost folder goes on, and a person sees to its end.
    assert_eq!(cluster.kill_vmms(host, VM), 1);
    let client = &cluster.client;
    client
        .confirm_host_off(&host_name(host))
        .expect("nothing runs there any more");
    let vm = client.await_vm(VM, "started anew", |vm| {
        vm.state() == VmState::Running && vm.placement.as_ref().is_some_and(|now| now.epoch > epoch)
    });
    assert_eq!(vm.placement.unwrap_or_default().epoch, epoch + 1);
    cluster.await_runs_exactly_once(VM);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn without_controllers_and_witnesses_only_a_highly_available_vm_freezes() {
    let Some(mut cluster) = cluster() else { return };
    let mut console = boot(&cluster, 1, STEADY);
    let mut spec = probe_spec("ha", "", 32, 1, STEADY);
    spec.set_restart(RestartPolicy::OnFailure);
    cluster.client.create_vm(&spec, true).expect("the VM is created");
    cluster.client.await_running("ha");
    cluster
        .client
        .await_vm(VM, "without a lease", |vm| vm.without_lease);
    cluster.await_witnesses();
    (0..CONTROLLERS).for_each(|index| cluster.kill_controller_and_witness(index));
    drover_chaos_cluster::await_some("the end of the lease", || match state_of(&cluster, "ha") {
        Some(VmmState::Frozen) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(state_of(&cluster, VM), Some(VmmState::Running));
    (0..CONTROLLERS).for_each(|index| cluster.start_controller(index));
    cluster.await_ready();
    for vm in [VM, "ha"] {
        assert_eq!(
            cluster.await_runs_exactly_once(vm).1,
            1,
            "it was never started anew"
        );
    }
    console.ping(&cluster.client, "all the time");
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_vm_whose_host_may_still_run_it_is_stopped_and_moved_on_only_by_a_persons_word() {
    let Some(mut cluster) = cluster() else { return };
    boot(&cluster, 1, STEADY);
    let (host, epoch) = cluster.await_runs_exactly_once(VM);
    cluster
        .client
        .await_vm(VM, "without a lease", |vm| vm.without_lease);
    cluster.network.unplug(CONTROLLERS + host);
    let client = &cluster.client;
    client.await_vm(VM, "unknown", |vm| vm.state() == VmState::Unknown);
    client.stop_vm(VM).expect("it is to stop");
    client.start_vm(VM).expect("and to start again");
    assert_eq!(client.vm(VM).expect("it is known").state(), VmState::Stopping);
    assert_eq!(state_of(&cluster, VM), Some(VmmState::Running), "it is cut off");
    // As one does who pulls the plug.
    cluster.kill_host(host);
    let client = &cluster.client;
    client.confirm_host_off(&host_name(host)).expect("it is off");
    let vm = client.await_running(VM);
    let placement = vm.placement.unwrap_or_default();
    assert!(placement.epoch == epoch + 1 && placement.host != host_name(host));
    cluster.network.plug(CONTROLLERS + host);
    cluster.start_agent(host);
    cluster.await_ready();
    cluster.await_runs_exactly_once(VM);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_running_vm_becomes_highly_available_when_it_is_asked_to_be() {
    let Some(cluster) = cluster() else { return };
    boot(&cluster, 1, STEADY);
    let (host, epoch) = cluster.await_runs_exactly_once(VM);
    cluster
        .client
        .set_restart(VM, RestartPolicy::OnFailure)
        .expect("it can be changed");
    cluster.client.await_vm(VM, "leased", |vm| !vm.without_lease);
    cluster.network.unplug(CONTROLLERS + host);
    let vm = cluster.client.await_vm(VM, "started elsewhere", |vm| {
        vm.state() == VmState::Running && vm.placement.as_ref().is_some_and(|now| now.epoch > epoch)
    });
    assert_ne!(vm.placement.unwrap_or_default().host, host_name(host));
    cluster.await_frozen(host, VM);
    cluster.network.plug(CONTROLLERS + host);
    cluster.await_runs_exactly_once(VM);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_default_vm_with_a_local_disk_never_freezes_and_fails_over_after_a_move() {
    let Some(mut cluster) = StorageCluster::or_skip(Layout::Mixed, 0) else {
        return;
    };
    let runs_after = |cluster: &Cluster, epoch: u64| {
        cluster.client.await_vm(VM, "restarted", |vm| {
            vm.seen_epoch > epoch && vm.state() == VmState::Running
        });
        Console::new(VM).await_more(&cluster.client, 1);
        cluster.await_runs_exactly_once(VM)
    };
    cluster.create_disk("root", &local_pool(0), 4, 1);
    cluster.run("vm create vm1 --image probe --memory 64MiB --cmdline own=4M --disk root --start");
    let (_, epoch) = runs_after(&cluster, 0);
    cluster.client.type_text(VM, "panic\n");
    let (host, epoch) = runs_after(&cluster, epoch);

    cluster.network.unplug(CONTROLLERS + host);
    (cluster.client).await_vm(VM, "unknown", |vm| vm.state() == VmState::Unknown);
    assert_eq!(state_of(&cluster, VM), Some(VmmState::Running));
    cluster.network.plug(CONTROLLERS + host);
    cluster.await_ready();
    assert_eq!(runs_after(&cluster, 0), (host, epoch));

    cluster.run("volume move root --pool default");
    cluster.client.await_vm(VM, "leased", |vm| !vm.without_lease);
    cluster.kill_host(host);
    assert_ne!(runs_after(&cluster, epoch).0, host);
    cluster.at_most_one_runner.assert_clean();
}

/// What the VM's one VMM says that it does.
pub(super) fn state_of(cluster: &Cluster, vm: &str) -> Option<VmmState> {
    cluster.vmms(vm).first().map(|vmm| vmm.info.state())
}
