//! Image imports and moves of volumes on this host: copies the content and reports the result.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use drover_proto::v1::{Reason, ReportVolumeRequest, SnapshotProgress, Volume, VolumeUpdate};
use drover_proto::{ApiError, Code};
use tokio::time::{Instant, sleep_until};

use super::{PROGRESS_INTERVAL, PROGRESS_TIMEOUT};
use crate::cluster::controllers::REPORT_TIMEOUT;
use crate::context::Context;
use crate::reconcile::content_of;
use crate::util::pause::pause_point;

/// Imports an image into a volume or copies a moving one, and reports the result. Stops without a report if that is no longer
/// desired.
///
/// # Errors
/// Temporary ones, after which it has to be tried again: also that the storage of an import is not mounted now.
pub async fn fill(context: &Context, volume: &Volume) -> Result<(), ApiError> {
    pause_point("agent.before_fill").await;
    let filled = fill_with_progress(context, volume).await;
    let (news, reason) = match filled {
        Ok(()) => (VolumeUpdate::Filled, None),
        Err(fault) if fault.code == Code::VmStopped => return Ok(()),
        Err(fault) if volume.moving.is_some() => {
            tracing::warn!(volume = volume.name, "cannot move the volume: {fault}");
            (VolumeUpdate::Failed, Some(fault.into()))
        }
        Err(fault) => {
            // Without its storage the failure says nothing about the image.
            context.storage.check_pool(&volume.pool).await?;
            tracing::warn!(
                volume = volume.name,
                image = volume.image,
                "cannot import the image: {fault}"
            );
            (VolumeUpdate::Failed, Some(fault.into()))
        }
    };
    pause_point("agent.after_fill").await;
    report_volume(context, volume, news, None, reason, REPORT_TIMEOUT).await
}

pub(super) async fn fill_with_progress(context: &Context, volume: &Volume) -> Result<(), ApiError> {
    let permit = context.import_permits.acquire().await;
    let _permit = permit.map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
    let (imports, content_id) = (context.imports.clone(), content_of(volume).content_id);
    if !imports
        .lock()
        .expect("the lock is never poisoned")
        .contains(&content_id)
    {
        return Err(ApiError::new(Code::VmStopped, "no longer desired on this host"));
    }
    let done = Arc::new(AtomicU64::new(0));
    let done_bytes = done.clone();
    let may_continue = move |bytes: u64| {
        done_bytes.store(bytes, Ordering::Relaxed);
        let imports = imports.lock().expect("the lock is never poisoned");
        imports.contains(&content_id)
    };
    let filled = if let Some(target) = volume.move_target() {
        tracing::info!(volume = volume.name, pool = target.pool, "copying the volume");
        (context.storage).copy_content(volume, target, Arc::new(may_continue))
    } else {
        tracing::info!(volume = volume.name, image = volume.image, "importing the image");
        context.storage.import_image(volume, Arc::new(may_continue))
    };
    let reporting = async {
        loop {
            let progress = SnapshotProgress {
                bytes_done: done.load(Ordering::Relaxed),
                bytes_total: volume.size_bytes,
            };
            let next = Instant::now() + PROGRESS_INTERVAL;
            // A lost progress report does not matter, the next one replaces it.
            let (news, progress) = (VolumeUpdate::Progress, Some(progress));
            let _ = report_volume(context, volume, news, progress, None, PROGRESS_TIMEOUT).await;
            sleep_until(next).await;
        }
    };
    tokio::select! {
        filled = filled => filled,
        () = reporting => Ok(()),
    }
}

async fn report_volume(
    context: &Context,
    volume: &Volume,
    news: VolumeUpdate,
    progress: Option<SnapshotProgress>,
    reason: Option<Reason>,
    attempt: Duration,
) -> Result<(), ApiError> {
    let request = ReportVolumeRequest {
        host: context.config.name.clone(),
        volume: volume.name.clone(),
        content_id: content_of(volume).content_id,
        news: news.into(),
        progress,
        reason,
    };
    let call = context.controllers.call("report", attempt, |mut client| {
        let request = request.clone();
        async move { client.report_volume(request).await }
    });
    call.await.map(drop)
}
