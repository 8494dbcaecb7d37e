//! Checks of single fields of feature level 3. New fields need none: see [`drover_proto::levels`].

use drover_proto::levels::{Since, of_vcpus};
use drover_proto::{ApiError, Code};

/// The first feature level with autostart, migration policies and new volumes for teams.
const LEVEL: u32 = 3;

/// A field of a request that older controllers do not know.
#[derive(Clone, Copy, Debug)]
pub struct NewerField(pub &'static str);

impl NewerField {
    /// Refuses the field in a cluster whose feature level does not have it.
    pub fn check_supported(self, feature_level: u32) -> Result<(), ApiError> {
        check_supported(self.0, feature_level)
    }
}

/// Refuses the boot device `network` in a cluster whose feature level does not have it.
pub fn check_network_boot_supported(feature_level: u32) -> Result<(), ApiError> {
    // Either `boot_order` or `boot_once` has it.
    check_supported("network boot", feature_level).map_err(|fault| fault.field(""))
}

/// Refuses a maximum of vCPUs, and more vCPUs than earlier releases allow, in a cluster whose feature level does not have them.
pub fn check_vcpus_supported(vcpus: u32, has_maximum: bool, feature_level: u32) -> Result<(), ApiError> {
    if has_maximum {
        return check_supported("max_vcpus", feature_level);
    }
    of_vcpus(vcpus).map_or(Ok(()), |field| field.check(feature_level))
}

/// Fails if the cluster's answer shows that it has dropped the requested `team_images`.
pub fn check_team_images_applied(requested: Option<bool>, actual: bool) -> Result<(), ApiError> {
    if requested.is_none_or(|requested| requested == actual) {
        return Ok(());
    }
    let message = "the controller does not know team_images, and has applied only the other settings; upgrade all controllers";
    Err(ApiError::new(Code::ProtocolVersion, message).field("team_images"))
}

macro_rules! checks {
    ($($name:ident $field:literal,)*) => {$(
        #[doc = concat!("Refuses `", $field, "` in a cluster whose feature level does not have it.")]
        pub fn $name(feature_level: u32) -> Result<(), ApiError> {
            check_supported($field, feature_level)
        }
    )*};
}

checks! {
    check_autostart_supported "autostart",
    check_migration_policy_supported "migration_policy",
    check_boot_disk_supported "boot_disk",
    check_guest_agent_supported "guest_agent",
    check_io_limits_supported "io_limits",
    check_clone_pool_supported "pool",
    check_disks_only_supported "disks_only",
    check_team_supported "team",
    check_tcp_supported "tcp_port",
}

fn check_supported(field: &'static str, feature_level: u32) -> Result<(), ApiError> {
    Since::new(field, LEVEL).check(feature_level)
}
