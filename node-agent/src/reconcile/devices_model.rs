//! Tests `devices` against a model: the specification changes, the VMM orders requests by revision, the guest releases
//! devices whenever it wants, agents are killed between any two steps, and their requests arrive late.
//!
//! At every step, each NIC of the VMM must have its TAP, no specified device may be detached, and no device may leave the
//! specification while the VMM has it or may still get it. In the end, the VMM must have exactly the specified devices and
//! the host no other TAPs.

use std::collections::BTreeMap;

use drover_proto::v1::{
    Network, VmDesired, VmDevice, VmDeviceState, VmDisk, VmNic, VmSpec, VmmDevice, VmmDeviceState,
    VmmDevices, VmmState, Volume,
};
use proptest::prelude::*;

use super::action::{Action, Detach, HotplugDevice};
use super::devices::next;
use super::observed::{HotplugStatus, Observed, ObservedVmm, ProcessState, VmmStatus};
use crate::network::plan::{self, Names, Nic};
use crate::vmm::id::VmmId;

const MIB: u64 = 1 << 20;
const NETWORK: &str = "lan";
/// Upper bound of the steps that the model needs to converge.
const STEPS_TO_REST: usize = 200;

#[derive(Clone, Debug)]
enum Step {
    AttachNic(u8),
    AttachDisk(u8),
    Detach(prop::sample::Index),
    /// A user attaches a disk again whose detach is pending.
    Withdraw(prop::sample::Index),
    /// The agent runs the next action.
    Act,
    /// The agent is killed during the next action; its request reaches the VMM later or never.
    DieActing,
    /// A late request reaches the VMM.
    Late(prop::sample::Index),
    /// The guest releases a device after a request.
    GiveUp(prop::sample::Index),
    /// The VMM finishes removing a released device.
    End,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (0..3_u8).prop_map(Step::AttachNic),
        2 => (0..3_u8).prop_map(Step::AttachDisk),
        4 => any::<prop::sample::Index>().prop_map(Step::Detach),
        2 => any::<prop::sample::Index>().prop_map(Step::Withdraw),
        9 => Just(Step::Act),
        3 => Just(Step::DieActing),
        3 => any::<prop::sample::Index>().prop_map(Step::Late),
        4 => any::<prop::sample::Index>().prop_map(Step::GiveUp),
        3 => Just(Step::End),
    ]
}

#[derive(Clone, Debug)]
enum Call {
    Attach(u64, VmmDevice),
    Detach(u64, VmmDevice),
    Cancel(u64, u32),
}

struct Model {
    names: Names,
    id: VmmId,
    /// The cluster's specification.
    spec: VmSpec,
    /// The revisions that have withdrawn a detach.
    withdrawn: Vec<u64>,
    /// The VMM's devices.
    has: VmmDevices,
    /// Requests of killed agents that have not arrived yet.
    late: Vec<Call>,
    /// The NICs in the VMM's folder, which every agent reads; their TAPs exist.
    held: Vec<Nic>,
    /// The state of the running agent.
    hotplug: HotplugStatus,
}

fn disk_device(disk: &VmDisk) -> VmmDevice {
    VmmDevice {
        slot: disk.slot,
        kind: "disk".to_owned(),
        path: format!("/pool/{}/data.raw", disk.volume),
        size_bytes: MIB,
        state: VmmDeviceState::Attached.into(),
        ..VmmDevice::default()
    }
}

impl Model {
    fn new() -> Self {
        Self {
            names: Names::new("c", "host1"),
            id: VmmId::start("vm1", 3),
            spec: VmSpec::default(),
            withdrawn: Vec::new(),
            has: VmmDevices::default(),
            late: Vec::new(),
            held: Vec::new(),
            hotplug: HotplugStatus::default(),
        }
    }

    fn wanted(&self) -> VmDesired {
        let volume = |disk: &VmDisk| Volume {
            name: disk.volume.clone(),
            size_bytes: MIB,
            ..Volume::default()
        };
        VmDesired {
            epoch: 3,
            volumes: self.spec.disks.iter().map(volume).collect(),
            networks: vec![network()],
            spec: Some(self.spec.clone()),
            ..VmDesired::default()
        }
    }

    fn free_slot(&self) -> u32 {
        let disks = self.spec.disks.iter().map(|disk| disk.slot);
        let taken: Vec<u32> = disks.chain(self.spec.nics.iter().map(|nic| nic.slot)).collect();
        (1..).find(|slot| !taken.contains(slot)).expect("few are taken")
    }

    /// Adds a device to the specification, as `apply` in the controllers does.
    fn attach(&mut self, nic: bool, number: u8) {
        let (slot, revision) = (self.free_slot(), self.spec.devices_revision + 1);
        let (mac, volume) = (format!("52:54:00:00:00:0{number}"), format!("v{number}"));
        if nic && self.spec.nics.iter().all(|nic| nic.mac != mac) {
            self.spec.nics.push(VmNic {
                network: NETWORK.to_owned(),
                mac,
                slot,
                attach_revision: revision,
                ..VmNic::default()
            });
        } else if !nic && self.spec.disks.iter().all(|disk| disk.volume != volume) {
            self.spec.disks.push(VmDisk {
                volume,
                slot,
                attach_revision: revision,
                ..VmDisk::default()
            });
        } else {
            return;
        }
        self.spec.devices_revision = revision;
    }

    fn detach(&mut self, index: prop::sample::Index) {
        let disks = self.spec.disks.iter_mut().map(|disk| &mut disk.detach_revision);
        let nics = self.spec.nics.iter_mut().map(|nic| &mut nic.detach_revision);
        let mut all: Vec<&mut u64> = disks.chain(nics).collect();
        if !all.is_empty() {
            self.spec.devices_revision += 1;
            let at = index.index(all.len());
            *all[at] = self.spec.devices_revision;
        }
    }

    fn withdraw(&mut self, index: prop::sample::Index) {
        let disks = self.spec.disks.iter_mut();
        let mut pending: Vec<&mut VmDisk> = disks.filter(|disk| disk.detach_revision > 0).collect();
        if !pending.is_empty() {
            self.spec.devices_revision += 1;
            let at = index.index(pending.len());
            (pending[at].attach_revision, pending[at].detach_revision) = (self.spec.devices_revision, 0);
            self.withdrawn.push(self.spec.devices_revision);
        }
    }

    fn act(&self) -> Option<Action> {
        let status = VmmStatus {
            state: VmmState::Running,
            reason: None,
            outgoing: None,
            devices: Some(self.has.clone()),
            snapshot: None,
        };
        let vmm = ObservedVmm {
            snapshot_started: None,
            snapshot_reported: None,
            id: self.id.clone(),
            process: ProcessState::Responsive(status.clone()),
            epoch_confirmed: true,
            commit_refused: false,
            outgoing_started: None,
            switch_requested: None,
            commit_delivered: false,
            end_reported: false,
            hotplug: self.hotplug.clone(),
            nics: self.held.clone(),
            addresses: BTreeMap::new(),
        };
        let observed = Observed {
            host: "host1".to_owned(),
            ..Observed::default()
        };
        next(&observed, &vmm, &status, &self.wanted())
    }

    /// Runs the next action; returns false if there is none. `dies`: the agent is killed before the VMM has received its
    /// request.
    fn step(&mut self, dies: bool) -> bool {
        let Some(action) = self.act() else { return false };
        let call = match action {
            Action::ReportDevices { devices, .. } => {
                self.report(&devices.devices, devices.revision);
                self.hotplug.reported = Some(devices);
                None
            }
            Action::Attach { revision, device, .. } => Some(Call::Attach(revision, self.made(&device))),
            Action::Detach { request, .. } => {
                let (revision, slot) = match &request {
                    Detach::Disk(request) => (request.revision, request.slot),
                    Detach::Nic(request) => (request.revision, request.slot),
                };
                let device = VmmDevice {
                    slot,
                    path: match &request {
                        Detach::Disk(request) => request.path.clone(),
                        Detach::Nic(_) => String::new(),
                    },
                    mac: match request {
                        Detach::Disk(_) => String::new(),
                        Detach::Nic(request) => request.mac,
                    },
                    ..VmmDevice::default()
                };
                Some(Call::Detach(revision, device))
            }
            Action::CancelDetach { request, .. } => Some(Call::Cancel(request.revision, request.slot)),
            Action::RemoveTap { tap, .. } => {
                self.held.retain(|nic| nic.tap != tap);
                None
            }
            other => panic!("unexpected {other:?}"),
        };
        if dies {
            self.late.extend(call);
            self.hotplug = HotplugStatus::default();
        } else if let Some(call) = call {
            self.take(&call);
        }
        true
    }

    /// Builds the VMM's entry for `device`. For a NIC, also creates and records the TAP.
    fn made(&mut self, device: &HotplugDevice) -> VmmDevice {
        match device {
            HotplugDevice::Disk(disk, _) => disk_device(disk),
            HotplugDevice::Nic(nic, network) => {
                let one = (std::slice::from_ref(nic), std::slice::from_ref(network));
                let made = plan::nics(&self.names, &self.id, one.0, one.1, false)
                    .expect("a good NIC")
                    .remove(0);
                if !self.held.iter().any(|held| held.tap == made.tap) {
                    self.held.push(made.clone());
                }
                VmmDevice {
                    slot: nic.slot,
                    kind: "nic".to_owned(),
                    mac: nic.mac.clone(),
                    tap: made.tap,
                    state: VmmDeviceState::Attached.into(),
                    ..VmmDevice::default()
                }
            }
        }
    }

    /// Applies a request as the VMM's machine/hotplug.rs does.
    fn take(&mut self, call: &Call) {
        let (Call::Attach(revision, _) | Call::Detach(revision, _) | Call::Cancel(revision, _)) = call;
        if *revision < self.has.revision {
            return;
        }
        let devices = &mut self.has.devices;
        match call {
            Call::Cancel(_, slot) => {
                let is_asked = |device: &&mut VmmDevice| device.state() == VmmDeviceState::Ejecting;
                if let Some(found) = devices
                    .iter_mut()
                    .filter(is_asked)
                    .find(|device| device.slot == *slot)
                {
                    found.set_state(VmmDeviceState::Attached);
                }
            }
            Call::Attach(_, device) => {
                let tap_is_there = device.tap.is_empty() || self.held.iter().any(|nic| nic.tap == device.tap);
                let same_mac = |other: &VmmDevice| !device.mac.is_empty() && other.mac == device.mac;
                let free = !devices
                    .iter()
                    .any(|other| other.slot == device.slot || same_mac(other));
                if !tap_is_there || !free {
                    return;
                }
                devices.push(device.clone());
                devices.sort_by_key(|device| device.slot);
            }
            Call::Detach(_, device) => {
                let is_it = |other: &&mut VmmDevice| {
                    (other.slot, &other.path, &other.mac) == (device.slot, &device.path, &device.mac)
                };
                if let Some(found) = devices.iter_mut().find(is_it) {
                    let (disks, nics) = (&self.spec.disks, &self.spec.nics);
                    let kept = disks.iter().any(|disk| {
                        // A request may already be on its way when its detach is withdrawn.
                        let attached = disk.attach_revision;
                        let is_overtaken = self.withdrawn.contains(&attached) && *revision < attached;
                        disk.detach_revision == 0
                            && !is_overtaken
                            && disk_device(disk).path == found.path
                            && disk.slot == found.slot
                    }) || nics.iter().any(|nic| {
                        nic.detach_revision == 0 && nic.mac == found.mac && nic.slot == found.slot
                    });
                    assert!(!kept, "{found:?} is taken away");
                    if found.state() == VmmDeviceState::Attached {
                        found.set_state(VmmDeviceState::Ejecting);
                    }
                }
            }
        }
        self.has.revision = *revision;
    }

    /// Removes detached devices from the specification, as `apply` in the controllers does.
    fn report(&mut self, devices: &[VmDevice], revision: u64) {
        let has = |slot: u32| {
            let mut here = devices.iter().filter(|device| device.slot == slot);
            here.any(|device| device.state() != VmDeviceState::Failed)
        };
        let gone = |slot, wish: u64| wish > 0 && revision >= wish && !has(slot);
        self.spec
            .disks
            .retain(|disk| !gone(disk.slot, disk.detach_revision));
        self.spec.nics.retain(|nic| !gone(nic.slot, nic.detach_revision));
    }

    fn guest(&mut self, from: VmmDeviceState, to: Option<VmmDeviceState>, at: usize) {
        let mut those = self
            .has
            .devices
            .iter_mut()
            .filter(|device| device.state() == from);
        let Some(slot) = those.nth(at).map(|device| device.slot) else {
            return;
        };
        match to {
            None => self.has.devices.retain(|device| device.slot != slot),
            Some(to) => {
                let device = self.has.devices.iter_mut().find(|device| device.slot == slot);
                device.expect("it was just found").set_state(to);
            }
        }
    }

    fn assert_sound(&self) {
        for device in self.has.devices.iter().filter(|device| device.kind == "nic") {
            assert!(
                self.held.iter().any(|nic| nic.tap == device.tap),
                "the VMM has {device:?}, whose TAP was removed"
            );
        }
    }

    fn run(&mut self, step: Step) {
        match step {
            Step::AttachNic(number) => self.attach(true, number),
            Step::AttachDisk(number) => self.attach(false, number),
            Step::Detach(index) => self.detach(index),
            Step::Withdraw(index) => self.withdraw(index),
            Step::Act => drop(self.step(false)),
            Step::DieActing => drop(self.step(true)),
            Step::Late(index) if !self.late.is_empty() => {
                let call = self.late.remove(index.index(self.late.len()));
                self.take(&call);
            }
            Step::Late(_) => {}
            Step::GiveUp(index) => {
                self.guest(
                    VmmDeviceState::Ejecting,
                    Some(VmmDeviceState::Leaving),
                    index.index(3),
                );
            }
            Step::End => self.guest(VmmDeviceState::Leaving, None, 0),
        }
        self.assert_sound();
    }

    /// Delivers late requests and lets agent and guest finish.
    fn rest(&mut self) {
        for call in std::mem::take(&mut self.late) {
            self.take(&call);
            self.assert_sound();
        }
        for _ in 0..STEPS_TO_REST {
            let acted = self.step(false);
            self.assert_sound();
            let states = [VmmDeviceState::Ejecting, VmmDeviceState::Leaving];
            let moves = self
                .has
                .devices
                .iter()
                .any(|device| states.contains(&device.state()));
            if !acted && !moves {
                return;
            }
            self.guest(VmmDeviceState::Leaving, None, 0);
            self.guest(VmmDeviceState::Ejecting, Some(VmmDeviceState::Leaving), 0);
        }
        panic!("no rest: {:?} {:?}", self.spec, self.has);
    }
}

fn network() -> Network {
    Network {
        name: NETWORK.to_owned(),
        mtu: 1500,
        ..Network::default()
    }
}

/// A NIC is reattached with the same MAC while the TAP of its first attachment still exists.
#[test]
fn late_detach_does_not_remove_a_reattached_nic() {
    let mut model = Model::new();
    model.attach(true, 0);
    model.run(Step::Act);
    model.run(Step::DieActing);
    model.spec.nics[0].detach_revision = 2;
    model.spec.devices_revision = 2;
    while !model.spec.nics.is_empty() {
        model.run(Step::Act);
    }
    assert_eq!(model.held.len(), 1, "its TAP is removed next");
    model.attach(true, 0);
    model.run(Step::DieActing);
    while model.has.devices.is_empty() {
        model.run(Step::Act);
    }
    // The requests of both killed agents arrive.
    model.rest();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn hotplug_converges_despite_agent_crashes_and_late_requests(
        steps in prop::collection::vec(step(), 1..60),
    ) {
        let mut model = Model::new();
        for step in steps {
            model.run(step);
        }
        model.rest();
        let wanted = |spec: &VmSpec| {
            let disks = spec.disks.iter().map(|disk| disk.slot);
            let mut slots: Vec<u32> = disks.chain(spec.nics.iter().map(|nic| nic.slot)).collect();
            slots.sort_unstable();
            slots
        };
        let has: Vec<u32> = model.has.devices.iter().map(|device| device.slot).collect();
        prop_assert_eq!(has, wanted(&model.spec));
        let wishes = model.spec.nics.iter().filter(|nic| nic.detach_revision > 0).count();
        prop_assert_eq!(wishes, 0, "a guest that obeys keeps nothing");
        let taps: Vec<&String> = model.held.iter().map(|nic| &nic.tap).collect();
        let used = model.has.devices.iter().filter(|device| !device.tap.is_empty()).count();
        prop_assert_eq!(taps.len(), used, "a TAP was left: {:?}", taps);
    }
}
