//! Which CPU features a guest sees, and which hosts can therefore run it.
//!
//! | features | shown to a guest that boots | known from |
//! | --- | --- | --- |
//! | of its CPU profile | a fixed level; `baseline`: as far as its host has it; `host`: everything | `HostSpec.cpu_features`, Linux's names |
//! | optional: PCID, controls of speculative execution, immunities | those that **all** hosts have at that moment; `host`: everything | `HostSpec.optional_cpu_features`, the VMM's names |
//! | extensions: instructions beyond x86-64-v2 | the same, but only for the profile `cluster` | `HostSpec.cpu_extensions`, the VMM's names |
//!
//! A guest may use any feature that it has seen until it reboots. So the features are recorded with the run (row 1 in
//! `Vm.cpu_features`, the rest in `Vm.optional_cpu_features`), and kept across hand-overs and in snapshots. A host that
//! lacks one cannot receive the guest, even if it joined later; the next start chooses again. The profile `host` also
//! records [host-only flags](crate::vms::host_only_flags), which are ignored when hosts are compared.
//!
//! Linux's names only approximate what KVM offers. Where hosts report [KVM's own view](crate::vms::run_cpu), that is compared
//! too, and replaces Linux's names for the profile `host`.
//!
//! A host that is down is included with its last report, because it may return. A host whose agent or VMM is too old to
//! report optional features or extensions is treated as having none.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::ApiError;
use drover_proto::cpu::{CLUSTER_PROFILE, FEATURES_NAMED_LATER, FEATURES_NOT_REQUIRED, VENDORS, can_go_on};
use drover_proto::v1::{Host, HostSpec, KvmCpu, Obstacle, RunCpu, Vm, VmSpec};

use crate::levels::{CPU_VENDORS, HOST_ONLY_FLAGS, KVM_CPUS, OPTIONAL_CPU_FEATURES};
use crate::reasons::unsuitable;
use crate::state::{State, arrival_migration, host_of, spec_of};
use crate::vms::host_only_flags::is_host_only;
use crate::vms::purpose::Purpose;
use crate::vms::run_cpu::{self, UnscaledRates};

/// Features of the x86-64 psABI levels above the baseline, with all their names.
const LEVEL_V2: &[&[&str]] = &[
    &["cx16", "cmpxchg16b"],
    &["lahf_lm", "lahf"],
    &["popcnt"],
    &["sse3", "pni"],
    &["ssse3"],
    &["sse4_1", "sse4.1"],
    &["sse4_2", "sse4.2"],
];
const LEVEL_V3_ADDED: &[&[&str]] = &[
    &["avx"],
    &["avx2"],
    &["bmi1"],
    &["bmi2"],
    &["f16c"],
    &["fma"],
    &["lzcnt", "abm"],
    &["movbe"],
    &["xsave", "osxsave"],
];

/// The CPU features exposed to a guest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GuestCpu {
    /// The guest-visible features of the host on which the guest booted, including the CPU vendor.
    pub features: Vec<String>,
    /// The optional CPU features and extensions exposed to the guest.
    pub optional: Vec<String>,
    /// The guest's KVM requirements, if known.
    pub run: Option<RunCpu>,
}

fn spec_of_host(host: Option<&Host>) -> Option<&HostSpec> {
    host.and_then(|host| host.spec.as_ref())
}

fn features_of(host: Option<&Host>) -> &[String] {
    spec_of_host(host).map_or(&[], |spec| &spec.cpu_features)
}

/// The optional features of the host, sorted.
fn optional_of(host: &Host) -> &[String] {
    spec_of_host(Some(host)).map_or(&[], |spec| &spec.optional_cpu_features)
}

/// The extensions of the host, sorted.
fn extensions_of(host: &Host) -> &[String] {
    spec_of_host(Some(host)).map_or(&[], |spec| &spec.cpu_extensions)
}

/// The host's CPU as its KVM offers it. Hosts report it from [`KVM_CPUS`] on.
fn kvm_cpu_of(host: Option<&Host>) -> Option<&KvmCpu> {
    spec_of_host(host)?.kvm_cpu.as_ref()
}

/// Whether the host has this optional feature or extension.
fn offers(host: &Host, name: &String) -> bool {
    optional_of(host).binary_search(name).is_ok() || extensions_of(host).binary_search(name).is_ok()
}

/// The CPU profile name to send to the agent of `host`. An agent that reports no extensions may be too old for
/// `cluster`, so it gets the equivalent `baseline`.
pub(crate) fn profile_for_agent<'a>(state: &State, host: &str, profile: &'a str) -> &'a str {
    let knows_it = || {
        state
            .host(host)
            .is_some_and(|host| !extensions_of(host).is_empty())
    };
    match profile == CLUSTER_PROFILE && !knows_it() {
        true => "baseline",
        false => profile,
    }
}

/// Whether the host has the feature under any of its names.
fn has_feature(features: &[String], names: &[&str]) -> bool {
    names
        .iter()
        .any(|name| features.iter().any(|feature| feature == name))
}

/// The CPU vendor among a host's features.
fn vendor(features: &[String]) -> Option<&str> {
    features
        .iter()
        .map(String::as_str)
        .find(|name| VENDORS.contains(name))
}

/// The host's CPU features that a guest with this profile may use, beyond those that every host has.
fn visible_features(state: &State, profile: &str, features: &[String]) -> Vec<String> {
    let of_level = |name: &str| LEVEL_V2.iter().any(|names| names.contains(&name));
    let names_vendor = state.feature_level() >= CPU_VENDORS;
    let seen = |name: &str| match profile {
        "host" => true,
        "baseline" | CLUSTER_PROFILE if of_level(name) => true,
        _ => names_vendor && VENDORS.contains(&name),
    };
    features.iter().filter(|name| seen(name)).cloned().collect()
}

/// One host for each combination of vendor, optional features and extensions.
fn distinct_cpus(state: &State) -> Vec<&Host> {
    let facts = state.hosts.totals();
    let names = facts.cpu_kinds.get_or_init(|| {
        let cpu = |host| {
            (
                vendor(features_of(Some(host))),
                optional_of(host),
                extensions_of(host),
            )
        };
        let kinds: BTreeMap<_, _> = state.hosts.iter().map(|(name, host)| (cpu(host), name)).collect();
        kinds.into_values().cloned().collect()
    });
    names.iter().filter_map(|name| state.host(name)).collect()
}

/// One representative host for each CPU type that is vendor-compatible with `host`.
fn akin<'a>(state: &'a State, host: &'a Host) -> impl Iterator<Item = &'a Host> {
    let here = vendor(features_of(Some(host)));
    distinct_cpus(state)
        .into_iter()
        .filter(move |other| are_akin(here, vendor(features_of(Some(other)))))
}

/// Whether guests could move between CPUs of these vendors.
fn are_akin(here: Option<&str>, there: Option<&str>) -> bool {
    match (here, there) {
        (Some(here), Some(there)) => can_go_on(here, there),
        // Assume compatibility if a vendor is unknown, because older agents do not report it.
        _ => true,
    }
}

/// The TSC rates of the hosts without TSC scaling on which a guest that boots on `host` could ever run. `None`: there is no
/// such host.
pub fn unscaled_tsc_rates(state: &State, host: &Host) -> Option<UnscaledRates> {
    let facts = state.hosts.totals();
    let by_vendor = facts.unscaled_rates.get_or_init(|| {
        let mut by_vendor: BTreeMap<Option<String>, UnscaledRates> = BTreeMap::new();
        for host in state.hosts() {
            let Some(khz) = kvm_cpu_of(Some(host)).and_then(run_cpu::unscaled_khz) else {
                continue;
            };
            let own = UnscaledRates {
                min_khz: khz,
                max_khz: khz,
            };
            let name = vendor(features_of(Some(host))).map(str::to_owned);
            let rates = by_vendor.entry(name).or_insert(own);
            *rates = rates.join(own);
        }
        by_vendor
    });
    let here = vendor(features_of(Some(host)));
    by_vendor
        .iter()
        .filter(|(there, _)| are_akin(here, there.as_deref()))
        .map(|(_, rates)| *rates)
        .reduce(UnscaledRates::join)
}

/// The CPU of a guest with this profile that boots on this host, at the host's TSC rate.
fn booted_on(profile: &str, host: &KvmCpu) -> RunCpu {
    // The profile `cluster` gets the x86-64-v3 features as extensions instead.
    let is_of_v3 = |name: &str| LEVEL_V3_ADDED.iter().any(|names| names.contains(&name));
    let is_shown = |name: &&String| matches!(profile, "host" | "x86-64-v3") || !is_of_v3(name.as_str());
    RunCpu {
        tsc_khz: host.tsc_khz,
        variable_tsc: false,
        level_features: host.level_features.iter().filter(is_shown).cloned().collect(),
        other_features: match profile {
            "host" => host.other_features.clone(),
            _ => Vec::new(),
        },
    }
}

/// The KVM requirements of a running VM. If not recorded, they are inferred from its host only if it booted there.
fn run_cpu_of(state: &State, vm: &Vm) -> Option<RunCpu> {
    let Some(host) = kvm_cpu_of(state.host(host_of(vm))) else {
        return vm.run_cpu.clone();
    };
    let has_moved = !arrival_migration(vm).is_empty();
    let mut run = match &vm.run_cpu {
        Some(recorded) => recorded.clone(),
        None if has_moved || vm.restored != 0 => RunCpu::default(),
        None => booted_on(&spec_of(vm).cpu_profile, host),
    };
    // Without TSC scaling, the VMM saves the host's TSC rate, regardless of the guest's earlier rate.
    if let Some(khz) = run_cpu::unscaled_khz(host) {
        run.tsc_khz = khz;
    }
    Some(run)
}

/// The features in `names` that all vendor-compatible hosts have, sorted.
fn common_features(state: &State, host: &Host, mut names: Vec<String>) -> Vec<String> {
    for other in akin(state, host) {
        names.retain(|name| offers(other, name));
    }
    names.sort_unstable();
    names
}

/// The optional features and extensions that other vendor-compatible hosts have, and that guests do not see because
/// `host` lacks them; sorted.
pub fn cpu_features_lacking<'a>(state: &'a State, host: &'a Host) -> Vec<&'a str> {
    let of_others = akin(state, host).flat_map(|other| optional_of(other).iter().chain(extensions_of(other)));
    let lacking: BTreeSet<&String> = of_others.filter(|name| !offers(host, name)).collect();
    lacking.into_iter().map(String::as_str).collect()
}

/// The CPU features exposed to the guest in a run that begins on `host` now.
pub(crate) fn for_new_run(state: &State, vm: &Vm, host: &str) -> GuestCpu {
    let Some(host) = state
        .host(host)
        .filter(|_| state.feature_level() >= OPTIONAL_CPU_FEATURES)
    else {
        return GuestCpu::default();
    };
    if let Some((_, snapshot)) = state.restore_source(vm) {
        return GuestCpu {
            features: snapshot.cpu_features.clone(),
            optional: snapshot.optional_cpu_features.clone(),
            run: snapshot.run_cpu.clone(),
        };
    }
    let profile = &spec_of(vm).cpu_profile;
    let run = kvm_cpu_of(Some(host)).map(|cpu| {
        let mut run = booted_on(profile, cpu);
        if let Some(rates) = unscaled_tsc_rates(state, host) {
            run_cpu::choose_tsc(&mut run, profile, cpu, rates);
        }
        run
    });
    GuestCpu {
        run,
        features: visible_features(state, profile, features_of(Some(host))),
        optional: match profile.as_str() {
            // The guest sees all features of its host.
            "host" => optional_of(host).to_vec(),
            CLUSTER_PROFILE => {
                common_features(state, host, [optional_of(host), extensions_of(host)].concat())
            }
            _ => common_features(state, host, optional_of(host).to_vec()),
        },
    }
}

/// The CPU features exposed to a running VM's guest, to be stored in a snapshot.
pub(crate) fn of_run(state: &State, vm: &Vm) -> GuestCpu {
    let features = match vm.cpu_features.as_slice() {
        // The run began before CPU features were recorded.
        [] => visible_features(
            state,
            &spec_of(vm).cpu_profile,
            features_of(state.host(host_of(vm))),
        ),
        recorded => recorded.to_vec(),
    };
    GuestCpu {
        features,
        optional: vm.optional_cpu_features.clone(),
        run: run_cpu_of(state, vm),
    }
}

/// Checks that the host has the CPU features that the guest has seen and that its profile requires. For a fresh boot
/// only the profile's level is required. Error messages omit the host's name.
///
/// # Errors
/// `no_host_fits`
pub(crate) fn check_cpu(
    state: &State,
    spec: &VmSpec,
    purpose: Purpose<'_>,
    host: &Host,
) -> Result<(), ApiError> {
    let has = features_of(Some(host));
    // If nothing was recorded, assume that the guest has seen all features of its host. This may reject a suitable
    // host, but never accepts an unsuitable one.
    let mut on_source: &[String] = &[];
    let (seen, optional): (&[String], &[String]) = match purpose {
        Purpose::Start => (&[], &[]),
        Purpose::Restore {
            cpu_features,
            optional_cpu_features,
            ..
        } => (cpu_features, optional_cpu_features),
        Purpose::Migrate { from } => {
            on_source = features_of(state.host(from));
            match state.vm(&spec.name) {
                Some(vm) if !vm.cpu_features.is_empty() => (&vm.cpu_features, &vm.optional_cpu_features),
                Some(vm) => (on_source, &vm.optional_cpu_features),
                None => (on_source, &[]),
            }
        }
    };
    // Older agents report no vendor, and older controllers do not check it.
    if state.feature_level() >= CPU_VENDORS
        && let (Some(sees), Some(here)) = (vendor(seen).or(vendor(on_source)), vendor(has))
        && !can_go_on(sees, here)
    {
        let message = format!("CPU from {here}, but the guest was started on one from {sees}");
        return Err(unsuitable(Obstacle::CpuVendor, message));
    }
    let run = match purpose {
        Purpose::Start => None,
        Purpose::Restore { snapshot, .. } => state
            .snapshot(snapshot)
            .and_then(|snapshot| snapshot.run_cpu.clone()),
        Purpose::Migrate { .. } => state.vm(&spec.name).and_then(|vm| run_cpu_of(state, vm)),
    };
    let run = run.unwrap_or_default();
    let kvm_cpu = kvm_cpu_of(Some(host));
    // Only the profile `host` records `other_features`. They are exact, so Linux's flags need not be checked.
    if kvm_cpu.is_none() || run.other_features.is_empty() {
        check_profile(state, &spec.cpu_profile, seen, has)?;
    }
    if let Some(kvm_cpu) = kvm_cpu {
        check_kvm(state, spec, purpose, &run, kvm_cpu)?;
    }
    // Older VMMs under-report their features for the `host` profile, so leave the check to the target VMM.
    if let Purpose::Migrate { from } = purpose
        && spec.cpu_profile == "host"
        && extensions_of(host).is_empty()
        && state
            .host(from)
            .is_some_and(|from| !extensions_of(from).is_empty())
    {
        return Ok(());
    }
    let missing = optional.iter().filter(|name| !offers(host, name));
    let mut missing: Vec<&str> = missing.map(String::as_str).collect();
    if state.feature_level() >= KVM_CPUS {
        missing.retain(|name| !FEATURES_NOT_REQUIRED.contains(name));
        if spec.cpu_profile == "host" {
            missing.retain(|name| !FEATURES_NAMED_LATER.contains(name));
        }
    }
    refuse_missing(purpose, &missing)
}

/// Checks that the host's KVM meets the guest's CPU requirements in `run`.
fn check_kvm(
    state: &State,
    spec: &VmSpec,
    purpose: Purpose<'_>,
    run: &RunCpu,
    host: &KvmCpu,
) -> Result<(), ApiError> {
    check_profile(state, &spec.cpu_profile, &[], &host.level_features).map_err(|fault| {
        let message = format!(
            "{} (Linux lists them, but its KVM does not offer them); use the profile cluster",
            fault.message
        );
        unsuitable(Obstacle::CpuFeatures, message)
    })?;
    if let Some(message) = run_cpu::address_obstacle(spec.memory_mib, host) {
        return Err(unsuitable(Obstacle::CpuFeatures, message));
    }
    if let Some(mut message) = run_cpu::tsc_obstacle(run, host) {
        if matches!(purpose, Purpose::Migrate { .. }) {
            message.push_str(", or stop and start the VM");
        }
        return Err(unsuitable(Obstacle::CpuFeatures, message));
    }
    refuse_missing(purpose, &run_cpu::missing_features(run, host))
}

/// Rejects the host if `missing`, the guest's CPU features that the host lacks, is not empty.
fn refuse_missing(purpose: Purpose<'_>, missing: &[&str]) -> Result<(), ApiError> {
    if missing.is_empty() {
        return Ok(());
    }
    let remedy = match purpose {
        Purpose::Migrate { .. } => "; stop and start the VM to hide them",
        _ => "",
    };
    let message = format!(
        "CPU features that the guest has seen missing: {}{remedy}",
        missing.join(", ")
    );
    Err(unsuitable(Obstacle::CpuFeatures, message))
}

/// Checks that the host features in `has` satisfy the profile. The levels are fixed lists (System V ABI, AMD64
/// supplement, table 3.1). With the profiles "baseline" (level v2, as far as the host has it) and "host" (everything)
/// they depend on what the guest has `seen`.
fn check_profile(state: &State, profile: &str, seen: &[String], has: &[String]) -> Result<(), ApiError> {
    let lacks = |names: &&[&str]| !has_feature(has, names);
    let mut missing: Vec<&str> = Vec::new();
    match profile {
        "x86-64-v2" => missing.extend(LEVEL_V2.iter().copied().filter(lacks).map(|names| names[0])),
        "x86-64-v3" => {
            let level = LEVEL_V2.iter().chain(LEVEL_V3_ADDED).copied();
            missing.extend(level.filter(lacks).map(|names| names[0]));
        }
        "baseline" | CLUSTER_PROFILE => {
            let seen = LEVEL_V2.iter().copied().filter(|names| has_feature(seen, names));
            missing.extend(seen.filter(lacks).map(|names| names[0]));
        }
        "host" => {
            missing.extend(
                seen.iter()
                    .map(String::as_str)
                    .filter(|name| state.feature_level() < CPU_VENDORS || !VENDORS.contains(name))
                    .filter(|name| state.feature_level() < HOST_ONLY_FLAGS || !is_host_only(name))
                    .filter(|name| lacks(&[*name].as_slice())),
            );
        }
        _ => {}
    }
    if missing.is_empty() {
        return Ok(());
    }
    Err(unsuitable(
        Obstacle::CpuFeatures,
        format!(
            "CPU features of the profile {profile} missing: {}",
            missing.join(", ")
        ),
    ))
}
