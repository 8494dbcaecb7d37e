//! The request that changes a VM.

use drover_proto::{ApiError, v1};
use serde::{Deserialize, Deserializer};
use utoipa::ToSchema;

use super::rules::placement_rules;
use super::{
    IoLimitsChange, LabelChange, MigrationPolicyChange, NewPlacementRule, invalid, null_as_empty, present,
};
use crate::{BootDevice, BootMode, Priority, RestartPolicy};

/// Changes to a VM. Absent fields stay unchanged.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"restart": "on-failure", "labels": {"team": "web", "old": null}}))]
pub struct VmChange {
    /// Number of vCPUs, 1 to 128. A running VM can get more, up to its `max_vcpus`. Other changes need a stopped VM.
    pub vcpus: Option<u32>,
    /// Number of vCPUs up to which `vcpus` can be raised while the VM runs, from `vcpus` to 128; null removes it. Can be
    /// changed only while the VM is stopped.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub max_vcpus: Option<u32>,
    /// Memory size, in MiB. Can be changed only while the VM is stopped, and resets the balloon target.
    pub memory_mib: Option<u64>,
    /// CPU profile: `cluster`, `baseline`, `x86-64-v2`, `x86-64-v3` or `host`. Can be changed only while the VM is
    /// stopped.
    pub cpu_profile: Option<String>,
    /// Boot mode. Can be changed only while the VM is stopped.
    pub boot: Option<BootMode>,
    /// Devices that the firmware tries, in this order, from the next boot on; null or an empty list selects `disk`, then
    /// `cdrom`. If `disk` is omitted, it is tried last.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub boot_order: Option<Vec<BootDevice>>,
    /// Device that the firmware tries first at the next boot only; null withdraws it.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<BootDevice>)]
    pub boot_once: Option<Option<BootDevice>>,
    /// Volume of the disk that boots first, from the next boot on. The other disks keep their order, and all keep their
    /// slots.
    pub boot_disk: Option<String>,
    /// Name of the ISO image to insert; null ejects the CD. A running VM must have a CD-ROM drive; a stopped one gets it.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub cdrom: Option<String>,
    /// Name of the kernel image; null boots the VM from its first disk. Can be changed only while the VM is stopped.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub kernel: Option<String>,
    /// Name of the initrd image; null removes it. Requires a kernel. Can be changed only while the VM is stopped.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub initrd: Option<String>,
    /// Kernel command line, at most 2048 bytes; null removes it. Can be changed only while the VM is stopped.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub cmdline: Option<String>,
    /// Changes to the cloud-init configuration, which add a seed disk if the VM has none; null removes the seed disk.
    /// Can be changed only while the VM is stopped.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<CloudInitChange>)]
    pub cloud_init: Option<Option<CloudInitChange>>,
    /// Memory that the guest should keep, in MiB; from 16 to the memory size of the VM. Requires a balloon.
    pub memory_target_mib: Option<u64>,
    /// Restart policy.
    pub restart: Option<RestartPolicy>,
    /// Priority for placement when capacity is short.
    pub priority: Option<Priority>,
    /// Start the VM again if it was running when its host lost power or rebooted, whatever `restart` is.
    pub autostart: Option<bool>,
    /// Whether the VM has a port for qemu-guest-agent. Can be changed only while the VM is stopped.
    pub guest_agent: Option<bool>,
    /// Changes to the migration policy, which apply from the next migration on; null resets all its fields.
    #[serde(default, deserialize_with = "MigrationPolicyChange::null_as_reset")]
    pub migration_policy: Option<MigrationPolicyChange>,
    /// Changes to the rate limits of disks and NICs, which also apply to a running VM.
    #[serde(default)]
    pub io_limits: Vec<IoLimitsChange>,
    /// Name of the only host on which the VM starts, effective from the next start; null lets placement choose.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub host: Option<String>,
    /// Placement rules as text, such as `apart db (preferred)`, that replace all current rules. Cannot be combined with
    /// `placement_rules`.
    pub rules: Option<Vec<String>>,
    /// Placement rules that replace all current rules. Cannot be combined with `rules`.
    pub placement_rules: Option<Vec<NewPlacementRule>>,
    /// Add the rules to the current ones instead. Not available in JSON.
    #[serde(skip)]
    pub keep_rules: bool,
    /// Labels to set or remove. Other labels stay unchanged.
    #[serde(default)]
    #[schema(required = false)]
    pub labels: LabelChange,
    /// Free text for people, at most 2048 bytes, that replaces the current note; null removes it.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub note: Option<String>,
    /// Whether the cluster refuses to delete the VM, and to replace or abandon the data of its writable disks.
    pub protected: Option<bool>,
}

impl VmChange {
    /// The request that changes the VM `vm`.
    pub fn request(self, vm: String) -> Result<v1::UpdateVmRequest, ApiError> {
        let Self {
            vcpus,
            max_vcpus,
            memory_mib,
            cpu_profile,
            boot,
            boot_order,
            boot_once,
            boot_disk,
            cdrom,
            kernel,
            initrd,
            cmdline,
            cloud_init,
            memory_target_mib,
            restart,
            priority,
            autostart,
            guest_agent,
            migration_policy,
            io_limits,
            host,
            rules,
            placement_rules: rule_objects,
            keep_rules,
            labels,
            note,
            protected,
        } = self;
        // To the cluster, 0 means "unchanged" or "all of the memory".
        for (field, value) in [
            ("vcpus", vcpus.map(u64::from)),
            ("memory_mib", memory_mib),
            ("memory_target_mib", memory_target_mib),
        ] {
            if value == Some(0) {
                return Err(invalid(
                    field,
                    format!("{field} is 0; give a larger value, or omit the key"),
                ));
            }
        }
        if boot_disk.as_deref() == Some("") {
            return Err(invalid(
                "boot_disk",
                "boot_disk is empty; name a volume of the VM, or omit the key",
            ));
        }
        let rules = placement_rules(rules, rule_objects)?;
        let (set_labels, remove_labels) = labels.split();
        // To the cluster, an empty order means "unchanged".
        let boot_order = boot_order.map(|order| match order.is_empty() {
            true => drover_proto::boot::DEFAULT_ORDER.map(i32::from).to_vec(),
            false => BootDevice::numbers(order),
        });
        Ok(v1::UpdateVmRequest {
            request_id: String::new(),
            vm,
            vcpus: vcpus.unwrap_or_default(),
            max_vcpus,
            memory_mib: memory_mib.unwrap_or_default(),
            cpu_profile: cpu_profile.unwrap_or_default(),
            boot: boot.map(v1::BootMode::from).unwrap_or_default().into(),
            boot_order: boot_order.unwrap_or_default(),
            boot_once: boot_once.map(BootDevice::number),
            boot_disk: boot_disk.unwrap_or_default(),
            cdrom,
            cdrom_url: String::new(),
            kernel,
            initrd,
            cmdline,
            clear_cloud_init: matches!(cloud_init, Some(None)),
            cloud_init: cloud_init.flatten().map(v1::CloudInitChange::from),
            memory_target_mib,
            restart: restart.map(v1::RestartPolicy::from).unwrap_or_default().into(),
            autostart,
            guest_agent,
            migration_policy: migration_policy.map(v1::MigrationPolicyChange::from),
            io_limits: io_limits.into_iter().map(v1::IoLimitsChange::from).collect(),
            priority: priority.map(v1::VmPriority::from).unwrap_or_default().into(),
            host,
            clear_rules: rules.is_some() && !keep_rules,
            rules: rules.unwrap_or_default(),
            set_labels,
            remove_labels,
            note,
            protected,
        })
    }
}

/// Changes to the cloud-init configuration of a VM. Absent fields stay unchanged. A change of any field except
/// `hostname` makes cloud-init set the guest up again.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CloudInitChange {
    /// User data for cloud-init, at most 16 KiB; null removes it. It may contain secrets, so REST answers never include
    /// it.
    #[serde(default, deserialize_with = "text_as_bytes")]
    #[schema(value_type = Option<String>, write_only)]
    pub user_data: Option<Vec<u8>>,
    /// Host name of the guest; null selects the name of the VM.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub hostname: Option<String>,
    /// Public SSH keys, as lines of `authorized_keys`, that replace all current ones; null removes them.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub ssh_keys: Option<Vec<String>>,
    /// Network configuration for cloud-init, at most 8 KiB; null selects the generated one.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub network_config: Option<String>,
}

/// Its user data may hold secrets.
impl std::fmt::Debug for CloudInitChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CloudInitChange").finish_non_exhaustive()
    }
}

impl From<CloudInitChange> for v1::CloudInitChange {
    fn from(change: CloudInitChange) -> Self {
        let CloudInitChange {
            user_data,
            hostname,
            ssh_keys,
            network_config,
        } = change;
        // The cluster clears an option before it sets it, so an empty value removes it.
        Self {
            clear_user_data: user_data.is_some(),
            clear_hostname: hostname.is_some(),
            clear_ssh_keys: ssh_keys.is_some(),
            clear_network_config: network_config.is_some(),
            set: Some(v1::CloudInit {
                user_data: user_data.unwrap_or_default(),
                hostname: hostname.unwrap_or_default(),
                ssh_keys: ssh_keys.unwrap_or_default(),
                network_config: network_config.unwrap_or_default(),
                user_data_bytes: 0,
            }),
        }
    }
}

fn text_as_bytes<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Vec<u8>>, D::Error> {
    let text: Option<String> = null_as_empty(input)?;
    Ok(text.map(String::into_bytes))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn request(body: Value) -> v1::UpdateVmRequest {
        let change: VmChange = from_value(body).unwrap();
        change.request("web".to_owned()).unwrap()
    }

    #[test]
    fn null_removes_a_setting_and_an_absent_key_keeps_it() {
        let update = request(json!({"kernel": "linux", "initrd": null, "host": null, "rules": []}));
        let expected = v1::UpdateVmRequest {
            vm: "web".to_owned(),
            kernel: Some("linux".to_owned()),
            initrd: Some(String::new()),
            host: Some(String::new()),
            clear_rules: true,
            ..v1::UpdateVmRequest::default()
        };
        assert_eq!(update, expected);
        assert!(request(json!({"cloud_init": null})).clear_cloud_init);

        let update = request(json!({"cloud_init": {"user_data": "#!/bin/sh", "ssh_keys": null}}));
        assert!(!update.clear_cloud_init);
        let cloud = update.cloud_init.unwrap();
        assert!(cloud.clear_ssh_keys && !cloud.clear_hostname && !cloud.clear_network_config);
        assert_eq!(cloud.set.unwrap().user_data, b"#!/bin/sh");
    }

    #[test]
    fn a_size_of_zero_is_refused_and_not_ignored() {
        for field in ["vcpus", "memory_mib", "memory_target_mib"] {
            let change: VmChange = from_value(json!({field: 0})).unwrap();
            assert_eq!(change.request("web".to_owned()).unwrap_err().field, field);
        }
    }

    #[test]
    fn no_log_has_user_data() {
        let change: CloudInitChange = from_value(json!({"user_data": "password: x"})).unwrap();
        assert_eq!(format!("{change:?}"), "CloudInitChange { .. }");
    }
}
