//! Owns the state of this host's VMMs: collects events, calls [`reconcile`] and runs the actions.
//!
//! ```text
//!   desired state ─┐
//!   VMM events ────┼─► VmmRecord ──► reconcile ──► actions, one task each ──┐
//!   grants ────────┘       ▲                                                │
//!                          └─────────────────── effects ◄───────────────────┘
//! ```
//!
//! Each VMM has at most one action in progress. A failed action finishes only after a pause, and the next call of `reconcile`
//! returns it again: there is no other retry.

mod act;
pub mod events;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::Code;
use drover_proto::v1::{HostDesired, Reason, VmmInfo};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use self::act::execute;
use crate::cluster::{connections, runs};
use crate::context::Context;
use crate::host::background::WRITE_RETRY_INTERVAL;
use crate::host::store::folder_of;
use crate::network::plan::Nic;
use crate::reconcile::action::Action;
use crate::reconcile::observed::{HotplugStatus, Observed, ObservedVmm, ProcessState, VmmStatus};
use crate::reconcile::reconcile;
use crate::storage::configure_ceph;
use crate::supervisor::events::{Effect, Event, VmmEvent};
use crate::updates::{Situation, Vmms};
use crate::vmm::handle::VmmHandle;
use crate::vmm::id::VmmId;
use crate::vmm::processes::Exit;
use crate::vmm::task;

/// Pause after a failed action.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// First pause after a failed attach or resize; doubles each time.
const BACKOFF_MIN: Duration = Duration::from_millis(200);
/// Longest pause after a failed attach or resize.
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// A VMM that still runs this long after it was asked to end is killed, unless it has tracked disks.
const DESTROY_GRACE: Duration = Duration::from_secs(3);

struct VmmRecord {
    vmm: Arc<VmmHandle>,
    starting: bool,
    exit: Option<Exit>,
    commit_refused: bool,
    outgoing_started: Option<String>,
    switch_requested: Option<String>,
    commit_delivered: bool,
    end_reported: bool,
    hotplug: HotplugStatus,
    /// The current retry backoff of each failed device, by volume name or MAC.
    backoff: BTreeMap<String, Duration>,
    snapshot_started: Option<String>,
    snapshot_reported: Option<String>,
    destroying_since: Option<Instant>,
}

/// The task that owns the state of this host's VMMs.
pub struct Supervisor {
    context: Arc<Context>,
    events: mpsc::Sender<Event>,
    inbox: mpsc::Receiver<Event>,
    vmms: BTreeMap<VmmId, VmmRecord>,
    desired: Option<(HostDesired, u64)>,
    reported: BTreeSet<(String, u64)>,
    in_progress: BTreeSet<String>,
    /// Forgotten VMMs whose folders are not cleared yet. Their ids must not be started meanwhile.
    clearing: watch::Sender<BTreeSet<VmmId>>,
    /// Supervising tasks and actions; dropping the supervisor ends them.
    tasks: JoinSet<()>,
}

impl Supervisor {
    /// Adopts the VMMs in `found`: those whose end has not been reported yet.
    pub fn new(
        context: Arc<Context>,
        found: Vec<VmmId>,
        events: mpsc::Sender<Event>,
        inbox: mpsc::Receiver<Event>,
    ) -> Self {
        let mut supervisor = Self {
            context,
            events,
            inbox,
            vmms: BTreeMap::new(),
            desired: None,
            reported: BTreeSet::new(),
            in_progress: BTreeSet::new(),
            clearing: watch::Sender::default(),
            tasks: JoinSet::new(),
        };
        for id in found {
            supervisor.adopt(id);
        }
        supervisor
    }

    fn adopt(&mut self, id: VmmId) {
        let vmm = self.handle_for(&id, false);
        if let Some(exit) = self.context.processes.adopt(&vmm) {
            tracing::warn!(vmm = %id, "adopted, has exited: {}", exit.reason.message);
            vmm.exited.store(true, Ordering::SeqCst);
            self.add_vmm(vmm, false).exit = Some(exit);
        } else {
            tracing::info!(vmm = %id, "adopted, is running");
            self.context.networks.add_vmm(&id, &vmm.folder);
            self.add_vmm(vmm.clone(), false);
            self.supervise(vmm, None);
        }
    }

    fn handle_for(&self, id: &VmmId, is_new: bool) -> Arc<VmmHandle> {
        let folder = folder_of(&self.context.config.data_dir, id);
        let link = self.context.processes.link(&folder, None);
        let vmm = match is_new {
            true => VmmHandle::with_confirmation(id.clone(), folder, link, id.migration().is_none()),
            false => VmmHandle::new(id.clone(), folder, link),
        };
        self.context.lock_vmms().insert(id.clone(), vmm.clone());
        self.context.keeper.configure_now.notify_one();
        vmm
    }

    fn add_vmm(&mut self, vmm: Arc<VmmHandle>, starting: bool) -> &mut VmmRecord {
        self.vmms.entry(vmm.id.clone()).or_insert(VmmRecord {
            vmm,
            starting,
            exit: None,
            commit_refused: false,
            outgoing_started: None,
            switch_requested: None,
            commit_delivered: false,
            end_reported: false,
            hotplug: HotplugStatus::default(),
            backoff: BTreeMap::new(),
            snapshot_started: None,
            snapshot_reported: None,
            destroying_since: None,
        })
    }

    fn supervise(&mut self, vmm: Arc<VmmHandle>, fresh: Option<drover_proto::v1::VmDesired>) {
        self.tasks.spawn(task::supervise(
            self.context.clone(),
            vmm,
            fresh,
            self.events.clone(),
        ));
    }

    /// Handles events until the agent ends.
    pub async fn run(mut self) {
        let context = self.context.clone();
        let mut grants = context.grants.subscribe();
        let mut known_level = u32::MAX;
        loop {
            tokio::select! {
                event = self.inbox.recv() => match event {
                    Some(event) => self.on_event(event),
                    None => return,
                },
                Ok(()) = grants.changed() => {}
                () = context.networks.guest_addresses_changed() => {}
                Some(ended) = self.tasks.join_next() => {
                    if let Err(error) = ended {
                        tracing::error!("a task failed: {error}");
                    }
                    continue;
                }
            }
            let level = context.registered_level.load(Ordering::Relaxed);
            if level > std::mem::replace(&mut known_level, level) {
                // Report the devices again: at the lower feature level, the controllers dropped the newer fields.
                self.vmms
                    .values_mut()
                    .for_each(|record| record.hotplug.reported = None);
            }
            self.reconcile();
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Desired { desired, received_ns } => {
                tracing::debug!(
                    revision = desired.revision,
                    vms = desired.vms.len(),
                    "desired state"
                );
                self.context.networks.set_desired(&desired);
                connections::set_desired(&self.context, &desired.vms);
                configure_ceph(&*self.context.storage, &desired, &self.context.config.data_dir);
                if let Err(error) = runs::remember_desired(&self.context, desired.clone()) {
                    tracing::warn!(%error, "cannot store the desired state");
                }
                for record in self.vmms.values() {
                    let run = task::run_of(&desired.vms, &record.vmm);
                    if let Some(run) = run {
                        record.vmm.volumes.send_replace(run.volumes.clone());
                    }
                    let shown = run.map(|vm| vm.unresponsive);
                    record.vmm.shown_unresponsive.send_replace(shown);
                    let bandwidth = task::desired_bandwidth(&desired.vms, &record.vmm);
                    record.vmm.desired_bandwidth.send_replace(bandwidth);
                    task::note_io_limits(&desired.vms, &record.vmm);
                    task::note_nic_links(&desired.vms, &record.vmm);
                }
                let jobs = desired.jobs.iter().map(|job| job.id.clone());
                self.context.desired_jobs.send_replace(jobs.collect());
                self.desired = Some((desired, received_ns));
                self.reported.clear();
            }
            Event::Vmm { id, event } => {
                let Some(record) = self.vmms.get_mut(&id) else {
                    return;
                };
                match event {
                    VmmEvent::Changed => record.starting = false,
                    VmmEvent::CommitRefused(reason) => {
                        tracing::info!(vmm = %id, "its migration was aborted: {}", reason.message);
                        record.commit_refused = true;
                    }
                    VmmEvent::Exited(exit) => record.exit = Some(exit),
                }
            }
            Event::BackoffEnded(id, name) => {
                if let Some(record) = self.vmms.get_mut(&id) {
                    record.hotplug.backing_off.remove(&name);
                }
            }
            Event::Done {
                slot,
                effect,
                received_ns,
            } => {
                self.in_progress.remove(&slot);
                self.apply_effect(effect.unwrap_or(Effect::Nothing), received_ns);
            }
        }
    }

    fn apply_effect(&mut self, effect: Effect, received_ns: u64) {
        match effect {
            Effect::Nothing => {}
            Effect::OutgoingStarted(id, migration) => {
                self.update(&id, |record| record.outgoing_started = Some(migration));
            }
            Effect::SwitchRequested(id, migration) => {
                self.update(&id, |record| record.switch_requested = Some(migration));
            }
            Effect::CommitDelivered(id) => self.update(&id, |record| record.commit_delivered = true),
            Effect::EndReported(id) => self.update(&id, |record| record.end_reported = true),
            Effect::Attached(id, name, None) => self.update(&id, |record| {
                record.hotplug.failed.remove(&name);
                record.hotplug.backing_off.remove(&name);
                record.backoff.remove(&name);
            }),
            Effect::Attached(id, name, Some(reason)) => self.back_off(id, name, reason),
            Effect::DevicesReported(id, devices) => {
                self.update(&id, |record| record.hotplug.reported = Some(devices))
            }
            Effect::SnapshotStarted(id, snapshot) => {
                self.update(&id, |record| record.snapshot_started = Some(snapshot))
            }
            Effect::SnapshotReported(id, snapshot) => {
                self.update(&id, |record| record.snapshot_reported = Some(snapshot))
            }
            Effect::Reported(vm, epoch) => {
                // A new desired state may require a new report.
                if self
                    .desired
                    .as_ref()
                    .is_some_and(|(_, current_ns)| *current_ns == received_ns)
                {
                    self.reported.insert((vm, epoch));
                }
            }
        }
    }

    fn update(&mut self, id: &VmmId, change: impl FnOnce(&mut VmmRecord)) {
        if let Some(record) = self.vmms.get_mut(id) {
            change(record);
        }
    }

    /// Delays the next attempt to attach a device, longer each time: an attempt may create a TAP and rewrite the host's
    /// firewall rules.
    fn back_off(&mut self, id: VmmId, name: String, reason: Reason) {
        let Some(record) = self.vmms.get_mut(&id) else {
            return;
        };
        // A disk that waits for Ceph has not failed. It still pauses, so that the VM's other actions get their turn.
        if reason.code != Code::PoolStalled.as_str() {
            record.hotplug.failed.insert(name.clone(), reason);
        }
        record.hotplug.backing_off.insert(name.clone());
        let last = record.backoff.get(&name).copied();
        let backoff = last.map_or(BACKOFF_MIN, |last| (last * 2).min(BACKOFF_MAX));
        record.backoff.insert(name.clone(), backoff);
        let events = self.events.clone();
        self.tasks.spawn(async move {
            sleep(backoff).await;
            // This fails only if the supervisor has ended.
            let _ = events.send(Event::BackoffEnded(id, name)).await;
        });
    }

    fn observed(&self) -> Observed {
        let clearing = self.clearing.borrow().clone();
        let mut epochs = self.context.epochs.borrow().clone();
        epochs.markers.extend(clearing);
        let grants = self.context.grants.borrow();
        let confirmed = self.desired.as_ref().is_some_and(|(desired, received_ns)| {
            grants.sent_ns >= *received_ns && (grants.confirm(desired) || grants.revision == 0)
        });
        let observe = |record: &VmmRecord| {
            let nics = self.context.networks.nics_of(&record.vmm.id);
            let addresses = self.context.networks.guest_addresses(&nics);
            record.observe(nics, addresses)
        };
        Observed {
            host: self.context.config.name.clone(),
            vmms: self.vmms.values().map(observe).collect(),
            markers: epochs.markers,
            highest: epochs.highest,
            confirmed,
            reported: self.reported.clone(),
        }
    }

    fn reconcile(&mut self) {
        let Some((desired, received_ns)) = &self.desired else {
            return;
        };
        let received_ns = *received_ns;
        let observed = self.observed();
        (self.context.storage).keep_files_for(observed.confirmed.then_some(desired));
        self.publish_update_order(desired, received_ns, observed.confirmed);
        for action in reconcile(desired, &observed) {
            match action {
                // One heartbeat after the desired state arrived is enough. If the revision differs, the watch fetches the new
                // state.
                Action::Confirm if self.context.grants.borrow().sent_ns >= received_ns => {}
                Action::Confirm => self.context.heartbeat_now.notify_one(),
                Action::StartVmm { id, desired } => {
                    let vmm = self.handle_for(&id, true);
                    vmm.shown_unresponsive.send_replace(Some(desired.unresponsive));
                    self.add_vmm(vmm.clone(), true);
                    self.supervise(vmm, Some(*desired));
                }
                Action::ConfirmEpoch { id } => {
                    if let Some(record) = self.vmms.get(&id) {
                        record.vmm.epoch_confirmed.send_replace(true);
                    }
                }
                Action::Forget { id } => self.forget(&id),
                action => self.start_action(action),
            }
        }
    }

    /// Passes an update order on once a heartbeat has confirmed it, because a lagging controller may send a withdrawn one.
    /// A withdrawal needs no confirmation.
    fn publish_update_order(&self, desired: &HostDesired, received_ns: u64, is_confirmed: bool) {
        let context = &self.context;
        let is_published = context.update_situation.borrow().order == desired.update_order;
        let order = (desired.update_order.clone()).filter(|_| is_confirmed || is_published);
        if order != desired.update_order && context.grants.borrow().sent_ns < received_ns {
            context.heartbeat_now.notify_one();
        }
        let vmms = match self.vmms.values().any(|record| record.exit.is_none()) {
            false => Vmms::None,
            true if desired.vms.is_empty() => Vmms::Ending,
            true => Vmms::Running,
        };
        let situation = Situation { order, vmms };
        (context.update_situation).send_if_modified(|known| std::mem::replace(known, situation) != *known);
    }

    fn forget(&mut self, id: &VmmId) {
        let (record, id) = (self.vmms.remove(id), id.clone());
        let (context, clearing) = (self.context.clone(), self.clearing.clone());
        context.lock_vmms().remove(&id);
        clearing.send_if_modified(|ids| ids.insert(id.clone()));
        self.tasks.spawn(async move {
            let mut has_failed = false;
            while let Err(error) = context.change_store(|store| store.end(&id)).await {
                if !std::mem::replace(&mut has_failed, true) {
                    tracing::error!(vmm = %id, "cannot clear its folder: {error}; retrying");
                }
                sleep(WRITE_RETRY_INTERVAL).await;
            }
            tracing::debug!(vmm = %id, "forgotten");
            clearing.send_if_modified(|ids| ids.remove(&id));
            // Drop the record last, because it may hold the VMM's lock.
            drop(record);
        });
    }

    /// Runs an action, unless its slot is occupied.
    fn start_action(&mut self, action: Action) {
        let slot = slot_of(&action);
        if !self.in_progress.insert(slot.clone()) {
            return;
        }
        let mut record = key_of(&action).and_then(|id| self.vmms.get_mut(id));
        let mut kill = false;
        if let (Some(why), Some(record)) = (termination_reason(&action), record.as_deref_mut()) {
            record.vmm.cancelled.store(true, Ordering::SeqCst);
            if record.destroying_since.is_none() {
                tracing::info!(vmm = %record.vmm.id, "destroying it: {why}");
            }
            kill = record.destroying_since.get_or_insert_with(Instant::now).elapsed() >= record.grace();
        }
        let vmm = record.map(|record| record.vmm.clone());
        let (context, events) = (self.context.clone(), self.events.clone());
        let received_ns = self.desired.as_ref().map_or(0, |(_, received_ns)| *received_ns);
        self.tasks.spawn(async move {
            let effect = match execute(&context, vmm.as_deref(), &action, kill).await {
                Ok(effect) => Some(effect),
                Err(fault) if fault.code == Code::PoolStalled => {
                    tracing::info!("{fault}; retrying");
                    None
                }
                Err(fault) => {
                    // Expected: a VMM that is shutting down may not answer.
                    if matches!(action, Action::Destroy { .. } | Action::Outcome { .. }) {
                        tracing::debug!("{action:?}: {fault}");
                    } else {
                        tracing::warn!("{action:?}: {fault}; retrying");
                    }
                    None
                }
            };
            let again = matches!(
                action,
                Action::Destroy { .. }
                    | Action::Abort { .. }
                    | Action::Outcome { .. }
                    | Action::CancelSnapshot { .. }
            );
            if effect.is_none() || again {
                sleep(RETRY_INTERVAL).await;
            }
            // This fails only if the supervisor has ended.
            let _ = events
                .send(Event::Done {
                    slot,
                    effect,
                    received_ns,
                })
                .await;
        });
    }
}

impl VmmRecord {
    /// Timeout for the VMM to exit. Includes time for a disk flush, unless the flush was awaited before reporting the run's end.
    fn grace(&self) -> Duration {
        let info = self.vmm.info.borrow();
        let awaited = info.as_ref().filter(|_| !self.end_reported);
        let limit = awaited.and_then(|info| task::flush_timeout(info).or(task::answer_timeout(info)));
        limit.unwrap_or(DESTROY_GRACE)
    }

    fn observe(&self, nics: Vec<Nic>, addresses: BTreeMap<String, Vec<String>>) -> ObservedVmm {
        let process = match (&self.exit, self.vmm.newest_info()) {
            (Some(exit), _) => ProcessState::Exited(exit.reason.clone()),
            (None, Some(info)) => ProcessState::Responsive(status_of(&info)),
            (None, None) if self.starting => ProcessState::Starting,
            (None, None) => ProcessState::Unresponsive,
        };
        ObservedVmm {
            id: self.vmm.id.clone(),
            process,
            epoch_confirmed: *self.vmm.epoch_confirmed.borrow(),
            commit_refused: self.commit_refused,
            outgoing_started: self.outgoing_started.clone(),
            switch_requested: self.switch_requested.clone(),
            commit_delivered: self.commit_delivered,
            end_reported: self.end_reported,
            hotplug: self.hotplug.clone(),
            snapshot_started: self.snapshot_started.clone(),
            snapshot_reported: self.snapshot_reported.clone(),
            nics,
            addresses,
        }
    }
}

fn status_of(info: &VmmInfo) -> VmmStatus {
    let outgoing = info.migration.as_ref().filter(|migration| migration.outgoing);
    VmmStatus {
        state: info.state(),
        reason: info.reason.clone(),
        outgoing: outgoing.map(|migration| migration.id.clone()),
        devices: info.devices.clone(),
        snapshot: info.snapshot.clone(),
    }
}

/// Why the VMM must end after this action; `None` if it continues.
fn termination_reason(action: &Action) -> Option<&str> {
    match action {
        Action::Destroy { reason, .. } => Some(&reason.message),
        Action::Outcome { committed: true, .. } => Some("its hand-over is committed"),
        _ => None,
    }
}

fn key_of(action: &Action) -> Option<&VmmId> {
    match action {
        Action::StartVmm { id, .. }
        | Action::StartOutgoing { id, .. }
        | Action::Outcome { id, .. }
        | Action::ConfirmEpoch { id }
        | Action::CommitPostCopy { id, .. }
        | Action::SwitchToPostCopy { id, .. }
        | Action::Destroy { id, .. }
        | Action::ReportEnd { id, .. }
        | Action::Attach { id, .. }
        | Action::RemoveTap { id, .. }
        | Action::Detach { id, .. }
        | Action::CancelDetach { id, .. }
        | Action::ResizeDisk { id, .. }
        | Action::SetCd { id, .. }
        | Action::PressPowerButton { id, .. }
        | Action::InjectNmi { id, .. }
        | Action::AddVcpus { id, .. }
        | Action::SetMemory { id, .. }
        | Action::ReportDevices { id, .. }
        | Action::TakeSnapshot { id, .. }
        | Action::CancelSnapshot { id, .. }
        | Action::CompleteSnapshot { id, .. }
        | Action::ReportSnapshot { id, .. }
        | Action::BeginRestore { id, .. }
        | Action::Forget { id } => Some(id),
        Action::ReportMissing { .. } | Action::Abort { .. } | Action::RunJob { .. } | Action::Confirm => None,
    }
}

/// Actions with the same slot run one at a time.
fn slot_of(action: &Action) -> String {
    match action {
        Action::ReportMissing { vm, epoch, .. } => format!("gone {vm} {epoch}"),
        Action::Abort { migration, .. } => format!("abort {migration}"),
        // Writing and removing the same content must not overlap.
        Action::RunJob { job } => match &job.work {
            Some(work) => format!("content {}", work.data().key()),
            None => format!("job {}", job.id),
        },
        // Writing and removing the same snapshot must not overlap either.
        Action::TakeSnapshot { snapshot, .. } | Action::CompleteSnapshot { snapshot, .. } => {
            let (pool, snapshot) = (snapshot.pool.clone(), snapshot.id.clone());
            let removal = drover_proto::v1::Removal {
                pool,
                snapshot,
                ..Default::default()
            };
            format!("content {}", removal.key())
        }
        // `Destroy` and `Outcome` have their own slots, so that their retries do not delay reports for the VMM.
        Action::Destroy { id, .. } => format!("destroy {id}"),
        Action::Outcome { id, .. } => format!("outcome {id}"),
        other => key_of(other).map_or_else(String::new, |id| format!("vmm {id}")),
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::job::Work;
    use drover_proto::v1::{Job, Removal, Volume};

    use super::*;

    #[test]
    fn removal_and_import_of_the_same_volume_file_share_a_job_slot() {
        let slot = |work: Work| {
            slot_of(&Action::RunJob {
                job: Box::new(Job::from(work)),
            })
        };
        let import = slot(Work::ImageImport(Volume {
            name: "root".into(),
            pool: "default".into(),
            content_id: 7,
            ..Volume::default()
        }));
        let removal = |content_id| {
            slot(Work::Removal(Removal {
                pool: "default".into(),
                volume: "root".into(),
                content_id,
                ..Removal::default()
            }))
        };
        assert_eq!(removal(7), import);
        assert_ne!(removal(6), import);
    }
}
