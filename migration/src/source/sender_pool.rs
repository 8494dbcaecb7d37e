//! The page streams with their worker threads, which read, encode and send, so that these steps overlap with each other
//! and with the engine's own thread. A stream can have several workers, because compression takes more processor time
//! than sending. Guests come first, so the additional workers take no jobs while a stream's first one waits for a processor.
//!
//! ```text
//!  engine ──submit(job)──▶ [ queue, a few jobs a worker ] ──▶ workers 0, 2 ──▶ stream 0
//!         ◀──sent so far──                                ──▶ workers 1, 3 ──▶ stream 1
//!  engine ──end_round──▶ when the queue is empty the last worker of each stream sends StreamEnd ──▶ total sent
//! ```
//!
//! [`JobQueue`] assigns the jobs, so a page can travel on any stream. That is safe because a page is in one job per
//! round, and the target writes no page of the next round before it has finished this one. A worker whose stream
//! fails reports that once, and all workers stop. The streams are closed only when the pool is shut down, so that the
//! target learns the reason for an abort from the control channel, and not from a broken stream.

use std::collections::BTreeSet;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::thread::{Builder, Scope};
use std::time::{Duration, Instant};

use drover_proto::v1::{MigrationPhase, Progress};
use drover_proto::{ApiError, Code};

use super::encoder::Encoder;
use super::events::Sent;
use super::job_queue::JobQueue;
use super::page_sender::{Job, PageSender, Sending, lock};
use super::page_stream::PageStream;
use super::stream_stats::{AllStreamStats, RateMeter, StreamStats};
use crate::codec::StreamEnd;
use crate::control::Control;
use crate::pages::RegionEnds;
use crate::rate_limiter::RateLimiter;
use crate::transport::{FramedStream, IoMonitor, POLL_INTERVAL, Stream, StreamError};
use crate::vm::SourceVm;

/// Interval of progress reports while the engine waits for all streams.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// The worker threads' state, shared with the engine's thread.
pub(super) struct SenderPool<'a> {
    vm: &'a dyn SourceVm,
    regions: &'a RegionEnds,
    rate_limiter: &'a RateLimiter,
    control: &'a Control,
    encoder: RwLock<Encoder>,
    stream_stats: &'a AllStreamStats<'a>,
    last_report: Mutex<LastReport>,
    queue: Mutex<Shared>,
    /// Wakes the workers when a task is available.
    work: Condvar,
    /// Wakes the workers that take no jobs at present.
    reserve: Condvar,
    /// Wakes the engine when the queue is half empty, or a worker has ended.
    done: Condvar,
}

#[derive(Default)]
struct Shared {
    jobs: JobQueue,
    streams: u32,
    /// The number of workers that the engine has asked for.
    wanted: u32,
    /// The first workers of streams that have recently waited for a processor.
    delayed: BTreeSet<usize>,
    /// The highest number of workers that have taken jobs at the same time.
    used: u32,
    /// Number of workers that wait for a job.
    idle: usize,
    /// The round that is being ended, and the number of workers that have ended it.
    ending: Option<StreamEnd>,
    ended: usize,
    sent: Sent,
    failed: Option<StreamError>,
    shut_down: bool,
}

impl Shared {
    /// Sets the number of workers that take jobs. Returns whether it has changed.
    fn update_active(&mut self) -> bool {
        let active = match self.delayed.is_empty() {
            true => self.wanted,
            false => self.wanted.min(self.streams),
        };
        self.used = self.used.max(active);
        std::mem::replace(&mut self.jobs.active, active as usize) != active as usize
    }

    /// Records whether `worker` has an idle processor, and returns whether the number of active workers has changed.
    /// Only the first workers of streams count, because the others measure nothing while they take no jobs.
    fn record_processor(&mut self, worker: usize, is_idle: bool) -> bool {
        if is_idle {
            self.delayed.remove(&worker);
        } else if worker < self.streams as usize {
            self.delayed.insert(worker);
        }
        self.update_active()
    }
}

/// The last progress report.
#[derive(Default)]
struct LastReport {
    /// The report to repeat. Set only during pre-copy; afterwards only the protocol's own reports are sent.
    progress: Option<Progress>,
    at: Option<Instant>,
    meter: RateMeter,
}

enum Task {
    Send(Job),
    End(StreamEnd),
    Exit,
}

impl<'a> SenderPool<'a> {
    pub fn new(
        vm: &'a dyn SourceVm,
        regions: &'a RegionEnds,
        rate_limiter: &'a RateLimiter,
        control: &'a Control,
        stream_stats: &'a AllStreamStats<'a>,
        encoder: Encoder,
    ) -> Self {
        Self {
            encoder: RwLock::new(encoder),
            vm,
            regions,
            rate_limiter,
            control,
            stream_stats,
            last_report: Mutex::default(),
            queue: Mutex::default(),
            work: Condvar::new(),
            reserve: Condvar::new(),
            done: Condvar::new(),
        }
    }

    /// Encodes pages with `encoder` from now on. No job may be in progress.
    pub fn set_encoder(&self, encoder: Encoder) {
        *self.encoder.write().unwrap_or_else(PoisonError::into_inner) = encoder;
    }

    /// Called before the first job of a round. No job may be in progress.
    pub fn begin_round(&self, round: u32) {
        self.encoder().begin_round(round);
    }

    /// Lets the first `active` workers take jobs. `is_grouping`: each takes whole huge pages.
    pub fn use_workers(&self, active: u32, is_grouping: bool) {
        let mut queue = self.queue();
        (queue.wanted, queue.jobs.is_grouping) = (active, is_grouping);
        queue.update_active();
        self.wake_workers();
    }

    fn wake_workers(&self) {
        self.work.notify_all();
        self.reserve.notify_all();
    }

    fn encoder(&self) -> RwLockReadGuard<'_, Encoder> {
        self.encoder.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The counters of a stream.
    pub fn stats(&self, stream: u32) -> &'a StreamStats<'a> {
        self.stream_stats.get(stream)
    }

    /// Reports the progress; during pre-copy including the statistics of each stream. Called by the engine's thread.
    pub fn report(&self, mut progress: Progress) {
        let queue = self.queue();
        progress.streams = queue.used.min(queue.streams).max(1);
        drop(queue);
        let mut last_report = self.last_report.lock().unwrap_or_else(PoisonError::into_inner);
        last_report.progress = None;
        if progress.phase() == MigrationPhase::PreCopy {
            progress.by_stream =
                last_report
                    .meter
                    .read(self.stream_stats, progress.streams, self.stream_stats.now());
            let sent = progress.by_stream.iter().map(|stream| stream.bytes).sum();
            progress.bytes_sent = progress.bytes_sent.max(sent);
            (last_report.progress, last_report.at) = (Some(progress.clone()), Some(Instant::now()));
        }
        drop(last_report);
        self.control.report(progress);
    }

    /// Repeats the last progress report with current stream statistics, because the protocol sends no report while the
    /// engine waits.
    fn repeat_report(&self) {
        let due = {
            let last_report = self.last_report.lock().unwrap_or_else(PoisonError::into_inner);
            let due = last_report.at.is_some_and(|at| at.elapsed() >= REPORT_INTERVAL);
            last_report.progress.clone().filter(|_| due)
        };
        if let Some(progress) = due {
            self.report(progress);
        }
    }

    /// Sends a job on the caller's own stream.
    pub fn send_with<S: Stream>(
        &self,
        sender: &mut PageSender,
        stream: &Mutex<PageStream<'_, S>>,
        job: &Job,
    ) -> Result<Sent, StreamError> {
        let sending = Sending {
            vm: self.vm,
            regions: self.regions,
            encoder: &self.encoder(),
            rate_limiter: self.rate_limiter,
            control: self.control,
        };
        sender.send(job, stream, &sending)
    }

    /// Spawns `workers` threads, at least one for each of `streams`. The first ones have a stream each.
    pub fn spawn_workers<'scope, 'env, S: Stream + 'env>(
        &'env self,
        scope: &'scope Scope<'scope, 'env>,
        streams: Vec<FramedStream<'env, S>>,
        workers: u32,
    ) -> Result<(), ApiError>
    where
        'env: 'scope,
    {
        let count = u32::try_from(streams.len()).expect("the handshake limits the streams");
        let workers = workers.max(count);
        let share = |(index, framed): (u32, _)| {
            let own_workers = (workers - index).div_ceil(count);
            Arc::new(Mutex::new(PageStream::for_workers(
                framed,
                self.stats(index),
                own_workers,
            )))
        };
        let streams: Vec<_> = (0..).zip(streams).map(share).collect();
        self.queue().streams = count;
        for stream in streams.iter().cycle().take(workers as usize) {
            let (worker, stream) = (self.queue().jobs.add_worker(), stream.clone());
            let thread = Builder::new().name("pages".to_owned());
            thread
                .spawn_scoped(scope, move || self.work(worker, &stream))
                .map_err(|error| {
                    ApiError::new(
                        Code::Internal,
                        format!("cannot start the thread of a page stream: {error}"),
                    )
                })?;
        }
        Ok(())
    }

    /// Queues a job; returns what was sent since the last call.
    pub fn submit(&self, job: Job) -> Result<Sent, StreamError> {
        let mut queue = self.queue();
        while queue.jobs.is_full() {
            queue = self.wait(queue)?;
        }
        self.check(&queue)?;
        if queue.jobs.push(job) && queue.idle > 0 {
            self.work.notify_one();
        }
        Ok(std::mem::take(&mut queue.sent))
    }

    /// Waits until all jobs are done and every stream has ended the round; returns what was sent since the last call.
    pub fn end_round(&self, round: u32, last: bool) -> Result<Sent, StreamError> {
        let mut queue = self.queue();
        (queue.ending, queue.ended) = (Some(StreamEnd { round, last }), 0);
        self.wake_workers();
        while queue.ended < queue.jobs.workers() {
            queue = self.wait(queue)?;
        }
        self.check(&queue)?;
        queue.ending = None;
        Ok(std::mem::take(&mut queue.sent))
    }

    /// Tells all workers to exit.
    pub fn shutdown(&self) {
        self.queue().shut_down = true;
        self.wake_workers();
        self.done.notify_all();
    }

    fn queue(&self) -> MutexGuard<'_, Shared> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn check(&self, queue: &Shared) -> Result<(), StreamError> {
        if self.control.is_cancelled() || queue.shut_down {
            return Err(StreamError::Cancelled);
        }
        queue.failed.clone().map_or(Ok(()), Err)
    }

    /// Waits for a change of the queue, at most for `POLL_INTERVAL`.
    fn wait<'b>(&'b self, queue: MutexGuard<'b, Shared>) -> Result<MutexGuard<'b, Shared>, StreamError> {
        self.check(&queue)?;
        let waited = self.done.wait_timeout(queue, POLL_INTERVAL);
        let (queue, wait) = waited.unwrap_or_else(PoisonError::into_inner);
        if !wait.timed_out() {
            return Ok(queue);
        }
        drop(queue);
        self.repeat_report();
        Ok(self.queue())
    }

    fn work<S: Stream>(&self, worker: usize, stream: &Mutex<PageStream<'_, S>>) {
        let (mut sender, mut ended) = (PageSender::default(), 0);
        loop {
            let done = match self.next_task(worker, ended, stream) {
                Task::Send(job) => self.send_with(&mut sender, stream, &job),
                Task::End(end) => {
                    ended = end.round;
                    lock(stream).end_round(end).map(|()| Sent::default())
                }
                Task::Exit => return,
            };
            let mut queue = self.queue();
            if queue.record_processor(worker, sender.has_idle_processor()) {
                self.wake_workers();
                // The queue's capacity has changed too.
                self.done.notify_all();
            }
            match done {
                Ok(sent) => {
                    queue.sent.add(sent);
                    if queue.ending.is_some_and(|end| end.round == ended) {
                        queue.ended += 1;
                        self.done.notify_all();
                    }
                }
                Err(error) => {
                    queue.failed.get_or_insert(error);
                    self.done.notify_all();
                }
            }
        }
    }

    /// Waits for a task. `ended` is the last round that this worker has ended. While the kernel is still sending the
    /// data of `stream`, the worker polls the socket. That progress keeps the control channel, on which the engine
    /// waits, from timing out.
    fn next_task<S: Stream>(&self, worker: usize, ended: u32, stream: &Mutex<PageStream<'_, S>>) -> Task {
        let mut unacknowledged = None;
        let mut queue = self.queue();
        loop {
            if queue.shut_down {
                return Task::Exit;
            }
            if queue.failed.is_none() {
                let (is_ending, was_half_empty) = (queue.ending.is_some(), queue.jobs.is_half_empty());
                if let Some(job) = queue.jobs.pop(worker, is_ending) {
                    if !was_half_empty && queue.jobs.is_half_empty() {
                        self.done.notify_all();
                    }
                    return Task::Send(job);
                }
                if let Some(end) = queue.ending.filter(|end| end.round != ended) {
                    return Task::End(end);
                }
            }
            // A worker that holds the stream may be blocked in a write, and watches the socket itself.
            let in_flight =
                (stream.try_lock()).is_ok_and(|stream| stream.has_unacknowledged(&mut unacknowledged));
            let timeout = if in_flight {
                POLL_INTERVAL
            } else {
                IDLE_WAKEUP_INTERVAL
            };
            let is_active = worker < queue.jobs.active;
            let wakeup = if is_active { &self.work } else { &self.reserve };
            queue.idle += usize::from(is_active);
            let waited = wakeup.wait_timeout(queue, timeout);
            queue = waited.unwrap_or_else(PoisonError::into_inner).0;
            queue.idle -= usize::from(is_active);
        }
    }
}

/// Monitors the control channel. It may be idle as long as a page stream makes progress. The end of a round can stall in a
/// stream's kernel buffer while the engine waits here for the target's answer, so the reports continue.
impl IoMonitor for SenderPool<'_> {
    fn stop_reason(&self) -> Option<StreamError> {
        self.control.stop_reason()
    }

    fn on_wait(&self) {
        self.repeat_report();
    }

    fn other_progress(&self) -> u64 {
        self.stream_stats.progress_count()
    }
}

/// Idle workers are woken when there is work; the timeout is only a safeguard.
const IDLE_WAKEUP_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::codec::Kind;
    use crate::pages::Run;
    use crate::source::hole_merger::tests::SparseVm;
    use crate::source::page_sender::Content;
    use crate::transport::IDLE_TIMEOUT;

    #[test]
    fn second_workers_take_no_jobs_while_a_first_one_waits_for_a_processor() {
        let mut shared = Shared {
            streams: 4,
            wanted: 6,
            ..Shared::default()
        };
        let reports = [(5, false), (1, false), (3, false), (1, true), (3, true)];
        let active = reports.map(|(worker, is_idle)| {
            shared.record_processor(worker, is_idle);
            shared.jobs.active
        });
        assert_eq!(active, [6, 4, 4, 4, 6]);
        shared.wanted = 2;
        assert!(shared.record_processor(0, false));
        assert_eq!(shared.jobs.active, 2);
    }

    #[test]
    fn reserve_streams_end_each_round_without_taking_jobs() {
        let (vm, regions, origin) = (SparseVm::default(), RegionEnds::new(&[]), Instant::now());
        let control = Control::new(|_| {});
        let (stats, limiter) = (AllStreamStats::new(&control, origin), RateLimiter::new(None));
        let pool = SenderPool::new(&vm, &regions, &limiter, &control, &stats, Encoder::uncompressed());
        let job = |round, first| Job {
            round,
            runs: vec![Run { first, count: 64 }],
            capped: true,
            uncompressed: true,
            content: Content::Hole,
        };
        // Returns the pages of the round, and the bytes of the second stream so far.
        let send_round = |(round, active)| {
            pool.use_workers(active, true);
            let submit = |number: u64| pool.submit(job(round, number * 64)).unwrap().zero_pages;
            let pages = (0..30).map(submit).sum::<u64>() + pool.end_round(round, false).unwrap().zero_pages;
            (
                pages,
                RateMeter::default().read(&stats, 2, Duration::ZERO)[1].bytes,
            )
        };
        let rounds = std::thread::scope(|scope| {
            let (near, _peers): (Vec<_>, Vec<_>) = (0..2).map(|_| UnixStream::pair().unwrap()).unzip();
            let framed = |near| FramedStream::new(near, IDLE_TIMEOUT, &control).unwrap();
            pool.spawn_workers(scope, near.into_iter().map(framed).collect(), 2)
                .unwrap();
            let rounds = [(1, 1), (2, 2), (3, 1)].map(send_round);
            pool.shutdown();
            rounds
        });
        assert_eq!(
            rounds,
            [0, rounds[1].1, rounds[1].1].map(|bytes| (30 * 64, bytes))
        );
    }

    #[test]
    fn stream_with_several_workers_ends_each_round_once_and_after_all_its_pages() {
        const ROUNDS: u32 = 50;
        let (vm, regions) = (SparseVm::default(), RegionEnds::new(&[]));
        let control = Control::new(|_| {});
        let (stats, limiter) = (
            AllStreamStats::new(&control, Instant::now()),
            RateLimiter::new(None),
        );
        let pool = SenderPool::new(&vm, &regions, &limiter, &control, &stats, Encoder::uncompressed());
        let (near, far) = UnixStream::pair().unwrap();
        let [near, mut far] = [near, far].map(|end| FramedStream::new(end, IDLE_TIMEOUT, &control).unwrap());
        let mut frames = Vec::new();
        std::thread::scope(|scope| {
            pool.spawn_workers(scope, vec![near], 3).unwrap();
            for round in 1..=ROUNDS {
                pool.use_workers(1 + round % 3, false);
                for first in 0..20 {
                    let job = Job {
                        round,
                        runs: vec![Run { first, count: 1 }],
                        capped: true,
                        uncompressed: true,
                        content: Content::Hole,
                    };
                    pool.submit(job).unwrap();
                }
                pool.end_round(round, false).unwrap();
                frames.extend((0..21).map(|_| far.receive(&mut Vec::new()).map(|(frame, _)| frame.kind())));
            }
            pool.shutdown();
        });
        let round = [vec![Ok(Kind::Zeros); 20], vec![Ok(Kind::StreamEnd)]].concat();
        assert!(frames.chunks(21).all(|frames| frames == round), "{frames:?}");
    }
}
