//! The status of a VM.

use drover_proto::Code;
use drover_proto::text::Text;
use drover_proto::v1::{ObjectStatus, Vm, VmDevice, VmSpec, VmState};
use drover_state::levels::PENDING_DETACHES;
use drover_state::{State, has_disk_problem, host_of, needs_failover};
use drover_views::StatusTone::{Bad, Busy, Off, Warn};

use super::{Account, Condition, Trouble};

const DELETING: Condition = Condition::new("deleting", "being deleted", Busy);
const UNREACHABLE: Condition = Condition::new("unreachable", "unreachable", Bad);
const RESTORING: Condition = Condition::new("restoring", "being restored", Busy);
const RESTARTING: Condition = Condition::new("restarting", "restarting", Busy);
const MIGRATING: Condition = Condition::new("migrating", "migrating", Busy);
const POOL_LOST: Condition = Condition::new("pool_lost", "storage lost", Bad);
const NETWORK_LOST: Condition = Condition::new("network_lost", "network lost", Bad);
const SHUTTING_DOWN: Condition = Condition::new("shutting_down", "shutting down", Busy);
const DETACHING: Condition = Condition::new("detaching", "running, detaching", Warn);
const FORWARD_CLOSED: Condition = Condition::new("forward_closed", "running, forward closed", Warn);
pub(crate) const UNRESPONSIVE: Trouble =
    Trouble::new("vmm_unresponsive", "unresponsive", Bad, "does not respond");
pub(crate) const DISK_TROUBLE: Trouble =
    Trouble::new("disk_trouble", "disk trouble", Bad, "has disk trouble");

/// Maximum number of closed forwards with a note.
const FORWARDS_NAMED_MAX: usize = 8;

/// Whether the VM's VMM does not answer its agent.
pub(crate) fn is_unresponsive(vm: &Vm) -> bool {
    (vm.reason.as_ref()).is_some_and(|why| why.code == Code::VmmUnresponsive.as_str())
}

/// The disks that the guest waits for, or that may have lost writes.
pub(crate) fn troubled_disks(vm: &Vm) -> impl Iterator<Item = &VmDevice> {
    let devices = vm.devices.iter().flat_map(|devices| &devices.devices);
    devices.filter(|device| has_disk_problem(device))
}

/// Adds the status to a VM whose other fields are ready for the response.
pub(crate) fn with_status(state: &State, mut vm: Vm) -> Vm {
    vm.status = Some(status(state, &vm));
    vm
}

pub(crate) fn status(state: &State, vm: &Vm) -> ObjectStatus {
    let shown = drover_views::VmState::from(vm.state());
    let mut account = Account::new(shown.as_str(), shown.tone());
    if vm.deleting {
        account.add(DELETING);
    }
    add_reason(&mut account, vm);
    if vm.restore.is_some() || !vm.restoring_backup.is_empty() {
        account.add(RESTORING);
    } else if vm.restarting {
        account.add(RESTARTING);
    }
    if !vm.migration.is_empty() {
        account.add(MIGRATING);
    }
    match (vm.state(), &vm.spec) {
        (VmState::Running, Some(spec)) => {
            if troubled_disks(vm).next().is_some() {
                account.add(DISK_TROUBLE.condition);
            }
            if !vm.deleting {
                add_detaches(&mut account, state, spec);
                add_closed_forwards(&mut account, state, &spec.name);
                // Last, so that an ignored shutdown is the summary.
                add_shutdown(&mut account, state, vm, &spec.name);
            }
        }
        (VmState::Paused, _) => account.raise_state(),
        (VmState::Unknown, _) => {
            account.raise_state();
            // The reason already explains every other wait.
            if needs_failover(state, vm) {
                let text = "the VM restarts as soon as a suitable host is available";
                account.note(Warn, Text::from(text).into_reason(Code::VmState.as_str()));
            }
        }
        _ => {}
    }
    account.finish()
}

fn add_reason(account: &mut Account, vm: &Vm) {
    let Some(why) = &vm.reason else { return };
    let impairment = match Code::parse(&why.code) {
        Some(Code::HeardByWitnesses | Code::WitnessesMissing) => Some(UNREACHABLE),
        Some(Code::VmmUnresponsive) => Some(UNRESPONSIVE.condition),
        Some(Code::PoolLost) => Some(POOL_LOST),
        Some(Code::NetworkLost) => Some(NETWORK_LOST),
        _ => None,
    };
    let tone = match (impairment, vm.state()) {
        (Some(condition), VmState::Starting | VmState::Running | VmState::Paused | VmState::Stopping) => {
            account.add(condition);
            condition.tone
        }
        (_, VmState::Failed | VmState::Unknown) => Bad,
        (_, VmState::Running) => Busy,
        (_, VmState::Stopped) => Off,
        _ => Warn,
    };
    account.note(tone, why.clone());
}

/// The reason of a restart already says that it waits for the guest.
fn add_shutdown(account: &mut Account, state: &State, vm: &Vm, name: &str) {
    if vm.shutdown == 0 || vm.restarting {
        return;
    }
    let is_deaf = (vm.devices.as_ref()).is_some_and(|devices| !devices.power_button_ready);
    let cause = if is_deaf {
        ", and has no driver for the power button yet"
    } else {
        ""
    };
    let (condition, limit) = match vm.force_after_ms.div_ceil(1_000) {
        0 => {
            let unlimited = Condition::new(SHUTTING_DOWN.code, "running, asked to shut down", Warn);
            (unlimited, String::new())
        }
        limit_s => (
            SHUTTING_DOWN,
            format!("; it is forced off {limit_s} s after the request"),
        ),
    };
    let host = host_of(vm);
    let drain = state.host(host).and_then(|host| host.drain.as_ref());
    // A drain would repeat a shutdown that a start withdraws, and a start does not affect that of the cluster.
    let keep =
        match drain.is_some_and(|drain| drain.vms.iter().any(|entry| entry.vm == name && entry.stopped)) {
            _ if vm.desired_running && state.shutdown().is_some() => "run `ctl cluster start`".to_owned(),
            true => format!("abort the drain of {host}"),
            false => format!("run `ctl vm start {name}`"),
        };
    let text = format!(
        "the guest has not obeyed its shutdown yet{cause}{limit}. To power it off now, run `ctl vm stop {name}`; to keep it \
         running, {keep}"
    );
    account.explain(condition, text);
}

fn add_detaches(account: &mut Account, state: &State, spec: &VmSpec) {
    for disk in spec.disks.iter().filter(|disk| disk.detach_revision > 0) {
        let keep = match state.feature_level() >= PENDING_DETACHES {
            true => "; to keep the disk, attach it again",
            false => "",
        };
        let volume = &disk.volume;
        let text = format!(
            "the guest has not released disk {volume} yet; unmount it there, or restart the VM{keep}"
        );
        account.explain(DETACHING, text);
    }
    // A clone releases the disconnected NICs of its original without a user's request.
    for nic in (spec.nics.iter()).filter(|nic| nic.detach_revision > 0 && !nic.unplugged) {
        let text = format!(
            "the guest has not released its NIC {} in {} yet; release it there, or restart the VM",
            nic.mac, nic.network
        );
        account.explain(DETACHING, text);
    }
}

fn add_closed_forwards(account: &mut Account, state: &State, name: &str) {
    let ports = state.published_ports_of(name);
    let forwards = (ports.iter()).filter_map(|port| Some((&port.network, port.forward.as_ref()?)));
    let closed = forwards.filter(|(_, forward)| forward.vm_address.is_empty());
    for (network, forward) in closed.take(FORWARDS_NAMED_MAX) {
        let protocol = if forward.udp { "udp" } else { "tcp" };
        let text = format!(
            "the forward of {protocol}/{} is closed, because the VM has no connected NIC in {network}; attach one, or remove \
             the forward",
            forward.port
        );
        account.explain(FORWARD_CLOSED, text);
    }
}
