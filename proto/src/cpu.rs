//! What controllers and hosts must agree on about CPUs. Vendors have the names that CPUID gives in leaf 0.

/// The CPU profile that shows all features that the cluster's hosts have in common. A VMM gets it as `baseline` with their
/// names.
pub const CLUSTER_PROFILE: &str = "cluster";

/// All vendors of x86-64 processors that Linux's KVM knows.
pub const VENDORS: [&str; 5] = [
    "AuthenticAMD",
    "CentaurHauls",
    "GenuineIntel",
    "HygonGenuine",
    "Shanghai",
];

/// Whether a guest that was started on a CPU of the one vendor can go on on one of the other: those of a family have the same virtualization and registers.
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
