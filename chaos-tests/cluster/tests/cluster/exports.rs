//! A volume on an export of an NBD server goes where its VM goes, and outlives its server, and its host.

use std::time::{Duration, Instant};

use drover_chaos_cluster::nbd::{NbdServer, TAIL};
use drover_proto::Code;
use drover_proto::v1::VmState;

use super::volumes::{acknowledged, with_volume};
use super::*;

const MIB: u64 = 1 << 20;
/// How long requests of a host that is cut off stay unfinished at the server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The URI of an export of that server.
fn uri(name: &str) -> String {
    NbdServer::uri().replace("data", name)
}

/// The sockets of a host that could still send to the server, also closed ones that its kernel keeps.
fn connections_to_storage(cluster: &Cluster, host: usize) -> String {
    let words = "-Htn state connected exclude syn-sent exclude time-wait dport = :10809";
    let endpoint = cluster.network.endpoint(CONTROLLERS + host);
    let listed = endpoint
        .namespace
        .output("ss", &words.split(' ').collect::<Vec<_>>());
    listed.expect("iproute2 has ss")
}

#[test]
fn a_volume_on_an_export_follows_its_vm_and_outlives_its_server_and_its_host() {
    let Some(mut cluster) = cluster_with(&[Capability::QemuUtils]) else {
        return;
    };
    let file = cluster.scratch().join("export.raw");
    let client = &cluster.client;
    let refused = |name: &str, export: &str, code, what: &str| {
        let fault = client.create_volume_on(name, export).expect_err(what);
        assert_eq!(
            (fault.code, fault.field.as_str()),
            (code, "volume.export"),
            "{fault}"
        );
        assert!(fault.message.contains(what), "{fault}");
    };
    refused(
        "data",
        "nbds://storage/data",
        Code::InvalidArgument,
        "want nbd://HOST[:PORT]/NAME",
    );
    refused("data", &uri("data"), Code::DiskUnusable, "cannot be reached");
    let mut storage = NbdServer::start(&cluster, &file, 16 * MIB);
    let volume = drover_chaos_cluster::await_some("a volume on the export", || {
        let created = client.create_volume_on("data", &uri("data"));
        created.map_err(|fault| fault.to_string())
    });
    assert_eq!((volume.size_bytes, volume.read_only), (16 * MIB, false));
    refused(
        "other",
        &uri("data"),
        Code::VolumeExists,
        "volume data already uses",
    );
    refused(
        "other",
        &uri("nowhere"),
        Code::DiskUnusable,
        "not known to its server",
    );

    client
        .create_vm(&with_volume(VM, "data"), true)
        .expect("every host reaches it");
    client.await_running(VM);
    let mut console = Console::new(VM);
    let booted = acknowledged(&cluster, &mut console, 2);
    let fault = client.create_snapshot(VM, "s").expect_err("it is in no pool");
    assert!(
        fault.code == Code::SnapshotUnavailable && fault.message.contains("volume data"),
        "{fault}"
    );

    // The agent connects anew: the VMM, in its sandbox, cannot.
    storage.restart(&cluster);
    let outlived = acknowledged(&cluster, &mut console, 3);
    assert!(
        outlived > booted,
        "{outlived} after the server's end, {booted} before"
    );

    let (source, epoch) = cluster.await_runs_exactly_once(VM);
    assert_done(&client.await_end(&migrate_on(&cluster, source).id));
    let target = next(source);
    assert_eq!(cluster.await_runs_exactly_once(VM), (target, epoch + 1));
    let arrived = acknowledged(&cluster, &mut console, 2);
    assert!(
        arrived > outlived,
        "{arrived} after the migration, {outlived} before"
    );

    // Its host is cut off from all others, with its unfinished requests.
    assert_ne!(connections_to_storage(&cluster, target), "");
    cluster.network.unplug(CONTROLLERS + target);
    let cut_off = Instant::now();
    client.await_vm(VM, "started elsewhere", |vm| {
        let moved_on = vm.placement.as_ref().is_some_and(|now| now.epoch > epoch + 1);
        vm.state() == VmState::Running && moved_on
    });
    // A connection stays open if the cut came between a request's acknowledgement and its reply. Its send queue is empty then.
    for socket in connections_to_storage(&cluster, target).lines() {
        let send_queue = socket.split_whitespace().nth(2);
        assert_eq!(send_queue, Some("0"), "nothing can be sent late: {socket}");
    }
    let mut console = Console::new(VM);
    let after = acknowledged(&cluster, &mut console, 2);
    let found = console.journal_found(arrived);
    assert!(after > found.sequence, "{found:?}, {after} now");
    // It returns so late that TCP retransmits only rarely by then.
    std::thread::sleep(REQUEST_TIMEOUT.saturating_sub(cut_off.elapsed()));
    cluster.network.plug(CONTROLLERS + target);
    cluster.await_ready();
    cluster.await_runs_exactly_once(VM);
    let last = acknowledged(&cluster, &mut console, 3);
    assert!(last > after);
    // Whoever boots next reads all of it.
    let client = &cluster.client;
    client.stop_vm(VM).expect("it stops");
    client.start_vm(VM).expect("it starts");
    client.await_running(VM);
    let mut console = Console::new(VM);
    acknowledged(&cluster, &mut console, 1);
    console.journal_found(last);
    cluster.at_most_one_runner.assert_clean();

    cluster.client.delete_vm(VM).expect("the VM is deleted");
    cluster.await_no_vmm(VM);
    drover_chaos_cluster::await_some("the volume to be free", || {
        let deleted = cluster.client.delete_volume("data", true);
        deleted.map_err(|fault| fault.to_string())
    });
    assert_eq!(file.metadata().expect("it stays").len(), 16 * MIB + TAIL);
}
