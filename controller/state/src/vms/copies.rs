//! Declares the source of each field of a VM that is restored, cloned or adopted.
//!
//! The guest's state comes from the copy, and settings that administrators changed later are kept. A new field does not
//! compile without a row. The results are replicated state, so changing a cell needs a new feature level.

use drover_proto::v1::{CloudInit, Vm, VmDisk, VmNic, VmSpec};

use crate::levels::COPY_RULES;
use crate::state::spec_of;

/// The purpose of a copy: a column of the table.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyFor {
    /// Restoring a snapshot in place.
    Snapshot,
    /// Restoring a backup in place.
    Backup,
    /// Cancelling the restore of a snapshot. The copy is the specification from before the restore.
    Undo,
    /// Creating a VM from a snapshot.
    Clone,
    /// Creating a VM from a backup.
    NewVm,
    /// Adopting a run after a cluster restore. The copy is the host's report, which is newer than the state.
    Adoption,
}

#[derive(Clone, Copy)]
enum Source {
    /// The value in the copy.
    Saved,
    /// The original's current value, or the saved one if the VM or the device is gone.
    Current,
    /// `Current` from [`COPY_RULES`] on, and `Saved` below that level.
    Since4,
    /// A permission that may have been revoked: the current value, or none if the device is gone or in another network.
    /// Only a cluster-wide operator gets the saved value of a deleted VM.
    Granted,
    /// The field's default.
    Empty,
    /// The caller adapts the saved value, because the result depends on the request or on other objects.
    Derived,
}

/// A protobuf message whose fields have copy rules, declared with `table!`.
pub(crate) trait Copied: Sized {
    /// Combines the saved message with the current message `now`. `granted` supplies the `Source::Granted` fields.
    fn combine(&self, now: &Self, granted: Option<&Self>, rules: CopyRules) -> Self;

    /// Adds the names of the settings that differ.
    fn differences(&self, other: &Self, names: &mut Vec<&'static str>);
}

/// Each row has a field, its source for each purpose, and its name in the notes of an operation. Fields without a name
/// are internal, or `copy_notes` describes them with their values.
macro_rules! table {
    ($message:ident: $($field:ident $($source:ident)+ $($name:literal)?;)+) => {
        impl Copied for $message {
            fn combine(&self, now: &Self, granted: Option<&Self>, rules: CopyRules) -> Self {
                Self {
                    $($field: rules
                        .choose([$(Source::$source),+], self, now, granted)
                        .map(|from| Clone::clone(&from.$field))
                        .unwrap_or_default(),)+
                }
            }

            fn differences(&self, other: &Self, names: &mut Vec<&'static str>) {
                $($(if self.$field != other.$field && !names.contains(&$name) {
                    names.push($name);
                })?)+
            }
        }
    };
}

table! { VmSpec:
    //                  Snapshot Backup   Undo     Clone    NewVm    Adoption
    name                Saved    Current  Saved    Derived  Derived  Current;
    uuid                Current  Current  Current  Derived  Derived  Current;
    vcpus               Saved    Saved    Saved    Saved    Saved    Saved;
    max_vcpus           Saved    Saved    Saved    Saved    Saved    Saved    "maximum of vCPUs";
    memory_mib          Saved    Saved    Saved    Saved    Saved    Saved;
    memory_target_mib   Saved    Saved    Saved    Saved    Saved    Saved    "balloon target";
    cpu_profile         Saved    Saved    Saved    Saved    Saved    Derived  "CPU profile";
    boot                Saved    Saved    Saved    Saved    Saved    Saved    "boot mode";
    kernel              Saved    Saved    Saved    Saved    Saved    Saved    "kernel";
    initrd              Saved    Saved    Saved    Saved    Saved    Saved    "initrd";
    cmdline             Saved    Saved    Saved    Saved    Saved    Saved    "command line";
    balloon             Saved    Saved    Saved    Saved    Saved    Saved    "balloon";
    virtio_console      Saved    Saved    Saved    Saved    Saved    Saved    "virtio console";
    vsock               Saved    Saved    Saved    Saved    Saved    Saved    "vsock";
    guest_agent         Saved    Saved    Saved    Saved    Saved    Saved    "guest agent port";
    rng                 Saved    Saved    Saved    Saved    Saved    Saved    "random numbers";
    cd_drive            Saved    Saved    Saved    Saved    Saved    Saved    "CD-ROM drive";
    cdrom               Saved    Derived  Saved    Saved    Derived  Saved    "CD";
    cdrom_url           Saved    Derived  Saved    Saved    Derived  Saved;
    disks               Saved    Saved    Saved    Saved    Saved    Saved;
    nics                Saved    Saved    Saved    Saved    Saved    Saved;
    cloud_init          Saved    Saved    Saved    Saved    Saved    Derived;
    seed_only_if_new    Saved    Saved    Saved    Saved    Saved    Current;
    labels              Current  Current  Current  Derived  Derived  Saved    "labels";
    note                Current  Current  Current  Empty    Empty    Current;
    protected           Current  Current  Current  Empty    Current  Current;
    host                Current  Current  Current  Empty    Derived  Saved    "pinned host";
    rules               Current  Current  Current  Derived  Since4   Saved    "placement rules";
    restart             Current  Current  Current  Since4   Since4   Saved    "restart policy";
    priority            Since4   Since4   Since4   Since4   Since4   Saved    "priority";
    autostart           Current  Current  Current  Since4   Since4   Saved    "autostart";
    migration_policy    Current  Current  Current  Current  Since4   Derived  "migration policy";
    boot_order          Current  Current  Current  Since4   Since4   Saved    "boot order";
    boot_once           Current  Current  Current  Empty    Empty    Empty;
    disk_limits         Current  Current  Current  Current  Current  Derived  "I/O limits";
    nic_limits          Current  Current  Current  Current  Current  Derived  "I/O limits";
    devices_revision    Derived  Derived  Saved    Saved    Saved    Saved;
    memory_revision     Derived  Derived  Saved    Derived  Saved    Saved;
    cdrom_revision      Derived  Derived  Derived  Saved    Saved    Saved;
    cloud_init_revision Saved    Derived  Saved    Saved    Saved    Derived;
    cloud_init_instance Saved    Saved    Saved    Derived  Derived  Derived;
}

table! { VmDisk:
    //                  Snapshot Backup   Undo     Clone    NewVm    Adoption
    volume              Derived  Derived  Saved    Derived  Derived  Saved;
    serial              Saved    Derived  Saved    Derived  Derived  Saved;
    read_only           Saved    Saved    Saved    Saved    Saved    Saved;
    uefi_variables      Saved    Saved    Saved    Saved    Saved    Saved;
    slot                Saved    Saved    Saved    Saved    Saved    Saved;
    attach_revision     Saved    Saved    Saved    Saved    Saved    Saved;
    detach_revision     Saved    Saved    Saved    Saved    Saved    Saved;
    limits              Current  Current  Current  Current  Current  Derived  "I/O limits";
}

table! { VmNic:
    //                  Snapshot Backup   Undo     Clone    NewVm    Adoption
    network             Saved    Derived  Saved    Saved    Derived  Saved;
    mac                 Saved    Derived  Saved    Derived  Derived  Saved;
    ip                  Saved    Derived  Saved    Derived  Derived  Saved;
    slot                Saved    Saved    Saved    Saved    Saved    Saved;
    attach_revision     Saved    Saved    Saved    Saved    Saved    Saved;
    detach_revision     Saved    Saved    Saved    Derived  Saved    Saved;
    unplugged           Saved    Saved    Saved    Derived  Saved    Saved;
    limits              Current  Current  Current  Current  Current  Derived  "I/O limits";
    link_down           Current  Current  Saved    Current  Current  Saved    "link state";
    addresses           Granted  Granted  Saved    Granted  Granted  Saved    "allowed addresses";
    macs                Granted  Granted  Saved    Granted  Granted  Saved    "allowed MACs";
    vlans               Granted  Granted  Saved    Granted  Granted  Saved    "allowed VLANs";
}

table! { CloudInit:
    //                  Snapshot Backup   Undo     Clone    NewVm    Adoption
    user_data           Saved    Saved    Saved    Saved    Saved    Derived  "user data";
    user_data_bytes     Saved    Saved    Saved    Saved    Saved    Derived;
    network_config      Saved    Saved    Saved    Derived  Derived  Derived  "network-config";
    hostname            Since4   Since4   Saved    Derived  Derived  Derived  "host name";
    ssh_keys            Since4   Since4   Saved    Since4   Since4   Derived  "SSH keys";
}

/// The context of a copy, which determines the source of each field.
#[derive(Clone, Copy)]
pub(crate) struct CopyRules {
    pub(crate) purpose: CopyFor,
    pub(crate) level: u32,
    /// Whether the caller lacks a cluster-wide role.
    pub(crate) is_team: bool,
}

impl CopyRules {
    fn choose<T>(self, row: [Source; 6], saved: T, now: T, granted: Option<T>) -> Option<T> {
        match row[self.purpose as usize] {
            Source::Since4 if self.level < COPY_RULES => Some(saved),
            Source::Saved | Source::Derived => Some(saved),
            Source::Current | Source::Since4 => Some(now),
            Source::Granted => granted,
            Source::Empty => None,
        }
    }

    /// The specification that results from `saved`. `original` is the VM that was copied, if it still exists.
    pub(crate) fn spec(self, saved: &VmSpec, original: Option<&Vm>) -> VmSpec {
        let now = original.map_or(saved, spec_of);
        let settled = original.map_or(saved, settled_spec);
        let mut spec = saved.combine(now, None, self);
        for disk in &mut spec.disks {
            let same = now.disks.iter().find(|now| now.volume == disk.volume);
            *disk = disk.combine(same.unwrap_or(disk), None, self);
        }
        let may_grant = original.is_some() || !self.is_team;
        for nic in &mut spec.nics {
            let same = |of: &VmSpec| match original {
                Some(_) => of.nics.iter().find(|other| other.mac == nic.mac).cloned(),
                None => Some(nic.clone()),
            };
            let granted = same(settled).filter(|same| may_grant && same.network == nic.network);
            let mut current = same(settled).unwrap_or_else(|| nic.clone());
            // Limits can be changed during a pending restore.
            current.limits = same(now).map_or(nic.limits, |same| same.limits);
            *nic = nic.combine(&current, granted.as_ref(), self);
        }
        if let Some(then) = &saved.cloud_init {
            let cloud = then.combine(&settled.cloud_init.clone().unwrap_or_default(), None, self);
            if cloud != *then {
                spec.cloud_init_revision = saved.cloud_init_revision.max(settled.cloud_init_revision) + 1;
            }
            // cloud-init installs keys only once for each instance id.
            if cloud.ssh_keys.iter().any(|key| !then.ssh_keys.contains(key)) {
                spec.cloud_init_instance = saved.cloud_init_instance.max(settled.cloud_init_instance) + 1;
            }
            spec.cloud_init = Some(cloud);
        }
        spec
    }
}

/// The VM's specification without the effects of a pending restore.
pub(crate) fn settled_spec(vm: &Vm) -> &VmSpec {
    vm.spec_before_restore.as_ref().unwrap_or(spec_of(vm))
}
