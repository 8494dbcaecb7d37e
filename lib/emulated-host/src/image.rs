//! The host's root: an initramfs with busybox, modules, and programs with the libraries that they need.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::archive::Archive;
use crate::command::text;
use crate::inside::SERVE;
use crate::packages::entries;
use crate::{Error, Kernel, Module, Token, Tools, cr8};

/// What `/dev/kvm` of an SVM host needs, the way outside, disks, and all that hosts' networks are made of.
const MODULES: [&str; 27] = [
    "kvm-amd",
    "virtio_pci",
    "virtio_net",
    "virtio_blk",
    "tun",
    "bridge",
    "veth",
    "vxlan",
    "8021q",
    "loop",
    "nf_tables",
    "nft_meta_bridge",
    "nft_reject_bridge",
    "nft_reject_inet",
    "nft_limit",
    "nft_log",
    "nft_ct",
    "nft_chain_nat",
    "nft_masq",
    "nft_nat",
    "nft_socket",
    "nft_fwd_netdev",
    "nft_connlimit",
    "nft_numgen",
    "nf_conntrack_bridge",
    "nf_conntrack_netlink",
    "overlay",
];

/// The firmware for guests, from Debian's packages ovmf and seabios. The host has those files that this machine has.
const FIRMWARE: [&str; 4] = [
    "/usr/share/OVMF/OVMF_CODE_4M.fd",
    "/usr/share/OVMF/OVMF_VARS_4M.fd",
    "/usr/share/seabios/bios-256k.bin",
    "/usr/share/seabios/vgabios-ramfb.bin",
];

/// KVM's module as the distribution signed it, for a kernel that rejects the changed one.
const SIGNED_KVM: &str = "modules/signed-kvm-amd.ko";
/// The consequence of an unchanged module.
const NO_UEFI: &str = "a VM with UEFI firmware will crash the emulated host";

/// The first program. The initramfs itself cannot be left by pivot_root(2), as a VMM does that steps into its sandbox: all goes
/// on in a mount of it.
const INIT: &str = "#!/bin/sh
/bin/busybox mkdir -p /host
/bin/busybox mount -o bind / /host
exec /bin/busybox chroot /host /begin
";

/// What goes on there, and by the environment knows where it is: file systems, KVM, the network that leads outside, then the service that runs programs. This shell is
/// the parent of whatever loses its own, and reaps it.
const BEGIN: &str = "#!/bin/sh
/bin/busybox mkdir -p /proc /sys /dev /tmp /run /root /mnt /usr/sbin /usr/bin /sbin /var/tmp
/bin/busybox --install -s /bin
export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root DROVER_EMULATED_HOST=1
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t cgroup2 groups /sys/fs/cgroup
mount -t devtmpfs dev /dev
mkdir -p /dev/pts /dev/shm
mount -t devpts pts /dev/pts
mount -t tmpfs shm /dev/shm
ln -sf /proc/self/fd /dev/fd
for module in $(cat /modules/order); do insmod /modules/$module || echo \"insmod $module failed\"; done
ip link set lo up
ip addr add 10.0.2.15/24 dev eth0
ip link set eth0 up
ip route add default via 10.0.2.2
hostname emulated-host
";

/// Users that programs look for.
const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n";
const GROUP: &str = "root:x:0:\nnogroup:x:65534:\n";
const HOSTS: &str = "127.0.0.1 localhost\n::1 localhost\n";
/// QEMU passes its questions on to the name servers of this machine.
const RESOLV_CONF: &str = "nameserver 10.0.2.3\n";

/// A file or folder of this machine that lies in the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Copied {
    /// Here.
    pub outside: PathBuf,
    /// There, absolute.
    pub inside: PathBuf,
}

impl Copied {
    /// At the same path.
    #[must_use]
    pub fn same(path: impl Into<PathBuf>) -> Self {
        let outside = path.into();
        let inside = outside.clone();
        Self { outside, inside }
    }

    /// At another one.
    #[must_use]
    pub fn new(outside: impl Into<PathBuf>, inside: impl Into<PathBuf>) -> Self {
        Self {
            outside: outside.into(),
            inside: inside.into(),
        }
    }
}

/// A host's initramfs.
pub(crate) struct Image {
    pub bytes: Vec<u8>,
    /// Why the host cannot run UEFI firmware, if it cannot.
    pub warning: Option<String>,
}

/// The initramfs of a host that is served by `server`, a program that calls [`crate::inside::serve`].
pub(crate) fn build(
    kernel: &Kernel,
    tools: &Tools,
    server: &Path,
    token: &Token,
    copied: &[Copied],
) -> Result<Image, Error> {
    let mut archive = Archive::new();
    let begin = format!(
        "{BEGIN}test -c /dev/kvm || {{ insmod /{SIGNED_KVM} && echo 'warning: the kernel rejects the changed kvm-amd: {NO_UEFI}'; }}\n\
         /bin/emulated-host-server {SERVE}\npoweroff -f\n"
    );
    archive
        .file("init", INIT.as_bytes())
        .file("begin", begin.as_bytes())
        .file("token", token.text().as_bytes())
        .file("etc/passwd", PASSWD.as_bytes())
        .file("etc/group", GROUP.as_bytes())
        .file("etc/hosts", HOSTS.as_bytes())
        .file("etc/resolv.conf", RESOLV_CONF.as_bytes())
        .link("bin/sh", "busybox");
    // From Linux 6.2 on, named counters are part of nf_tables.
    let with_counters = [MODULES.as_slice(), &["nft_objref"]].concat();
    let mut modules = kernel
        .modules(&with_counters)
        .or_else(|_| kernel.modules(&MODULES))?;
    let warning = intercept_cr8(&mut modules, &mut archive)
        .err()
        .map(|why| format!("cannot change the module kvm-amd ({why}): {NO_UEFI}"));
    add_modules(&mut archive, &modules);
    // It changes the path of every bridged packet, so only the tests that need it load it.
    if let Some(module) = kernel.modules(&["br_netfilter"]).unwrap_or_default().pop() {
        archive.file("modules/br_netfilter.ko", &module.content);
    }
    let mut all = vec![
        Copied::new(&tools.busybox, "/bin/busybox"),
        Copied::new(server, "/bin/emulated-host-server"),
    ];
    all.extend_from_slice(copied);
    let firmware = FIRMWARE.into_iter().filter(|file| Path::new(file).exists());
    all.extend(firmware.map(Copied::same));
    add_programs(&mut archive, &all)?;
    let bytes = archive.finish();
    Ok(Image { bytes, warning })
}

/// Changes KVM's module among `modules` as [`cr8`] describes, and adds the original to the archive.
fn intercept_cr8(modules: &mut [Module], archive: &mut Archive) -> Result<(), String> {
    let kvm = modules.iter_mut().find(|module| module.name == cr8::MODULE);
    let kvm = kvm.ok_or("it is built into the kernel")?;
    let changed = cr8::with_intercept(&kvm.content)?;
    archive.file(SIGNED_KVM, &std::mem::replace(&mut kvm.content, changed));
    Ok(())
}

/// Adds modules and the list that says in which order they are loaded.
pub fn add_modules(archive: &mut Archive, modules: &[Module]) {
    let mut order = String::new();
    for module in modules {
        let file = format!("{}.ko", module.name);
        archive.file(&format!("modules/{file}"), &module.content);
        order += &file;
        order += "\n";
    }
    archive.file("modules/order", order.as_bytes());
}

/// Adds files and folders, and the shared libraries of the programs among them by the paths that they are looked for at.
///
/// # Errors
/// A file cannot be read, or this machine lacks a program's library.
pub fn add_programs(archive: &mut Archive, copied: &[Copied]) -> Result<(), Error> {
    let mut files = Vec::new();
    for Copied { outside, inside } in copied {
        find_files(outside, inside, &mut files)?;
    }
    let mut added = BTreeSet::new();
    let mut libraries = BTreeSet::new();
    for Copied { outside, inside } in files {
        if added.insert(inside.clone()) {
            add(archive, &inside, &outside)?;
            libraries.extend(libraries_of(&outside)?);
        }
    }
    for library in libraries.difference(&added) {
        add(archive, library, library)?;
    }
    Ok(())
}

fn add(archive: &mut Archive, inside: &Path, outside: &Path) -> Result<(), Error> {
    let path = inside.to_string_lossy();
    let added = archive.copy(path.trim_start_matches('/'), outside);
    added.map(drop).map_err(Error::io(outside))
}

fn find_files(outside: &Path, inside: &Path, files: &mut Vec<Copied>) -> Result<(), Error> {
    if !outside.is_dir() {
        files.push(Copied::new(outside, inside));
        return Ok(());
    }
    for entry in entries(outside)? {
        let name = entry.file_name().unwrap_or_default().to_owned();
        find_files(&entry, &inside.join(name), files)?;
    }
    Ok(())
}

/// The shared libraries of a program and its loader; none of a file that is no dynamic program.
fn libraries_of(program: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut magic = [0; 4];
    let is_elf = File::open(program)
        .and_then(|mut file| file.read_exact(&mut magic))
        .is_ok()
        && magic == *b"\x7fELF";
    let is_runnable = || {
        use std::os::unix::fs::PermissionsExt;
        fs::metadata(program).is_ok_and(|meta| meta.permissions().mode() & 0o111 != 0)
    };
    if !is_elf || !is_runnable() {
        return Ok(Vec::new());
    }
    // It fails for a static program. The host searches only the default folders for libraries.
    let Ok(lines) = text(Command::new("ldd").arg(program).env_remove("LD_LIBRARY_PATH")) else {
        return Ok(Vec::new());
    };
    libraries_in(&lines).map_err(|line| Error::NoLibrary {
        program: program.display().to_string(),
        line,
    })
}

/// The paths in what `ldd` prints: `libc.so.6 => /lib/…/libc.so.6 (0x…)`, or `/lib64/ld-linux-x86-64.so.2 (0x…)`.
fn libraries_in(lines: &str) -> Result<Vec<PathBuf>, String> {
    if let Some(missing) = lines.lines().find(|line| line.contains("not found")) {
        return Err(missing.trim().to_owned());
    }
    let path = |line: &str| {
        line.split_whitespace()
            .find(|word| word.starts_with('/'))
            .map(PathBuf::from)
    };
    Ok(lines.lines().filter_map(path).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_are_read_from_ldd_and_a_missing_one_is_named() {
        let lines =
            "\tlinux-vdso.so.1 (0x0)\n\tlibc.so.6 => /lib/x/libc.so.6 (0x0)\n\t/lib64/ld.so.2 (0x0)\n";
        let paths = ["/lib/x/libc.so.6", "/lib64/ld.so.2"].map(PathBuf::from);
        assert_eq!(libraries_in(lines).unwrap(), paths);
        assert_eq!(
            libraries_in("\tlibz.so.1 => not found\n").unwrap_err(),
            "libz.so.1 => not found"
        );
    }

    #[test]
    fn a_kvm_module_that_cannot_be_changed_is_kept() {
        let module = Module {
            name: cr8::MODULE.to_owned(),
            content: b"unknown format".to_vec(),
        };
        let mut modules = [module.clone()];
        assert!(intercept_cr8(&mut modules, &mut Archive::new()).is_err());
        assert_eq!(modules, [module]);
    }

    #[test]
    fn a_folder_is_copied_whole_and_a_program_with_its_libraries() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("sub")).unwrap();
        fs::write(folder.path().join("sub/text"), "some words").unwrap();
        let mut archive = Archive::new();
        let myself = std::env::current_exe().unwrap();
        let copied = [
            Copied::new(folder.path(), "/data"),
            Copied::new(&myself, "/bin/test"),
        ];
        add_programs(&mut archive, &copied).unwrap();
        let bytes = archive.finish();
        for name in ["data/sub/text", "bin/test", "libc.so.6"] {
            let name = name.as_bytes();
            assert!(bytes.windows(name.len()).any(|window| window == name));
        }
    }
}
