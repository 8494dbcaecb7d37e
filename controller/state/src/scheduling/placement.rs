//! Chooses a VM's host: filters the hosts (with a reason for each rejection), scores them, and breaks ties by name.
//! Pure, so that all replicas and dry runs agree.
//!
//! Used for starts and migrations, also to check a given target. The score spreads VMs: the host with the largest free
//! share of memory wins, then the one with the most free vCPUs, then the first by name.
//!
//! Placement rules (`affinity`) come first: required ones filter hosts, and the host that meets most preferences wins.
//! Ahead of preferences, placement avoids hosts whose own firewall drops the VM's traffic, whose data folder is slow, on
//! which the VM has just failed, or whose local pools lack room for the volumes that the VM brings.
//! After preferences, a start chooses the host to which the stopped VM was moved.
//!
//! Placement never moves running VMs.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use drover_proto::text::Text;
use drover_proto::v1::{
    Cordon, Host, HostCapacity, HostFit, MovedDisk, Obstacle, PlacementExplanation, Vm, VmSpec, VmState,
};
use drover_proto::version::{PREVIOUS, is_too_old};
use drover_proto::{ApiError, Code, text};

use crate::fields::{listed, quoted};
use crate::firewall;
use crate::hosts::host_name;
use crate::levels::{FAILOVER_TO_SOURCES, OLD_VMMS};
use crate::limits::{
    FAILED_HOSTS_MAX, HOST_LOSSES_MAX, MODEL_GUESTS, MODEL_RNG, REASON_BYTES_MAX, REFUSALS_SHOWN_MAX,
    VCPUS_PER_CPU_MAX,
};
use crate::migrations::following;
use crate::migrations::moving_disks::{Selection, moving_disks};
use crate::networks;
use crate::networks::dropped_traffic::blocked_network;
use crate::reasons::{obstacle_of, unsuitable};
use crate::scheduling::affinity::{Rules, broken_rules};
use crate::scheduling::cordons::{ignores_cordon, is_sent_away};
use crate::state::{State, Usage, host_of, occupies, post_copy_source, spec_of};
use crate::storage::images::check_images;
use crate::storage::{pool_choice, restore_agents, snapshots, volumes};
use crate::vms::boot;
use crate::vms::cpu::check_cpu;
pub use crate::vms::purpose::Purpose;

/// The score of a suitable host; the highest wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Score {
    risk: Reverse<usize>,
    disk_shortage: Reverse<u32>,
    unmet_preferences: Reverse<u32>,
    is_next_host: bool,
    memory_free_permille: u64,
    vcpus_free: u32,
}

/// The best host for the VM, or `no_host_fits` with the reason of every host.
pub fn select_host(state: &State, spec: &VmSpec, purpose: Purpose<'_>) -> Result<String, ApiError> {
    select_host_among(state, spec, purpose, |_| true).map(Option::unwrap_or_default)
}

/// Like [`select_host`], but only among hosts that are `free` now; `None` if only busy ones fit.
pub fn select_host_among(
    state: &State,
    spec: &VmSpec,
    purpose: Purpose<'_>,
    free: impl Fn(&str) -> bool,
) -> Result<Option<String>, ApiError> {
    let (mut hosts, rules) = (state.hosts_with_usage(), Rules::new(state, spec, purpose));
    if let Some(lost) = lost_vm(state, spec) {
        for (host, usage) in &mut hosts {
            *usage = without_own_source(state, lost, host_name(host), *usage);
        }
    }
    let evaluate = |&(host, usage): &(&Host, Usage)| {
        check_cordon_for(state, spec, purpose, host)
            .and_then(|()| evaluate_host(state, spec, purpose, &rules, host, usage))
    };
    // The capacity score is an upper bound of the full score, so usually only the best candidate needs all checks.
    let (followers, next_host) = (rules.followers(), next_host(state, spec));
    let candidates = hosts
        .iter()
        .enumerate()
        .filter(|(_, (host, _))| host.is_reachable());
    let mut candidates: BinaryHeap<(Score, Reverse<usize>)> = candidates
        .filter_map(|(at, (host, usage))| {
            let mut score = capacity_score(spec, host, with_followers(*usage, followers))?;
            score.is_next_host = next_host == Some(host_name(host));
            Some((score, Reverse(at)))
        })
        .collect();
    let (mut fits, mut best) = (false, None);
    while let Some((_, Reverse(at))) = candidates.pop().filter(|highest| Some(*highest) > best) {
        let is_free = free(host_name(hosts[at].0));
        if (is_free || !fits)
            && let Ok(score) = evaluate(&hosts[at])
        {
            fits = true;
            // Hosts are sorted by name, so the name breaks ties.
            best = best.max(is_free.then_some((score, Reverse(at))));
        }
    }
    if fits {
        return Ok(best.map(|(_, Reverse(at))| host_name(hosts[at].0).to_owned()));
    }
    let refusals = hosts
        .iter()
        .filter_map(|host| Some((host_name(host.0), evaluate(host).err()?)));
    Err(no_suitable_host(state, spec, refusals))
}

/// The host to which the VM was moved since its last run.
fn next_host<'a>(state: &'a State, spec: &VmSpec) -> Option<&'a str> {
    let vm = state.vm(&spec.name)?;
    (!vm.next_host.is_empty() && !occupies(vm)).then_some(vm.next_host.as_str())
}

/// Whether the host can take the VM; the error says why not.
pub fn check_host(state: &State, spec: &VmSpec, purpose: Purpose<'_>, host: &str) -> Result<(), ApiError> {
    if let Some(host) = state.host(host) {
        check_cordon_for(state, spec, purpose, host)?;
    }
    check_current_host(state, spec, purpose, host)
}

/// Like [`check_host`], but for the VM's current host, which may be cordoned.
pub fn check_current_host(
    state: &State,
    spec: &VmSpec,
    purpose: Purpose<'_>,
    host: &str,
) -> Result<(), ApiError> {
    let usage = usage_for(state, spec, host, state.usage(host));
    let Some(host) = state.host(host) else {
        return Err(ApiError::new(
            Code::HostNotFound,
            format!("host {} not found", quoted(host)),
        ));
    };
    let rules = Rules::new(state, spec, purpose);
    evaluate_host(state, spec, purpose, &rules, host, usage).map(|_| ())
}

/// Checks that a VM running on `host` could boot again now, on `host` (unless drained) or on another host.
pub(crate) fn check_next_run(state: &State, spec: &VmSpec, host: &str) -> Result<(), ApiError> {
    let rules = Rules::new(state, spec, Purpose::Start);
    // Ignore current usage, because ending the VM's current run frees the capacity for the next run.
    let fits = |host| evaluate_host(state, spec, Purpose::Start, &rules, host, Usage::default()).is_ok();
    if state
        .host(host)
        .is_some_and(|host| !is_sent_away(state, spec, host) && fits(host))
    {
        return Ok(());
    }
    select_host(state, spec, Purpose::Start).map(drop)
}

/// Whether any host could run the VM if all were up and empty. Otherwise the VM can never start in this cluster. `more`
/// is an additional check. Local volumes that can follow the VM to a host count as being there.
pub(crate) fn check_feasible(
    state: &State,
    spec: &VmSpec,
    purpose: Purpose<'_>,
    more: impl Fn(&Host) -> Result<(), ApiError>,
) -> Result<(), ApiError> {
    let followers = following::followers(state, spec);
    let gathered =
        (purpose == Purpose::Start && !followers.is_empty()).then(|| following::without(spec, &followers));
    let mut refusals = Vec::new();
    for host in state.hosts() {
        let gathered = gathered.as_ref().filter(|_| following::takes_followers(host));
        match check_feasible_on(state, gathered.unwrap_or(spec), purpose, host).and_then(|()| more(host)) {
            Ok(()) => return Ok(()),
            Err(fault) => refusals.push((host_name(host), fault)),
        }
    }
    Err(no_suitable_host(state, spec, refusals.into_iter()))
}

/// Whether the host could run the VM if it were up and empty. Error messages omit the host's name.
pub(crate) fn check_feasible_on(
    state: &State,
    spec: &VmSpec,
    purpose: Purpose<'_>,
    host: &Host,
) -> Result<(), ApiError> {
    check_capacity(spec, host, Usage::default())?;
    check_pin(spec, purpose, host)?;
    volumes::check_pools(state, spec, host)?;
    networks::check_networks(state, spec, host)?;
    firewall::check_host(state, spec, host)?;
    snapshots::check_restore(purpose, host)?;
    // Check the CPU and CD only for restores: a booting guest adapts to the host's CPU, and its CD can be ejected.
    if matches!(purpose, Purpose::Restore { .. }) {
        check_cpu(state, spec, purpose, host)?;
        boot::check_cd(state, spec, purpose, host)?;
    }
    check_device_model(state, spec, purpose, host)
}

/// Builds the `no_host_fits` error from `refusals`, which has one entry for each host.
fn no_suitable_host<'a>(
    state: &State,
    spec: &VmSpec,
    refusals: impl Iterator<Item = (&'a str, ApiError)>,
) -> ApiError {
    let unit = if spec.vcpus == 1 { "vCPU" } else { "vCPUs" };
    let introduction = format!(
        "no suitable host for {} ({} {unit}, {} MiB): ",
        spec.name, spec.vcpus, spec.memory_mib
    );
    let obstacles = refusals
        .take(REFUSALS_SHOWN_MAX)
        .map(|(host, fault)| text![host, ": ", obstacle_of(&fault)]);
    let mut hosts = Text::join(obstacles, "; ");
    if state.hosts.is_empty() {
        hosts = Text::obstacle(Obstacle::NoHosts, "no hosts are registered");
    }
    if state.hosts.len() > REFUSALS_SHOWN_MAX {
        hosts = hosts.and(format!(
            "; and {} more hosts",
            state.hosts.len() - REFUSALS_SHOWN_MAX
        ));
    }
    // Truncate to the length of a stored reason, so that an unchanged error equals the VM's stored reason.
    let message = text![introduction, Text::placement(hosts)].truncated(REASON_BYTES_MAX);
    ApiError::typed(Code::NoHostFits, message)
}

/// Runs all placement checks on a host, cheapest first. Error messages omit the host's name.
fn evaluate_host(
    state: &State,
    spec: &VmSpec,
    purpose: Purpose<'_>,
    rules: &Rules<'_>,
    host: &Host,
    usage: Usage,
) -> Result<Score, ApiError> {
    let name = host_name(host);
    if !state.host_is_up(name) {
        return Err(ApiError::new(Code::HostDown, "down, lease expired"));
    }
    if host.unreachable.is_some() {
        return Err(ApiError::new(
            Code::HostDown,
            format!("unreachable, see `ctl host show {name}`"),
        ));
    }
    if host.quarantined_ms != 0 {
        return Err(ApiError::typed(Code::HostDown, quarantine_message(name)));
    }
    check_data_folder(host)?;
    check_pin(spec, purpose, host)?;
    if purpose == (Purpose::Migrate { from: name }) {
        return Err(ApiError::new(Code::SameHost, "the VM already runs there"));
    }
    let mut score = check_group_capacity(spec, rules, host, usage)?;
    let unmet = rules.check(state, host)? + u32::from(boot::prefers_newer_host(spec, host));
    score.unmet_preferences = Reverse(unmet);
    score.is_next_host = next_host(state, spec) == Some(name);
    // Migrations ignore the VM's failed starts, which may be outdated.
    let starting = state
        .vm(&spec.name)
        .filter(|_| !matches!(purpose, Purpose::Migrate { .. }));
    score.risk = Reverse(risk(state, spec, starting, host));
    // Skip the boot image check for a restore, because a restored VM does not boot.
    if !matches!(purpose, Purpose::Restore { .. }) {
        check_images(state, spec, host)?;
    }
    let moved = match purpose {
        Purpose::Migrate { from } => moving_disks(state, spec, (from, host), Selection::Local)?,
        _ => volumes::check_pools(state, spec, host).map(|()| Vec::new())?,
    };
    score.disk_shortage = Reverse(pool_choice::shortage_on(state, host, spec, &moved));
    restore_agents::check_agent(state, spec, purpose, host)?;
    networks::check_networks(state, spec, host)?;
    firewall::check_host(state, spec, host)?;
    check_cpu(state, spec, purpose, host)?;
    check_device_model(state, spec, purpose, host)?;
    boot::check_cd(state, spec, purpose, host)?;
    snapshots::check_restore(purpose, host)?;
    Ok(score)
}

/// Scores the risk that the VM fails to start on the host, or is cut off there; 0 if no risk is known.
pub(crate) fn risk(state: &State, spec: &VmSpec, vm: Option<&Vm>, host: &Host) -> usize {
    if drover_failpoints::seeded_bug("broken-host-attracts-vms") {
        return 0;
    }
    // If the VM has failed on all hosts, the host with the oldest failure is retried.
    let failure = vm.and_then(|vm| {
        vm.failed_hosts
            .iter()
            .position(|failed| failed == host_name(host))
    });
    let slowness = host.problem.as_ref().map_or(0, |_| FAILED_HOSTS_MAX + 1);
    let blockage = blocked_network(state, spec, host).map_or(0, |_| 2 * (FAILED_HOSTS_MAX + 1));
    failure.map_or(0, |at| at + 1) + slowness + blockage
}

/// Rejects a host whose data folder is unusable. Error messages omit the host's name.
pub(crate) fn check_data_folder(host: &Host) -> Result<(), ApiError> {
    match &host.problem {
        Some(why) if why.code == Code::DataFolderUnusable.as_str() => {
            Err(ApiError::new(Code::NoHostFits, why.message.clone()))
        }
        _ => Ok(()),
    }
}

/// Like [`check_cordon`], but allows the starts that the `cordons` module exempts.
fn check_cordon_for(state: &State, spec: &VmSpec, purpose: Purpose<'_>, host: &Host) -> Result<(), ApiError> {
    let starts = host.cordon.is_some() && !matches!(purpose, Purpose::Migrate { .. });
    if starts
        && state
            .vm(&spec.name)
            .is_some_and(|vm| ignores_cordon(state, vm, host))
    {
        return Ok(());
    }
    check_cordon(host)
}

pub(crate) fn check_cordon(host: &Host) -> Result<(), ApiError> {
    let refusal = |cordon| ApiError::typed(Code::NoHostFits, cordon_message(host_name(host), cordon));
    host.cordon.as_ref().map_or(Ok(()), |cordon| Err(refusal(cordon)))
}

/// The message for a cordoned host, to be appended to the host's name.
pub(crate) fn cordon_message(name: &str, cordon: &Cordon) -> Text {
    let why = if cordon.reason.is_empty() {
        Text::default()
    } else {
        text![" (", Text::by_administrator(&cordon.reason), ")"]
    };
    let message = text![
        "cordoned",
        why,
        "; uncordon it with `ctl host uncordon ",
        name,
        "`"
    ];
    Text::obstacle(Obstacle::Cordon, message)
}

/// The message for a quarantined host, to be appended to the host's name.
pub(crate) fn quarantine_message(name: &str) -> Text {
    let message = format!(
        "in quarantine, lost {HOST_LOSSES_MAX} times within an hour; release it with `ctl host release {name}`"
    );
    Text::obstacle(Obstacle::Quarantine, message)
}

/// Rejects a host other than the VM's pinned host. Migrations ignore the pin.
fn check_pin(spec: &VmSpec, purpose: Purpose<'_>, host: &Host) -> Result<(), ApiError> {
    if !matches!(purpose, Purpose::Migrate { .. }) && !spec.host.is_empty() && spec.host != host_name(host) {
        return Err(unsuitable(
            Obstacle::Pinned,
            format!("the VM is pinned to {}", spec.host),
        ));
    }
    Ok(())
}

/// Checks that the VM's memory fits. Returns the host's free and total memory, in MiB.
fn check_memory(spec: &VmSpec, host: &Host, usage: Usage) -> Result<(u64, u64), ApiError> {
    let total = host.guest_capacity().memory_mib;
    let free = total.saturating_sub(usage.memory_mib);
    if spec.memory_mib > free {
        let message = text![
            "not enough memory: ",
            Text::capacity(format!("{free} of {total}")),
            format!(" MiB free, {} MiB needed", spec.memory_mib)
        ];
        return Err(unsuitable(Obstacle::Memory, message));
    }
    Ok((free, total))
}

/// Checks that the VM's vCPUs fit. Returns the host's free and total vCPUs.
fn check_vcpus(spec: &VmSpec, host: &Host, usage: Usage) -> Result<(u32, u32), ApiError> {
    let cpus = host.guest_capacity().cpus;
    let total = cpus.saturating_mul(VCPUS_PER_CPU_MAX);
    let free = total.saturating_sub(usage.vcpus);
    if spec.vcpus > free {
        let message = text![
            "not enough vCPUs: ",
            Text::capacity(format!(
                "{free} of {total} free ({VCPUS_PER_CPU_MAX} per CPU, {cpus} CPUs)"
            )),
            format!(", {} needed", spec.vcpus)
        ];
        return Err(unsuitable(Obstacle::Vcpus, message));
    }
    Ok((free, total))
}

/// Whether the host has capacity for `added` more vCPUs of a VM that runs on it. Error messages omit the host's name.
pub(crate) fn check_added_vcpus(state: &State, host: &Host, added: u32) -> Result<(), ApiError> {
    let more = VmSpec {
        vcpus: added,
        ..VmSpec::default()
    };
    check_vcpus(&more, host, state.usage(host_name(host))).map(drop)
}

/// [`check_capacity`] for the VM and the affinity members that will follow it.
fn check_group_capacity(
    spec: &VmSpec,
    rules: &Rules<'_>,
    host: &Host,
    usage: Usage,
) -> Result<Score, ApiError> {
    let followers = rules.followers();
    let usage = with_followers(usage, followers);
    check_capacity(spec, host, usage).map_err(|fault| match followers.memory_mib {
        0 => fault,
        more => {
            let message = text![
                &fault,
                ", plus ",
                Text::capacity(more),
                " MiB for VMs with affinity"
            ];
            ApiError::typed(fault.code, message)
        }
    })
}

/// The VM, if its host is down during a migration.
fn lost_vm<'a>(state: &'a State, spec: &VmSpec) -> Option<&'a Vm> {
    state.vm(&spec.name).filter(|vm| {
        state.feature_level() >= FAILOVER_TO_SOURCES
            && vm.state() == VmState::Unknown
            && !vm.migration.is_empty()
    })
}

/// The part of the host's `usage` that competes with the VM's next run.
fn usage_for(state: &State, spec: &VmSpec, host: &str, usage: Usage) -> Usage {
    lost_vm(state, spec).map_or(usage, |lost| without_own_source(state, lost, host, usage))
}

/// A failover ends the VM's post-copy, so this VM alone may reuse the capacity reserved for it on the source.
fn without_own_source(state: &State, lost: &Vm, host: &str, usage: Usage) -> Usage {
    if post_copy_source(state, lost, host).is_none_or(|migration| migration.is_upgrade()) {
        return usage;
    }
    let own = spec_of(lost);
    Usage {
        memory_mib: usage.memory_mib.saturating_sub(own.memory_mib),
        vcpus: usage.vcpus.saturating_sub(own.vcpus),
        ..usage
    }
}

fn with_followers(usage: Usage, followers: Usage) -> Usage {
    Usage {
        memory_mib: usage.memory_mib.saturating_add(followers.memory_mib),
        vcpus: usage.vcpus.saturating_add(followers.vcpus),
        ..usage
    }
}

fn check_capacity(spec: &VmSpec, host: &Host, usage: Usage) -> Result<Score, ApiError> {
    check_memory(spec, host, usage)?;
    check_vcpus(spec, host, usage)?;
    Ok(capacity_score(spec, host, usage).expect("memory and vCPUs suffice"))
}

/// The score of a host that meets all preferences; `None` if it lacks memory or vCPUs.
fn capacity_score(spec: &VmSpec, host: &Host, usage: Usage) -> Option<Score> {
    let HostCapacity { cpus, memory_mib } = host.guest_capacity();
    let memory_left = memory_mib
        .saturating_sub(usage.memory_mib)
        .checked_sub(spec.memory_mib)?;
    let vcpus_free = cpus.saturating_mul(VCPUS_PER_CPU_MAX).saturating_sub(usage.vcpus);
    Some(Score {
        risk: Reverse(0),
        disk_shortage: Reverse(0),
        unmet_preferences: Reverse(0),
        is_next_host: false,
        memory_free_permille: memory_left.saturating_mul(1_000) / memory_mib.max(1),
        vcpus_free: vcpus_free.checked_sub(spec.vcpus)?,
    })
}

/// The checks of [`evaluate_host`] for a migration target, each with its name and result, for the preflight. Error
/// messages omit the host's name.
pub(crate) fn target_checks(
    state: &State,
    spec: &VmSpec,
    (from, host): (&str, &Host),
    disks: &Result<Vec<MovedDisk>, ApiError>,
) -> Vec<(&'static str, Result<String, ApiError>)> {
    let usage = state.usage(host_name(host));
    let purpose = Purpose::Migrate { from };
    let memory = check_memory(spec, host, usage)
        .map(|(free, total)| format!("{free} of {total} MiB free, {} MiB needed", spec.memory_mib));
    let vcpus = check_vcpus(spec, host, usage)
        .map(|(free, total)| format!("{free} of {total} vCPUs free, {} needed", spec.vcpus));
    let profile = &spec.cpu_profile;
    let mut checks = vec![
        ("memory", memory),
        ("vcpus", vcpus),
        (
            "images",
            check_images(state, spec, host).map(|()| "has the boot images".to_owned()),
        ),
        (
            "cpu",
            check_cpu(state, spec, purpose, host).map(|()| format!("supports the CPU profile {profile}")),
        ),
        (
            "device_model",
            check_device_model(state, spec, purpose, host)
                .map(|()| format!("supports the device model of {from}")),
        ),
    ];
    if !spec.disks.is_empty() {
        checks.push(("pools", disks.clone().map(|disks| describe(&disks))));
    }
    if !spec.cdrom.is_empty() {
        let has_cd = boot::check_cd(state, spec, purpose, host);
        checks.push((
            "cdrom",
            has_cd.map(|()| format!("has the same image {}", spec.cdrom)),
        ));
    }
    if !spec.nics.is_empty() {
        let has_networks = networks::check_networks(state, spec, host);
        checks.push((
            "networks",
            has_networks.map(|()| "offers the networks of all NICs".to_owned()),
        ));
    }
    if state.needs_firewall(spec) {
        let filters = firewall::check_host(state, spec, host);
        checks.push((
            "firewall",
            filters.map(|()| "enforces firewall policies".to_owned()),
        ));
    }
    if !spec.rules.is_empty() {
        let rules = Rules::new(state, spec, purpose);
        let met = rules
            .check(state, host)
            .and_then(|_| check_group_capacity(spec, &rules, host, usage));
        checks.push(("rules", met.map(|_| "meets the placement rules".to_owned())));
    }
    checks
}

fn describe(moved: &[MovedDisk]) -> String {
    if moved.is_empty() {
        return "has the pools of all volumes".to_owned();
    }
    let into_pool = |disks: &[MovedDisk]| {
        let volumes: Vec<String> = disks.iter().map(|disk| disk.volume.clone()).collect();
        format!("{} into pool {}", listed(&volumes), disks[0].to_pool)
    };
    let groups = moved.chunk_by(|one, next| one.to_pool == next.to_pool);
    format!(
        "takes {}",
        groups.map(into_pool).collect::<Vec<_>>().join(" and ")
    )
}

/// Scores every host for the VM, or explains why it is not suitable.
///
/// # Errors
/// `vm_not_found`
pub fn explain(state: &State, name: &str) -> Result<PlacementExplanation, ApiError> {
    let Some(vm) = state.vm(name) else {
        let message = format!("VM {} not found", quoted(name));
        return Err(ApiError::new(Code::VmNotFound, message).field("vm"));
    };
    let runs_on = Some(host_of(vm)).filter(|host| occupies(vm) && state.host_is_up(host));
    let runs_on = runs_on.unwrap_or_default();
    let purpose = if runs_on.is_empty() {
        snapshots::start_purpose(state, vm)
    } else {
        Purpose::Migrate { from: runs_on }
    };
    let mut hosts = evaluate_hosts(state, vm, purpose);
    if let Ok(best) = select_host(state, spec_of(vm), purpose)
        && let Some(fit) = hosts.iter_mut().find(|fit| fit.host == best)
    {
        fit.best = true;
    }
    Ok(PlacementExplanation {
        vm: name.to_owned(),
        host: runs_on.to_owned(),
        hosts,
        broken_rules: broken_rules(state, vm),
    })
}

fn evaluate_hosts(state: &State, vm: &Vm, purpose: Purpose<'_>) -> Vec<HostFit> {
    let (spec, usages) = (spec_of(vm), state.usages());
    let rules = Rules::new(state, spec, purpose);
    let fit = |host: &Host| {
        let usage = usages.get(host_name(host)).copied().unwrap_or_default();
        let usage = usage_for(state, spec, host_name(host), usage);
        let judged = check_cordon_for(state, spec, purpose, host)
            .and_then(|()| evaluate_host(state, spec, purpose, &rules, host, usage));
        let (score, obstacle) = match judged {
            Ok(score) => (Some(score), None),
            Err(fault) => (None, Some(obstacle_of(&fault).into_reason(fault.code.as_str()))),
        };
        HostFit {
            host: host_name(host).to_owned(),
            obstacle,
            unmet_preferences: score.map_or(0, |score| score.unmet_preferences.0),
            memory_free_permille: score.map_or(0, |score| {
                u32::try_from(score.memory_free_permille).unwrap_or(u32::MAX)
            }),
            vcpus_free: score.map_or(0, |score| score.vcpus_free),
            best: false,
            capacity_hidden: false,
            blocked_network: score
                .and(blocked_network(state, spec, host))
                .unwrap_or_default()
                .to_owned(),
        }
    };
    state.hosts().map(fit).collect()
}

/// A host supports device models up to its own version, and the firmware that is installed on it.
pub(crate) fn check_device_model(
    state: &State,
    spec: &VmSpec,
    purpose: Purpose<'_>,
    host: &Host,
) -> Result<(), ApiError> {
    let version = |host: Option<&Host>| {
        host.and_then(|host| host.spec.as_ref())
            .map_or(0, |spec| spec.device_model)
    };
    let knows = version(Some(host));
    if spec.rng && knows < MODEL_RNG {
        let message =
            format!("supports device model {knows}, but an RNG device needs {MODEL_RNG}; upgrade it first");
        return Err(unsuitable(Obstacle::OldHost, message));
    }
    boot::check_firmware(spec, purpose, host)?;
    crate::vms::vcpus::check_host(spec, host)?;
    let from = match purpose {
        Purpose::Start => return Ok(()),
        Purpose::Migrate { from } => from,
        Purpose::Restore {
            snapshot,
            device_model: writes,
            ..
        } => {
            let reads = version(Some(host));
            if writes <= reads {
                return check_agent_port(spec, writes, host);
            }
            let message = format!(
                "supports device model {reads}, but snapshot {snapshot} needs {writes}; upgrade it first"
            );
            return Err(unsuitable(Obstacle::OldHost, message));
        }
    };
    let installed = host.spec.as_ref().and_then(|spec| spec.vmm.as_ref());
    if state.feature_level() >= OLD_VMMS && installed.is_some_and(|build| is_too_old(&build.version)) {
        let message = format!("has a VMM from before release {PREVIOUS}; upgrade it first");
        return Err(unsuitable(Obstacle::OldHost, message));
    }
    // The device model that the VM itself needs, if its VMM reported one, else that of the source host.
    let needs = state.vm(&spec.name).and_then(crate::vms::device_model::of_run);
    let (writes, reads) = (
        needs.unwrap_or_else(|| version(state.host(from))),
        version(Some(host)),
    );
    if writes > reads {
        return Err(unsuitable(
            Obstacle::OldHost,
            format!("supports device model {reads}, but the VM on {from} needs {writes}; upgrade it first"),
        ));
    }
    check_agent_port(spec, writes, host)
}

/// Checks that the host supports the guest agent port, if a guest of this device model already has the port.
fn check_agent_port(spec: &VmSpec, device_model: u32, host: &Host) -> Result<(), ApiError> {
    let has_port = spec.guest_agent && device_model >= MODEL_GUESTS;
    let Some(host) = host.spec.as_ref().filter(|_| has_port) else {
        return Ok(());
    };
    let what = ("the guest agent's port", "needs");
    boot::check_support(host, what, MODEL_GUESTS, host.supports_guest_options)
}
