//! All machines lose their power, without a warning or after `ctl cluster shutdown`.

use drover_proto::v1::{Event, RestartPolicy, VmDisk, VmPriority, VmSpec, VmState};

use super::*;

const QUIET: &str = "own=4M rate=100";

fn ctl(cluster: &Cluster, arguments: &str) {
    let output = cluster
        .ctl()
        .args(arguments.split(' '))
        .output()
        .expect("ctl runs");
    assert!(output.status.success(), "ctl {arguments}: {output:?}");
}

fn spec(name: &str, memory_mib: u64, priority: VmPriority, restart: RestartPolicy) -> VmSpec {
    VmSpec {
        priority: priority.into(),
        restart: restart.into(),
        ..probe_spec(name, "", memory_mib, 1, QUIET)
    }
}

/// Returns the number of the VM's host.
fn start(cluster: &Cluster, spec: &VmSpec) -> usize {
    cluster.client.create_vm(spec, true).expect("the VM is created");
    cluster.await_runs_exactly_once(&spec.name).0
}

/// Ends all processes. The controllers and the hosts that `return` then boot.
fn cut_power(cluster: &mut Cluster, returns: impl Fn(&usize) -> bool) {
    (0..CONTROLLERS).for_each(|index| cluster.kill_controller_and_witness(index));
    (0..HOSTS).for_each(|index| cluster.kill_host(index));
    (0..CONTROLLERS).for_each(|index| cluster.start_controller(index));
    (0..HOSTS)
        .filter(returns)
        .for_each(|index| cluster.boot_host(index));
}

fn events(cluster: &Cluster, after: u64, kinds: &[&str]) -> Vec<Event> {
    let mut events = cluster.client.events_after(after).expect("the events are listed");
    events.retain(|event| kinds.contains(&event.kind.as_str()));
    events
}

fn subjects(events: &[Event]) -> Vec<&str> {
    events
        .iter()
        .map(|event| event.subject.trim_start_matches("vm/"))
        .collect()
}

#[test]
fn after_a_power_cut_the_high_priority_vm_of_a_missing_host_gets_room_first() {
    let Some(mut cluster) = cluster() else { return };
    let host = cluster.client.hosts().expect("the hosts are listed").remove(0);
    let most_mib = host
        .spec
        .and_then(|spec| spec.capacity)
        .expect("a capacity")
        .memory_mib
        * 5
        / 8;
    let large = |name, priority| spec(name, most_mib, priority, RestartPolicy::OnFailure);
    for name in ["low1", "low2"] {
        start(&cluster, &large(name, VmPriority::Low));
    }
    let missing = start(&cluster, &large("high", VmPriority::High));
    for name in ["auto", "manual"] {
        let small = spec(name, 32, VmPriority::Normal, RestartPolicy::Never);
        start(
            &cluster,
            &VmSpec {
                host: host_name(next(missing)),
                ..small
            },
        );
    }
    ctl(&cluster, "vm set auto --autostart");
    cluster.await_witnesses();
    let before = cluster.client.last_event().expect("the events are listed");

    cut_power(&mut cluster, |host| *host != missing);
    for name in ["high", "auto", "low1"] {
        assert_eq!(cluster.await_runs_exactly_once(name).1, 2, "{name}");
    }
    assert_eq!(
        subjects(&events(&cluster, before, &["vm.placed"])),
        ["high", "auto", "low1"]
    );
    cluster
        .client
        .await_vm("low2", "without room", |vm| reason_of(vm) == "no_host_fits");
    cluster.boot_host(missing);
    assert_eq!(cluster.await_runs_exactly_once("low2"), (missing, 2));
    assert_eq!(
        cluster.client.vm("manual").expect("the VM exists").state(),
        VmState::Failed
    );
    cluster.at_most_one_runner.assert_clean();
}

#[test]
fn a_cluster_shutdown_stops_guests_in_reverse_order_and_the_next_boot_brings_them_back() {
    let Some(mut cluster) = cluster() else { return };
    cluster
        .client
        .create_volume("data", 1 << 20)
        .expect("a volume is created");
    let high = VmSpec {
        cmdline: probe_spec("high", "", 64, 1, "own=4M rate=100 disk=journal fault=button").cmdline,
        disks: vec![VmDisk {
            volume: "data".to_owned(),
            ..VmDisk::default()
        }],
        ..spec("high", 64, VmPriority::High, RestartPolicy::OnFailure)
    };
    let low = spec("low", 32, VmPriority::Low, RestartPolicy::Never);
    let hosts = [&low, &high].map(|spec| start(&cluster, spec));
    let off = spec("off", 32, VmPriority::Normal, RestartPolicy::OnFailure);
    cluster.client.create_vm(&off, false).expect("the VM is created");
    let mut console = Console::new("high");
    console.await_more(&cluster.client, 1);
    ctl(&cluster, "cluster set --start-delay 2s");
    cluster.await_witnesses();
    let before = cluster.client.last_event().expect("the events are listed");

    ctl(&cluster, "cluster shutdown --yes --force-after 10s");
    for name in ["low", "high"] {
        cluster.assert_nobody_runs(name);
    }
    assert_eq!(
        subjects(&events(&cluster, before, &["vm.shutdown"])),
        ["low", "high"]
    );
    // Only `high` obeys its power button.
    let stops = events(&cluster, before, &["vm.stopped"]);
    let mut stops: Vec<&str> = stops.iter().map(|event| &*event.message).collect();
    // The next priority does not wait for the exit of a VMM that was forced off.
    stops.sort_unstable();
    assert_eq!(
        stops,
        [
            "high has stopped: the guest shut down",
            "low has stopped: its VMM has ended"
        ]
    );

    cut_power(&mut cluster, |_| true);
    assert_eq!(
        ["low", "high"].map(|name| cluster.await_runs_exactly_once(name)),
        hosts.map(|host| (host, 2))
    );
    let placed = events(&cluster, before, &["vm.placed"]);
    assert_eq!(subjects(&placed), ["high", "low"]);
    assert!(placed[1].time_ms >= placed[0].time_ms + 2_000, "{placed:?}");
    assert_eq!(
        events(
            &cluster,
            before,
            &["vm.failover", "vm.failed", "migration.planned"]
        ),
        []
    );
    let mut again = Console::new("high");
    again.await_more(&cluster.client, 1);
    again.journal_found(console.acknowledged());
    cluster.at_most_one_runner.assert_clean();
}
