//! A slow link or a busy machine makes an operation slow but does not fail it; a dead peer ends it with a reason.

use std::process::{Child, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use drover_chaos_cluster::await_some;
use drover_proto::v1::VmSpec;

use super::scratch::{ctl, shell};
use super::*;

/// With this lease a host that pauses or dies still counts as up when an import begins.
fn cluster_with_long_lease() -> Option<Cluster> {
    Cluster::without_guests_or_skip(&Settings {
        lease_ms: 30_000,
        drift_margin_ms: 3_000,
        ..Settings::default()
    })
}

fn limit_controllers_to_1_mbit_s(cluster: &Cluster) {
    (0..CONTROLLERS).for_each(|index| cluster.network.shape(index, 1));
}

fn start_import(cluster: &Cluster) -> Child {
    shell(cluster, "seq 500000 | head -c 2M > a.raw");
    let mut ctl = cluster.ctl();
    ctl.args(["image", "import", "a.raw"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    ctl.spawn().expect("ctl is built")
}

fn assert_imported(cluster: &Cluster, import: Child) {
    let ended = import.wait_with_output().expect("ctl ends");
    assert!(ended.status.success(), "{ended:?}");
    await_image(cluster, "a.raw", |image| image.bytes == 2 << 20);
}

fn assert_no_host_was_down(cluster: &Cluster) {
    let mut events = cluster.client.events_after(0).expect("there is a leader");
    events.retain(|event| ["host.down", "host.unreachable"].contains(&event.kind.as_str()));
    assert_eq!(events, []);
}

#[test]
fn an_image_is_imported_and_exported_at_1_mbit_s() {
    let Some(cluster) = scratch::cluster() else { return };
    limit_controllers_to_1_mbit_s(&cluster);
    (0..HOSTS).for_each(|index| cluster.shape_host(index, 1));
    assert_imported(&cluster, start_import(&cluster));
    ctl(&cluster, "volume create data --image a.raw");
    ctl(&cluster, "volume export data a.qcow2");
    shell(&cluster, "qemu-img compare -f raw -F qcow2 a.raw a.qcow2");
    assert_no_host_was_down(&cluster);
}

#[test]
fn a_long_list_and_a_backup_arrive_at_1_mbit_s() {
    const VMS: usize = 700;
    let Some(cluster) = Cluster::without_guests_or_skip(&Settings::default()) else {
        return;
    };
    for number in 0..VMS {
        let spec = VmSpec {
            cmdline: "x".repeat(2_000),
            ..probe_spec(&format!("vm{number}"), "", 64, 1, "")
        };
        cluster.client.create_vm(&spec, false).expect("the name is new");
    }
    // `ctl` asks the first controller, which is to forward.
    if cluster.leader() == 0 {
        ctl(&cluster, "controller step-down");
    }
    let leader = await_some("another leader", || match cluster.leader() {
        0 => Err("the first controller leads".to_owned()),
        other => Ok(other),
    });
    limit_controllers_to_1_mbit_s(&cluster);
    let sent = || cluster.network.bytes_sent(leader).expect("the link exists");
    let before = sent();
    let mut list = cluster.ctl();
    let list = list
        .args(["vm", "list", "--quiet"])
        .stdout(Stdio::piped())
        .spawn();
    await_some("the response to be under way", || match sent() - before {
        300_000.. => Ok(()),
        bytes => Err(format!("{bytes} bytes")),
    });
    ctl(&cluster, "controller step-down");
    let listed = list.and_then(Child::wait_with_output).expect("ctl ends");
    assert_eq!(String::from_utf8_lossy(&listed.stdout).lines().count(), VMS);
    let bytes = sent() - before;
    assert!(
        bytes > 2_000 * VMS as u64,
        "the former leader stopped after {bytes} bytes"
    );
    ctl(&cluster, "cluster backup state.backup");
    assert_no_host_was_down(&cluster);
}

#[test]
fn an_import_waits_for_a_host_that_gets_no_processor_for_10_s() {
    let Some(mut cluster) = cluster_with_long_lease() else {
        return;
    };
    cluster.pause_host(0, true);
    let import = start_import(&cluster);
    thread::sleep(Duration::from_secs(10));
    cluster.pause_host(0, false);
    assert_imported(&cluster, import);
}

#[test]
fn an_import_ends_with_the_reasons_of_a_dead_and_a_hung_host() {
    let Some(mut cluster) = cluster_with_long_lease() else {
        return;
    };
    limit_controllers_to_1_mbit_s(&cluster);
    let sent = |cluster: &Cluster| cluster.network.bytes_sent(0).expect("the link exists");
    let before = sent(&cluster);
    let import = start_import(&cluster);
    await_some("the transfer to be under way", || match sent(&cluster) - before {
        700_000.. => Ok(()),
        bytes => Err(format!("{bytes} bytes")),
    });
    cluster.network.unplug(CONTROLLERS);
    cluster.pause_host(1, true);
    cluster.network.unshape(0);
    let ended = import.wait_with_output().expect("ctl ends");
    assert!(!ended.status.success(), "{ended:?}");
    let said = String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned();
    for (host, failed) in [("host1", true), ("host2", true), ("host3", false)] {
        assert_eq!(said.contains(&format!("the agent on {host}")), failed, "{said}");
    }
    assert!(
        said.contains("timed out") && !said.contains("http2 error"),
        "{said}"
    );
}

#[test]
fn an_import_and_a_migration_complete_while_all_processors_are_busy() {
    let settings = Settings {
        max_downtime_ms: 3_000,
        prepare_timeout_ms: 30_000,
        stall_timeout_ms: 30_000,
        switchover_timeout_ms: 30_000,
        ..Settings::default()
    };
    let Some(cluster) = Cluster::or_skip(&settings) else {
        return;
    };
    let mut console = boot(&cluster, 1, STEADY);
    // The threads end when this is dropped, also by a panic.
    let load = Arc::new(());
    for _ in 0..4 * thread::available_parallelism().map_or(1, usize::from) {
        let load = Arc::downgrade(&load);
        thread::spawn(move || {
            while load.strong_count() > 0 {
                std::hint::spin_loop();
            }
        });
    }
    let import = start_import(&cluster);
    assert_done(&cluster.client.await_end(&migrate_on(&cluster, 0).id));
    assert_imported(&cluster, import);
    drop(load);
    assert_no_host_was_down(&cluster);
    assert_sound_at_the_end(&cluster, &mut console);
}
