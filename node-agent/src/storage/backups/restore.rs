//! Restores volume data and image files from the disk stream of a backup.
//!
//! A pool gives a content its final name when its fill callback returns. Here each callback recurses into the next volume, and
//! the last one reads all disks and waits for the worker's result. So nothing has a name before the whole backup is verified, and
//! each pool removes its incomplete file after any failure.
//!
//! All incomplete files exist before the first wait for the store. A host that is cut off continues a withdrawn job, and the
//! controllers order the removal of its contents only once. That removal would miss a file that is created later.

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

/// Writes the data of several volumes, each to its own sink.
type FillAll<'a> = &'a dyn Fn(&[Sink<'_>]) -> Result<(), ApiError>;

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
    let receive = move |reader: DiskReader| {
        let reader = RefCell::new(reader);
        let receiver = Receiver { config, reader };
        create_contents(&receiver.config, &targets, &[], &|sinks| {
            // Read the first disk header. The sink is unused, because the reader rejects data before a header.
            let first = receiver
                .reader
                .borrow_mut()
                .read_disk(&|_, _| Ok(()), "the backup")?;
            drover_failpoints::pause_point("agent.before_restore_disks");
            receiver.receive(&targets, sinks, first)
        })
    };
    download(run, request, receive).await
}

struct Receiver {
    config: Arc<Config>,
    reader: RefCell<DiskReader>,
}

impl Receiver {
    /// Writes all `targets`. `sinks`: one for each volume among them. `header`: the disk that has just begun in the stream;
    /// `None` at its end.
    fn receive(
        &self,
        targets: &[(u32, Target)],
        sinks: &[Sink<'_>],
        header: Option<DiskHeader>,
    ) -> Result<(), ApiError> {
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
        let fill = |sink: Sink<'_>, later: &[Sink<'_>]| {
            let next = self.reader.borrow_mut().read_disk(sink, &subject)?;
            self.receive(rest, later, next)
        };
        match target {
            Target::Volume(..) => {
                let (sink, later) = sinks.split_first().expect("each volume has a sink");
                fill(*sink, later)
            }
            Target::Image(name) => {
                writer::store_missing(&self.config.images_dir, &self.config.name, name, bytes, |file| {
                    let output = GuardedWriter::default();
                    fill(&|data, at| output.write(file, data, at), sinks)
                })
            }
        }
    }
}

/// Begins the content of each volume in `targets`, and calls `fill` with the `earlier` sinks followed by theirs.
fn create_contents(
    config: &Config,
    targets: &[(u32, Target)],
    earlier: &[Sink<'_>],
    fill: FillAll<'_>,
) -> Result<(), ApiError> {
    match targets {
        [] => fill(earlier),
        [(_, Target::Image(_)), rest @ ..] => create_contents(config, rest, earlier, fill),
        [(_, Target::Volume(volume, pool)), rest @ ..] => create_content(config, &**pool, volume, &|sink| {
            let mut sinks: Vec<Sink<'_>> = earlier.to_vec();
            sinks.push(sink);
            create_contents(config, rest, &sinks, fill)
        }),
    }
}

/// Calls `fill` exactly once, even if the volume's data already exists, unless the pool fails first.
fn create_content(
    config: &Config,
    pool: &dyn Backend,
    volume: &Volume,
    fill: Fill<'_>,
) -> Result<(), ApiError> {
    // Save the result of `fill`, because the pool discards its error if another host has created the data meanwhile.
    let filled = Cell::new(None);
    let written = pool.write_content(config, volume, &|sink| {
        let outcome = fill(sink);
        filled.set(Some(outcome.clone()));
        outcome
    });
    match filled.take() {
        Some(outcome) => outcome.and(written)?,
        None => written.and_then(|()| fill(&|_, _| Ok(())))?,
    }
    mark(pool, config, volume);
    Ok(())
}

fn damaged(message: String) -> ApiError {
    ApiError::new(Code::BackupDamaged, message)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::storage::pools::Pool;
    use crate::storage::volumes::remove_content;

    const VOLUMES: [&str; 2] = ["root", "data"];

    /// Creates content 7 of the `VOLUMES` in the pool at `folder`.
    fn create_in(folder: &Path, fill: FillAll<'_>) -> Result<(), ApiError> {
        // An empty folder is not accepted as a pool.
        fs::create_dir(folder.join("other")).unwrap();
        fs::write(folder.join("other/data.raw"), "").unwrap();
        let config = serde_json::json!({
            "cluster_id": "dev", "name": "host1", "data_dir": "data", "listen": "127.0.0.1:0",
            "advertise": "127.0.0.1:0", "migration_ip": "127.0.0.1", "controllers": [],
            "images_dir": "images", "vmm": "drover-vmm",
            "tls": {"ca": "ca.pem", "cert": "host1.pem", "key": "host1.key"}
        });
        let config: Config = serde_json::from_value(config).unwrap();
        let targets = VOLUMES.map(|name| {
            let volume = Volume {
                name: name.into(),
                uuid: "1-2".into(),
                content_id: 7,
                size_bytes: 4,
                ..Volume::default()
            };
            let pool = Pool::new("dev", "default", folder);
            (0, Target::Volume(volume, Box::new(pool)))
        });
        create_contents(&config, &targets, &[], fill)
    }

    #[test]
    fn each_volume_gets_the_data_of_its_sink() {
        let pool = tempfile::tempdir().unwrap();
        let created = create_in(pool.path(), &|sinks| {
            for (sink, name) in sinks.iter().zip(VOLUMES) {
                sink(name.as_bytes(), 0).unwrap();
            }
            Ok(())
        });
        created.unwrap();
        for name in VOLUMES {
            let file = pool.path().join(name).join("data-7.raw");
            assert_eq!(fs::read_to_string(file).unwrap(), name);
        }
    }

    #[test]
    fn removal_before_the_first_disk_leaves_no_file_of_any_volume() {
        let pool = tempfile::tempdir().unwrap();
        let created = create_in(pool.path(), &|_| {
            for name in VOLUMES {
                remove_content(pool.path(), name, 7).unwrap();
            }
            Ok(())
        });
        created.unwrap_err();
        for name in VOLUMES {
            assert_eq!(fs::read_dir(pool.path().join(name)).unwrap().count(), 0);
        }
    }
}
