//! Watches a VMM's info, and publishes each change.

use std::time::Duration;

use drover_proto::v1::{VmmState, WatchInfoRequest};
use tokio::time::{sleep, timeout};

use crate::context::Context;
use crate::supervisor::events::VmmEvent;
use crate::util::backoff::Backoff;
use crate::vmm::handle::VmmHandle;

/// How long a VMM may delay its answer to a watch, ms.
const WATCH_WAIT_MS: u32 = 10_000;
/// Time added to `WATCH_WAIT_MS` for the answer to arrive.
const WATCH_MARGIN: Duration = Duration::from_secs(5);
/// First pause for a VMM that has no socket yet. It usually opens one within a few milliseconds, and a migration waits for that.
/// inotify cannot replace the retries: it reports the socket's file before the VMM listens on it.
const SOCKET_RETRY_INTERVAL: Duration = Duration::from_micros(500);

pub(super) async fn watch_info_forever<F: Future<Output = ()>>(
    context: &Context,
    vmm: &VmmHandle,
    notify: &impl Fn(VmmEvent) -> F,
) {
    // This sequence number never matches, so the VMM answers the first call at once.
    let mut seen_seq = u64::MAX;
    let mut backoff = Backoff::new(SOCKET_RETRY_INTERVAL);
    loop {
        let request = WatchInfoRequest {
            seen_seq,
            wait_ms: WATCH_WAIT_MS,
        };
        let bound = Duration::from_millis(WATCH_WAIT_MS.into()) + WATCH_MARGIN;
        let info = match timeout(bound, vmm.client.clone().watch_info(request)).await {
            Ok(Ok(answer)) => answer.into_inner(),
            Ok(Err(status)) => {
                tracing::debug!(vmm = %vmm.id, "no info: {}", status.message());
                sleep(backoff.next_pause()).await;
                continue;
            }
            Err(_) => {
                tracing::warn!(vmm = %vmm.id, "the VMM is running but does not answer");
                continue;
            }
        };
        backoff.reset();
        if info.vm != vmm.id.vm || info.epoch != vmm.id.epoch {
            tracing::error!(vmm = %vmm.id, "its socket answers for {} epoch {}", info.vm, info.epoch);
            sleep(WATCH_MARGIN).await;
            continue;
        }
        if info.seq == seen_seq {
            continue;
        }
        let is_first = std::mem::replace(&mut seen_seq, info.seq) == u64::MAX;
        // These states prove an earlier grant, and an agent sends grants only to the VMM that owns the epoch.
        if matches!(
            info.state(),
            VmmState::Running | VmmState::Frozen | VmmState::HandedOver | VmmState::PostCopySource
        ) {
            vmm.epoch_confirmed
                .send_if_modified(|had| !std::mem::replace(had, true));
        }
        if info.rebooting {
            context.heartbeat_now.notify_one(); // The answer tells the VMM that the cluster can reboot its guest.
        }
        vmm.note_info(info);
        if is_first && let Err(fault) = vmm.check_version() {
            tracing::error!(vmm = %vmm.id, "{fault}");
        }
        notify(VmmEvent::Changed).await;
    }
}
