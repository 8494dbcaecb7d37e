//! The handwritten rules that the generated ones replace.

use drover_proto::cpu::CLUSTER_PROFILE;
use drover_proto::v1::command::Kind;
use drover_proto::v1::note_action::Action;
use drover_proto::v1::*;
use drover_state::levels::*;
use proptest::prelude::*;
use prost::Message;

const LABELS_WITH_BMC: u32 = 2;

fn level_of(kind: &Kind) -> u32 {
    let host = match kind {
        Kind::RegisterHost(spec) => level_of_host(spec),
        Kind::UpdateHost(update) => update.spec.as_ref().map_or(0, level_of_host),
        Kind::AdoptHost(report) => report.spec.as_ref().map_or(0, level_of_host),
        _ => 0,
    };
    let limits = if has_io_fields(kind) { IO_LIMITS } else { 0 };
    host.max(limits).max(level_of_other_fields(kind))
}

fn has_network_options(kind: &Kind) -> bool {
    match kind {
        Kind::CreateVm(create) => create
            .spec
            .iter()
            .flat_map(|spec| &spec.nics)
            .any(VmNic::uses_options),
        Kind::AttachNic(attach) => attach.nic.as_ref().is_some_and(VmNic::uses_options),
        Kind::CreateNetwork(create) => create.network.as_ref().and_then(Network::nat_option).is_some(),
        Kind::SetNetwork(set) => set.nat_option().is_some(),
        _ => false,
    }
}

fn has_io_fields(kind: &Kind) -> bool {
    match kind {
        Kind::CreateVm(create) => create.spec.as_ref().is_some_and(VmSpec::uses_io_limits),
        Kind::UpdateVm(update) => !update.io_limits.is_empty(),
        Kind::AttachDisk(attach) => attach.disk.as_ref().is_some_and(|disk| disk.limits.is_some()),
        Kind::AttachNic(attach) => attach.nic.as_ref().is_some_and(|nic| nic.limits.is_some()),
        Kind::ReportVm(report) => report.devices.as_ref().is_some_and(|all| {
            all.enforces_io_limits || all.devices.iter().any(|device| !device.io_path.is_empty())
        }),
        _ => false,
    }
}

fn level_of_host(spec: &HostSpec) -> u32 {
    let fields = [
        (spec.kvm_cpu.is_some(), KVM_CPUS),
        (spec.taken_boottime_ns != 0, ORDERED_REGISTRATIONS),
        (!spec.witness_addrs.is_empty(), WITNESSES),
        (spec.supports_transfers, TRANSFERS),
        (!spec.second_ip.is_empty(), SECOND_LINKS),
        (spec.moves_detaching_disks, HOST_DATA),
        (spec.restores_across_pools, LOCAL_POOLS),
        (spec.supports_disk_snapshots, DISK_SNAPSHOTS),
        (!spec.more_local_pools.is_empty(), LOCAL_POOLS),
        (!spec.configured_pools.is_empty(), LOCAL_POOLS),
        (spec.supports_network_boot, BOOT_CHOICES),
        (spec.supports_guest_options, LARGE_VMS),
        (spec.supports_backups || spec.lacks_restic, BACKUPS),
        (spec.supports_growth_trials, GROWTH_TRIALS),
        (!spec.pool_limits.is_empty(), GROWTH_TRIALS),
        (!spec.firewall.is_empty(), FIREWALL),
        (spec.supports_network_options, FIREWALL),
    ];
    let used = fields.into_iter().filter(|(is_set, _)| *is_set);
    used.map(|(_, level)| level).max().unwrap_or(0)
}

fn has_keeper_fields(runs: &drover_proto::v1::HostRuns) -> bool {
    !runs.terms.is_empty() || runs.vms.iter().any(|run| run.running.is_some())
}

fn level_of_other_fields(kind: &Kind) -> u32 {
    match kind {
        Kind::RaiseFeatureLevel(raise) => raise.level,
        _ if has_network_options(kind) => NETWORK_OPTIONS,
        Kind::CreateVm(create) if create.spec.as_ref().is_some_and(|spec| spec.max_vcpus != 0) => LARGE_VMS,
        Kind::UpdateVm(update) if update.max_vcpus.is_some() => LARGE_VMS,
        Kind::ReportVm(report) if report.devices.as_ref().is_some_and(|devices| devices.vcpus != 0) => {
            LARGE_VMS
        }
        Kind::CreateVm(create) if create.spec.as_ref().is_some_and(|spec| spec.guest_agent) => GUEST_AGENT,
        Kind::UpdateVm(update) if update.guest_agent.is_some() => GUEST_AGENT,
        Kind::CreateSnapshot(create) if create.freeze != 0 => GUEST_AGENT,
        Kind::ReportSnapshot(report) if report.quiesced => GUEST_AGENT,
        Kind::UpdateSettings(update) if update.team_images.is_some() => TEAM_STORAGE,
        Kind::RestoreVm(restore) if !restore.pool.is_empty() => LOCAL_POOLS,
        Kind::EndRecovery(end) if end.machines_off => WITNESSES,
        Kind::AdoptHost(report) if report.runs.as_ref().is_some_and(has_keeper_fields) => WITNESSES,
        Kind::CreateSnapshot(create) if create.disks_only => DISK_SNAPSHOTS,
        Kind::DrainHost(drain) if drain.with_data => HOST_DATA,
        Kind::RemoveHost(remove) if remove.abandon_data || remove.keep_record => HOST_DATA,
        Kind::CreateVm(create)
            if (create.spec.as_ref()).is_some_and(|spec| spec.migration_policy.is_some()) =>
        {
            MIGRATION_POLICIES
        }
        Kind::UpdateVm(update) if update.migration_policy.is_some() => MIGRATION_POLICIES,
        Kind::PlanMigration(plan) if plan.overrides.is_some() || plan.need != 0 => MIGRATION_POLICIES,
        Kind::PlanMigration(plan) if plan.forecast.as_ref().is_some_and(has_ranges_or_inputs) => {
            FORECAST_RANGES
        }
        Kind::FinishMigration(finish) if finish.receipt.as_ref().is_some_and(has_details) => RECEIPT_DETAILS,
        Kind::ReportVolume(report) if report.growth.is_some() => GROWTH_TRIALS,
        Kind::CreateVolume(create) if create.volume.as_ref().is_some_and(|new| !new.kept_for.is_empty()) => {
            TEAM_STORAGE
        }
        Kind::ReportVm(report) if report.unresponsive.is_some() => UNRESPONSIVE_VMMS,
        Kind::AddPool(add) if !add.namespace.is_empty() || !add.data_pool.is_empty() => CEPH_LAYOUTS,
        Kind::ReportVm(report) if report.crash.is_some() => GUEST_CRASHES,
        Kind::ReportVm(report) if report.killed => WITNESSES,
        Kind::ReportVm(report) if report.host_left => DEPARTURES,
        Kind::CreateVm(create) if create.spec.as_ref().is_some_and(|spec| spec.autostart) => AUTOSTART,
        Kind::UpdateVm(update) if update.autostart.is_some() => AUTOSTART,
        Kind::CreateVm(create) if create.spec.as_ref().is_some_and(VmSpec::has_network_entry) => BOOT_CHOICES,
        Kind::UpdateVm(update) if update.has_network_entry() || !update.boot_disk.is_empty() => BOOT_CHOICES,
        Kind::CreateVm(create) if create.spec.as_ref().is_some_and(VmSpec::uses_boot_options) => FIRMWARE,
        Kind::RegisterHost(spec) if spec.supports_firmware || !spec.firmware.is_empty() => FIRMWARE,
        Kind::RegisterHost(spec) if spec.supports_volume_moves || !spec.local_pool.is_empty() => VOLUME_MOVES,
        Kind::PlanMigration(plan) if plan.move_disks || !plan.pool.is_empty() => VOLUME_MOVES,
        Kind::CreateVm(create)
            if (create.spec.as_ref()).is_some_and(|spec| spec.cpu_profile == CLUSTER_PROFILE) =>
        {
            CLUSTER_CPUS
        }
        Kind::RegisterHost(spec) if !spec.cpu_extensions.is_empty() => CLUSTER_CPUS,
        Kind::SetHostBmc(set) if !set.set_labels.is_empty() || !set.remove_labels.is_empty() => {
            LABELS_WITH_BMC
        }
        Kind::NoteAction(note) if matches!(note.action, Some(Action::IssueAdminCertificate(_))) => {
            REVOCATIONS
        }
        Kind::NoteAction(note) if matches!(note.action, Some(Action::UndeleteBackupStore(_))) => BACKUPS,
        Kind::OrderSwitchOff(order) if order.found_off => BMC_CHECKS,
        Kind::HostUp(up) if !up.installation.is_empty() => TAKEOVER_CHECKS,
        Kind::AdoptHost(report) if report.known_boot_id.is_some() => HOST_UPDATES,
        Kind::CreateNetwork(create) if create.network.as_ref().is_some_and(uses_network_options) => NETWORKS,
        Kind::AdoptHost(report)
            if (report.runs.as_ref())
                .is_some_and(|runs| !runs.volumes.is_empty() || runs.last_snapshot != 0) =>
        {
            SAFE_RESTORES
        }
        Kind::CreateVm(create) if create.spec.as_ref().is_some_and(|spec| !spec.labels.is_empty()) => {
            ACCESS.max(FAILOVER).max(PLACEMENT_RULES)
        }
        Kind::CreateVm(create)
            if create
                .spec
                .as_ref()
                .is_some_and(|spec| spec.priority != 0 || !spec.rules.is_empty()) =>
        {
            FAILOVER.max(PLACEMENT_RULES)
        }
        Kind::RegisterHost(spec) if !spec.installation.is_empty() || spec.certificate_until_s != 0 => {
            INSTALLATIONS
        }
        Kind::RegisterHost(spec) if !spec.optional_cpu_features.is_empty() => OPTIONAL_CPU_FEATURES,
        Kind::RegisterHost(spec)
            if spec.vlans
                || spec.tunnel_mtu != 0
                || !spec.nat.is_empty()
                || !spec.forward_delays.is_empty() =>
        {
            NETWORKS
        }
        _ => kind.first_level(),
    }
}

fn receipt_for_level(mut receipt: Receipt, feature_level: u32) -> Receipt {
    if feature_level < RECEIPT_DETAILS {
        receipt.round_trip_us = 0;
        if let Some(blackout) = &mut receipt.blackout_us {
            blackout.commit_parts = None;
        }
    }
    receipt
}

fn has_details(receipt: &Receipt) -> bool {
    receipt_for_level(receipt.clone(), RECEIPT_DETAILS - 1) != *receipt
}

fn has_ranges_or_inputs(forecast: &Forecast) -> bool {
    forecast.total_range_ms.is_some() || forecast.blackout_range_us.is_some() || forecast.inputs.is_some()
}

fn uses_network_options(network: &Network) -> bool {
    let before = Network {
        range: String::new(),
        excluded: Vec::new(),
        dns: Vec::new(),
        trunk: String::new(),
        vlan: 0,
        allow_vlan_tags: false,
        allow_dhcp_server: false,
        nat: false,
        ..network.clone()
    };
    before != *network
}

fn strip_spec(spec: &mut HostSpec, level: u32) {
    if level < INSTALLATIONS {
        spec.installation.clear();
        spec.certificate_until_s = 0;
    }
    if level < NETWORKS {
        (spec.tunnel_mtu, spec.vlans) = (0, false);
        spec.nat.clear();
        spec.name_servers.clear();
        spec.forward_delays.clear();
        for image in &mut spec.images {
            image.remedy.clear();
        }
    }
    if level < OPTIONAL_CPU_FEATURES {
        spec.optional_cpu_features.clear();
    }
    if level < CLUSTER_CPUS {
        spec.cpu_extensions.clear();
    }
    if level < KVM_CPUS {
        spec.kvm_cpu = None;
    }
    if level < drover_state::levels::ORDERED_REGISTRATIONS {
        spec.taken_boottime_ns = 0;
    }
    if level < drover_state::levels::WITNESSES {
        spec.witness_addrs.clear();
    }
    if level < drover_state::levels::SECOND_LINKS {
        spec.second_ip.clear();
    }
    if level < FIRMWARE {
        spec.firmware.clear();
        spec.supports_firmware = false;
    }
    if level < drover_state::levels::VOLUME_MOVES {
        spec.supports_volume_moves = false;
        spec.local_pool.clear();
    }
    spec.supports_disk_snapshots &= level >= drover_state::levels::DISK_SNAPSHOTS;
    spec.moves_detaching_disks &= level >= drover_state::levels::HOST_DATA;
    spec.supports_network_boot &= level >= drover_state::levels::BOOT_CHOICES;
    spec.supports_guest_options &= level >= drover_state::levels::LARGE_VMS;
    spec.supports_backups &= level >= drover_state::levels::BACKUPS;
    spec.lacks_restic &= level >= BACKUPS;
    spec.supports_transfers &= level >= drover_state::levels::TRANSFERS;
    if level < drover_state::levels::LOCAL_POOLS {
        spec.more_local_pools.clear();
        spec.configured_pools.clear();
        spec.restores_across_pools = false;
    }
    if level < drover_state::levels::FIREWALL {
        spec.firewall.clear();
        spec.supports_network_options = false;
    }
    if level < drover_state::levels::GROWTH_TRIALS {
        spec.supports_growth_trials = false;
        spec.pool_limits.clear();
    }
    if level < drover_state::levels::REVOCATIONS || spec.certificate_authority.len() > 64 {
        spec.certificate_authority.clear();
    }
}

fn clear_newer_fields(run: &mut VmRun, level: u32) {
    run.running.take_if(|_| level < WITNESSES);
    let Some(desired) = &mut run.desired else { return };
    desired.unresponsive = false;
    desired.source_addr.clear();
    desired
        .firewall
        .take_if(|_| level < drover_state::levels::FIREWALL);
    if let Some(firewall) = &mut desired.firewall
        && firewall.encoded_len() > (256 << 10) / 4
    {
        // Drop the rules so that the run fits into a command. Filtered directions then block traffic.
        for list in firewall.inbound.iter_mut().chain(&mut firewall.outbound) {
            list.rules.clear();
        }
    }
    if level < drover_state::levels::NETWORK_OPTIONS {
        for network in &mut desired.networks {
            network.clear_nat_options();
        }
    }
    desired.run_cpu.take_if(|_| level < KVM_CPUS);
    desired
        .volumes
        .iter_mut()
        .for_each(|volume| clear_volume(volume, level));
    if let Some(migration) = &mut desired.migration {
        migration.source_ended &= level >= ENDED_SOURCES;
        if level < drover_state::levels::SECOND_LINKS {
            migration.lost_link = 0;
        }
        if level < drover_state::levels::FOLLOWING_VOLUMES {
            migration.disks.iter_mut().for_each(|disk| disk.copy.clear());
        }
    }
    let source = desired
        .restore
        .as_mut()
        .and_then(|restore| restore.source.as_mut());
    let snapshots = desired.snapshot.iter_mut().chain(source);
    let specs = snapshots.filter_map(|snapshot| {
        snapshot.run_cpu.take_if(|_| level < KVM_CPUS);
        if level < drover_state::levels::GUEST_AGENT {
            (snapshot.freeze, snapshot.quiesced) = (0, false);
        }
        snapshot.disks_only &= level >= drover_state::levels::DISK_SNAPSHOTS;
        if level < drover_state::levels::TRANSFERS {
            (snapshot.copy_number, snapshot.moving, snapshot.move_failure) = (0, None, None);
        }
        snapshot
            .volumes
            .iter_mut()
            .for_each(|volume| clear_volume(volume, level));
        snapshot.spec.as_mut()
    });
    for spec in specs.chain(&mut desired.spec) {
        spec.autostart &= level >= AUTOSTART;
        spec.guest_agent &= level >= drover_state::levels::GUEST_AGENT;
        if level < drover_state::levels::LARGE_VMS {
            spec.max_vcpus = 0;
        }
        if level < drover_state::levels::IO_LIMITS {
            spec.clear_io_limits();
        }
        if level < drover_state::levels::NETWORK_OPTIONS {
            for nic in &mut spec.nics {
                nic.link_down = false;
                nic.clear_allowances();
            }
        }
        spec.migration_policy.take_if(|_| level < MIGRATION_POLICIES);
        if level < IDENTITIES {
            spec.uuid.clear();
            (spec.cloud_init_revision, spec.cloud_init_instance) = (0, 0);
            spec.clear_boot_options();
        }
    }
    if let Some(migration) = desired.migration.as_mut().filter(|_| level < IDENTITIES) {
        migration.vm_uuid.clear();
    }
}

fn clear_volume(volume: &mut drover_proto::v1::Volume, level: u32) {
    if level < drover_state::levels::VOLUME_IDENTITIES {
        volume.clear_identity();
    }
    // A pending resize ended when the old controllers were lost.
    (volume.growth, volume.growth_failure) = (None, None);
}

fn clear_newer_device_fields(devices: &mut VmDevices, level: u32) {
    if level < NETWORKS {
        devices
            .devices
            .iter_mut()
            .for_each(|device| device.addresses.clear());
    }
    if level < FIRMWARE {
        (devices.cdrom_revision, devices.cdrom_problem) = (0, None);
    }
    if level < IO_LIMITS {
        devices.enforces_io_limits = false;
        devices
            .devices
            .iter_mut()
            .for_each(|device| device.io_path.clear());
    }
}

fn strip(mut kind: Kind, level: u32) -> Kind {
    match &mut kind {
        Kind::RegisterHost(spec) => strip_spec(spec, level),
        Kind::AdoptHost(AdoptHost { runs: Some(runs), .. }) => {
            runs.vms.iter_mut().for_each(|run| clear_newer_fields(run, level))
        }
        Kind::ReportVm(ReportVmRequest {
            devices: Some(devices),
            ..
        }) => clear_newer_device_fields(devices, level),
        Kind::FinishMigration(finish) => {
            finish.receipt = finish
                .receipt
                .take()
                .map(|receipt| receipt_for_level(receipt, level))
        }
        _ => {}
    }
    kind
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]
    #[test]
    fn generated_feature_level_rules_cover_handwritten_rules((kind, _) in super::field_levels::commands(), level in 0..3u32) {
        prop_assert!(drover_state::levels::level_of(&kind) >= level_of(&kind));
        let (mut generated, mut both) = (kind.clone(), strip(kind.clone(), level));
        generated.fields_mut().strip_to(level);
        both.fields_mut().strip_to(level);
        // A rule for its value, which stays handwritten, gives a new volume of a team level 3.
        let has_value_rule = matches!(kind, Kind::CreateVolume(_)) && level == 2;
        prop_assert!(has_value_rule || level_of(&generated) <= level.max(kind.first_level()));
        prop_assert_eq!(generated, both);
    }
}

#[test]
fn handwritten_field_level_never_exceeds_generated_level() {
    for sample in drover_interfaces::samples()
        .iter()
        .filter(|sample| sample.root == "Command" && sample.path.contains('.'))
    {
        let kind = Command::decode(sample.bytes).unwrap().kind.unwrap();
        let (handwritten, generated) = (level_of(&kind), drover_state::levels::level_of(&kind));
        assert!(handwritten <= generated, "{}", sample.path);
        if handwritten < generated {
            println!("missed: {} {handwritten} {generated}", sample.path);
        }
    }
}
