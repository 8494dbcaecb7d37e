//! A VMM's process from its start to its exit, and starts that are cancelled while they hang.
//!
//! A start can hang in the data folder or in a pool, before or after exec, where nothing interrupts it. A new VMM gets its
//! first grant only after it has answered, and without a grant it neither runs a guest nor locks or writes its disks. So
//! until that answer a cancelled start can be **abandoned**: it counts as ended, and its process is killed if one appears.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::v1::VmDesired;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::setup::{CANCEL_CHECK_INTERVAL, start};
use crate::context::Context;
use crate::vmm::handle::VmmHandle;
use crate::vmm::processes::Exit;

/// How long a cancelled start may take to end by itself.
const ABANDON_AFTER: Duration = Duration::from_millis(500);

/// Starts the VMM if `fresh` is set, sets `exists` once the process exists, and waits for the process to exit.
pub(super) async fn run(
    context: &Arc<Context>,
    vmm: &Arc<VmmHandle>,
    fresh: Option<VmDesired>,
    exists: &watch::Sender<bool>,
) -> Exit {
    if let Some(desired) = fresh {
        // Start the VMM in a separate task, because the start blocks on storage.
        let (mut task, context, started) = (JoinSet::new(), context.clone(), vmm.clone());
        task.spawn(async move { start(&context, &started, &desired).await });
        if let Some(Err(fault)) = task.join_all().await.pop() {
            tracing::error!(vmm = %vmm.id, "cannot start it: {fault}");
            return Exit {
                reason: fault.into(),
                lock: None,
            };
        }
    }
    exists.send_replace(true);
    let exit = context.processes.wait_for_exit(vmm).await;
    tracing::info!(vmm = %vmm.id, "exited: {}", exit.reason.message);
    exit
}

pub(super) async fn wait_for_process(exists: &watch::Sender<bool>) {
    // The wait cannot fail, because the sender outlives this call.
    let _ = exists.subscribe().wait_for(|exists| *exists).await;
}

/// Waits until the start is abandoned: it was cancelled, and the VMM has still not answered.
pub(super) async fn wait_until_abandoned(vmm: &VmmHandle) {
    let mut was_cancelled = false;
    while vmm.info.borrow().is_none() {
        if was_cancelled {
            return;
        }
        was_cancelled = vmm.cancelled.load(Ordering::SeqCst);
        sleep(if was_cancelled {
            ABANDON_AFTER
        } else {
            CANCEL_CHECK_INTERVAL
        })
        .await;
    }
    std::future::pending().await
}

/// Waits for the process of an abandoned start to appear, and kills it. Never returns.
pub(super) async fn kill_abandoned(context: &Context, vmm: &VmmHandle, exists: &watch::Sender<bool>) {
    wait_for_process(exists).await;
    if let Err(error) = context.processes.kill(vmm).await {
        tracing::warn!(vmm = %vmm.id, "cannot kill the process of an abandoned start: {error}");
    }
    std::future::pending().await
}
