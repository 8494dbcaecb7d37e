//! Explains why a highly available VM could not fail over to another host.
//!
//! Hosts are judged as if they were empty: `admission` answers whether their free capacity suffices. Affinity rules do not
//! count, because the members of a group lose their host together.

use std::collections::BTreeMap;

use drover_proto::text::Text;
use drover_proto::v1::{
    FailoverObstacle, Host, Obstacle, PlacementRuleKind, Reason, RestartPolicy, Vm, VmDisk, VmSpec,
};
use drover_proto::{ApiError, Code, text};

use crate::fields::listed;
use crate::hosts::host_name;
use crate::limits::REASON_BYTES_MAX;
use crate::reasons::{obstacle_of, vm_name};
use crate::scheduling::affinity::Rules;
use crate::scheduling::placement::{check_cordon, check_data_folder, check_feasible_on, quarantine_message};
use crate::state::{State, host_of, occupies, spec_of};
use crate::storage::images::check_images;
use crate::storage::local_pools::pool_owner;
use crate::vms::boot::check_cd;
use crate::vms::checks::is_highly_available;
use crate::vms::cpu::check_cpu;
use crate::vms::own_host::own_host_only;
use crate::vms::purpose::Purpose;

/// Maximum number of hosts whose obstacles a message names.
const HOSTS_NAMED_MAX: usize = 3;
/// Maximum number of VMs named in the cluster's warning. The search stops there, as each VM may cost a scan of hosts.
const VMS_NAMED_MAX: usize = 8;
/// Maximum number of suitable hosts cached for VMs with the same requirements.
const HINTS_MAX: usize = 4;

/// The hosts that may take a VM.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Candidates {
    /// All registered hosts, in any state.
    Registered,
    /// Hosts that currently accept new VMs.
    Open,
}

/// Why no other host could start the VM now; `None` if one could, or if the VM is not highly available.
pub fn failover_obstacle(state: &State, vm: &Vm) -> Option<Reason> {
    let why = obstacle(state, vm, Candidates::Open, &mut Vec::new())?;
    Some(why.into_reason(Code::NoHostFits.as_str()))
}

/// Suitable hosts for each set of requirements, so that similar VMs do not recheck unsuitable hosts.
#[derive(Default)]
pub(crate) struct Hints<'a>(BTreeMap<Vec<&'a String>, Vec<&'a Host>>);

impl<'a> Hints<'a> {
    pub(crate) fn of(&mut self, state: &'a State, vm: &'a Vm) -> &mut Vec<&'a Host> {
        self.0.entry(needs(state, spec_of(vm))).or_default()
    }
}

/// Whether the VM's owner counts on its failover. Under the default policy, a pin or a local disk is a choice against it.
fn expects_failover(vm: &Vm) -> bool {
    is_highly_available(vm) && !(spec_of(vm).restart() == RestartPolicy::Auto && vm.left_alone)
}

/// Names the VMs that should run and have an unexpected [`failover_obstacle`]; `None` if there are none.
pub fn vms_without_failover(state: &State) -> Option<Reason> {
    let mut hints = Hints::default();
    let vms = state.vms().filter(|vm| expects_failover(vm));
    let mut found = vms.filter_map(|vm| {
        let why = obstacle(state, vm, Candidates::Open, hints.of(state, vm))?;
        Some(text![vm_name(vm), " cannot fail over: ", why])
    });
    let mut named: Vec<Text> = found.by_ref().take(VMS_NAMED_MAX).collect();
    if named.is_empty() {
        return None;
    }
    if found.next().is_some() {
        named.push("More VMs cannot fail over; `ctl vm show` says why".into());
    }
    Some(Text::join(named, ". ").into_reason(Code::NoHostFits.as_str()))
}

/// Since when a VM has been one of [`vms_without_failover`], in Unix milliseconds, as far as the events show it. Only a change of
/// the VM itself has such an event.
pub fn without_failover_since(state: &State) -> Option<u64> {
    let mut began_ms: BTreeMap<&str, u64> = BTreeMap::new();
    for event in state.events_after(0, usize::MAX) {
        let uuid = event.vm_uuid.as_str();
        // A stopped VM lacks nothing, so a later start counts instead.
        if event.kind == "vm.no_failover" || (event.kind == "vm.start" && began_ms.contains_key(uuid)) {
            began_ms.insert(uuid, event.time_ms);
        }
    }
    let mut hints = Hints::default();
    let lasting = began_ms.into_iter().filter_map(|(uuid, time_ms)| {
        let vm = (state.vm_with_uuid(uuid)).filter(|vm| !uuid.is_empty() && expects_failover(vm))?;
        obstacle(state, vm, Candidates::Registered, hints.of(state, vm)).map(|_| time_ms)
    });
    lasting.min()
}

/// The VM's host requirements: the names of its images, CPU profile, pools, networks and host labels.
fn needs<'a>(state: &'a State, spec: &'a VmSpec) -> Vec<&'a String> {
    let volumes = spec.disks.iter().filter_map(|disk| state.volume(&disk.volume));
    let labels = (spec.rules.iter()).filter(|rule| rule.kind() == PlacementRuleKind::HostLabel);
    let mut names = vec![&spec.kernel, &spec.initrd, &spec.cdrom, &spec.cpu_profile];
    names.extend(volumes.map(|volume| &volume.pool));
    names.extend(spec.nics.iter().map(|nic| &nic.network));
    names.extend(labels.map(|rule| &rule.name));
    names
}

/// Names the VM's volumes that would be lost with a host, if it has any.
pub(crate) fn local_volumes(state: &State, spec: &VmSpec) -> Option<Text> {
    let describe = |disk: &VmDisk| {
        let volume = state.volume(&disk.volume)?;
        pool_owner(state, &volume.pool)?;
        let content = if disk.uefi_variables {
            " (UEFI variables)"
        } else {
            ""
        };
        Some(format!("volume {}{content} in pool {}", volume.name, volume.pool))
    };
    let volumes: Vec<String> = spec.disks.iter().filter_map(describe).collect();
    (!volumes.is_empty()).then(|| {
        let remedy = "`ctl volume move` moves a volume to a shared pool";
        format!("only one host has {}; {remedy}", listed(&volumes)).into()
    })
}

/// [`failover_obstacle`] among `candidates`. The hosts in `hints` are tried first, and suitable ones are added.
pub(crate) fn obstacle<'a>(
    state: &'a State,
    vm: &Vm,
    candidates: Candidates,
    hints: &mut Vec<&'a Host>,
) -> Option<Text> {
    let spec = spec_of(vm);
    if !spec.restart().restarts() {
        return None;
    }
    let pin = (!spec.host.is_empty()).then(|| {
        let remedy = "`ctl vm set VM --any-host` unpins it";
        Text::from(format!("it is pinned to {}; {remedy}", spec.host))
    });
    let other = own_host_only(state, spec).filter(|obstacle| *obstacle != FailoverObstacle::Pinned);
    let own_host = local_volumes(state, spec).or_else(|| Some(other?.description().into()));
    let bonds: Vec<Text> = own_host.into_iter().chain(pin).collect();
    if !bonds.is_empty() {
        return Some(Text::join(bonds, "; "));
    }
    missing_host(state, vm, candidates, hints)
}

/// Why none of the other `candidates` suits the VM, whatever its restart policy is.
pub(crate) fn missing_host<'a>(
    state: &'a State,
    vm: &Vm,
    candidates: Candidates,
    hints: &mut Vec<&'a Host>,
) -> Option<Text> {
    let spec = spec_of(vm);
    let without_affinity = VmSpec {
        name: spec.name.clone(),
        rules: (spec.rules.iter())
            .filter(|rule| rule.kind() != PlacementRuleKind::Affinity && !rule.preferred)
            .cloned()
            .collect(),
        ..VmSpec::default()
    };
    let rules = Rules::new(state, &without_affinity, Purpose::Start);
    let check = |host: &Host| {
        if candidates == Candidates::Open {
            check_open(host)?;
        }
        rules.check(state, host)?;
        check_feasible_on(state, spec, Purpose::Start, host)?;
        check_images(state, spec, host)?;
        check_cpu(state, spec, Purpose::Start, host)?;
        check_cd(state, spec, Purpose::Start, host)
    };
    // A VM that is not running needs two suitable hosts: one to start on, and one to fail over to.
    let mut own = occupies(vm).then(|| host_of(vm));
    for host in hints.clone().into_iter().chain(state.hosts()) {
        if own == Some(host_name(host)) || check(host).is_err() {
            continue;
        }
        if hints.iter().all(|hint| host_name(hint) != host_name(host)) {
            hints.insert(0, host);
            hints.truncate(HINTS_MAX);
        }
        if own.replace(host_name(host)).is_some() {
            return None;
        }
    }
    let others = state.hosts().filter(|host| own != Some(host_name(host)));
    Some(explain(
        others.filter_map(|host| Some((host, check(host).err()?))),
    ))
}

/// Checks that the host accepts new VMs. Error messages omit the host's name.
fn check_open(host: &Host) -> Result<(), ApiError> {
    if !host.is_reachable() {
        return Err(ApiError::new(Code::HostDown, host.absence()));
    }
    if host.quarantined_ms != 0 {
        return Err(ApiError::typed(
            Code::HostDown,
            quarantine_message(host_name(host)),
        ));
    }
    check_data_folder(host)?;
    check_cordon(host)
}

fn explain<'a>(mut refusals: impl Iterator<Item = (&'a Host, ApiError)>) -> Text {
    let first = refusals.by_ref().take(HOSTS_NAMED_MAX);
    let mut named: Vec<Text> = first
        .map(|(host, fault)| text![host_name(host), ": ", obstacle_of(&fault)])
        .collect();
    if named.is_empty() {
        return Text::obstacle(Obstacle::Unspecified, "the cluster has no other host");
    }
    if refusals.next().is_some() {
        named.push("and more hosts".into());
    }
    let hosts = Text::placement(Text::join(named, "; "));
    text!["no other host is suitable: ", hosts].truncated(REASON_BYTES_MAX)
}
