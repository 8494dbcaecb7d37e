//! QEMU and busybox: the installed ones, else from their packages; and QEMU's command line.

use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::{find, text};
use crate::packages::{missing_for, unpacked};
use crate::{Error, HostSpec, Kernel};

const QEMU: &str = "qemu-system-x86_64";
/// Where unpacked libraries lie.
const LIBRARIES: [&str; 3] = ["usr/lib/x86_64-linux-gnu", "lib/x86_64-linux-gnu", "usr/lib"];
/// Where unpacked firmware lies.
const FIRMWARE: [&str; 3] = ["usr/share/qemu", "usr/share/seabios", "usr/lib/ipxe/qemu"];

/// CPU features that are slow in emulation. With ERMS or FSRM, Linux and glibc copy and clear memory by string instructions,
/// which QEMU executes byte by byte. Five-level paging lengthens each page walk.
const WITHOUT_SLOW_FEATURES: &str = ",-erms,-fsrm,-la57";
/// Kernel parameters that save emulated work. Without random addresses, the processes of a program share its translated code.
const FAST_KERNEL: &str = " mitigations=off init_on_alloc=0 norandmaps cryptomgr.notests";

/// The programs that an emulated host is made with.
#[derive(Clone, Debug)]
pub struct Tools {
    /// A static busybox.
    pub busybox: PathBuf,
    qemu: PathBuf,
    /// The folder that QEMU was unpacked into, if it is not installed.
    unpacked: Option<PathBuf>,
    is_tuned: bool,
}

impl Tools {
    /// Finds them, or unpacks them into `cache`.
    ///
    /// # Errors
    /// One is neither installed nor can it be fetched.
    pub fn get(cache: &Path) -> Result<Self, Error> {
        let busybox = busybox(cache)?;
        if let Some(qemu) = find(QEMU) {
            return Ok(Self {
                busybox,
                qemu,
                unpacked: None,
                is_tuned: true,
            });
        }
        let root = unpack(cache, QEMU, "qemu-system-x86")?;
        link_installed_firmware(&root)?;
        Ok(Self {
            busybox,
            qemu: root.join("usr/bin").join(QEMU),
            unpacked: Some(root),
            is_tuned: true,
        })
    }

    /// Gives hosts all CPU features and the kernel's default settings. Such hosts are slower.
    #[must_use]
    pub fn untuned(mut self) -> Self {
        self.is_tuned = false;
        self
    }

    /// QEMU without any hardware.
    #[must_use]
    pub fn qemu(&self) -> Command {
        let mut command = Command::new(&self.qemu);
        if let Some(root) = &self.unpacked {
            let libraries = LIBRARIES.map(|folder| root.join(folder));
            command.env(
                "LD_LIBRARY_PATH",
                std::env::join_paths(libraries).unwrap_or_default(),
            );
            for firmware in FIRMWARE {
                command.arg("-L").arg(root.join(firmware));
            }
        }
        command
    }

    /// QEMU with the host's hardware, which is to be started.
    pub(crate) fn command(
        &self,
        kernel: &Kernel,
        initramfs: &Path,
        control: u16,
        spec: &HostSpec,
    ) -> Command {
        let cpu = cpu_model(&text(self.qemu().arg("--version")).unwrap_or_default());
        let (features, parameters) = match self.is_tuned {
            true => (WITHOUT_SLOW_FEATURES, FAST_KERNEL),
            false => ("", ""),
        };
        let tsc = crate::tsc::kernel_parameters(spec.counts_instructions);
        let mut command = self.qemu();
        // QEMU spends a fifth of its time in its table of translated code, which then lies in huge pages.
        command.env("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1");
        let accelerator = if spec.counts_instructions {
            // One instruction is one nanosecond, and an idle host skips to its next timer.
            command.args(["-icount", "shift=0,sleep=off"]);
            "tcg"
        } else {
            "tcg,thread=multi"
        };
        let mut network = format!(
            "user,id=outside,hostfwd=tcp:127.0.0.1:{control}-:{}",
            crate::wire::PORT
        );
        for port in &spec.ports {
            network += &format!(",hostfwd=tcp:127.0.0.1:{port}-:{port}");
        }
        command
            .args([
                "-machine",
                "q35",
                "-accel",
                accelerator,
                "-cpu",
                &format!("{cpu}{features}"),
            ])
            .args(["-smp", "1", "-m", &spec.memory_mib.to_string()])
            .args(["-nodefaults", "-no-reboot", "-display", "none", "-serial"])
            .arg(format!("file:{}", spec.log.display()))
            .args(["-netdev", &network])
            .args(["-device", "virtio-net-pci,netdev=outside,romfile="]);
        for (disk, copy_on_write) in &spec.disks {
            let snapshot = if *copy_on_write { "on" } else { "off" };
            let mut drive = OsString::from(format!("format=raw,if=virtio,snapshot={snapshot},file="));
            // A comma ends a value; two are one.
            drive.push(disk.to_string_lossy().replace(',', ",,"));
            command.arg("-drive").arg(drive);
        }
        command
            .arg("-kernel")
            .arg(&kernel.image)
            .arg("-initrd")
            .arg(initramfs)
            .args([
                "-append",
                &format!("console=ttyS0 quiet panic=-1 {tsc}{parameters}"),
            ]);
        command
    }
}

/// Packages that this machine has, such as seabios, are not unpacked, but QEMU looks for firmware relative to its program.
fn link_installed_firmware(root: &Path) -> Result<(), Error> {
    for firmware in FIRMWARE {
        let link = root.join(firmware);
        let parent = link.parent().unwrap_or(root);
        fs::create_dir_all(parent).map_err(Error::io(parent))?;
        match symlink(Path::new("/").join(firmware), &link) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            linked => linked.map_err(Error::io(&link))?,
        }
    }
    Ok(())
}

/// The CPU for a QEMU that prints this `--version`. Before 8.2 it does not let KVM intercept a guest's XSETBV, so guests could not
/// use XSAVE and AVX, and the host must not offer them.
fn cpu_model(version: &str) -> &'static str {
    let numbers = version
        .split([' ', '.'])
        .filter_map(|word| word.parse::<u32>().ok());
    match numbers.take(2).ge([8, 2]) {
        true => "max,+svm",
        false => "max,+svm,-xsave,-avx,-avx2",
    }
}

/// A static busybox: the installed one, else that of its package, unpacked into `cache`.
///
/// # Errors
/// It is not installed and cannot be fetched.
pub fn busybox(cache: &Path) -> Result<PathBuf, Error> {
    if let Some(busybox) = find("busybox").filter(|busybox| is_static(busybox)) {
        return Ok(busybox);
    }
    let root = unpack(cache, "busybox", "busybox-static")?;
    // In /usr/bin since Debian 13.
    let places = ["usr/bin/busybox", "bin/busybox"].map(|path| root.join(path));
    places
        .into_iter()
        .find(|path| path.exists())
        .ok_or(Error::NoProgram {
            program: "busybox",
            package: "busybox-static",
            why: "the package holds no busybox".to_owned(),
        })
}

fn unpack(cache: &Path, program: &'static str, package: &'static str) -> Result<PathBuf, Error> {
    unpacked(cache, program, || missing_for(package)).map_err(|error| Error::NoProgram {
        program,
        package,
        why: error.to_string(),
    })
}

/// An initramfs has no libraries when its first program starts.
fn is_static(program: &Path) -> bool {
    text(Command::new("ldd").arg(program)).is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_qemu_that_can_pass_xsave_on_to_guests_has_it() {
        for (version, has_xsave) in [
            ("7.2.22", false),
            ("8.1.5", false),
            ("8.2.2", true),
            ("10.0.2", true),
        ] {
            let cpu = cpu_model(&format!(
                "QEMU emulator version {version} (Debian 1:{version}+ds-2)"
            ));
            assert_eq!(!cpu.contains("-xsave"), has_xsave, "{version}");
        }
    }
}
