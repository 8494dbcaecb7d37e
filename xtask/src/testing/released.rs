//! The upgrade tests. The programs of a release are in `<target>/released/<commit>/bin`.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use drover_capabilities::Capability;
use drover_capabilities::releases::{PREVIOUS, RELEASES, TOO_OLD, data_of};

use super::binaries::{Test, judge};
use super::job::Job;
use super::suites::{Entry, RELEASED_VMM, UPGRADE, minutes};
use super::summary::TestResult;
use crate::Outcome;
use crate::artifacts::target_dir;
use crate::tool::{cargo, command, git, show};

/// The feature level that introduced backups of VMs.
const VM_BACKUPS: u32 = 3;
/// The time that two cores need to build one release.
const BUILD_TIME: Duration = minutes(20);
/// In the release's target folder. The last one says that all are there.
const PROGRAMS: [&str; 5] = [
    "debug/ctl",
    "debug/drover-controller",
    "debug/drover-agent",
    "debug/drover-vmm",
    "guest/probe",
];

/// Whether `test` runs for this release: with the stored data of each one, or with the programs of a single one.
fn concerns(test: &Test, release: (&str, u32)) -> bool {
    let is_in = |module| test.id.contains(&format!("::{module}::"));
    if is_in("stored_data") {
        !is_in("vm_backups") || release.1 >= VM_BACKUPS
    } else if is_in("too_old") || is_in("inherited_witnesses") {
        release == TOO_OLD
    } else {
        release == PREVIOUS
    }
}

/// The jobs that run `test` with the programs of a release, or with each archive of stored data.
pub fn jobs(test: &Test) -> impl Iterator<Item = Job<'_>> {
    let releases = RELEASES.into_iter().filter(|release| concerns(test, *release));
    releases.map(move |(commit, level)| {
        let id = format!("{} from {commit}", test.id);
        let run = move |slot: &_, variable, path: Outcome<PathBuf>| match path {
            Ok(path) => judge(
                slot,
                test.command()
                    .env(variable, path)
                    .env("DROVER_RELEASED_LEVEL", level.to_string()),
                UPGRADE.timeout + mixed_time(),
            ),
            Err(why) => TestResult::Failed(why),
        };
        if !test.id.contains("::stored_data::") {
            let job = Job::new(&id, UPGRADE.load, move |slot| {
                run(slot, "DROVER_RELEASED", provide(commit))
            });
            return match test.id.contains("::inherited_witnesses::") || test.id.contains("_without_hosts_") {
                true => job.needing(&[Capability::Namespaces]),
                false => job.needing(&[Capability::Namespaces, Capability::Kvm]),
            };
        }
        // Unlike the programs, the data cannot be built from the commit.
        let Some(archive) = data_of(commit) else {
            return Job::new(&id, UPGRADE.load, |_| {
                TestResult::Skipped(Capability::ReleasedData)
            });
        };
        let archive = fs::canonicalize(&archive).map_err(|error| format!("{}: {error}", archive.display()));
        let job = Job::new(&id, UPGRADE.load, move |slot| {
            run(slot, "DROVER_RELEASED_DATA", archive)
        });
        job.needing(&[Capability::Namespaces])
    })
}

/// The release against whose VMM `test` runs, if it is such a test and the release's archive is offered.
pub fn offered_for(test: &Test) -> Option<&'static str> {
    let mut commits = RELEASES.into_iter().map(|(commit, _)| commit);
    commits.find(|commit| {
        test.id.starts_with(RELEASED_VMM) && test.id.ends_with(*commit) && archive_of(commit).is_some()
    })
}

/// The job that runs a test of the VMM on this machine, with the programs of a release.
pub fn vmm_job<'a>(test: &'a Test, entry: Entry, commit: &'static str) -> Job<'a> {
    let job = Job::new(&test.id, entry.load, move |slot| match provide(commit) {
        Ok(folder) => judge(slot, test.command().env("DROVER_RELEASED", folder), entry.timeout),
        Err(why) => TestResult::Failed(why),
    });
    job.needing(&[Capability::Kvm])
}

/// How long the tests are asked to keep the versions mixed.
fn mixed_time() -> Duration {
    let asked = std::env::var("DROVER_MIXED_MINUTES").unwrap_or_default();
    minutes(asked.parse::<u32>().unwrap_or(0).into())
}

/// The time to build the releases that are not at hand. It prints which ones these are.
pub fn build_time() -> Duration {
    let is_built = |commit| folder_of(commit).is_ok_and(|folder| folder.join("bin/probe").exists());
    let mut time = Duration::ZERO;
    for (commit, _) in [TOO_OLD, PREVIOUS] {
        if archive_of(commit).is_none() && !is_built(commit) {
            eprintln!(
                "The suite upgrade must first build release {commit}, because DROVER_ARCHIVE_{commit} is not set."
            );
            time += BUILD_TIME;
        }
    }
    time
}

/// A tar archive with the release's programs in `bin/`, if the environment names one.
fn archive_of(commit: &str) -> Option<PathBuf> {
    std::env::var_os(format!("DROVER_ARCHIVE_{commit}")).map(PathBuf::from)
}

fn folder_of(commit: &str) -> Outcome<PathBuf> {
    Ok(target_dir()?.join("released").join(commit))
}

fn extract(archive: &Path, folder: &Path) -> Outcome<()> {
    show(command("tar", &["-xf"]).arg(archive).arg("-C").arg(folder))
}

/// The folder of the release's programs, which are unpacked or else built from the commit, once.
pub fn provide(commit: &str) -> Outcome<PathBuf> {
    // Tests run side by side, and must not replace each other's programs.
    static PROVIDED: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let mut provided = PROVIDED.lock().unwrap_or_else(PoisonError::into_inner);
    let folder = folder_of(commit)?;
    let programs = folder.join("bin");
    if provided.iter().any(|other| other == commit) {
        return Ok(programs);
    }
    fs::create_dir_all(&programs).map_err(|error| format!("{}: {error}", programs.display()))?;
    match archive_of(commit) {
        Some(archive) => extract(&archive, &folder)?,
        None if programs.join("probe").exists() => {}
        None => build(commit, &folder)?,
    }
    provided.push(commit.to_owned());
    Ok(programs)
}

fn build(commit: &str, folder: &Path) -> Outcome<()> {
    let (archive, source) = (folder.join("source.tar"), folder.join("source"));
    show(git(&["archive", "--prefix=source/", commit, "-o"]).arg(&archive))?;
    extract(&archive, folder)?;
    for what in [
        // Only with this feature can an agent start without KVM.
        "-p drover-ctl -p drover-controller -p drover-node-agent -p drover-vmm --features drover-node-agent/chaos",
        "-p drover-probe --profile guest",
    ] {
        show(
            cargo()
                .current_dir(&source)
                .args(["build", "--locked", "--target-dir", "target"])
                .args(what.split(' ')),
        )
        .map_err(|why| format!("{why}\nThat version builds on Debian 12."))?;
    }
    let built = PROGRAMS.map(|program| source.join("target").join(program));
    show(command("cp", &["-t"]).arg(folder.join("bin")).args(built))
}
