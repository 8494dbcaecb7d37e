//! The agent's part in sandboxing VMMs: it configures the sandbox, and opens the files and sockets that a sandboxed VMM
//! cannot open.
//!
//! The installed VMM reports which parts of the sandbox work on this host: run with `--sandbox`, it enters the sandbox as a
//! test and names the missing parts. Versions without a sandbox do not know that option and get no sandbox configuration. No
//! VMM is started before the installed one has answered.
//!
//! Descriptors are passed through the VMM's second socket before the gRPC call that needs them
//! ([`drover_proto::fd_passing`]). A VMM without that socket is not sandboxed and opens everything itself. The agent keeps
//! no copies: a disk's lock or a TAP stays in use as long as any copy is open.

use std::fs::File;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use drover_pki::TlsFiles;
use drover_proto::fd_passing::{ACCEPTED, BACKUP_SOCKET, COUNT_MAX, Kind, SOCKET, encode};
use drover_proto::v1::StartOutgoingRequest;
use drover_proto::{ApiError, Code, LOCAL_PREFIX};
use drover_vmm_config::SandboxConfig;
use drover_vmm_config::served::Endpoint;
use nix::sys::socket::{AddressFamily, ControlMessage, MsgFlags, SockFlag, SockType, sendmsg, socket};
use nix::unistd::{User, geteuid};
use serde::Deserialize;

use super::id::VmmId;
use super::installed::Answer;
use crate::host::cgroup::{CgroupFiles, Cgroups};
use crate::host::process;
use crate::network::tap;
use crate::util::files::{path_text, read_at_most};

/// The VMMs' user if the agent runs as root and the configuration names no other.
const USER: &str = "drover-vmm";
/// The VMMs' user id if no such user exists; distributions do not assign it (systemd, docs/UIDS-GIDS.md).
const USER_UNNAMED: u32 = 1_900_000_000;
/// The device used to write-protect guest memory during a snapshot.
const USERFAULTFD: &str = "/dev/userfaultfd";
/// Time limit for a VMM to accept descriptors.
const PASS_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest error message that is read from a VMM, bytes.
const REFUSAL_BYTES_MAX: u64 = 1024;

/// How strictly VMMs are sandboxed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SandboxMode {
    /// Use every part of the sandbox that works on this host.
    #[default]
    BestEffort,
    /// Refuse to start a VMM if an essential part does not work.
    Required,
    /// No sandbox: VMMs run as the agent does.
    Off,
}

/// A user id and a group id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ids {
    /// The user.
    pub uid: u32,
    /// The user's group.
    pub gid: u32,
}

/// The sandbox settings of this host.
pub struct Sandbox {
    mode: SandboxMode,
    user: Option<Ids>,
    /// The parent of the VMMs' control groups, or why there is none.
    groups: Result<Cgroups, String>,
}

/// The user as which VMMs run: the agent's own, unless the agent is root. `name`: the user in the configuration.
///
/// # Errors
/// The user does not exist or is root.
pub fn user(name: Option<&str>) -> Result<Option<Ids>, String> {
    if !geteuid().is_root() {
        return Ok(None);
    }
    let found = User::from_name(name.unwrap_or(USER)).map_err(|error| error.to_string())?;
    match (found, name) {
        (Some(user), _) if user.uid.is_root() => Err(format!("{:?} is root", user.name)),
        (Some(user), _) => Ok(Some(Ids {
            uid: user.uid.as_raw(),
            gid: user.gid.as_raw(),
        })),
        (None, Some(name)) => Err(format!("user {name:?} does not exist on this host")),
        (None, None) => Ok(Some(Ids {
            uid: USER_UNNAMED,
            gid: USER_UNNAMED,
        })),
    }
}

/// The user that opens TAPs, which is the VMMs' user. `name`: the user in the configuration.
///
/// # Errors
/// The same errors as [`user`].
pub fn tap_owner(mode: SandboxMode, name: Option<&str>) -> Result<u32, String> {
    let user = user(name)?.filter(|_| mode != SandboxMode::Off);
    Ok(user.map_or_else(|| geteuid().as_raw(), |user| user.uid))
}

impl Sandbox {
    /// Creates the settings from a validated configuration. `user`: the result of [`user`].
    pub fn from_config(mode: SandboxMode, user: Option<Ids>, data_dir: &Path) -> Self {
        let groups = match mode {
            SandboxMode::Off => Ok(Cgroups::default()),
            _ => Cgroups::find(data_dir),
        };
        if let Err(reason) = &groups {
            tracing::warn!("no control groups, so VMMs have no limits on memory and threads: {reason}");
        }
        Self::new(mode, user, groups)
    }

    /// Creates the settings for VMMs that run as `user`.
    pub fn new(mode: SandboxMode, user: Option<Ids>, groups: Result<Cgroups, String>) -> Self {
        Self {
            groups,
            mode,
            user: user.filter(|_| mode != SandboxMode::Off),
        }
    }

    /// The option with which the installed VMM reports its sandbox support.
    pub fn query_option(&self) -> String {
        match self.user {
            Some(Ids { uid, gid }) => format!("--sandbox={uid}:{gid}"),
            None => "--sandbox".to_owned(),
        }
    }

    /// Whether VMMs get a sandbox.
    pub fn is_enabled(&self) -> bool {
        self.mode != SandboxMode::Off
    }

    /// The sandbox status for the controllers: `ok`, or what is missing.
    pub fn status(&self, answer: &Answer) -> String {
        if !self.is_enabled() {
            return "switched off on this host (sandbox in its agent's configuration)".to_owned();
        }
        match (answer, &self.groups) {
            (Answer::Pending, _) => {
                "the installed VMM has not answered yet; VMs wait for that before they start here".to_owned()
            }
            (Answer::Reported(what), Ok(_)) => what.clone(),
            (Answer::Reported(what), Err(reason)) if what == "ok" => {
                format!("without control groups ({reason})")
            }
            (Answer::Reported(what), Err(reason)) => format!("{what}, control groups ({reason})"),
            (Answer::Failed(reason), _) => format!("the installed VMM cannot report its sandbox: {reason}"),
        }
    }

    /// Creates the control groups for a new VMM; none if this host does not support them.
    ///
    /// # Errors
    /// `vmm_start_failed`: a sandbox is required and the groups cannot be created.
    pub fn groups(&self, id: &VmmId, guest_mib: u64) -> Result<CgroupFiles, ApiError> {
        let Ok(groups) = &self.groups else {
            return Ok(CgroupFiles::default());
        };
        match groups.make(id, guest_mib) {
            Err(error) if self.mode == SandboxMode::Required => {
                let message = format!("cannot create its control group: {error}");
                Err(ApiError::new(Code::VmmStartFailed, message))
            }
            Err(error) => {
                tracing::warn!(vmm = %id, "no limits on memory and threads: cannot create its control group: {error}");
                Ok(CgroupFiles::default())
            }
            Ok(entrances) => Ok(entrances),
        }
    }

    /// Removes the control groups of a VMM that has exited.
    pub fn remove_groups(&self, id: &VmmId) {
        if let Ok(groups) = &self.groups {
            groups.remove(id);
        }
    }

    /// The sandbox section of a VMM's configuration; `None` if the sandbox is off.
    pub fn vmm_config(&self) -> Option<SandboxConfig> {
        self.is_enabled().then(|| SandboxConfig {
            uid: self.user.map(|user| user.uid),
            gid: self.user.map(|user| user.gid),
            required: self.mode == SandboxMode::Required,
        })
    }
}

fn failed(what: &str, error: &io::Error) -> ApiError {
    ApiError::new(Code::Internal, format!("cannot pass {what} to the VMM: {error}"))
}

/// Whether the VMM in `folder` is sandboxed.
pub fn is_sandboxed(folder: &Path) -> bool {
    folder.join(SOCKET).exists()
}

/// Calls `open` and passes the resulting descriptors to the VMM in `folder`. Does nothing if the VMM is not sandboxed.
async fn pass(
    folder: &Path,
    kind: Kind,
    name: &str,
    open: impl FnOnce() -> io::Result<Vec<OwnedFd>> + Send + 'static,
) -> Result<(), ApiError> {
    let socket = match is_sandboxed(folder) {
        true => SOCKET,
        false if kind == Kind::Backup => BACKUP_SOCKET,
        false => return Ok(()),
    };
    let (folder, message) = (folder.to_owned(), encode(kind, name));
    let passed = tokio::task::spawn_blocking(move || send(&folder, socket, &message, open()?));
    let passed = passed.await.map_err(io::Error::other).and_then(|sent| sent);
    passed.map_err(|error| failed(name, &error))
}

fn send(folder: &Path, socket: &str, message: &[u8], descriptors: Vec<OwnedFd>) -> io::Result<()> {
    let (path, _folder) = process::short_socket_path(folder, socket)?;
    let mut stream = UnixStream::connect(path)?;
    stream.set_write_timeout(Some(PASS_TIMEOUT))?;
    stream.set_read_timeout(Some(PASS_TIMEOUT))?;
    let raw: Vec<_> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
    let sent = sendmsg::<()>(
        stream.as_raw_fd(),
        &[IoSlice::new(message)],
        &[ControlMessage::ScmRights(&raw)],
        MsgFlags::MSG_NOSIGNAL,
        None,
    )?;
    if sent != message.len() {
        return Err(io::Error::other(format!(
            "only {sent} of {} bytes were sent",
            message.len()
        )));
    }
    drop(descriptors);
    let answer = read_at_most(&mut stream, REFUSAL_BYTES_MAX)?;
    if answer == ACCEPTED {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&answer).into_owned()))
}

/// Opens the disk file `path` and passes it to a sandboxed VMM, ahead of the gRPC call that uses `path`.
///
/// # Errors
/// `disk_unusable`: the file cannot be opened. `internal`: the VMM does not accept it.
pub async fn pass_file(folder: &Path, path: &str, read_only: bool) -> Result<(), ApiError> {
    if !is_sandboxed(folder) {
        return Ok(());
    }
    let opened = tokio::fs::File::options()
        .read(true)
        .write(!read_only)
        .open(path)
        .await;
    let unusable = |error| ApiError::new(Code::DiskUnusable, failed(path, &error).message);
    let file = opened.map_err(unusable)?.into_std().await;
    pass(folder, Kind::File, path, move || Ok(vec![file.into()])).await
}

/// Connects to an NBD export and passes the connection, for the disk with this URI.
///
/// # Errors
/// `internal`: the connection fails, or the VMM does not accept it.
pub async fn pass_nbd_connection(folder: &Path, uri: &str) -> Result<(), ApiError> {
    let export = uri.parse::<Endpoint>();
    let open = move || {
        let export = export.map_err(io::Error::other)?;
        Ok(vec![export.connect()?])
    };
    pass(folder, Kind::Export, uri, open).await
}

/// Passes the files of a snapshot, by path, and a userfaultfd to protect guest memory.
///
/// # Errors
/// `snapshot_unavailable`: the agent cannot open `/dev/userfaultfd`. `internal`: the VMM does not accept a descriptor.
pub async fn pass_snapshot_files(folder: &Path, files: Vec<(PathBuf, File)>) -> Result<(), ApiError> {
    let device = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_CLOEXEC)
        .open(USERFAULTFD)
        .map_err(|error| {
            let message = format!(
                "a snapshot of a sandboxed VM needs {USERFAULTFD} (Linux 6.1), which the agent cannot open: {error}"
            );
            ApiError::new(Code::SnapshotUnavailable, message)
        })?;
    pass(folder, Kind::Uffd, "", move || Ok(vec![device.into()])).await?;
    pass_files(folder, files).await
}

/// Like [`pass_snapshot_files`], without the userfaultfd.
pub(crate) async fn pass_files(folder: &Path, files: Vec<(PathBuf, File)>) -> Result<(), ApiError> {
    for (path, file) in files {
        let name = path_text(Code::SnapshotFailed, &path)?;
        pass(folder, Kind::Snapshot, &name, move || Ok(vec![file.into()])).await?;
    }
    Ok(())
}

/// Passes the socket of a disk stream and a scratch file for the backup identified by `instant`.
pub(crate) async fn pass_backup_fds(
    folder: &Path,
    instant: &str,
    stream: OwnedFd,
    scratch: File,
) -> Result<(), ApiError> {
    pass(folder, Kind::Backup, instant, move || {
        Ok(vec![stream, scratch.into()])
    })
    .await
}

/// Passes `count` descriptors that can become TAP queues in the agent's network namespace.
///
/// # Errors
/// `internal`: a descriptor cannot be opened, or the VMM does not accept it.
pub async fn pass_tun_fds(folder: &Path, count: usize) -> Result<(), ApiError> {
    for _ in 0..count {
        let open = || Ok(vec![tap::usable()?.into()]);
        pass(folder, Kind::Tun, "", open).await?;
    }
    Ok(())
}

/// Passes what an outgoing migration needs: TCP sockets and this host's certificate, or connections to the new VMM of an
/// upgrade.
///
/// # Errors
/// `internal`: a descriptor cannot be opened, or the VMM does not accept it.
pub async fn pass_migration_fds(
    folder: &Path,
    tls: &TlsFiles,
    request: &StartOutgoingRequest,
) -> Result<(), ApiError> {
    if let Some(path) = request.target_addr.strip_prefix(LOCAL_PREFIX) {
        let at = Path::new(path).to_owned();
        let count = 1 + usize::from(!request.disk_slots.is_empty());
        let open = move || {
            let invalid = || io::Error::from(io::ErrorKind::InvalidInput);
            let folder = at.parent().ok_or_else(invalid)?;
            let name = at
                .file_name()
                .and_then(|name| name.to_str())
                .ok_or_else(invalid)?;
            let (path, _folder) = process::short_socket_path(folder, name)?;
            (0..count)
                .map(|_| Ok(UnixStream::connect(&path)?.into()))
                .collect()
        };
        return pass(folder, Kind::Peer, path, open).await;
    }
    let id = &request.migration;
    let files = [tls.ca.clone(), tls.cert.clone(), tls.key.clone()];
    let open = move || {
        let opened = files.iter().map(|path| File::open(path).map(OwnedFd::from));
        opened.collect()
    };
    pass(folder, Kind::Tls, id, open).await?;
    let Ok(addr) = request.target_addr.parse::<SocketAddr>() else {
        return Ok(()); // The VMM will report the invalid field.
    };
    let family = if addr.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    let open = move || {
        let one = |_| socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).map_err(io::Error::from);
        (0..COUNT_MAX).map(one).collect()
    };
    // 32 page streams, the control channel and the disks need two messages.
    pass(folder, Kind::Tcp, id, open).await?;
    pass(folder, Kind::Tcp, id, open).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_vmm_user_does_not_make_root_the_tap_owner() {
        let owner = tap_owner(SandboxMode::Required, Some("no-such-user")).ok();
        assert_eq!(owner, Some(geteuid().as_raw()).filter(|uid| *uid != 0));
    }

    #[test]
    fn sandbox_config_is_omitted_only_if_off() {
        for (mode, required) in [
            (SandboxMode::BestEffort, Some(false)),
            (SandboxMode::Required, Some(true)),
            (SandboxMode::Off, None),
        ] {
            let sandbox = Sandbox::new(mode, Some(Ids { uid: 7, gid: 8 }), Ok(Cgroups::default()));
            assert_eq!(sandbox.vmm_config().map(|config| config.required), required);
        }
    }

    #[test]
    fn cgroup_failure_blocks_a_start_only_if_a_sandbox_is_required() {
        let id = VmmId::start("vm1", 1);
        for (mode, starts) in [(SandboxMode::BestEffort, true), (SandboxMode::Required, false)] {
            let sandbox = Sandbox::new(mode, None, Ok(Cgroups::broken()));
            assert_eq!(sandbox.groups(&id, 64).is_ok(), starts, "{mode:?}");
        }
    }

    #[tokio::test]
    async fn disk_is_unusable_only_if_its_file_cannot_be_opened() {
        let dir = tempfile::tempdir().unwrap();
        File::create(dir.path().join(SOCKET)).unwrap();
        let disk = dir.path().join("disk");
        let pass = || pass_file(dir.path(), disk.to_str().unwrap(), false);
        assert_eq!(pass().await.unwrap_err().code, Code::DiskUnusable);
        File::create(&disk).unwrap();
        assert_eq!(pass().await.unwrap_err().code, Code::Internal);
    }

    #[tokio::test]
    async fn unsandboxed_vmm_is_passed_no_descriptors() {
        let dir = tempfile::tempdir().unwrap();
        pass_file(dir.path(), "/nowhere", true).await.unwrap();
        pass_tun_fds(dir.path(), 3).await.unwrap();
    }
}
