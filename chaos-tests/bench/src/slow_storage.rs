//! Storage with 1 ms of latency and many requests in parallel, like an array on a network.
//!
//! ```text
//!   XFS ─► loop device with direct I/O ─► FUSE file ─► server: data in memory, replies delayed
//! ```
//!
//! This needs no `dm-delay` or `null_blk`, which many kernels lack. Flushes are not delayed, because the loop device would hold
//! all other requests meanwhile.
//!
//! The server is a process of its own, outside the mount namespace that has the XFS. Otherwise a killed benchmark could wait
//! forever for its own replies, while the kernel completes its requests or unmounts the XFS.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result};
use drover_capabilities::{Capability, require};
use drover_chaos_cluster::process::{Daemon, Spawner};
use fuser::{
    Config, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, InitFlags, KernelConfig,
    LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyOpen, ReplyWrite, Request, Session, WriteFlags,
};
use nix::sched::{CloneFlags, unshare};
use nix::sys::memfd::{MFdFlags, memfd_create};

use crate::xfs::{DEVICE_BYTES, Mount};

/// The subcommand of the server.
pub const SERVE: &str = "serve-slow-file";

const LATENCY: Duration = Duration::from_millis(1);
/// More than the loop device has in flight.
const REQUESTS_MAX: u16 = 1024;

/// Whether this machine can have such storage. Prints what is missing.
pub fn is_available() -> bool {
    require(&[Capability::Fuse, Capability::LoopDevice, Capability::Xfs])
}

/// The mounted storage. Its fields are dropped in this order.
pub struct SlowStorage {
    _xfs: Mount,
    _file: Mount,
    _server: Daemon,
    _spawner: Spawner,
}

impl SlowStorage {
    /// Mounts empty storage at `folder`. Needs [`crate::xfs::isolate_mounts`].
    pub fn mount(folder: &Path) -> Result<Self> {
        let path = folder.with_extension("device");
        File::create(&path)?;
        let (spawner, (mut ready, output)) = (Spawner::new()?, io::pipe()?);
        // Real storage does not wait for the host's processors.
        let mut command = Command::new("nice");
        command.args(["-n", "-20"]).arg(std::env::current_exe()?);
        command.arg(SERVE).arg(&path).stdout(output);
        let server = Daemon::start(&spawner, command)?;
        ready
            .read_exact(&mut [0])
            .context("the server of the slow storage has ended")?;
        let file = Mount(path);
        let xfs = Mount::xfs(&file.0, folder)?;
        xfs.use_direct_io()?;
        Ok(Self {
            _xfs: xfs,
            _file: file,
            _server: server,
            _spawner: spawner,
        })
    }
}

/// Mounts the slow file over the file `path`, prints an empty line, and serves until it is killed.
pub fn serve(path: &Path) -> Result<()> {
    let data = File::from(memfd_create("slow", MFdFlags::MFD_CLOEXEC)?);
    data.set_len(DEVICE_BYTES)?;
    let (replies, delayed) = channel();
    let session =
        Session::new(SlowFile { data, replies }, path, &Config::default()).context("mounting with FUSE")?;
    unshare(CloneFlags::CLONE_NEWNS).context("leaving the mount namespace")?;
    std::thread::spawn(move || {
        for (due, reply) in delayed {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            reply();
        }
    });
    println!();
    Ok(session.run()?)
}

type Reply = Box<dyn FnOnce() + Send>;

struct SlowFile {
    data: File,
    replies: Sender<(Instant, Reply)>,
}

impl SlowFile {
    fn delay(&self, reply: impl FnOnce() + Send + 'static) {
        // A dropped reply fails its request.
        let _ = self.replies.send((Instant::now() + LATENCY, Box::new(reply)));
    }
}

impl Filesystem for SlowFile {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let is_parallel = config.add_capabilities(InitFlags::FUSE_ASYNC_DIO).is_ok()
            && config.set_max_background(REQUESTS_MAX).is_ok();
        is_parallel
            .then_some(())
            .ok_or_else(|| io::Error::other("FUSE has no asynchronous direct I/O"))
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            kind: FileType::RegularFile,
            perm: 0o600,
            size: DEVICE_BYTES,
            blocks: 0,
            blksize: 4096,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            flags: 0,
        };
        reply.attr(&Duration::from_secs(3600), &attributes);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut data = vec![0; size as usize];
        match self.data.read_at(&mut data, offset) {
            Ok(length) => self.delay(move || reply.data(&data[..length])),
            Err(error) => reply.error(error.into()),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.data.write_at(data, offset) {
            Ok(length) => self.delay(move || reply.written(length as u32)),
            Err(error) => reply.error(error.into()),
        }
    }
}
