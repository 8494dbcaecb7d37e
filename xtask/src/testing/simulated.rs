//! Searches with the simulator: one without seeded bugs must pass, and one with each bug must find it by its rule.

use super::Context;
use super::job::{Job, Load};
use super::process::Slot;
use super::suites::minutes;
use crate::tool::{ask, command, git};
use crate::{Outcome, sim};

/// The arguments of a search. The last one is its number of seeds.
const SEEDS: &[&str] = &["--seeds", "2000"];
const CEPH_SEEDS: &[&str] = &["--ceph", "--seeds", "120"];
const MAINTENANCE_SEEDS: &[&str] = &["--maintenance", "--seeds", "200"];
const CEPH_MAINTENANCE_SEEDS: &[&str] = &["--maintenance", "--ceph", "--seeds", "30"];

/// The rules that notice a host that is down although it has, or gets, a valid lease.
const EARLY_HOST_DOWN: &[&str] = &["down-means-expired", "heard-host-is-spared", "harm-has-a-cause"];

/// The seeded bugs that the simulator must find, and the rules that they break.
pub const FOUND_BY: [(&str, &[&str]); 44] = [
    (
        "no-grace-after-mass-loss",
        &["no-needless-restart", "harm-has-a-cause"],
    ),
    (
        "delays-by-wall-clock",
        &["wanted-vms-run", "operation-ends", "failover-in-time"],
    ),
    ("restore-revives-vms", &["stopped-vms-stay-stopped", "one-writer"]),
    ("older-lease-terms-win", &["lease-holds", "one-runner"]),
    (
        "proposals-wait-forever",
        &["each-controller-can-lead", "harm-has-a-cause"],
    ),
    ("purge-before-snapshot", &["controller-runs"]),
    (
        "no-lineage-check",
        &[
            "no-needless-restart",
            "down-means-expired",
            "replicas-agree",
            "acknowledged-commands-stay",
            "ready-means-current",
            "operation-ends",
            "no-panic",
        ],
    ),
    ("no-takeover-check", &["one-runner"]),
    ("off-while-stopping", &["off-means-off"]),
    (
        "first-off-counts",
        &["one-runner", "one-writer", "off-means-off", "down-means-expired"],
    ),
    (
        "bmc-identity-ignored",
        &[
            "harm-has-a-cause",
            "off-means-off",
            "one-runner",
            "one-writer",
            "down-means-expired",
        ],
    ),
    ("move-survives-start", &["no-write-lost"]),
    ("move-keeps-original", &["hosts-can-be-retired"]),
    ("moved-volume-resumes", &["no-write-lost"]),
    ("removal-ignores-data", &["hosts-can-be-retired"]),
    ("slow-syncs-depose-leader", &["harm-has-a-cause"]),
    ("stale-leader-stays-ready", &["ready-means-current"]),
    ("broken-host-attracts-vms", &["failover-in-time"]),
    ("low-priority-takes-room", &["priority-gets-room"]),
    ("hung-vmm-ignored", &["hung-vmm-is-handled"]),
    (
        "shorter-lease-at-once",
        &[
            "down-means-expired",
            "one-runner",
            "harm-has-a-cause",
            "off-means-off",
        ],
    ),
    ("keeper-revives-lease", EARLY_HOST_DOWN),
    ("lease-from-answer", EARLY_HOST_DOWN),
    ("one-silent-witness", EARLY_HOST_DOWN),
    ("no-query-round-trip", EARLY_HOST_DOWN),
    ("own-grants-ignored", EARLY_HOST_DOWN),
    ("old-terms-dropped", EARLY_HOST_DOWN),
    ("witness-restart-is-silence", EARLY_HOST_DOWN),
    (
        "witnesses-on-first-hosts",
        &["failover-in-time", "rebooted-host-joins", "operation-ends"],
    ),
    (
        "reboot-needs-testimony",
        &["rebooted-host-joins", "failover-in-time"],
    ),
    ("ended-runs-ignored", &["failover-in-time"]),
    ("useless-witnesses-stay", &["useless-witnesses-are-dropped"]),
    ("no-query-relay", &["failover-in-time", "rebooted-host-joins"]),
    ("unnamed-run-extended", &["ended-run-is-expired"]),
    ("failed-vms-unlisted", &["down-vm-has-a-problem"]),
    ("successions-forgotten", &["problem-lasts-with-harm"]),
    ("freezes-never-end", &["problems-have-a-cause"]),
    ("ceph-permit-shared", &["one-ceph-permit"]),
    ("ceph-single-yes", &["cleared-means-safe"]),
    ("ceph-stays-safe", &["cleared-means-safe"]),
    ("ceph-flag-forgotten", &["no-forgotten-flag"]),
    ("ceph-permit-kept", &["ceph-drains-end"]),
    ("maintenance-ignores-others", &["maintenance-spares-others"]),
    ("maintenance-exceeds-parallel", &["maintenance-spares-others"]),
];

/// A few seeds that no other commit tries, each twice. It uses the tests' build, because the optimised one takes too long.
pub fn new_seeds(context: &Context) -> Vec<Job<'_>> {
    let job = Job::new("simulation of new seeds", Load::Guest, |slot| {
        let search = || {
            let commit = ask(&mut git(&["rev-parse", "HEAD"])).unwrap_or_default();
            let first = commit
                .get(..8)
                .and_then(|digits| u32::from_str_radix(digits, 16).ok());
            let first = first.unwrap_or(1).to_string();
            let seeds = ["--first", &first, "--twice", "--jobs", "1", "--seeds", "10"];
            let search = command(context.target.join("debug/drover-sim"), &seeds);
            check_clean(&slot.run(&search, minutes(15))?.output, &seeds)
        };
        search().into()
    });
    vec![job]
}

/// The searches of the optimised simulator without bugs, and one job for each bug.
pub fn jobs(_: &Context) -> Vec<Job<'_>> {
    let clean = [
        ("simulation without bugs", SEEDS),
        ("simulation of Ceph without bugs", CEPH_SEEDS),
        ("simulation of maintenance without bugs", MAINTENANCE_SEEDS),
        ("simulation of maintenance with Ceph", CEPH_MAINTENANCE_SEEDS),
    ];
    let clean = clean.into_iter().map(|(name, seeds)| {
        Job::new(name, Load::Alone, move |slot| {
            search(slot, seeds, "")
                .and_then(|output| check_clean(&output, seeds))
                .into()
        })
    });
    let seeded = FOUND_BY.iter().map(|(bug, rules)| {
        Job::new(&format!("simulation finds {bug}"), Load::Alone, move |slot| {
            let seeds = match bug.split('-').next() {
                Some("ceph") => CEPH_SEEDS,
                Some("maintenance") => MAINTENANCE_SEEDS,
                _ => SEEDS,
            };
            search(slot, seeds, bug)
                .and_then(|output| check_found(&output, rules))
                .into()
        })
    });
    clean.chain(seeded).collect()
}

fn search(slot: &Slot, seeds: &[&str], bug: &str) -> Outcome<String> {
    slot.run(&sim::build(), minutes(60))?.success()?;
    let mut search = command(sim::program()?, seeds);
    Ok(slot
        .run(search.env("DROVER_SEEDED_BUG", bug), minutes(40))?
        .output)
}

fn check_clean(output: &str, seeds: &[&str]) -> Outcome<()> {
    let count = seeds.last().copied().unwrap_or_default();
    let summary = output.lines().last().unwrap_or_default();
    let has_passed = summary.starts_with(&format!("{count} seeds,")) && summary.contains(" 0 violations");
    has_passed.then_some(()).ok_or_else(|| output.to_owned())
}

fn check_found(output: &str, rules: &[&str]) -> Outcome<()> {
    let breaks = |rule| output.contains(&format!(" breaks the rule {rule}:"));
    let is_found = rules.iter().any(breaks);
    is_found
        .then_some(())
        .ok_or_else(|| format!("expected a violation of one of {rules:?}:\n{output}"))
}
