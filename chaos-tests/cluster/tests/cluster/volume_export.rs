//! `ctl volume export`, checked by `qemu-img`.

use std::fs;
use std::process::Stdio;

use drover_chaos_cluster::points::BEFORE_EXPORT_END;
use drover_proto::v1::{SnapshotPhase, VmState};

use super::scratch::{ctl, ctl_fails, shell};
use super::volumes::{acknowledged, with_volume};
use super::*;

const BYTES: u64 = 16 << 20;

fn stop(cluster: &Cluster) {
    cluster.client.stop_vm(VM).expect("it runs");
    let is_stopped = |vm: &Vm| vm.state() == VmState::Stopped;
    cluster.client.await_vm(VM, "stopped", is_stopped);
}

/// Exports with these options and compares the result with a raw file.
fn assert_exports(cluster: &Cluster, options: &str, raw: &str) {
    ctl(cluster, &format!("volume export {options} a.qcow2 --force"));
    shell(
        cluster,
        &format!("qemu-img check a.qcow2; qemu-img compare -f raw -F qcow2 {raw} a.qcow2"),
    );
}

#[test]
fn a_volume_is_exported_when_new_when_filled_and_after_a_resize() {
    let Some(cluster) = scratch::cluster() else { return };
    cluster.client.create_volume("new", BYTES).expect("it is new");
    shell(&cluster, "truncate -s 16M a.raw");
    assert_exports(&cluster, "new", "a.raw");
    assert!(
        !cluster.volume_folder("new").exists(),
        "an export creates nothing"
    );

    shell(&cluster, "seq 500000 | dd of=a.raw bs=1M seek=7 conv=notrunc");
    ctl(&cluster, "image import a.raw");
    ctl(&cluster, "volume create data --image a.raw");
    assert_exports(&cluster, "data", "a.raw");
    ctl(&cluster, "volume resize data 1G");
    assert_exports(&cluster, "data", "a.raw");
    let info = shell(&cluster, "qemu-img info a.qcow2");
    assert!(info.contains("(1073741824 bytes)"), "{info}");

    ctl(&cluster, "image import a.qcow2");
    ctl(&cluster, "volume create copy --image a.qcow2");
    assert_exports(&cluster, "copy", "a.raw");

    fs::remove_file(cluster.volume_file("data")).expect("it is there");
    ctl_fails(&cluster, "volume export data b.qcow2", "the file is missing");
}

#[test]
fn a_running_vm_is_exported_by_its_snapshot_and_a_start_ends_an_export() {
    let Some(cluster) = cluster_with(&[Capability::QemuUtils]) else {
        return;
    };
    let client = &cluster.client;
    client.create_volume("data", BYTES).expect("it is new");
    client.create_vm(&with_volume(VM, "data"), true).expect("it fits");
    client.await_running(VM);
    let mut console = Console::new(VM);
    let written = acknowledged(&cluster, &mut console, 2);
    ctl_fails(&cluster, "volume export data a.qcow2", "[volume_in_use]");
    client.create_snapshot(VM, "before").expect("it runs");
    assert_eq!(client.await_snapshot(VM, "before").phase(), SnapshotPhase::Ready);
    ctl(&cluster, "volume export data then.qcow2 --snapshot vm1/before");
    acknowledged(&cluster, &mut console, 2);
    stop(&cluster);
    assert_exports(&cluster, "data", &cluster.volume_file("data").to_string_lossy());
    shell(
        &cluster,
        "qemu-img check then.qcow2; ! qemu-img compare then.qcow2 a.qcow2",
    );

    cluster.hold(BEFORE_EXPORT_END);
    let mut export = cluster.ctl();
    let export = export
        .args(["volume", "export", "data", "b.qcow2"])
        .stderr(Stdio::piped());
    let export = export.spawn().expect("ctl is built");
    cluster.await_reached(BEFORE_EXPORT_END);
    client.start_vm(VM).expect("it is stopped");
    let ended = export.wait_with_output().expect("it ends");
    cluster.release(BEFORE_EXPORT_END);
    let error = String::from_utf8_lossy(&ended.stderr);
    assert!(
        error.contains("a VM was started") && error.contains("[volume_changed]"),
        "{error}"
    );
    let files = shell(&cluster, "ls -A");
    assert!(
        !files.contains("b.qcow2") && !files.contains(".drover-export"),
        "{files}"
    );

    // Another guest finds in the snapshot's export what was written before the snapshot.
    ctl(&cluster, "image import then.qcow2");
    ctl(&cluster, "volume create copy --image then.qcow2");
    client
        .create_vm(&with_volume("vm2", "copy"), true)
        .expect("it fits");
    client.await_running("vm2");
    let mut console = Console::new("vm2");
    let now = acknowledged(&cluster, &mut console, 1);
    assert!(now > console.journal_found(written).sequence);
}
