//! Probes the data folder. No VMM can start without it, so heartbeats tell the controllers when it is slow or unusable.
//!
//! A worse result is reported at once, a better one only after several probes. Each change causes an event and a log entry.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::{HostCheck, Reason};
use drover_proto::{ApiError, Code};
use tokio::time::{sleep, timeout};

use crate::context::Context;

/// Pause between two probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Probe duration at which the folder is reported as slow, in seconds.
const SLOW_S: u64 = 4;
/// Probe duration at which the folder is reported as unusable, in seconds.
const HUNG_S: u64 = 30;
/// Consecutive improved probes needed to clear a problem. The number doubles after each recovery, up to the maximum.
const RECOVERY_PROBES_MIN: u32 = 5;
const RECOVERY_PROBES_MAX: u32 = 30;
/// Consecutive good probes after which the recovery backoff is reset.
const STABLE_PROBES: u32 = 150;

/// The result of a probe, best first.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Finding {
    #[default]
    Good,
    Slow,
    Unusable(String),
}

impl Finding {
    fn problem(&self, folder: &Path) -> Option<Reason> {
        let folder = folder.display();
        let fault = match self {
            Self::Good => return None,
            Self::Slow => ApiError::new(
                Code::DataFolderSlow,
                format!(
                    "writes to the data folder {folder} take more than {SLOW_S} s; reduce the load on its disk, or check the kernel's log for disk errors"
                ),
            ),
            Self::Unusable(why) => ApiError::new(
                Code::DataFolderUnusable,
                format!(
                    "cannot write to the data folder {folder}: {why}; free space on its file system, or check the kernel's log for disk errors"
                ),
            ),
        };
        Some(fault.into())
    }
}

/// Debounces probe results into a stable state. Does no I/O.
#[derive(Default)]
struct Health {
    reported: Finding,
    /// The number of consecutive probes that were good or better than `reported`, and the worst result among them.
    streak: (u32, Finding),
    recoveries: u32,
}

impl Health {
    fn note(&mut self, found: Finding) {
        match (&self.reported, &found) {
            // Keep the first error, so that the reported message does not change.
            (Finding::Unusable(_), Finding::Unusable(_)) => self.streak = Default::default(),
            _ if found != Finding::Good && found >= self.reported => {
                (self.reported, self.streak) = (found, Default::default());
            }
            _ => self.streak = (self.streak.0.saturating_add(1), found.max(self.streak.1.clone())),
        }
        let needed = RECOVERY_PROBES_MIN.saturating_mul(2_u32.saturating_pow(self.recoveries));
        if self.reported != Finding::Good && self.streak.0 >= needed.min(RECOVERY_PROBES_MAX) {
            self.reported = std::mem::take(&mut self.streak).1;
            self.recoveries += 1;
        } else if self.streak.0 >= STABLE_PROBES {
            self.recoveries = 0;
        }
    }
}

/// Keeps the context's `problem` current, forever. At most one probe is in progress.
pub(crate) async fn watch(context: Arc<Context>) {
    let mut health = Health::default();
    loop {
        let mut probe = context.storage.probe_data_folder();
        // Count one-second timeouts, not elapsed time, so that a paused agent or host does not look like a hung disk.
        let mut waited_s = 0;
        let found = loop {
            let by_duration = match waited_s {
                ..SLOW_S => Finding::Good,
                SLOW_S..HUNG_S => Finding::Slow,
                _ => Finding::Unusable(format!("a write has not finished within {HUNG_S} s")),
            };
            if by_duration > health.reported {
                health.note(by_duration.clone());
                publish(&context, &health);
            }
            match timeout(Duration::from_secs(1), &mut probe).await {
                Ok(Ok(())) => break by_duration,
                Ok(Err(error)) => break Finding::Unusable(error.to_string()),
                Err(_) => waited_s += 1,
            }
        };
        health.note(found);
        publish(&context, &health);
        sleep(PROBE_INTERVAL).await;
    }
}

fn publish(context: &Context, health: &Health) {
    let problem = health.reported.problem(&context.config.data_dir);
    if context.problem.send_replace(problem.clone()) != problem {
        context.heartbeat_now.notify_one();
        match problem {
            Some(problem) => tracing::error!("{}", problem.message),
            None => tracing::info!("the data folder works again"),
        }
    }
}

/// The data folder's row in `ctl host check`. A problem's message contains its remedy.
pub(crate) fn check(context: &Context) -> HostCheck {
    const NAME: &str = "data-folder";
    match context.problem.borrow().clone() {
        None => HostCheck::ok(NAME, "it can be written"),
        Some(problem) if problem.code == Code::DataFolderSlow.as_str() => {
            HostCheck::warning(NAME, problem.message, "")
        }
        Some(problem) => HostCheck::failed(NAME, problem.message, ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many probes must return `found` before it becomes the reported state.
    fn probes_until(health: &mut Health, found: &Finding) -> Option<u32> {
        (1..100).find(|_| {
            health.note(found.clone());
            health.reported == *found
        })
    }

    #[test]
    fn recovery_needs_more_good_probes_after_repeated_failures() {
        let mut health = Health::default();
        for _ in 0..2 {
            for needed in [5, 10, 20, 30, 30] {
                assert_eq!(probes_until(&mut health, &Finding::Slow), Some(1));
                assert_eq!(probes_until(&mut health, &Finding::Good), Some(needed));
            }
            (0..STABLE_PROBES).for_each(|_| health.note(Finding::Good));
        }
    }

    #[test]
    fn intermittent_errors_keep_the_first_message() {
        let (mut health, full) = (Health::default(), Finding::Unusable("full".into()));
        let results = [
            full.clone(),
            Finding::Good,
            Finding::Slow,
            Finding::Unusable("other".into()),
        ];
        for found in results.iter().cycle().take(40) {
            health.note(found.clone());
            assert_eq!(health.reported, full);
        }
        assert_eq!(probes_until(&mut health, &Finding::Slow), Some(5));
    }
}
