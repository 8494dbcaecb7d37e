//! The VMM's part of a dry run: samples the running guest's writes, and applies the engine's rules to them.
//!
//! The guest keeps running, apart from the write faults and the waits for flushes that a migration would cause, too.

use std::io;
use std::time::{Duration, Instant};

use drover_migration::convergence::{Flush, Intent};
use drover_migration::disks::{AlignedBuffer, SourceDisk};
use drover_migration::encode::selector::CompressionMode;
use drover_migration::forecast::{
    self, BANDWIDTH_DEFAULT, ForecastInput, MovingDisk, Packing, Threads, WorkingSet,
};
use drover_migration::source;
use drover_proto::ApiError;
use drover_proto::v1::{Forecast, ForecastRequest};

use super::flusher::Flusher;
use crate::machine::{Machine, disks_in};
use crate::memory::Memory;
use crate::memory::backing::PAGE;
use crate::run::gate::LimitHolder;

/// Times after the start at which the log is read: short enough to measure the rate of a fast writer, long enough to
/// capture the whole set of pages that it rewrites.
const SAMPLE_TIMES: [Duration; 5] = [
    Duration::from_millis(20),
    Duration::from_millis(60),
    Duration::from_millis(200),
    Duration::from_millis(500),
    Duration::from_millis(1000),
];
/// Each takes up to a second, and the agent waits for the answer for a few seconds only.
const FLUSH_ATTEMPTS_MAX: usize = 2;
/// Number and size, in bytes, of the batches whose compression is measured.
const SAMPLE_BATCHES: u64 = 32;
const SAMPLE_BATCH_BYTES: u64 = 128 << 10;
/// Maximum number of pages of one hole query (1 GiB). Before Linux 6.5 a hole is confirmed by reading it.
const HOLE_QUERY_PAGES: u64 = 1 << 18;
/// Time after which no further batch of the memory, or of the disks, is read.
const SAMPLE_TIME_MAX: Duration = Duration::from_millis(100);
/// A block of `st_blocks`, bytes (stat(2)).
const BLOCK: u64 = 512;

/// Size of the memory without its holes, bytes.
pub(crate) fn populated(memory: &Memory) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let blocks = memory
        .regions()
        .next()
        .and_then(vm_memory::GuestMemoryRegion::file_offset)
        .and_then(|behind| behind.file().metadata().ok())
        .map(|metadata| metadata.blocks());
    // If unknown, all memory counts.
    blocks.map_or(memory.bytes(), |blocks| {
        blocks.saturating_mul(BLOCK).min(memory.bytes())
    })
}

/// The guest's memory, read like a disk.
struct MemoryContent<'a>(&'a Memory);

impl SourceDisk for MemoryContent<'_> {
    fn bytes(&self) -> u64 {
        self.0.bytes()
    }

    fn data_bytes(&self) -> u64 {
        populated(self.0)
    }

    fn hole_length(&self, at: u64) -> u64 {
        self.0.hole_length(at / PAGE, HOLE_QUERY_PAGES) * PAGE
    }

    fn read_at(&self, out: &mut [u8], at: u64) -> io::Result<()> {
        self.0.read_file(at / PAGE, out).map_err(io::Error::other)
    }
}

/// Batches that are spread over the data of `content`, as far as they can be read before `deadline`.
fn sample(content: &dyn SourceDisk, deadline: Instant) -> Vec<Vec<u8>> {
    let step = (content.data_bytes() / SAMPLE_BATCHES + 1).next_multiple_of(SAMPLE_BATCH_BYTES);
    let (mut batches, mut at) = (Vec::new(), 0);
    let mut buffer = AlignedBuffer::new(SAMPLE_BATCH_BYTES as usize);
    // Scattered holes make a step cover less than `step` bytes of data.
    while at + SAMPLE_BATCH_BYTES <= content.bytes()
        && (batches.len() as u64) < 2 * SAMPLE_BATCHES
        && Instant::now() < deadline
    {
        match content.hole_length(at) / PAGE * PAGE {
            0 => {
                batches.extend(content.read_at(&mut buffer, at).map(|()| buffer.to_vec()));
                at += step;
            }
            hole => at = at.saturating_add(hole).min(content.bytes()),
        }
    }
    batches
}

/// Samples the guest for about a second, and estimates the course of a migration.
///
/// # Errors
/// `vm_state`: it is not running, or another dry run is sampling it. `migration_active`: a migration is in progress,
/// or has just begun.
pub fn make(machine: &Machine, request: &ForecastRequest) -> Result<Forecast, ApiError> {
    let vm = machine.check_sampling_allowed()?;
    let mut costs = vm.switchover_costs();
    let flusher = (costs.flush == Flush::Unknown).then(|| Flusher::begin(vm.io_gate(), LimitHolder::DryRun));
    let began = Instant::now();
    let samples = machine.dirty_log_owner().sample(vm, &SAMPLE_TIMES)?;
    // The windows begin when the log has started, which takes long for a large guest.
    let sampled = samples
        .windows
        .last()
        .map_or(Duration::ZERO, |window| window.length);
    let log_start = began.elapsed().saturating_sub(sampled);
    if let Some(flusher) = flusher {
        // As in a migration: without the limit for unflushed writes, the flushes of a busy disk take many times as long.
        let flush = (0..FLUSH_ATTEMPTS_MAX).find_map(|_| flusher.flush_until_short());
        costs.flush = flush.map_or(Flush::Unknown, Flush::Takes);
    }
    // If the guest was frozen or has ended in the meantime, the samples are not representative.
    machine.check_sampling_allowed()?;
    let (memory, options) = (vm.memory(), request.options.unwrap_or_default());
    let populated = populated(memory);
    let (processors, streams) = (
        source::processors(),
        source::streams_for(&options, memory.pages()).max(1),
    );
    let mode = CompressionMode::of_option(options.compression);
    let workers = streams.min(processors / 2).max(1);
    let disks = disks_in(vm, &request.disk_slots)?;
    let moving = |disk: &dyn SourceDisk| {
        let deadline = Instant::now() + SAMPLE_TIME_MAX.div_f64(disks.len() as f64);
        MovingDisk {
            bytes: disk.data_bytes(),
            packings: Packing::measure(mode, &sample(disk, deadline), workers),
        }
    };
    let input = ForecastInput {
        disks: disks.iter().map(|(_, disk)| moving(disk.as_ref())).collect(),
        packings: Packing::measure(
            mode,
            &sample(&MemoryContent(memory), Instant::now() + SAMPLE_TIME_MAX),
            workers,
        ),
        memory: memory.bytes(),
        populated,
        // Everything that it wrote is populated by now; it is assumed not to allocate further memory.
        working_set: WorkingSet::new(&samples.windows, populated),
        threads: Threads {
            processors,
            vcpus: machine
                .vm()
                .and_then(crate::vm::Vm::present_vcpus)
                .unwrap_or(machine.config().vcpus),
            streams,
        },
        bandwidth: match request.bandwidth_bytes_per_s {
            0 => BANDWIDTH_DEFAULT,
            known => known,
        },
        costs: costs
            .with_measured_times(&options)
            .with_fetch_time(samples.fetch_time),
    };
    let intent = Intent::from_options(&options);
    let round_trip = Duration::from_micros(request.round_trip_us);
    let mut forecast = forecast::forecast(&input, &intent, round_trip);
    let log_start_ms = u64::try_from(log_start.as_millis()).unwrap_or(u64::MAX);
    forecast.inputs.get_or_insert_default().log_start_ms = log_start_ms;
    forecast::add_step(&mut forecast, log_start_ms);
    Ok(forecast)
}
