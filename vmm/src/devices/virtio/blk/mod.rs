//! A disk (5.2) whose storage is a [`Disk`] of the [block layer](crate::block).
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | the device: its features and configuration |
//! | `request.rs` | one request: parsed, checked against the disk's size, executed, answered |
//! | `pipeline.rs` | reads and writes that are in flight without a thread each |
//! | `status.rs` | the answer to a request, and why the device rejects one |
//! | `direct.rs` | copies data directly between file and guest memory |
//!
//! Requests are executed in parallel and answered in any order; a flush covers all requests answered before it
//! arrived. Completed writes may be in a cache; after a flush they are on the storage.
//! For a driver without flushes each write is synced before it is answered.

mod direct;
mod pipeline;
mod request;
mod status;

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use drover_vmm_config::DEVICE_MODEL_GUESTS;

use self::pipeline::DiskPipeline;
use super::pipeline::Pipeline;
use super::queue::{Chain, DriverError, QUEUE_SIZE_MAX};
use super::{Device, copy_config};
use crate::block::disk::Disk;
use crate::devices::saved::{SavedBlk, SavedDevice};
use crate::devices::throttle::Throttle;
use crate::devices::traffic;
use crate::memory::Mapped;
use crate::run::gate::{IoGate, IoPermit};

const ID: u16 = 2;
/// Most queues of a disk; up to this number it has one for each vCPU.
pub const QUEUES_MAX: usize = 4;
const QUEUES: [u16; QUEUES_MAX] = [QUEUE_SIZE_MAX; QUEUES_MAX];

const F_SIZE_MAX: u64 = 1 << 1;
const F_SEG_MAX: u64 = 1 << 2;
const F_RO: u64 = 1 << 5;
const F_BLK_SIZE: u64 = 1 << 6;
const F_FLUSH: u64 = 1 << 9;
const F_MQ: u64 = 1 << 12;
const F_DISCARD: u64 = 1 << 13;
const F_WRITE_ZEROES: u64 = 1 << 14;

/// Most requests of a queue that threads execute in parallel.
const WORKERS_MAX: usize = 64;
/// The same for all queues together shortly before a pause, which has to wait for them.
const WORKERS_BEFORE_PAUSE: usize = 16;
/// Largest buffer of a request's data. FreeBSD refuses a disk whose limit is below its own, `maxphys`.
const SEGMENT_BYTES_MAX: u32 = 1 << 20;
/// The same before device model 12.
const SMALL_SEGMENT_BYTES_MAX: u32 = 128 << 10;
/// Most buffers of a request's data. FreeBSD and Windows derive their largest request from it.
const SEGMENTS_MAX: u32 = 126;
/// Most bytes that are read or written at once. A migration has to wait for them, so longer requests are split.
const PART_BYTES_MAX: u64 = SMALL_SEGMENT_BYTES_MAX as u64 * SEGMENTS_MAX as u64;
/// Most bytes of a read by a driver that has not accepted these limits: OVMF reads a whole file at once.
const LONG_READ_BYTES_MAX: u64 = 1 << 30;
/// Largest range of a discard or a request for zeroes, sectors: 32 MiB, since zeroes may have to be written.
const RANGE_SECTORS_MAX: u32 = 1 << 16;
/// Most ranges in one request.
const RANGES_MAX: u32 = 1;
/// Discards cover whole blocks of the host, sectors.
const DISCARD_ALIGNMENT: u32 = 8;
const CONFIG_BYTES: usize = 60;

/// The number of workers for `queues`. Each busy worker serves a busy vCPU, and workers that have to share a processor are slower
/// than one that batches their requests.
pub(crate) fn queue_groups_for(queues: usize) -> usize {
    // Counted once, because the sandbox hides the limit of the control group.
    static PROCESSORS: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(usize::MAX, usize::from));
    queues.clamp(1, PROCESSORS.div_ceil(2))
}

/// The device.
pub struct Blk {
    disk: Arc<Disk>,
    queues: AtomicUsize,
    /// The number of workers that share the queues.
    queue_groups: usize,
    segment_bytes_max: AtomicU32,
    throttle: Throttle,
}

impl Blk {
    /// The device for `disk`, with this many queues, from 1 to [`QUEUES_MAX`].
    pub fn new(disk: Arc<Disk>, queues: usize) -> Self {
        Self {
            disk,
            queues: AtomicUsize::new(queues.clamp(1, QUEUES_MAX)),
            queue_groups: queue_groups_for(queues),
            segment_bytes_max: AtomicU32::new(SEGMENT_BYTES_MAX),
            throttle: Throttle::new(request::HEADER_BYTES + 1, &traffic::DISK_THROTTLED_NS),
        }
    }

    fn count(&self) -> usize {
        self.queues.load(Ordering::Relaxed)
    }

    fn segment_bytes_max(&self) -> u32 {
        self.segment_bytes_max.load(Ordering::Relaxed)
    }

    fn config(&self) -> [u8; CONFIG_BYTES] {
        let mut config = [0; CONFIG_BYTES];
        let mut put = |at: usize, bytes: &[u8]| config[at..at + bytes.len()].copy_from_slice(bytes);
        put(0, &self.disk.sectors().to_le_bytes());
        for (at, word) in [
            (8, self.segment_bytes_max()),
            (12, SEGMENTS_MAX),
            (20, 512),
            (36, RANGE_SECTORS_MAX),
            (40, RANGES_MAX),
            (44, DISCARD_ALIGNMENT),
            (48, RANGE_SECTORS_MAX),
            (52, RANGES_MAX),
        ] {
            put(at, &word.to_le_bytes());
        }
        let queues = u16::try_from(self.count()).expect("a disk has few queues");
        put(34, &queues.to_le_bytes());
        // Holes may be used for zeroes.
        put(56, &[1]);
        config
    }
}

impl Device for Blk {
    fn id(&self) -> u16 {
        ID
    }

    fn set_device_model(&self, device_model: u32) {
        let bytes = if device_model >= DEVICE_MODEL_GUESTS {
            SEGMENT_BYTES_MAX
        } else {
            SMALL_SEGMENT_BYTES_MAX
        };
        self.segment_bytes_max.store(bytes, Ordering::Relaxed);
    }

    fn features(&self) -> u64 {
        let multi_queue = if self.count() > 1 { F_MQ } else { 0 };
        let all = F_SIZE_MAX | F_SEG_MAX | F_BLK_SIZE | F_FLUSH | multi_queue;
        if self.disk.is_read_only() {
            all | F_RO
        } else {
            all | F_DISCARD | F_WRITE_ZEROES
        }
    }

    fn queues(&self) -> &'static [u16] {
        &QUEUES[..self.count()]
    }

    fn queue_group(&self, queue: usize) -> usize {
        queue % self.queue_groups
    }

    fn limit_queues(&self, count: usize) {
        self.queues.store(count, Ordering::Relaxed);
    }

    fn workers(&self) -> usize {
        if self.disk.is_pause_near() {
            WORKERS_BEFORE_PAUSE / self.count().min(self.queue_groups)
        } else {
            WORKERS_MAX
        }
    }

    fn pipeline<'a>(&'a self, memory: &'a Mapped, gate: &'a IoGate) -> Option<Box<dyn Pipeline + 'a>> {
        Some(Box::new(DiskPipeline::new(&self.disk, memory, gate)?))
    }

    fn throttle(&self, _queue: usize) -> Option<&Throttle> {
        Some(&self.throttle)
    }

    fn read_config(&self, offset: usize, data: &mut [u8]) {
        copy_config(&self.config(), offset, data);
    }

    fn serve(
        &self,
        _queue: usize,
        chain: &Chain,
        memory: &Mapped,
        features: u64,
        permit: &IoPermit<'_>,
    ) -> Result<u32, DriverError> {
        let _request = permit.begin_storage_request();
        let bytes_max = u64::from(self.segment_bytes_max()) * u64::from(SEGMENTS_MAX);
        request::serve(
            &self.disk,
            &self.throttle,
            chain,
            memory,
            features,
            bytes_max,
            permit,
        )
    }

    fn save(&self) -> SavedDevice {
        SavedDevice::Blk(SavedBlk {
            sectors: self.disk.sectors(),
            read_only: self.disk.is_read_only(),
            serial: self.disk.serial().to_owned(),
        })
    }

    fn restore(&self, saved: &SavedDevice) -> Result<(), String> {
        let own = self.save();
        // The file may have grown since the guest read its size.
        if let (SavedDevice::Blk(saved), SavedDevice::Blk(own)) = (saved, &own)
            && (saved.read_only, &saved.serial) == (own.read_only, &own.serial)
            && saved.sectors > 0
            && self.disk.shrink_to_saved(saved.sectors)
        {
            return Ok(());
        }
        Err(format!(
            "the saved device is {saved:?}, this VM has {own:?} there"
        ))
    }
}
