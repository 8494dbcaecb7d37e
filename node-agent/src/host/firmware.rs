//! Finds the firmware that the distribution's packages have installed.

use std::path::PathBuf;

use drover_proto::boot::Firmware;
use drover_vmm_config::FirmwareFiles;

/// The firmware folders of Debian, Ubuntu, Fedora, RHEL and Arch.
const DEFAULT_DIRS: [&str; 6] = [
    "/usr/share/OVMF",
    "/usr/share/edk2/ovmf",
    "/usr/share/edk2/x64",
    "/usr/share/seabios",
    "/usr/share/seavgabios",
    "/usr/share/qemu",
];
/// File names of OVMF's code and variables template, preferred build first. Both files must be in the same folder.
///
/// The last pair may be a 2 MiB build, whose variables do not fit a 4 MiB one. Fedora has its 4 MiB build only as qcow2.
const OVMF: [(&str, &str); 3] = [
    ("OVMF_CODE_4M.fd", "OVMF_VARS_4M.fd"),
    ("OVMF_CODE.4m.fd", "OVMF_VARS.4m.fd"),
    ("OVMF_CODE.fd", "OVMF_VARS.fd"),
];
const SEABIOS: &str = "bios-256k.bin";
const VIDEO_BIOS: &str = "vgabios-ramfb.bin";

/// The default of `firmware_dirs`.
pub fn default_dirs() -> Vec<PathBuf> {
    DEFAULT_DIRS.map(PathBuf::from).to_vec()
}

/// The files of the firmware, if `dirs` have all of them.
pub fn find(dirs: &[PathBuf], firmware: Firmware) -> Option<FirmwareFiles> {
    match firmware {
        Firmware::Uefi => OVMF.iter().find_map(|(code, variables)| {
            dirs.iter().find_map(|dir| {
                Some(FirmwareFiles::Uefi {
                    code: usable(dir.join(code))?,
                    variables: usable(dir.join(variables))?,
                })
            })
        }),
        Firmware::Bios => {
            let anywhere = |name| dirs.iter().find_map(|dir| usable(dir.join(name)));
            Some(FirmwareFiles::Bios {
                code: anywhere(SEABIOS)?,
                video: anywhere(VIDEO_BIOS)?,
            })
        }
    }
}

/// The names of the firmware types found in `dirs`, for `HostSpec.firmware`.
pub fn names(dirs: &[PathBuf]) -> Vec<String> {
    let found = Firmware::ALL
        .into_iter()
        .filter(|firmware| find(dirs, *firmware).is_some());
    found.map(|firmware| firmware.name().to_owned()).collect()
}

/// Resolves `path`. Returns `None` if it is missing or a Secure Boot build, which needs System Management Mode.
fn usable(path: PathBuf) -> Option<PathBuf> {
    let path = path.canonicalize().ok()?;
    let is_secure_boot = path.file_name()?.to_string_lossy().contains("secboot");
    (path.is_file() && !is_secure_boot).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn find_needs_all_firmware_files_and_prefers_4m_ovmf() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        let dirs = ["a", "b", "missing"].map(|dir| root.join(dir));
        let install = |name: &str| {
            let path = root.join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, "firmware").unwrap();
            path
        };
        let secure = install("a/OVMF_CODE.secboot.fd");
        std::os::unix::fs::symlink(secure, root.join("a/OVMF_CODE.4m.fd")).unwrap();
        install("a/OVMF_VARS.4m.fd");
        install("a/OVMF_CODE.fd");
        install("b/OVMF_VARS.fd");
        install("a/bios-256k.bin");
        assert_eq!(names(&dirs), [""; 0]);

        install("b/vgabios-ramfb.bin");
        assert_eq!(names(&dirs), ["bios"]);
        install("a/OVMF_VARS.fd");
        assert_eq!(names(&dirs), ["bios", "uefi"]);
        let (code, variables) = (install("b/OVMF_CODE_4M.fd"), install("b/OVMF_VARS_4M.fd"));
        assert_eq!(
            find(&dirs, Firmware::Uefi),
            Some(FirmwareFiles::Uefi { code, variables })
        );
    }
}
