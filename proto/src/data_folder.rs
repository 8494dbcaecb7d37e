//! The parts of an agent's data folder that `ctl` uses too, to work on a host without controllers and agent.
//!
//! The agent's module `host::store` describes the whole folder.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// The newest desired state, as an encoded `HostDesired`.
pub const DESIRED_FILE: &str = "desired.pb";
/// The folder with one subfolder per VM, each with one subfolder per VMM.
pub const VMS: &str = "vms";
/// A VMM's socket, in its folder.
pub const VMM_SOCKET: &str = "vmm.sock";
/// Marks the folder of a VMM whose end was reported.
pub const OVER: &str = "over";
/// Marks the folder of a VMM that a person on the host has forced off. Its end is a stop, not a failure.
pub const FORCED_OFF: &str = "forced_off";
/// The keeper's folder.
pub const KEEPER: &str = "keeper";
/// The keeper's socket, in its folder.
pub const KEEPER_SOCKET: &str = "socket";

/// Longest path of a Unix socket: `sun_path` holds 108 bytes with the closing zero (unix(7)).
const SOCKET_PATH_MAX: usize = 107;

/// The folders of the VMMs whose end has not been reported, each with its VM's name, sorted. Follows no link below
/// [`VMS`].
pub fn open_vmm_folders(data_dir: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let mut open = Vec::new();
    for (vm, folder) in folders_in(&data_dir.join(VMS))? {
        let vmms = folders_in(&folder)?.into_iter().map(|(_, vmm)| (vm.clone(), vmm));
        open.extend(vmms.filter(|(_, vmm)| !vmm.join(OVER).exists()));
    }
    open.sort();
    Ok(open)
}

fn folders_in(parent: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let mut folders = Vec::new();
    for entry in fs::read_dir(parent)? {
        let entry = entry?;
        if entry.file_type().is_ok_and(|kind| kind.is_dir())
            && let Ok(name) = entry.file_name().into_string()
        {
            folders.push((name, entry.path()));
        }
    }
    Ok(folders)
}

/// A path for the socket `name` in `folder` that fits into a socket address; valid while the returned file is open.
pub fn short_socket_path(folder: &Path, name: &str) -> io::Result<(PathBuf, Option<File>)> {
    let path = folder.join(name);
    if path.as_os_str().len() <= SOCKET_PATH_MAX {
        return Ok((path, None));
    }
    let folder = File::open(folder)?;
    let path = format!("/proc/self/fd/{}/{name}", folder.as_raw_fd());
    Ok((path.into(), Some(folder)))
}
