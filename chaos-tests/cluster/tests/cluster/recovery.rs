//! All controllers and what they knew are lost: a new cluster goes on from a backup, and no guest notices.

use drover_proto::v1::{RestartPolicy, VmSpec};

use super::*;

/// Highly available; the other is left alone.
const LEASED: &str = "vm2";
/// Created after the backup was made.
const LATER: &str = "vm3";

fn boot_as(cluster: &Cluster, vm: &str, restart: RestartPolicy) -> Console {
    let spec = VmSpec {
        restart: restart.into(),
        ..probe_spec(vm, "", 64, 1, STEADY)
    };
    cluster.client.create_vm(&spec, true).expect("the VM is created");
    cluster.client.await_running(vm);
    let mut console = Console::new(vm);
    console.await_more(&cluster.client, 1);
    console
}

#[test]
fn after_the_loss_of_all_controllers_guests_run_on_under_a_new_cluster_with_the_old_ones_backup() {
    let Some(mut cluster) = cluster() else { return };
    let mut consoles = vec![
        boot_as(&cluster, VM, RestartPolicy::Never),
        boot_as(&cluster, LEASED, RestartPolicy::OnFailure),
    ];
    let backup = cluster.client.backup().expect("it is made");
    // What happens afterwards only the hosts know.
    let (host, _) = cluster.await_runs_exactly_once(VM);
    assert_done(&cluster.client.await_end(&migrate_on(&cluster, host).id));
    consoles.push(boot_as(&cluster, LATER, RestartPolicy::Never));
    let vms = [VM, LEASED, LATER];
    let places = vms.map(|vm| cluster.await_runs_exactly_once(vm));
    cluster.await_witnesses();

    for controller in 0..CONTROLLERS {
        cluster.kill_controller(controller);
        cluster.lose_controller_folder(controller);
    }
    for controller in 0..CONTROLLERS {
        cluster.start_controller(controller);
    }
    cluster.leader();
    // The new cluster knows of no VM, and is not to end any.
    for (host, _) in &places {
        let refused = "VMs of another cluster with this id";
        drover_chaos_cluster::await_some("the host to be refused", || {
            match cluster.agent_said(*host, refused) {
                true => Ok(()),
                false => Err(host_name(*host)),
            }
        });
    }
    drover_chaos_cluster::await_some("the new cluster to take the backup", || {
        let restored = cluster.client.restore_cluster(&backup);
        restored.map_err(|fault| fault.to_string())
    });
    // A recovery waits for hosts that the backup does not know.
    let timeout = drover_chaos_cluster::wait_timeout() * 2;
    drover_chaos_cluster::await_within(timeout, "the end of the recovery", || {
        let shown = cluster.client.cluster().map_err(|fault| fault.to_string())?;
        shown
            .recovery
            .map_or(Ok(()), |recovery| Err(format!("{recovery:?}")))
    });
    cluster.await_ready();
    // Nobody confirms the restore, so a guest that was frozen when its host reported would stay frozen.
    assert!(
        cluster
            .client
            .cluster()
            .expect("the cluster")
            .awaited_confirmation
            .is_some()
    );
    for vm in vms {
        assert!(
            !cluster.client.vm(vm).expect("it exists").awaits_confirmation,
            "{vm}"
        );
    }
    assert_eq!(vms.map(|vm| cluster.await_runs_exactly_once(vm)), places);
    for console in &mut consoles {
        console.await_more(&cluster.client, 2);
    }
    // It is a cluster as any other again.
    let (host, _) = cluster.await_runs_exactly_once(VM);
    assert_done(&cluster.client.await_end(&migrate_on(&cluster, host).id));
    cluster.at_most_one_runner.assert_clean();
}
