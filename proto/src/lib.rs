//! Everything that crosses a process boundary: gRPC messages and services, save-state, the replicated log's
//! entries, and the stable error codes. The `.proto` files are append-only.

mod availability;
pub mod backup_file;
pub mod backups;
pub mod boot;
pub mod ceph;
pub mod codes;
pub mod console;
pub mod cpu;
pub mod crash;
pub mod data_folder;
pub mod dedicated_connection;
mod desired;
pub mod download;
pub mod fd_passing;
pub mod feature_hold;
pub mod firewall;
pub mod identity;
mod io_limits;
mod jobs;
pub mod levels;
pub mod lineage;
pub mod load;
pub mod maintenance;
mod migration_policy;
pub mod nbd;
mod network_options;
pub mod notify;
pub mod pool_mark;
pub mod request_id;
pub mod revocation;
pub mod rpc;
mod secrets;
pub mod side_effects;
pub mod slots;
pub mod space;
pub mod text;
pub mod trash;
pub mod unary;
mod unreachable;
pub mod vcpus;
pub mod version;

/// The generated messages, clients and servers of package `drover.v1`.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod v1 {
    tonic::include_proto!("drover.v1");
    include!(concat!(env!("OUT_DIR"), "/commands.rs"));
    include!(concat!(env!("OUT_DIR"), "/messages.rs"));
}

pub use codes::{ApiError, Code};
pub use migration_policy::convergence_advice;

/// The target address that the cluster records for a VMM upgrade. The agent gives the source the real socket path.
pub const LOCAL_ADDR: &str = "local";
/// Prefix of `StartOutgoingRequest.target_addr` in an upgrade; the socket's absolute path follows.
pub const LOCAL_PREFIX: &str = "local:";
/// Timeout for a guest to accept a port connection. Each proxy adds the timeout of its own call.
pub const PORT_TAKEN_IN: std::time::Duration = std::time::Duration::from_secs(5);
/// Timeout of `SendKeys`. Shorter than the REST timeout, and than the minute in which a VMM recognizes a retry.
pub const TYPING_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(50);

/// Metadata: the ID of the operation of which a call is a part. See `BeginOperationRequest`.
pub const OPERATION_KEY: &str = "drover-operation";

/// The volume of `ctl cluster validate`. Agents try to lock it during their host checks.
pub const VALIDATION_VOLUME: &str = "drover-validate";
/// The host check in which an agent reports its attempt to lock [`VALIDATION_VOLUME`].
pub const FENCING_CHECK: &str = "fencing";

/// The UDP port of tunnels, unless a network names another (RFC 7348, 5).
pub const VXLAN_PORT: u16 = 4789;

/// Maximum size of the state in a cluster backup, in bytes.
pub const BACKUP_BYTES_MAX: usize = 256 << 20;
/// Largest message or file that holds a backup, bytes.
pub const BACKUP_MESSAGE_BYTES_MAX: usize = BACKUP_BYTES_MAX + (4 << 10);

impl v1::Migration {
    /// Whether this migration is a VMM upgrade, in which a new VMM on the same host takes over the guest's memory.
    pub fn is_upgrade(&self) -> bool {
        self.from == self.to
    }

    /// Whether its options limit its bandwidth, so that its rate says nothing about the link.
    pub fn is_capped(&self) -> bool {
        self.options.is_some_and(|options| options.bandwidth_mib_s > 0)
    }
}

impl v1::Volume {
    /// Whether the volume is on an NBD export instead of in a pool.
    pub fn is_on_export(&self) -> bool {
        !self.export.is_empty()
    }

    /// The volume as it is once its move is committed; `None` if it is not moving.
    pub fn move_target(&self) -> Option<Self> {
        let moving = self.moving.as_ref()?;
        Some(Self {
            pool: moving.pool.clone(),
            content_id: moving.content_id,
            initial_bytes: 0,
            writer_generation: moving.writer_generation,
            moving: None,
            ..self.clone()
        })
    }
}

impl v1::VolumeMove {
    /// Whether a host's job has yet to make the copy.
    pub fn awaits_copy(&self) -> bool {
        self.migration.is_empty() && self.group.as_ref().is_none_or(|group| group.copied_by.is_empty())
    }
}

/// Free space that a copy must leave in a pool of ordinary size, bytes. See [`space::Space`].
pub const POOL_RESERVE_BYTES: u64 = 512 << 20;

impl v1::HostCheck {
    /// A check that has passed.
    pub fn ok(check: &str, message: impl Into<String>) -> Self {
        Self::new(check, v1::CheckResult::Ok, message.into(), String::new())
    }

    /// Creates a warning: VMs can run, but slowly, with less protection, or without a feature.
    pub fn warning(check: &str, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::new(check, v1::CheckResult::Warning, message.into(), remedy.into())
    }

    /// Creates a failed check: a configured feature does not work.
    pub fn failed(check: &str, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::new(check, v1::CheckResult::Failed, message.into(), remedy.into())
    }

    fn new(check: &str, result: v1::CheckResult, message: String, remedy: String) -> Self {
        Self {
            check: check.to_owned(),
            result: result.into(),
            message,
            remedy,
        }
    }
}

impl std::fmt::Display for v1::VmmBuild {
    /// Writes the version and, if known, a build id prefix long enough to distinguish builds.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        const BUILD_CHARS: usize = 12;
        let build: String = self.build.chars().take(BUILD_CHARS).collect();
        if build.is_empty() {
            return f.write_str(&self.version);
        }
        write!(f, "{} ({build})", self.version)
    }
}

impl From<ApiError> for v1::Reason {
    fn from(fault: ApiError) -> Self {
        if fault.details.is_some() {
            return fault.to_reason();
        }
        Self {
            code: fault.code.as_str().to_owned(),
            message: fault.message,
            details: Vec::new(),
        }
    }
}
