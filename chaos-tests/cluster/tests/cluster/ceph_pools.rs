//! Full pools, lost writers, sparse images, namespaces and data pools on a real Ceph, without guests.

use drover_chaos_cluster::await_some;
use drover_chaos_cluster::ceph::{Ceph, RBD_POOL, USER, fetch_or_skip};

use super::ceph::{POOL, await_pool, ctl, with_pool};
use super::ceph_fencing::{ACQUIRE, BLOCK, RELEASE, TRIM, WRITE, Writer, with_image};
use super::*;

const DISCONNECT: u16 = 2;
const HOLDS_WRITES: u16 = 1 << 15;
const HOLE_LENGTH: u16 = 0x4410;
const ENOSPC: u8 = 28;

fn without_guests() -> Option<(Cluster, Ceph)> {
    let mut cluster = fetch_or_skip().then(|| Cluster::without_guests_or_skip(&Settings::default()))??;
    let ceph = with_pool(&mut cluster);
    Some((cluster, ceph))
}

/// Creates a volume of 8 MiB from an image, and returns its content.
fn import(cluster: &Cluster, volume: &str, pool: &str) -> Vec<u8> {
    let (content, file) = (vec![7; 8 << 20], format!("{volume}.raw"));
    cluster.add_image(&file, &content);
    await_image(cluster, &file, |image| !image.blake3.is_empty());
    ctl(
        cluster,
        &format!("volume create {volume} --image {file} --pool {pool}"),
    )
    .expect("the volume is created");
    cluster
        .client
        .await_volume(volume, "imported", |volume| !volume.importing);
    content
}

/// Acquires the disk like a VMM that holds its guest's writes.
fn acquire(writer: &mut Writer, generation: u64, epoch: u64) {
    let token = [generation.to_be_bytes(), epoch.to_be_bytes()].concat();
    writer.send_at((ACQUIRE, HOLDS_WRITES), 0, token.len(), &token);
    assert_eq!(writer.reply(token.len()).expect("it answers"), token);
    // Waits until it has the lock.
    writer.read();
}

/// Releases the disk and lets its process close the image. A killed one would remain a watcher, for which librbd waits 5 s
/// before the next writer can release the lock.
fn release(mut writer: Writer, ceph: &Ceph) {
    writer.send_at((RELEASE, 0), 0, 0, &[]);
    await_no_lock(ceph);
    writer.send_at((DISCONNECT, 0), 0, 0, &[]);
    await_some("the image to be closed", || {
        let status = ceph.run(&format!("rbd status {RBD_POOL}/disk"));
        status.contains("Watchers: none").then_some(()).ok_or(status)
    });
}

fn await_no_lock(ceph: &Ceph) {
    await_some("the lock to be released", || {
        let locks = ceph.run(&format!("rbd lock ls {RBD_POOL}/disk"));
        locks.trim().is_empty().then_some(()).ok_or(locks)
    });
}

pub(super) fn set_full(ceph: &Ceph, is_full: bool) {
    ceph.run(&format!(
        "ceph osd pool set-quota {RBD_POOL} max_objects {}",
        u8::from(is_full)
    ));
    await_some("Ceph to apply the quota", || {
        let pools = ceph.run("ceph osd pool ls detail");
        (pools.contains("full_quota") == is_full)
            .then_some(())
            .ok_or(pools)
    });
}

#[test]
fn a_foreign_image_is_adopted_without_a_copy_once_it_has_no_snapshots() {
    let Some((cluster, ceph)) = without_guests() else {
        return;
    };
    let (source, copy) = (cluster.images().join(".source"), cluster.images().join(".copy"));
    std::fs::write(&source, vec![7; 8 << 20]).expect("the folder is writable");
    ceph.run(&format!("rbd import {} {RBD_POOL}/legacy", source.display()));
    ceph.run(&format!("rbd snap create {RBD_POOL}/legacy@old"));
    let scan = || ctl(&cluster, &format!("pool scan {POOL}")).expect("the pool is scanned");
    assert!(scan().contains("rbd:legacy"));
    let adopt = || ctl(&cluster, &format!("volume adopt {POOL} rbd:legacy --name taken"));
    assert!(adopt().expect_err("it has a snapshot").contains("has snapshots"));
    ceph.run(&format!("rbd snap purge {RBD_POOL}/legacy"));
    adopt().expect("the image is adopted");
    ctl(&cluster, "volume rename taken renamed").expect("the volume is renamed");
    assert!(!scan().contains("legacy") && !scan().contains("taken"));
    let images = ceph.run(&format!("rbd ls {RBD_POOL}"));
    let image = images
        .lines()
        .find(|image| image.contains(".taken."))
        .expect("it was renamed");
    ceph.run(&format!("rbd export {RBD_POOL}/{image} {}", copy.display()));
    assert!(std::fs::read(copy).expect("it was exported") == vec![7; 8 << 20]);
}

/// A refused write leaves an entry in the object map, whose object `rbd flatten` would not copy.
#[test]
fn a_full_pool_refuses_writes_to_a_clone_that_is_later_flattened_without_loss() {
    let Some((cluster, mut ceph)) = with_image() else {
        return;
    };
    ceph.start_manager(&cluster);
    let (file, content) = (cluster.scratch().join("disk.raw"), vec![7; 8 << 20]);
    std::fs::write(&file, &content).unwrap();
    let (disk, parent) = (format!("{RBD_POOL}/disk"), format!("{RBD_POOL}/disk0.removed"));
    let clone = format!("rbd clone --rbd-default-clone-format 2 {parent}@base {disk}");
    ceph.run(&format!("rbd rm {disk}"));
    ceph.run(&format!("rbd import {} {parent}", file.display()));
    ceph.run(&format!("rbd snap create {parent}@base"));
    ceph.run(&clone);
    let mut first = Writer::of(&cluster, &ceph, "disk");
    acquire(&mut first, 0, 1);
    release(first, &ceph);

    set_full(&ceph, true);
    let mut holding = Writer::of(&cluster, &ceph, "disk");
    acquire(&mut holding, 0, 2);
    holding.send_at((WRITE, 0), 0, BLOCK, &[1; BLOCK]);
    assert_eq!(holding.error().unwrap(), ENOSPC);
    holding.send_at((TRIM, 0), 4 << 20, 4 << 20, &[]);
    assert_eq!((holding.error().unwrap(), holding.read()), (0, 7));
    release(holding, &ceph);
    let mut older = Writer::of(&cluster, &ceph, "disk");
    assert_eq!(older.acquire(3), 3);
    older.send_at((WRITE, 0), 0, BLOCK, &[1; BLOCK]);
    assert!(older.error().is_err(), "an older VMM gets no answer");
    await_no_lock(&ceph);
    assert_eq!(ceph.run("ceph osd blocklist ls").trim(), "");

    set_full(&ceph, false);
    ceph.run(&format!("{clone}.pin"));
    ceph.run(&format!("rbd snap rm {parent}@base"));
    let mut last = Writer::of(&cluster, &ceph, "disk");
    acquire(&mut last, 0, 4);
    await_some("the pin and the parent to be removed", || {
        let images = ceph.run(&format!("rbd ls {RBD_POOL}"));
        (images.trim() == "disk").then_some(()).ok_or(images)
    });
    std::fs::remove_file(&file).unwrap();
    ceph.run(&format!("rbd export {disk} {}", file.display()));
    assert!(std::fs::read(&file).unwrap() == content);
    last.write(1).unwrap();
}

#[test]
fn one_query_finds_the_end_of_a_long_hole() {
    let Some((cluster, ceph)) = with_image() else {
        return;
    };
    ceph.run(&format!("rbd resize --size 1T {RBD_POOL}/disk"));
    let (mut writer, data_at) = (Writer::of(&cluster, &ceph, "disk"), 100_u64 << 30);
    writer.acquire(1);
    writer.send_at((WRITE, 0), data_at, BLOCK, &[1; BLOCK]);
    writer.reply(0).unwrap();
    writer.send_at((HOLE_LENGTH, 0), 0, 0, &[]);
    assert_eq!(writer.reply(8).unwrap(), data_at.to_be_bytes());
}

#[test]
fn a_move_fences_a_lost_writer_but_never_one_of_a_later_generation() {
    let Some((cluster, ceph)) = without_guests() else {
        return;
    };
    ceph.run("ceph config set osd osd_client_watch_timeout 8");
    let contents = ["started", "lost"].map(|volume| import(&cluster, volume, POOL));
    let images = ceph.run(&format!("rbd ls {RBD_POOL}"));
    for (volume, later_by) in [("started", 1), ("lost", 0)] {
        let part = format!(".{volume}.");
        let image = images.lines().find(|image| image.contains(&part)).unwrap();
        let listed = cluster.client.await_volume(volume, "listed", |_| true);
        let generation = listed.writer_generation + later_by;
        // It is killed when it is dropped.
        acquire(&mut Writer::of(&cluster, &ceph, image), generation, 1);
    }
    ctl(&cluster, "volume move lost --pool default").unwrap();
    assert!(std::fs::read(cluster.volume_file("lost")).unwrap() == contents[1]);
    let refused = ctl(&cluster, "volume move started --pool default").unwrap_err();
    assert!(refused.contains("started meanwhile"), "{refused}");
    assert_eq!(ceph.run("ceph osd blocklist ls").lines().count(), 1);
}

#[test]
fn volumes_from_one_image_are_clones_of_a_base_that_goes_with_the_last_of_them() {
    let Some((cluster, ceph)) = without_guests() else {
        return;
    };
    let bases = || -> Vec<String> {
        let images = ceph.run(&format!("rbd ls {RBD_POOL}"));
        let bases = images.lines().filter(|image| image.contains(".base_"));
        bases.map(str::to_owned).collect()
    };
    let mut content = import(&cluster, "first", POOL);
    let [base]: [String; 1] = bases().try_into().unwrap();
    // A killed agent has left an incomplete base, which sorts first.
    let incomplete = format!("{}.0.host9-1", base.rsplitn(3, '.').last().unwrap());
    ceph.run(&format!("rbd create --size 8M {RBD_POOL}/{incomplete}"));
    let create = format!("volume create second --image first.raw --size 20M --pool {POOL}");
    ctl(&cluster, &create).unwrap();
    cluster
        .client
        .await_volume("second", "imported", |volume| !volume.importing);
    assert_eq!(bases(), [base.as_str()]);
    let clones = ceph.run(&format!("rbd children {RBD_POOL}/{base}@base"));
    let second = clones.lines().find(|clone| clone.contains(".second.")).unwrap();
    assert!(ceph.run(&format!("rbd info {second}")).contains("size 20 MiB"));
    assert!(ctl(&cluster, "pool list").unwrap().contains("instant"));

    cluster.client.delete_volume("first", true).unwrap();
    ctl(&cluster, "volume move second --pool default").unwrap();
    content.resize(20 << 20, 0);
    assert!(std::fs::read(cluster.volume_file("second")).unwrap() == content);
    await_some("the base to be removed", || {
        let objects = ceph.run(&format!("rados -p {RBD_POOL} ls"));
        let is_left = objects.contains(".base_") || objects.contains("rbd_data");
        (!is_left).then_some(()).ok_or(objects)
    });
}

#[test]
fn a_pool_uses_its_namespace_and_data_pool_and_hosts_say_what_is_wrong_with_them() {
    let Some((cluster, ceph)) = without_guests() else {
        return;
    };
    ceph.run("ceph osd pool create coded 1 1 erasure");
    ceph.run("ceph osd pool create bulk 1");
    ceph.run("rbd pool init bulk");
    ceph.run(&format!("rbd namespace create {RBD_POOL}/coded"));
    let files = format!(
        "--ceph {} --keyring {}",
        ceph.conf().display(),
        ceph.keyring().display()
    );
    let cases = [
        ("only-coded", "coded".to_owned(), "is erasure-coded"),
        (
            "coded",
            format!("{RBD_POOL} --namespace coded --data-pool coded"),
            "allows no overwrites",
        ),
        (
            "team",
            format!("{RBD_POOL} --namespace team --data-pool bulk"),
            "rbd namespace create",
        ),
    ];
    for (name, place, _) in &cases {
        ctl(
            &cluster,
            &format!("pool add {name} {files} --ceph-user {USER} --rbd-pool {place}"),
        )
        .unwrap();
    }
    for (name, _, problem) in &cases {
        await_pool(&cluster, name, problem);
    }
    ceph.run(&format!("rbd namespace create {RBD_POOL}/team"));
    await_pool(&cluster, "team", "");
    import(&cluster, "copy", "team");
    assert_eq!(ceph.run(&format!("rbd ls {RBD_POOL}")).trim(), "");
    assert!(ceph.run(&format!("rbd ls {RBD_POOL}/team")).contains(".copy."));
    assert!(ceph.run("rados -p bulk -N team ls").contains("rbd_data"));
}
