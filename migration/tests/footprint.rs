//! Measures the memory overhead of a migration. Each side runs in its own process with the maximum number of streams,
//! all encrypted and compressed. The source's page sets are also measured for the largest guest.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod common;

use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use common::Rng;
use common::cluster::{quiet, source_params, target_params};
use drover_migration::codec::{HelloAck, Message, RoundAck, Run};
use drover_migration::convergence::Costs;
use drover_migration::handshake::{VERSIONS, feature};
use drover_migration::source::{self, Action, Event, Outcome, Sent, SourceProtocol};
use drover_migration::target::{self, StreamAuth};
use drover_migration::transport::{Listener, connect};
use drover_migration::vm::{Layout, PAGE_SIZE, PageSet, Region, SourceVm, TargetVm};
use drover_pki::{ClusterCa, Credentials, IdentityKind, TlsFiles, host_dns};
use drover_proto::ApiError;
use drover_proto::v1::Compression;

/// Limit for the memory overhead of either side, in bytes, including the page sets of this guest.
const MOST: u64 = 64 << 20;
/// Further limit for the source, in bytes per GiB of the guest.
const MOST_PER_GIB: u64 = 200 << 10;
/// The maximum number of page streams.
const STREAMS: u32 = drover_migration::handshake::STREAMS_MAX;
/// Size of the test guest, in pages.
const PAGES: u64 = 1 << 22;
/// Size of the largest supported guest, in pages.
const PAGES_MAX: u64 = 1 << 28;
/// Number of non-zero pages in the test guest.
const CONTENT: u64 = 16 << 10;
/// The dirty logs of KVM and the VMM are read in chunks of this many pages (64 GiB).
const PIECE_PAGES: u64 = 1 << 24;

/// Anonymous resident memory of this process, in bytes.
fn anonymous() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

/// Returns the result of `run` and its peak memory growth in bytes, sampled every 2 ms and on each call of `look`.
fn watched<T>(run: impl FnOnce() -> T) -> (T, u64) {
    let (before, over) = (anonymous(), AtomicBool::new(false));
    PEAK.store(0, Ordering::Relaxed);
    let done = thread::scope(|scope| {
        scope.spawn(|| {
            while !over.load(Ordering::Relaxed) {
                look();
                thread::sleep(Duration::from_millis(2));
            }
        });
        let done = run();
        over.store(true, Ordering::Relaxed);
        done
    });
    (done, PEAK.load(Ordering::Relaxed).saturating_sub(before))
}

static PEAK: AtomicU64 = AtomicU64::new(0);

fn look() {
    PEAK.fetch_max(anonymous(), Ordering::Relaxed);
}

fn one_region() -> Layout {
    vec![Region {
        gpa: 0,
        len: PAGES * PAGE_SIZE as u64,
    }]
}

/// A mostly zero guest whose non-zero pages change in the first rounds.
struct Sparse {
    taken: AtomicU64,
    noise: Vec<u8>,
}

impl SourceVm for Sparse {
    fn layout(&self) -> Layout {
        one_region()
    }
    fn start_dirty_log(&self) -> Result<(), ApiError> {
        Ok(())
    }
    fn stop_dirty_log(&self) {}
    fn fetch_dirty(&self, into: &mut PageSet) -> Result<(), ApiError> {
        // Allocate one chunk of the dirty log, as the VMM does.
        let log = std::hint::black_box(PageSet::full(PAGES.min(PIECE_PAGES)));
        look();
        drop(log);
        if self.taken.fetch_add(1, Ordering::Relaxed) < 3 {
            into.insert(Run {
                first: 0,
                count: CONTENT,
            });
        }
        Ok(())
    }
    fn peek_dirty(&self, _: &mut PageSet) -> Result<(), ApiError> {
        drop(std::hint::black_box(PageSet::full(PAGES.min(PIECE_PAGES))));
        Ok(())
    }
    fn read_pages(&self, first: u64, out: &mut [u8]) {
        let round = self.taken.load(Ordering::Relaxed).to_le_bytes()[0];
        for (page, out) in (first..).zip(out.chunks_exact_mut(PAGE_SIZE)) {
            // Half of each page is compressible.
            let at = usize::try_from(page % 256).unwrap();
            out.fill(round);
            out[..PAGE_SIZE / 2].copy_from_slice(&self.noise[at..at + PAGE_SIZE / 2]);
        }
    }
    fn known_zero_pages(&self, first: u64, count: u64) -> u64 {
        if first < CONTENT { 0 } else { count }
    }
    fn pause(&self) -> Result<(), ApiError> {
        Ok(())
    }
    fn save(&self) -> Result<Vec<u8>, ApiError> {
        Ok(vec![1; 64 << 10])
    }
}

/// A target VM that stores only the non-zero pages.
struct Kept(Mutex<Vec<u8>>);

impl TargetVm for Kept {
    fn layout(&self) -> Layout {
        one_region()
    }
    fn write_pages(&self, first: u64, data: &[u8]) -> Result<(), ApiError> {
        let at = usize::try_from(first).unwrap() * PAGE_SIZE;
        self.0.lock().unwrap()[at..at + data.len()].copy_from_slice(data);
        Ok(())
    }
    fn read_back(&self, first: u64, out: &mut [u8]) -> Result<(), ApiError> {
        let at = usize::try_from(first).unwrap() * PAGE_SIZE;
        out.copy_from_slice(&self.0.lock().unwrap()[at..at + out.len()]);
        Ok(())
    }
    fn zero_pages(&self, _: u64, _: u64) -> Result<(), ApiError> {
        Ok(())
    }
    fn restore(&self, _: &[u8], _: Instant, _: Instant) -> Result<(), ApiError> {
        Ok(())
    }
}

fn credentials(dir: &Path, host: &str) -> Credentials {
    let file = |name: &str| dir.join(name);
    let files = TlsFiles {
        ca: file("ca.pem"),
        cert: file(&format!("{host}.pem")),
        key: file(&format!("{host}.key")),
    };
    Credentials::load(&files, "test").unwrap()
}

const FOLDER: &str = "DROVER_TEST_FOLDER";

/// The target process, which the test below starts.
#[test]
#[ignore = "started by the test below"]
fn the_target() {
    let Some(folder) = std::env::var_os(FOLDER) else {
        return;
    };
    drover_pki::install_provider();
    let tls = credentials(Path::new(&folder), "host2").rustls_server();
    let listener = Listener::bind(IpAddr::V4(Ipv4Addr::LOCALHOST)).unwrap();
    println!("addr {}", listener.addr().unwrap());
    let control = quiet();
    let kept = Kept(Mutex::new(vec![1; usize::try_from(CONTENT).unwrap() * PAGE_SIZE]));
    let ((), took) = watched(|| {
        let stream = listener.accept(&tls, |_| Ok(()), &control).unwrap();
        let admit = |auth: &StreamAuth, control: &drover_migration::Control| {
            listener.accept_streams(&tls, |_| Ok(()), auth, control)
        };
        target::run(&kept, stream, admit, &target_params(false), &control).unwrap();
    });
    println!("took {took}");
}

/// Reads the target process's output up to a line containing `word`, and returns the rest of that line.
fn said(output: &mut impl BufRead, word: &str) -> String {
    loop {
        let mut line = String::new();
        assert!(
            output.read_line(&mut line).unwrap() > 0,
            "it ended without {word:?}"
        );
        // The test harness may print its own text before `word` on the same line.
        if let Some((_, rest)) = line.split_once(word) {
            return rest.trim().to_owned();
        }
    }
}

/// Runs a migration and returns the memory overhead of (source, target), in bytes.
fn attempt(compression: Compression) -> (u64, u64) {
    let dir = tempfile::tempdir().unwrap();
    drover_pki::install_provider();
    let ca = ClusterCa::create("test").unwrap();
    for host in ["host1", "host2"] {
        ca.issue_to(dir.path(), IdentityKind::Host, host).unwrap();
    }
    let mut other = Command::new(std::env::current_exe().unwrap())
        .args(["the_target", "--exact", "--ignored", "--nocapture"])
        .env(FOLDER, dir.path())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut output = BufReader::new(other.stdout.take().unwrap());
    let addr = said(&mut output, "addr ").parse().unwrap();
    let mut rng = Rng(9);
    let vm = Sparse {
        taken: AtomicU64::new(0),
        noise: (0..PAGE_SIZE).map(|_| rng.byte()).collect(),
    };
    let mut params = source_params(STREAMS, false);
    params.options.compression = compression.into();
    let (tls, control) = (credentials(dir.path(), "host1").rustls_client(), quiet());
    let (outcome, source) = watched(|| {
        let dial = |_| connect(addr, &host_dns("host2"), tls.clone(), &control);
        source::run(&vm, dial, &params, &control)
    });
    assert_eq!(outcome, Outcome::AwaitOutcome);
    let target = said(&mut output, "took ").parse().unwrap();
    assert!(other.wait().unwrap().success());
    (source, target)
}

/// Runs the source's protocol for the largest guest, which rewrites all its memory in two rounds. That makes every page
/// set resident.
fn rewrite_largest_guest() {
    let layout = [Region {
        gpa: 0,
        len: PAGES_MAX * PAGE_SIZE as u64,
    }];
    let mut params = source_params(1, false);
    params.options.max_downtime_ms = 100;
    let mut protocol = SourceProtocol::new(params.config(&layout, PAGES_MAX, Costs::NONE));
    let (mut now, mut event, mut peeks) = (Duration::ZERO, Event::Connected, 0);
    loop {
        let action = protocol.handle(now, event).pop().unwrap();
        look();
        if peeks == 2 {
            return;
        }
        let mut log = || {
            protocol
                .lend_page_set()
                .unwrap_or_else(|| PageSet::empty(PAGES_MAX))
        };
        event = match action {
            Action::Receive if peeks == 0 => Event::Received(Message::HelloAck(HelloAck {
                version: *VERSIONS.end(),
                features: feature::REQUIRED,
                ..HelloAck::default()
            })),
            Action::Receive => Event::Received(Message::RoundAck(RoundAck { round: 1 })),
            Action::StartLog => Event::LogStarted,
            Action::SendBatch { runs, .. } => {
                now += Duration::from_millis(100);
                let pages: u64 = runs.iter().map(|run| run.count).sum();
                Event::BatchSent(Sent {
                    pages,
                    zero_pages: 0,
                    bytes: pages * PAGE_SIZE as u64,
                })
            }
            Action::PeekDirty => {
                peeks += 1;
                let mut dirty = log();
                dirty.insert(Run {
                    first: 0,
                    count: PAGES_MAX,
                });
                Event::DirtyPeeked(dirty)
            }
            Action::FetchDirty => Event::DirtyFetched(log()),
            action => panic!("unexpected {action:?}"),
        };
    }
}

#[test]
fn memory_overhead_stays_within_its_budget() {
    for compression in [Compression::Zstd, Compression::Off] {
        let (source, target) = attempt(compression);
        let kib = [source, target].map(|bytes| bytes >> 10);
        println!("{compression:?}: source and target, KiB: {kib:?}");
        assert!(source > 4 << 20 && target > 2 << 20, "what was measured? {kib:?}");
        // The target has one page set, so it meets the limit with any guest.
        assert!(
            source <= MOST && target + (PAGES_MAX - PAGES) / 8 <= MOST,
            "{kib:?}"
        );
    }
    let ((), page_sets) = watched(rewrite_largest_guest);
    // A post-copy adds the set of unsent pages.
    let (set, budget) = (PAGES_MAX / 8, (PAGES_MAX >> 18) * MOST_PER_GIB);
    assert!(
        page_sets > 2 * set && page_sets + set <= budget,
        "{} KiB",
        page_sets >> 10
    );
}
