//! Changes a VM's settings after its creation. `devices` handles device changes.
//!
//! `UpdateVm` makes all checks of `ChangeVm`, `SetVmAvailability` and `SetVmMemory` before it stores anything. Those three
//! commands remain for older clients and logs.

use drover_proto::text::Text;
use drover_proto::v1::{ChangeVmRequest, PlacementRule, UpdateVmRequest, Vm, VmSpec, Volume};
use drover_proto::{ApiError, Code, text};

use super::availability::check_availability;
use super::balloon::{check_memory_target, stored_memory_target};
use super::boot::{add_variables, check_cd_change, check_drive_slots, check_feasible};
use super::devices::change_io_limits;
use super::protection::check_can_protect;
use crate::apply::{Applied, Tx};
use crate::conflicts::{Intent, check_free};
use crate::event_kind;
use crate::fields::{self, quoted};
use crate::levels::{BOOT_CHOICES, HOST_DATA};
use crate::migrations::migration_policy::changed_policy;
use crate::requests::labels::changed_labels;
use crate::requests::validate;
use crate::scheduling::affinity::check_rules;
use crate::scheduling::placement::check_added_vcpus;
use crate::state::{host_of, occupies, spec_of};
use crate::storage::images;
use crate::storage::snapshots::start_purpose;
use crate::vms::io_limits::with_limits_of;
use crate::vms::{boot, cloud, disk_order, note, vcpus};

/// The name of the vCPU setting in errors and events.
const VCPUS: &str = "vCPUs";

impl Tx<'_> {
    pub(crate) fn update_vm(&mut self, asked: &UpdateVmRequest) -> Applied {
        let name = &asked.vm;
        let vm = self.known_vm("vm", name)?;
        let now = spec_of(vm);
        let mut spec = self.changed(now, asked)?;
        check_availability(self.state.feature_level, asked.restart, asked.priority)?;
        let changes_target =
            |mib: &u64| spec.memory_target_mib != stored_memory_target(*mib, spec.memory_mib);
        let target_mib = asked.memory_target_mib.filter(changes_target);
        let target_mib = target_mib.map(|mib| if mib == 0 { spec.memory_mib } else { mib });
        let keeps_availability =
            [0, now.restart].contains(&asked.restart) && [0, now.priority].contains(&asked.priority);
        if spec != *now || target_mib.is_some() || !keeps_availability {
            check_free(Intent::Change, "vm", vm)?;
        }
        if spec.protected && !now.protected {
            check_can_protect(self.state, "vm", vm)?;
        }
        self.check_changes_of_run(vm, &spec)?;
        vcpus::check_maximum("max_vcpus", &spec)?;
        self.check_boot_disk(vm, &spec, &asked.boot_disk)?;
        check_cd_change(self.state, vm, &spec)?;
        check_drive_slots(now, &spec, if now.boot == spec.boot { "cdrom" } else { "boot" })?;
        self.check_boot_change(now, &spec)
            .map_err(with_field_of_request)?;
        let variables = match now.boot != spec.boot {
            true => add_variables(self.state, &mut spec).map_err(with_field_of_request)?,
            false => None,
        };
        self.check_still_feasible(vm, &spec, variables.as_ref())?;
        if let Some(mib) = target_mib {
            check_memory_target(vm, &spec, "memory_target_mib", mib)?;
        }
        self.create_variables(name, variables);
        self.store_spec(name, spec);
        if let Some(pin) = asked.host.as_deref().filter(|pin| !pin.is_empty()) {
            self.cancel_returns(name, pin);
        }
        self.store_boot_disk(name, &asked.boot_disk);
        self.store_availability(name, asked.restart(), asked.priority);
        if let Some(mib) = target_mib {
            self.store_memory_target(name, mib);
        }
        Ok(self.vm_response(name, true))
    }

    /// Applies `ChangeVm`. Unlike `UpdateVm`, it treats any vCPU count or memory size in the request as a change.
    pub(crate) fn change_vm(&mut self, asked: &ChangeVmRequest) -> Applied {
        let name = &asked.vm;
        let vm = self.known_vm("vm", name)?;
        check_free(Intent::Change, "vm", vm)?;
        if asked.vcpus != 0 || asked.memory_mib != 0 {
            check_stopped(vm, "vCPUs or memory")?;
        }
        let update = UpdateVmRequest {
            vcpus: asked.vcpus,
            memory_mib: asked.memory_mib,
            host: asked.host.clone(),
            clear_rules: asked.clear_rules,
            rules: asked.rules.clone(),
            set_labels: asked.set_labels.clone(),
            remove_labels: asked.remove_labels.clone(),
            ..UpdateVmRequest::default()
        };
        let mut spec = self.changed(spec_of(vm), &update)?;
        if asked.memory_mib != 0 {
            clear_memory_target(&mut spec);
        }
        vcpus::check_maximum("max_vcpus", &spec)?;
        self.check_still_feasible(vm, &spec, None)?;
        self.store_spec(name, spec);
        Ok(self.vm_response(name, true))
    }

    /// The specification with all changes except those of availability and balloon target.
    fn changed(&self, now: &VmSpec, asked: &UpdateVmRequest) -> Result<VmSpec, ApiError> {
        let mut spec = now.clone();
        spec.autostart = asked.autostart.unwrap_or(now.autostart);
        spec.guest_agent = asked.guest_agent.unwrap_or(now.guest_agent);
        spec.protected = asked.protected.unwrap_or(now.protected);
        spec.migration_policy = changed_policy(now.migration_policy, asked.migration_policy)?;
        if let Some(new) = &asked.note {
            note::check("note", new)?;
            spec.note.clone_from(new);
        }
        for change in &asked.io_limits {
            change_io_limits(&mut spec, change)?;
        }
        if asked.vcpus != 0 {
            vcpus::check_count(self.state.feature_level(), "vcpus", asked.vcpus)?;
            spec.vcpus = asked.vcpus;
        }
        spec.max_vcpus = asked.max_vcpus.unwrap_or(now.max_vcpus);
        if asked.memory_mib != 0 {
            fields::memory_mib("memory_mib", asked.memory_mib)?;
            spec.memory_mib = asked.memory_mib;
        }
        if spec.memory_mib != now.memory_mib {
            clear_memory_target(&mut spec);
        }
        if !asked.cpu_profile.is_empty() {
            let level = self.state.feature_level();
            spec.cpu_profile = validate::cpu_profile(level, "cpu_profile", &asked.cpu_profile)?;
        }
        for (value, new) in [
            (&mut spec.kernel, &asked.kernel),
            (&mut spec.initrd, &asked.initrd),
            (&mut spec.cmdline, &asked.cmdline),
        ] {
            if let Some(new) = new {
                value.clone_from(new);
            }
        }
        boot::change(self.state.feature_level(), now, &mut spec, asked).map_err(with_field_of_request)?;
        cloud::change(&mut spec, asked.clear_cloud_init, asked.cloud_init.as_ref());
        if let Some(host) = &asked.host {
            if !host.is_empty() && self.state.host(host).is_none() {
                let message = format!("host {} not found", quoted(host));
                return Err(ApiError::new(Code::HostNotFound, message).field("host"));
            }
            spec.host.clone_from(host);
        }
        if asked.clear_rules {
            spec.rules.clear();
        }
        // A requested placement rule replaces the rule of the same kind and name, whether required or preferred.
        let said = |rule: &PlacementRule| {
            let same = |new: &PlacementRule| new.kind == rule.kind && new.name == rule.name;
            asked.rules.iter().any(same)
        };
        spec.rules.retain(|rule| !said(rule));
        spec.rules.extend(asked.rules.iter().cloned());
        check_rules("rules", &mut spec.rules)?;
        spec.labels = changed_labels(
            &spec.labels,
            ("set_labels", &asked.set_labels),
            ("remove_labels", &asked.remove_labels),
        )?;
        let field = if asked.set_labels.is_empty() {
            "remove_labels"
        } else {
            "set_labels"
        };
        self.check_selectors_kept(field, &now.labels, &spec.labels)?;
        self.check_firewall_support(field, self.known_vm("vm", &now.name)?, &spec)?;
        Ok(spec)
    }

    /// Rejects changes that cannot be applied to a running VM.
    fn check_changes_of_run(&self, vm: &Vm, spec: &VmSpec) -> Result<(), ApiError> {
        let now = spec_of(vm);
        let adds_vcpus = occupies(vm) && now.can_add_vcpus_up_to(spec.vcpus);
        let mut settings = changes_of_next_run(now, spec);
        settings.retain(|setting| !adds_vcpus || *setting != VCPUS);
        if !settings.is_empty() {
            let explains = occupies(vm) && settings.contains(&VCPUS);
            check_stopped(vm, &settings.join(", ")).map_err(|fault| {
                if !explains {
                    return fault;
                }
                let why = format!("; {}", vcpus::why_not_while_running(now, spec.vcpus));
                ApiError::typed(fault.code, text![&fault, why]).field("vm")
            })?;
        }
        if !adds_vcpus {
            return Ok(());
        }
        // Reject vCPU hot-plug during a migration or snapshot, because both rely on the old vCPU count.
        check_free(Intent::ChangeDevices, "vm", vm)?;
        let Some(host) = self.state.host(host_of(vm)) else {
            return Ok(());
        };
        check_added_vcpus(self.state, host, spec.vcpus - now.vcpus).map_err(|fault| {
            let start = format!("cannot add vCPUs to {} on {}: ", now.name, host_of(vm));
            let message = text![start, &fault, "; migrate the VM to a host with more room first"];
            ApiError::typed(fault.code, message).field("vcpus")
        })
    }

    /// Validates the boot settings as for a new VM, but only if they change. Other changes stay possible for a VM that
    /// currently cannot boot, for example because its only disk was detached.
    fn check_boot_change(&self, now: &VmSpec, spec: &VmSpec) -> Result<(), ApiError> {
        let keeps_images = now.boot == spec.boot && now.kernel == spec.kernel && now.initrd == spec.initrd;
        if keeps_images && now.cmdline == spec.cmdline && now.cloud_init == spec.cloud_init {
            return Ok(());
        }
        validate::vm_spec(self.state.feature_level(), Some(spec))?;
        images::check_images_exist(self.state, spec)?;
        cloud::check_growth(self.state, now, spec)
    }

    /// Checks that `volume` can become the VM's boot disk. An empty `volume` means no change.
    fn check_boot_disk(&self, vm: &Vm, spec: &VmSpec, volume: &str) -> Result<(), ApiError> {
        if volume.is_empty() {
            return Ok(());
        }
        if self.state.feature_level < BOOT_CHOICES {
            let message = format!("boot_disk needs feature level {BOOT_CHOICES}; upgrade all controllers");
            return Err(ApiError::new(Code::ProtocolVersion, message).field("boot_disk"));
        }
        // Reject the change during a migration, snapshot or restore, because each relies on the disk order.
        check_free(Intent::ChangeDevices, "vm", vm)?;
        disk_order::check_boot_disk(vm, &spec.kernel, volume)
    }

    fn store_boot_disk(&mut self, name: &str, volume: &str) {
        if volume.is_empty() || !disk_order::set_boot_disk(self.vm_mut(name), volume) {
            return;
        }
        let (now_ms, caller) = (self.now_ms, self.caller);
        self.vm_mut(name).changed_ms = now_ms;
        let message = format!("{caller} changed the configuration of {name}: boot disk");
        self.vm_event(event_kind!("vm.changed"), name, message);
    }

    /// Whether any host could run the VM with `spec`. Labels, the note, protection, autostart, the migration policy, I/O
    /// limits, the CD and the boot order may change even if none could, except for adding network boot.
    fn check_still_feasible(
        &self,
        vm: &Vm,
        spec: &VmSpec,
        variables: Option<&Volume>,
    ) -> Result<(), ApiError> {
        let now = spec_of(vm);
        // Host removal suggests unpinning, so unpinning must work even for a VM that no host could start.
        let unpins = spec.host.is_empty() && self.state.feature_level >= HOST_DATA;
        let without_those = VmSpec {
            host: String::clone(if unpins { &now.host } else { &spec.host }),
            labels: now.labels.clone(),
            note: now.note.clone(),
            protected: now.protected,
            autostart: now.autostart,
            migration_policy: now.migration_policy,
            boot_order: now.boot_order.clone(),
            boot_once: now.boot_once,
            cdrom: now.cdrom.clone(),
            cdrom_revision: now.cdrom_revision,
            cdrom_url: now.cdrom_url.clone(),
            ..with_limits_of(now, spec.clone())
        };
        let adds_network_boot = spec.boots_from_network() && !now.boots_from_network();
        if without_those == *now && !adds_network_boot {
            return Ok(());
        }
        check_feasible(self.state, spec, start_purpose(self.state, vm), variables)
    }

    /// Stores `spec` and emits an event. The event omits the new values, which may be secret.
    fn store_spec(&mut self, name: &str, spec: VmSpec) {
        let (now_ms, caller) = (self.now_ms, self.caller);
        let vm = self.vm_mut(name);
        let now = spec_of(vm);
        if *now == spec {
            return;
        }
        let mut settings = changes_of_next_run(now, &spec);
        settings.extend(names_of([
            ("balloon target", now.memory_target_mib != spec.memory_target_mib),
            ("pinned host", now.host != spec.host),
            ("placement rules", now.rules != spec.rules),
            ("labels", now.labels != spec.labels),
            ("note", now.note != spec.note),
            ("protection", now.protected != spec.protected),
            ("I/O limits", !now.io_limits().eq(spec.io_limits())),
            ("autostart", now.autostart != spec.autostart),
            ("migration policy", now.migration_policy != spec.migration_policy),
            (
                "UEFI variables",
                now.variables_volume() != spec.variables_volume(),
            ),
            ("boot order", now.boot_order != spec.boot_order),
            ("next boot device", now.boot_once != spec.boot_once),
            ("CD", now.cdrom != spec.cdrom),
        ]));
        if now.cdrom != spec.cdrom
            && let Some(devices) = &mut vm.devices
        {
            // Clear the CD error, because it refers to the previous CD.
            devices.cdrom_problem = None;
        }
        let is_relabelled = spec_of(vm).labels != spec.labels;
        vm.spec = Some(spec);
        vm.changed_ms = now_ms;
        self.keep_volumes(name, |_| is_relabelled);
        let message = format!(
            "{caller} changed the configuration of {name}: {}",
            settings.join(", ")
        );
        self.vm_event(event_kind!("vm.changed"), name, message);
    }
}

/// The changed settings that require a restart. Also lists vCPUs, although these can sometimes be hot-plugged.
fn changes_of_next_run(now: &VmSpec, spec: &VmSpec) -> Vec<&'static str> {
    names_of([
        (VCPUS, now.vcpus != spec.vcpus),
        ("maximum of vCPUs", now.max_vcpus != spec.max_vcpus),
        ("memory", now.memory_mib != spec.memory_mib),
        ("CPU profile", now.cpu_profile != spec.cpu_profile),
        ("boot mode", now.boot != spec.boot),
        ("kernel", now.kernel != spec.kernel),
        ("initrd", now.initrd != spec.initrd),
        ("command line", now.cmdline != spec.cmdline),
        ("guest agent port", now.guest_agent != spec.guest_agent),
        ("cloud-init options", now.cloud_init != spec.cloud_init),
    ])
}

/// The names of the settings that have changed.
fn names_of<const N: usize>(settings: [(&'static str, bool); N]) -> Vec<&'static str> {
    let changed = settings.into_iter().filter(|(_, has_changed)| *has_changed);
    changed.map(|(name, _)| name).collect()
}

/// Refuses to change `settings` while the VM has a run or a pending snapshot restore.
fn check_stopped(vm: &Vm, settings: &str) -> Result<(), ApiError> {
    if occupies(vm) {
        let name = &spec_of(vm).name;
        let message = format!("{name} must be stopped to change its {settings}: use `ctl vm shutdown`");
        return Err(ApiError::new(Code::VmState, message).field("vm"));
    }
    check_free(Intent::ChangeNextRun(settings), "vm", vm)
}

/// Gives the guest all of its memory again.
fn clear_memory_target(spec: &mut VmSpec) {
    if spec.memory_target_mib != 0 {
        spec.memory_target_mib = 0;
        spec.memory_revision += 1;
    }
}

/// Renames the field of an error from a check of a whole specification to that of `UpdateVmRequest`: `spec.kernel` becomes
/// `kernel`, and `spec.cloud_init.hostname` becomes `cloud_init.hostname`.
pub fn with_field_of_request(fault: ApiError) -> ApiError {
    let field = fault.field.trim_start_matches("spec.").to_owned();
    let message = Text::from(&fault).replace_first(&fault.field, &field);
    ApiError {
        field,
        retry_after_s: fault.retry_after_s,
        ..ApiError::typed(fault.code, message)
    }
}
