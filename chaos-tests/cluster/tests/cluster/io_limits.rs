//! Rate limits of a guest that reads its disk as fast as it can.

use drover_chaos_cluster::await_some;
use drover_proto::v1::VmSpec;
use serde_json::Value;

use super::volumes::with_volume;
use super::*;

fn ctl_json(cluster: &Cluster, line: &str) -> Result<Value, String> {
    let ended = cluster
        .ctl()
        .args(line.split(' '))
        .args(["-o", "json"])
        .output()
        .expect("ctl starts");
    let json = serde_json::from_slice(&ended.stdout).ok();
    json.filter(|_| ended.status.success())
        .ok_or(format!("{ended:?}"))
}

/// The guest's requests since its boot, and the microseconds that they took, after `more` reports.
fn requests(cluster: &Cluster, console: &mut Console, more: usize) -> (u64, u64) {
    console.catch_up(&cluster.client);
    let load = console
        .await_more(&cluster.client, more)
        .disk_load
        .expect("the guest has a disk");
    assert_eq!(load.lost, 0);
    (load.reads + load.writes, load.at_us)
}

/// Waits until the guest measures `iops`, within 5 %. Returns its totals.
fn await_rate(cluster: &Cluster, console: &mut Console, iops: u64) -> (u64, u64) {
    let mut last = requests(cluster, console, 1);
    await_some("the guest to run at its limit", || {
        let before = std::mem::replace(&mut last, requests(cluster, console, 2));
        let rate = (last.0 - before.0) * 1_000_000 / (last.1 - before.1);
        (rate.abs_diff(iops) <= iops / 20)
            .then_some(last)
            .ok_or(format!("{rate} IOPS instead of {iops}"))
    })
}

#[test]
fn a_limit_holds_from_the_boot_changes_live_and_survives_a_migration_and_an_upgrade() {
    let Some(mut cluster) = cluster_with(&[]) else {
        return;
    };
    let limit =
        |cluster: &Cluster, options: &str| ctl_json(cluster, &format!("vm limit-disk {VM} {options}"));
    cluster
        .client
        .create_volume("data", 1 << 20)
        .expect("the volume is created");
    let spec = VmSpec {
        disks: with_volume(VM, "data").disks,
        ..probe_spec(VM, "", 64, 1, "own=64K hot=4K rate=0 disk=bench depth=32")
    };
    cluster.client.create_vm(&spec, false).expect("the VM is created");
    await_some("the feature level for limits", || limit(&cluster, "--iops 80"));
    ctl_json(&cluster, &format!("vm start {VM}")).expect("the VM starts");
    let mut console = Console::new(VM);
    let (count, time_us) = await_rate(&cluster, &mut console, 80);
    // Each VMM begins with the allowance of a tenth of a second.
    assert!((count - 8) * 1_000_000 <= 84 * time_us, "{count} in {time_us} µs");

    let (host, _) = cluster.await_runs_exactly_once(VM);
    cluster.kill_agent(host);
    limit(&cluster, "data --iops 40").expect("the limit changes");
    cluster.start_agent(host);
    let before = await_rate(&cluster, &mut console, 40);

    let client = &cluster.client;
    assert_done(&client.await_end(&migrate_on(&cluster, host).id));
    cluster.await_runs_exactly_once(VM);
    assert_done(&client.await_end(&client.upgrade(VM).expect("the upgrade is planned").id));
    let after = await_rate(&cluster, &mut console, 40);
    // The guest may count the requests of one full queue late.
    assert!(
        (after.0 - before.0 - 2 * 4 - 32) * 1_000_000 <= 42 * (after.1 - before.1),
        "from {before:?} to {after:?}"
    );

    await_some("the I/O path, the latency and the throttled time", || {
        let (vm, top) = (
            ctl_json(&cluster, &format!("vm show {VM}"))?,
            ctl_json(&cluster, "top")?,
        );
        let load = &top[0]["load"];
        let is_shown = vm["spec"]["disks"][0]["io_path"].is_string()
            && vm["io_limits_ignored"] == false
            && load["disk_latency_us"].is_u64()
            && load["disk_throttled_percent"].as_f64() > Some(50.0);
        is_shown.then_some(()).ok_or(format!("{vm} {top}"))
    });
}
