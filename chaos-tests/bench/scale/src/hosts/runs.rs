//! The VMMs of a simulated host. A guest runs from its first grant, and freezes when its lease expires.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use drover_node_agent::util::clock::boottime_ns;
use drover_proto::ApiError;
use drover_proto::v1::{
    HeartbeatResponse, HostDesired, MigrationPhase, VmDesired, VmDevice, VmDeviceState, VmDevices, VmRef,
    VmRole, VmSpec, VmmInfo, VmmState,
};
use tokio::sync::mpsc::UnboundedSender;

use super::jobs::Job;
use crate::specs;

struct Run {
    epoch: u64,
    /// The end of the lease; `None` while the guest does not run.
    deadline_ns: Option<u64>,
    /// The devices to report after the first grant.
    unreported: Option<VmDevices>,
    /// Whether the controllers have accepted that report.
    confirmed: bool,
    /// The id of the migration that is being sent.
    outgoing: Option<String>,
}

pub struct Runs {
    by_vm: BTreeMap<String, Run>,
    stopping: Vec<VmRef>,
    jobs: UnboundedSender<Job>,
    freezes: usize,
    /// The grants of the last answered heartbeat.
    pub grants: Vec<VmRef>,
    /// When that heartbeat was sent, `CLOCK_BOOTTIME`.
    pub sent_ns: u64,
    /// Durations of the hand-over commits, with their retries.
    pub commits: Vec<Duration>,
    /// The longest time that a heartbeat has taken since this was last reset.
    pub slowest_heartbeat: Duration,
    /// The error of the last call that failed.
    pub last_fault: Option<ApiError>,
}

impl Runs {
    pub(super) fn new(jobs: UnboundedSender<Job>) -> Self {
        Self {
            by_vm: BTreeMap::new(),
            stopping: Vec::new(),
            jobs,
            freezes: 0,
            grants: Vec::new(),
            sent_ns: 0,
            commits: Vec::new(),
            slowest_heartbeat: Duration::ZERO,
            last_fault: None,
        }
    }

    /// Number of VMs that the controllers know to be running.
    pub fn running(&self) -> usize {
        self.by_vm.values().filter(|run| run.confirmed).count()
    }

    /// Number of guests' leases that have expired since the last call.
    pub fn take_freezes(&mut self) -> usize {
        self.expire();
        take(&mut self.freezes)
    }

    /// Number of guests with a valid lease.
    pub fn leased(&mut self) -> usize {
        self.expire();
        self.by_vm
            .values()
            .filter(|run| run.deadline_ns.is_some())
            .count()
    }

    /// For the keeper, one VMM stands for all: the one whose valid lease ends first.
    pub(super) fn info(&mut self) -> VmmInfo {
        self.expire();
        match self.by_vm.values().filter_map(|run| run.deadline_ns).min() {
            Some(deadline_boottime_ns) => VmmInfo {
                state: VmmState::Running.into(),
                deadline_boottime_ns,
                ..VmmInfo::default()
            },
            None => VmmInfo::default(),
        }
    }

    /// Extends the leases that are still valid.
    pub(super) fn extend(&mut self, until_ns: u64) -> VmmInfo {
        self.expire();
        for run in self.by_vm.values_mut() {
            run.deadline_ns = run.deadline_ns.map(|deadline_ns| deadline_ns.max(until_ns));
        }
        self.info()
    }

    fn expire(&mut self) {
        let now_ns = boottime_ns();
        for run in self.by_vm.values_mut() {
            self.freezes += usize::from(
                run.deadline_ns
                    .take_if(|deadline_ns| *deadline_ns < now_ns)
                    .is_some(),
            );
        }
    }

    pub(super) fn grant(&mut self, sent_ns: u64, answer: HeartbeatResponse) {
        self.expire();
        let took = Duration::from_nanos(boottime_ns().saturating_sub(sent_ns));
        self.slowest_heartbeat = self.slowest_heartbeat.max(took);
        // A source that is no longer granted has handed its guest over, which is not a freeze.
        for run in self.by_vm.values_mut().filter(|run| run.outgoing.is_some()) {
            run.deadline_ns = None;
        }
        for grant in &answer.grants {
            self.renew(grant, sent_ns, answer.lease_ms);
        }
        (self.sent_ns, self.grants) = (sent_ns, answer.grants);
    }

    pub(super) fn renew(&mut self, grant: &VmRef, sent_ns: u64, lease_ms: u64) {
        let deadline_ns = sent_ns + lease_ms * 1_000_000;
        let Some(run) = self.run_mut(grant) else { return };
        if run.deadline_ns.is_none() && deadline_ns < boottime_ns() {
            return;
        }
        run.deadline_ns = run.deadline_ns.max(Some(deadline_ns));
        if let Some(devices) = run.unreported.take() {
            self.queue(Job::ReportRunning(grant.clone(), devices));
        }
    }

    pub(super) fn confirm(&mut self, vm: &VmRef) {
        if let Some(run) = self.run_mut(vm) {
            run.confirmed = true;
        }
    }

    fn run_mut(&mut self, vm: &VmRef) -> Option<&mut Run> {
        self.by_vm.get_mut(&vm.vm).filter(|run| run.epoch == vm.epoch)
    }

    /// Follows the desired state. Returns whether a VM booted or left, after which an agent sends a heartbeat at once.
    pub(super) fn reconcile(&mut self, desired: &HostDesired) -> bool {
        self.expire();
        let mut earlier = take(&mut self.by_vm);
        let mut booted = false;
        for vm in &desired.vms {
            let is_placed = vm.role() == VmRole::Run;
            let known = earlier.remove(&vm.vm).filter(|run| run.epoch == vm.epoch);
            booted |= is_placed && known.is_none();
            let mut run = known.unwrap_or_else(|| self.start(vm));
            let outgoing = vm
                .migration
                .as_ref()
                .filter(|migration| is_placed && migration.phase() == MigrationPhase::PreCopy);
            let sent = std::mem::replace(&mut run.outgoing, outgoing.map(|migration| migration.id.clone()));
            if let Some(migration) = outgoing.filter(|_| sent != run.outgoing) {
                self.queue(Job::Send(Box::new(migration.clone())));
            }
            self.by_vm.insert(vm.vm.clone(), run);
        }
        for vm in desired.stopping.iter().filter(|vm| !self.stopping.contains(vm)) {
            self.queue(Job::ReportStopped(vm.clone()));
        }
        self.stopping.clone_from(&desired.stopping);
        booted || !earlier.is_empty()
    }

    fn start(&self, vm: &VmDesired) -> Run {
        if let Some(migration) = vm.migration.as_ref().filter(|_| vm.role() == VmRole::Incoming) {
            self.queue(Job::Listen(migration.id.clone()));
        }
        Run {
            epoch: vm.epoch,
            deadline_ns: None,
            unreported: vm.spec.as_ref().map(devices),
            confirmed: false,
            outgoing: None,
        }
    }

    fn queue(&self, job: Job) {
        // Fails only while the host is being lost.
        let _ = self.jobs.send(job);
    }
}

fn devices(spec: &VmSpec) -> VmDevices {
    let attached = |slot| VmDevice {
        slot,
        state: VmDeviceState::Attached.into(),
        ..VmDevice::default()
    };
    let disks = spec.disks.iter().map(|disk| VmDevice {
        volume: disk.volume.clone(),
        size_bytes: specs::VOLUME_BYTES,
        ..attached(disk.slot)
    });
    let nics = spec.nics.iter().map(|nic| VmDevice {
        mac: nic.mac.clone(),
        ..attached(nic.slot)
    });
    VmDevices {
        devices: disks.chain(nics).collect(),
        revision: spec.devices_revision,
        device_model: drover_vmm_config::DEVICE_MODEL,
        reports_nics: true,
        ..VmDevices::default()
    }
}
