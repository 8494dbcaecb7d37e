//! The source's side: [`SourceProtocol`] is the protocol, [`run`] drives it over connections and a VM.
//!
//! The source measures these parts of the receipt, all by this host's monotonic clock: `pause`, from the call of
//! `SourceVm::pause` until it returned; its share of `last_pages`, from then until it began to save; and
//! the time before the blackout. The rest is measured by the target and its VMM (see [`crate::target`]).

mod changed_blocks;
mod dial;
mod encoder;
mod events;
mod hole_merger;
mod indexed_set;
mod job_queue;
mod page_queue;
mod page_sender;
mod page_stream;
mod protocol;
mod sender_pool;
mod stream_count;
mod stream_stats;
mod stream_tuner;

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use drover_failpoints::{pause_point, seeded_bug};
use drover_proto::v1::MigrationOptions;
use drover_proto::{ApiError, Code};

pub use dial::ConnectionKind;
pub use events::{Action, Config, Event, Outcome, Sent};
pub use protocol::SourceProtocol;
pub use stream_count::{processors, streams_for};

use changed_blocks::ChangedBlocksSender;
use dial::{Dial, several};
use encoder::Encoder;
use hole_merger::{HoleMerger, MergeResult};
use page_sender::{Content, HOLE_QUERY_PAGES, Job, PageSender};
use page_stream::PageStream;
use sender_pool::SenderPool;
use stream_stats::AllStreamStats;
use stream_tuner::StreamTuner;

use crate::codec::{CpuDescription, Frame, Hello, Join, Message, bad_frame};
use crate::control::Control;
use crate::convergence::{Costs, Intent};
use crate::encode::selector::CompressionMode;
use crate::handshake::{self, VERSIONS, feature};
use crate::pages::{PAGE_SIZE, PageSet, RegionEnds, Run};
use crate::post_copy::{self, UnsentPages};
use crate::transport::{FramedStream, Stream, StreamError};
use crate::vm::SourceVm;

/// Sleep time after Ready, which leaves the CPUs to the starting target. Reports and cleanup are less urgent.
const YIELD_TIME: Duration = Duration::from_millis(20);

/// Timeout for reading the target's `Refusal` after a connection was closed.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The source's parameters for a migration.
#[derive(Clone, Debug)]
pub struct Params {
    /// The migration's id.
    pub migration: String,
    /// The VM's name.
    pub vm: String,
    /// This host's name.
    pub from_host: String,
    /// The VM's run epoch at the source.
    pub source_epoch: u64,
    /// The epoch that the target was started for: `source_epoch + 1`.
    pub target_epoch: u64,
    /// The user's migration options. A `max_downtime_ms` of 0 means 100.
    pub options: MigrationOptions,
    /// Version of the save-state that `SourceVm::save` writes.
    pub device_model: u32,
    /// The VM's CPU profile by name.
    pub cpu_profile: String,
    /// CPUID vendor string of the guest's CPU.
    pub cpu_vendor: String,
    /// How dirty pages are found, for the receipt: `"bitmap"`, or `"none"` for a VMM upgrade.
    pub tracker: &'static str,
    /// Whether this is a VMM upgrade, in which `dial` passes the memory descriptor. No pages or dirty log are needed
    /// then.
    pub local: bool,
    /// A connection without any traffic for this long counts as lost. Normally [`crate::transport::IDLE_TIMEOUT`].
    pub idle_timeout: Duration,
}

/// Migrates `vm` over the connections that `dial` makes. Blocks until the attempt has ended. The dirty log is off
/// then, unless the VM was paused: stopping it takes milliseconds that the start of the target could use, and it does
/// not slow a paused VM down.
pub fn run<S: Stream>(
    vm: &dyn SourceVm,
    dial: impl Fn(ConnectionKind) -> Result<S, ApiError> + Sync,
    params: &Params,
    control: &Control,
) -> Outcome {
    let layout = vm.layout();
    let total_pages = match handshake::total_pages(&layout) {
        Ok(pages) => pages,
        Err(fault) => return Outcome::FailedRunning(fault),
    };
    let costs = vm.costs();
    let mut config = params.config(&layout, total_pages, costs);
    if vm.sends_changed_blocks() {
        config.hello.features |= feature::CHANGED_BLOCKS;
    }
    let described_costs = vm.costs_with_described_cpu();
    if described_costs.is_some() {
        config.hello.features |= feature::CPU_DESCRIPTION;
    }
    pause_point("source.before_connect");
    let stream = match dial(ConnectionKind::Control) {
        Ok(stream) => stream,
        Err(fault) => return Outcome::FailedRunning(fault),
    };
    let mut initial_streams = config.hello.streams;
    if params.options.streams == 0 && !params.local {
        initial_streams =
            stream_count::for_round_trip(initial_streams, stream.round_trip().unwrap_or_default());
        config.hello.streams = stream_count::with_reserve(initial_streams, processors(), total_pages);
    }
    config.hello.streams = config.hello.streams.min(vm.streams_max());
    if config.hello.streams > initial_streams {
        config.hello.features |= feature::RESERVE_STREAMS;
    }
    let origin = Instant::now();
    let stream_stats = AllStreamStats::new(control, origin);
    let regions = RegionEnds::new(&layout);
    let rate_limiter = control.rate_limiter(config.intent.bandwidth);
    let pool = SenderPool::new(
        vm,
        &regions,
        rate_limiter,
        control,
        &stream_stats,
        Encoder::uncompressed(),
    );
    let stream = match FramedStream::new(stream, params.idle_timeout, &pool) {
        Ok(stream) => stream,
        Err(fault) => return Outcome::FailedRunning(fault),
    };
    let unsent = Mutex::default();
    let outcome = thread::scope(|scope| {
        let mut driver = Driver {
            vm,
            channel: Mutex::new(PageStream::for_control_channel(stream, stream_stats.get(0))),
            sender: PageSender::default(),
            dial: &dial,
            plaintext: config.hello.plaintext,
            options: params.options,
            control,
            scope,
            pool: &pool,
            unsent: &unsent,
            idle_timeout: params.idle_timeout,
            streams: 0,
            tuner: StreamTuner::new(initial_streams, config.hello.streams),
            round: 0,
            regions: &regions,
            hole_merger: HoleMerger::new(),
            total_pages,
            buffer: Vec::new(),
            lent_page_set: None,
            origin,
            logging: false,
            throttled: false,
            changed_blocks: ChangedBlocksSender::default(),
            described_costs,
            must_describe_cpu: false,
        };
        let outcome = driver.drive(SourceProtocol::new(config));
        if driver.logging && matches!(outcome, Outcome::FailedRunning(_)) {
            vm.stop_dirty_log();
        }
        if driver.throttled {
            vm.throttle(0);
        }
        pool.shutdown();
        outcome
    });
    match &outcome {
        Outcome::AwaitOutcome => tracing::info!(migration = params.migration, "the target is ready"),
        Outcome::FailedRunning(fault) => {
            tracing::warn!(migration = params.migration, %fault, "the migration failed; the VM continues on this host")
        }
        Outcome::FailedPaused(fault) => {
            tracing::warn!(migration = params.migration, %fault, "the migration failed while the VM is paused")
        }
    }
    outcome
}

impl Params {
    /// The feature bits to offer the target, without features that the options disallow.
    fn features(&self) -> u32 {
        let refused = if self.options.allow_postcopy {
            0
        } else {
            feature::ALL_POST_COPY
        };
        encoder::offered_features(CompressionMode::of_option(self.options.compression)) & !refused
    }

    /// The configuration of the protocol for a VM with this memory and these costs.
    pub fn config(&self, layout: &[crate::pages::Region], total_pages: u64, costs: Costs) -> Config {
        Config {
            hello: Hello {
                version_min: *VERSIONS.start(),
                version_max: *VERSIONS.end(),
                migration: self.migration.clone(),
                vm: self.vm.clone(),
                from_host: self.from_host.clone(),
                source_epoch: self.source_epoch,
                target_epoch: self.target_epoch,
                page_size: u32::try_from(PAGE_SIZE).expect("a page is small"),
                regions: handshake::regions(layout),
                device_model: self.device_model,
                cpu_profile: self.cpu_profile.clone(),
                cpu_vendor: self.cpu_vendor.clone(),
                streams: if self.local {
                    0
                } else {
                    streams_for(&self.options, total_pages)
                },
                plaintext: self.options.plaintext,
                features: if self.local { 0 } else { self.features() },
                local: self.local,
            },
            total_pages,
            intent: Intent::from_options(&self.options),
            costs: costs.with_measured_times(&self.options),
            tracker: self.tracker.to_owned(),
            skip_final_pass: seeded_bug("no-final-dirty-pass"),
            drop_deferred: false,
        }
    }
}

/// Runs the protocol: executes its actions and reports their results as events.
struct Driver<'scope, 'env, S> {
    vm: &'env dyn SourceVm,
    /// The control channel, and the buffers for pages that travel on it.
    channel: Mutex<PageStream<'env, S>>,
    sender: PageSender,
    dial: Dial<'env, S>,
    plaintext: bool,
    options: MigrationOptions,
    control: &'env Control,
    scope: &'scope Scope<'scope, 'env>,
    pool: &'env SenderPool<'env>,
    unsent: &'env Mutex<UnsentPages>,
    idle_timeout: Duration,
    streams: u32,
    tuner: StreamTuner,
    round: u32,
    regions: &'env RegionEnds,
    hole_merger: HoleMerger,
    total_pages: u64,
    buffer: Vec<u8>,
    /// The protocol's page set, into which the next dirty log is merged.
    lent_page_set: Option<PageSet>,
    origin: Instant,
    logging: bool,
    throttled: bool,
    changed_blocks: ChangedBlocksSender,
    /// See [`SourceVm::costs_with_described_cpu`].
    described_costs: Option<Costs>,
    /// Whether the target has agreed to a description of the guest's CPU, and has not got it yet.
    must_describe_cpu: bool,
}

impl<'env, S: Stream + 'env> Driver<'_, 'env, S> {
    fn drive(&mut self, mut protocol: SourceProtocol) -> Outcome {
        let mut actions = VecDeque::from(protocol.handle(self.origin.elapsed(), Event::Connected));
        loop {
            let action = actions
                .pop_front()
                .expect("the list of actions ends with one that causes the next event");
            if let Action::End(outcome) = action {
                return outcome;
            }
            if matches!(action, Action::FetchDirty | Action::PeekDirty) {
                self.lent_page_set = protocol.lend_page_set();
            }
            let failure = self.send_before(&action);
            if failure.is_some() {
                protocol.withdraw_pause();
            }
            if let Some(event) = failure.or_else(|| self.execute(action)) {
                if self.control.post_copy_requested() {
                    protocol.request_post_copy();
                }
                if matches!(event, Event::DirtyFetched(_) | Event::DirtyPeeked(_)) {
                    protocol.set_dirty_ranges(self.vm.dirty_ranges());
                }
                if matches!(event, Event::DirtyFetched(_)) && self.vm.disks_are_behind() {
                    protocol.forget_flush();
                }
                if let (Event::Received(Message::HelloAck(ack)), Some(costs)) = (&event, self.described_costs)
                    && ack.features & feature::CPU_DESCRIPTION != 0
                {
                    self.must_describe_cpu = true;
                    protocol.set_costs(costs, &self.options);
                }
                protocol.set_known_hole(self.hole_merger.known());
                protocol.set_bandwidth(self.control.bandwidth());
                actions = protocol.handle(self.origin.elapsed(), event).into();
            }
        }
    }

    /// Sends the description and the changed blocks that are due before `action`. Returns an event only for a failure.
    fn send_before(&mut self, action: &Action) -> Option<Event> {
        // An upgrade has no dirty log, and begins by reporting its switchover.
        if matches!(action, Action::StartLog | Action::Report(_))
            && std::mem::take(&mut self.must_describe_cpu)
            && let Some(failure) = self.describe_cpu()
        {
            return Some(failure);
        }
        let stream = framed(&mut self.channel);
        let sent = self.changed_blocks.send_before(action, self.vm, stream);
        sent.err().map(|error| self.on_stream_error(error))
    }

    fn execute(&mut self, action: Action) -> Option<Event> {
        match action {
            Action::PausePoint(point) => pause_point(point),
            Action::YieldCpu => thread::sleep(YIELD_TIME),
            Action::Report(progress) => self.pool.report(progress),
            Action::Throttle(percent) => {
                self.throttled = percent > 0;
                self.vm.throttle(percent);
            }
            Action::Send(message @ Message::Cancel(_)) => framed(&mut self.channel).send_final(&message),
            Action::Send(message) => {
                let sent = framed(&mut self.channel).send(&message);
                return sent.err().map(|error| self.on_stream_error(error));
            }
            _ if self.control.is_cancelled() => return Some(Event::Cancelled),
            Action::Receive => return Some(self.receive().unwrap_or_else(Event::from)),
            Action::Encode { features, streams } => {
                let mode = CompressionMode::of_option(self.options.compression);
                let encoder = Encoder::new(mode, features, streams.min(self.tuner.active()));
                (self.pool).set_encoder(encoder.with_earlier_rate(self.options.link_bytes_per_s));
            }
            Action::OpenStreams { count, token } => {
                let opened = self.open_streams(count, &token);
                return Some(opened.map_or_else(Event::from, |()| Event::StreamsOpen));
            }
            Action::SendBatch { round, runs, capped } => {
                let sent = self.send_batch(Job {
                    round,
                    runs,
                    capped,
                    uncompressed: false,
                    content: Content::Unknown,
                });
                return Some(sent.map_or_else(|error| self.on_stream_error(error), Event::BatchSent));
            }
            Action::Reconnect { token, delay } => {
                let connected = self.reconnect(token, delay);
                return Some(connected.map_or_else(Event::from, |()| Event::Connected));
            }
            Action::StartPostCopy => {
                // The target places single pages from now on.
                self.pool.use_workers(self.tuner.active(), false);
                self.vm.post_copy_started();
            }
            Action::SendRequested { round, runs } => {
                self.unsent().mark_requested(&runs);
                let job = Job {
                    round,
                    runs,
                    capped: false,
                    uncompressed: true,
                    content: Content::Unknown,
                };
                let sent = self.pool.send_with(&mut self.sender, &self.channel, &job);
                return sent.err().map(Event::from);
            }
            Action::SendRemaining { round, pages } => {
                framed(&mut self.channel).set_timeout(self.idle_timeout * post_copy::TIMEOUT_FACTOR);
                *self.unsent() = UnsentPages::new(pages);
                return self.send_remaining(round).err().map(Event::ConnectionFailed);
            }
            Action::EndStreams { round, last } => {
                let sent = self.end_streams(round, last);
                return Some(sent.map_or_else(|error| self.on_stream_error(error), Event::StreamsEnded));
            }
            action => {
                return Some(
                    self.execute_vm_action(action)
                        .unwrap_or_else(|fault| self.on_vm_failure(fault)),
                );
            }
        }
        None
    }

    /// Describes the guest's CPU, and waits until the target has prepared its vCPUs, so that this is no part of the
    /// blackout. Returns an event only for a failure.
    fn describe_cpu(&mut self) -> Option<Event> {
        let message = match self.vm.describe_cpu() {
            Ok(description) => Message::CpuDescription(CpuDescription { description }),
            Err(fault) => return Some(self.on_vm_failure(fault)),
        };
        if let Err(error) = framed(&mut self.channel).send(&message) {
            return Some(self.on_stream_error(error));
        }
        match self.receive().unwrap_or_else(Event::from) {
            Event::Received(Message::CpuDescription(_)) => None,
            failure => Some(failure),
        }
    }

    fn execute_vm_action(&mut self, action: Action) -> Result<Event, ApiError> {
        let began = Instant::now();
        Ok(match action {
            Action::StartLog => {
                self.logging = true;
                self.vm.start_dirty_log()?;
                Event::LogStarted
            }
            Action::FetchDirty => {
                let mut dirty = self.empty_page_set();
                self.vm.fetch_dirty(&mut dirty)?;
                Event::DirtyFetched(dirty)
            }
            Action::PeekDirty => {
                let mut seen = self.empty_page_set();
                self.vm.peek_dirty(&mut seen)?;
                Event::DirtyPeeked(seen)
            }
            Action::FlushDisks => Event::DisksFlushed {
                flush: self.vm.flush_disks(),
            },
            Action::Pause => {
                self.vm.pause()?;
                Event::Paused {
                    took: began.elapsed(),
                    flush: self.vm.flush_time(),
                }
            }
            _ => {
                debug_assert_eq!(action, Action::Save, "the other actions are done elsewhere");
                let state = self.vm.save()?;
                Event::Saved {
                    state,
                    took: began.elapsed(),
                }
            }
        })
    }

    fn empty_page_set(&mut self) -> PageSet {
        self.lent_page_set
            .take()
            .unwrap_or_else(|| PageSet::empty(self.total_pages))
    }

    /// Maps a VM error to an event. A concurrent cancel takes priority, because the VM is already being rolled back.
    fn on_vm_failure(&self, fault: ApiError) -> Event {
        if self.control.is_cancelled() {
            Event::Cancelled
        } else {
            Event::VmFailed(fault)
        }
    }

    fn receive(&mut self) -> Result<Event, StreamError> {
        match framed(&mut self.channel).receive(&mut self.buffer)? {
            (Frame::Message(message), _) => {
                if let Message::HelloAck(ack) = &message {
                    self.changed_blocks.is_agreed = ack.features & feature::CHANGED_BLOCKS != 0;
                }
                Ok(Event::Received(message))
            }
            (frame, _) => Err(StreamError::Failed(bad_frame(format!(
                "the target sent an unexpected {:?} frame",
                frame.kind()
            )))),
        }
    }

    fn open_streams(&mut self, count: u32, token: &[u8]) -> Result<(), StreamError> {
        let kind = ConnectionKind::Pages {
            plaintext: self.plaintext,
        };
        let mut streams = Vec::new();
        for (index, stream) in (0..).zip(several(self.dial, kind, count)) {
            let mut stream = FramedStream::new(stream?, self.idle_timeout, self.control)?;
            stream.send(&Message::Join(Join {
                token: token.to_vec(),
                stream: index,
            }))?;
            // Both sides start a new frame sequence after the join.
            let stats = self.pool.stats(index);
            streams.push(FramedStream::new(stream.into_stream(), self.idle_timeout, stats)?);
        }
        let workers = match CompressionMode::of_option(self.options.compression) {
            CompressionMode::Off => count,
            _ => stream_count::workers(count, processors()),
        };
        self.pool.spawn_workers(self.scope, streams, workers)?;
        self.streams = count;
        self.tuner = StreamTuner::new(self.tuner.active().min(count), workers);
        self.pool.use_workers(self.tuner.active(), false);
        Ok(())
    }

    fn reconnect(&mut self, token: Vec<u8>, delay: Duration) -> Result<(), StreamError> {
        framed(&mut self.channel).hang_up();
        thread::sleep(delay);
        let stream = (self.dial)(ConnectionKind::Reconnect)?;
        let mut stream = FramedStream::new(stream, self.idle_timeout, self.control)?;
        stream.send(&Message::Join(Join { token, stream: 0 }))?;
        Ok(framed(&mut self.channel).replace(stream.into_stream())?)
    }

    fn send_batch(&mut self, job: Job) -> Result<Sent, StreamError> {
        if job.round != self.round {
            // Changing the round is safe: every worker has ended the previous one.
            self.round = job.round;
            self.pool.begin_round(job.round);
            self.hole_merger = HoleMerger::new();
        }
        let is_guest_running = job.capped;
        let sent = self.submit(job)?;
        if is_guest_running && self.streams > 0 {
            let now = self.origin.elapsed();
            self.tune(|tuner| tuner.record(now, sent.pages * PAGE_SIZE as u64));
        }
        Ok(sent)
    }

    /// Updates the tuner, and applies a changed decision.
    fn tune(&mut self, update: impl FnOnce(&mut StreamTuner)) {
        let before = (self.tuner.active(), self.tuner.is_fast());
        update(&mut self.tuner);
        let (active, is_fast) = (self.tuner.active(), self.tuner.is_fast());
        if (active, is_fast) != before {
            self.pool.use_workers(active, is_fast);
        }
    }

    fn submit(&mut self, mut job: Job) -> Result<Sent, StreamError> {
        // Merge holes only in round 1, because later rounds contain only written pages.
        if let (1, [run], 1..) = (job.round, &job.runs[..], self.streams)
            && let MergeResult::Pending(previous) =
                self.hole_merger
                    .merge(*run, self.total_pages, self.regions, self.vm)
        {
            return self.submit_hole(previous);
        }
        let needs_hole_queries = job.round == 1 || job.runs.iter().any(|run| run.count >= HOLE_QUERY_PAGES);
        if needs_hole_queries && self.hole_merger.is_allocated(&job.runs, self.regions, self.vm) {
            job.content = Content::Allocated;
        }
        if self.streams == 0 {
            return self.pool.send_with(&mut self.sender, &self.channel, &job);
        }
        let pending = self.hole_merger.take();
        let mut sent = self.submit_hole(pending)?;
        sent.add(self.pool.submit(job)?);
        Ok(sent)
    }

    fn submit_hole(&self, hole: Option<Run>) -> Result<Sent, StreamError> {
        let Some(run) = hole else {
            return Ok(Sent::default());
        };
        self.pool.submit(Job {
            round: self.round,
            runs: vec![run],
            capped: true,
            uncompressed: true,
            content: Content::Hole,
        })
    }

    fn end_streams(&mut self, round: u32, last: bool) -> Result<Sent, StreamError> {
        let pending = self.hole_merger.take();
        let mut sent = self.submit_hole(pending)?;
        sent.add(self.pool.end_round(round, last)?);
        self.tune(StreamTuner::end_round);
        Ok(sent)
    }

    fn unsent(&self) -> MutexGuard<'env, UnsentPages> {
        self.unsent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends the remaining pages in the background. If that fails, the target requests the rest over the control
    /// channel.
    fn send_remaining(&self, round: u32) -> Result<(), ApiError> {
        let (pool, unsent) = (self.pool, self.unsent);
        let send_remaining = move || {
            loop {
                let runs = unsent.lock().unwrap_or_else(PoisonError::into_inner).take();
                if runs.is_empty() {
                    return pool.end_round(round, true);
                }
                pool.submit(Job {
                    round,
                    runs,
                    capped: true,
                    uncompressed: true,
                    content: Content::Unknown,
                })?;
            }
        };
        let log = move || match send_remaining() {
            Ok(sent) => tracing::info!(?sent, "all pages are sent"),
            Err(error) => {
                // End all streams, because the target requests the remaining pages only after that.
                pool.shutdown();
                tracing::info!(?error, "the target fetches the remaining pages on demand");
            }
        };
        let thread = thread::Builder::new().name("push".to_owned());
        let spawned = thread.spawn_scoped(self.scope, log);
        spawned.map(drop).map_err(|error| {
            ApiError::new(
                Code::Internal,
                format!("cannot start the thread that sends the remaining pages: {error}"),
            )
        })
    }

    /// Sending failed. A target that refuses closes its page streams and sends the reason on the control channel,
    /// where it may be readable although sending fails.
    fn on_stream_error(&mut self, error: StreamError) -> Event {
        if error != StreamError::Cancelled
            && let Some(message @ Message::Refusal(_)) =
                framed(&mut self.channel).receive_final(REFUSAL_TIMEOUT)
        {
            return Event::Received(message);
        }
        error.into()
    }
}

/// The control channel, which only the driver's thread uses.
fn framed<'s, 'env, S>(channel: &'s mut Mutex<PageStream<'env, S>>) -> &'s mut FramedStream<'env, S> {
    &mut channel.get_mut().unwrap_or_else(PoisonError::into_inner).framed
}

impl From<StreamError> for Event {
    fn from(error: StreamError) -> Self {
        match error {
            StreamError::Cancelled => Self::Cancelled,
            StreamError::Failed(fault) => Self::ConnectionFailed(fault),
        }
    }
}
