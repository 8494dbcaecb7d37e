//! Compares the reported health with what really restores.

use std::fs;
use std::path::{Path, PathBuf};

use drover_backup::testing::UUID;
use drover_backup::{catalog, store};
use drover_capabilities::{Capability, require};
use drover_proto::Code;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::{RngSeed, TestRunner};

use crate::site::{Site, below, flip, prune_damaged, survey, verify};

/// Four backups in two generations. The second of each shares blocks with the first.
fn two_generations() -> Site {
    let mut site = Site::new(0);
    site.back_up(&[1, 2]);
    site.back_up(&[1, 3]);
    catalog::mark_damaged(&store::open(&site.vm.store).unwrap(), &site.vm.repository, 1).unwrap();
    site.back_up(&[4, 5]);
    site.back_up(&[4, 6]);
    let id = site.id(0);
    site.succeed(|work| work.protect.push(id));
    site
}

/// The paths below the store that contain `part`. Names are random, so a seed must select by generation, kind and size.
fn candidates(root: &Path, part: &str, is_folder: bool) -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(below(root));
    let relative = |path: &Path| path.strip_prefix(root).unwrap().to_str().unwrap().to_owned();
    paths.retain(|path| path.is_dir() == is_folder && relative(path).contains(part));
    paths.sort_by_cached_key(|path| {
        let place: PathBuf = Path::new(&relative(path)).iter().take(4).collect();
        let file = path.metadata().unwrap();
        (place, file.len() / 16_384, file.modified().unwrap())
    });
    paths
}

/// Verifies, and checks that exactly the backups that do not restore are reported.
fn assert_truthful(site: &mut Site, harm: &str) {
    let result = match site.run(verify) {
        Err(error) if error.code == Code::StoreRefused && harm.contains("key-check") => return,
        result => result.unwrap_or_else(|error| panic!("{harm}: {error}")),
    };
    let restorable = site.restorable();
    let lost: Vec<_> = (0..4).filter(|day| !restorable.contains(day)).collect();
    let reported = |site: &Site| site.days(&[&site.health.damaged[..], &site.health.missing].concat());
    assert_eq!(reported(site), lost, "{harm}: {result:?}");
    let code = result.failure.as_ref().map(|failure| failure.code.as_str());
    assert_eq!(code, lost.first().map(|_| "backup_damaged"), "{harm}: {result:?}");
    let newest = result.newest_intact.map(|backup| backup.id);
    assert_eq!(newest, restorable.last().map(|day| site.id(*day)), "{harm}");

    site.succeed(survey);
    assert_eq!(reported(site), lost, "{harm}: after a job that reads no data");
    assert_eq!(site.days(&site.health.protected), [0], "{harm}");
}

#[test]
fn health_matches_the_restores_after_random_damage() {
    if !require(&[Capability::Restic]) {
        return;
    }
    // The empty part selects any path. The others make sure that few cases cover each kind of file.
    let parts = [
        "",
        "",
        "/data/",
        "/data/",
        "/index",
        "/snapshots",
        "/2/keys",
        "/config",
    ];
    let harms = ["flip", "truncate", "remove", "remove the folder"];
    let cases = parts.iter().flat_map(|part| harms.map(|harm| (*part, harm)));
    for (seed, (part, harm)) in (0..).zip(cases) {
        let is_folder = harm == "remove the folder";
        let part = if is_folder && part == "/config" {
            UUID
        } else {
            part
        };
        let mut runner = TestRunner::new(ProptestConfig {
            rng_seed: RngSeed::Fixed(seed),
            max_shrink_iters: 0,
            failure_persistence: None,
            ..ProptestConfig::with_cases(1)
        });
        let outcome = runner.run(&any::<(Index, Index)>(), |(choice, position)| {
            let mut site = two_generations();
            let path = choice
                .get(&candidates(site.folder.path(), part, is_folder))
                .clone();
            let content = fs::read(&path).unwrap_or_default();
            let offset = position.index(content.len().max(1));
            match harm {
                "flip" => flip(&path, offset),
                "truncate" => fs::write(&path, &content[..offset]).unwrap(),
                "remove" => fs::remove_file(&path).unwrap(),
                _ => fs::remove_dir_all(&path).unwrap(),
            }
            assert_truthful(
                &mut site,
                &format!("seed {seed}: {harm} {} at {offset}", path.display()),
            );
            Ok(())
        });
        outcome.unwrap();
    }
}

#[test]
fn a_lost_pack_is_reported_until_it_is_back_and_verified() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let mut site = Site::new(2);
    let content = fs::read(&site.packs[0]).unwrap();
    fs::remove_file(&site.packs[0]).unwrap();
    site.succeed(survey);
    assert_eq!(site.days(&site.health.damaged), [0]);
    assert_eq!(site.back_up(&[9]), 2);
    let failure = site.run(verify).unwrap().failure.unwrap();
    assert!(failure.message.contains(&site.id(0)), "{failure:?}");

    fs::write(&site.packs[0], content).unwrap();
    site.succeed(survey);
    assert_eq!(site.days(&site.health.damaged), [0]);
    site.succeed(verify);
    assert!(site.health.damaged.is_empty() && site.health.damage.is_none());
}

#[test]
fn a_lost_vm_folder_is_reported_but_a_lost_store_fails_the_job() {
    let mut site = Site::new(2);
    fs::remove_dir_all(site.folder.path().join("vms")).unwrap();
    assert_eq!(site.fail(verify), "backup_damaged");
    assert_eq!(site.days(&site.health.missing), [0, 1]);
    let id = site.id(0);
    site.succeed(|work| work.delete.push(id));
    assert_eq!(site.days(&site.health.missing), [1]);

    fs::remove_dir_all(site.folder.path().join("key-check/1")).unwrap();
    assert_eq!(site.run(prune_damaged).unwrap_err().code, Code::StoreRefused);
}

#[test]
fn a_read_only_store_is_verified_unchanged_and_its_owner_may_prune() {
    let mut site = Site::new(3);
    site.settings().read_only = Some(true);
    for file in [site.snapshot(0), site.packs[1].clone(), site.snapshot(2)] {
        fs::remove_file(file).unwrap();
    }
    let (files, last_good) = (below(site.folder.path()), site.id(2));
    site.succeed(|work| work.last_good_backup = last_good);
    assert_eq!(site.fail(verify), "backup_damaged");
    assert_eq!(site.days(&site.health.damaged), [1]);
    assert_eq!(site.days(&site.health.missing), [2]);
    assert_eq!(site.run(prune_damaged).unwrap_err().code, Code::StoreRefused);
    assert_eq!(below(site.folder.path()), files);
}

#[test]
fn a_corrupt_config_is_reported_until_it_can_be_written_again() {
    if !require(&[Capability::Restic]) {
        return;
    }
    let mut site = Site::new(1);
    let config = site.folder.path().join(format!("vms/{UUID}/1/config"));
    flip(&config, 40);
    for (read_only, append_only) in [(true, false), (false, true)] {
        let settings = site.settings();
        (settings.read_only, settings.append_only) = (Some(read_only), append_only);
        for job in [survey, verify] {
            let failure = site.run(job).unwrap().failure.unwrap();
            assert!(
                failure.code == "store_refused" && failure.message.contains("the file config"),
                "{failure:?}"
            );
            assert!(site.health.damaged.is_empty());
        }
    }
    site.settings().append_only = false;
    site.succeed(survey);
    site.settings().read_only = Some(true);
    site.succeed(verify);
    assert_eq!(site.restorable(), [0]);
}
