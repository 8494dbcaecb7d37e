//! Boot mode detection, the UEFI variables volume, `boot_once` and changes of the CD.
//!
//! ```text
//!   AUTO ── the guest runs ─────────────────────────────────────> DIRECT
//!     └──── the run fails for lack of firmware ── PENDING again ──> UEFI or BIOS
//! ```
//!
//! The variables are an ordinary volume of the VM, so that fencing, snapshots and adoption cover them. Unlike other volumes,
//! it is created and deleted with the VM.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use drover_proto::boot::Firmware;
use drover_proto::text::Text;
use drover_proto::v1::{BootMode, Host, Reason, TrashKind, Vm, VmDisk, VmSpec, VmState, Volume};
use drover_proto::{ApiError, Code, slots, text};

use crate::apply::Tx;
use crate::conflicts::{Intent, check_free, is_free};
use crate::event_kind;
use crate::fields::invalid;
use crate::hosts::has_pool;
use crate::limits::{NAME_BYTES_MAX, POOL_DEFAULT, UEFI_VARIABLES_BYTES, VOLUMES_MAX, assignable_slots};
use crate::scheduling::affinity::has_labels;
use crate::scheduling::placement;
use crate::state::{State, host_of, occupies, spec_of};
use crate::storage::local_pools::is_local;
use crate::storage::variables::boot_volume;
use crate::storage::volumes::check_pool_of;
use crate::vms::purpose::Purpose;
use crate::vms::slots::assign_slots;
use crate::vms::{boot, disk_order};

/// The kinds of firmware with which a failed run could boot, the preferred one first.
fn firmware_needed(why: &Reason) -> &'static [Firmware] {
    match Code::parse(&why.code) {
        Some(Code::UefiNeeded) => &[Firmware::Uefi],
        Some(Code::BiosNeeded) => &[Firmware::Bios],
        Some(Code::FirmwareNeeded) => &[Firmware::Uefi, Firmware::Bios],
        _ => &[],
    }
}

/// Whether the run failed only because boot mode detection found that the VM needs firmware.
pub(super) fn asks_for_firmware(vm: &Vm, why: &Reason) -> bool {
    spec_of(vm).boot() == BootMode::Auto && !firmware_needed(why).is_empty()
}

/// A free name for the VM's UEFI variables volume; fails at the cluster's volume limit. `taken` lists the names of
/// other volumes that are about to be created.
pub(crate) fn new_variables_name(
    state: &State,
    field: &str,
    vm: &str,
    taken: &[String],
) -> Result<String, ApiError> {
    let name = |number: usize| {
        let end = match number {
            1 => "-efivars".to_owned(),
            _ => format!("-efivars-{number}"),
        };
        let start: String = vm.chars().take(NAME_BYTES_MAX - end.len()).collect();
        start + &end
    };
    let free = (1..=VOLUMES_MAX)
        .map(name)
        .find(|name| state.volume(name).is_none() && !taken.contains(name));
    free.filter(|_| state.volumes.len() < VOLUMES_MAX).ok_or_else(|| {
        let message = format!(
            "the cluster has {VOLUMES_MAX} volumes, the maximum, and UEFI needs one for the variables of {vm}: delete a volume first"
        );
        invalid(field, message)
    })
}

/// The hosts that could run the VM if they were up and empty.
fn feasible_hosts<'a>(state: &'a State, spec: &VmSpec) -> Vec<&'a Host> {
    let could_run = |host: &&Host| {
        has_labels(spec, host).is_ok()
            && placement::check_feasible_on(state, spec, Purpose::Start, host).is_ok()
    };
    state.hosts().filter(could_run).collect()
}

/// The pool for the UEFI variables: a pool that the VM already needs, or else the most common pool of suitable hosts.
fn variables_pool(state: &State, spec: &VmSpec) -> Result<String, ApiError> {
    if let Some(volume) = boot_volume(state, spec) {
        return Ok(volume.pool.clone());
    }
    // Hosts that lack only the firmware rank second, because the VM can wait until it is installed.
    let mut without_firmware = spec.clone();
    without_firmware.clear_boot_options();
    check_feasible(state, &without_firmware, Purpose::Start, None)?;
    let now = feasible_hosts(state, spec);
    let later = feasible_hosts(state, &without_firmware);
    let rank =
        |hosts: &[&Host], pool: &str| Reverse(hosts.iter().filter(|host| has_pool(host, pool)).count());
    let offered = later
        .iter()
        .flat_map(|host| &host.spec)
        .flat_map(|host| &host.pools);
    let offered: BTreeSet<&String> = offered.collect();
    // Ties are broken by pool name.
    let pool = offered
        .into_iter()
        .min_by_key(|pool| (rank(&now, pool), rank(&later, pool), *pool != POOL_DEFAULT));
    pool.cloned().ok_or_else(|| {
        let message = format!(
            "UEFI needs a pool for the variables of {}, but no host that could run it has one: add a pool to the agents' configuration, or choose the boot mode bios",
            spec.name
        );
        ApiError::new(Code::PoolNotFound, message).field("spec.boot")
    })
}

/// Refuses a new drive if a disk or a NIC has one of its slots. No device moves, because guests name devices by their slots.
pub(super) fn check_drive_slots(now: &VmSpec, spec: &VmSpec, field: &str) -> Result<(), ApiError> {
    if now.cd_drive || !spec.cd_drive {
        return Ok(());
    }
    let mut numbered = now.clone();
    assign_slots(&mut numbered);
    let disks = numbered
        .disks
        .iter()
        .map(|disk| (disk.slot, format!("volume {}", disk.volume)));
    let nics = numbered
        .nics
        .iter()
        .map(|nic| (nic.slot, format!("the NIC {}", nic.mac)));
    let Some((slot, device)) = disks.chain(nics).find(|(slot, _)| *slot >= slots::TABLET) else {
        return Ok(());
    };
    let message = format!(
        "{device} of {} is in slot {slot}, but firmware and a CD-ROM drive leave only slots 1 to {} for disks and NICs: detach it first",
        spec.name,
        assignable_slots(spec)
    );
    Err(invalid(field, message))
}

/// Gives a VM with UEFI the disk for its variables if it has none. Returns the volume that must be created for it.
pub(crate) fn add_variables(state: &State, spec: &mut VmSpec) -> Result<Option<Volume>, ApiError> {
    if spec.boot() != BootMode::Uefi || spec.variables_volume().is_some() {
        return Ok(None);
    }
    let name = new_variables_name(state, "spec.boot", &spec.name, &[])?;
    let pool = variables_pool(state, spec)?;
    let volume = Volume {
        name,
        // The UEFI variables are placed together with the VM's other volumes.
        unplaced: is_local(state, &pool),
        pool,
        size_bytes: UEFI_VARIABLES_BYTES,
        ..Volume::default()
    };
    let Some(slot) = assign_slots(spec) else {
        let message = format!(
            "UEFI needs a slot for the variables of {}, but its disks and NICs use all {}: remove one of them",
            spec.name,
            assignable_slots(spec)
        );
        return Err(invalid("spec.boot", message));
    };
    spec.disks.push(VmDisk {
        volume: volume.name.clone(),
        slot,
        uefi_variables: true,
        ..VmDisk::default()
    });
    Ok(Some(volume))
}

/// Checks that some host could run the VM. `variables` is its UEFI variables volume, if not yet created.
pub(super) fn check_feasible(
    state: &State,
    spec: &VmSpec,
    purpose: Purpose<'_>,
    variables: Option<&Volume>,
) -> Result<(), ApiError> {
    placement::check_feasible(state, spec, purpose, |host| {
        has_labels(spec, host)?;
        variables.map_or(Ok(()), |volume| check_pool_of(volume, host))
    })
}

/// Checks that the VM's CD can be changed to `spec.cdrom` now.
pub(super) fn check_cd_change(state: &State, vm: &Vm, spec: &VmSpec) -> Result<(), ApiError> {
    let now = spec_of(vm);
    if now.cdrom == spec.cdrom {
        return Ok(());
    }
    check_free(Intent::ChangeDevices, "vm", vm)?;
    if occupies(vm) && !now.cd_drive {
        let message = format!(
            "{0} has no CD-ROM drive: stop it with `ctl vm shutdown {0}` and insert the CD then, which adds a drive",
            spec.name
        );
        return Err(ApiError::new(Code::DeviceMissing, message).field("cdrom"));
    }
    if spec.cdrom.is_empty() {
        return Ok(());
    }
    let host = host_of(vm);
    let runs_on = state
        .host(host)
        .filter(|_| occupies(vm) && state.host_is_up(host));
    boot::check_insertable(state, "cdrom", &spec.cdrom, runs_on)
}

/// Refuses to detach the UEFI variables volume while the firmware or a running VMM uses it.
pub(super) fn check_detachable(vm: &Vm, volume: &str) -> Result<(), ApiError> {
    let spec = spec_of(vm);
    let remedy = match spec.boot() {
        _ if spec.variables_volume() != Some(volume) => return Ok(()),
        BootMode::Uefi => "it can be detached only after the VM has another boot mode",
        _ if occupies(vm) => "stop the VM first",
        _ => return Ok(()),
    };
    let message = format!(
        "volume {volume} stores the UEFI variables of {}: {remedy}",
        spec.name
    );
    Err(ApiError::new(Code::VolumeInUse, message).field("volume"))
}

/// The specification changed to boot with `firmware`, and the UEFI variables volume to create, if any.
fn with_firmware(
    state: &State,
    now: &VmSpec,
    firmware: Firmware,
) -> Result<(VmSpec, Option<Volume>), ApiError> {
    let mut spec = VmSpec {
        boot: BootMode::from(firmware).into(),
        cd_drive: true,
        ..now.clone()
    };
    boot::check_kernel_options(&spec)?;
    boot::check_memory(&spec)?;
    boot::check_addresses(state.feature_level(), now, &spec)?;
    check_drive_slots(now, &spec, "spec.boot")?;
    let variables = add_variables(state, &mut spec)?;
    Ok((spec, variables))
}

/// The first candidate firmware that some host supports. A sole candidate is chosen even if no host supports it; the VM
/// then waits until the firmware is installed.
fn first_usable(
    state: &State,
    now: &VmSpec,
    candidates: &[Firmware],
) -> Result<(Firmware, VmSpec, Option<Volume>), ApiError> {
    let mut refusals = Vec::new();
    // An error in the user's specification applies to every host.
    let mut code = Code::BootNotFound;
    for &firmware in candidates {
        let tried = with_firmware(state, now, firmware).and_then(|(spec, variables)| {
            if candidates.len() > 1 {
                check_feasible(state, &spec, Purpose::Start, variables.as_ref())?;
            }
            Ok((firmware, spec, variables))
        });
        let Err(fault) = tried else { return tried };
        if fault.code != Code::InvalidArgument {
            code = Code::FirmwareUnusable;
        }
        refusals.push(text![format!("{firmware} cannot be used: "), &fault]);
    }
    Err(ApiError::typed(code, Text::join(refusals, "; ")))
}

impl Tx<'_> {
    /// Creates the volume that [`add_variables`] has returned.
    pub(crate) fn create_variables(&mut self, vm: &str, variables: Option<Volume>) {
        let Some(volume) = variables else { return };
        let volume = self.new_volume(volume);
        let name = volume.name.clone();
        self.state.volumes.insert(name.clone(), volume);
        let message = format!("{name} was created for the UEFI variables of {vm}");
        self.event(event_kind!("volume.created"), format!("volume/{name}"), message);
    }

    /// Creates a new UEFI variables volume for a VM that lost its volume in a cluster restore.
    pub(super) fn replace_lost_variables(&mut self, name: &str) -> Result<(), ApiError> {
        let vm = self.known_vm("name", name)?;
        if occupies(vm) || !is_free(Intent::ReplaceVariables, vm) {
            return Ok(());
        }
        let mut spec = spec_of(vm).clone();
        let variables = add_variables(self.state, &mut spec).map_err(|fault| fault.field("name"))?;
        if variables.is_some() {
            self.create_variables(name, variables);
            self.vm_mut(name).spec = Some(spec);
        }
        Ok(())
    }

    /// Deletes the UEFI variables volume of the replaced specification `old`, unless a VM still uses the volume.
    pub(crate) fn delete_variables(&mut self, old: &VmSpec, purges: bool) {
        let unused = |name: &&str| self.state.find_user(name, "", |_| true).is_none();
        let name = old.variables_volume().filter(unused);
        let Some(name) = name else { return };
        self.abort_move(
            name,
            crate::apply::reason(Code::VolumeNotFound, "the volume was deleted"),
        );
        let Some(volume) = self.state.volumes.remove(name) else {
            return;
        };
        let volume = Volume {
            kept_for: old.labels.clone(),
            ..volume
        };
        let how = match self.release_volume(TrashKind::Variables, &volume, purges) {
            Some(id) => format!("is in the trash as {id}"),
            None => "was deleted with its content".to_owned(),
        };
        let message = format!("{} {how}, the UEFI variables of {}", volume.name, old.name);
        self.removed_volume_event(event_kind!("volume.deleted"), &volume, message);
    }

    /// Restarts the VM with the firmware that its run has detected. This does not count as a failure.
    pub(super) fn choose_firmware(&mut self, name: &str, why: &Reason) {
        if !self.vm_mut(name).desired_running {
            return self.finish_run(name, "it had not booted yet");
        }
        self.end_run_tasks(name, format!("{name} needs firmware"), why);
        let now = spec_of(self.vm_mut(name)).clone();
        match first_usable(self.state, &now, firmware_needed(why)) {
            Ok((firmware, spec, variables)) => {
                self.create_variables(name, variables);
                self.vm_mut(name).spec = Some(spec);
                self.set_vm_state(name, VmState::Pending, None);
                let message = text![
                    format!("{name} boots with {firmware} firmware from now on: "),
                    why
                ];
                self.vm_event(event_kind!("vm.boot_mode"), name, message);
            }
            Err(fault) => {
                let why = ApiError::typed(fault.code, text![why, "; ", &fault]).to_reason();
                self.run_failed(name, crate::apply::bounded(&why));
            }
        }
    }

    /// Records that the guest has booted: clears `boot_once`, and changes the automatic boot mode to direct boot.
    pub(super) fn on_guest_ran(&mut self, name: &str) {
        let vm = self.vm_mut(name);
        // Record the boot only if the devices are unchanged since the start, because every report gets here.
        if vm.started_devices_revision == spec_of(vm).devices_revision {
            disk_order::note_boot(vm);
        }
        let used = std::mem::take(&mut vm.run_boot_once);
        let spec = vm.spec.get_or_insert_default();
        if spec.boot_once == used {
            spec.boot_once = 0;
        }
        if spec.boot() == BootMode::Auto {
            spec.set_boot(BootMode::Direct);
        }
    }
}
