//! The sandbox that a VMM enters before its guest's first instruction.
//!
//! ```text
//!   open everything needed ─► limits ─► own namespaces, empty root ─► own user, no capability ─► Landlock ─► system calls
//!        (`opened.rs`)                                                                                          │
//!   one thread until here                                        threads, the VM, the socket, grants ◄──────────┘
//! ```
//!
//! All of it is done by the process's only thread, so that every later one inherits it; each thread then drops the
//! system calls that its kind does not need ([`apply_seccomp`]). For everything needed later, such as an attached
//! disk, a migration's sockets, or a snapshot's files, the agent opens and passes descriptors ([`mod@passed_fds`]):
//! from here on this process opens and connects nothing by name, and executes nothing.
//!
//! The layers overlap on purpose. If a host, or an agent without privileges, cannot provide one, it is reported by
//! name ([`Missing`]); the [essential ones](Report::is_essential_missing) must exist if the agent says `required`.
//!
//! No PID namespace: that takes a fork, and thus a second process that has to live and be tracked as long as the VM,
//! and SO_PEERCRED, by which an agent finds the process to kill, would return an id of another namespace. What it
//! would prevent is prevented by Landlock (signals to other processes), and by the list of system calls: `kill`,
//! `ptrace`, `pidfd_open` are not on it, and `tgkill` only with this process's own id.
//!
//! No broker process either: it would have to know what a VMM may ask for. The agent already does, and passes what the
//! next call needs.

pub mod attempt;
pub mod filesystem;
pub mod identity;
pub mod passed_fds;
pub mod syscalls;

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use drover_proto::fd_passing::Kind;
use drover_proto::{ApiError, Code};
use drover_vmm_config::served::Endpoint;
use tracing::{info, warn};

use self::passed_fds::PassedFds;
use self::syscalls::Filters;
pub use self::syscalls::Thread;
use drover_vmm_config::SandboxConfig;

/// Number of descriptors opened for each NIC before the sandbox is entered: a frozen VM closes its tap, and needs
/// another descriptor to open it again. The agent passes a new one for each that was used.
const TUNS_A_NIC: usize = 8;
const TUN: &str = "/dev/net/tun";
/// Interval at which a thread that waits for a connection checks whether it should continue.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A layer of the sandbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layer {
    /// Resource limits.
    Limits,
    /// Its own mounts, IPC, host name and networks.
    Namespaces,
    /// An empty root folder.
    Root,
    /// Its own user.
    User,
    /// No capabilities, and no way to regain any.
    Capabilities,
    /// No access to files by name.
    Landlock,
    /// No access to ports, other processes and abstract sockets: enforced by Landlock since Linux 6.12.
    Scope,
    /// Filtered system calls.
    Syscalls,
}

impl fmt::Display for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Limits => "limits",
            Self::Namespaces => "namespaces",
            Self::Root => "empty root",
            Self::User => "own user",
            Self::Capabilities => "no capabilities",
            Self::Landlock => "Landlock",
            Self::Scope => "Landlock's scope",
            Self::Syscalls => "system calls",
        })
    }
}

/// A layer that could not be applied, and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Missing {
    /// The layer.
    pub layer: Layer,
    /// The reason.
    pub why: String,
}

/// Result of entering the sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The layers that could not be applied.
    pub missing: Vec<Missing>,
}

impl Report {
    /// Applies the layer, or records why it is missing.
    fn apply(&mut self, layer: Layer, on: impl FnOnce() -> io::Result<()>) {
        if !attempt::has(layer) {
            return;
        }
        if let Err(error) = on() {
            let why = error.to_string();
            self.missing.push(Missing { layer, why });
        }
    }

    fn is_missing(&self, layer: Layer) -> bool {
        self.missing.iter().any(|missing| missing.layer == layer)
    }

    /// Whether the rest is not a sandbox: it has privileges, any system call, or access to the host's files.
    pub fn is_essential_missing(&self) -> bool {
        let files = self.is_missing(Layer::Landlock) && self.is_missing(Layer::Root);
        files
            || [Layer::User, Layer::Capabilities, Layer::Syscalls]
                .iter()
                .any(|layer| self.is_missing(*layer))
    }
}

impl fmt::Display for Report {
    /// `ok`, or the missing layers.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.missing.is_empty() {
            return f.write_str("ok");
        }
        f.write_str(if self.is_essential_missing() {
            "no sandbox: "
        } else {
            "without "
        })?;
        for (index, Missing { layer, why }) in self.missing.iter().enumerate() {
            let comma = if index == 0 { "" } else { ", " };
            write!(f, "{comma}{layer} ({why})")?;
        }
        Ok(())
    }
}

struct Inside {
    filters: Option<Filters>,
    passed_fds: PassedFds,
}

static INSIDE: OnceLock<Inside> = OnceLock::new();

/// Whether this process is in its sandbox.
pub fn entered() -> bool {
    INSIDE.get().is_some()
}

/// Applies all available layers, in this order: each removes what the next ones no longer need.
fn layers(config: &SandboxConfig, folder: &Path, root: bool) -> (Report, Option<Filters>) {
    let mut report = Report::default();
    let points = filesystem::points();
    report.apply(Layer::Limits, identity::limit);
    report.apply(Layer::Namespaces, || {
        if !root {
            return Err(io::Error::other("the agent is not root"));
        }
        filesystem::own_namespaces()
    });
    // Without its own mount namespace the empty root would affect all processes.
    let apart = root && !report.is_missing(Layer::Namespaces) && attempt::has(Layer::Namespaces);
    report.apply(Layer::Root, || {
        if !apart {
            return Err(io::Error::other("no separate mount namespace"));
        }
        filesystem::empty_root(folder, points.as_deref())
    });
    if root {
        report.apply(Layer::User, || match (config.uid, config.gid) {
            (Some(uid), Some(gid)) => identity::become_user(uid, gid),
            _ => Err(io::Error::other("the agent configured no user")),
        });
    }
    report.apply(Layer::Capabilities, identity::drop_capabilities);
    let mut older = Ok(());
    report.apply(Layer::Landlock, || {
        older = filesystem::restrict(points.as_deref())?;
        Ok(())
    });
    report.apply(Layer::Scope, || older.map_err(io::Error::other));
    let mut filters = None;
    report.apply(Layer::Syscalls, || {
        let made = Filters::new().and_then(|filters| filters.enter().map(|()| filters));
        filters = Some(made.map_err(io::Error::other)?);
        Ok(())
    });
    (report, filters)
}

/// Enters the sandbox. Call this from the process's only thread, when everything that it needs is open. `folder` is
/// any folder of this mount namespace, over which the empty root is mounted, invisible to others. `nics`: number of
/// NICs for which taps can still be opened.
///
/// # Errors
/// `vmm_start_failed`: an essential layer is missing, and `config` requires it. Then the process must end.
pub fn enter(config: &SandboxConfig, folder: &Path, nics: usize) -> Result<Report, ApiError> {
    let owner = nix::unistd::geteuid().as_raw();
    let passed_fds = PassedFds::new(owner);
    for _ in 0..nics * TUNS_A_NIC {
        match open_tun() {
            Ok(tun) => passed_fds.add(Kind::Tun, "", vec![tun.into()]),
            // The VM's NICs report the reason if they need one.
            Err(error) => warn!(%error, "cannot open {TUN}"),
        }
    }
    let (report, filters) = layers(config, folder, owner == 0);
    if config.required && report.is_essential_missing() {
        return Err(ApiError::new(
            Code::VmmStartFailed,
            format!("the agent requires a sandbox, but this host cannot provide one: {report}"),
        ));
    }
    if report.missing.is_empty() {
        info!("entered the sandbox");
    } else {
        warn!("entered the sandbox: {report}");
    }
    if INSIDE.set(Inside { filters, passed_fds }).is_err() {
        return Err(ApiError::new(Code::Internal, "the sandbox was already entered"));
    }
    Ok(report)
}

/// Applies the system call filter of its kind to the calling thread. Does nothing without a sandbox.
pub fn apply_seccomp(thread: Thread) {
    let Some(inside) = INSIDE.get() else { return };
    if let Some(filters) = &inside.filters
        && let Err(error) = filters.apply_seccomp(thread)
    {
        // The process's own filter still applies.
        tracing::error!(%error, ?thread, "a thread's system call filter cannot be applied");
    }
    attempt::reach(thread);
}

/// The passed descriptors; `None` without a sandbox.
pub fn passed_fds() -> Option<&'static PassedFds> {
    INSIDE.get().map(|inside| &inside.passed_fds)
}

/// The descriptors that were passed for backups. Nothing else can be opened in their place, so a VMM without a sandbox has
/// them too.
pub fn backup_fds() -> &'static PassedFds {
    static OUTSIDE: OnceLock<PassedFds> = OnceLock::new();
    let outside = || OUTSIDE.get_or_init(|| PassedFds::new(nix::unistd::geteuid().as_raw()));
    passed_fds().unwrap_or_else(outside)
}

/// Opens a disk's file, or returns the passed one inside the sandbox.
///
/// # Errors
/// The kernel's; inside, `PermissionDenied`: it was not passed.
pub fn open_file(path: &Path, read_only: bool) -> io::Result<File> {
    let Some(passed_fds) = passed_fds() else {
        return File::options().read(true).write(!read_only).open(path);
    };
    let name = path.to_string_lossy();
    passed_fds.take(Kind::File, &name).map(File::from).ok_or_else(|| {
        let what = "the agent has not passed the file to this sandboxed VMM";
        io::Error::new(io::ErrorKind::PermissionDenied, what)
    })
}

/// A new connection to an export's server; inside the sandbox one that was passed, for which it waits as long as
/// `waits` returns true.
///
/// # Errors
/// The kernel's; inside, `PermissionDenied`: it was not passed.
pub fn nbd_connection(export: &Endpoint, waits: impl Fn() -> bool) -> io::Result<OwnedFd> {
    let Some(passed_fds) = passed_fds() else {
        return export.connect();
    };
    let name = export.to_string();
    loop {
        if let Some(socket) = passed_fds.take(Kind::Export, &name) {
            return Ok(socket);
        }
        if !waits() {
            let what = "the agent has not passed a connection to this sandboxed VMM";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, what));
        }
        passed_fds.wait(POLL_INTERVAL);
    }
}

/// Opens `/dev/net/tun`, without attaching it to a tap.
///
/// # Errors
/// The kernel's; inside, `PermissionDenied`: all passed ones are used.
pub fn tun() -> io::Result<File> {
    let Some(passed_fds) = passed_fds() else {
        return open_tun();
    };
    let passed = passed_fds.take(Kind::Tun, "").map(File::from).ok_or_else(|| {
        let what = "the agent has not passed another tun descriptor to this sandboxed VMM";
        io::Error::new(io::ErrorKind::PermissionDenied, what)
    })?;
    // Set even if it was opened without: a blocking read would hold the lock of the NIC's state until a frame
    // arrives.
    rustix::fs::fcntl_setfl(&passed, rustix::fs::OFlags::NONBLOCK)?;
    Ok(passed)
}

/// Returns a descriptor that was not attached to a tap.
pub fn return_tun(tun: File) {
    if let Some(passed_fds) = passed_fds() {
        passed_fds.add(Kind::Tun, "", vec![tun.into()]);
    }
}

fn open_tun() -> io::Result<File> {
    File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(TUN)
}

fn fd_not_passed(what: &str, migration: &str) -> ApiError {
    ApiError::new(
        Code::Denied,
        format!("the agent has not passed {what} for migration {migration} to this sandboxed VMM"),
    )
}

/// A socket for a connection of `migration`; `None` without a sandbox, where it is not needed.
///
/// # Errors
/// `denied`: none was passed, or all are used.
pub fn socket(migration: &str) -> Result<Option<OwnedFd>, ApiError> {
    let Some(passed_fds) = passed_fds() else {
        return Ok(None);
    };
    let socket = passed_fds.take(Kind::Tcp, migration);
    socket
        .map(Some)
        .ok_or_else(|| fd_not_passed("a socket", migration))
}

/// CA, certificate and key for `migration`; as [`socket`].
///
/// # Errors
/// `denied`: they were not passed.
pub fn tls(migration: &str) -> Result<Option<[File; 3]>, ApiError> {
    let Some(passed_fds) = passed_fds() else {
        return Ok(None);
    };
    let files = passed_fds.all(Kind::Tls, migration);
    let files: Option<[OwnedFd; 3]> = files.and_then(|files| files.try_into().ok());
    let files = files.ok_or_else(|| fd_not_passed("the host's certificate", migration))?;
    Ok(Some(files.map(File::from)))
}

/// Closes the descriptors passed for `migration`.
pub fn forget(migration: &str) {
    if let Some(passed_fds) = passed_fds() {
        passed_fds.remove_migration(migration);
    }
}

/// A connection to the VMM that listens at `path`, and the user who created that VMM's socket; as [`socket`].
///
/// # Errors
/// `denied`: it was not passed.
pub fn peer(path: &Path) -> Result<Option<(UnixStream, u32)>, ApiError> {
    let Some(passed_fds) = passed_fds() else {
        return Ok(None);
    };
    let name = path.to_string_lossy();
    let peer = passed_fds.take(Kind::Peer, &name).ok_or_else(|| {
        let what = "the agent has not passed this sandboxed VMM a connection to";
        ApiError::new(Code::Denied, format!("{what} {name}"))
    })?;
    Ok(Some((UnixStream::from(peer), passed_fds.owner())))
}

/// The descriptors passed for a snapshot.
#[derive(Debug, Default)]
pub struct PassedForSnapshot {
    /// Its files, by their paths.
    pub files: BTreeMap<PathBuf, File>,
    /// `/dev/userfaultfd`.
    pub uffd: Option<File>,
}

/// Takes all descriptors passed for the snapshot in `folder`; `None` without a sandbox.
pub fn take_passed_for_snapshot(folder: &Path) -> Option<PassedForSnapshot> {
    let passed_fds = passed_fds()?;
    let files = passed_fds.take_snapshot(folder).into_iter();
    Some(PassedForSnapshot {
        files: files
            .map(|(path, file)| (PathBuf::from(path), File::from(file)))
            .collect(),
        uffd: passed_fds.take(Kind::Uffd, "").map(File::from),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn without(layers: &[Layer]) -> Report {
        let mut report = Report::default();
        for layer in layers {
            report.apply(*layer, || Err(io::Error::other("why")));
        }
        report
    }

    #[test]
    fn layers_that_need_privileges_are_reported_and_not_essential() {
        let report = without(&[Layer::Namespaces, Layer::Root]);
        assert!(!report.is_essential_missing());
        assert_eq!(report.to_string(), "without namespaces (why), empty root (why)");
        assert_eq!(without(&[]).to_string(), "ok");
    }

    #[test]
    fn landlock_or_an_empty_root_and_the_other_essential_layers_are_required() {
        assert!(!without(&[Layer::Landlock]).is_essential_missing());
        assert!(without(&[Layer::Landlock, Layer::Root]).is_essential_missing());
        for essential in [Layer::User, Layer::Capabilities, Layer::Syscalls] {
            let report = without(&[essential]);
            assert!(report.is_essential_missing());
            assert!(report.to_string().starts_with("no sandbox: "));
        }
    }
}
