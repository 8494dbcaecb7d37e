//! The seccomp filters: an allowlist for the process, and a shorter one for each kind of thread.
//!
//! | thread | allowed, besides what any thread needs |
//! | --- | --- |
//! | control | the process's whole list, since its threads start the others |
//! | vCPU | KVM; removing a disk that the guest released |
//! | device | files of its disk or tap, the extent map of a disk, its interrupts; existing rings of io_uring, which only read and write |
//! | watch | as device, without rings: it pauses and resumes the VM, and starts the thread that loads a kernel for a reboot |
//! | migration | the process's list, with `connect`: it may have to build the whole VM |
//! | fd receiver (`offers`) | receiving descriptors from the agent |
//! | snapshot | KVM, locks of disks and taps, since it pauses and resumes the VM; reading disks and their extent maps, writing, cloning and syncing its files; userfaultfd |
//! | snapshot's memory | userfaultfd, reading memory |
//! | snapshot's writer | writing to open files at an offset, measuring their free space |
//! | backup | as watch: it pauses and resumes the VM, reads disks and writes its scratch file; sending on open sockets |
//! | export | open sockets: it has the connection to an NBD server |
//!
//! Any other system call kills the process (`SECCOMP_RET_KILL_PROCESS`), and with it the guest: it is either an
//! attack or a bug here. On no list are: executing, a new process (only threads), tracing, another process's memory
//! or signals, mounts, namespaces, users, keys, BPF, and creating a socket. Memory is never made executable. `ioctl`
//! is filtered by the kind of device.
//!
//! A few calls return an error instead, since libraries try them and work without: opening and looking up files by
//! name (`EACCES`; glibc reads `/proc/sys/vm/overcommit_memory` when it trims a heap), and `clone3` (`ENOSYS`: glibc
//! then uses `clone`, whose flags can be filtered). The lists contain what the code calls; the tests run inside the
//! sandbox and verify that.

use std::collections::BTreeMap;

use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    TargetArch, apply_filter,
};

use super::filesystem;
use crate::memory::holes;
use crate::sys::allocation::FS_IOC_FIEMAP;

/// The kinds of threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Thread {
    /// Runs a vCPU.
    Vcpu,
    /// Serves, announces or removes a device.
    Device,
    /// Watches the lease.
    Watch,
    /// Sends or receives the VM.
    Migration,
    /// Receives descriptors from the agent.
    FdReceiver,
    /// Takes a snapshot.
    Snapshot,
    /// Copies memory before it changes.
    SnapshotMemory,
    /// Writes a snapshot's files.
    SnapshotWriter,
    /// Keeps the connection to an export.
    Export,
    /// Takes a backup, or writes its scratch file.
    Backup,
}

impl Thread {
    /// All kinds.
    pub const ALL: [Self; 10] = [
        Self::Vcpu,
        Self::Device,
        Self::Watch,
        Self::Migration,
        Self::FdReceiver,
        Self::Snapshot,
        Self::SnapshotMemory,
        Self::SnapshotWriter,
        Self::Export,
        Self::Backup,
    ];

    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Vcpu => "vcpu",
            Self::Device => "device",
            Self::Watch => "watch",
            Self::Migration => "migration",
            Self::FdReceiver => "offers",
            Self::Snapshot => "snapshot",
            Self::SnapshotMemory => "snapshot-memory",
            Self::SnapshotWriter => "snapshot-writer",
            Self::Export => "export",
            Self::Backup => "backup",
        }
    }
}

/// The types of the devices' ioctls (linux/ioctl.h): the second byte of the request.
const IOCTL_KVM: u64 = 0xae;
const IOCTL_USERFAULTFD: u64 = 0xaa;
/// The type of a request.
const IOCTL_LETTER: u64 = 0xff00;
/// Of taps: TUNSETIFF, TUNSETVNETHDRSZ, TUNSETOFFLOAD, TUNSETQUEUE.
const IOCTLS_TUN: [u64; 4] = [0x4004_54ca, 0x4004_54d8, 0x4004_54d0, 0x4004_54d9];
/// Makes a reflink of an open file.
const FICLONE: u64 = 0x4004_9409;
/// Of sockets: FIONBIO, SIOCOUTQ.
const IOCTLS_SOCKET: [u64; 2] = [0x5421, 0x5411];

/// Needed by any thread: to run, wait, wake others, allocate memory, write to open files, log, start and end.
const ANY: [libc::c_long; 44] = [
    libc::SYS_brk,
    // Tells which parts of an open file are in memory.
    holes::CACHESTAT,
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_close,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_wait,
    libc::SYS_eventfd2,
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_fcntl,
    libc::SYS_fstat,
    libc::SYS_futex,
    libc::SYS_getpid,
    libc::SYS_getrandom,
    libc::SYS_gettid,
    libc::SYS_geteuid,
    libc::SYS_lseek,
    libc::SYS_madvise,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_newfstatat,
    libc::SYS_poll,
    libc::SYS_ppoll,
    libc::SYS_read,
    libc::SYS_readv,
    libc::SYS_restart_syscall,
    libc::SYS_rseq,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_getaffinity,
    libc::SYS_sched_yield,
    // For threads that start others of a certain kind: a filter can only get stricter.
    libc::SYS_seccomp,
    libc::SYS_set_robust_list,
    libc::SYS_sigaltstack,
    libc::SYS_statx,
    libc::SYS_timer_delete,
    libc::SYS_timer_settime,
    libc::SYS_timerfd_settime,
    libc::SYS_uname,
    libc::SYS_write,
    libc::SYS_writev,
];
/// Syncing disks, acquiring and releasing their locks.
const LOCKS: [libc::c_long; 4] = [
    libc::SYS_fdatasync,
    libc::SYS_flock,
    libc::SYS_fsync,
    libc::SYS_nanosleep,
];
/// Reads and writes of files that are open.
const FILES: [libc::c_long; 7] = [
    libc::SYS_fallocate,
    libc::SYS_fstatfs,
    libc::SYS_ftruncate,
    libc::SYS_pread64,
    libc::SYS_preadv,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
];
/// Sockets that are open.
const SOCKETS: [libc::c_long; 10] = [
    libc::SYS_accept4,
    libc::SYS_getpeername,
    libc::SYS_getsockname,
    libc::SYS_getsockopt,
    libc::SYS_recvfrom,
    libc::SYS_recvmsg,
    libc::SYS_sendmsg,
    libc::SYS_sendto,
    libc::SYS_setsockopt,
    libc::SYS_shutdown,
];
/// Building a VM, which the target of an upgrade does once it has the memory.
const STARTS: [libc::c_long; 3] = [
    libc::SYS_epoll_create1,
    libc::SYS_timer_create,
    libc::SYS_timerfd_create,
];
/// Answered with `EACCES`.
const BY_NAME: [libc::c_long; 9] = [
    libc::SYS_access,
    libc::SYS_faccessat,
    libc::SYS_faccessat2,
    libc::SYS_open,
    libc::SYS_openat,
    libc::SYS_readlink,
    libc::SYS_readlinkat,
    libc::SYS_stat,
    libc::SYS_unlink,
];
/// Needed by pause points, in a build that has them: Landlock allows it only in their folder.
const POINTS: [libc::c_long; 3] = [libc::SYS_openat, libc::SYS_rename, libc::SYS_stat];

type Rules = BTreeMap<i64, Vec<SeccompRule>>;

/// The compiled filters.
pub struct Filters {
    process: Vec<BpfProgram>,
    threads: Vec<(Thread, BpfProgram)>,
}

fn condition(argument: u8, op: SeccompCmpOp, value: u64) -> Result<SeccompCondition, String> {
    let length = match op {
        // Protections, flags and requests are 32-bit values whose upper half is undefined.
        SeccompCmpOp::MaskedEq(_) | SeccompCmpOp::Eq => SeccompCmpArgLen::Dword,
        _ => SeccompCmpArgLen::Qword,
    };
    SeccompCondition::new(argument, length, op, value).map_err(|error| error.to_string())
}

fn rule(argument: u8, op: SeccompCmpOp, value: u64) -> Result<SeccompRule, String> {
    SeccompRule::new(vec![condition(argument, op, value)?]).map_err(|error| error.to_string())
}

fn bits(value: libc::c_int) -> u64 {
    u64::from(value.unsigned_abs())
}

/// Whether there are pause points: in a build for tests, if a test enables them.
fn has_points() -> bool {
    filesystem::points().is_some()
}

/// The rules for any thread, including calls whose arguments are checked.
fn any(ioctls: &[SeccompRule]) -> Result<Rules, String> {
    let free = |call: &libc::c_long| (*call, Vec::new());
    let mut rules: Rules = ANY.iter().chain(&BY_NAME).map(free).collect();
    if has_points() {
        rules.extend(POINTS.iter().map(free));
    }
    rules.insert(libc::SYS_clone3, Vec::new());
    let exec = bits(libc::PROT_EXEC);
    for call in [libc::SYS_mmap, libc::SYS_mprotect] {
        rules.insert(call, vec![rule(2, SeccompCmpOp::MaskedEq(exec), 0)?]);
    }
    let thread = bits(libc::CLONE_THREAD);
    rules.insert(
        libc::SYS_clone,
        vec![rule(0, SeccompCmpOp::MaskedEq(thread), thread)?],
    );
    let own = u64::from(std::process::id());
    rules.insert(libc::SYS_tgkill, vec![rule(0, SeccompCmpOp::Eq, own)?]);
    // Names of threads and of memory, and what installing a filter needs.
    let options = [libc::PR_SET_NAME, 0x5356_4d41, libc::PR_SET_NO_NEW_PRIVS];
    let options = options.map(|option| rule(0, SeccompCmpOp::Eq, bits(option)));
    rules.insert(libc::SYS_prctl, options.into_iter().collect::<Result<_, _>>()?);
    if !ioctls.is_empty() {
        rules.insert(libc::SYS_ioctl, ioctls.to_vec());
    }
    Ok(rules)
}

fn letter(letter: u64) -> Result<SeccompRule, String> {
    rule(1, SeccompCmpOp::MaskedEq(IOCTL_LETTER), letter << 8)
}

fn requests(requests: &[u64]) -> Result<Vec<SeccompRule>, String> {
    let one = |request: &u64| rule(1, SeccompCmpOp::Eq, *request);
    requests.iter().map(one).collect()
}

/// The rules for a kind of thread; `None`: for the process.
fn rules(thread: Option<Thread>) -> Result<Rules, String> {
    let (kvm, tun, socket) = (
        letter(IOCTL_KVM)?,
        requests(&IOCTLS_TUN)?,
        requests(&IOCTLS_SOCKET)?,
    );
    let uffd = letter(IOCTL_USERFAULTFD)?;
    let with_taps = || [vec![kvm.clone()], tun.clone()].concat();
    let extents = requests(&[FS_IOC_FIEMAP])?;
    let with_disks = || [with_taps(), extents.clone()].concat();
    let reflinks = requests(&[FICLONE])?;
    let all = || [with_disks(), reflinks.clone(), socket.clone(), vec![uffd.clone()]].concat();
    const CONNECT: &[libc::c_long] = &[libc::SYS_connect];
    const RINGS: &[libc::c_long] = &[libc::SYS_io_uring_enter];
    const REST: &[libc::c_long] = &[libc::SYS_nanosleep];
    const READ_AT: &[libc::c_long] = &[libc::SYS_pread64];
    const WRITE_AT: &[libc::c_long] = &[libc::SYS_pwrite64];
    const SYNC: &[libc::c_long] = &[libc::SYS_fdatasync];
    const RESIZE: &[libc::c_long] = &[libc::SYS_ftruncate];
    const SPACE: &[libc::c_long] = &[libc::SYS_fstatfs];
    const SEND: &[libc::c_long] = &[libc::SYS_sendto];
    let (ioctls, calls): (_, &[&[libc::c_long]]) = match thread {
        // The process's list equals that of migrations, since the target of an upgrade is built by one, and starts
        // all other threads.
        None | Some(Thread::Migration) => (all(), &[&LOCKS, &FILES, &SOCKETS, &STARTS, CONNECT, RINGS]),
        Some(Thread::Vcpu) => (with_taps(), &[&LOCKS]),
        Some(Thread::Device) => (with_disks(), &[&LOCKS, &FILES, RINGS]),
        Some(Thread::Watch) => (with_disks(), &[&LOCKS, &FILES]),
        Some(Thread::FdReceiver) => (Vec::new(), &[&SOCKETS, REST]),
        Some(Thread::Snapshot) => (
            [with_disks(), reflinks.clone(), vec![uffd.clone()]].concat(),
            &[&LOCKS, READ_AT, WRITE_AT, RESIZE, SPACE],
        ),
        Some(Thread::SnapshotMemory) => (vec![uffd.clone()], &[READ_AT]),
        Some(Thread::SnapshotWriter) => (Vec::new(), &[WRITE_AT, SYNC, SPACE]),
        Some(Thread::Export) => (socket, &[&SOCKETS]),
        Some(Thread::Backup) => (with_disks(), &[&LOCKS, &FILES, SEND]),
    };
    let mut rules = any(&ioctls)?;
    rules.extend(calls.iter().copied().flatten().map(|call| (*call, Vec::new())));
    Ok(rules)
}

fn compile(rules: Rules, matched: SeccompAction, else_: SeccompAction) -> Result<BpfProgram, String> {
    let filter = SeccompFilter::new(rules, else_, matched, TargetArch::x86_64);
    let filter = filter.map_err(|error| error.to_string())?;
    BpfProgram::try_from(filter).map_err(|error| error.to_string())
}

/// A filter that makes `calls` return `errno`, unless another filter kills the process for them.
fn answered(calls: &[libc::c_long], errno: libc::c_int) -> Result<BpfProgram, String> {
    let errno = errno.unsigned_abs();
    let in_points = |call: &libc::c_long| has_points() && POINTS.contains(call);
    let rules = calls.iter().filter(|call| !in_points(call));
    let rules = rules.map(|call| (*call, Vec::new())).collect();
    compile(rules, SeccompAction::Errno(errno), SeccompAction::Allow)
}

fn allowed(thread: Option<Thread>) -> Result<BpfProgram, String> {
    compile(rules(thread)?, SeccompAction::Allow, SeccompAction::KillProcess)
}

impl Filters {
    /// Compiles the filters.
    ///
    /// # Errors
    /// The reason why they cannot be compiled.
    pub fn new() -> Result<Self, String> {
        let threads = Thread::ALL.map(|thread| Ok::<_, String>((thread, allowed(Some(thread))?)));
        Ok(Self {
            process: vec![
                answered(&BY_NAME, libc::EACCES)?,
                answered(&[libc::SYS_clone3], libc::ENOSYS)?,
                allowed(None)?,
            ],
            threads: threads.into_iter().collect::<Result<_, _>>()?,
        })
    }

    /// Applies the process's filter to this thread, and to those that it starts.
    ///
    /// # Errors
    /// The kernel refuses the filter.
    pub fn enter(&self) -> Result<(), String> {
        let mut programs = self.process.iter();
        programs.try_for_each(|program| apply_filter(program).map_err(|error| error.to_string()))
    }

    /// Applies the filter of `thread` to this thread, and to those that it starts.
    ///
    /// # Errors
    /// The kernel refuses the filter.
    pub fn apply_seccomp(&self, thread: Thread) -> Result<(), String> {
        let program = self.threads.iter().find(|(kind, _)| *kind == thread);
        let (_, program) = program.ok_or("no system call filter is defined for this kind of thread")?;
        apply_filter(program).map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls that would let a process out of the sandbox.
    const NEVER: [libc::c_long; 37] = [
        libc::SYS_execve,
        libc::SYS_execveat,
        libc::SYS_fork,
        libc::SYS_vfork,
        libc::SYS_ptrace,
        libc::SYS_process_vm_readv,
        libc::SYS_process_vm_writev,
        libc::SYS_process_madvise,
        libc::SYS_pidfd_open,
        libc::SYS_pidfd_getfd,
        libc::SYS_pidfd_send_signal,
        libc::SYS_kill,
        libc::SYS_tkill,
        libc::SYS_kexec_load,
        libc::SYS_kexec_file_load,
        libc::SYS_mount,
        libc::SYS_umount2,
        libc::SYS_fsopen,
        libc::SYS_fsmount,
        libc::SYS_move_mount,
        libc::SYS_open_tree,
        libc::SYS_pivot_root,
        libc::SYS_chroot,
        libc::SYS_setns,
        libc::SYS_unshare,
        libc::SYS_bpf,
        libc::SYS_keyctl,
        libc::SYS_add_key,
        libc::SYS_request_key,
        libc::SYS_socket,
        libc::SYS_bind,
        libc::SYS_setuid,
        libc::SYS_setresuid,
        libc::SYS_capset,
        libc::SYS_io_uring_setup,
        libc::SYS_io_uring_register,
        libc::SYS_open_by_handle_at,
    ];

    #[test]
    fn no_filter_allows_a_call_that_leaves_the_sandbox() {
        for thread in [None].into_iter().chain(Thread::ALL.map(Some)) {
            let rules = rules(thread).unwrap();
            for call in NEVER {
                assert!(!rules.contains_key(&call), "{thread:?} has system call {call}");
            }
        }
    }

    #[test]
    fn every_threads_filter_is_a_subset_of_the_processs() {
        let process = rules(None).unwrap();
        for thread in Thread::ALL {
            for (call, conditions) in rules(Some(thread)).unwrap() {
                let whole = process.get(&call).unwrap_or_else(|| panic!("{thread:?}: {call}"));
                assert!(
                    whole.is_empty() || conditions.iter().all(|one| whole.contains(one)),
                    "{thread:?}: {call}"
                );
            }
        }
    }

    #[test]
    fn only_migrations_connect_and_threads_without_devices_have_no_device_ioctls() {
        for thread in Thread::ALL {
            let rules = rules(Some(thread)).unwrap();
            assert_eq!(
                rules.contains_key(&libc::SYS_connect),
                thread == Thread::Migration
            );
            let ioctls = rules.get(&libc::SYS_ioctl);
            match thread {
                Thread::FdReceiver | Thread::SnapshotWriter => assert_eq!(ioctls, None, "{thread:?}"),
                // It queries its own socket.
                Thread::Export => assert_eq!(ioctls, Some(&requests(&IOCTLS_SOCKET).unwrap())),
                _ => assert!(ioctls.is_some(), "{thread:?}"),
            }
        }
    }

    #[test]
    fn the_filters_compile() {
        let filters = Filters::new().unwrap();
        assert_eq!(
            (filters.process.len(), filters.threads.len()),
            (3, Thread::ALL.len())
        );
    }
}
