//! CPU definitions shared by controllers and hosts. Vendor names are those of CPUID leaf 0.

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
    fn a_guest_stays_within_its_cpus_family() {
        assert!(can_go_on("HygonGenuine", "AuthenticAMD") && can_go_on("  Shanghai  ", "CentaurHauls"));
        assert!(!can_go_on("GenuineIntel", "AuthenticAMD") && !can_go_on("GenuineIntel", "Shanghai"));
    }
}
