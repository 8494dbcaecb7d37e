//! The optimised simulator: a search without seeded bugs must pass, and one with each bug must find it by its rule.

use super::Context;
use super::job::{Job, Load};
use super::process::Slot;
use super::suites::minutes;
use crate::tool::command;
use crate::{Outcome, sim};

/// Seeds of each search.
const SEEDS: &str = "2000";

/// The rules that notice a host that is down although it has, or gets, a valid lease.
const EARLY_HOST_DOWN: &[&str] = &["down-means-expired", "heard-host-is-spared", "harm-has-a-cause"];

/// The seeded bugs that the simulator must find, and the rules that they break.
pub const FOUND_BY: [(&str, &[&str]); 33] = [
    (
        "no-grace-after-mass-loss",
        &["no-needless-restart", "harm-has-a-cause"],
    ),
    ("delays-by-wall-clock", &["wanted-vms-run", "operation-ends"]),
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
];

/// The search without bugs, and one job for each bug.
pub fn jobs(_: &Context) -> Vec<Job<'_>> {
    let clean = Job::new("simulation without bugs", Load::Alone, |slot| {
        search(slot, "").and_then(|output| check_clean(&output)).into()
    });
    let seeded = FOUND_BY.iter().map(|(bug, rules)| {
        Job::new(&format!("simulation finds {bug}"), Load::Alone, move |slot| {
            search(slot, bug)
                .and_then(|output| check_found(&output, rules))
                .into()
        })
    });
    std::iter::once(clean).chain(seeded).collect()
}

fn search(slot: &Slot, bug: &str) -> Outcome<String> {
    slot.run(&sim::build(), minutes(60))?.success()?;
    let mut search = command(sim::program()?, &["--seeds", SEEDS]);
    Ok(slot
        .run(search.env("DROVER_SEEDED_BUG", bug), minutes(40))?
        .output)
}

fn check_clean(output: &str) -> Outcome<()> {
    let summary = output.lines().last().unwrap_or_default();
    let has_passed = summary.starts_with(&format!("{SEEDS} seeds,")) && summary.contains(" 0 violations");
    has_passed.then_some(()).ok_or_else(|| output.to_owned())
}

fn check_found(output: &str, rules: &[&str]) -> Outcome<()> {
    let breaks = |rule| output.contains(&format!(" breaks the rule {rule}:"));
    let is_found = rules.iter().any(breaks);
    is_found
        .then_some(())
        .ok_or_else(|| format!("expected a violation of one of {rules:?}:\n{output}"))
}
