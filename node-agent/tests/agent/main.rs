//! Tests the agent with a fake controller and fake VMMs, which are separate processes.
//!
//! This program has its own main function because it plays several roles: started as a VMM or keeper, it acts as one;
//! otherwise it runs the tests like the standard harness.
#![allow(
    clippy::unwrap_used,
    missing_docs,
    reason = "a test's helpers fail as the test does"
)]

mod apt_tests;
mod backup_tests;
mod boot_tests;
mod ceph_tests;
mod data_folder_tests;
mod disk_snapshot_tests;
mod fake_fleet;
mod fake_vmm;
mod fleet_tests;
mod image_tests;
mod job_tests;
mod keeper_exit_tests;
mod keeper_identity_tests;
mod keeper_tests;
mod memory_tests;
mod migration_tests;
mod nic_tests;
mod snapshot_tests;
mod start_tests;
mod systemd_tests;
mod transfer_tests;
mod two_link_tests;
mod update_service;
mod update_service_tests;
mod update_tests;
mod vm_tests;
mod volume_tests;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::time::Duration;

use drover_capabilities::{Capability, require};
use futures_of::{Boxed, Test};

/// Time limit for everything that a test waits for.
pub const PATIENCE: Duration = Duration::from_secs(60);

mod futures_of {
    use std::pin::Pin;

    pub type Boxed = Pin<Box<dyn Future<Output = ()>>>;
    pub type Test = (&'static str, fn() -> Boxed);
}

macro_rules! tests {
    ($($module:ident::$name:ident,)*) => {
        const TESTS: &[Test] = &[$((
            concat!(stringify!($module), "::", stringify!($name)),
            || -> Boxed { Box::pin($module::$name()) },
        ),)*];
    };
}

tests! {
    backup_tests::stopped_vm_backup_includes_kernel_and_runs_at_low_priority,
    backup_tests::the_stored_desired_state_has_no_password,
    backup_tests::a_volume_that_changes_during_its_backup_leaves_the_stream_incomplete,
    backup_tests::worker_failures_are_reported_and_finished_backups_are_not_resent,
    backup_tests::vmm_streams_a_live_backup_and_the_first_failure_is_reported,
    backup_tests::restore_creates_only_missing_sparse_volumes_and_images,
    backup_tests::a_failed_or_cancelled_restore_leaves_nothing,
    backup_tests::the_worker_gets_warnings_and_slices_in_its_stream,
    backup_tests::a_restore_resumes_after_the_last_frame_of_a_dead_worker,
    backup_tests::a_restore_replaces_three_workers_and_none_if_it_allows_damage,
    backup_tests::a_host_supports_backups_once_its_worker_is_installed,
    boot_tests::firmware_that_is_installed_later_is_registered_and_boots_the_vm,
    boot_tests::auto_boot_mode_requests_firmware_detection_and_passes_boot_order,
    boot_tests::cd_is_passed_to_a_sandboxed_vmm_or_reported_while_missing,
    ceph_tests::only_timely_changes_of_controllers_are_admitted,
    ceph_tests::the_key_is_stored_only_in_the_keyring,
    ceph_tests::locate_finds_secondary_addresses_but_no_foreign_ones,
    data_folder_tests::heartbeats_report_a_data_folder_that_hangs_or_fails,
    data_folder_tests::hung_start_is_stopped_without_blocking_other_lease_renewals,
    data_folder_tests::a_stop_is_confirmed_although_the_epoch_cannot_be_stored,
    data_folder_tests::a_vmm_that_hangs_before_its_first_answer_is_stopped_and_killed,
    migration_tests::a_committed_target_runs_although_its_folder_cannot_be_written,
    migration_tests::hung_marker_write_does_not_block_the_migration_targets_lease,
    fleet_tests::host_registers_its_spec_and_again_after_an_image_is_added,
    fleet_tests::a_host_unknown_to_the_controllers_registers_again,
    fleet_tests::agent_prefers_the_leader_unless_it_is_unresponsive,
    fleet_tests::desired_state_arrives_even_if_watches_are_slower_than_heartbeats,
    fleet_tests::heartbeat_interval_adapts_to_a_shortened_lease,
    fleet_tests::dead_silent_and_leaderless_controllers_are_skipped,
    fleet_tests::host_reports_its_lineage_and_switches_to_a_new_cluster,
    fleet_tests::host_with_a_vm_does_not_switch_to_a_new_cluster,
    fleet_tests::host_drops_old_controllers_before_reporting_to_a_restored_cluster,
    fleet_tests::host_that_a_restored_cluster_refuses_reports_no_ended_runs,
    fleet_tests::a_controller_of_an_older_version_is_not_obeyed_after_a_restore,
    fleet_tests::a_revoked_controller_is_refused_on_its_open_connection_and_after_a_restart,
    fleet_tests::consoles_are_for_controllers_only,
    fleet_tests::guest_connection_is_forwarded_and_closes_with_its_client,
    fleet_tests::agent_does_not_start_with_another_hosts_certificate,
    fleet_tests::an_agent_without_kvm_does_not_start,
    fleet_tests::an_error_in_the_configurations_json_is_printed_once,
    image_tests::only_controllers_store_and_remove_images_and_digests_are_registered,
    keeper_identity_tests::a_running_keeper_refuses_a_controller_once_it_is_revoked,
    keeper_identity_tests::a_running_keeper_uses_the_certificate_that_its_agent_has_renewed,
    keeper_exit_tests::keeper_reports_a_killed_vmm_whose_folder_is_deleted,
    keeper_exit_tests::keeper_reports_an_ended_guest_and_leaves_its_vmm_to_the_agent,
    keeper_exit_tests::keeper_reports_a_forced_off_vm_while_the_agent_is_cut_off,
    keeper_tests::the_keeper_extends_a_lease_without_the_agent_once_a_witness_answers,
    keeper_tests::replaced_keeper_retains_terms_and_port_without_controllers,
    keeper_tests::keeper_terms_survive_a_cluster_restore_but_not_a_new_cluster,
    keeper_tests::a_removed_host_replaces_its_keeper_and_drops_its_terms_when_it_joins_again,
    keeper_tests::host_runs_vms_without_a_keeper_and_registers_the_keeper_later,
    vm_tests::vm_starts_gets_a_lease_and_is_reported_running,
    vm_tests::vm_waits_for_the_sandbox_probe_and_starts_sandboxed,
    vm_tests::older_terms_with_a_later_deadline_do_not_revoke_a_lease,
    vm_tests::vm_keeps_running_during_an_agent_restart,
    vm_tests::a_vmm_that_was_killed_is_reported_failed_and_its_epoch_is_never_started_again,
    vm_tests::a_vmm_that_was_killed_while_no_agent_watched_is_reported_failed,
    vm_tests::a_vmm_that_was_forced_off_on_its_host_is_reported_stopped,
    vm_tests::a_vm_that_is_stopped_is_destroyed_and_reported_stopped,
    vm_tests::stop_of_a_never_started_vm_is_reported_as_stopped,
    vm_tests::a_guest_that_fails_is_reported_with_its_reason_and_then_destroyed,
    vm_tests::a_guest_that_shuts_itself_down_is_reported_stopped,
    vm_tests::a_vmm_that_cannot_start_is_reported_with_the_error_in_its_log,
    vm_tests::start_error_names_the_missing_image,
    vm_tests::vm_survives_controller_silence_and_an_unconfirmed_removal,
    vm_tests::hung_vmm_is_killed_on_stop,
    vm_tests::a_vmm_that_flushes_tracked_disks_slowly_is_not_killed,
    vm_tests::a_vmm_with_tracked_disks_that_answers_its_stop_late_is_not_killed,
    vm_tests::only_hung_vmms_are_killed_after_lease_expiry,
    vm_tests::vmm_that_ignores_destroy_is_killed_even_after_an_agent_restart,
    volume_tests::volumes_are_attached_as_disks_and_created_only_once,
    volume_tests::pool_contents_are_reported_to_a_restored_cluster,
    volume_tests::run_whose_file_is_gone_is_reported_as_ending_to_a_restored_cluster,
    volume_tests::unavailable_volume_fails_the_start_before_a_vmm_is_spawned,
    memory_tests::memory_target_reaches_the_vmm_and_actual_size_is_reported,
    snapshot_tests::snapshot_is_taken_once_and_its_progress_and_result_are_reported,
    snapshot_tests::snapshot_finished_during_agent_downtime_is_reported_after_restart,
    snapshot_tests::a_snapshot_that_fails_or_is_refused_is_reported_with_its_reason,
    snapshot_tests::a_stalled_snapshot_is_taken_again_instead_of_failing,
    snapshot_tests::withdrawn_snapshot_is_cancelled_and_then_removed,
    snapshot_tests::sandboxed_snapshot_manifest_is_renamed_before_the_report,
    snapshot_tests::snapshot_completes_after_an_agent_crash_around_the_manifest_rename,
    snapshot_tests::failed_manifest_rename_fails_the_snapshot,
    snapshot_tests::a_vmm_that_is_too_old_keeps_its_lease_and_its_snapshot_fails_with_a_remedy,
    snapshot_tests::restored_vm_gets_its_disk_content_and_waits_for_run_permission,
    snapshot_tests::restore_continues_after_an_agent_crash_before_the_vm_runs,
    snapshot_tests::failed_restore_is_reported_and_overwrites_no_data,
    snapshot_tests::content_replaced_by_a_restore_is_removed_on_request,
    start_tests::an_agent_starts_when_its_folder_and_its_port_are_released,
    start_tests::second_agent_fails_with_a_data_folder_in_use_error,
    start_tests::port_used_by_another_program_is_reported_immediately,
    systemd_tests::only_the_agent_can_notify_the_systemd_watchdog,
    job_tests::each_job_is_reported_as_done_or_as_failed_with_its_reason,
    job_tests::a_job_is_reported_again_to_a_restored_cluster_with_the_same_desired_state,
    job_tests::a_rejected_job_report_is_repeated,
    two_link_tests::heartbeats_continue_without_the_first_link_also_after_a_restart,
    disk_snapshot_tests::a_stopped_vm_is_cloned_through_a_linked_snapshot,
    transfer_tests::a_sparse_volume_and_a_snapshot_are_copied_from_another_host,
    transfer_tests::a_source_serves_only_offered_files_and_only_to_the_named_host,
    transfer_tests::source_serves_conntrack_entries_only_to_the_migration_target,
    transfer_tests::a_source_ends_a_stream_when_its_offer_is_withdrawn,
    transfer_tests::a_copy_resumes_after_a_restart_and_fails_on_an_invalid_piece,
    volume_tests::image_import_success_and_failure_are_reported,
    volume_tests::seed_is_attached_as_an_extra_disk_with_private_permissions,
    nic_tests::tap_is_created_before_hot_plug_and_removed_after_release,
    nic_tests::nic_hot_plug_recovers_from_an_agent_crash_at_any_step,
    nic_tests::the_link_drops_when_a_nic_changes_its_network_even_if_the_agent_restarts,
    nic_tests::missing_network_prevents_hot_plug_and_is_reported,
    migration_tests::target_prepares_commits_and_runs_with_the_lease_from_the_commit,
    migration_tests::commit_is_retried_until_answered_even_after_an_agent_restart,
    migration_tests::a_target_whose_commit_is_refused_ends_without_a_report,
    migration_tests::a_target_that_dies_aborts_its_migration,
    migration_tests::paused_source_resumes_once_the_abort_is_committed,
    migration_tests::a_source_ends_when_the_hand_over_is_committed,
    migration_tests::source_applies_its_bandwidth_limit_even_after_an_agent_restart,
    migration_tests::a_source_that_ignores_the_commit_is_killed,
    migration_tests::migrated_vm_is_not_booted_after_vmm_and_agent_crash,
    migration_tests::source_or_target_failure_requests_a_migration_abort,
    update_tests::updates_are_reported_from_their_feature_level_and_after_each_registration,
    update_tests::order_cancels_a_hung_check,
    update_tests::installation_survives_an_agent_restart_and_runs_once,
    update_tests::result_is_repeated_until_a_controller_answers,
    update_tests::order_runs_again_after_a_crash_of_the_service,
    update_tests::reboot_is_dropped_if_withdrawn_and_its_success_is_not_reported,
    update_tests::unconfirmed_or_stored_order_is_not_carried_out,
    update_tests::agent_with_a_vm_refuses_to_reboot,
    update_tests::order_without_a_service_fails_with_a_remedy,
    update_service_tests::invalid_requests_run_nothing,
    update_service_tests::repeated_order_gets_the_stored_end_of_its_output,
    update_service_tests::order_fails_if_its_result_cannot_be_stored,
    update_service_tests::installation_survives_sigterm,
    update_service_tests::reboot_runs_once_and_only_in_its_boot_without_vms,
    update_service_tests::custom_program_runs_only_if_others_cannot_change_it,
    update_service_tests::ceph_needs_a_restart_once_its_program_is_replaced,
    update_service_tests::change_of_the_status_file_is_noticed_once,
    apt_tests::install_does_what_check_has_counted,
    apt_tests::drover_is_upgraded_on_a_controller_only_after_a_backup,
    apt_tests::missing_mirror_and_another_release_are_failures,
    apt_tests::failed_postinst_stays_pending_and_is_finished_later,
    apt_tests::only_install_waits_for_the_lock_of_dpkg,
    apt_tests::reboot_is_needed_for_a_newer_kernel_of_the_same_flavour_or_on_request,
}

fn main() -> ExitCode {
    if std::env::var_os(fake_vmm::IS_VMM).is_some() {
        fake_vmm::live();
        return ExitCode::SUCCESS;
    }
    drover_pki::install_provider();
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let [option, order] = args.as_slice()
        && option == "--keeper"
    {
        drover_node_agent::keeper::program::run(order).unwrap();
        return ExitCode::SUCCESS;
    }
    let has = |option: &str| args.iter().any(|arg| arg == option);
    // The value of `--list --format terse` is not a filter.
    let mut words = args.iter().skip_while(|arg| arg.starts_with('-'));
    let filter = words.next().filter(|_| !has("--format"));
    let chosen = TESTS.iter().filter(|(name, _)| match filter {
        Some(filter) if has("--exact") => name == filter,
        Some(filter) => name.contains(filter.as_str()),
        None => true,
    });
    if has("--list") {
        if !has("--ignored") {
            chosen.for_each(|(name, _)| println!("{name}: test"));
        }
        return ExitCode::SUCCESS;
    }
    let chosen: Vec<&Test> = chosen.collect();
    println!("\nrunning {} tests", chosen.len());
    let failed = chosen.iter().filter(|(name, test)| !passes(name, *test)).count();
    let (verdict, passed, filtered) = (
        if failed == 0 { "ok" } else { "FAILED" },
        chosen.len() - failed,
        TESTS.len() - chosen.len(),
    );
    println!(
        "\ntest result: {verdict}. {passed} passed; {failed} failed; 0 ignored; 0 measured; {filtered} filtered out\n"
    );
    if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn passes(name: &str, test: fn() -> Boxed) -> bool {
    let run = move || {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            // A fake VMM is killed when the thread that started it exits (`PR_SET_PDEATHSIG`).
            .thread_keep_alive(10 * PATIENCE)
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(test());
        runtime.shutdown_background();
    };
    let passed = if name.starts_with("nic_tests::") || name.starts_with("ceph_tests::locate_") {
        if !require(&[
            Capability::Namespaces,
            Capability::Tun,
            Capability::Ip,
            Capability::Nft,
        ]) {
            return true;
        }
        std::thread::spawn(move || {
            nic_tests::enter_namespace();
            run();
        })
        .join()
        .is_ok()
    } else {
        catch_unwind(AssertUnwindSafe(run)).is_ok()
    };
    world::remove_cgroups();
    println!("test {name} ... {}", if passed { "ok" } else { "FAILED" });
    passed
}
