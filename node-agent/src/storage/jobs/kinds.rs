//! The work of each kind of job. It must be safe to repeat, because a restarted agent or another host begins it again.

use drover_proto::v1::Volume;
use drover_proto::v1::job::Work;
use drover_proto::{ApiError, Code};

use super::transfer;
use crate::context::Context;
use crate::storage::{MayContinue, Storage};

/// Why a job is not done.
#[derive(Debug)]
pub(super) enum Failure {
    /// The job is tried again.
    Temporary(ApiError),
    /// The job is reported as failed, unless the code is `vm_stopped`: then it was cancelled.
    Permanent(ApiError),
}

/// Does the work once.
pub(super) async fn perform(
    context: &Context,
    work: &Work,
    may_continue: MayContinue,
) -> Result<(), Failure> {
    let storage = &*context.storage;
    match work {
        Work::Removal(removal) => storage.remove(removal).await.map_err(Failure::Temporary),
        Work::ImageImport(volume) => import_image(storage, volume, may_continue).await,
        Work::VolumeMove(volume) => move_volume(storage, volume, may_continue).await,
        Work::Transfer(of) => (transfer::run(context, of, may_continue).await).map_err(Failure::Permanent),
    }
}

async fn import_image(
    storage: &dyn Storage,
    volume: &Volume,
    may_continue: MayContinue,
) -> Result<(), Failure> {
    let Err(fault) = storage.import_image(volume, may_continue).await else {
        return Ok(());
    };
    // Without its storage the failure says nothing about the image.
    storage
        .check_pool(&volume.pool)
        .await
        .map_err(Failure::Temporary)?;
    Err(Failure::Permanent(fault))
}

async fn move_volume(
    storage: &dyn Storage,
    volume: &Volume,
    may_continue: MayContinue,
) -> Result<(), Failure> {
    let no_target = || Failure::Permanent(ApiError::new(Code::Internal, "the move has no target pool"));
    let target = volume.move_target().ok_or_else(no_target)?;
    storage
        .copy_content(volume, target, may_continue)
        .await
        .map_err(Failure::Permanent)
}
