//! A store with restic's REST protocol, in memory and on loopback, behind a link that can be far, slow or broken.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::socket::{Backlog, listen, setsockopt, sockopt};

/// Connections take turns on the link after this many bytes.
const PIECE_BYTES: usize = 16 << 10;
/// Loopback's own buffers would acknowledge several MiB that have not crossed the link.
const RECEIVE_BUFFER_BYTES: usize = 128 << 10;

/// The link that all connections share.
#[derive(Default)]
pub struct Link {
    /// The delay of each request.
    pub latency: Duration,
    /// The bandwidth for bodies, in both directions together.
    pub bits_per_second: Option<f64>,
    /// The link breaks when `sent_bytes` reaches this number, and for this long. Taken when that happens.
    pub outage: Option<(u64, Duration)>,
    /// The bytes of response bodies so far, also of incomplete ones.
    pub sent_bytes: u64,
    busy_until: Option<Instant>,
    broken_until: Option<Instant>,
}

#[derive(Default)]
struct State {
    files: BTreeMap<String, Vec<u8>>,
    link: Link,
    has_ended: bool,
}

#[derive(Clone, Default)]
struct Shared(Arc<Mutex<State>>);

/// A server, which ends when it is dropped.
pub struct Server {
    addr: SocketAddr,
    shared: Shared,
}

impl Server {
    /// Starts an empty server with a perfect link.
    pub fn start() -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("listening on loopback")?;
        setsockopt(&listener, sockopt::RcvBuf, &RECEIVE_BUFFER_BYTES)?;
        listen(&listener, Backlog::MAXCONN)?;
        let shared = Shared::default();
        let server = Self {
            addr: listener.local_addr()?,
            shared: shared.clone(),
        };
        thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept()
                && !shared.state().has_ended
            {
                let shared = shared.clone();
                thread::spawn(move || shared.serve(&stream));
            }
        });
        Ok(server)
    }

    /// The store's URL.
    pub fn url(&self) -> String {
        format!("rest:http://{}/", self.addr)
    }

    /// Reads or changes the link.
    pub fn link<T>(&self, access: impl FnOnce(&mut Link) -> T) -> T {
        access(&mut self.shared.state().link)
    }

    /// Adds a file without a request. `path` begins with a slash.
    pub fn put(&self, path: String, content: Vec<u8>) {
        self.shared.state().files.insert(path, content);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.shared.state().has_ended = true;
        // Wakes the thread that accepts connections.
        let _ = TcpStream::connect(self.addr);
    }
}

#[derive(Default)]
struct Request {
    method: String,
    path: String,
    range: Option<Range<usize>>,
    body: Vec<u8>,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until these bytes have crossed the link. Fails while it is broken.
    fn cross(&self, received: usize, sent: usize) -> Result<()> {
        let (mut state, now) = (self.state(), Instant::now());
        let link = &mut state.link;
        if let Some((_, length)) = link.outage.take_if(|(bytes, _)| link.sent_bytes >= *bytes) {
            link.broken_until = Some(now + length);
        }
        ensure!(link.broken_until < Some(now), "the link is broken");
        link.sent_bytes += sent as u64;
        if let Some(rate) = link.bits_per_second {
            let time = Duration::from_secs_f64(8.0 * (received + sent) as f64 / rate);
            let end = link.busy_until.unwrap_or(now).max(now) + time;
            link.busy_until = Some(end);
            drop(state);
            thread::sleep(end - now);
        }
        Ok(())
    }

    /// Answers requests until the client or the link ends the connection.
    fn serve(&self, mut stream: &TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        let mut input = BufReader::new(stream);
        loop {
            let request = self.receive(&mut input)?;
            let latency = self.state().link.latency;
            thread::sleep(latency);
            let (head, body) = self.state().answer(request);
            stream
                .write_all(format!("HTTP/1.1 {head}\r\ncontent-length: {}\r\n\r\n", body.len()).as_bytes())?;
            for piece in body.chunks(PIECE_BYTES) {
                self.cross(0, piece.len())?;
                stream.write_all(piece)?;
            }
        }
    }

    /// Reads a request in the form that the worker sends.
    fn receive(&self, input: &mut BufReader<&TcpStream>) -> Result<Request> {
        let mut request = Request::default();
        loop {
            let mut line = String::new();
            ensure!(input.read_line(&mut line)? > 0, "the connection has ended");
            match line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
                [] => break,
                [method, path, "HTTP/1.1"] => (request.method, request.path) = (method.into(), path.into()),
                ["Content-Length:", bytes] => request.body = vec![0; bytes.parse()?],
                ["Range:", range] => {
                    let (first, last) = range
                        .trim_start_matches("bytes=")
                        .split_once('-')
                        .context("a malformed range")?;
                    request.range = Some(first.parse()?..last.parse::<usize>()? + 1);
                }
                _ => {}
            }
        }
        self.cross(0, 0)?;
        for piece in request.body.chunks_mut(PIECE_BYTES) {
            self.cross(piece.len(), 0)?;
            input.read_exact(piece)?;
        }
        Ok(request)
    }
}

impl State {
    /// The status with any further header, and the body.
    fn answer(&mut self, request: Request) -> (String, Vec<u8>) {
        let Request {
            method,
            path,
            range,
            body,
        } = request;
        match &method[..] {
            "POST" if path.ends_with("?create=true") => {}
            "POST" => drop(self.files.insert(path, body)),
            "DELETE" => drop(self.files.remove(&path)),
            _ if path.ends_with('/') => return self.list(&path),
            _ => return self.get(&path, range.unwrap_or(0..usize::MAX)),
        }
        ("200 OK".into(), Vec::new())
    }

    fn list(&self, folder: &str) -> (String, Vec<u8>) {
        let entries = self
            .files
            .range(folder.to_owned()..)
            .map_while(|(path, content)| {
                Some(format!(
                    r#"{{"name":"{}","size":{}}}"#,
                    path.strip_prefix(folder)?,
                    content.len()
                ))
            });
        let head = "200 OK\r\ncontent-type: application/vnd.x.restic.rest.v2";
        (
            head.into(),
            format!("[{}]", entries.collect::<Vec<_>>().join(",")).into_bytes(),
        )
    }

    fn get(&self, path: &str, range: Range<usize>) -> (String, Vec<u8>) {
        match self.files.get(path) {
            None => ("404 Not Found".into(), Vec::new()),
            Some(content) if range.start >= content.len() => ("416 Range Not Satisfiable".into(), Vec::new()),
            Some(content) => {
                let (first, last, size) = (range.start, range.end.min(content.len()) - 1, content.len());
                let head = format!("206 Partial Content\r\ncontent-range: bytes {first}-{last}/{size}");
                (head, content[first..=last].to_vec())
            }
        }
    }
}
