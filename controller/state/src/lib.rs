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
//! This crate initiates nothing. Reconcilers handle timeouts, placement and retries, and propose commands like any
//! other client.
//!
//! The comment of `references.rs` says what happens to each stored reference when its target is deleted.

pub mod access;
mod apply;
mod audit;
pub mod backup_planner;
pub mod backups;
mod conflicts;
mod dependents;
mod desired;
pub mod evacuation;
mod fields;
mod firewall;
mod hosts;
pub mod levels;
pub mod limits;
pub mod maintenance;
mod migrations;
mod networks;
pub mod notifications;
mod operations;
mod reasons;
mod references;
mod requests;
mod scheduling;
mod side_effects;
mod state;
mod storage;
mod vms;

pub use hosts::{cluster_shutdown, terms};
pub use migrations::{former_limits, host_bandwidth, migration_policy, preflight};
pub use scheduling::{admission, balance, drain, drain_steps, fencing, placement, start_queue};
pub use storage::trash_space;
pub use vms::cloud_input;

pub use apply::{
    BmcAccess, Effect, PowerChange, PowerOrder, Trial, apply, bmc_access, changed_bmc_system,
    check_bmc_identity, drain_side_effects, dry_run, into_result, known_answer, power_orders, refusal,
    with_field_of_request,
};
pub use conflicts::can_relocate;
pub use dependents::{check_image_unused, snapshot_reads};
pub use desired::grant_scope::GrantScope;
pub use desired::grants;
pub use desired::host_view::{HostView, desired};
pub use desired::touched::Topic;
pub use fields::{image_name as check_image_name, quoted};
pub use firewall::host_problem as firewall_problem;
pub use firewall::lists::FirewallReader;
pub use hosts::identity::{check_host_ids, check_takeover};
pub use hosts::{check_not_switching_off, drain_phase, has_pool, id_changed, is_own_drain};
pub use migrations::recent_times::{round_trip_us, transfer_rate};
pub use networks::forwards::port_in_use;
pub use notifications::targets::{checked_target, shown_target};
pub use operations::{Operation, ProgressSource, operation_not_found};
pub use reasons::{prepare_messages, type_report};
pub use references::broken_references;
pub use requests::labels::{changed_labels, labels_of};
pub use requests::revision::{Revised, revision};
pub use requests::subjects::action_and_subject;
pub use requests::validate::export;
pub use scheduling::affinity::{broken_rule_texts, broken_rules, group_members, rules_of_clone};
pub use scheduling::drain_waits::shown_drain;
pub use scheduling::failover::{failover_obstacle, vms_without_failover, without_failover_since};
pub use scheduling::headroom::headroom;
pub use scheduling::staying_down::vms_staying_down;
pub use scheduling::vm_moves::preview_vm_move;
pub use state::codec::DecodeError;
pub use state::collections::rows_visited;
pub use state::{
    State, Usage, content_to_fill, default_drift_margin_ms, default_settings, epoch_of, host_of,
    is_committed, is_ended, is_importing, migration_number, occupies, snapshot_number,
};
pub use storage::images::{download_name, image_on, image_problem, is_compressed, is_disk_kind, is_download};
pub use storage::pool_scan::{adoption_target, check_adoption, check_data_free, pool_entries};
pub use storage::pool_space::pool_space_update;
pub use storage::snapshots::{labels_of_snapshot, start_purpose};
pub use storage::volume_content::{
    check_content_unchanged, content_hosts, exported_snapshot, volume_content,
};
pub use storage::volumes::check_nbd_support;
pub use vms::checks::{
    awaits_first_report, fails_over, has_disk_problem, is_disk_locked, is_permanent, may_restart,
};
pub use vms::cloud::without_secrets;
pub use vms::cpu::{cpu_features_lacking, unscaled_tsc_rates};
pub use vms::lost_runs::needs_failover;
pub use vms::power::power;
pub use vms::restore_waits::with_restore_wait;
pub use vms::run_cpu::UnscaledRates;
pub use vms::uuid::uuid_of;
