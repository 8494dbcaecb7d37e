//! Excluded disks, the restore of one disk, protected backups, and backups of a cluster that is shut down.

use super::*;

#[test]
fn an_excluded_disk_is_neither_saved_nor_replaced() {
    let Some(cluster) = with_store_without_guests(Layout::Shared) else {
        return;
    };
    back_up(&cluster);
    cluster.run(&format!("backup exclude {DATA}"));
    let (partial, root) = (back_up(&cluster), cluster.content(ROOT));
    assert_eq!(partial.excluded, [DATA]);
    assert!(
        dump(&cluster, &partial).concat() == root,
        "other data in {partial:?}"
    );

    cluster.run(&format!("backup include {DATA}"));
    let complete = back_up(&cluster);
    let full_reads: Vec<bool> = complete.volumes().map(|disk| disk.full_read.is_some()).collect();
    assert_eq!(full_reads, [false, true], "{complete:?}");
    assert_equal(&cluster, &complete);

    cluster.write(ROOT, 1, 99);
    cluster.write(DATA, 8, 99);
    let data = cluster.content(DATA);
    cluster.run(&format!("backup restore {VM}@{} --as copy", partial.id));
    assert!(cluster.contents("copy").concat() == root, "the new VM differs");
    cluster.run(&format!("backup restore {VM}@{} --yes", partial.id));
    assert_eq!(cluster.disks(VM), [ROOT, DATA]);
    assert!(cluster.contents(VM) == [root, data], "the restored VM differs");
    cluster.await_no_leftovers();
}

#[test]
fn the_restore_of_one_disk_keeps_the_others_and_the_settings() {
    let Some(cluster) = with_store_without_guests(Layout::Local) else {
        return;
    };
    back_up(&cluster);
    cluster.write(ROOT, 1, 99);
    let expected = cluster.contents(VM);
    cluster.write(DATA, 8, 99);
    cluster.run(&format!("vm set {VM} --memory 96"));
    cluster.run(&format!("backup restore {VM}@latest --volume {DATA} --yes"));
    assert!(cluster.contents(VM) == expected, "the volumes differ");
    assert_eq!(cluster.client.vm(VM).unwrap().spec.unwrap().memory_mib, 96);
    assert_equal(&cluster, &back_up(&cluster));
    cluster.await_no_leftovers();
}

#[test]
fn a_protected_backup_is_not_deleted_even_after_its_store_was_added_again() {
    let Some(cluster) = with_store_without_guests(Layout::Shared) else {
        return;
    };
    let (first, contents) = (back_up(&cluster), cluster.contents(VM));
    let name = format!("{VM}@{}", first.id);
    cluster.run(&format!("backup protect {name}"));
    await_backup_event(&cluster, "backup.protected", &first.id);
    let (second, _) = back_up_new_pack(&cluster);
    assert!(
        list(&cluster)
            .iter()
            .map(|backup| backup.protected)
            .eq([false, true])
    );
    let delete = format!("backup delete {name}");
    assert_refused(&cluster, &delete, "backup_protected");

    cluster.await_no_leftovers();
    cluster.run(&format!("backup store remove {STORE}"));
    open_store(&cluster, "--key");
    assert_refused(&cluster, &delete, "backup_protected");
    assert!(
        dump(&cluster, &first) == contents,
        "the protected backup has changed"
    );

    cluster.run(&format!("backup unprotect {name}"));
    cluster.run(&delete);
    assert_eq!(ids(&cluster), [second.id.as_str()]);
    check_repository(&cluster, &second);
}

#[test]
fn a_cluster_that_is_shut_down_takes_and_verifies_a_backup() {
    let Some(cluster) = with_store_without_guests(Layout::Local) else {
        return;
    };
    cluster.run("cluster shutdown --yes");
    assert_equal(&cluster, &back_up(&cluster));
    cluster.run(&format!("backup verify {VM}"));
    let stores: Value = read(&cluster, "store list");
    assert!(
        stores[0]["usage"]["stored_bytes"].as_u64() >= Some(3 * MIB),
        "{stores}"
    );
    let printed = cluster.try_run("cluster start").unwrap();
    assert!(printed.contains("the shutdown has ended"), "{printed}");
}
