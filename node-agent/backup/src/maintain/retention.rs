//! Selects the backups that have expired under their retention policy.
//!
//! The rules count backups, and periods that have a backup. They never measure an age, so a pause or a wrong clock does not
//! expire anything. The current time only identifies future-dated backups, which are kept and not counted.

use std::cmp::Reverse;
use std::collections::HashSet;

use drover_proto::v1::{BackupRetention, PolicyRetention, VmBackup};
use drover_proto::{ApiError, Code};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

/// Identifies an hour, a day, a week, a month or a year.
type Period = (i16, i16, i8, i32);

fn hour(time: &ZonedDateTime) -> Period {
    // The hour that is repeated at the end of daylight saving time counts twice.
    (
        time.year(),
        time.day_of_year(),
        time.hour(),
        time.offset().seconds(),
    )
}

fn day(time: &ZonedDateTime) -> Period {
    (time.year(), time.day_of_year(), 0, 0)
}

fn week(time: &ZonedDateTime) -> Period {
    let date = time.date().iso_week_date();
    (date.year(), date.week().into(), 0, 0)
}

fn month(time: &ZonedDateTime) -> Period {
    (time.year(), time.month().into(), 0, 0)
}

fn year(time: &ZonedDateTime) -> Period {
    (time.year(), 0, 0, 0)
}

/// The indices of the backups to delete. `backups` is ordered most recently taken first, regardless of dates.
///
/// Keeps the first backup, the backup with the ID `verified`, and backups for which `policies` has no rules.
///
/// # Errors
/// A time zone is unknown.
pub(super) fn expired(
    backups: &[&VmBackup],
    policies: &[PolicyRetention],
    verified: &str,
    now_ms: u64,
) -> Result<Vec<usize>, ApiError> {
    let (mut governed, mut kept) = (HashSet::new(), HashSet::from([0]));
    for policy in policies.iter().filter(|policy| !policy.policy.is_empty()) {
        let Some(keep) = policy
            .keep
            .as_ref()
            .filter(|keep| **keep != BackupRetention::default())
        else {
            continue;
        };
        let zone = zone_of(policy)?;
        let own = backups
            .iter()
            .enumerate()
            .filter(|(_, backup)| backup.policy == policy.policy && backup.time_ms <= now_ms);
        let dated = own.filter_map(|(position, backup)| {
            let time = Timestamp::from_millisecond(backup.time_ms.try_into().ok()?).ok()?;
            Some((position, time.to_zoned_datetime(zone.clone())))
        });
        let dated: Vec<_> = dated.collect();
        governed.extend(dated.iter().map(|(position, _)| *position));
        kept.extend(selected(dated, keep));
    }
    let is_expired = |position: &usize| {
        governed.contains(position) && !kept.contains(position) && backups[*position].id != verified
    };
    Ok((0..backups.len()).filter(is_expired).collect())
}

fn zone_of(policy: &PolicyRetention) -> Result<TimeZone, ApiError> {
    if policy.time_zone.is_empty() {
        return Ok(TimeZone::UTC);
    }
    TimeZone::get(&policy.time_zone).map_err(|_| {
        let message = format!(
            "the time zone {:?} of the backup policy {:?} is unknown to this host; upgrade drover-backup, or choose another",
            policy.time_zone, policy.policy
        );
        ApiError::new(Code::InvalidArgument, message).field("time_zone")
    })
}

/// The indices of the backups that at least one rule keeps.
fn selected(mut dated: Vec<(usize, ZonedDateTime)>, keep: &BackupRetention) -> Vec<usize> {
    let last = dated.iter().take(keep.last.max(1) as usize);
    let mut kept: Vec<usize> = last.map(|(position, _)| *position).collect();
    dated.sort_by_key(|(_, time)| Reverse(time.timestamp()));
    let periods: [fn(&ZonedDateTime) -> Period; 5] = [hour, day, week, month, year];
    let counts = [keep.hourly, keep.daily, keep.weekly, keep.monthly, keep.yearly];
    for (period, count) in periods.into_iter().zip(counts) {
        let mut seen = HashSet::new();
        let newest = dated.iter().filter(|(_, time)| seen.insert(period(time)));
        kept.extend(newest.take(count as usize).map(|(position, _)| *position));
    }
    kept
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;
    use proptest::test_runner::RngSeed;

    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;
    const HOUR_MS: u64 = 3_600_000;

    fn backup(policy: &str, time_ms: u64) -> VmBackup {
        VmBackup {
            id: format!("{policy}@{time_ms}"),
            policy: policy.to_owned(),
            time_ms,
            ..VmBackup::default()
        }
    }

    /// The policy "nightly". The counts are those of `BackupRetention`, in its order.
    fn policy(zone: &str, [last, hourly, daily, weekly, monthly, yearly]: [u32; 6]) -> PolicyRetention {
        PolicyRetention {
            policy: "nightly".to_owned(),
            keep: Some(BackupRetention {
                last,
                hourly,
                daily,
                weekly,
                monthly,
                yearly,
            }),
            time_zone: zone.to_owned(),
        }
    }

    fn deleted(backups: &[VmBackup], policy: &PolicyRetention, verified: &str, now_ms: u64) -> Vec<usize> {
        let backups: Vec<_> = backups.iter().collect();
        expired(&backups, std::slice::from_ref(policy), verified, now_ms).unwrap()
    }

    fn deleted_of(times: &[&str], policy: &PolicyRetention) -> Vec<usize> {
        let time_ms = |text: &str| {
            text.parse::<Timestamp>()
                .unwrap()
                .as_millisecond()
                .cast_unsigned()
        };
        let backups: Vec<_> = times
            .iter()
            .map(|time| backup("nightly", time_ms(time)))
            .collect();
        deleted(&backups, policy, "", NOW_MS)
    }

    #[test]
    fn day_boundaries_follow_the_policy_time_zone() {
        let times = ["2026-06-02T01:00Z", "2026-06-01T23:00Z", "2026-06-01T21:00Z"];
        assert_eq!(deleted_of(&times, &policy("UTC", [0, 0, 2, 0, 0, 0])), [2]);
        assert_eq!(
            deleted_of(&times, &policy("Europe/Berlin", [0, 0, 2, 0, 0, 0])),
            [1]
        );
    }

    #[test]
    fn retention_handles_the_repeated_daylight_saving_hour() {
        let times = [
            "2026-10-25T23:30+01:00",
            "2026-10-25T02:30+01:00",
            "2026-10-25T02:30+02:00",
            "2026-10-25T00:10+02:00",
            "2026-10-24T02:30+02:00",
        ];
        assert_eq!(
            deleted_of(&times, &policy("Europe/Berlin", [0, 3, 0, 0, 0, 0])),
            [3, 4]
        );
        assert_eq!(
            deleted_of(&times, &policy("Europe/Berlin", [0, 0, 2, 0, 0, 0])),
            [1, 2, 3]
        );
    }

    #[test]
    fn a_week_may_span_two_years() {
        let times = [
            "2026-01-01T00:00Z",
            "2025-12-29T00:00Z",
            "2025-12-28T00:00Z",
            "2025-11-30T00:00Z",
        ];
        assert_eq!(deleted_of(&times, &policy("", [0, 0, 0, 2, 0, 0])), [1, 3]);
        assert_eq!(deleted_of(&times, &policy("", [0, 0, 0, 0, 3, 0])), [2]);
        assert_eq!(deleted_of(&times, &policy("", [0, 0, 0, 0, 0, 5])), [2, 3]);
    }

    #[test]
    fn an_unknown_time_zone_is_an_error() {
        let error = expired(&[], &[policy("Mars/Olympus", [1; 6])], "", NOW_MS).unwrap_err();
        assert_eq!(error.field, "time_zone");
    }

    /// Backup histories with unordered dates, as after clock jumps.
    fn histories() -> impl Strategy<Value = Vec<VmBackup>> {
        let age_ms = prop_oneof![0..100 * HOUR_MS, 0..30_000 * HOUR_MS];
        let policies = select(vec!["nightly", "nightly", "nightly", "other", ""]);
        vec(
            (policies, age_ms).prop_map(|(policy, age_ms)| backup(policy, NOW_MS - age_ms)),
            1..40,
        )
    }

    fn policies() -> impl Strategy<Value = PolicyRetention> {
        let zones = select(vec![
            "UTC",
            "Europe/Berlin",
            "Australia/Lord_Howe",
            "America/Santiago",
        ]);
        (zones, proptest::array::uniform6(0..4_u32)).prop_map(|(zone, counts)| policy(zone, counts))
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(64) })]

        #[test]
        fn newest_verified_and_other_policy_backups_are_kept(backups in histories(), policy in policies(), pick: usize) {
            let verified = &backups[pick % backups.len()].id;
            for position in deleted(&backups, &policy, verified, NOW_MS) {
                prop_assert!(position > 0 && backups[position].policy == "nightly" && backups[position].id != *verified);
            }
        }

        #[test]
        fn an_empty_retention_keeps_everything(backups in histories()) {
            let empty = policy("UTC", [0; 6]);
            prop_assert!(deleted(&backups, &empty, "", NOW_MS).is_empty());
            let absent = PolicyRetention { keep: None, ..empty };
            prop_assert!(deleted(&backups, &absent, "", NOW_MS).is_empty());
        }

        #[test]
        fn future_dated_backups_are_kept_and_not_counted(backups in histories(), policy in policies(), ahead in vec(1..u64::MAX - NOW_MS, 1..5)) {
            let future = ahead.iter().map(|ahead_ms| backup("nightly", NOW_MS + ahead_ms));
            let all: Vec<_> = future.chain(backups.clone()).collect();
            let expected: Vec<_> = deleted(&backups, &policy, "", NOW_MS).iter().map(|position| position + ahead.len()).collect();
            prop_assert_eq!(deleted(&all, &policy, "", NOW_MS), expected);
        }

        #[test]
        fn wrong_clock_deletes_no_additional_backups(backups in histories(), policy in policies(), now_ms in NOW_MS - 30_000 * HOUR_MS..NOW_MS + 30_000 * HOUR_MS) {
            let right = deleted(&backups, &policy, "", NOW_MS);
            prop_assert!(deleted(&backups, &policy, "", now_ms).iter().all(|position| right.contains(position)));
        }

        #[test]
        fn applying_retention_is_idempotent(mut backups in histories(), policy in policies()) {
            for position in deleted(&backups, &policy, "", NOW_MS).into_iter().rev() {
                backups.remove(position);
            }
            prop_assert!(deleted(&backups, &policy, "", NOW_MS).is_empty());
        }
    }
}
