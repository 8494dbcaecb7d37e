//! Debian packages unpacked into a cache folder, where they cannot be installed: the user is not root, or the installation
//! would remove other packages.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Error;
use crate::command::{output, text};

/// The C library must be the one of the system's dynamic loader.
const NEVER_UNPACKED: [&str; 3] = ["libc6", "libc-bin", "base-files"];

/// The folder `cache/name` with the packages that `choose` names unpacked; made once.
///
/// # Errors
/// apt does not know a package or cannot fetch it, or the cache cannot be written.
pub fn unpacked(
    cache: &Path,
    name: &str,
    choose: impl FnOnce() -> Result<Vec<String>, Error>,
) -> Result<PathBuf, Error> {
    let folder = cache.join(name);
    if folder.exists() {
        return Ok(folder);
    }
    let packages = choose()?;
    // Unpacked beside, then renamed: a folder of that name is whole.
    let staged = cache.join(format!(".{name}.{}", std::process::id()));
    let unpack = || -> Result<(), Error> {
        let archives = staged.join("archives");
        fs::create_dir_all(&archives).map_err(Error::io(&archives))?;
        output(
            Command::new("apt-get")
                .args(["-q", "download"])
                .args(&packages)
                .current_dir(&archives),
        )?;
        for archive in entries(&archives)? {
            output(Command::new("dpkg-deb").arg("-x").arg(&archive).arg(&staged))?;
        }
        fs::remove_dir_all(&archives).map_err(Error::io(&archives))
    };
    let renamed = unpack().and_then(|()| match fs::rename(&staged, &folder) {
        // Another process was quicker.
        Err(_) if folder.exists() => Ok(()),
        renamed => renamed.map_err(Error::io(&folder)),
    });
    // Nothing is left of it where it was renamed; else it is in nobody's way.
    let _ = fs::remove_dir_all(&staged);
    renamed.map(|()| folder)
}

/// The package and all of its dependencies that this system lacks.
///
/// # Errors
/// apt does not know it.
pub fn missing_for(package: &str) -> Result<Vec<String>, Error> {
    let mut plan = Command::new("apt-get");
    plan.args(["-s", "--no-install-recommends", "install", package]);
    Ok(installed_by(&text(&mut plan)?))
}

/// The packages in the lines `Inst name …` of a simulated installation.
fn installed_by(plan: &str) -> Vec<String> {
    plan.lines()
        .filter_map(|line| line.strip_prefix("Inst ")?.split_whitespace().next())
        .filter(|package| !NEVER_UNPACKED.contains(package))
        .map(str::to_owned)
        .collect()
}

/// A folder's entries.
///
/// # Errors
/// It cannot be read.
pub fn entries(folder: &Path) -> Result<Vec<PathBuf>, Error> {
    fs::read_dir(folder)
        .map_err(Error::io(folder))?
        .map(|entry| entry.map(|entry| entry.path()).map_err(Error::io(folder)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_names_what_would_be_installed_but_never_the_c_library() {
        let plan = "Reading package lists...\nRemv qemu-utils [1:10.0]\nInst libc6 [2.36] (2.37 Debian)\n\
                    Inst libslirp0 (4.7.0-1 Debian:12)\nInst qemu-system-x86 (1:7.2 Debian:12)\nConf libslirp0 (4.7.0-1)\n";
        assert_eq!(installed_by(plan), ["libslirp0", "qemu-system-x86"]);
    }

    #[test]
    fn what_could_not_be_unpacked_leaves_nothing() {
        let cache = tempfile::tempdir().unwrap();
        let none = || Ok(vec!["no-such-package-anywhere".to_owned()]);
        assert!(unpacked(cache.path(), "tool", none).is_err());
        assert_eq!(entries(cache.path()).unwrap(), Vec::<PathBuf>::new());
    }
}
