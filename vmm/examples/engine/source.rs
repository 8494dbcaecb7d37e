//! The sending end. It starts a target for each transfer, and compares their memory afterwards.

use std::io::{self, BufRead, BufReader, PipeWriter, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use drover_migration::Control;
use drover_migration::codec::Run;
use drover_migration::source::{self, ConnectionKind, Outcome, Params};
use drover_migration::transport::{IDLE_TIMEOUT, connect, connect_plain};
use drover_migration::vm::{Layout, PageSet, SourceVm};
use drover_pki::{ClusterCa, IdentityKind, host_dns};
use drover_proto::ApiError;
use drover_proto::v1::MigrationOptions;
use drover_vmm::memory::Memory;
use drover_vmm::memory::backing::{PAGE, has_huge_pages};
use tempfile::TempDir;

use crate::cipher;
use crate::clock::CpuTime;
use crate::guest::{self, PAGES_PER_HUGE_PAGE, Writer};
use crate::row::{Row, SERIAL_STREAMS, Sample};
use crate::stages::{HoleQueries, HoleTimer};
use crate::target::{NAME, Reply, Request, SOURCE_HOST, TARGET_HOST};

const IN_LAYOUT: &str = "the engine asks for pages of the layout it was given";

/// Runs [`crate::target::serve`] to its end.
pub type Serve = fn(&Request, PipeWriter) -> Result<()>;

pub struct Bench {
    /// The guest of all rows that do not write.
    idle: Memory,
    certificates: TempDir,
    serve: Serve,
}

impl Bench {
    pub fn new(used_bytes: u64, serve: Serve) -> Result<Self> {
        let (certificates, ca) = (tempfile::tempdir()?, ClusterCa::create(NAME)?);
        for host in [SOURCE_HOST, TARGET_HOST] {
            ca.issue_to(certificates.path(), IdentityKind::Host, host)?;
        }
        let idle = guest::populated(used_bytes, used_bytes)?;
        if !has_huge_pages(idle.file()) {
            eprintln!("warning: without root, guest memory has huge pages only if shmem_enabled is `advise`");
        }
        Ok(Self {
            idle,
            certificates,
            serve,
        })
    }

    /// Replaces the idle guest's content by `image` and zeros.
    pub fn load(&self, mut image: Vec<u8>) -> Result<()> {
        image.resize(self.idle.bytes().try_into()?, 0);
        Ok(self.idle.write_pages(0, &image)?)
    }

    pub fn measure(&self, row: Row) -> Result<Sample> {
        let used_bytes = self.idle.bytes();
        match (row, row.sparse_bytes()) {
            (Row::Cipher, _) => cipher::measure(used_bytes),
            (_, Some(bytes)) => self.transfer(row, &guest::populated(bytes, used_bytes)?),
            (_, None) => self.transfer(row, &self.idle),
        }
    }

    fn transfer(&self, row: Row, memory: &Memory) -> Result<Sample> {
        let request = Request {
            row,
            used_bytes: self.idle.bytes(),
            certificates: self.certificates.path().to_owned(),
        };
        let (reader, writer) = io::pipe()?;
        let (serve, served) = (self.serve, request.clone());
        let target =
            thread::spawn(move || serve(&served, writer).inspect_err(|error| eprintln!("{error:#}")));
        let mut replies = BufReader::new(reader).lines();
        let mut next_reply = || replies.next().context("the target ended without a reply");
        let addr = next_reply()??.parse()?;
        let began = Instant::now();
        let (sent, source) = CpuTime::of(|| match row {
            Row::Copy => copy(memory, addr).map(|()| HoleQueries::default()),
            _ => migrate(memory, addr, &request),
        });
        let elapsed_ms = began.elapsed().as_secs_f64() * 1e3;
        let hole_queries = sent?;
        let reply: Reply = serde_json::from_str(&next_reply()??)?;
        target
            .join()
            .expect("the target does not panic after its reply")?;
        ensure!(
            reply.checksum == guest::checksum(memory, request.used_bytes)?,
            "the target's memory differs from the source's"
        );
        Ok(Sample {
            elapsed_ms,
            source,
            hole_queries,
            ..reply.sample
        })
    }
}

fn copy(memory: &Memory, addr: SocketAddr) -> Result<()> {
    let mut stream = TcpStream::connect(addr)?;
    for first in guest::huge_pages(memory.bytes()) {
        stream.write_all(memory.borrow_pages(first, PAGES_PER_HUGE_PAGE)?)?;
    }
    Ok(stream.read_exact(&mut [0])?)
}

fn migrate(memory: &Memory, addr: SocketAddr, request: &Request) -> Result<HoleQueries> {
    let row = request.row;
    let vm = Source {
        memory,
        writer: row
            .writes()
            .then(|| Mutex::new(Some(Writer::new(request.used_bytes)))),
        timer: (row == Row::Serial).then(HoleTimer::new),
    };
    let mut options = MigrationOptions {
        plaintext: row == Row::Plaintext,
        compression: row.compression().into(),
        // A stall of the machine must not abort the migration. Rounds continue while they shorten the blackout.
        max_downtime_ms: 10_000,
        ..MigrationOptions::default()
    };
    if row == Row::Serial {
        options.streams = SERIAL_STREAMS;
    }
    let params = Params {
        migration: NAME.to_owned(),
        vm: NAME.to_owned(),
        from_host: SOURCE_HOST.to_owned(),
        source_epoch: 1,
        target_epoch: 2,
        options,
        device_model: 1,
        cpu_profile: NAME.to_owned(),
        cpu_vendor: String::new(),
        tracker: "bitmap",
        local: false,
        idle_timeout: IDLE_TIMEOUT,
    };
    let (credentials, control) = (request.credentials(SOURCE_HOST)?, Control::new(|_| ()));
    let dial = |kind| match kind {
        ConnectionKind::Pages { plaintext: true } => connect_plain(addr),
        _ => connect(
            addr,
            &host_dns(TARGET_HOST),
            credentials.rustls_client(),
            &control,
        ),
    };
    let outcome = source::run(&vm, dial, &params, &control);
    ensure!(
        matches!(outcome, Outcome::AwaitOutcome),
        "the migration failed: {outcome:?}"
    );
    Ok(vm.timer.map(HoleTimer::total).unwrap_or_default())
}

/// Must make the same calls to [`Memory`] as `vmm/src/machine/outgoing.rs`. The VMM's own bitmap is the whole dirty log.
struct Source<'a> {
    memory: &'a Memory,
    /// An idle guest has no lock for the streams to share. The pause removes the writer.
    writer: Option<Mutex<Option<Writer>>>,
    timer: Option<HoleTimer>,
}

impl Source<'_> {
    fn writer(&self) -> Option<MutexGuard<'_, Option<Writer>>> {
        Some(
            self.writer
                .as_ref()?
                .lock()
                .expect("no holder of this lock panics"),
        )
    }

    fn run_guest(&self, bytes_read: usize) {
        if let Some(Some(writer)) = self.writer().as_deref_mut() {
            writer.advance(self.memory, bytes_read as u64 / PAGE);
        }
    }

    fn query_holes<T>(&self, query: impl FnOnce() -> T) -> T {
        match &self.timer {
            Some(timer) => timer.time(query),
            None => query(),
        }
    }
}

impl SourceVm for Source<'_> {
    fn layout(&self) -> Layout {
        self.memory.layout().clone()
    }

    fn start_dirty_log(&self) -> Result<(), ApiError> {
        self.memory.forget_written();
        Ok(())
    }

    fn stop_dirty_log(&self) {}

    fn fetch_dirty(&self, into: &mut PageSet) -> Result<(), ApiError> {
        self.memory.fetch_written(into);
        Ok(())
    }

    fn peek_dirty(&self, into: &mut PageSet) -> Result<(), ApiError> {
        self.fetch_dirty(into)
    }

    fn dirty_ranges(&self) -> Option<Vec<Run>> {
        Some(self.memory.touched_ranges())
    }

    fn read_pages(&self, first: u64, out: &mut [u8]) {
        self.memory.read_pages(first, out).expect(IN_LAYOUT);
        self.run_guest(out.len());
    }

    fn lends_pages(&self) -> bool {
        true
    }

    fn borrow_pages(&self, first: u64, count: u64) -> &[u8] {
        let pages = self.memory.borrow_pages(first, count).expect(IN_LAYOUT);
        self.run_guest(pages.len());
        pages
    }

    fn known_zero_pages(&self, first: u64, count: u64) -> u64 {
        self.query_holes(|| self.memory.hole_length(first, count))
    }

    fn is_allocated(&self, first: u64, count: u64) -> bool {
        self.query_holes(|| self.memory.is_allocated(first, count))
    }

    fn pause(&self) -> Result<(), ApiError> {
        if let Some(mut writer) = self.writer() {
            *writer = None;
        }
        Ok(())
    }

    fn save(&self) -> Result<Vec<u8>, ApiError> {
        Ok(vec![7; 64 << 10])
    }
}
