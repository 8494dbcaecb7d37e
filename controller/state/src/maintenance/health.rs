//! Proves a host healthy after its maintenance: it offers what it offered before, VMs can migrate to it, and the VMs that ran
//! on it still run.

use std::collections::BTreeSet;

use drover_proto::text::Text;
use drover_proto::v1::{Host, MaintenanceHost, MaintenanceStep, MigrationPhase, Vm, VmState};
use drover_proto::{ApiError, Code, text};

use super::safety::is_left_by_run;
use crate::fields::listed;
use crate::hosts::is_own_drain;
use crate::scheduling::drain_attempts::{may_be_targets_fault, migrations_since};
use crate::scheduling::drain_end::has_vms;
use crate::state::{State, is_committed};

/// Number of failed migrations to a host after which it counts as broken, unless one has succeeded. The return of a VM is
/// tried once more than this, so the host's list of VMs is still complete then.
const REFUSALS_MAX: usize = 2;
const CPU_FEATURE: &str = "CPU feature";
const CEPH_DAEMON: &str = "Ceph daemon";

/// What VMs may need from the host, sorted.
pub(crate) fn offers(state: &State, host: &Host) -> Vec<String> {
    let Some(spec) = &host.spec else { return Vec::new() };
    let lists = [
        ("pool", &spec.pools),
        ("network", &spec.networks),
        ("firmware", &spec.firmware),
        (CPU_FEATURE, &spec.cpu_features),
        (CPU_FEATURE, &spec.optional_cpu_features),
        (CPU_FEATURE, &spec.cpu_extensions),
    ];
    let named =
        (lists.into_iter()).flat_map(|(kind, names)| names.iter().map(move |name| format!("{kind} {name}")));
    let abilities = [
        ("KVM", !spec.kvm_caps.is_empty()),
        ("a working VMM", spec.vmm.is_some()),
        ("a working data folder", host.problem.is_none()),
        ("VXLAN", !spec.vxlan.is_empty()),
        ("NAT", spec.nat == "ok"),
        ("the firewall", spec.firewall == "ok"),
        ("NBD exports", spec.exports == "ok"),
    ];
    let abilities = (abilities.into_iter())
        .filter(|(_, has)| *has)
        .map(|(name, _)| name.to_owned());
    let daemons = ceph_daemons(state, &spec.name, false);
    Vec::from_iter(
        named
            .chain(abilities)
            .chain(daemons)
            .collect::<BTreeSet<String>>(),
    )
}

/// The host's Ceph daemons that are reported down, or the other ones.
fn ceph_daemons<'a>(state: &'a State, host: &'a str, are_down: bool) -> impl Iterator<Item = String> {
    let daemons = state.ceph().clusters.iter().flat_map(|ceph| &ceph.daemons);
    (daemons.filter(move |daemon| daemon.host == host && daemon.reported_down == are_down))
        .map(|daemon| format!("{CEPH_DAEMON} {}", daemon.name()))
}

/// Whether the loss of this part of a host's offers keeps VMs from returning. Ceph's daemons may take longer than that.
fn is_needed(state: &State, offer: &str) -> bool {
    let Some(feature) = offer.strip_prefix(CPU_FEATURE).map(str::trim_start) else {
        return !offer.starts_with(CEPH_DAEMON);
    };
    let mut used = state
        .vms()
        .flat_map(|vm| vm.cpu_features.iter().chain(&vm.optional_cpu_features));
    used.any(|used| used == feature)
}

/// Refuses a host that lacks something that it had before its drain, unless a user has restored it regardless, and has then
/// resumed the run. A restore alone may have come before anybody saw the loss.
pub(crate) fn check_offers(state: &State, entry: &MaintenanceHost, host: &Host) -> Result<(), ApiError> {
    let (name, offers) = (&entry.host, offers(state, host));
    let is_lost = |had: &&String| offers.binary_search(had).is_err() && is_needed(state, had);
    let lost: Vec<String> = entry.had.iter().filter(is_lost).cloned().collect();
    let is_resumed =
        (state.unfinished_maintenance()).is_some_and(|run| run.resumed_ms >= entry.step_since_ms);
    if lost.is_empty() || (host.cordon.is_none() && is_resumed) {
        return Ok(());
    }
    let message = format!(
        "the host lacks what it had before its maintenance: {}; see `ctl host check {name}`, or accept that with `ctl host restore {name}` and `ctl maintenance resume`",
        listed(&lost)
    );
    Err(ApiError::new(Code::HostDegraded, message))
}

/// Whether the host can serve again at once, in the middle of its maintenance.
pub(crate) fn may_give_back(state: &State, entry: &MaintenanceHost, host: &Host, now_ms: u64) -> bool {
    let is_idle = matches!(
        entry.step(),
        MaintenanceStep::Draining | MaintenanceStep::Updating
    ) && entry.order.is_none();
    let is_leaving = host.drain.iter().any(|drain| is_own_drain(&entry.host, drain));
    is_idle
        && !is_leaving
        && host.is_reachable()
        && is_left_by_run(host)
        && check_offers(state, entry, host).is_ok()
        && state.check_no_late_reboot(&entry.host, now_ms).is_ok()
}

/// Refuses a host whose Ceph daemons are not all back. The permit returns when they are, or after they were reported down.
pub(crate) fn check_ceph_daemons(state: &State, entry: &MaintenanceHost) -> Result<(), ApiError> {
    let down = ceph_daemons(state, &entry.host, true).find(|daemon| entry.had.contains(daemon));
    let message = match down {
        Some(daemon) => format!("the host's {daemon} is down; see `ctl ceph status`"),
        None if state.ceph().has_permit(&entry.host) => {
            "waiting for the host's Ceph daemons; `ctl ceph status` shows them".to_owned()
        }
        None => return Ok(()),
    };
    Err(ApiError::new(Code::CephUnavailable, message))
}

/// Refuses a host that stays empty, because it suits none of its VMs.
pub(crate) fn check_not_shunned(state: &State, entry: &MaintenanceHost) -> Result<(), ApiError> {
    // A VM that has begun to migrate has found the host suitable. It may just be too busy.
    let was_tried =
        || migrations_since(state, entry.step_since_ms).any(|migration| migration.to == entry.host);
    if entry.stayed.is_empty() || has_vms(state, &entry.host) || was_tried() {
        return Ok(());
    }
    let message = format!(
        "no VM could return to the host: {}; `ctl events` says why, and a resumed run goes on regardless",
        listed(&entry.stayed)
    );
    Err(ApiError::new(Code::HostDegraded, message))
}

/// Refuses a host to which migrations have only failed since it takes VMs again.
pub(crate) fn check_takes_vms(state: &State, entry: &MaintenanceHost) -> Result<(), ApiError> {
    let arrivals = || {
        migrations_since(state, entry.step_since_ms)
            .filter(|migration| migration.to == entry.host && !migration.is_upgrade())
    };
    let refusals: Vec<_> = arrivals()
        .filter(|migration| may_be_targets_fault(migration))
        .collect();
    let has_taken_one =
        arrivals().any(|migration| is_committed(migration) || migration.phase() == MigrationPhase::Done);
    if has_taken_one || refusals.len() < REFUSALS_MAX {
        return Ok(());
    }
    let (last, why) = (refusals[0], refusals[0].reason.clone().unwrap_or_default());
    let failure = format!(
        "no VM can migrate to the host; migration {} of {} has failed: ",
        last.id, last.vm
    );
    Err(ApiError::typed(Code::HostDegraded, text![failure, &why]))
}

/// The first VM that ran on the host, should still run, and does not.
pub(crate) fn vm_not_running<'a>(state: &'a State, entry: &MaintenanceHost) -> Option<(&'a Vm, ApiError)> {
    entry.vms.iter().find_map(|name| {
        let vm = state
            .vm(name)
            .filter(|vm| vm.desired_running && vm.state() != VmState::Running)?;
        let cause = (vm.reason.as_ref()).map_or_else(Text::default, |why| text![": ", why]);
        let remedy = format!("; start it again, or give it up with `ctl vm stop {name}`");
        let message = text![
            name,
            " ran before the maintenance, and does not run now",
            cause,
            remedy
        ];
        Some((vm, ApiError::typed(Code::HostDegraded, message)))
    })
}
