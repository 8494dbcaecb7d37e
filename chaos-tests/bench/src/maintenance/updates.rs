//! The hosts' updates: the real update service, with an update program that only creates files in its own folder.

use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};
use drover_chaos_cluster::cluster::host_name;

/// Offers one package, whose installation needs a reboot.
const PROGRAM: &str = r#"#!/bin/sh
cd "${0%/*}" || exit
case "$1" in
check)
    if [ -e installed ]; then echo packages=0; else echo packages=1; fi
    if [ -e installed ] && [ ! -e rebooted ]; then echo reboot_needed=yes; fi ;;
install) : > installed ;;
reboot) : > rebooted; : > reboot-request ;;
esac
"#;

/// The command of `--exec`, for a `ctl` that works in the cluster's folder.
pub const EXEC: &str = "updates/$DROVER_HOST/program install && updates/$DROVER_HOST/program reboot";

/// The update program of one host.
pub struct UpdateProgram {
    folder: PathBuf,
}

impl UpdateProgram {
    /// Writes the program of host number `host` below the cluster's folder.
    pub fn create(cluster_folder: &Path, host: usize) -> Result<Self> {
        let folder = cluster_folder.join("updates").join(host_name(host));
        fs::create_dir_all(&folder)?;
        fs::write(folder.join("program"), PROGRAM)?;
        fs::set_permissions(folder.join("program"), fs::Permissions::from_mode(0o755))?;
        Ok(Self { folder })
    }

    /// Whether the program has asked for a reboot since the last call.
    pub fn take_reboot_request(&self) -> bool {
        fs::remove_file(self.folder.join("reboot-request")).is_ok()
    }
}

/// A socket that starts the update service for each connection, as systemd does. Dropping it closes the socket.
pub struct UpdateService {
    socket: PathBuf,
    is_dropped: Arc<AtomicBool>,
}

impl UpdateService {
    /// Serves `program` with the agent in `binaries`. The service accepts a reboot only during the host's first boot.
    pub fn start(binaries: &Path, program: &UpdateProgram) -> Result<Self> {
        let [path, proc, socket] = ["program", "proc", "socket"].map(|name| program.folder.join(name));
        // The service must see the boot id, but not the other hosts' VMMs.
        fs::create_dir(&proc)?;
        symlink("/proc/sys", proc.join("sys"))?;
        let mut service = Command::new(binaries.join("drover-agent"));
        service.arg("--serve-update").stderr(Stdio::null());
        for (option, value) in [
            ("--state-dir", &program.folder),
            ("--program", &path),
            ("--proc", &proc),
        ] {
            service.arg(option).arg(value);
        }
        let listener =
            UnixListener::bind(&socket).with_context(|| format!("binding {}", socket.display()))?;
        let is_dropped = Arc::<AtomicBool>::default();
        let must_end = is_dropped.clone();
        std::thread::spawn(move || {
            let connections = listener.incoming().map_while(Result::ok);
            for connection in connections.take_while(|_| !must_end.load(Ordering::SeqCst)) {
                if let Err(error) = service.stdin(OwnedFd::from(connection)).status() {
                    eprintln!("the update service cannot be started: {error}");
                }
                // Close the connection, because the agent reads the answer to its end.
                service.stdin(Stdio::null());
            }
        });
        Ok(Self { socket, is_dropped })
    }

    /// The value of the agent's key `update_socket`.
    pub fn socket(&self) -> &Path {
        &self.socket
    }
}

impl Drop for UpdateService {
    fn drop(&mut self) {
        self.is_dropped.store(true, Ordering::SeqCst);
        // Wake the listening thread.
        let _ = UnixStream::connect(&self.socket);
    }
}
