//! Runs an external program in a sandbox to read an untrusted image file.
//!
//! | layer | prevents |
//! | --- | --- |
//! | the VMMs' user if the agent is root; no capabilities | privileged calls |
//! | Landlock | opening anything but the system's programs and libraries, the input and the output |
//! | system call filter | sockets, signals, tracing, changes to owners and modes of files |
//! | limits | using up the host's memory or storage, running forever, outliving the agent |
#![allow(unsafe_code, reason = "pre_exec, to confine the child")]

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use landlock::{
    ABI, Access, AccessFs, PathBeneath, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError,
    path_beneath_rules,
};
use nix::errno::Errno;
use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter, TargetArch};

use super::Program;
use crate::host::process::reset_oom_score;
use crate::host::{copy, priority};
use crate::vmm::sandbox::Ids;

/// The name under which a program opens its input.
pub const INPUT: &str = "/proc/self/fd/0";

const LANDLOCK: ABI = ABI::V5;
/// Paths that a program needs in order to start.
const SYSTEM_FILES: [&str; 6] = [
    "/usr",
    "/bin",
    "/lib",
    "/lib64",
    "/etc/ld.so.cache",
    "/dev/urandom",
];
/// System calls that reach beyond Landlock's rules, or leave the process group. They fail with `EPERM`.
const REFUSED_CALLS: [libc::c_long; 23] = [
    libc::SYS_socket,
    libc::SYS_socketpair,
    libc::SYS_io_uring_setup,
    libc::SYS_kill,
    libc::SYS_rt_sigqueueinfo,
    libc::SYS_rt_tgsigqueueinfo,
    libc::SYS_pidfd_open,
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_chmod,
    libc::SYS_fchmod,
    libc::SYS_fchmodat,
    libc::SYS_fchmodat2,
    libc::SYS_chown,
    libc::SYS_fchown,
    libc::SYS_lchown,
    libc::SYS_fchownat,
    libc::SYS_setxattr,
    libc::SYS_lsetxattr,
    libc::SYS_fsetxattr,
    libc::SYS_setsid,
    libc::SYS_setpgid,
];
/// System calls that kill the program. `xz` uses them to re-raise a signal, and would exit with status 0 if they failed.
const FATAL_CALLS: [libc::c_long; 2] = [libc::SYS_tkill, libc::SYS_tgkill];
/// Memory limit of a program, in bytes. `xz -9` needs 65 MiB, and each thread of `qemu-img` has a stack of 8 MiB.
const MEMORY_BYTES_MAX: u64 = 2 << 30;
/// Maximum number of bytes kept from a program's stderr.
const ERROR_BYTES_MAX: u64 = 1024;
/// Maximum number of stderr characters shown in an error.
const REASON_CHARS_MAX: usize = 140;
/// Error messages that point to a host problem rather than a bad image, each with its remedy.
const HOST_ERRORS: [(&str, &str); 5] = [
    ("No space left on device", "free some space in the pool"),
    ("Disk quota exceeded", "raise the pool's quota"),
    ("Read-only file system", "mount the pool for writing"),
    (
        "Permission denied",
        "let the VMMs' user read the image and write to the pool",
    ),
    (
        "Cannot allocate memory",
        "free some memory on this host, or convert the image elsewhere",
    ),
];
/// Interval for polling a running program for exit, timeout and cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How programs are confined on this host.
#[derive(Clone, Copy, Debug, Default)]
pub struct Confinement {
    /// The user that runs the programs; `None`: the agent's.
    pub user: Option<Ids>,
    /// Whether to refuse to run programs on a kernel without Landlock.
    pub needs_landlock: bool,
}

/// One run of a program.
pub struct Job<'a> {
    /// The program to run.
    pub program: Program,
    /// The program's command-line arguments.
    pub args: &'a [&'a str],
    /// The program's standard input, which it may also open by the path [`INPUT`].
    pub input: &'a File,
    /// The only file that the program may write to, by the name [`output_path`]. It cannot enlarge the file.
    pub output: Option<&'a File>,
    /// The program is killed after this time.
    pub time_limit: Duration,
}

/// The name under which a program opens its output.
pub fn output_path(output: &File) -> String {
    format!("/proc/self/fd/{}", output.as_raw_fd())
}

impl Confinement {
    /// Runs the job, passes its stdout to `read`, and returns the result. `may_continue` returns false to cancel.
    ///
    /// # Errors
    /// The program cannot be started, fails, exceeds its time limit or is cancelled; or the error of `read`.
    pub fn run<T: Send>(
        &self,
        job: &Job,
        may_continue: &dyn Fn() -> bool,
        read: impl FnOnce(ChildStdout) -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let name = job.program.name;
        let mut child = self.spawn(job)?;
        let stdout = child.stdout.take().expect("it is a pipe");
        let stderr = child.stderr.take().expect("it is a pipe");
        let (status, read, message) = thread::scope(|scope| {
            let read = scope.spawn(|| read(stdout));
            let message = scope.spawn(|| error_message(stderr));
            (supervise(child, job, may_continue), read.join(), message.join())
        });
        let (status, message) = (status?, message.unwrap_or_default());
        if status.code().is_some_and(|code| code != 0) {
            return Err(io::Error::other(explain(name, &message)));
        }
        // Report the reader's error first: a failed reader closes the pipe, which kills the program.
        let read = read.map_err(|_| io::Error::other(format!("the reader of {name} has failed")))??;
        if !status.success() {
            return Err(io::Error::other(format!("{name} has crashed ({status})")));
        }
        Ok(read)
    }

    fn spawn(&self, job: &Job) -> io::Result<Child> {
        let mut input = job.input.try_clone()?;
        input.rewind()?;
        let ruleset = ruleset(job).map_err(io::Error::other)?;
        if ruleset.is_none() && self.needs_landlock {
            return Err(io::Error::other(
                "the agent's configuration requires a sandbox, and this host's kernel has no Landlock",
            ));
        }
        let limits = ChildLimits {
            ruleset,
            filters: [
                filter(&REFUSED_CALLS, SeccompAction::Errno(libc::EPERM.unsigned_abs()))?,
                filter(&FATAL_CALLS, SeccompAction::KillProcess)?,
            ],
            user: self.user,
            output: job.output.map(File::as_raw_fd),
            output_bytes: job
                .output
                .map(File::metadata)
                .transpose()?
                .map_or(0, |file| file.len()),
        };
        let mut command = Command::new(job.program.path()?);
        command
            .args(job.args)
            .env_clear()
            .current_dir("/")
            .stdin(input)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        // SAFETY: between fork and exec `apply` makes only system calls, and allocates nothing.
        unsafe { command.pre_exec(move || limits.apply()) };
        let name = job.program.name;
        command
            .spawn()
            .map_err(|error| io::Error::other(format!("{name} cannot be started: {error}")))
    }
}

/// Restrictions that the child process applies to itself before `exec`.
struct ChildLimits {
    ruleset: Option<OwnedFd>,
    filters: [BpfProgram; 2],
    user: Option<Ids>,
    output: Option<RawFd>,
    output_bytes: u64,
}

impl ChildLimits {
    fn apply(&self) -> io::Result<()> {
        let limits = [
            (libc::RLIMIT_DATA, MEMORY_BYTES_MAX),
            (libc::RLIMIT_FSIZE, self.output_bytes),
            (libc::RLIMIT_CORE, 0),
        ];
        // Reset the OOM score first, because that is not permitted after switching users.
        reset_oom_score();
        priority::reset();
        // Start a new session, so that the child has its own process group and leaves the agent's scheduling group.
        nix::unistd::setsid()?;
        // SAFETY: system calls with constants, own descriptors and pointers to locals.
        unsafe {
            if let Some(Ids { uid, gid }) = self.user {
                Errno::result(libc::setgroups(0, std::ptr::null()))?;
                Errno::result(libc::setgid(gid))?;
                Errno::result(libc::setuid(uid))?;
            }
            for (resource, most) in limits {
                let limit = libc::rlimit {
                    rlim_cur: most,
                    rlim_max: most,
                };
                Errno::result(libc::setrlimit(resource, &raw const limit))?;
            }
            if let Some(output) = self.output {
                Errno::result(libc::fcntl(output, libc::F_SETFD, 0))?;
            }
            let clear_all = libc::PR_CAP_AMBIENT_CLEAR_ALL;
            Errno::result(libc::prctl(libc::PR_CAP_AMBIENT, clear_all, 0, 0, 0))?;
            Errno::result(libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL, 0, 0, 0))?;
            Errno::result(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))?;
            if let Some(ruleset) = &self.ruleset {
                let call = libc::SYS_landlock_restrict_self;
                Errno::result(libc::syscall(call, ruleset.as_raw_fd(), 0))?;
            }
        }
        let apply =
            |filter: &BpfProgram| seccompiler::apply_filter(filter).map_err(|_| io::Error::last_os_error());
        self.filters.iter().try_for_each(apply)
    }
}

/// The files that the job may open; `None` if the kernel has no Landlock.
fn ruleset(job: &Job) -> Result<Option<OwnedFd>, RulesetError> {
    let read_write = AccessFs::ReadFile | AccessFs::WriteFile;
    let mut ruleset = Ruleset::default()
        .handle_access(AccessFs::from_all(LANDLOCK))?
        .create()?
        .add_rules(path_beneath_rules(SYSTEM_FILES, AccessFs::from_read(LANDLOCK)))?
        .add_rules(path_beneath_rules(["/dev/null"], read_write))?
        .add_rule(PathBeneath::new(job.input, AccessFs::ReadFile))?;
    if let Some(output) = job.output {
        ruleset = ruleset.add_rule(PathBeneath::new(output, read_write))?;
    }
    Ok(ruleset.into())
}

fn filter(calls: &[libc::c_long], action: SeccompAction) -> io::Result<BpfProgram> {
    let rules = calls.iter().map(|call| (*call, Vec::new())).collect();
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, action, TargetArch::x86_64);
    filter.and_then(BpfProgram::try_from).map_err(io::Error::other)
}

/// Waits for the child. On return no process of its group is left that could keep a pipe open.
fn supervise(mut child: Child, job: &Job, may_continue: &dyn Fn() -> bool) -> io::Result<ExitStatus> {
    let pid = Pid::from_raw(child.id().cast_signed());
    let deadline = Instant::now() + job.time_limit;
    // Do not reap the child yet, so that its PID stays valid as the process group ID.
    let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    let ended = loop {
        if waitid(Id::Pid(pid), flags) != Ok(WaitStatus::StillAlive) {
            break Ok(());
        }
        if !may_continue() {
            break Err(copy::stopped());
        }
        if Instant::now() >= deadline {
            let (name, seconds) = (job.program.name, job.time_limit.as_secs());
            break Err(io::Error::other(format!(
                "{name} has not finished in {seconds} s"
            )));
        }
        thread::sleep(POLL_INTERVAL);
    };
    // This fails only if the group has no process any more.
    let _ = killpg(pid, Signal::SIGKILL);
    let status = child.wait();
    ended.and(status)
}

/// Returns the start of a program's stderr as one line of printable ASCII, because it may quote the untrusted image.
fn error_message(mut stderr: impl Read) -> String {
    let mut bytes = Vec::new();
    // After a read error, report the output read so far.
    let _ = (&mut stderr).take(ERROR_BYTES_MAX).read_to_end(&mut bytes);
    let _ = io::copy(&mut stderr, &mut io::sink());
    let words = bytes.split(|byte| !byte.is_ascii_graphic());
    let words = words.filter(|word| !word.is_empty()).map(String::from_utf8_lossy);
    let line = words.collect::<Vec<_>>().join(" ");
    // `qemu-img` begins with "Could not open 'OPTIONS': ", once or twice.
    let reason = line.rsplit("': ").next().unwrap_or_default();
    reason.chars().take(REASON_CHARS_MAX).collect()
}

fn explain(name: &str, message: &str) -> String {
    match HOST_ERRORS.iter().find(|(error, _)| message.contains(error)) {
        Some((_, remedy)) => format!("{name} has failed: {message}; {remedy}"),
        None => format!(
            "{name} cannot read the image: {message}; if the file is truncated or damaged, copy it again"
        ),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use drover_capabilities::{Capability, require};

    use super::*;

    /// The confinement of an agent with the default configuration.
    pub fn confinement() -> Confinement {
        Confinement {
            user: crate::vmm::sandbox::user(None).unwrap(),
            needs_landlock: false,
        }
    }

    fn shell(script: &str, seconds: u64, may_continue: &dyn Fn() -> bool) -> io::Result<String> {
        let job = Job {
            program: Program {
                name: "bash",
                package: "bash",
            },
            args: &["--norc", "-c", script],
            input: &tempfile::tempfile().unwrap(),
            output: None,
            time_limit: Duration::from_secs(seconds),
        };
        confinement().run(&job, may_continue, io::read_to_string)
    }

    fn failure(script: &str) -> String {
        shell(script, 60, &|| true).unwrap_err().to_string()
    }

    #[test]
    fn program_runs_unprivileged_without_socket_or_process_access() {
        assert_ne!(shell("id -u", 60, &|| true).unwrap(), "0\n");
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        for script in [
            format!("echo >/dev/tcp/127.0.0.1/{port}"),
            "kill -0 $$".to_owned(),
        ] {
            let failure = failure(&script);
            assert!(failure.contains("Operation not permitted"), "{failure}");
        }
    }

    #[test]
    fn program_cannot_open_files_outside_its_allowlist() {
        if !require(&[Capability::Landlock]) {
            return;
        }
        let file = tempfile::NamedTempFile::new_in("/tmp").unwrap();
        fs::set_permissions(file.path(), Permissions::from_mode(0o666)).unwrap();
        for command in ["cat", "echo >"] {
            let failure = failure(&format!("{command} {}", file.path().display()));
            assert!(failure.contains("Permission denied"), "{failure}");
        }
    }

    #[test]
    fn a_program_and_its_children_end_at_the_time_limit_and_when_cancelled() {
        let script = "sleep 600 | sleep 600";
        let late = shell(script, 1, &|| true).unwrap_err();
        assert_eq!(late.to_string(), "bash has not finished in 1 s");
        let cancelled = shell(script, 600, &|| false).unwrap_err();
        assert_eq!(cancelled.kind(), io::ErrorKind::Interrupted);
    }

    #[test]
    fn terminated_program_is_reported_as_failed() {
        let mut packed = tempfile::tempfile().unwrap();
        let mut pack = Command::new("sh");
        pack.args(["-c", "head -c 8M /dev/zero | xz -0"]);
        io::Write::write_all(&mut packed, &pack.output().unwrap().stdout).unwrap();
        let job = Job {
            program: crate::images::convert::unpack::XZ,
            args: &["-dc"],
            input: &packed,
            output: None,
            time_limit: Duration::from_secs(60),
        };
        let mut child = confinement().spawn(&job).unwrap();
        let mut stdout = child.stdout.take().unwrap();
        stdout.read_exact(&mut [0]).unwrap();
        killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM).unwrap();
        io::copy(&mut stdout, &mut io::sink()).unwrap();
        assert!(!child.wait().unwrap().success());
    }

    #[test]
    fn out_of_space_error_suggests_freeing_pool_space() {
        assert_eq!(
            failure("echo 'error while writing at byte 0: No space left on device' >&2; exit 1"),
            "bash has failed: error while writing at byte 0: No space left on device; free some space in the pool"
        );
    }

    #[test]
    fn error_output_is_cut_to_one_short_line() {
        let failure = failure(r"printf 'a\n\033[2Jb %0999999d' 0 >&2; exit 1");
        assert!(
            failure.starts_with("bash cannot read the image: a [2Jb 000"),
            "{failure}"
        );
        assert!(failure.len() < 400);
    }
}
