//! Holding a daemon at a pause point: see `drover-failpoints` for the other half.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

/// The points folder of one process.
pub struct Points {
    dir: PathBuf,
}

/// Points of a migration's source VMM, in the order in which a migration meets them.
pub const SOURCE: [&str; 8] = [
    "source.before_connect",
    "source.after_hello",
    "source.round_end",
    "source.before_pause",
    "source.after_pause",
    "source.after_last_pages",
    "source.after_state",
    "source.ready_received",
];

/// Points of its target VMM.
pub const TARGET: [&str; 9] = [
    "target.listening",
    "target.after_hello",
    "target.round_end",
    "target.after_last_pages",
    "target.before_restore",
    "target.before_ready",
    "target.after_ready",
    "target.granted",
    "target.running",
];

/// Points of the agents: the second and the last are the source's, the others the target's.
pub const AGENT: [&str; 5] = [
    "agent.before_prepare",
    "agent.before_outgoing",
    "agent.before_commit",
    "agent.after_commit",
    "agent.before_outcome",
];

/// Points of the leader.
pub const CONTROLLER: [&str; 5] = [
    "controller.before_prepare",
    "controller.before_precopy",
    "controller.before_commit_propose",
    "controller.after_commit",
    "controller.before_finish",
];

/// The leader's point before an abort, which a migration meets only when it is aborted.
pub const CONTROLLER_ABORT: &str = "controller.before_abort";

/// The agent's point between a NIC's TAP and its VMM's being notified, which no migration meets.
pub const AFTER_TAP: &str = "agent.after_tap";

/// The agent's point between a VMM's answer that it has a disk or a NIC and the report of it, which no migration meets.
pub const AFTER_ATTACH: &str = "agent.after_attach";

/// The agent's points before it tells a VMM to take a snapshot, and after the VMM has answered.
pub const BEFORE_SNAPSHOT: &str = "agent.before_snapshot";
/// See [`BEFORE_SNAPSHOT`].
pub const AFTER_SNAPSHOT: &str = "agent.after_snapshot";

/// The agent's points before and after it names the manifest of a snapshot that a VMM in its sandbox has sealed.
pub const BEFORE_NAMING: &str = "agent.before_naming";
/// See [`BEFORE_NAMING`].
pub const AFTER_NAMING: &str = "agent.after_naming";
/// The VMM's point before a disk's storage takes its snapshot: the guest runs, and its writes wait.
pub const DISK_FROZEN: &str = "snapshot.disk_frozen";

/// The agent's points before it imports an image into a volume, and between that and its report.
pub const BEFORE_IMPORT: &str = "agent.before_fill";
/// See [`BEFORE_IMPORT`].
pub const AFTER_IMPORT: &str = "agent.after_fill";

/// The agent's point between its trial of a volume's new size and its report.
pub const AFTER_SIZE_TRIAL: &str = "agent.after_size_trial";

/// The agent's point between its renaming of data for an adoption and its answer.
pub const AFTER_ADOPTION_RENAME: &str = "agent.after_adoption_rename";

/// The agent's point before it sends the last response of a volume's export.
pub const BEFORE_EXPORT_END: &str = "agent.before_export_end";

/// The agent's point between the copy of a restored VM's disks and the start of its VMM.
pub const AFTER_RESTORE_COPY: &str = "agent.after_restore_copy";

/// Points of a copy between hosts: the first is the source agent's, the others the target agent's.
pub const TRANSFER: [&str; 4] = [
    "agent.before_transfer_send",
    "agent.during_transfer",
    "agent.before_transfer_finish",
    "agent.after_transfer_finish",
];

/// The target agent's point after a checkpoint, which it makes after each 64 MiB of a file.
pub const AFTER_TRANSFER_CHECKPOINT: &str = "agent.after_transfer_checkpoint";

/// The VMM's points in a snapshot of only disks: while the guest is paused, and while only its writes wait.
pub const DISK_SNAPSHOT: [&str; 2] = ["snapshot.paused", "snapshot.before_reflinks"];

/// The agent's point after each disk of a stopped VM that it has added to a snapshot.
pub const AFTER_DISK_SAVED: &str = "agent.after_disk_saved";

/// The agent's point after each disk that it has restored from a snapshot without memory.
pub const AFTER_DISK_RESTORED: &str = "agent.after_disk_restored";

/// The agent's points in a backup: once its worker is ready, and once the disks are sent but the stream is not complete.
pub const BACKUP_DISKS: [&str; 2] = ["agent.before_backup_disks", "agent.after_backup_disks"];

/// The agent's point in the restore of a backup, once its worker has begun to send the first disk.
pub const RESTORE_DISKS: &str = "agent.before_restore_disks";

/// The VMM's points in a backup: before its instant and during it, and before and after it sends the disks.
pub const BACKUP_VMM: [&str; 4] = [
    "backup.before_pause",
    "backup.paused",
    "backup.before_send",
    "backup.sent",
];

/// The agent's point after it has learnt that a restored VM may run, before it lets the VMM run it.
pub const AFTER_BEGIN_RESTORE: &str = "agent.after_begin_restore";

/// The leader's point before it proposes that.
pub const BEFORE_BEGIN_RESTORE: &str = "controller.before_begin_restore";

/// The source's last point before it pauses: its guest writes on while it waits there.
pub const BEFORE_PAUSE: &str = "source.before_pause";

/// Every point that each migration meets, of all processes.
pub fn all() -> impl Iterator<Item = &'static str> {
    SOURCE.into_iter().chain(TARGET).chain(AGENT).chain(CONTROLLER)
}

/// How far the migration is when it waits at a point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The source's guest still runs.
    BeforePause,
    /// The source has paused, the log does not hold the outcome.
    Paused,
    /// The hand-over is in the log.
    Committed,
}

/// The stage in which `point` is met.
pub fn stage(point: &str) -> Stage {
    match point {
        "source.after_pause"
        | "source.after_last_pages"
        | "source.after_state"
        | "source.ready_received"
        | "target.after_last_pages"
        | "target.before_restore"
        | "target.before_ready"
        | "target.after_ready"
        | "agent.before_commit"
        | "controller.before_commit_propose" => Stage::Paused,
        "target.granted"
        | "target.running"
        | "agent.after_commit"
        | "agent.before_outcome"
        | "controller.after_commit"
        | "controller.before_finish" => Stage::Committed,
        _ => Stage::BeforePause,
    }
}

impl Points {
    /// The points in `dir`, which it makes.
    pub fn new(dir: &Path) -> std::io::Result<Self> {
        fs::create_dir_all(dir)?;
        Ok(Self { dir: dir.to_owned() })
    }

    /// The folder, for `DROVER_POINTS_DIR`.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// From now on the process waits at `point`.
    pub fn hold(&self, point: &str) {
        let _ = fs::remove_file(self.reached_file(point));
        fs::write(self.dir.join(point), "").expect("the points folder can be written");
    }

    /// When `point` was held, in Unix milliseconds.
    pub(crate) fn held_since_ms(&self, point: &str) -> u64 {
        let held = fs::metadata(self.dir.join(point)).and_then(|file| file.modified());
        let since = held.expect("the point is held").duration_since(UNIX_EPOCH);
        u64::try_from(since.unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
    }

    /// Whether the process has come to `point` since it was held.
    pub fn reached(&self, point: &str) -> bool {
        self.reached_file(point).exists()
    }

    /// Waits until the process has come to `point`.
    pub fn await_reached(&self, point: &str) {
        crate::await_some(&format!("point {point}"), || match self.reached(point) {
            true => Ok(()),
            false => Err("not reached".to_owned()),
        });
    }

    /// Lets the process go on from `point`.
    pub fn release(&self, point: &str) {
        let _ = fs::remove_file(self.dir.join(point));
    }

    fn reached_file(&self, point: &str) -> PathBuf {
        self.dir.join(format!("{point}.reached"))
    }
}
