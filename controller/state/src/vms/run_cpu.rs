//! A guest's KVM requirements: a TSC rate, an address width, and CPU features. Pure functions.
//!
//! Linux's flags do not include these values, so each host's VMM reports them ([`KvmCpu`]), and runs and snapshots
//! record their requirements ([`RunCpu`]). Unknown values never reject a host; the target's VMM still checks them.
//!
//! A booting guest gets a TSC with which it can move to all present hosts:
//!
//! | hosts without TSC scaling | the guest's TSC |
//! | --- | --- |
//! | none | has the rate of its first host |
//! | have one rate | has that rate |
//! | have several rates | is variable: the guest is told not to rely on its rate |
//!
//! A guest of the profile `host` sees the invariant TSC of its host, and so never has a variable one.

use drover_proto::cpu::{FEATURES_NOT_REQUIRED, tsc_rates_match};
use drover_proto::v1::{KvmCpu, RunCpu};

/// Size of the guest's address hole at 3 GiB, in MiB. Further memory lies above the hole; no device does.
const HOLE_MIB: u64 = 1024;

/// The lowest and the highest TSC rate of the hosts that cannot scale it, in kHz.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnscaledRates {
    /// The lowest rate.
    pub min_khz: u32,
    /// The highest rate.
    pub max_khz: u32,
}

impl UnscaledRates {
    /// Whether the rates differ too much for a single TSC rate to suit all these hosts.
    pub fn differ(self) -> bool {
        !self.accept(self.max_khz)
    }

    fn accept(self, khz: u32) -> bool {
        tsc_rates_match(khz, self.min_khz) && tsc_rates_match(khz, self.max_khz)
    }

    /// The smallest range that covers both ranges.
    pub(crate) fn join(self, other: Self) -> Self {
        Self {
            min_khz: self.min_khz.min(other.min_khz),
            max_khz: self.max_khz.max(other.max_khz),
        }
    }
}

/// The rate that every guest's TSC has on this host, if it is known and cannot be scaled.
pub(crate) fn unscaled_khz(host: &KvmCpu) -> Option<u32> {
    (!host.tsc_scaling && host.tsc_khz != 0).then_some(host.tsc_khz)
}

/// Sets the TSC of a guest that boots on `host`. `run` must start with that host's rate.
pub(crate) fn choose_tsc(run: &mut RunCpu, profile: &str, host: &KvmCpu, rates: UnscaledRates) {
    if rates.differ() {
        run.variable_tsc = profile != "host";
    } else if host.tsc_scaling && !rates.accept(host.tsc_khz) {
        run.tsc_khz = rates.min_khz;
    }
}

/// A copy with only the TSC fields, for agents, which do not need the feature lists.
pub(crate) fn tsc_only(run: &RunCpu) -> RunCpu {
    RunCpu {
        tsc_khz: run.tsc_khz,
        variable_tsc: run.variable_tsc,
        ..RunCpu::default()
    }
}

/// The reason why `host` cannot provide the guest's TSC rate, if any.
pub(crate) fn tsc_obstacle(run: &RunCpu, host: &KvmCpu) -> Option<String> {
    let host_khz = unscaled_khz(host)?;
    (!run.variable_tsc && !tsc_rates_match(run.tsc_khz, host_khz)).then(|| {
        format!(
            "TSC of {host_khz} kHz without TSC scaling, but the guest's runs at {} kHz; use a host with that rate or with \
             TSC scaling",
            run.tsc_khz
        )
    })
}

/// Why the host cannot address the guest's memory. The guest's CPUID may show more bits, as nothing is mapped there.
pub(crate) fn address_obstacle(memory_mib: u64, host: &KvmCpu) -> Option<String> {
    let end_mib = memory_mib.saturating_add(HOLE_MIB);
    let needed = (end_mib - 1).ilog2() + 21;
    (host.address_bits != 0 && host.address_bits < needed).then(|| {
        format!(
            "physical addresses of {} bits, but {memory_mib} MiB of memory need {needed}; use another host or less memory",
            host.address_bits
        )
    })
}

/// The features that the guest has seen and the host's KVM lacks, each by its name if it has one.
pub(crate) fn missing_features<'a>(run: &'a RunCpu, host: &KvmCpu) -> Vec<&'a str> {
    fn id(feature: &str) -> &str {
        feature.split_once('/').map_or(feature, |(id, _)| id)
    }
    let level = run
        .level_features
        .iter()
        .filter(|name| host.level_features.binary_search(name).is_err());
    let has = |feature: &str| {
        host.other_features
            .iter()
            .any(|offered| id(offered) == id(feature))
    };
    let other = run.other_features.iter().filter(|feature| !has(feature.as_str()));
    level
        .chain(other)
        .map(|feature| feature.split_once('/').map_or(feature.as_str(), |(_, name)| name))
        .filter(|name| !FEATURES_NOT_REQUIRED.contains(name))
        .collect()
}
