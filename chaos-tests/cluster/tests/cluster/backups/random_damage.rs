//! Damages a store at random, and compares the status and the list with what really restores.

use std::path::Path;

use drover_probe::pattern::Random;

use super::*;

/// Selects other cases, as in all property tests.
const SEED_VARIABLE: &str = "PROPTEST_RNG_SEED";
/// Each round harms a path that contains one of these, so that a few rounds cover each kind of file.
const PARTS: [&str; 6] = ["/data/", "/snapshots/", "/index/", "/keys/", "/", "/"];
const HARMS: [Harm; 4] = [Harm::Flip, Harm::Remove, Harm::Truncate, Harm::RemoveFolder];
/// An intact copy of the store.
const COPY: &str = "copy";

#[derive(Clone, Copy, Debug)]
enum Harm {
    Flip,
    Truncate,
    Remove,
    /// Removes one of the folders above the file.
    RemoveFolder,
}

struct Saved {
    id: String,
    contents: Vec<Vec<u8>>,
}

/// Three backups, the newest first. The older two are in the first generation, and share blocks.
fn two_generations(cluster: &StorageCluster) -> [Saved; 3] {
    let saved = |backup: Backup| Saved {
        id: backup.id,
        contents: cluster.contents(VM),
    };
    let first = saved(back_up(cluster));
    let (second, pack) = back_up_new_pack(cluster);
    let (second, data) = (saved(second), fs::read(&pack).expect("the pack is readable"));
    fs::remove_file(&pack).expect("the pack can be removed");
    assert_refused(cluster, &format!("backup verify {VM}"), "backup_damaged");
    fs::write(&pack, data).expect("the pack can be written");
    write_noise(cluster, ROOT, 1, 5);
    let third = back_up(cluster);
    assert_eq!(third.generation, 2, "{third:?}");
    // A new generation makes the leader schedule a verification, which finds the pack again.
    await_problems(cluster, &[]);
    cluster.await_no_leftovers();
    [saved(third), second, first]
}

/// The paths of the files, relative to the store. Names are random, so a seed must select by generation, kind and size.
fn candidates(store: &Path) -> Vec<PathBuf> {
    let files = files_in(store);
    let relative = files.iter().map(|file| {
        file.strip_prefix(store)
            .expect("the file is in the store")
            .to_owned()
    });
    // Without the key check a verification is retried for over a minute, so the test removes it separately.
    let mut paths: Vec<_> = relative.filter(|path| !path.starts_with("key-check")).collect();
    paths.sort_by_cached_key(|path| {
        let file = store.join(path).metadata().expect("the file exists");
        let place: PathBuf = path
            .parent()
            .expect("the file is in a folder")
            .iter()
            .take(4)
            .collect();
        (
            place,
            file.len() / MIB,
            file.modified().expect("the file has a time"),
        )
    });
    paths
}

fn index_below(random: &mut Random, limit: usize) -> usize {
    usize::try_from(random.below(limit as u64)).expect("it is below the limit")
}

fn inflict(harm: Harm, store: &Path, path: &Path, random: &mut Random) {
    let file = store.join(path);
    let mut data = fs::read(&file).expect("the file is readable");
    let at = index_below(random, data.len());
    eprintln!("{harm:?}: {} at {at}", path.display());
    match harm {
        Harm::Flip => {
            data[at] ^= 1;
            fs::write(file, data)
        }
        Harm::Truncate => fs::write(file, &data[..at]),
        Harm::Remove => fs::remove_file(file),
        Harm::RemoveFolder => {
            let levels = 1 + index_below(random, path.iter().count() - 1);
            let folder = file.ancestors().nth(levels).expect("the folder is in the store");
            eprintln!("removing {}", folder.display());
            fs::remove_dir_all(folder)
        }
    }
    .expect("the store is writable");
}

/// Whether the backup restores, as a new VM.
fn restores(cluster: &StorageCluster, saved: &Saved, round: usize) -> bool {
    let name = format!("round{round}-{}", saved.id);
    let result = cluster.try_run(&format!("backup restore {VM}@{} --as {name}", saved.id));
    match &result {
        Ok(_) => assert!(cluster.contents(&name) == saved.contents, "{name} has other data"),
        Err(why) => assert!(
            why.contains("[backup_damaged]") || why.contains("[backup_not_found]"),
            "{why}"
        ),
    }
    result.is_ok()
}

/// Verifies, and checks that exactly the backups that do not restore are reported. Returns their number.
fn assert_truthful(cluster: &StorageCluster, backups: &[Saved], round: usize) -> usize {
    // Listings and restores report damage too, so the status is read before them.
    let verified = cluster.try_run(&format!("backup verify {VM}"));
    let status: Value = read(cluster, &format!("status {VM}"));
    let table = cluster
        .try_run(&format!("backup status {VM}"))
        .expect("the status is shown");
    let listing = cluster
        .ctl()
        .args(["backup", "list", VM, "--json"])
        .output()
        .expect("ctl starts");
    let listed: Vec<Backup> = match listing.status.success() {
        true => serde_json::from_slice(&listing.stdout).expect("the list is JSON"),
        false => Vec::new(),
    };
    let warnings = String::from_utf8_lossy(&listing.stderr);

    let mut intact = Vec::new();
    for saved in backups {
        let (id, is_lost) = (saved.id.as_str(), !restores(cluster, saved, round));
        assert_eq!(
            status[0]["problems"].to_string().contains(id),
            is_lost,
            "{id}: {status}"
        );
        match listed.iter().find(|backup| backup.id == id) {
            Some(backup) => assert_eq!(backup.damage.is_some(), is_lost, "{backup:?}"),
            None => assert!(
                is_lost && warnings.contains(id),
                "{id} is not listed: {listing:?}"
            ),
        }
        intact.extend((!is_lost).then_some(id));
    }
    let lost = backups.len() - intact.len();
    eprintln!("{lost} backups are lost");
    assert_eq!(verified.is_ok(), lost == 0, "{verified:?}");
    assert_eq!(
        table.split_whitespace().any(|word| word == "manual"),
        lost == 0,
        "{table}"
    );
    assert_eq!(
        status[0]["last_good"]["id"].as_str(),
        intact.first().copied(),
        "{status}"
    );
    lost
}

#[test]
fn the_status_and_the_list_match_the_restores_after_random_damage() {
    let Some(cluster) = with_store_without_guests(Layout::Shared) else {
        return;
    };
    cluster.run(&format!("vm set {VM} --label backup=none"));
    let seed = std::env::var(SEED_VARIABLE).map_or(1, |seed| seed.parse().expect("the seed is a number"));
    eprintln!("replay with {SEED_VARIABLE}={seed}");
    let mut random = Random::new(seed);
    let backups = two_generations(&cluster);
    let store = cluster.scratch().join(STORE);
    shell(&cluster, &format!("cp -a {STORE} {COPY}"));

    let harms = HARMS
        .into_iter()
        .cycle()
        .skip(index_below(&mut random, HARMS.len()));
    let mut lost = 0;
    for (round, (part, harm)) in PARTS.into_iter().zip(harms).enumerate() {
        let mut paths = candidates(&cluster.scratch().join(COPY));
        paths.retain(|path| path.to_string_lossy().contains(part));
        let path = &paths[index_below(&mut random, paths.len())];
        inflict(harm, &store, path, &mut random);
        lost += assert_truthful(&cluster, &backups, round);
        // The next verification must notice this repair.
        cluster.await_no_leftovers();
        shell(&cluster, &format!("cp -aT {COPY} {STORE}"));
    }
    assert!(lost > 0, "no harm has affected a backup");
    assert_eq!(assert_truthful(&cluster, &backups, PARTS.len()), 0);

    for line in [
        format!("backup list {VM}"),
        format!("backup restore {VM}@latest --yes"),
    ] {
        shell(&cluster, &format!("rm -r {STORE}/key-check"));
        cluster.try_run(&line).unwrap_err();
        await_problems(&cluster, &["store-failed"]);
        shell(&cluster, &format!("cp -a {COPY}/key-check {STORE}"));
        cluster.run("backup list");
        await_problems(&cluster, &[]);
    }
}
