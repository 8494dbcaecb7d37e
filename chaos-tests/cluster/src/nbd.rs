//! An NBD server that all hosts reach, beside the bridge.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::Cluster;
use crate::network::HUB_IP;
use crate::process::Daemon;

/// What the record of who writes to an export takes of its end.
pub const TAIL: u64 = 64 << 10;

/// `qemu-nbd` with one export, killed when it is dropped, and with its cluster.
pub struct NbdServer {
    server: Daemon,
    file: PathBuf,
}

impl NbdServer {
    /// The URI of its export.
    pub fn uri() -> String {
        format!("nbd://{HUB_IP}/data")
    }

    /// Serves `file`, made with room for a disk of `bytes` unless it is there. Needs `qemu-nbd`.
    pub fn start(cluster: &Cluster, file: &Path, bytes: u64) -> Self {
        if !file.exists() {
            let made = std::fs::File::create(file).expect("a file can be made");
            made.set_len(bytes + TAIL).expect("it takes no room");
        }
        let mut command = Command::new("qemu-nbd");
        command
            .args(["--format=raw", "--persistent", "--shared=0", "--export-name=data"])
            .arg(format!("--bind={HUB_IP}"))
            .arg(file)
            .stdin(Stdio::null());
        let server = cluster.start_at_hub(command);
        Self {
            server: server.expect("qemu-nbd starts (package qemu-utils)"),
            file: file.to_owned(),
        }
    }

    /// Kills the server and starts it anew.
    pub fn restart(&mut self, cluster: &Cluster) {
        self.server.kill();
        let file = self.file.clone();
        *self = Self::start(cluster, &file, 0);
    }
}
