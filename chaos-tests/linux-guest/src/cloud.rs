//! A whole Debian cloud image, made of Debian's packages once and kept in a cache folder.

use std::path::{Path, PathBuf};
use std::process::Command;

use drover_emulated_host::command::text;

/// The script that makes the image in a given folder.
const SCRIPT: &str = include_str!("cloud-image.sh");
/// What the script runs, and the package that it is in.
const TOOLS: [(&str, &str); 3] = [
    ("mmdebstrap", "mmdebstrap"),
    ("sfdisk", "fdisk"),
    ("mke2fs", "e2fsprogs"),
];
const FOLDERS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/bin", "/bin"];

/// Why no image can be made on this machine, if none can.
#[must_use]
pub fn missing_requirement() -> Option<String> {
    let is_missing = |tool: &str| !FOLDERS.iter().any(|folder| Path::new(folder).join(tool).exists());
    let missing = TOOLS.iter().find(|(tool, _)| is_missing(tool));
    if let Some((tool, package)) = missing {
        return Some(format!("{tool} is not installed (package {package})"));
    }
    let user = text(Command::new("id").arg("-u")).unwrap_or_default();
    (user.trim() != "0").then(|| "only root can unpack a root file system".to_owned())
}

/// The image's disk in `cache`, made first if it is not there.
///
/// # Errors
/// What its making said.
pub fn disk(cache: &Path) -> Result<PathBuf, String> {
    let (folder, staged) = (cache.join("cloud"), cache.join("cloud.new"));
    let failed = |error: std::io::Error| format!("{}: {error}", staged.display());
    // Two tests may ask at the same time.
    std::fs::create_dir_all(cache).map_err(failed)?;
    let lock = std::fs::File::create(cache.join("cloud.lock")).map_err(failed)?;
    lock.lock().map_err(failed)?;
    if !folder.exists() {
        // Made beside, then renamed: a folder of that name is whole.
        if staged.exists() {
            std::fs::remove_dir_all(&staged).map_err(failed)?;
        }
        std::fs::create_dir_all(&staged).map_err(failed)?;
        let mut make = Command::new("sh");
        make.args(["-c", SCRIPT, "cloud-image.sh"]).arg(&staged);
        text(&mut make).map_err(|error| error.to_string())?;
        std::fs::rename(&staged, &folder).map_err(failed)?;
    }
    Ok(folder.join("disk.raw"))
}
