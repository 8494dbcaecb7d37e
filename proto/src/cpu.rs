//! CPU definitions shared by controllers and hosts. Vendor names are those of CPUID leaf 0.

use crate::v1::{KvmCpu, RunCpu};

/// The CPU profile with all features that the cluster's hosts have in common. A VMM receives it as `baseline` plus the
/// names of those features.
pub const CLUSTER_PROFILE: &str = "cluster";

/// All vendors of x86-64 processors that Linux's KVM knows.
pub const VENDORS: [&str; 5] = [
    "AuthenticAMD",
    "CentaurHauls",
    "GenuineIntel",
    "HygonGenuine",
    "Shanghai",
];

/// Optional features that guests of the profile `host` saw before VMMs had names for them. A host may therefore have
/// these features without listing them.
pub const FEATURES_NAMED_LATER: [&str; 4] = ["arat", "flush_l1d", "tsa_l1_no", "tsa_sq_no"];

/// Optional features that a guest keeps on a host that does not list them. Every KVM has `arat`. KVM offers `flush_l1d`
/// in Linux 6.12 but not in 6.1; it serves hypervisors, which no guest can run.
pub const FEATURES_NOT_REQUIRED: [&str; 2] = ["arat", "flush_l1d"];

/// Optional CPU feature in a VMM's configuration that lets the guest's TSC rate change.
pub const VARIABLE_TSC: &str = "variable_tsc";
/// Prefix of the optional CPU feature that sets the guest's TSC rate. The rate follows, in kHz.
pub const TSC_KHZ: &str = "tsc_khz=";

/// KVM treats rates that differ by no more than this as equal (the default of its `tsc_tolerance_ppm`).
const TSC_TOLERANCE_PPM: u64 = 250;

/// Whether a guest's TSC keeps its rate on a host without being scaled. A rate of 0 is unknown, and matches any other.
pub fn tsc_rates_match(guest_khz: u32, host_khz: u32) -> bool {
    let apart = u64::from(guest_khz.abs_diff(host_khz)) * 1_000_000;
    guest_khz == 0 || host_khz == 0 || apart <= u64::from(host_khz) * TSC_TOLERANCE_PPM
}

impl RunCpu {
    /// The optional CPU feature that makes a VMM boot its guest with this TSC.
    pub fn tsc_feature(&self) -> String {
        match self.variable_tsc {
            true => VARIABLE_TSC.to_owned(),
            false => format!("{TSC_KHZ}{}", self.tsc_khz),
        }
    }
}

impl KvmCpu {
    /// The output of `drover-vmm --kvm-cpu`: `ok`, and a word `key=value` for each field.
    pub fn to_line(&self) -> String {
        format!(
            "ok tsc_khz={} tsc_scaling={} address_bits={} level_features={} other_features={}",
            self.tsc_khz,
            self.tsc_scaling,
            self.address_bits,
            self.level_features.join(","),
            self.other_features.join(",")
        )
    }

    /// Reads [`Self::to_line`], and ignores unknown keys. `None`: a field is missing or invalid.
    pub fn from_line(line: &str) -> Option<Self> {
        let words = line.strip_prefix("ok ")?;
        let value = |key: &str| {
            let mut pairs = words.split(' ').filter_map(|word| word.split_once('='));
            pairs.find(|pair| pair.0 == key).map(|pair| pair.1)
        };
        let names = |list: &str| -> Vec<String> { list.split_terminator(',').map(str::to_owned).collect() };
        Some(Self {
            tsc_khz: value("tsc_khz")?.parse().ok()?,
            tsc_scaling: value("tsc_scaling")?.parse().ok()?,
            address_bits: value("address_bits")?.parse().ok()?,
            level_features: names(value("level_features")?),
            other_features: names(value("other_features")?),
        })
    }
}

/// Whether a guest that started on one vendor's CPU can continue on the other vendor's. Vendors of the same family have
/// the same virtualization extensions and registers.
pub fn can_go_on(one: &str, other: &str) -> bool {
    family(one) == family(other)
}

fn family(vendor: &str) -> &str {
    match vendor.trim() {
        "HygonGenuine" => "AuthenticAMD",
        "Shanghai" => "CentaurHauls",
        vendor => vendor,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kvm_cpu_round_trips_through_text() {
        let cpu = KvmCpu {
            tsc_khz: 2_400_000,
            tsc_scaling: true,
            address_bits: 46,
            level_features: vec!["cx16".to_owned(), "popcnt".to_owned()],
            other_features: Vec::new(),
        };
        assert_eq!(KvmCpu::from_line(&(cpu.to_line() + " later=1")), Some(cpu));
        assert_eq!(KvmCpu::from_line("ok tsc_khz=2400000"), None);
    }

    #[test]
    fn guest_migrates_only_within_cpu_vendor_family() {
        assert!(can_go_on("HygonGenuine", "AuthenticAMD") && can_go_on("  Shanghai  ", "CentaurHauls"));
        assert!(!can_go_on("GenuineIntel", "AuthenticAMD") && !can_go_on("GenuineIntel", "Shanghai"));
    }
}
