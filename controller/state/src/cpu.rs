//! Which CPU features a guest sees, and which hosts can therefore run it.
//!
//! | features | shown to a guest that boots | known from |
//! | --- | --- | --- |
//! | of its CPU profile | a fixed level; `baseline`: as far as its host has it; `host`: everything | `HostSpec.cpu_features`, Linux's names |
//! | optional: PCID, controls of speculative execution, immunities | those that **all** hosts have at that moment; `host`: everything | `HostSpec.optional_cpu_features`, the VMM's names |
//! | extensions: instructions beyond x86-64-v2 | the same, but only for the profile `cluster` | `HostSpec.cpu_extensions`, the VMM's names |
//!
//! A guest may use what it has seen until it boots again. So all are recorded with the run (`Vm.cpu_features`, and the last two in
//! `Vm.optional_cpu_features`), stay through all hand-overs, and go into snapshots. A host that lacks one of them cannot
//! take the guest over, also if it joined later; the next start chooses anew. The record of the profile `host` also has
//! [flags that no guest sees](crate::host_only_flags), which are ignored when hosts are compared.
//!
//! A host that is down counts with its last report, because it may come back. One whose agent or VMM is too old to report
//! optional features or extensions has none.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::cpu::{CLUSTER_PROFILE, VENDORS, can_go_on};
use drover_proto::v1::{Host, HostSpec, Vm, VmSpec};
use drover_proto::{ApiError, Code};

use crate::host_only_flags::is_host_only;
use crate::levels::{CPU_VENDORS, HOST_ONLY_FLAGS, OPTIONAL_CPU_FEATURES};
use crate::purpose::Purpose;
use crate::state::{State, host_of, spec_of};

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

/// What a guest has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GuestCpu {
    /// Among the features of the host where it booted, with that host's vendor.
    pub features: Vec<String>,
    /// The optional features.
    pub optional: Vec<String>,
}

fn spec_of_host(host: Option<&Host>) -> Option<&HostSpec> {
    host.and_then(|host| host.spec.as_ref())
}

/// The features of the host's CPU.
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

/// Whether the host has this optional feature or extension.
fn offers(host: &Host, name: &String) -> bool {
    optional_of(host).binary_search(name).is_ok() || extensions_of(host).binary_search(name).is_ok()
}

/// The name under which the agent of `host` knows a profile. One that reports no extensions may be too old for `cluster`,
/// which is the same as `baseline` there.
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

/// The CPUs on which a guest that boots on `host` could ever run, each represented by one host.
fn akin<'a>(state: &'a State, host: &'a Host) -> impl Iterator<Item = &'a Host> {
    let here = vendor(features_of(Some(host)));
    distinct_cpus(state)
        .into_iter()
        .filter(move |other| match (here, vendor(features_of(Some(other)))) {
            (Some(here), Some(there)) => can_go_on(here, there),
            // An older agent does not say.
            _ => true,
        })
}

/// Those of `names` that all hosts akin to `host` have, sorted.
fn common_features(state: &State, host: &Host, mut names: Vec<String>) -> Vec<String> {
    for other in akin(state, host) {
        names.retain(|name| offers(other, name));
    }
    names.sort_unstable();
    names
}

/// The optional features and extensions that other hosts of its kind have, and that guests do not see because `host` lacks
/// them; sorted.
pub fn cpu_features_lacking<'a>(state: &'a State, host: &'a Host) -> Vec<&'a str> {
    let of_others = akin(state, host).flat_map(|other| optional_of(other).iter().chain(extensions_of(other)));
    let lacking: BTreeSet<&String> = of_others.filter(|name| !offers(host, name)).collect();
    lacking.into_iter().map(String::as_str).collect()
}

/// What the guest sees in a run that begins on `host` now.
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
        };
    }
    let profile = &spec_of(vm).cpu_profile;
    GuestCpu {
        features: visible_features(state, profile, features_of(Some(host))),
        optional: match profile.as_str() {
            // It sees everything.
            "host" => optional_of(host).to_vec(),
            CLUSTER_PROFILE => {
                common_features(state, host, [optional_of(host), extensions_of(host)].concat())
            }
            _ => common_features(state, host, optional_of(host).to_vec()),
        },
    }
}

/// What the guest of a running VM has seen, for a snapshot.
pub(crate) fn of_run(state: &State, vm: &Vm) -> GuestCpu {
    let features = match vm.cpu_features.as_slice() {
        // Its run began before this was recorded.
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
    }
}

/// Whether the guest finds on the host what it has seen, and what its profile demands. Any host fits a guest that boots,
/// if it has the level of the profile. The message continues after the host's name.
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
    // If nothing was recorded, the guest may have seen all that its host has: this can refuse too much, but never too
    // little.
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
        return Err(ApiError::new(Code::NoHostFits, message));
    }
    check_profile(state, &spec.cpu_profile, seen, has)?;
    // An older VMM has fewer names for what it shows with this profile, too. It checks the guest's features itself.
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
    let missing: Vec<&str> = missing.map(String::as_str).collect();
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
    Err(ApiError::new(Code::NoHostFits, message))
}

/// Whether a host with these features `has` those of the profile. The levels are fixed lists (System V ABI, AMD64
/// supplement, table 3.1). With the profiles "baseline" (level v2, as far as the host has it) and "host" (everything) they
/// depend on what the guest has `seen`.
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
    Err(ApiError::new(
        Code::NoHostFits,
        format!(
            "CPU features of the profile {profile} missing: {}",
            missing.join(", ")
        ),
    ))
}
