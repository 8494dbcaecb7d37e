//! The processes that serve disks on Ceph fence each other. The test takes the place of their VMMs.

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;

use drover_chaos_cluster::ceph::{Ceph, RBD_POOL, USER, fetch_or_skip};
use drover_chaos_cluster::process::Daemon;
use drover_chaos_cluster::served_disk::{handshake, request};
use nix::sys::signal::{Signal, kill};

use super::*;

pub(super) const BLOCK: usize = 4096;
const READ: u16 = 0;
pub(super) const WRITE: u16 = 1;
pub(super) const TRIM: u16 = 4;
pub(super) const ACQUIRE: u16 = 0x4400;
pub(super) const RELEASE: u16 = 0x4401;

/// A disk's process and the connection to it. Requests without an offset are for the first block.
pub(super) struct Writer {
    process: Daemon,
    stream: UnixStream,
}

impl Writer {
    fn start(cluster: &Cluster, ceph: &Ceph) -> Self {
        Self::of(cluster, ceph, "disk")
    }

    /// It treats the images whose names begin with `disk` as its cluster's.
    pub(super) fn of(cluster: &Cluster, ceph: &Ceph, image: &str) -> Self {
        let (mut stream, served) = UnixStream::pair().expect("sockets can be made");
        stream
            .set_read_timeout(Some(drover_chaos_cluster::wait_timeout()))
            .expect("it is not zero");
        let order = serde_json::json!({
            "settings": {"conf": ceph.conf(), "keyring": ceph.keyring(), "user": USER, "rbd_pool": RBD_POOL},
            "image": image, "prefix": "disk", "writable": true,
        });
        let mut command = Command::new(cluster.vmm_program().with_file_name("drover-agent"));
        command
            .args(["--serve-disk", &order.to_string()])
            .env("LD_LIBRARY_PATH", ceph.library_path())
            .stdin(OwnedFd::from(served));
        let process = cluster.start_at_hub(command).expect("the process starts");
        handshake(&mut stream).expect("the image is served");
        Self { process, stream }
    }

    fn send(&mut self, kind: u16, len: usize, data: &[u8]) {
        self.send_at((kind, 0), 0, len, data);
    }

    pub(super) fn send_at(&mut self, (kind, flags): (u16, u16), at: u64, len: usize, data: &[u8]) {
        let request = request((kind, flags), at, len, data);
        self.stream.write_all(&request).expect("it reads");
    }

    /// The error number of a reply without data.
    pub(super) fn error(&mut self) -> io::Result<u8> {
        let mut reply = [0; 16];
        self.stream.read_exact(&mut reply).map(|()| reply[7])
    }

    pub(super) fn reply(&mut self, len: usize) -> io::Result<Vec<u8>> {
        let mut reply = vec![0; 16 + len];
        self.stream.read_exact(&mut reply)?;
        assert_eq!(reply[4..8], [0; 4], "the request failed");
        Ok(reply.split_off(16))
    }

    /// Returns the highest epoch.
    pub(super) fn acquire(&mut self, epoch: u8) -> u8 {
        self.send(ACQUIRE, 16, &u128::from(epoch).to_be_bytes());
        self.reply(16).expect("it answers")[15]
    }

    pub(super) fn write(&mut self, byte: u8) -> io::Result<Vec<u8>> {
        self.send(WRITE, BLOCK, &[byte; BLOCK]);
        self.reply(0)
    }

    pub(super) fn read(&mut self) -> u8 {
        self.send(READ, BLOCK, &[]);
        self.reply(BLOCK).expect("it answers")[0]
    }
}

/// A Ceph with the empty image `disk`.
pub(super) fn with_image() -> Option<(Cluster, Ceph)> {
    let cluster = fetch_or_skip().then(|| Cluster::without_guests_or_skip(&Settings::default()))??;
    let ceph = Ceph::start(&cluster);
    ceph.run(&format!("rbd create --size 16M {RBD_POOL}/disk"));
    Some((cluster, ceph))
}

#[test]
fn a_paused_writer_that_continues_after_a_takeover_changes_nothing() {
    let Some((cluster, ceph)) = with_image() else {
        return;
    };
    let [mut first, mut paused, mut last] = [(); 3].map(|()| Writer::start(&cluster, &ceph));

    // A hand-over needs no fencing.
    assert_eq!(first.acquire(1), 1);
    first.write(1).unwrap();
    first.send(RELEASE, 0, &[]);
    first.reply(0).unwrap();
    assert_eq!((paused.acquire(2), paused.read()), (2, 1));
    paused.write(2).unwrap();
    assert_eq!(ceph.run("ceph osd blocklist ls").trim(), "");
    assert_eq!(first.acquire(1), 2, "a lower token is refused");
    assert!(first.write(9).is_err(), "it may not write");

    kill(paused.process.pid(), Signal::SIGSTOP).unwrap();
    let state = format!("/proc/{}/status", paused.process.pid());
    drover_chaos_cluster::await_some("the writer to stop", || {
        let state = std::fs::read_to_string(&state).unwrap();
        state.contains("T (stopped)").then_some(()).ok_or(state)
    });
    paused.send(WRITE, BLOCK, &[9; BLOCK]);
    assert_eq!((last.acquire(3), last.read()), (3, 2));
    last.write(3).unwrap();
    kill(paused.process.pid(), Signal::SIGCONT).unwrap();
    let late = paused.reply(0);
    assert_eq!(last.read(), 3, "a fenced writer overwrote newer data");
    assert!(late.is_err(), "its write is not acknowledged");

    // With librbd's default the entry would expire after an hour.
    let entry = ceph.run("ceph osd blocklist ls");
    let until: u64 = entry.split_whitespace().nth(1).unwrap()[..4].parse().unwrap();
    let this_year = 1970 + std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / (365 * 24 * 3600);
    assert!(until > this_year + 5, "{entry}");
}

#[test]
fn a_discard_frees_space() {
    let Some((cluster, ceph)) = with_image() else {
        return;
    };
    let has_data = || ceph.run(&format!("rados -p {RBD_POOL} ls")).contains("rbd_data");
    let mut writer = Writer::start(&cluster, &ceph);
    writer.acquire(1);
    writer.write(1).unwrap();
    assert!(has_data());
    writer.send(TRIM, 4 << 20, &[]);
    writer.reply(0).unwrap();
    assert_eq!((writer.read(), has_data()), (0, false));
}
