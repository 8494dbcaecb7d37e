//! Takes a backup: sends the VM's disks, its kernel and initrd, and the end of the stream.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use drover_backup_protocol::stream::{DiskHeader, Extent, Frame};
use drover_backup_protocol::worker::Step;
use drover_backup_protocol::{INITRD_SLOT, KERNEL_SLOT};
use drover_proto::v1::{
    BackupConsistency, BackupDisk, BackupJobResult, TakeBackup, VmDisk, Volume, WorkerBackup, worker_request,
};
use drover_proto::{ApiError, Code};

use super::send::Source;
use super::session::{Run, Stream, broken};
use super::{running, stopped};
use crate::host::background::blocking;
use crate::images::folder::is_image_name;
use crate::storage::volumes::not_desired;
use crate::util::pause::pause_point;
use crate::vmm::handle::VmmHandle;

/// Takes the backup, unless the repository already has it. `vmm`: this host's VMM for the order's epoch, if any.
pub(super) async fn take(
    run: &Run<'_>,
    order: &TakeBackup,
    vmm: Option<Arc<VmmHandle>>,
) -> Result<BackupJobResult, ApiError> {
    let spec = order.vm.as_ref().and_then(|vm| vm.spec.as_ref());
    let Some(spec) = spec.filter(|spec| spec.disks.len() == order.volumes.len()) else {
        return Err(ApiError::new(
            Code::Internal,
            "the job does not contain a volume for each disk",
        ));
    };
    let disks: Vec<(&VmDisk, &Volume)> = spec.disks.iter().zip(&order.volumes).collect();
    let named = |slot, name: &str| BackupDisk {
        slot,
        name: name.to_owned(),
        ..BackupDisk::default()
    };
    let mut listed: Vec<BackupDisk> = spec
        .disks
        .iter()
        .map(|disk| named(disk.slot, &disk.volume))
        .collect();
    let mut images = Vec::new();
    for (slot, name) in [(KERNEL_SLOT, &spec.kernel), (INITRD_SLOT, &spec.initrd)] {
        let (config, image) = (run.config.clone(), name.clone());
        if let Some(source) = blocking(move || open_image(&config.images_dir, slot, &image)).await? {
            listed.push(named(slot, name));
            images.push(source);
        }
    }
    let work = worker_request::Work::Backup(WorkerBackup {
        repository: run.job.repository.clone(),
        job: run.job.id.clone(),
        vm: order.vm.clone(),
        disks: listed,
        policy: order.policy.clone(),
        time_ms: order.time_ms,
    });
    let mut session = run.start(work).await?;
    let ready = match session.first_step().await? {
        Step::Ready(ready) => ready,
        Step::Done(result) => return Ok(result.job.unwrap_or_default()),
    };
    let stream = session.stream();
    let sending = async {
        pause_point("agent.before_backup_disks").await;
        let consistency = match order.epoch {
            0 => stopped::send_disks(run, order, &disks, &ready, &stream).await?,
            _ => running::send_disks(run, order, &disks, &ready, &stream, vmm).await?,
        };
        pause_point("agent.after_backup_disks").await;
        let output = stream.clone();
        blocking(move || send_rest(images, consistency, output)).await
    };
    // A backup writes nothing on this host, so it need not wait for a thread that hangs in storage.
    let transfer = async {
        tokio::select! {
            biased;
            () = stream.stopped() => Err(not_desired()),
            sent = sending => sent,
        }
    };
    session.finish(transfer).await
}

fn send_rest(
    images: Vec<Source>,
    consistency: BackupConsistency,
    mut output: Stream,
) -> Result<(), ApiError> {
    for image in images {
        image.send(&mut output)?;
    }
    Frame::End(consistency).write_to(&mut output).map_err(broken)?;
    output.end();
    Ok(())
}

/// Opens a kernel or initrd; `None` if the VM has none or the host lacks the file. A missing file is not an error,
/// because a VM can migrate to a host without its kernel and must still be backed up.
fn open_image(folder: &Path, slot: u32, name: &str) -> Result<Option<Source>, ApiError> {
    if !is_image_name(name) {
        return Ok(None);
    }
    let unusable = |error: io::Error| ApiError::new(Code::ImageUnusable, format!("image {name}: {error}"));
    let file = match File::open(folder.join(name)) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            tracing::warn!(
                image = name,
                "the backup leaves out an image that this host does not have"
            );
            return Ok(None);
        }
        opened => opened.map_err(unusable)?,
    };
    let header = DiskHeader {
        slot,
        size_bytes: file.metadata().map_err(unusable)?.len(),
        extent: Extent::Whole,
        full_read: "changes of images are not tracked".to_owned(),
    };
    Ok(Some(Source {
        subject: format!("image {name}"),
        header,
        content: Some(Box::new(file)),
        changed: None,
    }))
}
