//! Takes a backup: sends the VM's disks, its kernel and initrd, any warnings, and the end of the stream.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use drover_backup_protocol::stream::{DiskHeader, Extent, Frame, write_warning};
use drover_backup_protocol::worker::Step;
use drover_backup_protocol::{INITRD_SLOT, KERNEL_SLOT};
use drover_proto::v1::{
    BackupConsistency, BackupDisk, BackupJobResult, TakeBackup, VmDisk, VmSpec, Volume, WorkerBackup,
    worker_request,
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
    let mut warnings: Vec<String> = order
        .warnings
        .iter()
        .map(|warning| warning.message.clone())
        .collect();
    let images = open_images(run, spec, &mut warnings).await?;
    let volumes = spec.disks.iter().map(|disk| BackupDisk {
        slot: disk.slot,
        name: disk.volume.clone(),
        ..BackupDisk::default()
    });
    let listed = volumes
        .chain(images.iter().map(|image| image.entry.clone()))
        .collect();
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
    if !ready.knows_options {
        let message = "drover-backup is too old; install the package of the agent's version";
        return Err(ApiError::new(Code::BackupUnsupported, message));
    }
    let (stream, mut audited_slice) = (session.stream(), false);
    let sending = async {
        pause_point("agent.before_backup_disks").await;
        let sent = match order.epoch {
            0 => stopped::send_disks(run, order, &disks, &ready, &stream).await?,
            _ => running::send_disks(run, order, &disks, &ready, &stream, vmm).await?,
        };
        pause_point("agent.after_backup_disks").await;
        audited_slice = sent.audited_slice;
        warnings.extend(sent.freeze_failure.as_deref().map(not_frozen));
        let output = stream.clone();
        blocking(move || send_rest(images, &warnings, sent.consistency, output)).await
    };
    // A backup writes nothing on this host, so it need not wait for a thread that hangs in storage.
    let transfer = async {
        tokio::select! {
            biased;
            () = stream.stopped() => Err(not_desired()),
            sent = sending => sent,
        }
    };
    let mut result = session.finish(transfer).await?;
    result.audited_slice = audited_slice;
    Ok(result)
}

fn not_frozen(cause: &str) -> String {
    format!(
        "the backup is only crash-consistent, because the guest's file systems were not frozen: {cause}; check qemu-guest-agent in the guest"
    )
}

fn send_rest(
    images: Vec<Image>,
    warnings: &[String],
    consistency: BackupConsistency,
    mut output: Stream,
) -> Result<(), ApiError> {
    for image in images {
        image.source.send(&mut output)?;
    }
    for warning in warnings {
        write_warning(&mut output, warning).map_err(broken)?;
    }
    Frame::End(consistency).write_to(&mut output).map_err(broken)?;
    output.end();
    Ok(())
}

/// An open kernel or initrd.
struct Image {
    entry: BackupDisk,
    source: Source,
}

/// Opens the VM's kernel and initrd. A missing file is only a warning, because a VM can migrate to a host without its kernel
/// and must still be backed up.
async fn open_images(
    run: &Run<'_>,
    spec: &VmSpec,
    warnings: &mut Vec<String>,
) -> Result<Vec<Image>, ApiError> {
    let mut images = Vec::new();
    for (slot, name) in [(KERNEL_SLOT, &spec.kernel), (INITRD_SLOT, &spec.initrd)] {
        if !is_image_name(name) {
            continue;
        }
        let (config, image) = (run.config.clone(), name.clone());
        match blocking(move || Ok(open_image(&config.images_dir, slot, image))).await? {
            Ok(image) => images.push(image),
            Err(error) if error.kind() == ErrorKind::NotFound => warnings.push(format!(
                "the backup lacks image {name}, because its host does not have it; import the image again"
            )),
            Err(error) => {
                return Err(ApiError::new(
                    Code::ImageUnusable,
                    format!("image {name}: {error}"),
                ));
            }
        }
    }
    Ok(images)
}

/// The digest is that of the open file, because an import may replace the image at any time.
fn open_image(folder: &Path, slot: u32, name: String) -> io::Result<Image> {
    let (file, mut hasher) = (File::open(folder.join(&name))?, blake3::Hasher::new());
    hasher.update_reader(&file)?;
    let header = DiskHeader {
        slot,
        size_bytes: hasher.count(),
        extent: Extent::Whole,
        full_read: "changes of images are not tracked".to_owned(),
    };
    let source = Source {
        subject: format!("image {name}"),
        header,
        content: Some(Box::new(file)),
        changed: None,
        slice: None,
    };
    let entry = BackupDisk {
        slot,
        name,
        blake3: hasher.finalize().to_hex().to_string(),
        ..BackupDisk::default()
    };
    Ok(Image { entry, source })
}
