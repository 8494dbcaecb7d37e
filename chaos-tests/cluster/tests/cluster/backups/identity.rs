//! A new cluster that has only the store and its key gives a guest everything by which it recognizes its machine.

use drover_proto::v1::{BootMode, CloudInit};

use super::*;
use crate::storage_cluster::IMAGE;

#[derive(Debug, PartialEq)]
struct Identity {
    uuid: String,
    macs: Vec<String>,
    boot: BootMode,
    /// The slot of each disk, and whether it has the UEFI variables.
    disks: Vec<(u32, bool)>,
    cloud_init: Option<CloudInit>,
    /// The parts of cloud-init's instance ID.
    instance: (String, u64, u64),
}

fn identity(cluster: &Cluster) -> Identity {
    let vm = cluster.client.vm(VM).expect("the VM exists");
    let spec = vm.spec.unwrap_or_default();
    let first_name = Some(vm.instance_name).filter(|name| !name.is_empty());
    let created_ms = Some(vm.instance_ms).filter(|ms| *ms > 0).unwrap_or(vm.created_ms);
    Identity {
        boot: spec.boot(),
        macs: spec.nics.iter().map(|nic| nic.mac.clone()).collect(),
        disks: (spec.disks.iter().map(|disk| (disk.slot, disk.uefi_variables))).collect(),
        instance: (
            first_name.unwrap_or(spec.name),
            created_ms,
            spec.cloud_init_instance,
        ),
        cloud_init: spec.cloud_init,
        uuid: spec.uuid,
    }
}

/// Creates the stopped [`VM`]. Not every KVM can run firmware, so its variables get their data by an adoption.
fn create_uefi_vm(cluster: &StorageCluster) {
    let pool = local_pool(0);
    cluster.create_disk(ROOT, &pool, 4, 1);
    fs::write(cluster.scratch().join("user-data"), "#cloud-config\n").expect("the folder is writable");
    for line in [
        "network create lan --vxlan 7".to_owned(),
        format!("vm create {VM} --boot uefi --memory 128 --disk {ROOT} --nic lan --user-data user-data"),
        format!("vm set {VM} --hostname shop"),
        format!("volume create nvram --image {IMAGE} --pool {pool}"),
    ] {
        cluster.run(&line);
    }
    let content_id = cluster.volume("nvram").content_id;
    cluster.run("volume delete nvram --keep-data");
    cluster.run(&format!(
        "volume adopt {pool} nvram.{content_id} --name nvram --variables-of {VM}"
    ));
    assert_eq!(cluster.disks(VM), [ROOT, "nvram"]);
}

#[test]
fn a_restore_into_a_new_cluster_keeps_uuid_macs_uefi_variables_and_cloud_init() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let Some(old) = StorageCluster::without_guests_or_skip(Layout::Local) else {
        return;
    };
    create_uefi_vm(&old);
    open_store(&old, "--new-key");
    back_up(&old);
    let (before, contents) = (identity(&old), old.contents(VM));
    assert!(
        before.cloud_init.is_some() && before.macs.len() == 1,
        "{before:?}"
    );
    let safe = tempfile::tempdir().unwrap();
    shell(
        &old,
        &format!("cp -a {STORE} {KEY_FILE} {}", safe.path().display()),
    );
    drop(old);

    let new = StorageCluster::without_guests_or_skip(Layout::Local).unwrap();
    shell(&new, &format!("cp -a {}/* .", safe.path().display()));
    open_store(&new, "--key");
    new.run(&format!("backup restore {VM}@latest --yes"));
    assert_eq!(identity(&new), before);
    assert!(
        new.contents(VM) == contents,
        "the disk or the UEFI variables differ"
    );
}
