//! Computes when a backup policy runs. Pure, but outside `apply`, because time zone rules differ between versions.
//!
//! The latest scheduled time after a policy's `since_ms` is due, so missed runs coalesce and a new leader repeats none.
//! A backward clock step moves `since_ms` too. The times of the last two runs are not due again, nor is a time less than
//! half the usual interval after the last run.

use drover_proto::v1::{AdvanceBackupPolicy, BackupPolicy, StoredBackupPolicy};

use crate::calendar::Calendar;

fn calendar(policy: &BackupPolicy) -> Calendar<'_> {
    Calendar {
        times: &policy.times,
        days: &policy.days,
        time_zone: &policy.time_zone,
    }
}

/// The first scheduled time after `now_ms`.
pub(crate) fn next_run_ms(policy: &BackupPolicy, now_ms: u64) -> Option<u64> {
    calendar(policy).next_ms(now_ms)
}

/// The command that the policy needs at the cluster's time `now_ms`, if any.
pub(crate) fn advance(stored: &StoredBackupPolicy, now_ms: u64) -> Option<AdvanceBackupPolicy> {
    let policy = stored.policy.as_ref().filter(|policy| !policy.paused)?;
    let (to_ms, runs) = if now_ms < stored.since_ms {
        // The clock stepped back. Rewind `since_ms` if waiting for the clock to catch up would skip runs.
        (next_run_ms(policy, now_ms)? < stored.since_ms).then_some((now_ms, false))?
    } else {
        let run_ms = calendar(policy)
            .latest_ms(now_ms)
            .filter(|run_ms| *run_ms > stored.since_ms)?;
        let has_run = [policy.last_run_ms, stored.previous_run_ms].contains(&run_ms);
        let interval_ms = calendar(policy)
            .latest_ms(run_ms - 1)
            .map_or(0, |before_ms| run_ms - before_ms);
        let is_early = stored.since_ms < policy.last_run_ms && run_ms - stored.since_ms < interval_ms / 2;
        (run_ms, !has_run && !is_early)
    };
    Some(AdvanceBackupPolicy {
        name: policy.name.clone(),
        since_ms: stored.since_ms,
        to_ms,
        runs,
    })
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    const MINUTE_MS: usize = 60_000;

    /// `time` is in UTC, such as "2027-03-28T01:30".
    fn ms(time: &str) -> u64 {
        let time: Timestamp = format!("{time}:00Z").parse().unwrap();
        time.as_millisecond().try_into().unwrap()
    }

    fn policy(time_zone: &str, time: &str, days: &[&str], created: &str) -> StoredBackupPolicy {
        StoredBackupPolicy {
            policy: Some(BackupPolicy {
                times: vec![time.into()],
                days: days.iter().map(|day| (*day).to_owned()).collect(),
                time_zone: time_zone.into(),
                ..BackupPolicy::default()
            }),
            since_ms: ms(created),
            ..StoredBackupPolicy::default()
        }
    }

    /// Returns the start times of the runs between `from` and `to`. Each check uses only the stored state, as a new
    /// leader would.
    fn runs(stored: &mut StoredBackupPolicy, from: &str, to: &str) -> Vec<u64> {
        let mut begun = Vec::new();
        for now_ms in (ms(from)..ms(to)).step_by(10 * MINUTE_MS) {
            while let Some(command) = advance(stored, now_ms) {
                stored.since_ms = command.to_ms;
                if command.runs {
                    let last_run_ms = &mut stored.policy.as_mut().unwrap().last_run_ms;
                    stored.previous_run_ms = std::mem::replace(last_run_ms, command.to_ms);
                    begun.push(now_ms);
                }
            }
        }
        begun
    }

    #[test]
    fn backup_scheduled_in_a_daylight_saving_gap_runs_after_the_gap() {
        let mut stored = policy("Europe/Berlin", "02:30", &[], "2027-03-27T00:00");
        assert_eq!(
            runs(&mut stored, "2027-03-27T00:00", "2027-03-30T00:00"),
            ["2027-03-27T01:30", "2027-03-28T01:30", "2027-03-29T00:30"].map(ms)
        );
    }

    #[test]
    fn a_time_that_daylight_saving_repeats_runs_once() {
        let mut stored = policy("Europe/Berlin", "02:30", &[], "2027-10-30T00:00");
        assert_eq!(
            runs(&mut stored, "2027-10-30T00:00", "2027-11-02T00:00"),
            ["2027-10-30T00:30", "2027-10-31T00:30", "2027-11-01T01:30"].map(ms)
        );
    }

    #[test]
    fn missed_runs_coalesce_into_one_run() {
        let mut stored = policy("UTC", "02:00", &[], "2027-01-01T12:00");
        assert_eq!(
            runs(&mut stored, "2027-02-09T12:00", "2027-02-10T12:00"),
            ["2027-02-09T12:00", "2027-02-10T02:00"].map(ms)
        );
    }

    #[test]
    fn backward_clock_step_does_not_repeat_the_last_run() {
        let mut stored = policy("UTC", "02:00", &[], "2027-01-01T00:00");
        assert_eq!(runs(&mut stored, "2027-01-01T00:00", "2027-01-01T03:00").len(), 1);
        assert_eq!(
            runs(&mut stored, "2026-12-31T20:00", "2027-01-02T03:00"),
            [ms("2027-01-02T02:00")]
        );
    }

    #[test]
    fn backward_clock_step_does_not_repeat_the_last_two_runs() {
        let mut stored = policy("UTC", "02:00", &[], "2027-01-01T00:00");
        assert_eq!(runs(&mut stored, "2027-01-01T00:00", "2027-01-02T03:00").len(), 2);
        assert_eq!(
            runs(&mut stored, "2026-12-31T20:00", "2027-01-03T03:00"),
            [ms("2027-01-03T02:00")]
        );
    }

    #[test]
    fn large_backward_clock_step_neither_repeats_nor_skips_the_next_run() {
        for (from, to, next) in [
            ("2027-01-09T03:00", "2027-01-02T01:00", "2027-01-03T02:00"),
            ("2027-01-10T01:00", "2027-01-02T03:00", "2027-01-02T03:00"),
        ] {
            let mut stored = policy("UTC", "02:00", &[], "2027-01-01T00:00");
            assert_eq!(runs(&mut stored, "2027-01-01T00:00", from).len(), 9);
            // Shift `since_ms` as the `SetClock` command does.
            stored.since_ms -= ms(from) - ms(to);
            assert_eq!(runs(&mut stored, to, "2027-01-04T00:00")[0], ms(next));
        }
    }

    #[test]
    fn backup_is_not_repeated_after_the_clock_was_a_year_behind() {
        let mut stored = policy("UTC", "02:00", &[], "2027-01-01T00:00");
        assert_eq!(runs(&mut stored, "2027-01-01T00:00", "2027-01-01T03:00").len(), 1);
        assert!(runs(&mut stored, "2026-01-01T12:00", "2026-01-01T13:00").is_empty());
        assert_eq!(
            runs(&mut stored, "2027-01-01T04:00", "2027-01-02T03:00"),
            [ms("2027-01-02T02:00")]
        );
    }

    #[test]
    fn backups_run_on_schedule_after_the_clock_was_a_year_ahead() {
        let mut stored = policy("UTC", "02:00", &[], "2027-01-01T12:00");
        assert_eq!(runs(&mut stored, "2028-01-01T12:00", "2028-01-01T13:00").len(), 1);
        assert_eq!(
            runs(&mut stored, "2027-01-01T13:00", "2027-01-03T12:00"),
            ["2027-01-02T02:00", "2027-01-03T02:00"].map(ms)
        );
    }

    #[test]
    fn weekdays_are_evaluated_in_the_policy_time_zone() {
        let mut stored = policy("Asia/Tokyo", "02:00", &["mon"], "2027-01-01T00:00");
        assert_eq!(
            runs(&mut stored, "2027-01-01T00:00", "2027-01-12T00:00"),
            ["2027-01-03T17:00", "2027-01-10T17:00"].map(ms)
        );
        let policy = stored.policy.as_mut().unwrap();
        assert_eq!(
            next_run_ms(policy, ms("2027-01-10T17:00")),
            Some(ms("2027-01-17T17:00"))
        );
        policy.paused = true;
        assert_eq!(advance(&stored, ms("2027-02-01T00:00")), None);
    }
}
