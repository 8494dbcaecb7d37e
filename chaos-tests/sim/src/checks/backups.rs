//! Rules for VM backups. They compare the jobs and the status that the controllers give out with the stores and the pools.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::v1::backup_job::Work;
use drover_proto::v1::{BackupJob, OperationRecord, OperationState, Volume, WatchDesiredRequest, job};
use drover_state::{HostView, Operation, State, has_pool};

use super::operations::{Unsettled, is_active};
use super::schedules::Schedules;
use crate::backups::jobs::{RETENTION, filled_by};
use crate::backups::store::{self, key_of};
use crate::storage::{content_files, folder_of};
use crate::timeline::{self, violation};

const STORED: &str = "good-backup-is-stored";
const ALONE: &str = "prune-runs-alone";
const ATOMIC: &str = "restore-is-atomic";
const PROTECTED: &str = "protected-backup-stays";
const IN_PLACE: &str = "a restore replaces a content";

/// What a long search must reach.
pub const BACKUP_GOALS: [&str; 10] = [
    "backup succeeds",
    "backup-restore succeeds",
    "backup-attachment succeeds",
    "backup-deletion succeeds",
    "backup-verification succeeds",
    "backup-maintenance succeeds",
    "backup-pruning succeeds",
    "backup-protection succeeds",
    IN_PLACE,
    RETENTION,
];

/// A content that a job was told to fill, and that no volume has had so far.
struct Staged {
    operation: String,
    volume: Volume,
    /// The volume as it was, if it had a file that this content is to replace.
    replaced: Option<Volume>,
}

/// What the rules remember of the current controllers' log.
#[derive(Default)]
pub(super) struct Backups {
    schedules: Schedules,
    /// `None` until the cluster has a store.
    last_operation: Option<u64>,
    active: Vec<String>,
    /// The jobs of the previous state with their hosts, by ID.
    jobs: BTreeMap<String, (String, BackupJob)>,
    /// Prunes that go on although their hosts are lost.
    lost_prunes: Vec<(String, BackupJob)>,
    staged: Vec<Staged>,
    /// The good backups in a restored state. They may have been deleted since it was saved.
    inherited: BTreeSet<String>,
    /// The backups whose protection has succeeded.
    protected: BTreeSet<String>,
    /// The backups that a user has asked to unprotect, whatever the outcome.
    unprotected: BTreeSet<String>,
}

fn operation(state: &State, id: &str) -> Option<OperationRecord> {
    Some(state.operation(id)?.record(state, &|_| None))
}

fn prunes(job: &BackupJob) -> bool {
    matches!(&job.work, Some(Work::Maintain(work)) if work.prune || !work.delete.is_empty() || !work.retention.is_empty())
}

fn writes(job: &BackupJob) -> bool {
    !matches!(job.work, Some(Work::Read(_)))
}

fn jobs(state: &State) -> BTreeMap<String, (String, BackupJob)> {
    let request = WatchDesiredRequest {
        knows_jobs: true,
        ..Default::default()
    };
    let mut all = BTreeMap::new();
    for host in state.hosts().flat_map(|host| &host.spec) {
        for one in HostView::new(state, &host.name).answer(&request).jobs {
            if let Some(job::Work::Backup(job)) = one.work {
                all.insert(job.id.clone(), (host.name.clone(), job));
            }
        }
    }
    all
}

fn has_file(volume: &Volume) -> bool {
    let file = format!("{}/data-{}.raw", volume.stored_as(), volume.content_id);
    folder_of(&volume.pool).join(file).exists()
}

/// The volume that has this content now.
fn owner<'a>(state: &'a State, content: &Volume) -> Option<&'a Volume> {
    state
        .stored_volume(content.stored_as())
        .filter(|now| now.content_id == content.content_id)
}

impl Backups {
    /// Checks the newest state.
    pub(super) fn follow(&mut self, state: &State) {
        if self.last_operation.is_none() && state.backup_stores().next().is_none() {
            return;
        }
        let last = self.last_operation.get_or_insert_with(|| {
            let good = state
                .backup_statuses(|_, _| true)
                .into_iter()
                .flat_map(|status| status.last_good);
            self.inherited = good.map(|backup| backup.id).collect();
            let ids = state
                .operations(false)
                .into_iter()
                .map(|one| one.record(state, &|_| None).id);
            ids.filter_map(|id| id.strip_prefix('o')?.parse().ok())
                .max()
                .unwrap_or(0)
        });
        // The numbers have gaps, for example after a restore of the cluster.
        let (known, mut begun) = (*last, Vec::new());
        for one in state.operations(false) {
            if let Operation::Stored(stored) = one
                && stored.number > known
            {
                *last = stored.number.max(*last);
                begun.push(one.record(state, &|_| None));
            }
        }
        self.schedules.follow(state, &begun);
        let own = begun.into_iter().filter(|one| one.kind.starts_with("backup"));
        self.active.extend(own.map(|one| one.id));
        self.follow_jobs(state);
        self.follow_contents(state);
        for one in std::mem::take(&mut self.active)
            .iter()
            .filter_map(|id| operation(state, id))
        {
            self.follow_protection(&one);
            if is_active(&one) {
                self.active.push(one.id);
            } else if one.state() == OperationState::Succeeded {
                timeline::met(&format!("{} succeeds", one.kind));
            }
        }
    }

    fn follow_protection(&mut self, operation: &OperationRecord) {
        let words: Vec<&str> = operation.title.split(' ').collect();
        match words[..] {
            ["protect", "backup", id, ..] if operation.state() == OperationState::Succeeded => {
                self.protected.insert(id.to_owned());
            }
            ["unprotect", "backup", id, ..] => {
                self.unprotected.insert(id.to_owned());
            }
            _ => {}
        }
    }

    fn follow_jobs(&mut self, state: &State) {
        let before = std::mem::replace(&mut self.jobs, jobs(state));
        self.lost_prunes
            .extend(before.values().filter(|(_, job)| prunes(job)).cloned());
        self.lost_prunes.retain(|(host, job)| {
            state.host(host).is_some_and(|host| !host.is_reachable()) && store::is_at_work(job)
        });
        for (host, job) in self
            .jobs
            .values()
            .filter(|(_, job)| !before.contains_key(&job.id))
        {
            // A restore writes nothing, so restic's lock suffices against a lost host.
            let lost = self.lost_prunes.iter().filter(|_| writes(job));
            for (other_host, other) in self.jobs.values().chain(lost) {
                let collides = prunes(job) || prunes(other) || writes(job) && writes(other);
                if collides && other.id != job.id && key_of(other) == key_of(job) {
                    violation(
                        ALONE,
                        format!(
                            "{host} gets job {}, while {other_host} has {} in that repository",
                            job.id, other.id
                        ),
                    );
                }
            }
            self.staged.extend(filled_by(job).into_iter().map(|volume| {
                Staged {
                    operation: format!("o{}", job.id.rsplit('-').nth(1).unwrap_or_default()),
                    volume: volume.clone(),
                    replaced: state
                        .stored_volume(volume.stored_as())
                        .filter(|old| has_file(old))
                        .cloned(),
                }
            }));
        }
    }

    fn follow_contents(&mut self, state: &State) {
        self.staged.retain(|staged| {
            let Some(volume) = owner(state, &staged.volume) else {
                return true;
            };
            // Without a VM, a user has adopted it. An attachment keeps its copies if their hot-plug fails.
            let is_committed = state.vms_with_volume(&volume.name).next().is_some();
            let has_failed = operation(state, &staged.operation)
                .is_some_and(|one| one.kind == "backup-restore" && one.reason.is_some());
            if is_committed && (has_failed || !has_file(volume)) {
                violation(
                    ATOMIC,
                    format!(
                        "{} has a content that {} has not completed",
                        volume.name, staged.operation
                    ),
                );
            }
            if staged.replaced.is_some() {
                timeline::met(IN_PLACE);
            }
            false
        });
    }

    /// The first broken rule of a cluster at rest, whose time is `now_ms`.
    pub(super) fn unsettled(&self, state: &State, now_ms: u64) -> Option<Unsettled> {
        for status in state.backup_statuses(|_, _| true) {
            let key = (status.store, status.uuid);
            if let Some(good) = status.last_good.filter(|good| !self.inherited.contains(&good.id))
                && store::find(&key, |saved| saved.backup.id == good.id).is_none()
            {
                return Some((
                    STORED,
                    format!(
                        "{} has the good backup {}, which {} lacks",
                        status.vm, good.id, key.0
                    ),
                ));
            }
        }
        let backups = store::all();
        let mut protected = self.protected.difference(&self.unprotected);
        if let Some(id) = protected.find(|id| backups.iter().all(|backup| backup.id != **id)) {
            return Some((PROTECTED, format!("the protected backup {id} was deleted")));
        }
        let files = content_files();
        for Staged {
            operation,
            volume,
            replaced,
        } in &self.staged
        {
            if let Some(old) = replaced
                .as_ref()
                .and_then(|old| owner(state, old))
                .filter(|old| !has_file(old))
            {
                return Some((
                    ATOMIC,
                    format!("{} has lost its content to {operation}", old.name),
                ));
            }
            let name = format!("data-{}.", volume.content_id);
            let left = files
                .iter()
                .find(|(_, stored, file)| stored == volume.stored_as() && file.contains(&name));
            if let Some((pool, stored, file)) = left
                && state.hosts().any(|host| has_pool(host, pool))
                && !self.active.contains(operation)
            {
                return Some((
                    ATOMIC,
                    format!("{operation} has left the file {pool}/{stored}/{file}"),
                ));
            }
        }
        self.schedules.unsettled(state, now_ms)
    }
}
