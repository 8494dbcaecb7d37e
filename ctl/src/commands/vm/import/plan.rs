//! What an import creates of a descriptor's VM, given the options. It is also the output of a dry run.

use clap::ValueEnum;
use drover_ovf::{BootDevice, Definition, FileRef, Firmware, Member, Nic, Package, Verifier};
use drover_proto::v1;
use drover_views::requests::NewVm;
use drover_views::units::bytes;
use drover_views::{BootMode, RestartPolicy};
use serde::{Serialize, Serializer};
use tokio::fs::File;
use tokio::io::{AsyncReadExt, Take};

use super::ImportArgs;
use crate::failure::{CliError, Result};
use crate::output::Detailed;

/// The pool of volumes for which none is named.
pub const DEFAULT_POOL: &str = "default";

/// Maximum number of files that a refusal names.
const FILES_SHOWN_MAX: usize = 16;
/// Longest name of a VM or a volume.
const NAME_BYTES_MAX: usize = 63;
/// Endings by which hosts know that an image must have the signature of this format.
const FORMATS: [&str; 5] = ["vmdk", "vhd", "vhdx", "vdi", "qcow2"];
/// Endings by which hosts know a compressed image.
const COMPRESSIONS: [&str; 3] = ["gz", "xz", "zst"];

const VIRTIO_WARNING: &str = "the guest gets virtio disks and NICs with other names (/dev/vda); its initramfs needs the drivers virtio_pci and virtio_blk";
const AUTO_WARNING: &str =
    "the descriptor names no firmware, so the first disk decides at the first start; pass --boot to choose";
const UEFI_WARNING: &str = "UEFI boot entries are not imported; if the guest does not boot, choose its boot loader in the firmware's menu (`ctl vm screen`)";

/// A part of a VM that cannot be imported, and that the guest or its owner may depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Loss {
    SecureBoot,
    Tpm,
    DetachedDisks,
}

/// The VM to create.
#[derive(Serialize)]
pub struct Plan {
    pub name: String,
    /// The deployment configuration, if the descriptor has any.
    pub configuration: Option<String>,
    pub vcpus: u32,
    pub memory_mib: u64,
    /// Restart policy; null for the cluster's default.
    pub restart: Option<RestartPolicy>,
    /// Whether the VM starts again after its host has lost power or rebooted.
    pub autostart: bool,
    pub boot: BootMode,
    /// Empty: the default order.
    pub boot_order: Vec<&'static str>,
    /// The same as values of `VmSpec.boot_order`.
    #[serde(skip)]
    boot_devices: Vec<i32>,
    pub pool: String,
    pub disks: Vec<PlannedDisk>,
    pub cdrom: Option<Source>,
    pub nics: Vec<PlannedNic>,
    pub ignored: Vec<String>,
    pub warnings: Vec<String>,
    /// Names the losses that the user has not accepted.
    #[serde(skip)]
    pub refusal: Option<String>,
}

#[derive(Serialize)]
pub struct PlannedDisk {
    pub volume: String,
    /// The descriptor's capacity in whole MiB. The volume is larger if the file's disk is.
    pub size_bytes: u64,
    /// `None`: the disk is empty.
    pub file: Option<Source>,
}

#[derive(Serialize)]
pub struct PlannedNic {
    pub network: String,
    /// `None`: the cluster assigns one.
    pub mac: Option<String>,
    pub ip: Option<String>,
    /// The network in the descriptor; `None` for an additional NIC.
    pub source_network: Option<String>,
}

/// A file of the package; in JSON its name.
pub struct Source {
    pub member: Member,
    /// The check that is still to be made.
    pub verifier: Option<Verifier>,
    is_gzip: bool,
}

impl Serialize for Source {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.member.name)
    }
}

impl Source {
    fn new(package: &Package, file: &FileRef, warnings: &mut Vec<String>) -> Result<Self> {
        let (member, verifier) = package.member(file)?;
        let (name, has) = (&member.name, member.extent.bytes);
        if verifier.is_none() {
            let other_size = file.size_bytes.filter(|size| *size != has);
            warnings.push(match other_size {
                Some(size) => {
                    format!("{name:?} has {has} bytes, but the descriptor says {size}; it may be damaged")
                }
                None => format!("{name:?} has no digest in a manifest, so damage may go unnoticed"),
            });
        }
        Ok(Self {
            member,
            verifier,
            is_gzip: file.is_gzip,
        })
    }

    pub fn open(&self) -> Result<Take<File>> {
        Ok(File::from_std(self.member.open()?).take(self.member.extent.bytes))
    }

    /// The ending for the name of this disk's image, such as "vmdk.gz".
    pub fn ending(&self) -> String {
        ending(&self.member.name, self.is_gzip)
    }
}

fn ending(name: &str, is_gzip: bool) -> String {
    let name = name.to_ascii_lowercase();
    let mut endings = name.rsplit('.').peekable();
    let compression = endings.next_if(|ending| COMPRESSIONS.contains(ending));
    let format = endings
        .next_if(|ending| FORMATS.contains(ending))
        .unwrap_or("raw");
    match compression.or(is_gzip.then_some("gz")) {
        Some(compression) => format!("{format}.{compression}"),
        None => format.to_owned(),
    }
}

impl Plan {
    pub fn new(args: &ImportArgs, package: &Package, vm: Definition) -> Result<Self> {
        let refusal = refusal(&vm, &args.without);
        let boot = args.boot.unwrap_or_else(|| boot_mode(&vm));
        let machine = vm.machine;
        let missing = |what: &str, option: &str| {
            CliError::usage(format!("the descriptor has no {what}; pass {option}"))
        };
        let name = args.name.clone().or_else(|| valid_name(&machine.name));
        let name = name.ok_or_else(|| missing("name with Latin letters or digits", "--name"))?;
        let memory_mib = args.memory.or(machine.memory_mib);
        let mut warnings = vec![VIRTIO_WARNING.to_owned()];
        match boot {
            BootMode::Uefi => warnings.push(UEFI_WARNING.to_owned()),
            BootMode::Auto if args.boot.is_none() => warnings.push(AUTO_WARNING.to_owned()),
            _ => {}
        }
        let mut source = |file: &Option<FileRef>| {
            let source = file
                .as_ref()
                .map(|file| Source::new(package, file, &mut warnings));
            source.transpose()
        };
        let mut disks = Vec::new();
        for (number, disk) in (1..).zip(&machine.disks) {
            disks.push(PlannedDisk {
                volume: volume_name(&name, number),
                size_bytes: whole_mib(disk.capacity_bytes),
                file: source(&disk.file)?,
            });
        }
        let cdrom = source(&machine.cd)?;
        let mut ignored = machine.ignored;
        let network_lacks = [(boot != BootMode::Uefi, "UEFI"), (args.nics.is_empty(), "a NIC")];
        let network_lacks = network_lacks
            .into_iter()
            .find_map(|(lacks, what)| lacks.then_some(what));
        let (boot_order, boot_devices) = boot_order(&vm.boot_order, boot, network_lacks, &mut ignored);
        for (at, nic) in machine.nics.iter().enumerate() {
            let name = format!("NIC {} in {:?}", at + 1, nic.network);
            match (args.nics.get(at), &nic.mac) {
                (None, Some(mac)) => ignored.push(format!("{name} with MAC {mac}: pass --nic NETWORK for it")),
                (None, None) => ignored.push(format!("{name}: pass --nic NETWORK for it")),
                (Some(asked), None) if asked.mac.is_none() && !args.new_macs => warnings.push(format!(
                    "{name} has no MAC in the descriptor and gets a new one; to keep the old one, pass --nic {}:mac=MAC",
                    asked.network
                )),
                (Some(_), _) => {}
            }
        }
        Ok(Self {
            name,
            configuration: machine.configuration,
            vcpus: args.vcpus.or(machine.vcpus).unwrap_or_else(NewVm::default_vcpus),
            memory_mib: memory_mib.ok_or_else(|| missing("memory size", "--memory"))?,
            restart: args.restart,
            autostart: args.autostart,
            boot,
            boot_order,
            boot_devices,
            pool: args.pool.as_deref().unwrap_or(DEFAULT_POOL).to_owned(),
            disks,
            cdrom,
            nics: nics(args, &machine.nics),
            ignored,
            warnings,
            refusal,
        })
    }

    /// The files to upload.
    pub fn sources(&mut self) -> impl Iterator<Item = &mut Source> {
        let disks = self.disks.iter_mut().flat_map(|disk| &mut disk.file);
        disks.chain(&mut self.cdrom)
    }

    /// The VM's specification, without the CD. The guest is configured already, so it gets no seed disk for cloud-init.
    pub fn spec(&self) -> v1::VmSpec {
        let disk = |(number, disk): (u32, &PlannedDisk)| v1::VmDisk {
            volume: disk.volume.clone(),
            // The default, the beginning of the volume's name, could be the same for all.
            serial: format!("disk{number}"),
            ..Default::default()
        };
        let nic = |nic: &PlannedNic| v1::VmNic {
            network: nic.network.clone(),
            mac: nic.mac.clone().unwrap_or_default(),
            ip: nic.ip.clone().unwrap_or_default(),
            ..Default::default()
        };
        v1::VmSpec {
            name: self.name.clone(),
            vcpus: self.vcpus,
            memory_mib: self.memory_mib,
            restart: self
                .restart
                .map(v1::RestartPolicy::from)
                .unwrap_or_default()
                .into(),
            autostart: self.autostart,
            boot: v1::BootMode::from(self.boot).into(),
            boot_order: self.boot_devices.clone(),
            disks: (1..).zip(&self.disks).map(disk).collect(),
            nics: self.nics.iter().map(nic).collect(),
            balloon: v1::Balloon::On.into(),
            guest_agent: true,
            ..Default::default()
        }
    }
}

/// The error for the losses that are not in `accepted`, if there are any.
fn refusal(vm: &Definition, accepted: &[Loss]) -> Option<String> {
    let shown = vm.detached_disks.len().min(FILES_SHOWN_MAX);
    let more = match vm.detached_disks.len() - shown {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    let disks = format!(
        "no disk of the VM uses the files {}{more}: to get volumes of them, unpack them and use `ctl image import`",
        vm.detached_disks[..shown].join(", ")
    );
    let losses = [
        (
            Loss::SecureBoot,
            "secure-boot",
            vm.has_secure_boot,
            "the VM has Secure Boot, which is not supported: its boot loader would run unverified",
        ),
        (
            Loss::Tpm,
            "tpm",
            vm.has_tpm,
            "the VM has a TPM, which is not supported: make sure that you have the passphrases of its encrypted disks",
        ),
        (
            Loss::DetachedDisks,
            "detached-disks",
            !vm.detached_disks.is_empty(),
            disks.as_str(),
        ),
    ];
    let (mut words, mut reasons) = (Vec::<&str>::new(), Vec::<&str>::new());
    for (loss, word, occurs, reason) in losses {
        words.extend(occurs.then_some(word));
        reasons.extend((occurs && !accepted.contains(&loss)).then_some(reason));
    }
    let (words, reasons) = (words.join(","), reasons.join("; "));
    (!reasons.is_empty()).then(|| format!("{reasons}; to import the VM anyway, pass --without {words}"))
}

fn boot_mode(vm: &Definition) -> BootMode {
    // Without a disk and a CD there is nothing that could decide.
    let has_medium = !vm.machine.disks.is_empty() || vm.machine.cd.is_some();
    match vm.machine.firmware {
        _ if has_medium && !vm.is_firmware_marked => BootMode::Auto,
        Firmware::Bios => BootMode::Bios,
        Firmware::Uefi => BootMode::Uefi,
    }
}

/// The entries of the descriptor's boot order that the VM can have, as words and as numbers. The others are added to `ignored`.
fn boot_order(
    described: &[BootDevice],
    boot: BootMode,
    network_lacks: Option<&str>,
    ignored: &mut Vec<String>,
) -> (Vec<&'static str>, Vec<i32>) {
    let mut order = Vec::new();
    for device in described {
        match device {
            BootDevice::Disk => order.push(("disk", i32::from(v1::BootDevice::Disk))),
            BootDevice::Cdrom => order.push(("cdrom", i32::from(v1::BootDevice::Cdrom))),
            BootDevice::Network => match network_lacks {
                None => order.push(("network", i32::from(v1::BootDevice::Network))),
                Some(what) => ignored.push(format!("network in the boot order: it needs {what}")),
            },
        }
    }
    if boot == BootMode::Direct && !order.is_empty() {
        order.clear();
        ignored.push("boot order: a direct boot always uses the first disk".to_owned());
    }
    order.into_iter().unzip()
}

fn nics(args: &ImportArgs, described: &[Nic]) -> Vec<PlannedNic> {
    let mut described = described.iter();
    let planned = args.nics.iter().map(|asked| {
        let original = described.next();
        let kept = original
            .and_then(|nic| nic.mac.clone())
            .filter(|_| !args.new_macs);
        PlannedNic {
            network: asked.network.clone(),
            mac: asked.mac.clone().or(kept),
            ip: asked.ip.clone(),
            source_network: original.map(|nic| nic.network.clone()),
        }
    });
    planned.collect()
}

/// A size rounded up as volumes need it.
pub fn whole_mib(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20).saturating_mul(1 << 20)
}

/// A VM's name from any text; `None` if nothing is left of it.
fn valid_name(text: &str) -> Option<String> {
    let words = text.split(|character: char| !character.is_ascii_alphanumeric());
    let mut name = words
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join("-");
    name.truncate(NAME_BYTES_MAX);
    Some(name.trim_end_matches('-').to_ascii_lowercase()).filter(|name| !name.is_empty())
}

fn volume_name(vm: &str, number: u32) -> String {
    let end = format!("-disk{number}");
    let start: String = vm.chars().take(NAME_BYTES_MAX - end.len()).collect();
    start + &end
}

impl Detailed for Plan {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields = vec![("name", self.name.clone())];
        fields.extend(self.configuration.clone().map(|id| ("configuration", id)));
        fields.push(("vcpus", self.vcpus.to_string()));
        fields.push(("memory", bytes(self.memory_mib.saturating_mul(1 << 20))));
        fields.extend(self.restart.map(|policy| ("restart", policy.to_string())));
        fields.extend(self.autostart.then(|| ("autostart", "yes".to_owned())));
        fields.push(("boot", self.boot.to_string()));
        fields.extend((!self.boot_order.is_empty()).then(|| ("boot order", self.boot_order.join(","))));
        for disk in &self.disks {
            let content = disk
                .file
                .as_ref()
                .map(|file| format!("from {}", file.member.name));
            let content = content.as_deref().unwrap_or("empty");
            let (volume, size, pool) = (&disk.volume, bytes(disk.size_bytes), &self.pool);
            fields.push(("disk", format!("{volume}, {size} in pool {pool}, {content}")));
        }
        fields.extend(self.cdrom.iter().map(|file| ("cdrom", file.member.name.clone())));
        for nic in &self.nics {
            let was = nic
                .source_network
                .as_ref()
                .map(|network| format!("was in {network:?}"));
            let (mac, was) = (
                nic.mac.as_deref().unwrap_or("new MAC"),
                was.as_deref().unwrap_or("added"),
            );
            fields.push(("nic", format!("{}, {mac}, {was}", nic.network)));
        }
        fields.extend(self.ignored.iter().map(|line| ("ignored", line.clone())));
        fields.extend(self.warnings.iter().map(|line| ("warning", line.clone())));
        fields
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_made_valid_and_leave_room_for_the_disks() {
        assert_eq!(valid_name(" Photon OS_5.0 (é)").as_deref(), Some("photon-os-5-0"));
        assert_eq!(valid_name("サーバー"), None);
        let long = valid_name(&format!("{} b", "a".repeat(62))).unwrap();
        assert_eq!(long, "a".repeat(62));
        assert_eq!(volume_name(&long, 12), format!("{}-disk12", "a".repeat(56)));
    }

    #[test]
    fn an_image_keeps_the_endings_that_hosts_rely_on() {
        for (name, is_gzip, expected) in [
            ("A.VMDK", false, "vmdk"),
            ("a.vmdk", true, "vmdk.gz"),
            ("a.vmdk.gz", true, "vmdk.gz"),
            ("a.img.xz", false, "raw.xz"),
            ("images/4711", false, "raw"),
        ] {
            assert_eq!(ending(name, is_gzip), expected);
        }
    }
}
