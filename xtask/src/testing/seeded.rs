//! Seeded bugs: a test must pass without the bug, and with it fail by the rule that the bug violates.

use super::Context;
use super::binaries::judge;
use super::job::{Job, Load};
use super::process::{Slot, first_panic};
use super::suites::minutes;
use super::summary::TestResult;
use crate::Outcome;

/// A seeded bug and the test that catches it.
struct Seeded {
    bug: &'static str,
    /// The test's id.
    test: &'static str,
    /// The messages of the assertions that state the violated rule; one of them must fail.
    rule: &'static [&'static str],
}

const CAUGHT_BY: [Seeded; 10] = [
    Seeded {
        bug: "no-final-dirty-pass",
        test: "drover-chaos-cluster::cluster switchover::what_is_written_between_the_last_round_and_the_pause_is_not_lost",
        rule: &[
            "the guest complains: probe LOST",
            "the guest lost pages",
            "ticks went from",
        ],
    },
    Seeded {
        bug: "resume-before-commit",
        test: "drover-chaos-cluster::cluster switchover::a_target_that_is_ready_does_not_run_before_the_commit",
        rule: &[
            "the target executes before the commit",
            "executes although it may not",
        ],
    },
    Seeded {
        bug: "resume-on-lost-reply",
        test: "drover-chaos-cluster::cluster switchover::a_source_that_lost_its_peer_stays_paused_until_the_outcome",
        rule: &["executes although it may not"],
    },
    Seeded {
        bug: "no-epoch-check",
        test: "drover-state::state migrations::phases::a_commit_for_a_stale_epoch_is_refused",
        rule: &["a commit for a stale epoch was accepted"],
    },
    Seeded {
        bug: "vote-not-synced",
        test: "drover-storage::storage durability::a_saved_vote_survives_a_crash",
        rule: &["a saved vote was lost"],
    },
    Seeded {
        bug: "mirror-misses-writes",
        test: "drover-migration disks::tests::a_flush_covers_the_writes_before_it",
        rule: &["the copy lacks a write"],
    },
    Seeded {
        bug: "no-blocklist",
        test: "drover-chaos-cluster::cluster ceph_fencing::a_paused_writer_that_continues_after_a_takeover_changes_nothing",
        rule: &["a fenced writer overwrote newer data"],
    },
    Seeded {
        bug: "changed-block-lost",
        test: "drover-vmm block::tracker_tests::every_kind_of_change_is_marked",
        rule: &["a changed block has no mark"],
    },
    Seeded {
        bug: "stale-tracking-accepted",
        test: "drover-vmm block::tracker_tests::a_record_is_rejected_after_another_writer",
        rule: &["a stale record was accepted"],
    },
    Seeded {
        bug: "grant-before-apply",
        test: "drover-controller::controller heartbeats::grant_reflects_a_stop_that_is_committed_but_not_applied",
        rule: &["a run was granted after its stop was committed"],
    },
];

/// One job for each bug.
pub fn jobs(context: &Context) -> Vec<Job<'_>> {
    let job = |seeded: &'static Seeded| {
        Job::new(
            &format!("seeded bug {}", seeded.bug),
            Load::Cluster,
            move |slot| run(context, seeded, slot).unwrap_or_else(TestResult::Failed),
        )
    };
    CAUGHT_BY.iter().map(job).collect()
}

fn run(context: &Context, seeded: &Seeded, slot: &Slot) -> Outcome<TestResult> {
    let test = context.tests.iter().find(|test| test.id == seeded.test);
    let mut command = test
        .ok_or(format!("the test {} does not exist", seeded.test))?
        .command();
    match judge(slot, &command, minutes(6)) {
        TestResult::Passed => {}
        TestResult::Failed(why) => return Err(format!("{} fails without the bug: {why}", seeded.test)),
        skipped => return Ok(skipped),
    }
    let broken = slot.run(command.env("DROVER_SEEDED_BUG", seeded.bug), minutes(6))?;
    Ok(check_caught(seeded, broken.status.success(), &broken.output).into())
}

fn check_caught(seeded: &Seeded, has_passed: bool, output: &str) -> Outcome<()> {
    let (_, message) = first_panic(output).unwrap_or_default();
    if has_passed {
        Err(format!("{} passes with the bug", seeded.test))
    } else if seeded.rule.iter().any(|rule| message.contains(rule)) {
        Ok(())
    } else {
        Err(format!(
            "the test failed with {message:?}; expected one of {:?}",
            seeded.rule
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_seeded_bug_has_the_test_that_catches_it() {
        let simulated = super::super::simulated::FOUND_BY.iter().map(|(bug, _)| *bug);
        let named: std::collections::BTreeSet<_> = CAUGHT_BY
            .iter()
            .map(|seeded| seeded.bug)
            .chain(simulated)
            .collect();
        assert_eq!(named, drover_failpoints::SEEDED_BUGS.into_iter().collect());
    }

    #[test]
    fn a_bug_is_caught_only_by_the_assertion_of_its_rule() {
        let failure = |message: &str| {
            let output = format!("running 1 test\nthread 'a' panicked at a.rs:1:1:\n{message}\n");
            check_caught(&CAUGHT_BY[4], false, &output)
        };
        assert_eq!(failure("assertion failed: a saved vote was lost"), Ok(()));
        assert!(failure("waited 40s for a leader\nlog: a saved vote was lost").is_err());
        assert!(check_caught(&CAUGHT_BY[4], false, "a saved vote was lost").is_err());
        assert!(check_caught(&CAUGHT_BY[4], true, "").is_err());
    }
}
