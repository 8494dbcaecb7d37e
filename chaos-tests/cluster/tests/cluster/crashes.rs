//! Guests that panic or hang, and healthy guests whose watchdog must stay quiet.

use drover_chaos_cluster::await_some;
use drover_proto::v1::{CrashKind, RestartPolicy, SnapshotPhase, VmState};

use super::*;

fn boot_highly_available(cluster: &Cluster) -> Console {
    let mut spec = probe_spec(VM, "", 64, 1, STEADY);
    spec.set_restart(RestartPolicy::OnFailure);
    cluster.client.create_vm(&spec, true).expect("the VM is created");
    fresh_console(cluster)
}

fn fresh_console(cluster: &Cluster) -> Console {
    cluster.client.await_running(VM);
    let mut console = Console::new(VM);
    console.await_more(&cluster.client, 1);
    console
}

fn ctl(cluster: &Cluster, words: &str) -> String {
    let ended = cluster.ctl().args(words.split(' ')).output().expect("ctl starts");
    assert!(ended.status.success(), "{words}: {ended:?}");
    String::from_utf8_lossy(&ended.stdout).into_owned()
}

#[test]
fn a_panic_and_a_hang_each_restart_a_highly_available_vm() {
    let Some(cluster) = cluster() else { return };
    let client = &cluster.client;
    boot_highly_available(&cluster);
    let crashes = [
        (
            "panic\n",
            CrashKind::Panic,
            "guest_panicked",
            "probe reports panic",
        ),
        (
            "watchdog 5\nhang\n",
            CrashKind::Hang,
            "guest_hung",
            "probe stops feeding",
        ),
    ];
    for (commands, kind, code, last_words) in crashes {
        let (_, epoch) = cluster.await_runs_exactly_once(VM);
        let seen = client.last_event().expect("events can be read");
        client.type_text(VM, commands);
        let vm = client.await_vm(VM, "restarted", |vm| {
            vm.seen_epoch > epoch && vm.state() == VmState::Running
        });
        let crash = vm.last_crash.expect("the crash is recorded");
        assert_eq!((crash.kind(), crash.epoch, crash.current), (kind, epoch, false));
        assert!(crash.console.is_empty(), "viewers can read VMs");
        let events = format!("{:?}", client.events_after(seen).expect("events can be read"));
        assert!(events.contains(code) && !events.contains(last_words), "{events}");
        assert!(ctl(&cluster, "vm console vm1 --crash").contains(last_words));
        fresh_console(&cluster);
    }
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_panicked_vm_without_a_lease_keeps_running_and_takes_an_nmi() {
    let Some(cluster) = cluster() else { return };
    let client = &cluster.client;
    let mut console = boot(&cluster, 1, STEADY);
    client.await_vm(VM, "without a lease", |vm| vm.without_lease);
    client.type_text(VM, "panic\n");
    client.await_vm(VM, "panicked", |vm| {
        vm.last_crash.as_ref().is_some_and(|crash| crash.current)
    });
    assert!(ctl(&cluster, "vm show vm1").contains("panic on host"));
    ctl(&cluster, "vm nmi vm1");
    await_some("the NMI", || {
        client.type_text(VM, "nmis\n");
        console.pull(client)?;
        match console.lines.iter().any(|line| line == "probe nmis=1") {
            true => Ok(()),
            false => Err(format!("last line {:?}", console.lines.last())),
        }
    });
    let (host, _) = cluster.await_runs_exactly_once(VM);
    assert_done(&client.await_end(&migrate_on(&cluster, host).id));
    console.await_more(client, 4);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn a_migration_a_snapshot_and_a_freeze_never_trigger_the_watchdog() {
    let Some(mut cluster) = cluster_with(&[Capability::UserfaultfdWriteProtect]) else {
        return;
    };
    let mut console = boot_highly_available(&cluster);
    cluster.client.type_text(VM, "watchdog 5\n");
    console.ping(&cluster.client, "armed");
    let (host, _) = cluster.await_runs_exactly_once(VM);
    assert_done(&cluster.client.await_end(&migrate_on(&cluster, host).id));
    cluster
        .client
        .create_snapshot(VM, "armed")
        .expect("the snapshot begins");
    assert_eq!(
        cluster.client.await_snapshot(VM, "armed").phase(),
        SnapshotPhase::Ready
    );
    let (_, epoch) = cluster.await_runs_exactly_once(VM);

    cluster.await_witnesses();
    (0..CONTROLLERS).for_each(|index| cluster.kill_controller_and_witness(index));
    await_some("the end of the lease", || {
        match failover::state_of(&cluster, VM) {
            Some(drover_proto::v1::VmmState::Frozen) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    // Nothing happens that could be awaited: the freeze has to outlast the watchdog's timeout.
    std::thread::sleep(std::time::Duration::from_secs(8));
    (0..CONTROLLERS).for_each(|index| cluster.start_controller(index));
    cluster.await_ready();
    assert_sound_at_the_end(&cluster, &mut console);
    let vm = cluster.client.vm(VM).expect("it exists");
    assert_eq!((vm.seen_epoch, vm.last_crash), (epoch, None));
}
