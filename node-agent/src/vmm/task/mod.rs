//! The task that supervises one VMM, from its start or adoption until its process exits.
//!
//! ```text
//!   new: pause point → marker (durable) → config.json → exec ───┐
//!   adopted after an agent restart: its lock is held ───────────┤
//!                                                               ▼
//!        ┌── watches its info ──► supervisor               concurrently, until
//!        ├── forwards grants                               the process exits
//!        ├── watchdog: reports or kills it if it hangs
//!        ├── READY → CommitHandover → Grant
//!        ├── reports: address, state, receipt, failure
//!        ├── keeps a migration's bandwidth limit, the I/O limits and the NICs' links current
//!        └── progress, at most 4 times a second
//! ```
//!
//! The parts share only the newest info and whether the epoch is confirmed, so nothing delays the path from READY to the
//! grant.

mod bandwidth;
mod boot;
mod crashes;
mod devices;
mod grants;
mod info;
mod io_limits;
mod lifetime;
mod moving_disks;
mod nic_links;
mod progress;
mod reporting;
mod setup;
mod tracking;
mod watchdog;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use drover_proto::v1::VmDesired;
use drover_proto::{ApiError, Code};
use tokio::sync::{mpsc, watch};

pub(crate) use self::bandwidth::desired_bandwidth;
use self::bandwidth::follow_bandwidth;
pub(crate) use self::crashes::report_crash;
pub use self::devices::{attach_disk, attach_nic, resize, set_cd};
use self::devices::{reconnect_nbd, refill_tun_fds};
pub(crate) use self::io_limits::note_io_limits;
use self::moving_disks::{discard_copies, received_volumes};
pub(crate) use self::nic_links::note_nic_links;
pub(crate) use self::reporting::report_killed;
pub use self::reporting::{abort, report_devices, report_vm};
pub(crate) use self::tracking::{answer_timeout, flush_timeout, note_destroyed, store_tracking};
use self::watchdog::Watchdog;
pub(crate) use self::watchdog::run_of;
use super::handle::{Liveness, VmmHandle, wait_for_info};
use crate::cluster::connections;
use crate::context::Context;
use crate::storage::jobs::snapshots;
use crate::storage::volumes::not_desired;
use crate::supervisor::events::{Event, VmmEvent};
use crate::vmm::processes::Exit;

/// Supervises the VMM until it exits. If `fresh` holds a desired state, starts the VMM from that state first.
pub async fn supervise(
    context: Arc<Context>,
    vmm: Arc<VmmHandle>,
    fresh: Option<VmDesired>,
    events: mpsc::Sender<Event>,
) {
    let notify = |event| {
        let event = Event::Vmm {
            id: vmm.id.clone(),
            event,
        };
        let events = events.clone();
        async move {
            // This fails only if the supervisor has ended.
            let _ = events.send(event).await;
        }
    };
    let received = fresh.as_ref().map(received_volumes).unwrap_or_default();
    let (is_fresh, exists, watchdog) = (fresh.is_some(), watch::Sender::new(false), Watchdog::default());
    let mut process = pin!(lifetime::run(&context, &vmm, fresh, &exists));
    let grants = async {
        if is_fresh {
            // Send no grant before the VMM's first answer, because until then the start can be abandoned.
            vmm.liveness.send_replace(Liveness::Starting);
            wait_for_info(&vmm, |_| true).await;
            vmm.liveness.send_replace(Liveness::Answered);
        }
        grants::forward_grants(&context, &vmm).await;
    };
    let tasks = async {
        lifetime::wait_for_process(&exists).await;
        tokio::join!(
            info::watch_info_forever(&context, &vmm, &notify),
            grants,
            watchdog.run(&context, &vmm),
            reporting::report_liveness(&context, &vmm, &watchdog),
            grants::commit_when_ready(&context, &vmm, &notify),
            reporting::report(&context, &vmm),
            progress::report_progress(&context, &vmm),
            crashes::watch_for_crash(&context, &vmm),
            refill_tun_fds(&context, &vmm),
            follow_bandwidth(&vmm),
            io_limits::follow(&vmm),
            nic_links::follow(&vmm),
            reconnect_nbd(&context, &vmm),
            snapshots::report_progress(&context, &vmm),
        )
    };
    let (mut exit, is_abandoned) = tokio::select! {
        exit = &mut process => (exit, false),
        () = lifetime::wait_until_abandoned(&vmm), if is_fresh => {
            tracing::warn!(vmm = %vmm.id, "its start was cancelled but does not end; abandoning it");
            (Exit { reason: not_desired().into(), lock: None }, true)
        }
        _ = tasks => unreachable!("these tasks never end"),
    };
    if watchdog.has_killed.load(Ordering::SeqCst) {
        exit.reason = ApiError::new(Code::VmmUnresponsive, "the VMM did not answer and was killed").into();
    }
    vmm.exited.store(true, Ordering::SeqCst);
    tracking::note_exit(&vmm);
    let forget_connections = connections::forget_ended(&context, &vmm.id);
    context.networks.detach(&vmm.id);
    notify(VmmEvent::Exited(exit)).await;
    let clean_up = async {
        if is_abandoned {
            tokio::select! {
                _ = process => context.networks.detach(&vmm.id),
                () = lifetime::kill_abandoned(&context, &vmm, &exists) => {}
            }
        }
        discard_copies(&context, &received).await;
    };
    tokio::join!(forget_connections, clean_up);
}
