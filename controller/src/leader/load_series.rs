//! The load of one VM or host: its newest report, and an average for each minute of the last hour.

use std::time::{Duration, Instant};

use drover_proto::load::REPORT_INTERVAL_MAX;
use drover_proto::v1::{Load, LoadHistory, LoadMinute};
use drover_state::balance::{CpuUse, SUSTAINED_MINUTES};

const MINUTES: usize = 60;
/// Number of minutes with full precision: the current one, and the last complete one for metrics.
const EXACT_MINUTES: usize = 2;
/// How long a report stays current. Long enough to tolerate two lost reports.
pub(super) const CURRENT_FOR: Duration = REPORT_INTERVAL_MAX.saturating_mul(4);

/// Sums of one minute's reports, as `f32` to halve the size. Unknown values are NaN.
#[derive(Clone, Copy, Debug, Default)]
struct Minute {
    reports: f32,
    sums: [[f32; 4]; 3],
}

impl Minute {
    fn add(&mut self, load: Load) {
        let own = [
            load.cpus.into(),
            load.cpu_millicores.into(),
            load.cpu_wait_millicores.into(),
            load.memory_bytes,
        ];
        let groups: [Option<[u64; 4]>; 3] = [
            Some(own),
            load.per_second.map(Into::into),
            load.io_per_hour.map(Into::into),
        ];
        let floats =
            groups.map(|group| group.map_or([f32::NAN; 4], |values| values.map(|value| value as f32)));
        for (sum, value) in self.sums.as_flattened_mut().iter_mut().zip(floats.as_flattened()) {
            *sum += value;
        }
        self.reports += 1.0;
    }

    /// All are NaN if the minute has no report.
    fn averages(&self) -> [[f32; 4]; 3] {
        self.sums
            .map(|group| group.map(|sum| (sum / self.reports).round()))
    }

    #[allow(clippy::cast_sign_loss, reason = "these are averages of unsigned numbers")]
    fn average(&self) -> Option<Load> {
        let [[cpus, cpu, wait, memory], traffic, times] = self.averages();
        let known = |group: [f32; 4]| (!group[0].is_nan()).then(|| group.map(|rate| rate as u64));
        (self.reports > 0.0).then(|| Load {
            cpus: cpus as u32,
            cpu_millicores: cpu as u32,
            cpu_wait_millicores: wait as u32,
            memory_bytes: memory as u64,
            per_second: known(traffic).map(Into::into),
            io_per_hour: known(times).map(Into::into),
        })
    }
}

/// A minute's averages as unsigned floats with 6 bits of exponent and 10 of fraction. Values above 2,048 lose up to 0.1 %.
#[derive(Clone, Copy, Debug)]
struct PackedMinute([[u16; 4]; 3]);

impl PackedMinute {
    const UNKNOWN: u16 = u16::MAX;
    const EMPTY: Self = Self([[Self::UNKNOWN; 4]; 3]);
    /// Number of an `f32`'s 23 fraction bits that are dropped.
    const DROPPED_BITS: u32 = 13;
    /// Subtracted from the bits of an `f32`. Averages are whole numbers, so only 0 is below it.
    const BIAS: u32 = 0.5_f32.to_bits();

    fn pack(minute: &Minute) -> Self {
        let pack = |value: f32| {
            let bits = value.to_bits().saturating_sub(Self::BIAS) >> Self::DROPPED_BITS;
            match value.is_nan() {
                true => Self::UNKNOWN,
                false => bits.min(u32::from(Self::UNKNOWN - 1)) as u16,
            }
        };
        Self(minute.averages().map(|group| group.map(pack)))
    }

    fn unpack(self) -> Minute {
        let unpack = |bits: u16| match bits {
            0 => 0.0,
            Self::UNKNOWN => f32::NAN,
            _ => f32::from_bits((u32::from(bits) << Self::DROPPED_BITS) + Self::BIAS),
        };
        Minute {
            reports: f32::from(self.0 != Self::EMPTY.0),
            sums: self.0.map(|group| group.map(unpack)),
        }
    }
}

/// Fixed-size load history. Minutes are numbered from the creation of the series.
#[derive(Debug)]
pub(crate) struct LoadSeries {
    began: Instant,
    newest: Load,
    newest_at: Instant,
    exact: [Minute; EXACT_MINUTES],
    ring: [PackedMinute; MINUTES],
}

const _: () = assert!(size_of::<LoadSeries>() * drover_state::limits::VMS_MAX < 34 << 20);

impl LoadSeries {
    pub(super) fn new(load: Load, now: Instant) -> Self {
        let mut series = Self {
            began: now,
            newest: load,
            newest_at: now,
            exact: Default::default(),
            ring: [PackedMinute::EMPTY; MINUTES],
        };
        series.add(load, now);
        series
    }

    pub(super) fn add(&mut self, load: Load, now: Instant) {
        let now = now.max(self.newest_at);
        let minute = self.minute_of(now);
        for begun in (self.minute_of(self.newest_at) + 1..=minute).take(MINUTES) {
            self.exact[begun % EXACT_MINUTES] = Minute::default();
            self.ring[begun % MINUTES] = PackedMinute::EMPTY;
        }
        let exact = &mut self.exact[minute % EXACT_MINUTES];
        exact.add(load);
        self.ring[minute % MINUTES] = PackedMinute::pack(exact);
        (self.newest, self.newest_at) = (load, now);
    }

    fn minute_of(&self, time: Instant) -> usize {
        (time.duration_since(self.began).as_secs() / 60) as usize
    }

    /// Number and average load of each of the last `count` minutes up to `until`. Skips minutes without a report.
    fn minutes(&self, count: usize, until: Instant) -> impl Iterator<Item = (usize, Load)> {
        let first = (self.minute_of(until.max(self.newest_at)) + 1).saturating_sub(count);
        let newest = self.minute_of(self.newest_at);
        (first..=newest).filter_map(move |number| {
            let minute = match newest - number < EXACT_MINUTES {
                true => self.exact[number % EXACT_MINUTES],
                false => self.ring[number % MINUTES].unpack(),
            };
            Some((number, minute.average()?))
        })
    }

    pub(crate) fn current(&self, now: Instant) -> Option<Load> {
        (now.duration_since(self.newest_at) < CURRENT_FOR).then_some(self.newest)
    }

    /// Like [`Self::current`], but averages the last complete minute, if any, so that scrapes include short bursts.
    pub(crate) fn last_minute(&self, now: Instant) -> Option<Load> {
        let current = self.current(now)?;
        let mut minutes = self.minutes(2, self.newest_at);
        let complete = minutes.find(|(minute, _)| *minute < self.minute_of(self.newest_at));
        Some(complete.map_or(current, |(_, load)| load))
    }

    /// Returns the load history of the last hour. `now_ms` is `now` in cluster time.
    pub(crate) fn history(&self, now: Instant, now_ms: u64) -> LoadHistory {
        let began_ms = now_ms.saturating_sub(now.duration_since(self.began).as_millis() as u64);
        let minutes = self.minutes(MINUTES, now).map(|(minute, load)| LoadMinute {
            time_ms: began_ms + minute as u64 * 60_000,
            load: Some(load),
        });
        LoadHistory {
            current: self.current(now),
            minutes: minutes.collect(),
        }
    }

    pub(super) fn cpu_use(&self, now: Instant) -> Option<CpuUse> {
        let current = self.current(now)?;
        // Read one extra minute, because the newest minute is incomplete.
        let minutes = || {
            self.minutes(SUSTAINED_MINUTES + 1, self.newest_at)
                .map(|(_, load)| load)
        };
        let is_complete = minutes().count() > SUSTAINED_MINUTES;
        let wait = |load: Load| u64::from(load.cpu_wait_millicores);
        let demand = |load: Load| u64::from(load.cpu_millicores) + u64::from(load.cpu_wait_millicores);
        let least = |figure: fn(Load) -> u64| match is_complete {
            true => minutes().map(figure).fold(figure(current), u64::min),
            false => 0,
        };
        Some(CpuUse {
            cpus: current.cpus,
            sustained_demand: least(demand),
            sustained_wait: least(wait),
            peak_demand: minutes().map(demand).fold(demand(current), u64::max),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpu(millicores: u32) -> Load {
        Load {
            cpus: 4,
            cpu_millicores: millicores,
            cpu_wait_millicores: millicores / 10,
            ..Load::default()
        }
    }

    #[test]
    fn packing_loses_at_most_a_thousandth() {
        for memory_bytes in [0, 1, 2_047, 4_099, 3_456_789_000, 1 << 62] {
            let mut minute = Minute::default();
            minute.add(Load {
                memory_bytes,
                ..cpu(317)
            });
            let load = PackedMinute::pack(&minute).unpack().average().unwrap();
            assert!(
                memory_bytes - load.memory_bytes <= memory_bytes / 1_000,
                "{load:?}"
            );
            assert_eq!(
                Load {
                    memory_bytes: 0,
                    ..load
                },
                cpu(317)
            );
        }
    }

    #[test]
    fn load_history_averages_minutes_and_forgets_them_after_an_hour() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let minutes = |series: &LoadSeries, seconds| -> Vec<_> {
            let minutes = series.history(at(seconds), seconds * 1_000).minutes;
            minutes
                .iter()
                .map(|minute| (minute.time_ms / 60_000, minute.load.unwrap()))
                .collect()
        };
        let mut series = LoadSeries::new(cpu(100), start);
        series.add(cpu(300), at(59));
        assert_eq!(series.last_minute(at(59)), Some(cpu(300)));
        series.add(cpu(500), at(180));
        assert_eq!(minutes(&series, 3_599), [(0, cpu(200)), (3, cpu(500))]);
        assert_eq!(minutes(&series, 3_600), [(3, cpu(500))]);
        assert_eq!(
            (series.current(at(200)), series.current(at(230))),
            (Some(cpu(500)), None)
        );
        series.add(cpu(700), at(3_600));
        assert_eq!(minutes(&series, 3_600), [(3, cpu(500)), (60, cpu(700))]);
        series.add(cpu(900), at(60_000));
        assert_eq!(minutes(&series, 60_000), [(1_000, cpu(900))]);
    }

    #[test]
    fn last_minute_average_includes_a_short_cpu_burst() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut series = LoadSeries::new(cpu(600), start);
        for seconds in (10..120).step_by(10) {
            series.add(cpu(0), at(seconds));
        }
        assert_eq!(series.last_minute(at(115)), Some(cpu(100)));
        assert_eq!(series.last_minute(at(200)), None);
    }

    #[test]
    fn sustained_cpu_demand_requires_five_minutes_of_load() {
        let start = Instant::now();
        let mut series = LoadSeries::new(cpu(3_000), start);
        let mut report = |seconds, millicores| {
            let now = start + Duration::from_secs(seconds);
            series.add(cpu(millicores), now);
            let used = series.cpu_use(now).unwrap();
            (used.sustained_demand, used.sustained_wait, used.peak_demand)
        };
        for seconds in (10..300).step_by(10) {
            assert_eq!(report(seconds, 3_000), (0, 0, 3_300));
        }
        assert_eq!(report(300, 3_000), (3_300, 300, 3_300));
        assert_eq!(report(310, 1_000), (1_100, 100, 3_300));
        assert_eq!(report(430, 3_000), (0, 0, 3_300), "a minute is missing");
    }
}
