//! Recent forecasts in the leader's memory. If the same migration is then requested, its record includes the forecast,
//! so that it can be compared with the receipt.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use drover_proto::v1::{Forecast, MigrateVmRequest};
use drover_state::limits::VMS_MAX;
use parking_lot::Mutex;

/// How long a forecast is kept for a following migration.
const CACHE_TTL: Duration = Duration::from_secs(600);

/// Recent forecasts, one per VM and target: people compare hosts before they choose.
#[derive(Debug, Default)]
pub struct Forecasts {
    by_vm: Mutex<BTreeMap<(String, String), CachedForecast>>,
}

#[derive(Debug)]
struct CachedForecast {
    asked: MigrateVmRequest,
    epoch: u64,
    made: Instant,
    forecast: Forecast,
}

impl Forecasts {
    /// Caches the forecast for the VM's run `epoch`.
    pub(crate) fn insert(&self, asked: MigrateVmRequest, epoch: u64, forecast: Forecast, now: Instant) {
        let mut by_vm = self.by_vm.lock();
        by_vm.retain(|_, cached| now.saturating_duration_since(cached.made) < CACHE_TTL);
        if by_vm.len() < VMS_MAX {
            let cached = CachedForecast {
                epoch,
                made: now,
                forecast,
                asked,
            };
            by_vm.insert((cached.asked.vm.clone(), cached.asked.to.clone()), cached);
        }
    }

    /// The forecast of the same request for the same run, if it is recent.
    pub(crate) fn find(&self, asked: &MigrateVmRequest, epoch: u64, now: Instant) -> Option<Forecast> {
        let by_vm = self.by_vm.lock();
        let cached = by_vm.get(&(asked.vm.clone(), asked.to.clone()))?;
        let same = !asked.upgrade
            && cached.asked.options.unwrap_or_default() == asked.options.unwrap_or_default()
            && cached.asked.overrides == asked.overrides
            && cached.asked.pool == asked.pool
            && cached.epoch == epoch
            && now.saturating_duration_since(cached.made) < CACHE_TTL;
        same.then(|| cached.forecast.clone())
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::MigrationOptions;

    use super::*;

    fn asked(to: &str, max_downtime_ms: u32) -> MigrateVmRequest {
        MigrateVmRequest {
            request_id: format!("any-{to}-{max_downtime_ms}"),
            vm: "vm1".into(),
            to: to.into(),
            options: Some(MigrationOptions {
                max_downtime_ms,
                ..MigrationOptions::default()
            }),
            ..MigrateVmRequest::default()
        }
    }

    #[test]
    fn cached_forecast_matches_only_the_same_migration() {
        let (forecasts, now) = (Forecasts::default(), Instant::now());
        let forecast = Forecast {
            total_ms: 7,
            ..Forecast::default()
        };
        forecasts.insert(asked("host2", 50), 3, forecast.clone(), now);
        forecasts.insert(asked("host4", 50), 3, Forecast::default(), now);
        let mut same = asked("host2", 50);
        same.request_id = "another".into();
        assert_eq!(forecasts.find(&same, 3, now), Some(forecast));
        assert_eq!(
            forecasts.find(&asked("host3", 50), 3, now),
            None,
            "another target"
        );
        assert_eq!(forecasts.find(&asked("host2", 60), 3, now), None, "other options");
        same.overrides.get_or_insert_default().allow_postcopy = Some(true);
        assert_eq!(forecasts.find(&same, 3, now), None, "another policy");
        assert_eq!(forecasts.find(&asked("host2", 50), 4, now), None, "another run");
        let late = now + CACHE_TTL;
        assert_eq!(forecasts.find(&asked("host2", 50), 3, late), None, "too old");
    }
}
