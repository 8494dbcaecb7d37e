//! Validates the format of requests. Every error names the field, its value and what is allowed.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use drover_proto::cpu::CLUSTER_PROFILE;
use drover_proto::nbd::Export;
use drover_proto::v1::{
    Balloon, BootMode, Compression, HostSpec, Image, MigrationOptions, RestartPolicy, Settings, VmSpec,
    VmmBuild, Volume,
};
use drover_proto::{ApiError, Code};

use crate::fields::{
    self, check_max, check_range, check_size, image_name, invalid, memory_mib, name, non_empty_or, priority,
    quoted, volume_bytes,
};
use crate::levels::CLUSTER_CPUS;
use crate::limits::{
    BANDWIDTH_MIB_S_MAX, BUILD_CHARS_MAX, CMDLINE_BYTES_MAX, CPU_EXTENSIONS_MAX, DEADLINE_MS_MAX, DISKS_MAX,
    HOST_FIRMWARE_MAX, HOST_LIST_MAX, HOST_POOLS_MAX, IMAGE_NAME_BYTES_MAX, LEVEL_FEATURES_MAX,
    MAX_DOWNTIME_MS_MAX, NAME_BYTES_MAX, OPTIONAL_CPU_FEATURES_MAX, OTHER_FEATURES_MAX, POOL_DEFAULT,
    POST_COPY_CHARS_MAX, SECTOR_BYTES, SERIAL_BYTES_MAX, STREAMS_MAX, TEXT_BYTES_MAX, THROTTLE_PERCENT_MAX,
    VOLUME_BYTES_MAX, assignable_slots,
};
use crate::migrations::migration_policy::check_policy;
use crate::networks::{self, addresses};
use crate::requests::labels;
use crate::scheduling::affinity;
use crate::state::default_settings;
use crate::vms::{boot, cloud, io_limits, note, vcpus};

/// CPU profile names. The first one that the cluster's feature level supports is the default.
const CPU_PROFILES: [&str; 5] = [CLUSTER_PROFILE, "baseline", "x86-64-v2", "x86-64-v3", "host"];

/// The CPU profile of this name at a feature level; the default if `name` is empty.
pub(crate) fn cpu_profile(level: u32, field: &str, name: &str) -> Result<String, ApiError> {
    let known = &CPU_PROFILES[usize::from(level < CLUSTER_CPUS)..];
    let found = known.iter().find(|known| name.is_empty() || **known == name);
    found.map(|name| (*name).to_owned()).ok_or_else(|| {
        let known = known.join(", ");
        invalid(
            field,
            format!("unknown {field} {}, expected one of {known}", quoted(name)),
        )
    })
}

/// Checks that `restart` is unspecified, or a restart policy of this feature level.
pub(crate) fn restart_policy(level: u32, field: &str, restart: i32) -> Result<(), ApiError> {
    let has_auto = level >= crate::levels::OWN_HOST_RESTARTS;
    if RestartPolicy::try_from(restart).is_ok_and(|policy| has_auto || policy != RestartPolicy::Auto) {
        return Ok(());
    }
    let known = match has_auto {
        true => "1 (never), 2 (on failure) or 3 (auto)",
        false => "1 (never) or 2 (on failure)",
    };
    Err(invalid(field, format!("{field} must be {known}, got {restart}")))
}

/// Validates a VM's spec and fills in its defaults.
pub(crate) fn vm_spec(level: u32, spec: Option<&VmSpec>) -> Result<VmSpec, ApiError> {
    let Some(spec) = spec else {
        return Err(invalid("spec", "spec is missing".to_owned()));
    };
    let mut spec = spec.clone();
    name("spec.name", &spec.name)?;
    vcpus::check_count(level, "spec.vcpus", spec.vcpus)?;
    vcpus::check_maximum("spec.max_vcpus", &spec)?;
    memory_mib("spec.memory_mib", spec.memory_mib)?;
    boot::check_kernel_options(&spec)?;
    images(&spec)?;
    if spec.cmdline.contains('\0') {
        let message = "spec.cmdline contains a NUL character; remove it";
        return Err(invalid("spec.cmdline", message.to_owned()));
    }
    check_size("spec.cmdline", spec.cmdline.len(), "bytes", CMDLINE_BYTES_MAX)?;
    spec.cpu_profile = cpu_profile(level, "spec.cpu_profile", &spec.cpu_profile)?;
    restart_policy(level, "spec.restart", spec.restart)?;
    // The leader resolves the default of a new VM. Entries without a policy keep the meaning that they have always had.
    if spec.restart() == RestartPolicy::Unspecified {
        spec.set_restart(RestartPolicy::Never);
    }
    priority("spec.priority", spec.priority)?;
    check_policy("spec.migration_policy", spec.migration_policy)?;
    io_limits::check(&spec)?;
    if Balloon::try_from(spec.balloon).is_err() {
        let message = format!("spec.balloon must be 1 (off) or 2 (on), got {}", spec.balloon);
        return Err(invalid("spec.balloon", message));
    }
    if !spec.host.is_empty() {
        name("spec.host", &spec.host)?;
    }
    affinity::check_rules("spec.rules", &mut spec.rules)?;
    labels::check_labels("spec.labels", &mut spec.labels)?;
    note::check("spec.note", &spec.note)?;
    // Reset the fields that only the cluster may set.
    spec.rng = false;
    spec.uuid.clear();
    disks(&spec)?;
    addresses::check_nics(level, &mut spec)?;
    check_slots(&spec)?;
    cloud::check(&spec)?;
    spec.devices_revision = 0;
    (spec.memory_target_mib, spec.memory_revision) = (0, 0);
    (spec.cloud_init_revision, spec.cloud_init_instance) = (0, 0);
    if let Some(cloud) = &mut spec.cloud_init {
        cloud.user_data_bytes = 0;
    }
    for disk in &mut spec.disks {
        (disk.slot, disk.attach_revision, disk.detach_revision) = (0, 0, 0);
    }
    for nic in &mut spec.nics {
        (nic.slot, nic.attach_revision, nic.detach_revision) = (0, 0, 0);
        nic.unplugged = false;
    }
    Ok(spec)
}

/// Checks the names of the boot images. A VM needs a kernel or a disk to boot from, unless it has firmware or may get
/// firmware for its CD.
fn images(spec: &VmSpec) -> Result<(), ApiError> {
    let needs_no_disk = spec.firmware().is_some() || spec.boot() == BootMode::Auto && !spec.cdrom.is_empty();
    if !spec.kernel.is_empty() {
        image_name("spec.kernel", &spec.kernel)?;
    } else if spec.guest_disks().next().is_none() && !needs_no_disk {
        let message = "spec.kernel is empty and there is no disk; a VM needs a kernel or a disk to boot from";
        return Err(invalid("spec.kernel", message.to_owned()));
    } else if !spec.initrd.is_empty() {
        let message = format!(
            "spec.initrd is {}, but without spec.kernel the VM boots from its disk and uses the initrd there",
            quoted(&spec.initrd)
        );
        return Err(invalid("spec.initrd", message));
    }
    if spec.initrd.is_empty() {
        return Ok(());
    }
    image_name("spec.initrd", &spec.initrd)
}

/// Whether the VM has a slot for every disk and NIC.
pub(crate) fn has_free_slots(spec: &VmSpec) -> bool {
    let wanted = spec.disks.len() + spec.nics.len();
    u32::try_from(wanted).is_ok_and(|wanted| wanted <= assignable_slots(spec))
}

/// Refuses more disks and NICs than the VM has slots.
fn check_slots(spec: &VmSpec) -> Result<(), ApiError> {
    let (disks, nics, given) = (spec.disks.len(), spec.nics.len(), assignable_slots(spec));
    if has_free_slots(spec) {
        return Ok(());
    }
    let message = format!(
        "spec has {disks} disks and {nics} NICs, at most {given} together are allowed with these devices"
    );
    Err(invalid(
        if spec.cd_drive { "spec.disks" } else { "spec.vsock" },
        message,
    ))
}

/// Checks the format of a spec's disks. References are checked elsewhere.
pub(crate) fn disks(spec: &VmSpec) -> Result<(), ApiError> {
    const FIELD: &str = "spec.disks";
    check_size(FIELD, spec.disks.len(), "disks", DISKS_MAX)?;
    for (at, disk) in spec.disks.iter().enumerate() {
        name("spec.disks.volume", &disk.volume)?;
        if spec.disks[..at].iter().any(|other| other.volume == disk.volume) {
            let message = format!("{FIELD} contains volume {} twice", disk.volume);
            return Err(invalid("spec.disks.volume", message));
        }
        let printable = disk.serial.bytes().all(|byte| byte.is_ascii_graphic());
        if disk.serial.len() > SERIAL_BYTES_MAX || !printable {
            let message = format!(
                "invalid serial number {1} of volume {0}: at most {SERIAL_BYTES_MAX} printable ASCII characters without spaces are allowed",
                disk.volume,
                quoted(&disk.serial)
            );
            return Err(invalid("spec.disks.serial", message));
        }
    }
    Ok(())
}

/// Validates a new volume and fills in its pool. The cluster sets all other fields.
pub(crate) fn volume(asked: Option<&Volume>) -> Result<Volume, ApiError> {
    let asked = asked.cloned().unwrap_or_default();
    name("volume.name", &asked.name)?;
    if asked.is_on_export() {
        return volume_on_export(asked);
    }
    let pool = non_empty_or(&asked.pool, POOL_DEFAULT).to_owned();
    name("volume.pool", &pool)?;
    if !asked.image.is_empty() {
        image_name("volume.image", &asked.image)?;
    }
    // A volume from an image defaults to the image's size.
    if asked.image.is_empty() || asked.size_bytes > 0 {
        volume_bytes("volume.size_bytes", asked.size_bytes)?;
    }
    Ok(Volume {
        name: asked.name,
        pool,
        size_bytes: asked.size_bytes,
        image: asked.image,
        ..Volume::default()
    })
}

/// Validates a volume on an NBD export, whose size was already probed.
fn volume_on_export(asked: Volume) -> Result<Volume, ApiError> {
    let export = export("volume.export", &asked.export)?;
    for (field, value) in [("volume.pool", &asked.pool), ("volume.image", &asked.image)] {
        if !value.is_empty() {
            let message = format!(
                "{field} is {}, but a volume on an NBD export has none",
                quoted(value)
            );
            return Err(invalid(field, message));
        }
    }
    let whole = asked.size_bytes.is_multiple_of(SECTOR_BYTES);
    if !whole || !(SECTOR_BYTES..=VOLUME_BYTES_MAX).contains(&asked.size_bytes) {
        let message = format!(
            "the export {export} has {} bytes; a volume needs whole sectors of {SECTOR_BYTES} bytes, at most {VOLUME_BYTES_MAX} (64 TiB)",
            asked.size_bytes
        );
        return Err(invalid("volume.export", message));
    }
    Ok(Volume {
        name: asked.name,
        export: export.to_string(),
        size_bytes: asked.size_bytes,
        read_only: asked.read_only,
        ..Volume::default()
    })
}

/// Parses the URI of an NBD export.
///
/// # Errors
/// `invalid_argument` for `field`.
pub fn export(field: &str, uri: &str) -> Result<Export, ApiError> {
    uri.parse()
        .map_err(|why| invalid(field, format!("{field} {why}")))
}

/// Validates and sorts what a host reports about itself.
pub(crate) fn host_spec(spec: &HostSpec) -> Result<HostSpec, ApiError> {
    let mut spec = spec.clone();
    name("spec.name", &spec.name)?;
    address::<SocketAddr>("spec.agent_addr", &spec.agent_addr, "an ip:port")?;
    if !spec.second_ip.is_empty() {
        address::<IpAddr>("spec.second_ip", &spec.second_ip, "an IP address")?;
    }
    address::<IpAddr>("spec.migration_ip", &spec.migration_ip, "an IP address")?;
    let capacity = spec.capacity.unwrap_or_default();
    if capacity.cpus == 0 || capacity.memory_mib == 0 {
        return Err(invalid(
            "spec.capacity",
            format!(
                "spec.capacity is {} CPUs and {} MiB, both must be at least 1",
                capacity.cpus, capacity.memory_mib
            ),
        ));
    }
    host_lists(&spec)?;
    crate::hosts::terms::check_addrs("spec.witness_addrs", &spec.witness_addrs)?;
    let own = drover_proto::pool_mark::local_pool_name(&spec.name);
    if !spec.local_pool.is_empty() && spec.local_pool != own {
        let message = format!(
            "spec.local_pool must be {own} or empty, got {}",
            quoted(&spec.local_pool)
        );
        return Err(invalid("spec.local_pool", message));
    }
    spec.configured_pools = sorted_names("spec.configured_pools", &spec.configured_pools, HOST_POOLS_MAX)?;
    spec.more_local_pools = more_local_pools(&spec)?;
    networks::check_host(&mut spec)?;
    spec.vmm = spec.vmm.as_ref().map(vmm_build);
    spec.hardware_id = spec
        .hardware_id
        .as_ref()
        .and_then(crate::hosts::hardware_id::cleaned);
    spec.post_copy = spec.post_copy.chars().take(POST_COPY_CHARS_MAX).collect();
    spec.firewall = spec.firewall.chars().take(POST_COPY_CHARS_MAX).collect();
    spec.sandbox = spec.sandbox.chars().take(POST_COPY_CHARS_MAX).collect();
    spec.exports = spec.exports.chars().take(POST_COPY_CHARS_MAX).collect();
    spec.cpu_features.sort_unstable();
    spec.cpu_features.dedup();
    spec.optional_cpu_features = sorted_names(
        "spec.optional_cpu_features",
        &spec.optional_cpu_features,
        OPTIONAL_CPU_FEATURES_MAX,
    )?;
    spec.cpu_extensions = sorted_names("spec.cpu_extensions", &spec.cpu_extensions, CPU_EXTENSIONS_MAX)?;
    if let Some(cpu) = &mut spec.kvm_cpu {
        cpu.level_features = sorted_names(
            "spec.kvm_cpu.level_features",
            &cpu.level_features,
            LEVEL_FEATURES_MAX,
        )?;
        cpu.other_features = sorted_names(
            "spec.kvm_cpu.other_features",
            &cpu.other_features,
            OTHER_FEATURES_MAX,
        )?;
    }
    spec.firmware = sorted_names("spec.firmware", &spec.firmware, HOST_FIRMWARE_MAX)?;
    spec.kvm_caps.sort_unstable();
    spec.kvm_caps.dedup();
    spec.pools.sort_unstable();
    spec.pools.dedup();
    let pools = &spec.pools;
    (spec.pool_limits).retain(|limit| limit.file_bytes_max > 0 && pools.contains(&limit.pool));
    spec.pool_limits.sort_by(|a, b| a.pool.cmp(&b.pool));
    spec.pool_limits.dedup_by(|a, b| a.pool == b.pool);
    spec.images.sort_by(|a, b| a.name.cmp(&b.name));
    spec.images.dedup_by(|a, b| a.name == b.name);
    Ok(spec)
}

fn address<T: FromStr>(field: &str, text: &str, expected: &str) -> Result<T, ApiError> {
    text.parse()
        .map_err(|_| invalid(field, format!("{field} must be {expected}, got {}", quoted(text))))
}

fn more_local_pools(spec: &HostSpec) -> Result<Vec<String>, ApiError> {
    const FIELD: &str = "spec.more_local_pools";
    let pools = sorted_names(FIELD, &spec.more_local_pools, HOST_POOLS_MAX)?;
    for pool in &pools {
        if drover_proto::pool_mark::kind_and_host(pool).is_none_or(|(_, host)| host != spec.name) {
            let message = format!("{FIELD} has {}, expected KIND-{}", quoted(pool), spec.name);
            return Err(invalid(FIELD, message));
        }
    }
    Ok(pools)
}

/// Sorts and deduplicates `names`, and allows at most `most`. The limit matters because each VM may store CPU features.
pub(crate) fn sorted_names(field: &str, names: &[String], most: usize) -> Result<Vec<String>, ApiError> {
    if names.len() > most || names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
        let message = format!(
            "{field} has {} names, at most {most} of {NAME_BYTES_MAX} bytes are allowed",
            names.len()
        );
        return Err(invalid(field, message));
    }
    let mut names = names.to_vec();
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

/// Limits the length of a VMM's version, which is only shown and compared.
pub(crate) fn vmm_build(build: &VmmBuild) -> VmmBuild {
    let short = |text: &str| text.chars().take(BUILD_CHARS_MAX).collect();
    VmmBuild {
        version: short(&build.version),
        build: short(&build.build),
    }
}

/// Limits the lists and texts in a host's report.
fn host_lists(spec: &HostSpec) -> Result<(), ApiError> {
    for (field, text) in [
        ("spec.version", &spec.version),
        ("spec.boot_id", &spec.boot_id),
        ("spec.installation", &spec.installation),
    ] {
        fields::text(field, text)?;
    }
    for (field, list) in [
        ("spec.cpu_features", &spec.cpu_features),
        ("spec.kvm_caps", &spec.kvm_caps),
    ] {
        if list.len() > HOST_LIST_MAX || list.iter().any(|text| text.len() > IMAGE_NAME_BYTES_MAX) {
            return Err(invalid(
                field,
                format!(
                    "{field} has {} names, at most {HOST_LIST_MAX} of {IMAGE_NAME_BYTES_MAX} bytes are allowed",
                    list.len()
                ),
            ));
        }
    }
    check_size("spec.pools", spec.pools.len(), "pools", HOST_POOLS_MAX)?;
    spec.pools.iter().try_for_each(|pool| name("spec.pools", pool))?;
    let too_long = |text: &str| text.len() > TEXT_BYTES_MAX;
    if spec.images.len() > HOST_LIST_MAX
        || spec.images.iter().any(|image| {
            let Image {
                name,
                kind,
                blake3,
                problem,
                remedy,
                ..
            } = image;
            let texts = [name, kind, blake3, problem, remedy];
            texts.into_iter().any(|text| too_long(text))
        })
    {
        return Err(invalid(
            "spec.images",
            format!(
                "spec.images has {} images, at most {HOST_LIST_MAX} with texts of up to {TEXT_BYTES_MAX} bytes are allowed",
                spec.images.len()
            ),
        ));
    }
    Ok(())
}

/// Validates a migration's options and fills in the cluster's defaults.
pub(crate) fn options(
    options: Option<&MigrationOptions>,
    settings: &Settings,
) -> Result<MigrationOptions, ApiError> {
    let mut options = options.copied().unwrap_or_default();
    if options.max_downtime_ms == 0 {
        options.max_downtime_ms = settings.max_downtime_ms;
    }
    check_max(
        "options.max_downtime_ms",
        options.max_downtime_ms,
        MAX_DOWNTIME_MS_MAX,
    )?;
    check_max("options.deadline_ms", options.deadline_ms, DEADLINE_MS_MAX)?;
    check_max(
        "options.bandwidth_mib_s",
        options.bandwidth_mib_s,
        BANDWIDTH_MIB_S_MAX,
    )?;
    check_max("options.streams", options.streams, STREAMS_MAX)?;
    check_max(
        "options.max_throttle_percent",
        options.max_throttle_percent,
        THROTTLE_PERCENT_MAX,
    )?;
    if Compression::try_from(options.compression).is_err() {
        let message = format!(
            "options.compression is {}, expected 0 (auto), 1 (off), 2 (lz4) or 3 (zstd)",
            options.compression
        );
        return Err(invalid("options.compression", message));
    }
    if options.plaintext && !settings.allow_plaintext {
        let message = "options.plaintext is not allowed: the cluster's setting allow_plaintext is off";
        return Err(ApiError::new(Code::Denied, message).field("options.plaintext"));
    }
    Ok(options)
}

/// [`options`] of an upgrade, which sends no pages: refuses options that only affect pages.
pub(crate) fn upgrade_options(
    options: Option<&MigrationOptions>,
    settings: &Settings,
) -> Result<MigrationOptions, ApiError> {
    let given = options.copied().unwrap_or_default();
    let about_pages = [
        ("options.bandwidth_mib_s", given.bandwidth_mib_s > 0),
        ("options.streams", given.streams > 0),
        ("options.plaintext", given.plaintext),
        ("options.max_throttle_percent", given.max_throttle_percent > 0),
        ("options.allow_postcopy", given.allow_postcopy),
    ];
    if let Some((field, _)) = about_pages.into_iter().find(|(_, asked)| *asked) {
        return Err(invalid(
            field,
            format!("{field} has no effect on an upgrade, which sends no pages; omit it"),
        ));
    }
    self::options(options, settings)
}

/// Fills in default settings and checks that they are consistent.
pub(crate) fn settings(settings: Option<&Settings>) -> Result<Settings, ApiError> {
    const HOUR_MS: u64 = 3_600_000;
    let given = settings.copied().unwrap_or_default();
    let default = default_settings();
    let or = |value: u64, default: u64| if value == 0 { default } else { value };
    let lease_ms = or(given.lease_ms, default.lease_ms);
    let full = Settings {
        lease_ms,
        // By default a tenth of the lease, far above any clock drift in that time.
        drift_margin_ms: or(given.drift_margin_ms, (lease_ms / 10).max(100)),
        // By default five heartbeats per lease.
        heartbeat_ms: or(given.heartbeat_ms, (lease_ms / 5).max(50)),
        max_downtime_ms: if given.max_downtime_ms == 0 {
            default.max_downtime_ms
        } else {
            given.max_downtime_ms
        },
        prepare_timeout_ms: or(given.prepare_timeout_ms, default.prepare_timeout_ms),
        stall_timeout_ms: or(given.stall_timeout_ms, default.stall_timeout_ms),
        switchover_timeout_ms: or(given.switchover_timeout_ms, default.switchover_timeout_ms),
        allow_plaintext: given.allow_plaintext,
        start_delay_ms: 0,
        team_images: false,
        trash_retention_ms: None,
        fence_after_ms: 0,
        migration_policy: None,
    };
    check_range("settings.lease_ms", lease_ms, 200..=HOUR_MS)?;
    let margins = lease_ms / 1_000 + 1..=HOUR_MS;
    check_range("settings.drift_margin_ms", full.drift_margin_ms, margins)?;
    check_range("settings.heartbeat_ms", full.heartbeat_ms, 10..=lease_ms / 2)?;
    check_range(
        "settings.max_downtime_ms",
        full.max_downtime_ms,
        1..=MAX_DOWNTIME_MS_MAX,
    )?;
    for (field, timeout_ms) in [
        ("settings.prepare_timeout_ms", full.prepare_timeout_ms),
        ("settings.stall_timeout_ms", full.stall_timeout_ms),
        ("settings.switchover_timeout_ms", full.switchover_timeout_ms),
    ] {
        check_range(field, timeout_ms, 100..=HOUR_MS)?;
    }
    Ok(full)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec() -> VmSpec {
        VmSpec {
            name: "vm1".into(),
            vcpus: 1,
            memory_mib: 64,
            kernel: "probe".into(),
            ..VmSpec::default()
        }
    }

    #[test]
    fn valid_spec_gets_defaults() {
        let full = vm_spec(0, Some(&spec())).unwrap();
        assert_eq!(full.cpu_profile, "baseline");
        assert_eq!(full.restart(), RestartPolicy::Never);
    }

    #[test]
    fn spec_error_names_invalid_field_and_value() {
        type Change = fn(&mut VmSpec);
        let cases: [(&str, Change, &str); 12] = [
            ("spec.name", |s| s.name = "Vm_1".into(), "\"Vm_1\""),
            ("spec.name", |s| s.name = "-a".into(), "\"-a\""),
            ("spec.name", |s| s.name = "a".repeat(64), "aaaa"),
            ("spec.vcpus", |s| s.vcpus = 0, "got 0"),
            ("spec.vcpus", |s| s.vcpus = 33, "got 33"),
            ("spec.memory_mib", |s| s.memory_mib = 15, "got 15"),
            (
                "spec.kernel",
                |s| s.kernel = "../etc/passwd".into(),
                "../etc/passwd",
            ),
            ("spec.kernel", |s| s.kernel.clear(), "a disk to boot from"),
            (
                "spec.initrd",
                |s| {
                    s.kernel.clear();
                    s.initrd = "initramfs".into();
                    s.disks.push(drover_proto::v1::VmDisk {
                        volume: "root".into(),
                        ..Default::default()
                    });
                },
                "\"initramfs\"",
            ),
            ("spec.cmdline", |s| s.cmdline = "x".repeat(2049), "2049"),
            ("spec.cpu_profile", |s| s.cpu_profile = "v9".into(), "\"v9\""),
            ("spec.restart", |s| s.restart = 7, "got 7"),
        ];
        for (field, change, shown) in cases {
            let mut spec = spec();
            change(&mut spec);
            let fault = vm_spec(0, Some(&spec)).unwrap_err();
            assert_eq!((fault.code, fault.field.as_str()), (Code::InvalidArgument, field));
            assert!(
                fault.message.contains(shown),
                "{} does not show {shown}",
                fault.message
            );
        }
    }

    #[test]
    fn out_of_range_option_error_names_field_and_value() {
        let asked = |change: fn(&mut MigrationOptions)| {
            let mut asked = MigrationOptions::default();
            change(&mut asked);
            options(Some(&asked), &default_settings())
        };
        type Change = fn(&mut MigrationOptions);
        let bad: [(&str, Change, &str); 6] = [
            (
                "options.compression",
                |o| o.compression = 9,
                "9, expected 0 (auto)",
            ),
            ("options.streams", |o| o.streams = 17, "17, at most 16"),
            (
                "options.max_throttle_percent",
                |o| o.max_throttle_percent = 100,
                "100, at most 99",
            ),
            (
                "options.max_downtime_ms",
                |o| o.max_downtime_ms = u32::MAX,
                "at most",
            ),
            ("options.deadline_ms", |o| o.deadline_ms = u64::MAX, "at most"),
            (
                "options.bandwidth_mib_s",
                |o| o.bandwidth_mib_s = u64::MAX,
                "at most",
            ),
        ];
        for (field, change, shown) in bad {
            let fault = asked(change).unwrap_err();
            assert_eq!((fault.code, fault.field.as_str()), (Code::InvalidArgument, field));
            assert!(fault.message.contains(shown), "{fault}");
        }
        let good = asked(|o| (o.streams, o.max_throttle_percent) = (16, 99)).unwrap();
        assert_eq!(good.max_downtime_ms, 100, "the default is filled in");
    }

    #[test]
    fn plaintext_migration_requires_cluster_setting() {
        let plain = MigrationOptions {
            plaintext: true,
            ..MigrationOptions::default()
        };
        let fault = options(Some(&plain), &default_settings()).unwrap_err();
        assert_eq!(
            (fault.code, fault.field.as_str()),
            (Code::Denied, "options.plaintext")
        );
        let open = settings(Some(&Settings {
            allow_plaintext: true,
            ..Settings::default()
        }))
        .unwrap();
        assert!(options(Some(&plain), &open).unwrap().plaintext);
    }

    #[test]
    fn default_settings_derive_from_lease_duration() {
        let full = settings(Some(&Settings {
            lease_ms: 2_000,
            ..Settings::default()
        }))
        .unwrap();
        assert_eq!((full.drift_margin_ms, full.heartbeat_ms), (200, 400));
        assert_eq!(settings(None).unwrap(), default_settings());
        let fault = settings(Some(&Settings {
            lease_ms: 1_000,
            heartbeat_ms: 900,
            ..Settings::default()
        }));
        assert_eq!(fault.unwrap_err().field, "settings.heartbeat_ms");
    }
}
