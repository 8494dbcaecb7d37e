//! Restores volume data and image files from the disk stream of a backup.
//!
//! A pool gives a content its final name when its fill callback returns. Here each callback recurses into the next disk, and
//! the last one waits for the worker's result. So nothing has a name before the whole backup is verified, and each pool removes
//! its incomplete file after any failure.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use drover_backup_protocol::stream::{DiskHeader, Extent};
use drover_proto::v1::{BackupJobResult, ReadBackup, Volume, WorkerRestore};
use drover_proto::{ApiError, Code};

use super::download::{DiskReader, download};
use super::session::Run;
use crate::config::Config;
use crate::host::background::blocking;
use crate::host::copy::GuardedWriter;
use crate::images::writer;
use crate::storage::backend::{Backend, mark};
use crate::storage::content::{Fill, Sink};
use crate::storage::volumes::not_desired;

/// The largest kernel or initrd, in bytes.
const IMAGE_BYTES_MAX: u64 = 4 << 30;
/// How long a restore waits for a store that is away, in milliseconds.
const STORE_WAIT_MS: u64 = 24 * 3_600_000;

enum Target {
    Volume(Volume, Box<dyn Backend>),
    Image(String),
}

impl Target {
    fn subject(&self) -> String {
        match self {
            Self::Volume(volume, _) if volume.shown_name.is_empty() => format!("volume {}", volume.name),
            Self::Volume(volume, _) => format!("volume {}", volume.shown_name),
            Self::Image(name) => format!("image {name}"),
        }
    }

    fn bytes_max(&self) -> u64 {
        match self {
            Self::Volume(volume, _) => volume.size_bytes,
            Self::Image(_) => IMAGE_BYTES_MAX,
        }
    }
}

/// Restores the volume data and image files of `order` that do not exist yet.
pub(super) async fn restore(run: &Run<'_>, order: &ReadBackup) -> Result<BackupJobResult, ApiError> {
    let mut targets = Vec::new();
    for disk in &order.disks {
        let target = match &disk.volume {
            Some(volume) if volume.is_on_export() => {
                let message = format!(
                    "volume {} is on an NBD export, which cannot get a new content; restore the backup as a new VM into a pool",
                    volume.name
                );
                return Err(ApiError::new(Code::InvalidArgument, message));
            }
            Some(volume) => Target::Volume(volume.clone(), (run.backend_of)(volume)?),
            None => {
                let path = run.config.images_dir.join(&disk.image);
                if blocking(move || Ok(path.is_file())).await? {
                    continue;
                }
                Target::Image(disk.image.clone())
            }
        };
        targets.push((disk.slot, target));
    }
    if targets.is_empty() {
        return Ok(BackupJobResult::default());
    }
    let request = WorkerRestore {
        repository: run.job.repository.clone(),
        backup: order.backup.clone(),
        generation: order.generation,
        slots: targets.iter().map(|(slot, _)| *slot).collect(),
        allow_damage: order.allow_damage,
        wait_ms: STORE_WAIT_MS,
        start_offset: 0,
    };
    let config = run.config.clone();
    let receive = move |mut reader: DiskReader| {
        // Read the first disk header. The sink is unused, because the reader rejects data before a header.
        let first = reader.read_disk(&|_, _| Ok(()), "the backup")?;
        drover_failpoints::pause_point("agent.before_restore_disks");
        let reader = RefCell::new(reader);
        Receiver { config, reader }.receive(&targets, first)
    };
    download(run, request, receive).await
}

struct Receiver {
    config: Arc<Config>,
    reader: RefCell<DiskReader>,
}

impl Receiver {
    /// Creates all `targets`. `header`: the disk that has just begun in the stream; `None` at its end.
    fn receive(&self, targets: &[(u32, Target)], header: Option<DiskHeader>) -> Result<(), ApiError> {
        let Some(((slot, target), rest)) = targets.split_first() else {
            return match header {
                Some(header) => Err(damaged(format!(
                    "the backup has an unexpected disk in slot {}",
                    header.slot
                ))),
                None if self.reader.borrow().has_succeeded() => Ok(()),
                None => Err(not_desired()),
            };
        };
        let subject = target.subject();
        let header = header.filter(|header| header.slot == *slot && header.extent == Extent::Whole);
        let missing = || {
            damaged(format!(
                "the backup has no complete disk in slot {slot} for {subject}"
            ))
        };
        let (bytes, bytes_max) = (header.ok_or_else(missing)?.size_bytes, target.bytes_max());
        if bytes > bytes_max {
            return Err(damaged(format!(
                "the backup's disk in slot {slot} has {bytes} bytes, but {subject} can have only {bytes_max}"
            )));
        }
        let fill = |sink: Sink<'_>| {
            let next = self.reader.borrow_mut().read_disk(sink, &subject)?;
            self.receive(rest, next)
        };
        match target {
            Target::Volume(volume, pool) => self.create_content(&**pool, volume, &fill),
            Target::Image(name) => {
                writer::store_missing(&self.config.images_dir, &self.config.name, name, bytes, |file| {
                    let output = GuardedWriter::default();
                    fill(&|data, at| output.write(file, data, at))
                })
            }
        }
    }

    /// Calls `fill` exactly once, even if the volume's data already exists, unless the pool fails first.
    fn create_content(&self, pool: &dyn Backend, volume: &Volume, fill: Fill<'_>) -> Result<(), ApiError> {
        // Save the result of `fill`, because the pool discards its error if another host has created the data meanwhile.
        let filled = Cell::new(None);
        let written = pool.write_content(&self.config, volume, &|sink| {
            let outcome = fill(sink);
            filled.set(Some(outcome.clone()));
            outcome
        });
        match filled.take() {
            Some(outcome) => outcome.and(written)?,
            None => written.and_then(|()| fill(&|_, _| Ok(())))?,
        }
        mark(pool, &self.config, volume);
        Ok(())
    }
}

fn damaged(message: String) -> ApiError {
    ApiError::new(Code::BackupDamaged, message)
}
