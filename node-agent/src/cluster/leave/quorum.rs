//! Delays the shutdown of a drained machine while the cluster needs its controller or its Ceph daemons.
//!
//! A highly available guest freezes without a quorum and without most of its witnesses, and then cannot shut down. So a
//! machine whose power-off breaks the quorum first has those guests shut down. A reboot does not shut them down: the
//! guests resume when the machine is back.

use std::time::Duration;

use drover_proto::v1::{ReleaseControllerRequest, ReleaseControllerResponse};
use tokio::time::{Instant, sleep, timeout_at};

use crate::cluster::controllers::{Controllers, REPORT_TIMEOUT};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for other machines to begin their shutdown, and for a restarting controller to return.
const BRIEF_WAIT: Duration = Duration::from_secs(30);
/// Time without an answer after which the quorum is considered lost.
const NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
/// Environment variable that names a file with the output of `systemctl list-jobs`, written by drover-leave.service.
const JOBS_VARIABLE: &str = "DROVER_SYSTEMD_JOBS";

/// Waits until the local controller and Ceph daemons may stop, at most until `until`. `within`: time limit of the whole shutdown.
pub(super) async fn hold_controller(
    controllers: &Controllers,
    host: &str,
    within: Duration,
    until: Instant,
    is_powering_off: fn() -> bool,
) {
    let brief_wait = BRIEF_WAIT.min(within / 10);
    let mut request = ReleaseControllerRequest {
        host: host.to_owned(),
        stop_guests: false,
    };
    let (mut last, mut since) = (ReleaseControllerResponse::default(), Instant::now());
    while Instant::now() < until {
        let asked = timeout_at(
            until.min(Instant::now() + NO_QUORUM_TIMEOUT),
            ask(controllers, &request),
        );
        let Some(answer) = asked.await.ok().filter(|answer| !answer.needed_for.is_empty()) else {
            return;
        };
        if answer != last {
            tracing::info!("keeping this machine up: {}", answer.needed_for);
            (last, since) = (answer, Instant::now());
        }
        let has_waited = since.elapsed() >= brief_wait;
        request.stop_guests = has_waited && last.ends_quorum && is_powering_off();
        if has_waited && last.brief && !request.stop_guests {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    if last.ends_quorum {
        tracing::warn!(
            "highly available guests without witnesses will be frozen until the controllers have a quorum again"
        );
    }
}

/// Retries `ReleaseController` until a leader answers.
async fn ask(controllers: &Controllers, request: &ReleaseControllerRequest) -> ReleaseControllerResponse {
    loop {
        let asked = controllers.call("release", REPORT_TIMEOUT, |mut client| {
            let request = request.clone();
            async move { Ok(client.release_controller(request).await?.into_inner()) }
        });
        match asked.await {
            Ok(answer) => return answer,
            Err(fault) => tracing::debug!(%fault, "no leader says whether the controller is needed"),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether systemd is switching the machine off or halting it; false if that is unknown.
pub(super) fn is_powering_off() -> bool {
    let file = std::env::var_os(JOBS_VARIABLE).unwrap_or_default();
    let jobs = std::fs::read_to_string(file).unwrap_or_default();
    jobs.split_whitespace()
        .any(|word| matches!(word, "poweroff.target" | "halt.target"))
}
