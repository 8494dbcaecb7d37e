//! Witnesses stay active under guests that were started by the released version.

use super::*;
use crate::witnesses::{Undisturbed, assert_run_on, boot_pinned, kill_controllers, start_controllers};

/// The host whose agent is upgraded last.
const LAST: usize = HOSTS - 1;

/// Starts a host's agent of this version, and waits until it has replaced the released keeper.
fn start_upgraded(cluster: &mut Cluster, host: usize, vmm: &[u8]) {
    let released = cluster.keepers(host);
    cluster.install_vmm(host, vmm);
    cluster.start_agent(host);
    await_some("a keeper of this version", || {
        match cluster.keepers(host).as_slice() {
            [keeper] if !released.contains(keeper) => Ok(()),
            others => Err(format!("{others:?}")),
        }
    });
    cluster.await_ready();
}

/// The released keeper extends the lease through witnesses of this version.
fn kill_agent_with_keeper(cluster: &mut Cluster) {
    let guest = Undisturbed::from_now_on(cluster, OTHER);
    cluster.kill_agent(LAST);
    cluster.await_host(LAST, "unreachable", |host| host.unreachable.is_some());
    assert_run_on(cluster, &[&guest]);
}

#[test]
fn guests_in_released_vmms_run_on_without_controllers_after_the_upgrade() {
    if !can_run_guests() {
        return;
    }
    let (released, own) = programs();
    let mut cluster = start(&released, HOSTS);
    let mut consoles = [(VM, 0), (OTHER, LAST)].map(|(vm, host)| boot_pinned(&cluster, vm, host, STEADY));
    let vmms = |cluster: &Cluster| find("drover-vmm", cluster.scratch());
    let released_vmms = vmms(&cluster);

    install_controllers(&mut cluster, &own, CONTROLLERS, |_| {});
    await_newest_level(&cluster.client);
    let vmm = fs::read(own.join("drover-vmm")).expect("it was built");
    for host in 0..LAST {
        cluster.kill_agent(host);
        start_upgraded(&mut cluster, host, &vmm);
    }
    cluster.await_witnesses();
    let first = Undisturbed::from_now_on(&cluster, VM);
    kill_agent_with_keeper(&mut cluster);
    start_upgraded(&mut cluster, LAST, &vmm);
    assert_eq!(cluster.await_runs_exactly_once(OTHER), (LAST, 1));
    cluster.await_witnesses();

    let other = Undisturbed::from_now_on(&cluster, OTHER);
    kill_controllers(&mut cluster);
    assert_run_on(&cluster, &[&first, &other]);
    start_controllers(&mut cluster);
    for console in &mut consoles {
        console.ping(&cluster.client, "upgraded");
    }
    assert_eq!(vmms(&cluster), released_vmms);
    cluster.at_most_one_runner.assert_clean();
}
