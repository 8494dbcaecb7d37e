//! The startup settings of the witness process.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use drover_pki::TlsFiles;
use serde::{Deserialize, Serialize};

/// Passed as JSON on the command line. A controller replaces a witness process whose order differs from its own.
///
/// All paths are absolute.
#[derive(Serialize, Deserialize)]
pub(super) struct Order {
    /// Size in bytes and modification time in Unix seconds of the executable, which an upgrade changes.
    pub(super) build: Option<(u64, i64)>,
    pub(super) cluster_id: String,
    pub(super) name: String,
    /// The folder of the controller's configuration file. `ctl dev` finds its witness processes by this field.
    pub(super) config_dir: PathBuf,
    pub(super) tls: TlsFiles,
    /// The folder with the controller's renewed certificates.
    pub(super) renewed_dir: PathBuf,
    pub(super) listen: SocketAddr,
    pub(super) second_ip: Option<IpAddr>,
    /// Names of the control sockets.
    pub(super) sockets: [String; 2],
}
