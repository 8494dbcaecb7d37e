//! Runs many seeds and sums them up.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use drover_failpoints::SEEDED_BUGS;

use crate::Arguments;
use crate::child::{Child, Output, next_outcome};
use crate::identities::Identities;
use crate::timeline::{Outcome, Violation, print_line};
use crate::{checks, shape, users};

/// In so many seeds the cluster must accept each kind of command and meet each kind of deadline at least once; otherwise
/// the generator is useless.
const SEEDS_FOR_ALL_COMMANDS: u64 = 1_000;
/// The same for the commands and goals of runs with Ceph. So many have each opening with each kind of Ceph.
const SEEDS_FOR_CEPH_GOALS: u64 = 30;
/// The same for the commands and goals of maintenance runs.
const SEEDS_FOR_MAINTENANCE_GOALS: u64 = 200;
/// Seeds that the summary names for each broken rule.
const SEEDS_SHOWN: usize = 10;
const FOLDER_PREFIX: &str = "drover-sim-";

/// The sums of all runs.
#[derive(Default)]
struct Totals {
    seeds: u64,
    maintenance_seeds: u64,
    simulated: Duration,
    faults: BTreeMap<String, u64>,
    accepted: BTreeMap<String, u64>,
    met: BTreeMap<String, u64>,
    violations: u64,
    /// The seeds that have broken each rule.
    broken: BTreeMap<String, Vec<u64>>,
}

impl Totals {
    fn add(&mut self, seed: u64, outcome: &Outcome) {
        self.seeds += 1;
        self.maintenance_seeds += u64::from(shape::is_maintenance_seed(seed));
        self.simulated += outcome.simulated;
        for (sums, counts) in [
            (&mut self.faults, &outcome.faults),
            (&mut self.accepted, &outcome.accepted),
            (&mut self.met, &outcome.met),
        ] {
            for (name, count) in counts {
                *sums.entry(name.clone()).or_default() += count;
            }
        }
    }

    fn report(&mut self, seed: u64, violation: &Violation) {
        self.violations += 1;
        let bug = Some(seeded_bug()).filter(|bug| !bug.is_empty());
        let bug = bug.map_or(String::new(), |bug| format!("DROVER_SEEDED_BUG={bug} "));
        let seeds = self.broken.entry(violation.rule.clone()).or_default();
        seeds.push(seed);
        if seeds.len() == 1 {
            print_line(&violation.timeline);
        }
        print_line(&format!(
            "seed {seed} breaks the rule {}: {}",
            violation.rule, violation.what
        ));
        print_line(&format!("replay: {bug}cargo xtask sim --seed {seed}\n"));
    }

    fn check_coverage(&mut self, has_ceph: bool) {
        let methods = users::methods()
            .filter(|method| users::ceph::METHODS.contains(method) == has_ceph)
            .filter(|method| users::maintenance::methods().all(|other| other != *method));
        let (seeds_min, goals): (u64, Vec<&str>) = match has_ceph {
            true => (SEEDS_FOR_CEPH_GOALS, checks::CEPH_GOALS.into()),
            false => (
                SEEDS_FOR_ALL_COMMANDS,
                checks::deadline_rules()
                    .chain(checks::BACKUP_GOALS)
                    .chain(checks::PROBLEM_GOALS)
                    .collect(),
            ),
        };
        if self.seeds - self.maintenance_seeds >= seeds_min {
            self.require(methods, &goals);
        }
        if self.maintenance_seeds >= SEEDS_FOR_MAINTENANCE_GOALS && !has_ceph {
            self.require(users::maintenance::methods(), &checks::MAINTENANCE_GOALS);
        }
    }

    fn require(&mut self, methods: impl Iterator<Item = &'static str>, goals: &[&'static str]) {
        let unused: Vec<_> = methods
            .filter(|method| !self.accepted.contains_key(*method))
            .chain(goals.iter().copied().filter(|goal| !self.met.contains_key(*goal)))
            .collect();
        if !unused.is_empty() {
            self.violations += 1;
            print_line(&format!(
                "the search has never reached these commands and deadlines: {}",
                unused.join(", ")
            ));
        }
    }
}

/// The folder for all files, in memory if possible. Removed when dropped; that of a killed search by the next one.
struct Scratch(PathBuf);

impl Scratch {
    fn new() -> std::io::Result<Self> {
        let parent = Some(PathBuf::from("/dev/shm")).filter(|memory| memory.is_dir());
        let parent = parent.unwrap_or_else(std::env::temp_dir);
        // Process ids mean something only in their namespace.
        let prefix = format!(
            "{FOLDER_PREFIX}{:020}-",
            std::fs::metadata("/proc/self/ns/pid")?.ino()
        );
        for entry in std::fs::read_dir(&parent)?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let pid = name.strip_prefix(&prefix).and_then(|pid| pid.parse::<u32>().ok());
            if pid
                .is_some_and(|pid| pid == std::process::id() || !Path::new(&format!("/proc/{pid}")).exists())
            {
                drop(Self(entry.path()));
            }
        }
        // Of equal length in all searches, because paths are part of messages.
        let folder = parent.join(format!("{prefix}{:08}", std::process::id()));
        std::fs::create_dir(&folder)?;
        Ok(Self(folder))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // What remains, the next search removes.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// The name of the seeded bug that is switched on; empty if none is.
fn seeded_bug() -> String {
    std::env::var("DROVER_SEEDED_BUG").unwrap_or_default()
}

/// Runs the seeds and prints the results. Returns whether all rules held.
pub fn search(arguments: &Arguments) -> anyhow::Result<bool> {
    let bug = seeded_bug();
    let is_known = bug.is_empty() || SEEDED_BUGS.contains(&bug.as_str());
    ensure!(
        is_known,
        "DROVER_SEEDED_BUG is {bug:?}, expected one of {}",
        SEEDED_BUGS.join(", ")
    );
    let scratch = Scratch::new().context("cannot make a temporary folder")?;
    let identities = &*Box::leak(Box::new(Identities::issue(&scratch.0)?));
    let output = Output {
        timeline: arguments.seed.is_some(),
        logs: arguments.logs,
    };
    let times = if arguments.twice { 2 } else { 1 };
    let mut runs = arguments
        .seeds()
        .flat_map(|seed| (0..times).map(move |time| (seed, time)));
    let (mut children, mut totals, mut traces) = (Vec::new(), Totals::default(), BTreeMap::new());
    let (began, jobs) = (Instant::now(), arguments.jobs());
    loop {
        let goes_on = (totals.violations == 0 || arguments.keep_going) && !arguments.is_over(began.elapsed());
        while let Some((seed, time)) = (goes_on && children.len() < jobs).then(|| runs.next()).flatten() {
            let folder = scratch.0.join(format!("{seed:020}-{time}"));
            children.push(Child::start(seed, identities, &folder, output)?);
        }
        if children.is_empty() {
            break;
        }
        let (seed, mut outcome) = next_outcome(&mut children)?;
        match arguments
            .twice
            .then(|| traces.insert(seed, outcome.trace))
            .flatten()
        {
            Some(first) if first == outcome.trace => continue,
            Some(first) => {
                outcome.violation = Some(Violation {
                    rule: "seed-replays".to_owned(),
                    what: format!("two runs have the traces {first:016x} and {:016x}", outcome.trace),
                    timeline: String::new(),
                });
            }
            None => totals.add(seed, &outcome),
        }
        if let Some(violation) = &outcome.violation {
            totals.report(seed, violation);
        }
        if output.timeline {
            print_line(&format!("trace {:016x}", outcome.trace));
        }
    }
    totals.check_coverage(arguments.first_seed() >= shape::CEPH_SEEDS);
    for (rule, seeds) in totals.broken.iter().filter(|_| arguments.keep_going) {
        let first = &seeds[..seeds.len().min(SEEDS_SHOWN)];
        print_line(&format!(
            "{:8} violations of {rule}, first in the seeds {first:?}",
            seeds.len()
        ));
    }
    if arguments.counts {
        let counts = totals.faults.iter().chain(&totals.accepted).chain(&totals.met);
        counts.for_each(|(name, count)| print_line(&format!("{count:8} {name}")));
    }
    let (simulated_s, faults) = (
        totals.simulated.as_secs_f64(),
        totals.faults.values().sum::<u64>(),
    );
    print_line(&format!(
        "{} seeds, {:.1} simulated hours, {faults} faults, {} violations; {:.0} simulated seconds per CPU-second",
        totals.seeds,
        simulated_s / 3_600.0,
        totals.violations,
        simulated_s * f64::from(times) / children_cpu_s()?
    ));
    Ok(totals.violations == 0)
}

/// The CPU time of all ended children: fields 16 and 17 of proc_pid_stat(5), in hundredths of a second.
fn children_cpu_s() -> anyhow::Result<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let ticks: Result<Vec<f64>, _> = fields.skip(13).take(2).map(str::parse).collect();
    Ok(ticks?.iter().sum::<f64>().max(1.0) / 100.0)
}
