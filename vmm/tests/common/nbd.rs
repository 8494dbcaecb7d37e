//! NBD servers for tests: one in this process that can forget, hang and lie, and a way to a real one that can be cut.

#![allow(dead_code, reason = "each test binary uses its part")]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use drover_capabilities::{Capability, require};
use drover_vmm_config::served::{SNAPSHOT, SOCKET};

/// All that this server offers but to be read only: flush, trim, zeroes, and several connections.
pub const FLAGS: u16 = 1 | 1 << 2 | 1 << 5 | 1 << 6 | 1 << 8;

#[derive(Default)]
struct Content {
    /// What requests see.
    seen: Vec<u8>,
    /// What is left after a crash.
    medium: Vec<u8>,
    flags: u16,
    /// The largest request that it announces and accepts, if it has one.
    request_bytes_max: Option<u32>,
    /// Nothing is answered.
    hangs: bool,
    /// The next snapshot request sets `hangs`.
    hangs_at_snapshot: bool,
    /// The flags of the snapshot requests so far.
    snapshot_flags: Vec<u16>,
    /// After so many more requests it crashes, having done the last without an answer.
    crashes_in: Option<u32>,
    /// Crashes so far: a connection ends with the one that it began under.
    crashes: u32,
    requests: u64,
    /// Number of further requests whose replies are collected and then sent in reverse order.
    reversed: usize,
    /// Connections that have ended.
    ended: u64,
    streams: Vec<TcpStream>,
}

/// A server with one export, `data`, in memory.
#[derive(Clone)]
pub struct Server {
    content: Arc<(Mutex<Content>, Condvar)>,
    port: u16,
}

impl Server {
    /// With so many bytes of zeroes.
    pub fn start(bytes: usize) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let content = Content {
            seen: vec![0; bytes],
            medium: vec![0; bytes],
            flags: FLAGS,
            ..Content::default()
        };
        let server = Self {
            port: listener.local_addr().unwrap().port(),
            content: Arc::new((Mutex::new(content), Condvar::new())),
        };
        let serving = server.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (serving, stream) = (serving.clone(), stream.unwrap());
                // Whoever hangs up ends it.
                std::thread::spawn(move || {
                    let _ = serving.serve(stream);
                    serving.content().ended += 1;
                    serving.content.1.notify_all();
                });
            }
        });
        server
    }

    pub fn uri(&self) -> String {
        format!("nbd://127.0.0.1:{}/data", self.port)
    }

    /// Offers the export as a served disk on an agent's socket in `folder`, and returns the disk's path. The disk must have no
    /// fence and must not be measured, because the replies to those requests lack their data.
    pub fn serve_as_agent(&self, folder: &Path) -> String {
        self.set_flags(FLAGS & !(1 << 2)); // A served disk needs no flush.
        let (listener, port) = (UnixListener::bind(folder.join(SOCKET)).unwrap(), self.port);
        std::thread::spawn(move || {
            for near in listener.incoming() {
                let near = near.unwrap();
                // After the disk's name, the client waits for the greeting.
                BufReader::new(&near).read_line(&mut String::new()).unwrap();
                let far = TcpStream::connect(("127.0.0.1", port)).unwrap();
                far.set_nodelay(true).unwrap();
                let (near_too, far_too) = (near.try_clone().unwrap(), far.try_clone().unwrap());
                std::thread::spawn(move || copy(near, far));
                std::thread::spawn(move || copy(far_too, near_too));
            }
        });
        format!("agent:{}/ceph1/data/1.rw", folder.display())
    }

    fn content(&self) -> MutexGuard<'_, Content> {
        self.content.0.lock().unwrap()
    }

    /// What whoever asks sees.
    pub fn seen(&self) -> Vec<u8> {
        self.content().seen.clone()
    }

    /// How many requests have come.
    pub fn requests(&self) -> u64 {
        self.content().requests
    }

    /// Whether a client's kernel keeps bytes for it that its own takes no more.
    pub fn takes_no_more(&self) -> bool {
        // /proc/net/tcp: number, own address, peer's, state, queues, timer and when it ends (proc_net_tcp.rst). Timer 4: the peer's window is closed.
        let peer = format!(":{:04X}", self.port);
        let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
        table.lines().any(|line| {
            let words: Vec<&str> = line.split_whitespace().collect();
            words[2].ends_with(&peer) && words[5].starts_with("04:")
        })
    }

    /// Waits until a connection has ended: all that has come by it is done.
    pub fn await_end(&self) {
        let waited = self
            .content
            .1
            .wait_while(self.content(), |content| content.ended == 0);
        drop(waited.unwrap());
    }

    pub fn set_flags(&self, flags: u16) {
        self.content().flags = flags;
    }

    /// Announces a largest request to new connections, and refuses longer ones of every kind.
    pub fn limit_requests(&self, bytes: u32) {
        self.content().request_bytes_max = Some(bytes);
    }

    /// Changes what is there behind everybody's back.
    pub fn overwrite(&self, at: usize, data: &[u8]) {
        let mut content = self.content();
        content.seen[at..at + data.len()].copy_from_slice(data);
        content.medium[at..at + data.len()].copy_from_slice(data);
    }

    /// Answers nothing from now on, or goes on where it was.
    pub fn hang(&self, hangs: bool) {
        self.content().hangs = hangs;
        self.content.1.notify_all();
    }

    /// Hangs from the next snapshot request on.
    pub fn hang_at_snapshot(&self) {
        self.content().hangs_at_snapshot = true;
    }

    /// The flags of the snapshot requests so far.
    pub fn snapshot_flags(&self) -> Vec<u16> {
        self.content().snapshot_flags.clone()
    }

    /// Answers the next `requests` only when it has all of them, the last one first.
    pub fn reverse_replies(&self, requests: usize) {
        self.content().reversed = requests;
    }

    /// Loses all connections, and what was not flushed.
    pub fn crash(&self) {
        Self::crash_now(&mut self.content());
        self.content.1.notify_all();
    }

    /// As [`Self::crash`], in the middle of a request that comes.
    pub fn crash_in(&self, requests: u32) {
        self.content().crashes_in = Some(requests);
    }

    fn crash_now(content: &mut Content) {
        content.seen = content.medium.clone();
        content.crashes += 1;
        content.reversed = 0;
        for stream in content.streams.drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    fn serve(&self, mut stream: TcpStream) -> std::io::Result<()> {
        let crashes = {
            let mut content = self.content();
            content.streams.push(stream.try_clone()?);
            content.crashes
        };
        self.shake_hands(&mut stream)?;
        stream.set_nodelay(true)?;
        let mut answers = Vec::new();
        loop {
            let mut head = [0; 28];
            stream.read_exact(&mut head)?;
            let number = |at: usize| u32::from_be_bytes(head[at..at + 4].try_into().unwrap());
            let kind = u16::from_be_bytes([head[6], head[7]]);
            let (at, len) = (number(20) as usize, number(24) as usize);
            let mut data = vec![0; if kind == 1 { len } else { 0 }];
            stream.read_exact(&mut data)?;
            let mut content = self.content();
            content.requests += 1;
            if kind == SNAPSHOT {
                content
                    .snapshot_flags
                    .push(u16::from_be_bytes([head[4], head[5]]));
                if std::mem::take(&mut content.hangs_at_snapshot) {
                    content.hangs = true;
                }
            }
            while content.hangs && content.crashes == crashes {
                content = self.content.1.wait(content).unwrap();
            }
            if content.crashes != crashes || kind == 2 {
                return Ok(());
            }
            let mut answer = [&0x6744_6698_u32.to_be_bytes()[..], &[0; 4], &head[8..16]].concat();
            let is_too_long = content.request_bytes_max.is_some_and(|most| number(24) > most);
            match kind {
                _ if is_too_long => answer[4..8].copy_from_slice(&libc::EINVAL.to_be_bytes()),
                0 => answer.extend(&content.seen[at..at + len]),
                1 => content.seen[at..at + len].copy_from_slice(&data),
                3 => content.medium = content.seen.clone(),
                // What is trimmed may hold anything.
                4 => content.seen[at..at + len].fill(0xee),
                _ => content.seen[at..at + len].fill(0),
            }
            if let Some(left) = &mut content.crashes_in {
                *left = left.saturating_sub(1);
                if *left == 0 {
                    content.crashes_in = None;
                    Self::crash_now(&mut content);
                    return Ok(());
                }
            }
            answers.insert(0, answer);
            content.reversed = content.reversed.saturating_sub(1);
            if content.reversed == 0 {
                drop(content);
                stream.write_all(&std::mem::take(&mut answers).concat())?;
            }
        }
    }

    fn shake_hands(&self, stream: &mut TcpStream) -> std::io::Result<()> {
        stream.write_all(b"NBDMAGICIHAVEOPT\0\x03")?;
        let mut head = [0; 4 + 16];
        stream.read_exact(&mut head)?;
        let length = u32::from_be_bytes(head[16..].try_into().unwrap());
        let mut option = vec![0; length as usize];
        stream.read_exact(&mut option)?;
        let reply = |kind: u32, data: &[u8]| {
            let head = [0x0003_e889_0455_65a9_u64.to_be_bytes(), [0, 0, 0, 7, 0, 0, 0, 0]].concat();
            let length = u32::try_from(data.len()).unwrap();
            [&head[..12], &kind.to_be_bytes(), &length.to_be_bytes(), data].concat()
        };
        // The empty name stands for the default export.
        if option[..4] != [0; 4] && option[4..8] != *b"data" {
            return stream.write_all(&reply(1 << 31 | 6, b"ask for data"));
        }
        let (bytes, flags, most) = {
            let content = self.content();
            (
                content.seen.len() as u64,
                content.flags,
                content.request_bytes_max,
            )
        };
        if let Some(most) = most {
            let sizes = [1, 4096, most].map(u32::to_be_bytes).concat();
            stream.write_all(&reply(3, &[&[0, 3][..], &sizes].concat()))?;
        }
        let info = [&[0, 0][..], &bytes.to_be_bytes(), &flags.to_be_bytes()].concat();
        stream.write_all(&[reply(3, &info), reply(1, &[])].concat())
    }
}

/// A real server, `qemu-nbd`, behind a port of this process's, which stays when the server is killed and started again.
pub struct Real {
    child: Arc<Mutex<Option<Child>>>,
    socket: PathBuf,
    file: PathBuf,
    port: u16,
    streams: Arc<Mutex<Vec<TcpStream>>>,
}

/// Whether `qemu-nbd` is installed; otherwise the test is skipped.
pub fn has_real() -> bool {
    require(&[Capability::QemuUtils])
}

fn copy(mut from: impl Read, mut to: impl Write) {
    let _ = std::io::copy(&mut from, &mut to);
}

impl Real {
    /// Serves `file` as export `data`.
    pub fn start(folder: &Path, file: &Path) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let real = Self {
            child: Arc::default(),
            socket: folder.join("nbd.sock"),
            file: file.to_owned(),
            port: listener.local_addr().unwrap().port(),
            streams: Arc::default(),
        };
        let (socket, streams) = (real.socket.clone(), real.streams.clone());
        std::thread::spawn(move || {
            for near in listener.incoming() {
                let near = near.unwrap();
                // Refused as a port without a server is: at once.
                let Ok(far) = UnixStream::connect(&socket) else {
                    continue;
                };
                streams.lock().unwrap().push(near.try_clone().unwrap());
                let (near_too, far_too) = (near.try_clone().unwrap(), far.try_clone().unwrap());
                std::thread::spawn(move || {
                    copy(&near, &far);
                    let _ = far.shutdown(Shutdown::Both);
                });
                std::thread::spawn(move || {
                    copy(&far_too, &near_too);
                    let _ = near_too.shutdown(Shutdown::Both);
                });
            }
        });
        real.go_on();
        real
    }

    pub fn uri(&self) -> String {
        format!("nbd://127.0.0.1:{}/data", self.port)
    }

    /// Starts the server, which listens on return.
    pub fn go_on(&self) {
        let _ = std::fs::remove_file(&self.socket);
        let child = Command::new("qemu-nbd")
            .args([
                "--format=raw",
                "--persistent",
                "--shared=0",
                "--export-name=data",
                "--socket",
            ])
            .args([&self.socket, &self.file])
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        *self.child.lock().unwrap() = Some(child);
        let began = Instant::now();
        while UnixStream::connect(&self.socket).is_err() {
            assert!(
                began.elapsed() < Duration::from_secs(30),
                "qemu-nbd does not listen"
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Kills the server, in the middle of whatever it does.
    pub fn kill(&self) {
        if let Some(mut child) = self.child.lock().unwrap().take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Cuts all connections; the server stays.
    pub fn cut(&self) {
        for stream in self.streams.lock().unwrap().drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

impl Drop for Real {
    fn drop(&mut self) {
        self.kill();
    }
}
