//! The target's side: [`TargetProtocol`] is the protocol, [`run`] drives it over connections and a VM.
//!
//! The parts of the blackout (`Receipt.blackout_us`), each measured by the monotonic clock of one host:
//!
//! | part | from | until | by |
//! | --- | --- | --- | --- |
//! | `pause` | the call that stops the vCPUs | the vCPUs are stopped and the disks flushed | source |
//! | `last_pages` | the end of `pause` | the final set was complete at the target | both |
//! | `state` | the final set was complete at the target | the state is restored: Ready | target |
//! | `commit` | Ready | the grant for the new epoch arrived | the target's VMM |
//! | `resume` | that grant | the last vCPU runs | the target's VMM |
//!
//! `last_pages` contains a whole round trip although the pages travel one way, so the sum may be too large by one
//! latency and is never too small.

mod coverage;
mod events;
mod post_copy;
mod protocol;
mod reconnections;
mod streams;
mod switchover_times;

use std::collections::VecDeque;
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use drover_failpoints::pause_point;
use drover_proto::{ApiError, Code};

pub use crate::received::Received;
pub use crate::stream_auth::StreamAuth;
pub use events::{Action, Event, ReadyVm};
pub use protocol::{ROUNDS_ACCEPTED_MAX, TargetProtocol};
use reconnections::Reconnections;
use streams::{ControlMonitor, DecodeBuffers, PageReceivers};

use crate::codec::{Frame, Message};
use crate::control::Control;
use crate::handshake::{Expected, TOKEN_BYTES, VERSIONS};
use crate::pages::{Layout, RegionEnds};
use crate::post_copy::{FaultAction, RECONNECT_TIMEOUT};
use crate::transport::{FramedStream, Stream, StreamError};
use crate::vm::TargetVm;

/// How long the target listens for the source's cancel when a stream was closed.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(500);

/// The target's parameters for a migration. A source whose `Hello` does not match is rejected.
#[derive(Clone, Debug)]
pub struct Params {
    /// The migration's id.
    pub migration: String,
    /// The VM's name.
    pub vm: String,
    /// The source's host.
    pub from_host: String,
    /// The epoch that this VMM was started for.
    pub epoch: u64,
    /// The highest version of the save-state that `TargetVm::restore` reads.
    pub device_model: u32,
    /// The VM's CPU profile by name.
    pub cpu_profile: String,
    /// CPUID vendor string of this host's CPU.
    pub cpu_vendor: String,
    /// Whether pages may arrive unencrypted, if the source wants that too.
    pub plaintext: bool,
    /// Whether this is a VMM upgrade on one host, which passes the memory instead of sending pages.
    pub local: bool,
    /// A connection without any traffic for this long counts as lost. Normally [`crate::transport::IDLE_TIMEOUT`].
    pub idle_timeout: Duration,
}

/// Receives a VM from the source at the other end of `stream`. Blocks until Ready was sent or the attempt has failed.
/// `accept_streams` waits for the page streams, if any were negotiated, and returns them in their order, after their
/// join messages. The guest must not run before its grant, whatever this returns.
///
/// If a post-copy loses its connections, `accept_streams` is also called for each new control channel, from another
/// thread. It must return soon after the [`Control`] that it is given was cancelled.
pub fn run<S: Stream>(
    vm: &dyn TargetVm,
    stream: S,
    accept_streams: impl Fn(&StreamAuth, &Control) -> Result<Vec<S>, ApiError> + Sync,
    params: &Params,
    control: &Control,
) -> Result<Received, ApiError> {
    let reconnections = &Reconnections::<S>::new(&accept_streams);
    let accept_streams = |auth: &StreamAuth| accept_streams(auth, control);
    let layout = vm.layout();
    let regions = RegionEnds::new(&layout);
    let protocol = params
        .protocol(layout, vm.post_copy().map(drop))?
        .with_reconnect(RECONNECT_TIMEOUT);
    let origin = Instant::now();
    let streams = PageReceivers::new(vm, &regions, protocol, control, origin, params.idle_timeout);
    let monitor = ControlMonitor(&streams);
    let result = thread::scope(|scope| {
        let mut driver = Driver {
            control_channel: FramedStream::new(stream, params.idle_timeout, &monitor)?,
            control,
            scope,
            streams: &streams,
            accept_streams: Some(accept_streams),
            reconnections,
            buffers: DecodeBuffers::default(),
            refusal_sent: false,
            in_post_copy: false,
            idle_timeout: params.idle_timeout,
        };
        let result = driver.drive();
        streams.end_post_copy(result.as_ref());
        streams.close();
        reconnections.close();
        if driver.refusal_sent {
            driver.control_channel.discard_input();
        }
        result
    });
    match result {
        Ok(done) => Ok(done.into_received(origin)),
        Err(fault) => {
            tracing::warn!(migration = params.migration, %fault, "the incoming migration failed");
            Err(fault)
        }
    }
}

impl Params {
    /// Creates the target's state machine. `post_copy` is `Ok` if the VM supports post-copy, else the reason why not.
    pub fn protocol(
        &self,
        layout: Layout,
        post_copy: Result<(), ApiError>,
    ) -> Result<TargetProtocol, ApiError> {
        TargetProtocol::new(Expected {
            versions: VERSIONS,
            migration: self.migration.clone(),
            vm: self.vm.clone(),
            from_host: self.from_host.clone(),
            epoch: self.epoch,
            layout,
            device_model: self.device_model,
            cpu_profile: self.cpu_profile.clone(),
            cpu_vendor: self.cpu_vendor.clone(),
            plaintext: self.plaintext,
            local: self.local,
            token: token()?,
            post_copy,
        })
    }
}

impl ReadyVm {
    /// The result for the VMM. `origin`: the instant from which the protocol's times count.
    pub fn into_received(self, origin: Instant) -> Received {
        Received {
            receipt: self.receipt,
            ready_at: origin + self.ready_at,
            before_blackout: self.before_blackout,
        }
    }
}

fn token() -> Result<[u8; TOKEN_BYTES], ApiError> {
    let mut token = [0; TOKEN_BYTES];
    let random = rustls::crypto::ring::default_provider().secure_random;
    let filled = random.fill(&mut token);
    filled.map_err(|_| ApiError::new(Code::Internal, "cannot get random numbers from the kernel"))?;
    Ok(token)
}

/// Runs the protocol: executes its actions and reports their results as events.
struct Driver<'scope, 'env, S, A> {
    control_channel: FramedStream<'env, S>,
    control: &'env Control,
    scope: &'scope Scope<'scope, 'env>,
    streams: &'env PageReceivers<'env>,
    accept_streams: Option<A>,
    reconnections: &'env Reconnections<'env, S>,
    buffers: DecodeBuffers,
    refusal_sent: bool,
    /// Whether a post-copy has begun, in which the target sends requests and the source replies.
    in_post_copy: bool,
    idle_timeout: Duration,
}

impl<'env, S, A> Driver<'_, 'env, S, A>
where
    S: Stream + 'env,
    A: FnOnce(&StreamAuth) -> Result<Vec<S>, ApiError>,
{
    fn drive(&mut self) -> Result<ReadyVm, ApiError> {
        let mut buffer = Vec::new();
        loop {
            if self.in_post_copy {
                return self.run_post_copy();
            }
            let event = match self.control_channel.receive(&mut buffer) {
                Ok((frame, bytes)) => match self.wait_for_round(&frame) {
                    Ok(()) => match self.apply_to_vm(&frame) {
                        Ok(()) => Event::Received(frame, bytes),
                        Err(fault) => Event::VmFailed(fault),
                    },
                    Err(error) => self.on_stream_error(error),
                },
                Err(error) => self.on_stream_error(error),
            };
            let actions = self.streams.handle(event);
            if let Some(result) = self.execute_all(actions) {
                return result;
            }
        }
    }

    /// Executes a list of actions, or the list that replaces it after a failure; returns the result if the attempt
    /// has ended.
    fn execute_all(&mut self, actions: Vec<Action<'_>>) -> Option<Result<ReadyVm, ApiError>> {
        let mut actions = VecDeque::from(actions);
        while let Some(action) = actions.pop_front() {
            if let Action::End(result) = action {
                return Some(result);
            }
            if let Some(event) = self.execute(action) {
                actions = self.streams.handle(event).into();
            }
        }
        None
    }

    /// Applies a `ChangedBlocks` or `CpuDescription` frame to the VM, if the protocol currently accepts such frames.
    fn apply_to_vm(&self, frame: &Frame<'_>) -> Result<(), ApiError> {
        let Frame::Message(message) = frame else {
            return Ok(());
        };
        match message {
            Message::ChangedBlocks(blocks) if self.streams.protocol().accepts_changed_blocks() => {
                self.streams.vm().apply_changed_blocks(&blocks.update)
            }
            Message::CpuDescription(cpu) if self.streams.protocol().accepts_cpu_description() => {
                self.streams.vm().prepare_cpu(&cpu.description)
            }
            _ => Ok(()),
        }
    }

    /// Waits until all pages of a round are written, before the protocol learns that the round has ended.
    fn wait_for_round(&self, frame: &Frame<'_>) -> Result<(), StreamError> {
        match frame {
            Frame::Message(Message::RoundEnd(_)) => {
                let (control_channel, now) = (&self.control_channel, self.streams.origin.elapsed());
                self.streams.protocol().round_end_arrived(now);
                self.streams
                    .wait_for_streams(|silent| control_channel.is_lost_after(silent))
            }
            _ => Ok(()),
        }
    }

    /// The control channel or a page stream has ended. A source that aborts sends the reason on the control channel,
    /// while its page streams just close.
    fn on_stream_error(&mut self, error: StreamError) -> Event<'static> {
        match error {
            StreamError::Cancelled => Event::Cancelled,
            StreamError::Failed(fault) if self.streams.is_stream_failure(&fault) => {
                match self.control_channel.receive_final(CANCEL_TIMEOUT) {
                    Some(message @ Message::Cancel(_)) => Event::Received(Frame::Message(message), 0),
                    _ => Event::ConnectionFailed(fault),
                }
            }
            StreamError::Failed(fault) => Event::LinkBroken(fault),
        }
    }

    fn execute<'a>(&mut self, action: Action<'a>) -> Option<Event<'a>> {
        let done = match action {
            Action::PausePoint(point) => {
                pause_point(point);
                Ok(())
            }
            Action::Report(progress) => {
                self.control.report(progress);
                Ok(())
            }
            Action::Send(message @ Message::Refusal(_)) => {
                self.control_channel.send_final(&message);
                self.refusal_sent = true;
                Ok(())
            }
            // Ignore send errors: the target has all pages even if the source misses this message.
            Action::Send(message @ Message::Complete(_)) => {
                self.control_channel.send_final(&message);
                Ok(())
            }
            Action::Send(message) => {
                return match self.control_channel.send(&message) {
                    Ok(()) => None,
                    Err(error) => Some(self.on_stream_error(error)),
                };
            }
            Action::AcceptStreams(auth) => {
                return match self.accept_streams(&auth) {
                    Ok(()) => None,
                    Err(fault) if fault.code == Code::Cancelled => Some(Event::Cancelled),
                    Err(fault) => Some(Event::ConnectionFailed(fault)),
                };
            }
            Action::RegisterMissing => {
                return Some(
                    self.register_missing()
                        .map_or_else(Event::VmFailed, |()| Event::MissingRegistered),
                );
            }
            Action::Discard(runs) => self.streams.post_copy().and_then(|vm| vm.discard(&runs)),
            Action::HangUp => {
                self.control_channel.hang_up();
                Ok(())
            }
            Action::Place { runs, data } => self.streams.place_pages(runs, data),
            Action::PlaceZeros { runs } => self.streams.place_zeros(runs),
            Action::MarkReady(done) => {
                let ready = self.listen_again().and_then(|()| self.streams.ready_to_run(done));
                return Some(ready.map_or_else(Event::VmFailed, |()| Event::MarkedReady));
            }
            Action::Restore(state) if self.is_post_copy() => self.spawn_restore(state),
            Action::Write { runs, data } => self.streams.write(runs, data),
            Action::Decompress(compressed) => self.streams.decompress(&compressed, &mut self.buffers),
            Action::ApplyDeltas(deltas) => self.streams.apply_deltas(&deltas),
            Action::Zero { runs } => self.streams.zero(runs),
            Action::AdoptMemory => match self.streams.vm().adopt_memory() {
                Ok(()) => return Some(Event::MemoryAdopted),
                Err(fault) => Err(fault),
            },
            Action::Restore(state) => match self.streams.restore(&state) {
                Ok(()) => return Some(Event::Restored),
                Err(fault) => Err(fault),
            },
            Action::ReadContent(_) => unreachable!("page lists come only on page streams"),
            Action::End(_) => Ok(()),
        };
        done.err().map(Event::VmFailed)
    }

    fn accept_streams(&mut self, auth: &StreamAuth) -> Result<(), ApiError> {
        let accept_streams = self.accept_streams.take();
        let accept_streams = accept_streams
            .ok_or_else(|| ApiError::new(Code::Internal, "the page streams were already accepted"))?;
        (0..)
            .zip(accept_streams(auth)?)
            .try_for_each(|(index, stream)| self.streams.spawn_reader(self.scope, index, stream))
    }
}
