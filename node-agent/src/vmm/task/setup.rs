//! Starts a VMM: prepares all resources, writes the configuration and executes the program.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use drover_proto::cpu::CLUSTER_PROFILE;
use drover_proto::data_folder::VMM_SOCKET;
use drover_proto::v1::{Balloon, BootMode, LostLink, RunCpu, VmDesired, VmDisk, VmRole, VmSpec};
use drover_proto::{ApiError, Code, slots};
use drover_vmm_config::{
    BalloonConfig, Config, CpuProfile, DEVICE_MODEL_FIRST, DEVICE_MODEL_GUESTS, DeviceConfig, DiskConfig,
    FenceConfig, Incoming, NicConfig, Restore,
};
use tokio::time::sleep;

use super::boot;
use super::devices::serial_of;
use super::io_limits;
use super::moving_disks::received_volumes;
use super::nic_links;
use super::tracking;
use crate::context::Context;
use crate::host::background::in_place;
use crate::host::store::{note_restored, write_private};
use crate::network::NICS_FILE;
use crate::network::plan::Nic;
use crate::reconcile::{target_mib, with_slots};
use crate::storage::jobs::snapshots;
use crate::storage::stalls::{is_ceph, wait_out};
use crate::storage::volumes::{find_desired, not_desired};
use crate::util::pause::pause_point;
use crate::vmm::handle::VmmHandle;
use crate::vmm::id::VmmId;
use crate::vmm::processes::Installed;
use crate::vmm::seed::{self, SEED_FILE, SEED_SERIAL};

/// Interval at which a waiting VMM start checks for cancellation.
pub(super) const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Name of the configuration file in a VMM's folder.
const CONFIG_FILE: &str = "config.json";

pub(super) async fn start(
    context: &Arc<Context>,
    vmm: &Arc<VmmHandle>,
    desired: &VmDesired,
) -> Result<(), ApiError> {
    if vmm.id.migration().is_some() {
        pause_point("agent.before_prepare").await;
    }
    let spec = desired.spec.as_ref().ok_or_else(|| {
        let id = &vmm.id;
        ApiError::new(
            Code::Internal,
            format!("the desired state for {id} does not contain a specification"),
        )
    })?;
    let mut config = in_place(|| vmm_config(context, &vmm.id, desired, spec, &vmm.folder))?;
    let installed = installed(context, vmm).await?;
    if let Some(restore) = &desired.restore {
        vmm.epoch_confirmed.send_replace(false);
        let folder = wait_out(vmm, || snapshots::fetch(context, vmm, restore)).await?;
        config.restore = Some(Restore { folder });
        check_desired(vmm)?;
        wait_out(vmm, || snapshots::restore_disks(context, vmm, desired, restore)).await?;
    }
    let mut records = Vec::new();
    config.disks = disks(context, vmm, spec, desired, &mut records).await?;
    vmm.volumes.send_replace(desired.volumes.clone());
    config.device_model = offered_device_model(desired.device_model, installed.device_model);
    config.generation = Some(desired.generation.clone()).filter(|generation| !generation.is_empty());
    // A received or restored guest keeps its saved device model.
    config.guest_agent =
        spec.guest_agent && (!boots(desired) || config.offered_device_model() >= DEVICE_MODEL_GUESTS);
    config.nic_links = nic_links::of_vm(desired).into_iter().map(Into::into).collect();
    config.io_limits = io_limits::of_slots(spec).into_iter().map(Into::into).collect();
    if let Some(firmware) = &mut config.firmware {
        firmware.reboot_slots = boot::reboot_slots(spec);
    }
    config.optional_cpu_features = shown_cpu_features(desired, &installed.cpu_features);
    check_desired(vmm)?;
    let nics = context
        .networks
        .attach(&vmm.id, desired, spec.possible_vcpus() > 1)
        .await?;
    config.nics = nics.iter().map(nic_config).collect::<Result<_, _>>()?;
    config.sandbox = installed.sandbox;
    let seed = desired.seed.clone();
    if seed.is_some() {
        config.disks.push(DiskConfig {
            path: vmm.folder.join(SEED_FILE),
            read_only: true,
            serial: SEED_SERIAL.to_owned(),
            slot: Some(slots::SEED),
            ..DiskConfig::default()
        });
    }
    config.suggest_firmware = boots(desired) && spec.boot() == BootMode::Auto;
    config.cd_first = config.suggest_firmware && boot::is_cd_first(spec);
    let failed = |what: &str, error: &dyn std::fmt::Display| {
        ApiError::new(Code::VmmStartFailed, format!("{what}: {error}"))
    };
    check_desired(vmm)?;
    let begun = context.change_store(|store| store.begin(&vmm.id)).await;
    let folder = begun.map_err(|error| failed("no marker", &error))?;
    in_place(|| {
        check_desired(vmm)?;
        if config.restore.is_some() {
            note_restored(&folder).map_err(|error| failed("restored", &error))?;
        }
        if !nics.is_empty() {
            let text = serde_json::to_vec(&nics).map_err(|error| failed(NICS_FILE, &error))?;
            write_private(&folder.join(NICS_FILE), &text).map_err(|error| failed(NICS_FILE, &error))?;
        }
        if let Some(seed) = seed {
            seed::write(&folder, &seed).map_err(|error| failed(SEED_FILE, &error))?;
        }
        tracking::hand_in(&folder, &records);
        let text = config.to_json().map_err(|error| failed(CONFIG_FILE, &error))?;
        write_private(&folder.join(CONFIG_FILE), text.as_bytes())
            .map_err(|error| failed(CONFIG_FILE, &error))?;
        check_desired(vmm)?;
        context.processes.start(vmm, &config)
    })?;
    if vmm.id.migration().is_none() {
        context.heartbeat_now.notify_one(); // Request the VMM's first lease grant while it starts.
    }
    Ok(())
}

/// Waits until the installed VMM has reported its features. On a slow host that can take a while.
async fn installed(context: &Context, vmm: &VmmHandle) -> Result<Installed, ApiError> {
    let mut installed = context.processes.installed();
    let mut warned = false;
    while !vmm.cancelled.load(Ordering::SeqCst) {
        tokio::select! {
            installed = &mut installed => return installed,
            () = sleep(CANCEL_CHECK_INTERVAL) => {}
        }
        if !std::mem::replace(&mut warned, true) {
            tracing::warn!(vmm = %vmm.id, "waiting for the installed VMM to report its features");
        }
    }
    Err(not_desired())
}

/// Fails if the start was cancelled. Call it before each step with side effects, because cancellation can come at any time.
fn check_desired(vmm: &VmmHandle) -> Result<(), ApiError> {
    match vmm.cancelled.load(Ordering::SeqCst) {
        true => Err(not_desired()),
        false => Ok(()),
    }
}

/// The device model that the VMM must not exceed; `None` if no cap is needed. `lowest`: the minimum of all hosts, or 0.
fn offered_device_model(lowest: u32, installed: u32) -> Option<u32> {
    let offered = lowest.max(DEVICE_MODEL_FIRST);
    (lowest > 0 && offered < installed).then_some(offered)
}

/// Whether the guest boots, instead of being received or restored.
fn boots(desired: &VmDesired) -> bool {
    desired.role() == VmRole::Run && desired.restore.is_none()
}

/// The optional CPU features of a booting guest that the installed VMM supports, plus the TSC rate. Empty for a received
/// or restored guest, which keeps its existing features.
fn shown_cpu_features(desired: &VmDesired, installed: &[String]) -> Vec<String> {
    let shown = desired.optional_cpu_features.iter().filter(|_| boots(desired));
    let shown = shown.filter(|name| installed.contains(name)).cloned();
    let tsc = desired.run_cpu.iter().filter(|_| boots(desired));
    shown.chain(tsc.map(RunCpu::tsc_feature)).collect()
}

/// The VMM's configuration without disks, NICs and other prepared resources. Rejects values with which no VMM could start.
fn vmm_config(
    context: &Context,
    id: &VmmId,
    desired: &VmDesired,
    spec: &VmSpec,
    folder: &Path,
) -> Result<Config, ApiError> {
    let config = &context.config;
    let image = |field: &str, name: &str| {
        if name.is_empty() {
            return Ok(None);
        }
        let path = config.images_dir.join(name);
        let is_name = !name.contains('/') && !name.starts_with('.');
        // An incoming or restored VM does not boot, so it needs no image file.
        if is_name
            && (id.migration().is_some() || desired.restore.is_some() || context.storage.has_image(name))
        {
            return Ok(Some(path));
        }
        let message = format!(
            "image {name:?} not found in this host's images folder {}",
            config.images_dir.display()
        );
        Err(ApiError::new(Code::ImageNotFound, message).field(field))
    };
    let incoming = match (id.migration(), &desired.migration) {
        (None, _) => None,
        (Some(id), Some(migration)) => Some(Incoming {
            migration: id.to_owned(),
            from_host: migration.from.clone(),
            listen_ip: match migration.lost_link() {
                LostLink::Unspecified => config.migration_ip,
                LostLink::First => config.second_ip.unwrap_or(config.migration_ip),
                LostLink::Second => config.advertise.ip(),
            },
            // The controllers have already checked `plaintext` against the cluster's policy.
            plaintext: migration.options.is_some_and(|options| options.plaintext),
            local: migration.is_upgrade(),
            post_copy: config.post_copy,
        }),
        (Some(id), None) => {
            return Err(ApiError::new(
                Code::Internal,
                format!("the desired state for {id} does not contain its migration"),
            ));
        }
    };
    let cpu_profile = match spec.cpu_profile.as_str() {
        "" | CLUSTER_PROFILE => CpuProfile::Baseline,
        name => name.to_owned().try_into()?,
    };
    let device = |exists: bool, slot: u32| {
        if exists {
            DeviceConfig::at(slot)
        } else {
            DeviceConfig::default()
        }
    };
    Ok(Config {
        cluster_id: config.cluster_id.clone(),
        host: config.name.clone(),
        vm: id.vm.clone(),
        epoch: id.epoch,
        vcpus: spec.vcpus,
        max_vcpus: Some(spec.max_vcpus).filter(|maximum| *maximum != 0),
        memory_mib: spec.memory_mib,
        huge_pages: config.huge_pages,
        firmware: boot::firmware(&config.firmware_dirs, spec, boots(desired))?,
        suggest_firmware: false,
        cd_first: false,
        cd_drive: boot::cd_drive(context, spec)?,
        // Without a kernel and without firmware, the VM boots from its first disk.
        kernel: image("kernel", &spec.kernel)?,
        initrd: image("initrd", &spec.initrd)?,
        cmdline: spec.cmdline.clone(),
        cpu_profile,
        optional_cpu_features: Vec::new(),
        socket: folder.join(VMM_SOCKET),
        tls: context.credentials.lasting_files(),
        incoming,
        restore: None,
        rng: device(spec.rng, slots::RNG),
        disks: Vec::new(),
        nics: Vec::new(),
        io_limits: Vec::new(),
        nic_links: Vec::new(),
        balloon: balloon(spec),
        console: device(spec.virtio_console, slots::CONSOLE),
        guest_agent: false,
        vsock: device(spec.vsock, slots::VSOCK),
        device_model: None,
        generation: None,
        sandbox: None,
    })
}

/// The VM's disks. Creates missing files, and appends the changed blocks of the disks to the list `records`.
async fn disks(
    context: &Arc<Context>,
    vmm: &VmmHandle,
    spec: &VmSpec,
    desired: &VmDesired,
    records: &mut Vec<u8>,
) -> Result<Vec<DiskConfig>, ApiError> {
    let id = &vmm.id;
    let (volumes, received) = (&desired.volumes, received_volumes(desired));
    // A migration's target starts without disks that the source never attached; they are attached when it runs.
    let is_new = |disk: &VmDisk| {
        let used = volumes
            .iter()
            .any(|volume| volume.name == disk.volume && volume.initialized);
        id.migration().is_some() && disk.attach_revision > 0 && !used
    };
    let mut disks = Vec::new();
    for disk in with_slots(spec).disks.iter().filter(|disk| !is_new(disk)) {
        let volume = find_desired(volumes, &disk.volume, id)?;
        let (writers, writes) = (volume.writer_generation, !disk.read_only);
        let mut mirror_path = None;
        let (path, size_bytes, fence) = if volume.is_on_export() {
            // On an NBD export, the fencing token is stored after the disk's data.
            let fence = writes.then_some(FenceConfig { path: None, writers });
            (PathBuf::from(&volume.export), Some(volume.size_bytes), fence)
        } else {
            let is_received = received.contains(volume);
            let is_tracked = writes && boots(desired);
            let is_on_ceph = is_ceph(&context.storage.pool_statuses(), &volume.pool);
            let load = async move {
                match is_tracked {
                    true => context.storage.load_tracking(volume).await,
                    false => None,
                }
            };
            let prepare = move || async move {
                check_desired(vmm)?;
                match is_received {
                    true => context.storage.begin_mirror(volume, writes).await,
                    false => context.storage.volume_files(volume, id, writes).await,
                }
            };
            let (files, record) = with_record(wait_out(vmm, prepare), load, is_on_ceph).await?;
            if let Some(record) = record {
                record.append_to(records, &files.content.to_string_lossy());
            }
            let size_bytes = files.is_served().then_some(volume.size_bytes);
            mirror_path = files.mirror;
            let path = files.fence;
            (
                files.content,
                size_bytes,
                writes.then_some(FenceConfig { path, writers }),
            )
        };
        disks.push(DiskConfig {
            path,
            size_bytes,
            read_only: disk.read_only,
            serial: serial_of(disk),
            slot: Some(disk.slot),
            fence,
            uefi_variables: disk.uefi_variables,
            mirror_path,
        });
    }
    Ok(disks)
}

/// Prepares a volume and loads its tracking record. A file's record must be read before the file grows, and an RBD image's
/// once Ceph answers.
async fn with_record<T, R>(
    prepare: impl Future<Output = Result<T, ApiError>>,
    load: impl Future<Output = R>,
    is_on_ceph: bool,
) -> Result<(T, R), ApiError> {
    if is_on_ceph {
        let files = prepare.await?;
        Ok((files, load.await))
    } else {
        let record = load.await;
        Ok((prepare.await?, record))
    }
}

/// The balloon, if the VM has one. An incoming VM takes its target from the migrated state instead.
fn balloon(spec: &VmSpec) -> Option<BalloonConfig> {
    (spec.balloon() == Balloon::On).then(|| BalloonConfig {
        target_mib: Some(target_mib(spec)),
        revision: spec.memory_revision,
        slot: Some(slots::BALLOON),
    })
}

/// A NIC's configuration. If the specification assigns no slot, the VMM uses the next free one.
fn nic_config(nic: &Nic) -> Result<NicConfig, ApiError> {
    let mtu = u16::try_from(nic.mtu).map_err(|_| {
        let message = format!("the MTU {} of a NIC, must be at most {}", nic.mtu, u16::MAX);
        ApiError::new(Code::InvalidArgument, message).field("nics")
    })?;
    Ok(NicConfig {
        tap: nic.tap.clone(),
        mac: nic.mac_text(),
        mtu,
        slot: (nic.slot > 0).then_some(nic.slot),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_tracking_record_is_read_after_the_wait_for_ceph_but_before_a_file_grows() {
        for is_on_ceph in [true, false] {
            let is_prepared = std::cell::Cell::new(false);
            let prepare = async {
                is_prepared.set(true);
                Ok::<(), ApiError>(())
            };
            let load = async { is_prepared.get() };
            let ((), was_prepared) = with_record(prepare, load, is_on_ceph).await.unwrap();
            assert_eq!(was_prepared, is_on_ceph);
        }
    }

    #[test]
    fn balloon_config_has_the_last_slot_and_the_memory_target() {
        let mut spec = VmSpec {
            memory_mib: 64,
            ..VmSpec::default()
        };
        assert_eq!(balloon(&spec), None);
        spec.set_balloon(Balloon::On);
        let config = |target_mib, revision| {
            Some(BalloonConfig {
                target_mib: Some(target_mib),
                revision,
                slot: Some(31),
            })
        };
        assert_eq!(balloon(&spec), config(64, 0));
        (spec.memory_target_mib, spec.memory_revision) = (24, 7);
        assert_eq!(balloon(&spec), config(24, 7));
    }

    #[test]
    fn device_model_is_capped_only_if_another_host_has_a_lower_one() {
        let first = DEVICE_MODEL_FIRST;
        for (lowest, installed, written) in [
            (0, first, None),
            (first - 2, first, None),
            (0, first + 2, None),
            (first - 2, first + 2, Some(first)),
            (first, first, None),
            (first, first + 1, Some(first)),
            (first + 1, first + 1, None),
            (first + 2, first + 1, None),
        ] {
            assert_eq!(offered_device_model(lowest, installed), written);
        }
    }

    #[test]
    fn booting_guest_gets_desired_cpu_features_that_the_vmm_supports() {
        let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let mut desired = VmDesired {
            role: VmRole::Run.into(),
            optional_cpu_features: owned(&["md_clear", "pcid"]),
            run_cpu: Some(RunCpu {
                tsc_khz: 2_400_000,
                ..RunCpu::default()
            }),
            ..VmDesired::default()
        };
        let installed = owned(&["pcid", "ssbd"]);
        assert_eq!(
            shown_cpu_features(&desired, &installed),
            ["pcid", "tsc_khz=2400000"]
        );
        desired.restore = Some(drover_proto::v1::Restore::default());
        assert!(shown_cpu_features(&desired, &installed).is_empty());
        desired.restore = None;
        desired.set_role(VmRole::Incoming);
        assert!(shown_cpu_features(&desired, &installed).is_empty());
    }

    #[test]
    fn nic_config_keeps_the_assigned_slot() {
        for (slot, expected) in [(0, None), (3, Some(3))] {
            let nic = serde_json::json!({
                "tap": "tap0", "mac": [0x52, 0x54, 0, 1, 2, 3], "network": "lan", "mtu": 1500, "allow_spoofing": false,
                "slot": slot,
            });
            let config = nic_config(&serde_json::from_value(nic).unwrap()).unwrap();
            assert_eq!(
                (config.slot, config.mac.as_str()),
                (expected, "52:54:00:01:02:03")
            );
        }
    }
}
