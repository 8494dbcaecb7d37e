//! The replicated state of the controllers, and the one function that changes it.
//!
//! ```text
//!   log entry (Command) ──> apply ──> CommandResponse          read by api/ and reconcile/:
//!                             │        + effects                  State's getters, `desired`, `grants`,
//!                             v                                   `placement::select_host`
//!                           State <──> StateSnapshot (bytes)
//! ```
//!
//! [`apply`] is pure: the leader puts the time into the command, and this crate uses no clock, randomness, IO, floats
//! or unordered maps. So all replicas that apply the same log hold the same bytes, with or without a snapshot in
//! between. It checks every command again, because other entries may have been committed between proposal and commit.
//!
//! What it does not do: it takes no decisions. Reconcilers handle timeouts, placement and retries, and propose commands
//! like any other client.
//!
//! The comment of `references.rs` says what happens to each stored reference when its target is deleted.

pub mod access;
mod addresses;
pub mod admission;
mod affinity;
mod apply;
pub mod balance;
mod boot;
mod cloud;
pub mod cloud_input;
pub mod cluster_shutdown;
mod collections;
mod cpu;
mod dependents;
mod desired;
mod digest;
pub mod drain;
mod essentials;
pub mod evacuation;
pub mod fencing;
mod fields;
pub mod former_limits;
mod gateways;
pub mod host_bandwidth;
mod host_only_flags;
mod host_view;
mod hosts;
mod identity;
mod images;
mod index;
mod labels;
pub mod levels;
pub mod limits;
mod local_pools;
pub mod migration_policy;
mod moving_disks;
mod networks;
mod outages;
mod peers;
pub mod placement;
mod power;
pub mod preflight;
mod purpose;
mod recent_times;
mod references;
mod request_keys;
mod revision;
mod run_cpu;
mod serials;
mod snapshots;
pub mod start_queue;
mod state;
mod state_codec;
mod subjects;
mod touched;
mod validate;
mod vm_checks;
mod vm_uuid;
mod volume_content;
mod volume_moves;
mod volumes;

pub use affinity::{broken_rules, group_members, rules_of_clone};
pub use apply::{
    BmcAccess, Effect, PowerChange, PowerOrder, apply, bmc_access, has_disk_problem, into_result,
    is_disk_locked, is_permanent, known_answer, may_restart, needs_failover, power_orders, refusal,
    with_field_of_request,
};
pub use cloud::without_secrets;
pub use collections::rows_visited;
pub use cpu::{cpu_features_lacking, unscaled_tsc_rates};
pub use dependents::{check_image_unused, snapshot_reads};
pub use desired::grants;
pub use host_view::{HostView, desired};
pub use hosts::{check_not_switching_off, drain_phase, id_changed};
pub use identity::{check_host_ids, check_takeover};
pub use images::{download_name, image_on, image_problem, is_compressed, is_disk_kind, is_download};
pub use labels::{changed_labels, labels_of};
pub use power::power;
pub use recent_times::{commit_us, pause_us, round_trip_us, state_us};
pub use references::broken_references;
pub use revision::{Revised, revision};
pub use run_cpu::UnscaledRates;
pub use snapshots::{labels_of_snapshot, snapshot_number, start_purpose};
pub use state::{
    State, Usage, default_settings, epoch_of, host_of, is_committed, is_ended, migration_number, occupies,
};
pub use state_codec::DecodeError;
pub use subjects::action_and_subject;
pub use touched::Topic;
pub use validate::export;
pub use vm_checks::{awaits_first_report, fails_over};
pub use vm_uuid::uuid_of;
pub use volume_content::{check_content_unchanged, content_hosts, exported_snapshot, volume_content};
pub use volumes::{check_nbd_support, content_to_fill, is_importing};

/// Checks the name of a new image by the rule for the images of VMs and volumes.
///
/// # Errors
/// `invalid_argument` of `field`.
pub fn check_image_name(field: &str, name: &str) -> Result<(), drover_proto::ApiError> {
    fields::image_name(field, name)
}
