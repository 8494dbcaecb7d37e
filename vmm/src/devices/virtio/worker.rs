//! A device's workers: one thread for each queue group pops its chains, and decides where each is served.
//!
//! ```text
//!   asleep ──wake event, rx source, completion──► permit from the gate ──► disables notifications ──► pops, queue after queue
//!     ▲                                                                     ▲                          │
//!     └── nothing more ◄── enables notifications, polls again ◄─────────────┴── nothing for a while ───┘
//! ```
//!
//! | request | is served |
//! | --- | --- |
//! | one that the device's [pipeline](super::pipeline) takes | there, with many others in flight |
//! | a quick one of a device without a pipeline | by the worker: nothing is faster than one thread that never sleeps |
//! | one that may wait | by another thread (`offload.rs`) |
//! | one beyond the device's [limits](crate::devices::throttle) | later; it stays in its queue |
//!
//! Between waking and sleeping the worker has an [`IoPermit`] from the gate, which it checks before each chain. If it may not
//! continue, it leaves the rest in the queues, and is woken when it may. **It keeps the permit while its pipeline has
//! requests**, so a pause, a snapshot and the release of a disk's lock wait for them.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};
use tracing::error;

use super::active_queue::PopResult;
use super::busy_poll::{BusyPoll, StoragePoll};
use super::offload::{Job, Offload};
use super::pci::{VirtioPci, Work, queue_groups};
use super::pipeline::{Completion, Pipeline, Request};
use super::queue::{Chain, DriverError, total};
use crate::run::gate::IoPermit;
use crate::sandbox::{self, Thread};

/// Most requests that a pipeline starts together.
const PIPELINE_BATCH: usize = 32;
/// A throttled worker sleeps at least this long, and then serves several requests.
const THROTTLED_SLEEP_MIN: Duration = Duration::from_millis(1);

/// Starts the workers of `device`, one for each queue group. They end with the gate or when the device is removed, after their
/// last request.
pub fn start(device: &Arc<VirtioPci>, slot: usize) -> Result<Vec<JoinHandle<()>>, ApiError> {
    let started =
        (0..queue_groups(device.model())).map(|queue_group| start_group(device.clone(), slot, queue_group));
    let started: Vec<_> = started.collect();
    if started.iter().any(Result::is_err) {
        // Ends the workers that were already started.
        device.remove();
    }
    started.into_iter().collect()
}

fn start_group(device: Arc<VirtioPci>, slot: usize, queue_group: usize) -> Result<JoinHandle<()>, ApiError> {
    let queues = 0..device.model().queues().len();
    let queues = queues.filter(|queue| device.model().queue_group(*queue) == queue_group);
    let queues = queues.collect();
    let failed = |error| {
        ApiError::new(
            Code::VmmStartFailed,
            format!("cannot start a device's thread: {error}"),
        )
    };
    device.add_wake_event(queue_group).map_err(failed)?;
    let run = move || {
        sandbox::apply_seccomp(Thread::Device);
        let (model, offload) = (device.model(), Offload::new(&device));
        thread::scope(|scope| {
            let push = |job| offload.push(scope, job);
            let mut worker = Worker::new(&device, queues);
            if model.workers() > 1 {
                worker.threads = Some(Threads {
                    offload: &offload,
                    push: &push,
                });
                worker.pipeline = model.pipeline(device.memory().mapped(), device.gate());
            }
            worker.run(queue_group);
            offload.close();
        });
    };
    thread::Builder::new()
        .name(format!("device{slot}"))
        .spawn(run)
        .map_err(failed)
}

/// One step on the caller's thread, for a device without workers.
impl VirtioPci {
    /// Serves one chain, if there is one and it may be served now.
    pub fn step(&self) -> bool {
        self.serve_next().0 > 0
    }

    /// Serves one chain, if there is one and it may be served now, and returns what to wait for.
    pub fn work(&self) -> Work {
        self.serve_next().1
    }

    fn serve_next(&self) -> (usize, Work) {
        let Some(permit) = self.gate().begin() else {
            return (0, Work::Nothing);
        };
        Worker::new(self, (0..self.active_queues().len()).collect()).work(&permit, 1)
    }
}

/// The threads of a worker whose requests can be served in parallel.
#[derive(Clone, Copy)]
struct Threads<'a, 't> {
    offload: &'t Offload<'a>,
    push: &'t dyn Fn(Job<'a>),
}

struct Worker<'a, 't> {
    device: &'a VirtioPci,
    /// The queues that it polls.
    queues: Vec<usize>,
    threads: Option<Threads<'a, 't>>,
    pipeline: Option<Box<dyn Pipeline + 'a>>,
    /// The permit of the pipeline's requests, which is dropped after the pipeline.
    pipeline_permit: Option<IoPermit<'a>>,
    /// The chain in progress, or the memory for the next one.
    chain: Chain,
    /// The memory of chains that have left the pipeline.
    spare_chains: Vec<Chain>,
    busy_poll: BusyPoll,
    storage_poll: StoragePoll,
    /// The number of requests that the pipeline has returned last, and that the guest has not replaced yet.
    unreplaced: usize,
    /// The guest has replaced them all, so it probably waits for the storage too.
    awaits_storage: bool,
    /// By queue: its turn at its throttle.
    turns: Vec<Option<Instant>>,
    /// When the first queue that was throttled in the last round may continue.
    throttled_until: Option<Instant>,
    /// The permit did not allow to continue at some point. Chains may have been left, and it may allow it again by
    /// now, but only a new permit guarantees a wake-up.
    stopped: bool,
}

impl<'a> Worker<'a, '_> {
    fn new(device: &'a VirtioPci, queues: Vec<usize>) -> Self {
        Self {
            device,
            queues,
            threads: None,
            pipeline: None,
            pipeline_permit: None,
            chain: Chain::default(),
            spare_chains: Vec::new(),
            busy_poll: BusyPoll::default(),
            storage_poll: StoragePoll::default(),
            unreplaced: 0,
            awaits_storage: false,
            turns: vec![None; device.active_queues().len()],
            throttled_until: None,
            stopped: false,
        }
    }

    fn run(&mut self, queue_group: usize) {
        let (device, gate) = (self.device, self.device.gate());
        let mut throttled_disk = None;
        loop {
            self.throttled_until = None;
            let (mut outcome, mut is_cancelled) = (Work::Nothing, false);
            let permit = gate.begin().filter(|_| !device.is_removed());
            let may_work = permit.is_some();
            if let Some(permit) = permit.or(self.pipeline_permit.take()) {
                if may_work {
                    outcome = self.work(&permit, usize::MAX).1;
                } else {
                    if !permit.before_deadline() {
                        self.pipeline.iter_mut().for_each(|pipeline| pipeline.cancel());
                        is_cancelled = true;
                    }
                    self.complete(&permit);
                }
                let is_busy = self.pipeline.as_ref().is_some_and(|pipeline| !pipeline.is_idle());
                self.pipeline_permit = is_busy.then_some(permit);
            }
            // The watchdog must not blame a guest that waits for its disk's limit.
            if self.threads.is_some() && self.throttled_until.is_some() {
                throttled_disk.get_or_insert_with(|| gate.storage_waits.begin());
            } else {
                throttled_disk = None;
            }
            if !may_work && self.pipeline_permit.is_none() && (gate.quits() || device.is_removed()) {
                return;
            }
            let lease_left = (self.pipeline_permit.is_some() && !is_cancelled).then(|| gate.time_left());
            if outcome != Work::Done
                && let Err(error) = self.sleep(queue_group, outcome, lease_left)
            {
                return error!(%error, "a device's worker cannot wait for events; the device stops");
            }
        }
    }

    fn sleep(&mut self, queue_group: usize, left: Work, time_max: Option<Duration>) -> io::Result<()> {
        let began = Instant::now();
        let timeout = (self.throttled_until)
            .map(|until| until.saturating_duration_since(began).max(THROTTLED_SLEEP_MIN));
        let timeout = timeout.into_iter().chain(time_max).min();
        let notified = match &mut self.pipeline {
            Some(pipeline) => pipeline.wait(self.device.wake_event(queue_group), timeout)?,
            None => self.device.wait(queue_group, left, timeout)?,
        };
        if !self.awaits_storage {
            self.busy_poll.on_slept(began.elapsed(), notified);
        }
        Ok(())
    }

    /// Pops at most `limit` chains, as long as there are any and the permit allows it. Returns their number, and
    /// what to wait for; [`Work::Done`]: possibly nothing.
    fn work(&mut self, permit: &IoPermit<'a>, limit: usize) -> (usize, Work) {
        self.stopped = false;
        let mut served = 0;
        loop {
            let mut outcome = Work::Nothing;
            while served < limit {
                let (now, found) = self.round(permit, limit - served);
                served += now;
                outcome = found;
                if self.complete(permit) || now > 0 {
                    self.busy_poll.restart();
                } else if !self.may_continue(permit) || !self.keeps_polling() {
                    break;
                }
            }
            self.busy_poll.restart();
            let more = self.device.enable_notifications(&self.queues);
            if served >= limit || !self.may_continue(permit) {
                return (served, Work::Done);
            }
            if !more {
                return (served, outcome);
            }
        }
    }

    /// Nothing was found: whether to poll again instead of sleeping.
    fn keeps_polling(&mut self) -> bool {
        if self.awaits_storage {
            self.pipeline
                .as_ref()
                .is_some_and(|pipeline| pipeline.is_worth_polling())
                && self.storage_poll.keeps_polling()
        } else {
            self.busy_poll.keeps_polling()
        }
    }

    fn may_continue(&mut self, permit: &IoPermit<'_>) -> bool {
        self.stopped |= !permit.may_continue() || self.device.is_removed();
        !self.stopped
    }

    /// Serves each queue once.
    fn round(&mut self, permit: &IoPermit<'a>, limit: usize) -> (usize, Work) {
        let (mut served, mut outcome) = (0, Work::Nothing);
        self.throttled_until = None;
        for at in 0..self.queues.len() {
            let queue = self.queues[at];
            let batch = match self.pipeline {
                Some(_) => PIPELINE_BATCH - served,
                None => self.device.model().batch(queue),
            };
            let (now, found) = self.serve(permit, queue, batch.min(limit - served));
            served += now;
            if found == Work::NoInput {
                outcome = found;
            }
            if served == limit {
                break;
            }
        }
        if let Some(pipeline) = &mut self.pipeline {
            pipeline.set_post_copy(self.device.memory().catches_missing());
            pipeline.submit(permit);
        }
        // Otherwise the first queue would get all room in a full pipeline.
        if served > 0 && self.threads.is_some() {
            self.queues.rotate_left(1);
        }
        (served, outcome)
    }

    /// Pops at most `batch` chains of one queue, and returns those that it has served itself.
    fn serve(&mut self, permit: &IoPermit<'a>, queue: usize, batch: usize) -> (usize, Work) {
        if !self.may_continue(permit) {
            return (0, Work::Nothing);
        }
        let mut served = 0;
        let outcome = loop {
            self.stopped |= permit.is_closed();
            if served == batch || self.stopped {
                break Ok(Work::Nothing);
            }
            match self.serve_one(permit, queue) {
                Ok(Work::Done) => served += 1,
                outcome => break outcome,
            }
        };
        if self.pipeline.is_none() && served > 0 {
            self.device.publish_used(queue);
        }
        let outcome = outcome.unwrap_or_else(|error| {
            self.device.on_driver_error(&error);
            Work::Nothing
        });
        (served, outcome)
    }

    fn has_room(&self) -> bool {
        self.threads.is_none_or(|threads| threads.offload.has_room())
            && self.pipeline.as_ref().is_none_or(|pipeline| pipeline.has_room())
    }

    fn serve_one(&mut self, permit: &IoPermit<'a>, queue: usize) -> Result<Work, DriverError> {
        let device = self.device;
        let (model, memory) = (device.model(), device.memory());
        if !model.is_served(queue) || !self.has_room() {
            return Ok(Work::Nothing);
        }
        let throttle = model.throttle(queue);
        if let Some(until) = throttle.and_then(|throttle| throttle.blocked_until(&mut self.turns[queue])) {
            self.throttled_until = Some(self.throttled_until.unwrap_or(until).min(until));
            return Ok(Work::Nothing);
        }
        let discarding = model.discards_memory(queue).then(|| memory.begin_discard());
        if discarding.as_ref().is_some_and(Option::is_none) {
            return Ok(Work::Nothing);
        }
        let rx_source = model.rx_source_of(queue);
        let is_input = rx_source.is_some();
        self.chain.clear();
        let features = match device.active_queues()[queue].pop(memory.mapped(), rx_source, &mut self.chain)? {
            PopResult::Chain(features) => features,
            PopResult::Empty => return Ok(Work::Nothing),
            PopResult::NoInput => return Ok(Work::NoInput),
        };
        self.busy_poll.on_served(is_input);
        let mut bytes = total(&self.chain.readable) + total(&self.chain.writable);
        if let Some(threads) = self.threads {
            self.dispatch(permit, threads, queue, features)?;
        } else {
            let served = device.serve(queue, &self.chain, features, permit);
            if is_input && let Some(Ok(written)) = served {
                bytes = written.into();
            }
            device.finish(queue, &self.chain, served)?;
        }
        if let Some(throttle) = throttle {
            throttle.charge(&mut self.turns[queue], bytes);
        }
        Ok(Work::Done)
    }

    /// Serves the popped chain, or passes it to the pipeline or a thread.
    fn dispatch(
        &mut self,
        permit: &IoPermit<'a>,
        threads: Threads<'a, '_>,
        queue: usize,
        features: u64,
    ) -> Result<(), DriverError> {
        let is_slow = threads.offload.is_slow();
        if self.pipeline.is_none() && !is_slow {
            let began = Instant::now();
            permit.set_leads(true);
            let served = self.device.serve(queue, &self.chain, features, permit);
            permit.set_leads(false);
            if served.is_some() {
                threads.offload.note_duration(began.elapsed());
                return self.device.finish(queue, &self.chain, served);
            }
        }
        let chain = std::mem::replace(&mut self.chain, self.spare_chains.pop().unwrap_or_default());
        let request = Request {
            queue,
            features,
            chain,
        };
        let added = match &mut self.pipeline {
            Some(pipeline) => pipeline.add(request),
            None => Err(request),
        };
        self.unreplaced = self.unreplaced.saturating_sub(1);
        self.awaits_storage = added.is_ok() && self.unreplaced == 0;
        if let Err(request) = added {
            (threads.push)(Job {
                request,
                permit: permit.share(),
                is_typical: is_slow,
            });
        }
        Ok(())
    }

    /// Returns the requests that have left the pipeline, with one interrupt. False: there are none.
    fn complete(&mut self, permit: &IoPermit<'a>) -> bool {
        let (Some(pipeline), Some(threads)) = (&mut self.pipeline, self.threads) else {
            return false;
        };
        let mut count = 0;
        while let Some((request, completion)) = pipeline.next_completion() {
            count += 1;
            let Completion::Served(served) = completion else {
                (threads.push)(Job {
                    request,
                    permit: permit.share(),
                    is_typical: false,
                });
                continue;
            };
            if let Err(error) = self.device.finish(request.queue, &request.chain, Some(served)) {
                self.device.on_driver_error(&error);
            }
            self.spare_chains.push(request.chain);
        }
        if count > 0 {
            (self.unreplaced, self.awaits_storage) = (count, false);
            self.storage_poll.on_completed();
            self.queues
                .iter()
                .for_each(|queue| self.device.publish_used(*queue));
        }
        count > 0
    }
}
