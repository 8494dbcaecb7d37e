//! Backups and restores of a volume on a real Ceph.

use drover_chaos_cluster::ceph::{Ceph, fetch_or_skip};

use super::*;
use crate::ceph::{POOL, await_writes, with_pool};
use crate::ceph_snapshots::{image_of, save};
use crate::storage_cluster::IMAGE;

/// The content of [`ROOT`], as Ceph's own tool reads it.
fn exported(cluster: &Cluster, ceph: &Ceph) -> Vec<u8> {
    save(cluster, ceph, &image_of(ceph, ROOT), "exported.raw");
    let file = cluster.scratch().join("exported.raw");
    let content = fs::read(&file).expect("the image was exported");
    fs::remove_file(file).expect("the file exists");
    content
}

#[test]
fn a_vm_on_ceph_is_backed_up_incrementally_and_restored() {
    if !require(&[Capability::Restic, Capability::Python]) || !fetch_or_skip() {
        return;
    }
    let Some(mut cluster) = StorageCluster::or_skip(Layout::Shared, 0) else {
        return;
    };
    let ceph = with_pool(&mut cluster);
    await_image(&cluster, IMAGE, |image| !image.blake3.is_empty());
    cluster.run(&format!(
        "volume create {ROOT} --image {IMAGE} --size 16M --pool {POOL}"
    ));
    cluster
        .client
        .await_volume(ROOT, "imported", |volume| !volume.importing);
    let original = exported(&cluster, &ceph);
    cluster.create_vm(VM, &[ROOT]);
    open_store(&cluster, "--new-key");

    let mut console = cluster.boot(VM, 0);
    let first = back_up(&cluster);
    first.assert_full_read();
    assert_consistent_with(&cluster, &first, &original, console.acknowledged());
    let written = await_writes(&cluster, &mut console);
    let second = back_up(&cluster);
    second.assert_increment();
    assert_consistent_with(&cluster, &second, &original, written);

    let written = await_writes(&cluster, &mut console);
    cluster.stop(VM);
    let (stopped, content) = (back_up(&cluster), exported(&cluster, &ceph));
    stopped.assert_increment();
    assert!(
        dump(&cluster, &stopped).concat() == content,
        "other data in {stopped:?}"
    );

    console = cluster.boot(VM, written);
    let later = await_writes(&cluster, &mut console);
    let last = back_up(&cluster);
    last.assert_increment();
    assert_consistent_with(&cluster, &last, &original, later);
    check_repository(&cluster, &last);

    cluster.stop(VM);
    cluster.run(&format!("backup restore {VM}@{} --yes", stopped.id));
    cluster.run("trash empty");
    assert_eq!(cluster.volume(ROOT).pool, POOL);
    assert!(
        exported(&cluster, &ceph) == content,
        "the restored volume differs"
    );
    console = cluster.boot(VM, written);
    assert_sound_at_the_end(&cluster, &mut console);
}
