//! Programs of this version meet a cluster from before the previous release, as after an installation without packages.

use super::*;
use crate::witnesses::{Undisturbed, assert_run_on, boot_on, kill_controllers};

fn await_in_log(cluster: &Cluster, host: usize, words: &str) {
    let path = cluster.data_dir(host).with_file_name("log");
    await_some(&format!("{words:?} in {}", path.display()), || {
        let log = fs::read_to_string(&path).map_err(|error| error.to_string())?;
        log.contains(words).then_some(()).ok_or(log)
    });
}

/// The migration to `host` fails before the guest pauses, and names the remedy.
fn assert_migration_is_refused(cluster: &Cluster, vm: &str, host: usize, remedy: &str) {
    let planned = cluster
        .client
        .migrate(vm, &host_name(host))
        .expect("it is planned");
    let ended = cluster.client.await_end(&planned.id);
    let reason = ended.reason.clone().unwrap_or_default();
    assert_eq!(reason.code, Code::ProtocolVersion.as_str(), "{ended:?}");
    assert!(reason.message.contains(remedy), "{reason:?}");
}

#[test]
fn an_agent_and_a_vmm_name_their_peers_as_too_old_and_no_guest_is_harmed() {
    if !can_run_guests() {
        return;
    }
    let (released, own) = programs();
    let mut cluster = start(&released, HOSTS);
    cluster.await_witnesses();
    boot_on(&cluster, VM, 0);
    let old = Undisturbed::from_now_on(&cluster, VM);

    cluster.use_programs(&own);
    for host in [0, 1] {
        cluster.install_vmm(host, &fs::read(own.join("drover-vmm")).expect("it was built"));
        cluster.kill_agent(host);
        cluster.start_agent(host);
        await_in_log(&cluster, host, "the controllers are too old");
    }
    await_in_log(&cluster, 0, "the keeper is too old");
    await_in_log(&cluster, 0, "stop and start VM vm1");

    boot_on(&cluster, OTHER, 1);
    let new = Undisturbed::from_now_on(&cluster, OTHER);
    assert_migration_is_refused(&cluster, VM, 1, "stop and start the VM");
    assert_migration_is_refused(&cluster, OTHER, 2, "upgrade its host");
    assert_run_on(&cluster, &[&old, &new]);

    // The new keeper extends the lease of the old VMM.
    cluster.await_witnesses();
    kill_controllers(&mut cluster);
    assert_run_on(&cluster, &[&old, &new]);
    cluster.at_most_one_runner.assert_clean();
}
