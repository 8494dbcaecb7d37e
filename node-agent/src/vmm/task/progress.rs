//! Reports the progress of a VMM's migration.

use std::time::Duration;

use drover_proto::v1::{MigrationPhase, Progress, ReportMigrationRequest, Settings, VmmInfo};
use tokio::time::{Instant, sleep};

use super::reporting::report_migration;
use crate::context::Context;
use crate::vmm::handle::{VmmHandle, wait_for_info};

/// Shortest time between two progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Ratio of the progress report interval to the duration of the last report.
const PROGRESS_TIME_PARTS: u32 = 20;
/// Delay of the progress report at the start of a blackout. Usually the VM runs again by then, and until then the switchover
/// needs the CPUs.
const BLACKOUT_REPORT_DELAY: Duration = Duration::from_millis(50);
/// Time limit of a progress report; after that it is outdated.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn report_progress(context: &Context, vmm: &VmmHandle) {
    let mut last: Option<(String, Progress)> = None;
    let newest = |info: &VmmInfo| {
        info.migration
            .as_ref()
            .and_then(|m| Some((m.id.clone(), m.progress.clone()?)))
    };
    loop {
        let info = wait_for_info(vmm, |info| {
            newest(info).is_some_and(|newest| Some(newest) != last)
        })
        .await;
        let is_switchover = |progress: &Progress| progress.phase() >= MigrationPhase::Switchover;
        let known = last.as_ref().is_some_and(|(_, progress)| is_switchover(progress));
        let mut latest = newest(&info);
        if !known
            && latest
                .as_ref()
                .is_some_and(|(_, progress)| is_switchover(progress))
        {
            sleep(BLACKOUT_REPORT_DELAY).await;
            latest = vmm.newest_info().as_ref().and_then(newest);
        }
        let Some((migration, progress)) = latest else {
            continue;
        };
        let sent = Instant::now();
        let request = ReportMigrationRequest {
            migration: migration.clone(),
            epoch: vmm.id.epoch,
            progress: Some(progress.clone()),
            ..ReportMigrationRequest::default()
        };
        // A lost progress report does not matter, the next one replaces it.
        let _ = report_migration(context, request, PROGRESS_TIMEOUT).await;
        let interval = progress_interval(sent.elapsed(), &context.settings.borrow().unwrap_or_default());
        // Report a new phase at once, but figures of the same phase only at intervals.
        let phase = progress.phase;
        last = Some((migration, progress));
        let other_phase = wait_for_info(vmm, |info| {
            newest(info).is_some_and(|(_, now)| now.phase != phase)
        });
        tokio::select! {
            _ = other_phase => {}
            () = tokio::time::sleep_until(sent + interval) => {}
        }
    }
}

/// The interval between progress reports. It grows if reports are slow (a busy host or leader), to leave the CPU to the
/// migration. It is capped by the heartbeat interval, and stays short enough that the migration does not seem stalled.
fn progress_interval(last_report: Duration, settings: &Settings) -> Duration {
    let longest = Duration::from_millis(
        settings
            .heartbeat_ms
            .min(settings.stall_timeout_ms.min(settings.lease_ms) / 4),
    );
    (last_report * PROGRESS_TIME_PARTS)
        .min(longest)
        .max(PROGRESS_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_interval_is_capped_by_heartbeat_lease_and_stall_timeout() {
        for (report_ms, stall_timeout_ms, lease_ms, expected_ms) in [
            (2, 60_000, 30_000, 250),
            (50, 60_000, 30_000, 1_000),
            (900, 60_000, 30_000, 2_000),
            (900, 2_000, 30_000, 500),
            (900, 60_000, 2_000, 500),
        ] {
            let settings = Settings {
                heartbeat_ms: 2_000,
                stall_timeout_ms,
                lease_ms,
                ..Settings::default()
            };
            assert_eq!(
                progress_interval(Duration::from_millis(report_ms), &settings).as_millis(),
                expected_ms
            );
        }
    }
}
