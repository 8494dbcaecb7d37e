//! The work of a real guest appears in `ctl top`.

use drover_chaos_cluster::await_some;
use drover_chaos_cluster::nbd::NbdServer;
use serde_json::Value;

use super::networks::{add_pinger, await_answer, cluster_for_pinger, wide, with_nic};
use super::volumes::with_volume;
use super::*;

/// Waits until the guest, and its host, show that it computes, writes to its disk and answers pings.
fn await_busy(cluster: &Cluster, host: usize) {
    let top = |options: &[&str], name: &str| {
        let output = cluster
            .ctl()
            .args(["top", "--json"])
            .args(options)
            .output()
            .expect("ctl runs");
        let rows: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let row = rows.into_iter().find(|row| row["name"] == name);
        row.map(|row| row["load"].clone()).ok_or(format!("{output:?}"))
    };
    let figure = |load: &Value, key: &str| load[key].as_f64().unwrap_or(0.0);
    await_some("the load of a busy guest", || {
        await_answer(cluster, HOSTS - 1);
        // The host comes first: once it shows traffic, the VM's figures are no longer those from an earlier host.
        let (host, vm) = (top(&["--hosts"], &host_name(host))?, top(&[], VM)?);
        let keys = [
            "cpu_percent",
            "disk_written_bytes_per_s",
            "network_received_bytes_per_s",
            "network_sent_bytes_per_s",
        ];
        // On a loaded machine the guest waits instead of running.
        let is_busy = figure(&vm, "cpu_percent") + figure(&vm, "cpu_wait_percent") > 50.0
            && figure(&vm, "memory_bytes") >= f64::from(16 << 20)
            && keys
                .iter()
                .all(|key| figure(&vm, key) > 0.0 && figure(&host, key) > 0.0);
        is_busy.then_some(()).ok_or(format!("{vm} on {host}"))
    });
}

#[test]
fn load_of_a_busy_guest_on_nbd_is_measured_before_and_after_a_migration() {
    let Some(cluster) = cluster_for_pinger(&[Capability::QemuUtils]) else {
        return;
    };
    let client = &cluster.client;
    let _storage = NbdServer::start(&cluster, &cluster.scratch().join("export.raw"), 16 << 20);
    await_some("a volume on the export", || {
        client
            .create_volume_on("data", &NbdServer::uri())
            .map_err(|fault| fault.to_string())
    });
    client.create_network(&wide()).expect("a network is created");
    let mut spec = with_nic(VM, "");
    spec.disks = with_volume(VM, "data").disks;
    spec.cmdline = spec
        .cmdline
        .replace("hot=4M rate=2000", "hot=1M rate=max disk=journal");
    client.create_vm(&spec, true).expect("the VM is created");
    client.await_running(VM);
    let (source, _) = cluster.await_runs_exactly_once(VM);
    let target = 1 - source;
    add_pinger(&cluster, HOSTS - 1, &[source, target]);
    await_busy(&cluster, source);
    let migration = client
        .migrate(VM, &host_name(target))
        .expect("the migration is planned");
    assert_done(&client.await_end(&migration.id));
    await_busy(&cluster, target);
    assert_sound_at_the_end(&cluster, &mut Console::new(VM));
}
