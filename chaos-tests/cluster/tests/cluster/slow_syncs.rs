//! Highly available guests while the disks of controllers are slow or hang.

use std::thread::{scope, sleep};
use std::time::Duration;

use drover_chaos_cluster::await_some;
use drover_proto::v1::RestartPolicy;
use serde_json::json;

use super::*;

const WRITERS: usize = 3;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// A cluster with the product's default timing, and a guest that needs its lease.
fn start() -> Option<(Cluster, Console)> {
    let settings = Settings {
        lease_ms: 5_000 * u64::from(slowdown()),
        ..Settings::default()
    };
    let mut cluster = Cluster::or_skip(&settings)?;
    for controller in (0..CONTROLLERS).filter(|_| slowdown() == 1) {
        cluster.configure_controller(controller, |config| config["raft"] = json!({}));
    }
    cluster.await_ready();
    let mut spec = probe_spec(VM, "", 64, 1, STEADY);
    spec.set_restart(RestartPolicy::OnFailure);
    cluster.client.create_vm(&spec, true).expect("the VM is created");
    cluster.client.await_running(VM);
    let mut console = Console::new(VM);
    console.await_more(&cluster.client, 1);
    cluster.await_witnesses();
    Some((cluster, console))
}

fn delay_syncs(cluster: &Cluster, controller: usize, delay_ms: u64) {
    let file = cluster.controller_dir(controller).join("data/raft/sync-delay-ms");
    std::fs::write(file, delay_ms.to_string()).expect("it can be written");
}

fn term(cluster: &Cluster) -> u64 {
    cluster.client.cluster().expect("there is a leader").term
}

/// Runs `work` in [`WRITERS`] threads, and fails if the guest freezes meanwhile.
fn assert_never_frozen(cluster: &Cluster, work: impl Fn(usize) + Copy + Send) {
    let mut least_ns = u64::MAX;
    scope(|threads| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| threads.spawn(move || work(writer)))
            .collect();
        while !writers.iter().all(|writer| writer.is_finished()) {
            for vmm in cluster.vmms(VM) {
                assert!(vmm.runs(), "{vmm:?}");
                least_ns = least_ns.min(vmm.info.deadline_boottime_ns.saturating_sub(vmm.asked_ns));
            }
            sleep(SAMPLE_INTERVAL);
        }
    });
    assert!(
        (1..u64::MAX).contains(&least_ns),
        "least remaining lease: {least_ns} ns"
    );
    println!("least remaining lease: {} ms", least_ns / 1_000_000);
}

fn write(client: &drover_chaos_cluster::Client, name: &str) {
    let spec = probe_spec(name, "", 64, 1, STEADY);
    client.create_vm(&spec, false).expect("the write commits");
}

#[test]
fn no_guest_freezes_and_writes_commit_with_syncs_of_one_second() {
    const WRITES_EACH: usize = 8;
    let Some((mut cluster, mut console)) = start() else {
        return;
    };
    let (runs, before) = (cluster.await_runs_exactly_once(VM), term(&cluster));
    (0..CONTROLLERS).for_each(|controller| delay_syncs(&cluster, controller, 1_000));
    let (client, begun) = (&cluster.client, std::time::Instant::now());
    assert_never_frozen(&cluster, |writer| {
        (0..WRITES_EACH).for_each(|number| write(client, &format!("w{writer}-{number}")));
    });
    println!("{} writes in {:?}", WRITERS * WRITES_EACH, begun.elapsed());
    assert_eq!(term(&cluster), before);

    // The election takes most of a lease, which the witnesses extend.
    cluster.kill_controller(cluster.leader());
    let killed = std::time::Instant::now();
    cluster.client.vm(VM).expect("the next leader answers");
    println!(
        "a leader after {:?} and {} terms",
        killed.elapsed(),
        term(&cluster) - before
    );
    write(&cluster.client, "last");
    assert_eq!(cluster.await_runs_exactly_once(VM), runs);
    assert_eq!(cluster.freezes(VM), 0);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn a_leader_with_a_hung_disk_is_replaced_and_exits_without_freezing_a_guest() {
    let Some((cluster, mut console)) = start() else {
        return;
    };
    let hung = cluster.leader();
    let (client, log) = (&cluster.client, &cluster.controller_dir(hung).join("log"));
    delay_syncs(&cluster, hung, u64::MAX);
    assert_never_frozen(&cluster, |writer| {
        write(client, &format!("w{writer}"));
        await_some("the controller to count as unreachable", || {
            match client.cluster() {
                Ok(status) if status.members[hung].role == "unreachable" => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        await_some("the controller to exit", || {
            let said = std::fs::read_to_string(log).map_err(|error| error.to_string())?;
            let has_ended =
                said.contains("drover-controller: ") && said.contains("disk write has been pending");
            has_ended.then_some(()).ok_or_else(|| "it runs".to_owned())
        });
    });
    assert_ne!(cluster.leader(), hung);
    assert_sound_at_the_end(&cluster, &mut console);
}
