//! Admission control: could the cluster restart all VMs after losing hosts?
//!
//! Simulates the loss of hosts, one after the other, and places their VMs like a failover does: once for the hosts with
//! the most used memory, and once for those with the most capacity. Drains in progress count as finished.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use drover_proto::text::Text;
use drover_proto::v1::{
    BmcIdentity, Host, HostState, Obstacle, Placement, Policy, Reason, Vm, VmSpec, VmState,
};
use drover_proto::{ApiError, Code, text};

use crate::fields::invalid;
use crate::hosts::host_name;
use crate::limits::FAILURES_MAX;
use crate::scheduling::affinity::Rules;
use crate::scheduling::leaving::{assign_to, simulate_drains};
use crate::scheduling::placement;
use crate::state::{State, Usage, occupies, spec_of};
use crate::storage::local_pools::has_local_disks;
use crate::vms::checks::priority_rank;
use crate::vms::purpose::Purpose;

/// Sort key for VMs that wait for a host: by priority, then the largest first, because it is the hardest to place.
pub fn restart_order(vm: &Vm) -> (u8, Reverse<u64>) {
    (priority_rank(vm), Reverse(spec_of(vm).memory_mib))
}

/// Maximum number of VMs named in a message. The rest are only counted.
const NAMED_MAX: usize = 8;

/// Host failures to simulate: the policy's number, or 1 if there is none.
pub(super) fn tolerated_failures(state: &State) -> u32 {
    state.policy().failures_to_tolerate.max(1)
}

fn is_open(host: &Host) -> bool {
    host.is_reachable() && host.cordon.is_none()
}

/// Whether a BMC would confirm that the host is off, after which even its VMs without a lease start elsewhere.
pub(super) fn has_working_bmc(state: &State, host: &str) -> bool {
    let bmc = state.host(host).and_then(|host| host.bmc.as_ref());
    bmc.is_some_and(|bmc| bmc.identity() != BmcIdentity::Mismatch && bmc.problem.is_none())
}

fn capacity_mib(host: &Host) -> u64 {
    host.guest_capacity().memory_mib
}

/// Which hosts a simulation loses first. The memory of VMs that would stay with their host counts for neither order.
#[derive(Clone, Copy)]
enum Loss {
    /// Hosts with the most used memory first.
    Fullest,
    /// Hosts with the most capacity first.
    Largest,
}

/// The VMs on a host that would start elsewhere after its loss, and those that would stay with it.
fn leaving_and_staying<'a>(state: &'a State, host: &'a str) -> (Vec<&'a Vm>, Vec<&'a Vm>) {
    let has_bmc = has_working_bmc(state, host);
    state.vms_on(host).filter(|vm| occupies(vm)).partition(|vm| {
        let spec = spec_of(vm);
        (has_bmc || spec.restart().restarts()) && !has_local_disks(state, spec)
    })
}

/// `staying` remembers, by host, the memory in MiB of the VMs that would stay with it. It is valid only for this state.
fn next_lost_host<'a>(state: &'a State, loss: Loss, staying: &mut BTreeMap<&'a str, u64>) -> Option<String> {
    let rank = |(host, usage): &(&Host, Usage), staying_mib: u64| {
        let used = usage.memory_mib.saturating_sub(staying_mib);
        let capacity = capacity_mib(host).saturating_sub(staying_mib);
        match loss {
            Loss::Fullest => (used, capacity),
            Loss::Largest => (capacity, used),
        }
    };
    let mut hosts = state.hosts_with_usage();
    hosts.retain(|(host, _)| is_open(host));
    hosts.sort_by_key(|host| rank(host, 0));
    let mut worst: Option<((u64, u64), &str)> = None;
    for host in hosts.iter().rev() {
        // Staying VMs only lower a rank, so the VMs of the remaining hosts need not be read.
        if worst.is_some_and(|(highest, _)| highest >= rank(host, 0)) {
            break;
        }
        let name = host_name(host.0);
        let staying_mib = *staying.entry(name).or_insert_with(|| {
            let (_, vms) = leaving_and_staying(state, name);
            vms.iter().map(|vm| spec_of(vm).memory_mib).sum()
        });
        worst = worst.max(Some((rank(host, staying_mib), name)));
    }
    worst.map(|(_, name)| name.to_owned())
}

/// Whether another host could run the VM if it had enough capacity. A VM that is pinned to a lost host, or kept apart
/// by anti-affinity, does not indicate missing capacity.
fn could_restart(state: &State, spec: &VmSpec) -> bool {
    if !state.hosts().any(is_open) {
        return spec.host.is_empty();
    }
    let smallest = VmSpec {
        vcpus: 1,
        memory_mib: 1,
        ..spec.clone()
    };
    let rules = Rules::new(state, spec, Purpose::Start);
    let is_left = |host: &Host| {
        if is_open(host) {
            return rules.check(state, host).map(drop);
        }
        Err(ApiError::new(Code::HostDown, "lost"))
    };
    placement::check_feasible(state, &smallest, Purpose::Start, is_left).is_ok()
}

/// The VMs that would not find a host after the failures that the policy must tolerate; `None` if all would.
pub fn missing_capacity(state: &State) -> Option<Reason> {
    shortage(state).map(|shortage| shortage.reason())
}

/// The result of a simulation in which VMs found no host.
pub(crate) struct Shortage {
    /// The hosts that were lost.
    lost: Vec<String>,
    /// The VMs for which the other hosts lacked the capacity.
    pub(crate) left: Vec<VmSpec>,
}

impl Shortage {
    fn reason(&self) -> Reason {
        let Self { lost, left } = self;
        let needed: u64 = left.iter().map(|spec| spec.memory_mib).sum();
        let mut names: Vec<&str> = left
            .iter()
            .take(NAMED_MAX)
            .map(|spec| spec.name.as_str())
            .collect();
        let more = left.len().saturating_sub(NAMED_MAX);
        let more = (more > 0).then(|| format!("{more} more"));
        names.extend(more.as_deref());
        let message = format!(
            "if {} failed, no host could take {} ({needed} MiB)",
            lost.join(" and "),
            names.join(", ")
        );
        ApiError::new(Code::NoHostFits, message).into()
    }
}

/// The capacity that would be missing after the failures that the policy must tolerate.
pub(crate) fn shortage(state: &State) -> Option<Shortage> {
    let mut sizes = state.hosts().filter(|host| is_open(host)).map(capacity_mib);
    let first = sizes.next();
    let sizes_differ = sizes.any(|size| Some(size) != first);
    let mut drained = state.clone();
    simulate_drains(&mut drained, None);
    let mut staying = BTreeMap::new();
    let fullest = next_lost_host(&drained, Loss::Fullest, &mut staying)?;
    if let Some(missing) = missing_after(&drained, Loss::Fullest, &fullest) {
        return Some(missing);
    }
    let largest = next_lost_host(&drained, Loss::Largest, &mut staying)?;
    // Skip the second simulation if it would lose the same hosts.
    if !sizes_differ && largest == fullest {
        return None;
    }
    missing_after(&drained, Loss::Largest, &largest)
}

/// Simulates the loss of the host `first`, and then of further hosts in the order `loss`.
fn missing_after(state: &State, loss: Loss, first: &str) -> Option<Shortage> {
    let mut later = state.clone();
    let (mut lost, mut left) = (Vec::new(), Vec::new());
    for failure in 0..tolerated_failures(state) {
        let next = match failure {
            0 => Some(first.to_owned()),
            _ => next_lost_host(&later, loss, &mut BTreeMap::new()),
        };
        let Some(largest) = next else {
            break;
        };
        if let Some(host) = later.hosts.get_mut(&largest) {
            host.set_state(HostState::Down);
        }
        // Place the VMs in the same order as a failover.
        let (mut vms, _) = leaving_and_staying(&later, &largest);
        vms.sort_by_key(|vm| restart_order(vm));
        let vms: Vec<VmSpec> = vms.into_iter().map(|vm| spec_of(vm).clone()).collect();
        for spec in vms {
            match placement::select_host(&later, &spec, Purpose::Start) {
                Ok(host) => assign_to(&mut later, &spec.name, &host),
                Err(_) if could_restart(&later, &spec) => left.push(spec),
                Err(_) => {}
            }
        }
        lost.push(largest);
    }
    (!left.is_empty()).then_some(Shortage { lost, left })
}

/// Rejects a request if spare capacity is missing (`no_spare`) and the failover policy is enforced.
pub(crate) fn enforce(state: &State, no_spare: Option<Reason>, when: &str) -> Result<(), ApiError> {
    let Some(why) = no_spare else { return Ok(()) };
    let message = format!(
        "{}; the policy requires capacity for {} host failures, see `ctl cluster set failures-to-tolerate`",
        why.message,
        state.policy().failures_to_tolerate
    );
    let message = text![when, ": ", Text::obstacle(Obstacle::SpareCapacity, message)];
    Err(ApiError::typed(Code::NoHostFits, message))
}

/// Starts the VM in a simulated state, if a host fits.
pub(super) fn simulate_start(state: &mut State, spec: &VmSpec) {
    let Ok(host) = placement::select_host(state, spec, Purpose::Start) else {
        return;
    };
    let mut vm = Vm {
        spec: Some(spec.clone()),
        placement: Some(Placement {
            host,
            ..Placement::default()
        }),
        ..Vm::default()
    };
    vm.set_state(VmState::Starting);
    state.vms.insert(spec.name.clone(), vm);
}

/// Whether the policy allows one more VM of this specification to run, in addition to those that are already requested.
/// A VM that fits no host is ignored by this check.
///
/// # Errors
/// `no_host_fits`, describing the missing capacity.
pub fn admit_start(state: &State, spec: &VmSpec) -> Result<(), ApiError> {
    admit(state, spec, "start")
}

/// Whether the policy allows all these VMs to start together. Costs about as much as checking one VM. The VMs must have
/// distinct names.
pub fn admits_all(state: &State, specs: &[&VmSpec]) -> bool {
    missing_with(state, specs).is_none()
}

/// Whether the policy would allow a VM to run with this size; 0 leaves a value unchanged. Shrinking is always allowed.
///
/// # Errors
/// `no_host_fits`, describing the missing capacity.
pub fn admit_resize(state: &State, vm: &str, vcpus: u32, memory_mib: u64) -> Result<(), ApiError> {
    let grows = |vm: &&Vm| occupies(vm) && spec_of(vm).can_add_vcpus_up_to(vcpus);
    if let Some(mut grown) = state.vm(vm).filter(grows).cloned() {
        grown.spec.get_or_insert_default().vcpus = vcpus;
        let mut later = state.clone();
        later.vms.insert(vm.to_owned(), grown);
        return enforce(state, missing_with(&later, &[]), &format!("cannot resize {vm}"));
    }
    // `apply` rejects unknown VMs, and any other resize of a running VM.
    let Some(now) = state.vm(vm).filter(|vm| !occupies(vm)).map(spec_of) else {
        return Ok(());
    };
    if vcpus <= now.vcpus && memory_mib <= now.memory_mib {
        return Ok(());
    }
    let mut resized = now.clone();
    if vcpus != 0 {
        resized.vcpus = vcpus;
    }
    if memory_mib != 0 {
        resized.memory_mib = memory_mib;
    }
    admit(state, &resized, "resize")
}

fn admit(state: &State, spec: &VmSpec, action: &str) -> Result<(), ApiError> {
    enforce(
        state,
        missing_with(state, &[spec]),
        &format!("cannot {action} {}", spec.name),
    )
}

/// The failover capacity that an enforced policy would lack if `specs` started. A spec replaces a waiting VM of its name.
fn missing_with(state: &State, specs: &[&VmSpec]) -> Option<Reason> {
    if !state.policy().enforce {
        return None;
    }
    missing_capacity(&with_starts(state, specs))
}

/// The state after the drains in progress, and after the waiting VMs and `specs` have started.
pub(super) fn with_starts(state: &State, specs: &[&VmSpec]) -> State {
    let mut later = state.clone();
    simulate_drains(&mut later, None);
    let waiting = state.waiting_vms().filter(|vm| !vm.deleting).map(spec_of);
    let others = waiting.filter(|other| specs.iter().all(|spec| spec.name != other.name));
    for spec in others.chain(specs.iter().copied()) {
        simulate_start(&mut later, spec);
    }
    later
}

pub(crate) fn check(policy: Option<&Policy>) -> Result<Policy, ApiError> {
    let policy = policy.copied().unwrap_or_default();
    if policy.failures_to_tolerate > FAILURES_MAX {
        let message = format!(
            "policy.failures_to_tolerate is {}, at most {FAILURES_MAX} are allowed",
            policy.failures_to_tolerate
        );
        return Err(invalid("policy.failures_to_tolerate", message));
    }
    if policy.enforce && policy.failures_to_tolerate == 0 {
        let message = "policy.enforce needs policy.failures_to_tolerate of at least 1";
        return Err(invalid("policy.enforce", message.to_owned()));
    }
    Ok(policy)
}
