//! The receiving end. It replies with two lines: its address, and after the transfer a [`Reply`].

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Result, ensure};
use drover_migration::Control;
use drover_migration::target::{self, Params, StreamAuth};
use drover_migration::transport::{IDLE_TIMEOUT, Listener};
use drover_migration::vm::{Layout, TargetVm};
use drover_pki::{Credentials, TlsFiles};
use drover_proto::ApiError;
use drover_vmm::memory::Memory;
use drover_vmm::memory::backing::PAGE;
use serde::{Deserialize, Serialize};

use crate::clock::CpuTime;
use crate::guest::{self, PAGES_PER_HUGE_PAGE};
use crate::row::{Row, Sample};
use crate::stages::{AllocationLog, Cost};

/// The name of the cluster, the VM, its CPU profile and the migration.
pub const NAME: &str = "bench";
pub const SOURCE_HOST: &str = "host1";
pub const TARGET_HOST: &str = "host2";

/// One transfer.
#[derive(Clone, Serialize, Deserialize)]
pub struct Request {
    pub row: Row,
    pub used_bytes: u64,
    /// The folder with the certificates and keys of both hosts.
    pub certificates: PathBuf,
}

impl Request {
    pub fn credentials(&self, host: &str) -> Result<Credentials> {
        let files = TlsFiles {
            ca: self.certificates.join("ca.pem"),
            cert: self.certificates.join(format!("{host}.pem")),
            key: self.certificates.join(format!("{host}.key")),
        };
        Ok(Credentials::load(&files, NAME)?)
    }
}

#[derive(Serialize, Deserialize)]
pub struct Reply {
    /// The target's figures.
    pub sample: Sample,
    /// The checksum of the received memory.
    pub checksum: u32,
}

pub fn serve(request: &Request, replies: &mut dyn Write) -> Result<()> {
    touch_free_memory(request.used_bytes)?;
    let memory = Memory::new(request.row.sparse_bytes().unwrap_or(request.used_bytes), true)?;
    let sample = match request.row {
        Row::Copy => receive_copy(&memory, replies)?,
        _ => receive_migration(&memory, request, replies)?,
    };
    let checksum = guest::checksum(&memory, request.used_bytes)?;
    Ok(writeln!(
        replies,
        "{}",
        serde_json::to_string(&Reply { sample, checksum })?
    )?)
}

/// A virtual machine may have returned its free memory to its host, which makes the first touch several times slower.
fn touch_free_memory(used_bytes: u64) -> Result<()> {
    let memory = Memory::new(used_bytes + used_bytes / 4, true)?;
    let is_allocated = memory.fill_received(0, memory.pages(), &mut |_| ());
    ensure!(
        is_allocated,
        "cannot allocate guest memory: too little is free, or Linux is older than 5.14"
    );
    Ok(())
}

fn receive_copy(memory: &Memory, replies: &mut dyn Write) -> Result<Sample> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    writeln!(replies, "{}", listener.local_addr()?)?;
    let (result, target) = CpuTime::of(|| {
        let (mut stream, _) = listener.accept()?;
        for first in guest::huge_pages(memory.bytes()) {
            let mut read = Ok(());
            let is_allocated = memory.fill_received(first, PAGES_PER_HUGE_PAGE, &mut |part| {
                read = stream.read_exact(part)
            });
            ensure!(is_allocated, "cannot allocate guest memory");
            read?;
        }
        Ok(stream.write_all(&[1])?)
    });
    result.map(|()| Sample {
        target,
        ..Sample::default()
    })
}

fn receive_migration(memory: &Memory, request: &Request, replies: &mut dyn Write) -> Result<Sample> {
    let vm = Target {
        memory,
        log: (request.row == Row::Serial).then(AllocationLog::default),
    };
    let params = Params {
        migration: NAME.to_owned(),
        vm: NAME.to_owned(),
        from_host: SOURCE_HOST.to_owned(),
        epoch: 2,
        device_model: 1,
        cpu_profile: NAME.to_owned(),
        cpu_vendor: String::new(),
        plaintext: request.row == Row::Plaintext,
        local: false,
        idle_timeout: IDLE_TIMEOUT,
    };
    let server = request.credentials(TARGET_HOST)?.rustls_server();
    let listener = Listener::bind(Ipv4Addr::LOCALHOST.into())?;
    writeln!(replies, "{}", listener.addr()?)?;
    let (received, target) = CpuTime::of(|| {
        let control = Control::new(|_| ());
        let stream = listener.accept(&server, |_| Ok(()), &control)?;
        let admit = |auth: &StreamAuth, control: &Control| {
            listener.accept_streams(&server, |_| Ok(()), auth, control)
        };
        target::run(&vm, stream, admit, &params, &control)
    });
    let receipt = received?.receipt;
    Ok(Sample {
        target,
        bytes: receipt.bytes,
        last_pages_ms: receipt.blackout_us.map_or(0, |parts| parts.last_pages) as f64 / 1e3,
        rounds: receipt.rounds,
        streams: receipt.streams,
        allocations: vm.log.map(AllocationLog::total).unwrap_or_default(),
        ..Sample::default()
    })
}

/// Must make the same calls to [`Memory`] as `vmm/src/machine/incoming.rs`.
struct Target<'a> {
    memory: &'a Memory,
    log: Option<AllocationLog>,
}

impl TargetVm for Target<'_> {
    fn layout(&self) -> Layout {
        self.memory.layout().clone()
    }

    /// The copy cannot be told from the allocation here, and counts as a part of it.
    fn write_pages(&self, first: u64, data: &[u8]) -> Result<(), ApiError> {
        let timed = self.log.as_ref().map(|log| (log, Cost::start()));
        self.memory.write_pages(first, data)?;
        if let Some((log, cost)) = timed {
            log.record(first, data.len() as u64 / PAGE, cost());
        }
        Ok(())
    }

    fn fill_pages(&self, first: u64, count: u64, fill: &mut dyn FnMut(&mut [u8])) -> bool {
        let mut timed = self.log.as_ref().map(|log| (log, Cost::start()));
        // All parts are allocated before the first is filled.
        self.memory.fill_received(first, count, &mut |part| {
            if let Some((log, cost)) = timed.take() {
                log.record(first, count, cost());
            }
            fill(part);
        })
    }

    fn read_back(&self, first: u64, out: &mut [u8]) -> Result<(), ApiError> {
        self.memory.read_received(first, out)
    }

    fn zero_pages(&self, first: u64, count: u64) -> Result<(), ApiError> {
        self.memory.zero_pages(first, count)
    }

    fn restore(&self, _state: &[u8], _after: Instant, _before: Instant) -> Result<(), ApiError> {
        Ok(())
    }
}
