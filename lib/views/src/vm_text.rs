//! The lines and sentences in which `ctl` describes a VM.

use std::iter::once;

use crate::boot::BootMode;
use crate::port_forward::VmForwardView;
use crate::reason::ReasonView;
use crate::text::prefixed;
use crate::vm::{CloudView, DiskView, LeftBehindView, NicView, SpecView, VmState, VmView};
use crate::wire::some;

impl LeftBehindView {
    /// The objects in a line: `volume data, snapshot s1`; `None` if there are none.
    pub fn line(&self) -> Option<String> {
        let volumes = self.volumes.iter().map(|name| format!("volume {name}"));
        let snapshots = self.snapshots.iter().map(|id| format!("snapshot {id}"));
        some(volumes.chain(snapshots).collect::<Vec<_>>().join(", "))
    }
}

impl SpecView {
    /// The text after the number of vCPUs, such as ` (up to 8)`; empty without a maximum.
    fn vcpu_maximum(&self) -> String {
        self.max_vcpus
            .map_or_else(String::new, |maximum| format!(" (up to {maximum})"))
    }
}

impl CloudView {
    /// The configuration of the VM `vm` in a line.
    fn line(&self, vm: &str) -> String {
        let (bytes, keys) = (self.user_data_bytes, self.ssh_keys.len());
        let hostname = self.hostname.as_deref().unwrap_or(vm);
        let network = self.own_network_config.then_some(", custom network-config");
        let network = network.unwrap_or_default();
        format!("{bytes} bytes of user data, hostname {hostname}, {keys} SSH keys{network}")
    }
}

impl NicView {
    /// The NIC in a line: `lan 52:54:00:00:00:01 10.1.0.7`.
    pub fn line(&self) -> String {
        let listed = |title: &str, values: &[String]| {
            (!values.is_empty()).then(|| format!("({title}: {})", values.join(" ")))
        };
        let further = listed(
            "also",
            &[self.addresses.as_slice(), self.macs.as_slice()].concat(),
        );
        let vlans = listed("VLANs", &self.vlans);
        let others = self.seen.iter().filter(|seen| self.ip.as_ref() != Some(seen));
        let seen = listed("seen", &others.cloned().collect::<Vec<_>>());
        let parts = [
            Some(self.network.as_str()),
            self.mac.as_deref(),
            self.ip.as_deref(),
            further.as_deref(),
            vlans.as_deref(),
            seen.as_deref(),
            self.link_down.then_some("(link down)"),
            self.unplugged.then_some("(unplugged)"),
            (self.detaching && !self.unplugged).then_some("(detaching)"),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }
}

impl DiskView {
    /// The disk in a line: `base (boot) (read-only)`.
    fn line(&self, boot_disk: Option<&str>) -> String {
        let role = if boot_disk == Some(self.volume.as_str()) {
            " (boot)"
        } else {
            ""
        };
        let mode = if self.read_only { " (read-only)" } else { "" };
        let error = self.error.as_ref().map(|why| format!(" ({why})"));
        let detaching = if self.detaching { " (detaching)" } else { "" };
        format!(
            "{}{role}{mode}{detaching}{}",
            self.volume,
            error.unwrap_or_default()
        )
    }
}

impl VmView {
    /// The memory in a line: `256 MiB, balloon target 128 MiB, guest has 200 MiB`.
    pub fn memory_line(&self) -> String {
        let SpecView {
            memory_mib,
            memory_target_mib,
            ..
        } = self.spec;
        let mut line = format!("{memory_mib} MiB");
        if self.spec.balloon && (memory_target_mib != memory_mib || self.memory.is_some()) {
            line += &format!(", balloon target {memory_target_mib} MiB");
        }
        match self.memory {
            Some(memory) if memory.driver => line += &format!(", guest has {} MiB", memory.actual_mib),
            Some(_) => line += "; the guest has no balloon driver",
            None => {}
        }
        line
    }

    /// The kernel's image, the boot disk as `disk:root`, or the firmware as `(uefi)`.
    pub fn boot_source(&self) -> Option<String> {
        if matches!(self.spec.boot, BootMode::Uefi | BootMode::Bios) {
            return Some(format!("({})", self.spec.boot));
        }
        let disk = self
            .spec
            .boot_disk
            .as_ref()
            .map(|volume| format!("disk:{volume}"));
        self.spec.kernel.clone().or(disk)
    }

    /// The boot settings in a line: `uefi, order disk,cdrom, next boot from cdrom, variables in volume vm1-efivars`.
    fn boot_line(&self) -> String {
        let spec = &self.spec;
        let order: Vec<&str> = spec.boot_order.iter().map(|device| device.as_str()).collect();
        let parts = [
            Some(spec.boot.to_string()),
            (spec.boot != BootMode::Direct).then(|| format!("order {}", order.join(","))),
            spec.boot_once.map(|device| format!("next boot from {device}")),
            (spec.uefi_variables.as_ref()).map(|volume| format!("variables in volume {volume}")),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }

    /// The CD-ROM drive in a line.
    fn cdrom_line(&self) -> String {
        match (&self.spec.cdrom, &self.cdrom_problem) {
            _ if !self.spec.cd_drive => "no drive".to_owned(),
            (None, _) => "empty".to_owned(),
            (Some(image), None) => image.clone(),
            (Some(image), Some(problem)) => format!("{image} (not in the drive: {})", problem.line()),
        }
    }

    /// The I/O limits in a line: `each disk: 500 IOPS; data: 20 MiB/s`; `None` if it has none.
    pub fn io_limits_line(&self) -> Option<String> {
        let spec = &self.spec;
        let disks = spec.disks.iter().map(|disk| (disk.volume.as_str(), disk.limits));
        let disks = once(("each disk", spec.disk_limits)).chain(disks);
        let nics = spec
            .nics
            .iter()
            .map(|nic| (nic.mac.as_deref().unwrap_or_default(), nic.limits));
        let nics = once(("each NIC", spec.nic_limits)).chain(nics);
        let mut parts: Vec<_> = disks
            .filter_map(|(name, limits)| Some(limits?.line_within(spec.disk_limits, name, "IOPS")))
            .collect();
        parts.extend(
            nics.filter_map(|(name, limits)| Some(limits?.line_within(spec.nic_limits, name, "frames/s"))),
        );
        if self.io_limits_ignored {
            parts.push(format!(
                "NOT ENFORCED: upgrade the host, then run `ctl vm upgrade {}`",
                self.name
            ));
        }
        some(parts.join("; "))
    }

    /// The rows of `ctl vm show` for the configuration: label and value, which is `-` for none.
    pub fn spec_rows(&self) -> Vec<(&'static str, String)> {
        let spec = &self.spec;
        let dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        let list = |items: &[String], separator: &str| dash(some(items.join(separator)));
        let disks: Vec<_> = spec
            .disks
            .iter()
            .map(|disk| disk.line(spec.boot_disk.as_deref()))
            .collect();
        let nics: Vec<_> = spec.nics.iter().map(NicView::line).collect();
        let cloud_init = spec.cloud_init.as_ref().map(|cloud| cloud.line(&self.name));
        let lease = match self.without_lease {
            true => {
                "none: the VM runs on without controllers, and fails over only after its host is confirmed to be off"
            }
            false => "that of its host",
        };
        let place = (self.own_host_only.as_ref()).map_or("", |_| ", only on its own host");
        let virtio = if spec.virtio_console { ", virtio" } else { "" };
        let mut rows = vec![
            ("vcpus", format!("{}{}", spec.vcpus, spec.vcpu_maximum())),
            ("memory", self.memory_line()),
            ("boot", self.boot_line()),
            ("kernel", dash(self.boot_source())),
            ("initrd", dash(spec.initrd.clone())),
            ("cmdline", spec.cmdline.clone()),
            ("cpu profile", spec.cpu_profile.clone()),
            ("cpu features", list(&self.optional_cpu_features, " ")),
            (
                "restart",
                format!("{}{place} ({} so far)", spec.restart, self.restarts),
            ),
            ("autostart", if spec.autostart { "yes" } else { "no" }.to_owned()),
            ("priority", spec.priority.to_string()),
            ("lease", lease.to_owned()),
            ("disks", list(&disks, ", ")),
            ("cdrom", self.cdrom_line()),
            ("nics", list(&nics, ", ")),
            ("cloud-init", dash(cloud_init)),
            ("console", format!("serial port{virtio}")),
            ("vsock", if spec.vsock { "yes" } else { "no" }.to_owned()),
            ("pinned to", dash(spec.host.clone())),
            ("rules", list(&spec.rules, ", ")),
            ("broken rules", list(&self.broken_rules, "; ")),
        ];
        match &self.guest {
            Some(guest) => rows.extend(guest.rows()),
            None => rows.push((
                "guest agent",
                if spec.guest_agent { "yes" } else { "no" }.to_owned(),
            )),
        }
        rows.extend(
            spec.nics
                .iter()
                .filter_map(|nic| Some(("nic problem", nic.problem.clone()?))),
        );
        let forwards: Vec<_> = self.forwards.iter().map(VmForwardView::line).collect();
        rows.extend(some(forwards.join(", ")).map(|forwards| ("forwards", forwards)));
        rows.extend((self.no_failover.as_ref()).map(|why| ("no failover", why.message.clone())));
        rows.extend((self.last_crash.as_ref()).map(|crash| ("last crash", crash.line())));
        let path_of = |disk: &DiskView| Some(format!("{}: {}", disk.volume, disk.io_path.as_ref()?));
        let paths: Vec<_> = spec.disks.iter().filter_map(path_of).collect();
        rows.extend(some(paths.join("; ")).map(|paths| ("i/o paths", paths)));
        rows.extend(self.io_limits_line().map(|limits| ("i/o limits", limits)));
        rows.extend(spec.migration_policy.row());
        rows.extend(some(spec.labels.join(", ")).map(|labels| ("labels", labels)));
        rows.extend(spec.protected.then(|| ("protected", "yes".to_owned())));
        rows.extend(spec.note.clone().map(|note| ("note", note)));
        rows
    }

    /// The main settings in a sentence: `vm1: 2 vCPUs, 256 MiB, restart never, priority normal, on host1 only`.
    pub fn shape(&self) -> String {
        let SpecView {
            vcpus,
            memory_mib,
            restart,
            priority,
            host,
            rules,
            ..
        } = &self.spec;
        let host = host
            .as_ref()
            .map_or_else(String::new, |host| format!(", on {host} only"));
        let rules = match rules.as_slice() {
            [] => String::new(),
            rules => format!(", {}", rules.join(", ")),
        };
        let autostart = if self.spec.autostart { ", autostart" } else { "" };
        let protected = if self.spec.protected { ", protected" } else { "" };
        let unit = if *vcpus == 1 { "vCPU" } else { "vCPUs" };
        format!(
            "{}: {vcpus} {unit}{}, {memory_mib} MiB, restart {restart}{autostart}, priority {priority}{host}{rules}{protected}",
            self.name,
            self.spec.vcpu_maximum()
        )
    }

    /// State and placement in a sentence: `vm1 is running on host1 (epoch 3)`.
    pub fn sentence(&self) -> String {
        use VmState::{Paused, Running, Starting, Stopping, Unknown};
        let place = match (&self.placement.host, self.state) {
            (Some(host), Starting | Running | Paused | Stopping | Unknown) => {
                format!(" on {host} (epoch {})", self.placement.epoch)
            }
            _ => String::new(),
        };
        let reason = prefixed(": ", self.reason.as_ref().map(ReasonView::line));
        let restore = match (&self.restoring_backup, &self.operation) {
            (Some(backup), Some(id)) => format!("; operation {id} is restoring it from backup {backup}"),
            _ => String::new(),
        };
        format!("{} is {}{place}{reason}{restore}", self.name, self.state)
    }
}
