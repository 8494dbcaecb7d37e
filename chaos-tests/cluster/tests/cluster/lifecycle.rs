//! Create, start, stop, restart, delete, and guests that end by themselves.

use drover_proto::Code;
use drover_proto::v1::{VmDisk, VmState};

use super::*;

#[test]
fn a_vm_is_started_stopped_and_deleted_and_its_epoch_rises_with_each_start() {
    let Some(cluster) = cluster() else { return };
    let client = &cluster.client;
    boot(&cluster, 1, STEADY);
    let (_, first) = cluster.await_runs_exactly_once(VM);
    client.stop_vm(VM).expect("a running VM can be stopped");
    client.await_vm(VM, "stopped", |vm| vm.state() == VmState::Stopped);
    cluster.await_no_vmm(VM);
    let mut console = boot_again(&cluster);
    let (_, second) = cluster.await_runs_exactly_once(VM);
    assert_eq!(second, first + 1);
    console.await_more(client, 1);
    client.delete_vm(VM).expect("a running VM can be deleted");
    cluster.await_no_vmm(VM);
    drover_chaos_cluster::await_some("the VM to be forgotten", || match client.vm(VM) {
        Err(fault) if fault.code == Code::VmNotFound => Ok(()),
        other => Err(format!("{other:?}")),
    });
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_guest_that_triple_faults_is_a_failed_vm_with_its_reason() {
    let Some(cluster) = cluster() else { return };
    let spec = probe_spec(
        VM,
        "",
        64,
        1,
        "own=16M hot=4M rate=1000 fault=triple fault_after=1",
    );
    cluster.client.create_vm(&spec, true).expect("the VM is created");
    let vm = cluster
        .client
        .await_vm(VM, "failed", |vm| vm.state() == VmState::Failed);
    assert_eq!(reason_of(&vm), "guest_triple_fault", "{vm:?}");
    cluster.await_no_vmm(VM);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_guest_that_restarts_itself_goes_on_in_a_new_run_with_its_volume() {
    let Some(cluster) = cluster() else { return };
    let client = &cluster.client;
    client
        .create_volume("data", 1 << 20)
        .expect("a volume is created");
    let mut spec = probe_spec(
        VM,
        "",
        64,
        1,
        "own=16M hot=4M rate=1000 disk=journal fault=reset fault_after=11",
    );
    spec.disks = vec![VmDisk {
        volume: "data".to_owned(),
        ..VmDisk::default()
    }];
    client.create_vm(&spec, true).expect("the VM is created");
    let mut console = Console::new(VM);
    console.await_more(client, 1);
    let acknowledged = console.acknowledged();
    let again = client.await_vm(VM, "started again", |vm| {
        vm.placement.as_ref().is_some_and(|placement| placement.epoch > 1) && vm.state() == VmState::Running
    });
    assert!(again.desired_running && again.restarts == 0, "{again:?}");
    let mut console = Console::new(VM);
    console.await_more(client, 1);
    assert!(acknowledged > 0);
    console.journal_found(acknowledged);
    client.delete_vm(VM).expect("a running VM can be deleted");
    cluster.await_no_vmm(VM);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_guest_that_does_not_heed_its_power_button_is_stopped_when_its_time_is_over() {
    let Some(cluster) = cluster() else { return };
    boot(&cluster, 1, STEADY);
    let asked = cluster
        .client
        .shutdown_vm(VM, 1_000)
        .expect("a running VM can be asked");
    assert!(
        !asked.desired_running && asked.state() == VmState::Running,
        "{asked:?}"
    );
    cluster
        .client
        .await_vm(VM, "stopped", |vm| vm.state() == VmState::Stopped);
    cluster.await_no_vmm(VM);
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn ctl_restarts_a_guest_on_its_host_and_waits_for_the_next_run() {
    let Some(cluster) = cluster() else { return };
    let client = &cluster.client;
    boot(&cluster, 1, STEADY);
    let (host, first) = cluster.await_runs_exactly_once(VM);
    let restart = |options: &str| {
        let mut ctl = cluster.ctl();
        ctl.args(["vm", "restart", VM]).args(options.split(' '));
        ctl.output().expect("ctl starts")
    };
    // The probe ignores its power button.
    let late = restart("--timeout 1s");
    let said = String::from_utf8_lossy(&late.stderr);
    assert!(
        !late.status.success() && said.contains("power button"),
        "{late:?}"
    );
    assert_eq!(reason_of(&client.vm(VM).expect("it exists")), "restarting");
    assert_eq!(cluster.await_runs_exactly_once(VM), (host, first));

    for (options, epoch) in [("--force", first + 1), ("--force-after 1s", first + 2)] {
        let ended = restart(options);
        assert!(ended.status.success(), "{options}: {ended:?}");
        let vm = client.vm(VM).expect("it exists");
        assert_eq!(
            (vm.state(), vm.seen_epoch, vm.restarting),
            (VmState::Running, epoch, false)
        );
        assert_eq!(cluster.await_runs_exactly_once(VM), (host, epoch));
        Console::new(VM).await_more(client, 1);
    }
    cluster.at_most_one_runner.assert_clean();
}
