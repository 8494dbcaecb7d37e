//! Keepers and witnesses: which failures a highly available guest does not notice, and which still end in a failover.
//!
//! The evidence that a guest never froze is its VMM's log. [`Cluster::await_frozen`] reads the same log where a guest must
//! freeze.
//!
//! Only the tests with disks or migrations need KVM. Without it, the others use the stand-in VMM.

mod controllers;
mod failovers;
mod hosts;
mod links;
mod machines;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use drover_chaos_cluster::machine::{CLUSTER_NEEDS, can_run_guests};
use drover_chaos_cluster::{Machines, Setup, VmmSample, await_some};
use drover_proto::Code;
use drover_proto::v1::{Event, RestartPolicy, VmState};

use super::scratch::ctl;
use super::*;

/// A second guest.
const OTHER: &str = "vm2";

/// A guest that does little.
pub(super) const QUIET: &str = "own=4M rate=100";

/// The number of leases for which a failure lasts that must have no effect.
const LEASES: u32 = 3;

/// Each host runs on the machine of a controller.
pub(super) const SHARED: Machines = Machines {
    are_shared: true,
    have_second_links: false,
};

/// The program that replaces the VMM on a machine without KVM.
pub(super) const STAND_IN_VMM: &str = env!("CARGO_BIN_EXE_drover-stand-in-vmm");

/// The option of `ctl cluster set` with which the leader chooses hosts as witnesses.
const ON_HOSTS: &str = "--witnesses hosts";

/// The time between two checks during a long wait.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A cluster whose agents have not started yet.
fn controllers_on(hosts: usize, machines: Machines) -> Option<Cluster> {
    require(&CLUSTER_NEEDS).then(|| {
        let setup = Setup {
            machines,
            ..Setup::of_test(&Settings::default(), hosts, None)
        };
        Cluster::with_any_vmm(&setup, Path::new(STAND_IN_VMM)).expect("the cluster starts")
    })
}

/// A cluster whose default witnesses are active.
fn cluster_on(hosts: usize, machines: Machines) -> Option<Cluster> {
    let mut cluster = controllers_on(hosts, machines)?;
    cluster.start_agents();
    cluster.await_witnesses();
    Some(cluster)
}

/// A cluster that has changed to the witnesses of this option of `ctl cluster set`.
fn cluster_choosing(option: &str, hosts: usize, machines: Machines) -> Option<Cluster> {
    let cluster = cluster_on(hosts, machines)?;
    ctl(&cluster, &format!("cluster set {option}"));
    cluster.await_witnesses();
    Some(cluster)
}

/// Three hosts, and controllers with their witnesses on machines of their own.
fn witnessed_cluster() -> Option<Cluster> {
    cluster_on(HOSTS, Machines::default())
}

/// Boots a highly available guest that is pinned to a host.
pub(super) fn boot_pinned(cluster: &Cluster, vm: &str, host: usize, parameters: &str) -> Console {
    let mut spec = probe_spec(vm, &host_name(host), 32, 1, parameters);
    spec.set_restart(RestartPolicy::OnFailure);
    cluster.client.create_vm(&spec, true).expect("the VM is created");
    cluster.client.await_running(vm);
    let mut console = Console::new(vm);
    console.await_more(&cluster.client, 1);
    console
}

/// Boots a highly available guest on a host, which it may leave.
pub(super) fn boot_on(cluster: &Cluster, vm: &str, host: usize) -> Console {
    let console = boot_pinned(cluster, vm, host, QUIET);
    ctl(cluster, &format!("vm set {vm} --any-host"));
    console
}

/// The time after which a guest would have frozen several times over.
fn several_leases() -> Duration {
    Duration::from_millis(Settings::default().lease_ms) * LEASES
}

/// Repeats `check` until `time` has passed.
fn throughout(time: Duration, mut check: impl FnMut()) {
    let until = Instant::now() + time;
    loop {
        let is_over = Instant::now() >= until;
        check();
        if is_over {
            return;
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
}

fn await_running_vmm(cluster: &Cluster, vm: &str) -> VmmSample {
    await_some(&format!("a VMM to execute {vm}"), || {
        let seen = cluster.vmms(vm);
        let running = seen.iter().find(|vmm| vmm.runs());
        running.cloned().ok_or_else(|| format!("{seen:?}"))
    })
}

/// A guest that must neither freeze nor restart from now on. Its checks need no controller and no agent.
pub(super) struct Undisturbed {
    vm: &'static str,
    vmm: PathBuf,
    freezes: usize,
}

impl Undisturbed {
    pub(super) fn from_now_on(cluster: &Cluster, vm: &'static str) -> Self {
        let vmm = await_running_vmm(cluster, vm);
        assert!(!vmm.info.without_lease, "{vm} cannot freeze: {vmm:?}");
        Self {
            vm,
            vmm: vmm.dir,
            freezes: cluster.freezes(vm),
        }
    }

    fn assert_never_froze(&self, cluster: &Cluster) {
        assert_eq!(cluster.freezes(self.vm), self.freezes, "{} has frozen", self.vm);
    }

    /// Fails unless the guest never froze, and still writes its reports in the same VMM and under a lease.
    fn assert_runs(&self, cluster: &Cluster) {
        self.assert_never_froze(cluster);
        let before = await_running_vmm(cluster, self.vm).info.console_next;
        await_some(&format!("the next output of {}", self.vm), || {
            let now = await_running_vmm(cluster, self.vm);
            assert!(now.dir == self.vmm && !now.info.without_lease, "{now:?}");
            (now.info.console_next > before)
                .then_some(())
                .ok_or_else(|| format!("{now:?}"))
        });
        self.assert_never_froze(cluster);
    }
}

/// Fails unless these guests run through the next [`LEASES`] leases.
pub(super) fn assert_run_on(cluster: &Cluster, guests: &[&Undisturbed]) {
    throughout(several_leases(), || {
        guests.iter().for_each(|guest| guest.assert_never_froze(cluster));
    });
    guests.iter().for_each(|guest| guest.assert_runs(cluster));
}

pub(super) fn kill_controllers(cluster: &mut Cluster) {
    (0..CONTROLLERS).for_each(|index| cluster.kill_controller(index));
}

pub(super) fn start_controllers(cluster: &mut Cluster) {
    (0..CONTROLLERS).for_each(|index| cluster.start_controller(index));
    cluster.await_ready();
}

fn last_event(cluster: &Cluster) -> u64 {
    cluster.client.last_event().expect("the events are listed")
}

/// The events of these kinds after the one numbered `after`.
fn events(cluster: &Cluster, after: u64, kinds: &[&str]) -> Vec<Event> {
    let mut events = cluster.client.events_after(after).expect("the events are listed");
    events.retain(|event| kinds.contains(&event.kind.as_str()));
    events
}

fn assert_no_host_was_lost(cluster: &Cluster, after: u64) {
    assert_eq!(
        events(cluster, after, &["host.down", "vm.failover", "vm.failed"]),
        []
    );
}

fn await_unreachable(cluster: &Cluster, host: usize, code: Code) {
    cluster.await_host(host, code.as_str(), |host| {
        host.unreachable
            .as_ref()
            .is_some_and(|reason| reason.code == code.as_str())
    });
}

/// Waits until the VM of the host `lost` runs elsewhere, in the epoch after `epoch`. Returns the new host.
pub(super) fn await_failover(cluster: &Cluster, vm: &str, lost: usize, epoch: u64) -> usize {
    cluster.client.await_vm(vm, "started elsewhere", |vm| {
        vm.state() == VmState::Running && vm.placement.as_ref().is_some_and(|now| now.epoch > epoch)
    });
    let (host, now) = cluster.await_vm_runs_as(vm);
    assert!(
        host != lost && now == epoch + 1,
        "{vm} runs on {} in epoch {now}",
        host_name(host)
    );
    Console::new(vm).await_more(&cluster.client, 1);
    host
}
