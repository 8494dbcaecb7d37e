//! Times of day on days of the week, for the schedules of backups and maintenance.
//!
//! If daylight saving skips a time of day, it is delayed by the length of the gap. If daylight saving repeats a time of day,
//! only the first occurrence is used.

use drover_proto::v1::MaintenanceSchedule;
use drover_proto::{ApiError, Code};
use drover_state::backups::{WEEKDAYS, minutes_of};
use drover_state::quoted;
use jiff::Timestamp;
use jiff::civil::{Date, Time};
use jiff::tz::TimeZone;

/// Days to search: a schedule repeats at least weekly, and daylight saving can move a time into the next day.
const DAYS_SEARCHED: usize = 10;

/// The time zone of this name, which is in the request's `field`. An empty name means UTC.
pub(crate) fn time_zone(field: &str, name: &str) -> Result<TimeZone, ApiError> {
    if name.is_empty() || name == "UTC" {
        return Ok(TimeZone::UTC);
    }
    // The library accepts "Etc/Unknown", and treats it like UTC.
    let zone = TimeZone::get(name).ok().filter(|zone| !zone.is_unknown());
    zone.ok_or_else(|| {
        let message = format!(
            "unknown time zone {}, expected one such as Europe/Berlin or UTC",
            quoted(name)
        );
        ApiError::new(Code::InvalidArgument, message).field(field)
    })
}

/// The scheduled times. All results are in Unix milliseconds.
pub(crate) struct Calendar<'a> {
    /// Such as "02:00".
    pub(crate) times: &'a [String],
    /// Empty: every day.
    pub(crate) days: &'a [String],
    pub(crate) time_zone: &'a str,
}

impl<'a> Calendar<'a> {
    pub(crate) fn of_maintenance(schedule: &'a MaintenanceSchedule) -> Self {
        Self {
            times: std::slice::from_ref(&schedule.time),
            days: &schedule.days,
            time_zone: &schedule.time_zone,
        }
    }

    /// The first scheduled time after `now_ms`.
    pub(crate) fn next_ms(&self, now_ms: u64) -> Option<u64> {
        let (zone, today) = self.today(now_ms)?;
        let dates = std::iter::successors(today.yesterday().ok(), |date| date.tomorrow().ok());
        let first = |date| {
            self.times_on(&zone, date)
                .into_iter()
                .filter(|time_ms| *time_ms > now_ms)
                .min()
        };
        dates.take(DAYS_SEARCHED).find_map(first)
    }

    /// The last scheduled time up to `now_ms`.
    pub(crate) fn latest_ms(&self, now_ms: u64) -> Option<u64> {
        let (zone, today) = self.today(now_ms)?;
        let dates = std::iter::successors(today.tomorrow().ok(), |date| date.yesterday().ok());
        let last = |date| {
            self.times_on(&zone, date)
                .into_iter()
                .filter(|time_ms| *time_ms <= now_ms)
                .max()
        };
        dates.take(DAYS_SEARCHED).find_map(last)
    }

    /// The time zone and the local date. An unknown zone falls back to UTC: a mistimed run is better than none.
    fn today(&self, now_ms: u64) -> Option<(TimeZone, Date)> {
        let zone = time_zone("", self.time_zone).unwrap_or(TimeZone::UTC);
        let now = Timestamp::from_millisecond(i64::try_from(now_ms).ok()?).ok()?;
        let date = zone.to_datetime(now).date();
        Some((zone, date))
    }

    fn times_on(&self, zone: &TimeZone, date: Date) -> Vec<u64> {
        let weekday = WEEKDAYS[usize::from(date.weekday().to_monday_zero_offset().unsigned_abs())];
        if !self.days.is_empty() && !self.days.iter().any(|day| day == weekday) {
            return Vec::new();
        }
        let time_ms = |time: &String| {
            let minutes = minutes_of(time)?;
            let (hour, minute) = (i8::try_from(minutes / 60).ok()?, i8::try_from(minutes % 60).ok()?);
            let civil = date.to_datetime(Time::new(hour, minute, 0, 0).ok()?);
            u64::try_from(zone.to_timestamp(civil).ok()?.as_millisecond()).ok()
        };
        self.times.iter().filter_map(time_ms).collect()
    }
}
