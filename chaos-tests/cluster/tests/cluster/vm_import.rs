//! `ctl vm import` of packages that `qemu-img` and `tar` have made. The firmware suite boots an imported VM.

use std::fs;

use drover_chaos_cluster::points::BEFORE_IMPORT;
use drover_proto::v1::BootMode;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::scratch::{ctl, ctl_fails, shell};
use super::*;

const MAC: &str = "00:50:56:ab:cd:ef";
/// Makes the package in the folder `shop`, and `shop.ova` of it.
const PACK: &str = "
    seq 900000 >root.raw; seq 5 600000 >logs.raw; truncate -s 8M root.raw logs.raw
    cd shop
    for disk in root logs; do
        qemu-img convert -f raw -O vmdk -o subformat=streamOptimized ../$disk.raw $disk.vmdk
    done
    gzip -1 logs.vmdk
    xorriso -as mkisofs -quiet -o tools.iso shop.ovf
    sha256sum --tag * >../shop.mf; mv ../shop.mf .
    tar -cf ../shop.ova *";

/// A cluster with the network `lan`, and the package in its scratch folder.
fn prepared() -> Option<Cluster> {
    let cluster = require(&[Capability::FirmwareGuests]).then(scratch::cluster)??;
    let folder = cluster.scratch().join("shop");
    fs::create_dir(&folder).expect("it is new");
    fs::write(folder.join("shop.ovf"), include_str!("vm_import.ovf")).expect("it can be written");
    shell(&cluster, PACK);
    ctl(&cluster, "network create lan --vxlan 7");
    Some(cluster)
}

/// The names of all VMs, volumes and images, and of the files in the images folder.
fn inventory(cluster: &Cluster) -> String {
    let listed = ["vm", "volume", "image"].map(|kind| ctl(cluster, &format!("{kind} list -q")));
    listed.concat() + &shell(cluster, &format!("ls -A {}", cluster.images().display()))
}

/// Hosts report their images, and remove an incomplete one, a moment later.
fn await_inventory(cluster: &Cluster, wanted: impl Fn(&str) -> bool) -> String {
    drover_chaos_cluster::await_some("the import's leftovers to be gone", || {
        let now = inventory(cluster);
        if wanted(&now) { Ok(now) } else { Err(now) }
    })
}

#[test]
fn an_ova_becomes_a_vm_with_its_disks_cd_and_mac() {
    let Some(cluster) = prepared() else { return };
    let before = inventory(&cluster);
    let plan = ctl(&cluster, "vm import shop.ova --dry-run -o json");
    let plan: Value = serde_json::from_str(&plan).expect("it is JSON");
    let spare = json!({"volume": "web-shop-disk2", "size_bytes": 5 << 20, "file": null});
    assert_eq!((&plan["disks"][1], &plan["nics"]), (&spare, &json!([])));
    assert!(plan["ignored"][0].to_string().contains("--nic"), "{plan}");
    assert_eq!(inventory(&cluster), before);

    ctl(&cluster, "vm import shop.ova --nic lan");
    let spec = cluster
        .client
        .vm("web-shop")
        .expect("it exists")
        .spec
        .unwrap_or_default();
    assert_eq!(
        (spec.vcpus, spec.memory_mib, spec.boot()),
        (2, 64, BootMode::Auto)
    );
    assert_eq!(spec.nics[0].mac, MAC);
    let disks: Vec<&str> = spec.disks.iter().map(|disk| disk.volume.as_str()).collect();
    assert_eq!(disks, ["web-shop-disk1", "web-shop-disk2", "web-shop-disk3"]);
    let volumes = cluster.client.volumes().expect("they are listed");
    let sizes_mib: Vec<u64> = volumes.iter().map(|volume| volume.size_bytes >> 20).collect();
    assert_eq!(sizes_mib, [32, 5, 8], "the larger of capacity and image");
    for (raw, volume) in [("root.raw", disks[0]), ("logs.raw", disks[2])] {
        let file = cluster.volume_file(volume);
        shell(
            &cluster,
            &format!("qemu-img compare -f raw -F raw {raw} {}", file.display()),
        );
    }
    shell(
        &cluster,
        &format!(
            "cmp shop/tools.iso {}",
            cluster.images().join(&spec.cdrom).display()
        ),
    );
    let after = await_inventory(&cluster, |now| !now.contains("import-"));

    ctl_fails(&cluster, "vm import shop.ova", "[vm_exists]");
    ctl_fails(&cluster, "vm import shop.ova --name copy --nic lan", "--new-macs");
    await_inventory(&cluster, |now| now == after);
    shell(&cluster, "gzip -1 -k shop.ova");
    ctl(
        &cluster,
        "vm import shop.ova.gz --name copy --nic lan --nic lan --new-macs --boot bios",
    );
    let copy = cluster
        .client
        .vm("copy")
        .expect("it exists")
        .spec
        .unwrap_or_default();
    assert!(copy.nics.len() == 2 && copy.nics[0].mac != MAC, "{copy:?}");
    assert_eq!(copy.boot(), BootMode::Bios);
}

#[test]
fn a_failed_or_interrupted_import_leaves_nothing() {
    let Some(cluster) = prepared() else { return };
    ctl(&cluster, "volume create taken-disk2 --size 1");
    let before = inventory(&cluster);
    let fails = |line: &str, words: &str| {
        ctl_fails(&cluster, &format!("vm import {line}"), words);
        await_inventory(&cluster, |now| now == before);
    };
    fails("shop.ova --name taken", "[volume_exists]");
    fails("shop.ova --nic wan", "[network_not_found]");
    fails("shop.ova --pool tape", "[pool_not_found]");
    fails("shop.ova --memory 1T", "pass --memory");
    // Only the creation of the VM refuses this, after all volumes and the CD are there.
    fails("shop.ova --nic lan:mac=ff:ff:ff:ff:ff:ff", "[invalid_argument]");

    cluster.hold(BEFORE_IMPORT);
    let import = cluster.ctl().args(["vm", "import", "shop.ova", "-q"]).spawn();
    let mut import = import.expect("ctl is built");
    cluster.await_reached(BEFORE_IMPORT);
    let pid = Pid::from_raw(import.id().try_into().expect("a process id"));
    kill(pid, Signal::SIGINT).expect("it runs");
    // `ctl` waits for the cleanup, which may need the host that is held.
    await_inventory(&cluster, |now| !now.contains("web-shop-disk1"));
    cluster.release(BEFORE_IMPORT);
    assert_eq!(import.wait().expect("it ends").code(), Some(130));
    await_inventory(&cluster, |now| now == before);

    // The operation of a killed import keeps its objects until it expires or is cancelled.
    cluster.hold(BEFORE_IMPORT);
    let import = cluster.ctl().args(["vm", "import", "shop.ova", "-q"]).spawn();
    let mut import = import.expect("ctl is built");
    cluster.await_reached(BEFORE_IMPORT);
    import.kill().expect("it runs");
    import.wait().expect("it was killed");
    cluster.release(BEFORE_IMPORT);
    let active = ctl(&cluster, "operation list --active");
    let row = active.lines().find(|row| row.contains("vm-import"));
    let id = row.and_then(|row| row.split(' ').next()).expect("it is listed");
    ctl(&cluster, &format!("operation cancel {id}"));
    await_inventory(&cluster, |now| now == before);

    shell(
        &cluster,
        "cd shop; gzip -dc logs.vmdk.gz | head -c 400000 | gzip -1 >a; mv a logs.vmdk.gz",
    );
    fails("shop/shop.ovf --dry-run", "[digest_mismatch]");
    fails("shop/shop.ovf", "[digest_mismatch]");
    shell(&cluster, "rm shop/shop.mf");
    fails("shop/shop.ovf", "the file is truncated");
}
