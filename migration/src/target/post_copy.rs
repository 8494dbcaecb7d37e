//! Drives the target's side of a post-copy, from discarding pages until none is missing. See [`crate::post_copy`].
//!
//! ```text
//!  faults   reads page faults; places a page that was never missing as zero ───────────────────────┐
//!  restore  gives KVM the state, and may have to wait for pages like a guest                       ├─▶ protocol ─▶ control channel: requests and places pages
//!  pages    places the pages of the background, one thread a stream                                ┘
//! ```
//!
//! The thread of the control channel takes no lock but the protocol's, and never waits for another thread, because
//! any other thread may be waiting for a page that only it can place.
//!
//! The source reads no request while it sends an answer. So while an answer is due, this thread sends a request only if
//! the socket has room for it, and otherwise reads: the two sides never both wait to write.

use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};
use std::thread::Builder;

use drover_proto::{ApiError, Code};

use super::events::{Action, Event, ReadyVm};
use super::protocol::TargetProtocol;
use super::streams::PageReceivers;
use super::{Driver, FaultAction};
use crate::codec::{Message, PageRequest, Runs};
use crate::pages::PAGE_SIZE;
use crate::post_copy::{MissingPages, PostCopyVm, TIMEOUT_FACTOR};
use crate::stream_auth::StreamAuth;
use crate::transport::{POLL_INTERVAL, Stream, StreamError, Wakeup};

/// The next step of the control channel's thread.
enum Step<'a> {
    Request(PageRequest),
    Receive(&'a Wakeup),
    Restored(Result<(), ApiError>),
    Reconnected,
    Execute(Vec<Action<'static>>),
    StreamError(StreamError),
}

impl<'env, S, A> Driver<'_, 'env, S, A>
where
    S: Stream + 'env,
    A: FnOnce(&StreamAuth) -> Result<Vec<S>, ApiError>,
{
    /// Starts the thread that handles faults on the missing pages.
    pub(super) fn register_missing(&mut self) -> Result<(), ApiError> {
        let streams = self.streams;
        let wakeup = Wakeup::new().map_err(|error| {
            ApiError::new(
                Code::Internal,
                format!("cannot create an eventfd for post-copy: {error}"),
            )
        })?;
        let wakeup = streams.wakeup.get_or_init(|| wakeup);
        // The source has sent no Discard frame if no page is missing.
        streams.post_copy()?.discard(&[])?;
        let thread = Builder::new().name("faults".to_owned());
        thread
            .spawn_scoped(self.scope, move || streams.handle_faults(wakeup))
            .map(drop)
            .map_err(thread_failed)
    }

    /// Whether missing pages have been registered for a post-copy.
    pub(super) fn is_post_copy(&self) -> bool {
        self.streams.has_missing()
    }

    /// Restores the VM on another thread: it may have to wait for pages, which this thread receives.
    pub(super) fn spawn_restore(&mut self, state: Vec<u8>) -> Result<(), ApiError> {
        let streams = self.streams;
        self.in_post_copy = true;
        if streams.protocol().reconnect_auth().is_none() {
            self.control_channel
                .set_timeout(self.idle_timeout * TIMEOUT_FACTOR);
        }
        let thread = Builder::new().name("restore".to_owned());
        thread
            .spawn_scoped(self.scope, move || streams.restore_and_notify(&state))
            .map(drop)
            .map_err(thread_failed)
    }

    /// Starts the thread that accepts new control channels, if the source would open any.
    pub(super) fn listen_again(&self) -> Result<(), ApiError> {
        let (streams, reconnections) = (self.streams, self.reconnections);
        let Some(auth) = streams.protocol().reconnect_auth() else {
            return Ok(());
        };
        let thread = Builder::new().name("reconnect".to_owned());
        thread
            .spawn_scoped(self.scope, move || reconnections.listen(&auth, streams))
            .map(drop)
            .map_err(thread_failed)
    }

    fn replace_control_channel(&mut self) -> Option<Result<ReadyVm, ApiError>> {
        let stream = self.reconnections.take(self.streams)?;
        let replaced = self.control_channel.replace(stream);
        self.handle_event(replaced.map_or_else(Event::LinkBroken, |()| Event::Reconnected))
    }

    /// Runs the post-copy from the arrival of the state until it completes or fails.
    pub(super) fn run_post_copy(&mut self) -> Result<ReadyVm, ApiError> {
        let (streams, mut buffer) = (self.streams, Vec::new());
        loop {
            let result = match streams.next_step(self.control_channel.is_writable()) {
                Step::Request(request) => self.execute_all(vec![Action::Send(Message::PageRequest(request))]),
                Step::Receive(wakeup) => self.receive_answer(&mut buffer, wakeup),
                Step::Restored(Ok(())) => self.handle_event(Event::Restored),
                Step::Restored(Err(fault)) => self.handle_event(Event::VmFailed(fault)),
                Step::Reconnected => self.replace_control_channel(),
                Step::Execute(actions) => self.execute_all(actions),
                Step::StreamError(error) => {
                    let event = self.on_stream_error(error);
                    self.handle_event(event)
                }
            };
            if let Some(result) = result {
                return result;
            }
        }
    }

    fn handle_event(&mut self, event: Event<'_>) -> Option<Result<ReadyVm, ApiError>> {
        let actions = self.streams.handle(event);
        self.execute_all(actions)
    }

    /// Handles the next frame of an answer, unless a page fault comes first.
    fn receive_answer(&mut self, buffer: &mut Vec<u8>, wakeup: &Wakeup) -> Option<Result<ReadyVm, ApiError>> {
        let event = match self.control_channel.receive_or_wake(buffer, wakeup) {
            Ok(None) => return None,
            Ok(Some((frame, bytes))) => Event::Received(frame, bytes),
            Err(error) => self.on_stream_error(error),
        };
        self.handle_event(event)
    }
}

fn thread_failed(error: std::io::Error) -> ApiError {
    ApiError::new(
        Code::Internal,
        format!("cannot start a thread for post-copy: {error}"),
    )
}

impl PageReceivers<'_> {
    pub(super) fn post_copy(&self) -> Result<&dyn PostCopyVm, ApiError> {
        self.vm().post_copy()
    }

    pub(super) fn has_missing(&self) -> bool {
        self.protocol().missing_pages().is_some()
    }

    pub(super) fn ready_to_run(&self, done: ReadyVm) -> Result<(), ApiError> {
        self.post_copy()?.ready_to_run(done.into_received(self.origin))
    }

    /// Places the received content of missing pages in guest memory.
    pub(super) fn place_pages(&self, runs: Runs<'_>, data: &[u8]) -> Result<(), ApiError> {
        let (vm, mut rest) = (self.post_copy()?, data);
        for run in runs.iter().flat_map(|run| self.regions.split(run)) {
            let bytes = usize::try_from(run.count).expect("a frame's data fits memory") * PAGE_SIZE;
            let (part, after) = rest.split_at(bytes);
            rest = after;
            vm.place_pages(run.first, part)?;
        }
        self.report_placed(self.protocol(), runs);
        Ok(())
    }

    /// Handles missing pages that arrived as zero. Pages with a pending fault are placed now, the others on access.
    pub(super) fn place_zeros(&self, runs: Runs<'_>) -> Result<(), ApiError> {
        let vm = self.post_copy()?;
        for run in runs.iter().flat_map(|run| self.regions.split(run)) {
            vm.accept_zeros(run.first, run.count)?;
        }
        // Hold the lock until the pages have left the missing set; otherwise a concurrent fault would wait forever.
        let protocol = self.protocol();
        let awaited = protocol.missing_pages().map(|missing| missing.awaited(runs));
        for page in awaited.unwrap_or_default() {
            vm.place_zeros(page, 1)?;
        }
        self.report_placed(protocol, runs);
        Ok(())
    }

    fn report_placed(&self, mut protocol: MutexGuard<'_, TargetProtocol>, runs: Runs<'_>) {
        let actions = protocol.handle(self.origin.elapsed(), Event::Placed(runs));
        drop(protocol);
        for action in actions {
            if let Action::Report(progress) = action {
                self.control.report(progress);
            }
        }
        self.changed.notify_all();
    }

    /// Restores the VM from the saved state.
    pub(super) fn restore(&self, state: &[u8]) -> Result<(), ApiError> {
        let (after, before) = self.protocol().saved_between();
        self.vm()
            .restore(state, self.origin + after, self.origin + before)
    }

    fn restore_and_notify(&self, state: &[u8]) {
        let restored = self.restore(state);
        *self.restored.lock().unwrap_or_else(PoisonError::into_inner) = Some(restored);
        self.changed.notify_all();
    }

    fn handle_faults(&self, wakeup: &Wakeup) {
        let read = || -> Result<(), ApiError> {
            let (vm, mut pages) = (self.post_copy()?, Vec::new());
            while !self.is_closed() {
                vm.faults(POLL_INTERVAL, &mut pages)?;
                for page in pages.drain(..) {
                    let action = self.protocol().fault(self.origin.elapsed(), page);
                    match action {
                        FaultAction::Zero => vm.place_zeros(page, 1)?,
                        FaultAction::Wait => {
                            self.changed.notify_all();
                            wakeup.wake();
                        }
                    }
                }
            }
            Ok(())
        };
        if let Err(fault) = read() {
            self.fail(fault);
        }
    }

    fn next_step(&self, is_writable: bool) -> Step<'_> {
        let mut protocol = self.protocol();
        loop {
            if let Some(error) = self.stop_reason() {
                return Step::StreamError(error);
            }
            let restored = self
                .restored
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .take();
            if let Some(restored) = restored {
                return Step::Restored(restored);
            }
            if self.reconnected.load(Ordering::Acquire) {
                return Step::Reconnected;
            }
            let now = self.origin.elapsed();
            if let Some(actions) = protocol.complete(now) {
                return Step::Execute(actions);
            }
            if let Some(actions) = protocol.check_link(now, self.control.has_source_ended()) {
                return Step::Execute(actions);
            }
            let awaits_answer = protocol.missing_pages().is_some_and(MissingPages::awaits_answer);
            if (is_writable || !awaits_answer)
                && let Some(request) = protocol.next_request(now)
            {
                return Step::Request(request);
            }
            if awaits_answer && let Some(wakeup) = self.wakeup.get() {
                return Step::Receive(wakeup);
            }
            let waited = self.changed.wait_timeout(protocol, POLL_INTERVAL);
            protocol = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Ends the post-copy, if there was one: either no page is missing, or the missing ones will never arrive.
    pub(super) fn end_post_copy(&self, ended: Result<&ReadyVm, &ApiError>) {
        let missing = match ended {
            Ok(_) => self.protocol().take_missing(),
            // The protocol keeps the set, so that faults on zero pages are still served.
            Err(_) => self
                .protocol()
                .missing_pages()
                .map(|pages| pages.missing().clone()),
        };
        let Some(missing) = missing else { return };
        let Ok(vm) = self.post_copy() else { return };
        if let Err(why) = ended {
            vm.fail_missing(&missing, why);
        } else if let Err(fault) = vm.unregister() {
            tracing::warn!(%fault, "all pages have arrived, but guest memory is still registered with userfaultfd");
        }
    }
}
