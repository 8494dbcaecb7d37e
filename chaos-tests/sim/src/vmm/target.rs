//! Drives the real [`TargetProtocol`] over the simulated network, and checks the memory that has arrived.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_migration::codec::{self, Frame, Message, Pages, Runs};
use drover_migration::post_copy::{self, KEEPALIVE_INTERVAL};
use drover_migration::target::{Action, Event, Params, ReadyVm, TargetProtocol};
use drover_migration::transport::{IDLE_TIMEOUT, StreamError};
use drover_migration::vm::PAGE_SIZE;
use drover_proto::{ApiError, LOCAL_ADDR};
use drover_vmm_config::{Config, DEVICE_MODEL};

use super::connection::{Connection, Packet};
use super::fates::{self, Cause};
use super::guest::{self, Guest, PAGES};
use super::instance::Instance;
use crate::kernel::net::stream::Listener;
use crate::kernel::random;
use crate::timeline::violation;

/// Shorter than the real one, so that it expires within a run.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(90);

/// Receives the VM. If that fails, the VMM stays until it is destroyed, and never runs.
pub async fn run(instance: Arc<Instance>) {
    let received = receive(&instance).await;
    instance.change(|core| {
        core.migrations.engine_busy = false;
        if let Err(fault) = received {
            core.migrations.set_failure(fault.clone());
            core.fail(fault, Cause::Lost);
        }
    });
}

/// The protocol, and whether it is for an upgrade.
fn protocol(config: &Config) -> Result<(TargetProtocol, bool), ApiError> {
    let incoming = config.incoming.as_ref().expect("only an incoming VMM receives");
    let params = Params {
        migration: incoming.migration.clone(),
        vm: config.vm.clone(),
        from_host: incoming.from_host.clone(),
        epoch: config.epoch,
        device_model: DEVICE_MODEL,
        cpu_profile: config.cpu_profile.name().to_owned(),
        cpu_vendor: String::new(),
        plaintext: incoming.plaintext,
        local: incoming.local,
        idle_timeout: IDLE_TIMEOUT,
    };
    let post_copy = incoming
        .post_copy
        .then_some(())
        .ok_or_else(post_copy::unavailable);
    let mut protocol = params.protocol(guest::layout(), post_copy)?;
    // The others are like older VMMs.
    if random::chance(75) {
        protocol = protocol.with_reconnect(RECONNECT_TIMEOUT);
    }
    Ok((protocol, incoming.local))
}

async fn receive(instance: &Instance) -> Result<(), ApiError> {
    instance.responsive().await;
    let (protocol, local) = protocol(&instance.core().config)?;
    let mut listener = Listener::bind();
    let addr = listener.addr();
    let cancelled = instance.change(|core| {
        core.migrations.listen_addr = if local {
            LOCAL_ADDR.to_owned()
        } else {
            addr.to_string()
        };
        core.migrations.local_addr = local.then_some(addr);
        core.migrations.cancel_flag()
    });
    let stream = listener.accept().await;
    let mut driver = Driver {
        instance,
        protocol,
        listener,
        connection: Connection::new(stream, cancelled),
        origin: Instant::now(),
        memory: BTreeMap::new(),
        saved: None,
        in_post_copy: false,
    };
    let done = driver.drive().await?;
    if !local {
        driver.check_memory();
    }
    let received = done.into_received(driver.origin);
    instance.change(|core| {
        if driver.in_post_copy {
            core.migrations.on_post_copy_complete(received);
            return Ok(());
        }
        core.on_received(received, false)
    })
}

/// The end of the attempt, if it has ended.
type End = Option<Result<ReadyVm, ApiError>>;

struct Driver<'a> {
    instance: &'a Instance,
    protocol: TargetProtocol,
    listener: Listener<Packet>,
    connection: Connection,
    origin: Instant,
    /// The content of the pages that have arrived.
    memory: BTreeMap<u64, u64>,
    /// The guest as the source has saved it.
    saved: Option<Guest>,
    /// Ready was sent before all pages were there.
    in_post_copy: bool,
}

impl Driver<'_> {
    async fn drive(&mut self) -> Result<ReadyVm, ApiError> {
        loop {
            let keepalive = self
                .in_post_copy
                .then(|| tokio::time::Instant::now() + KEEPALIVE_INTERVAL);
            let received = tokio::select! {
                biased;
                stream = self.listener.accept(), if self.in_post_copy => Err(stream),
                received = self.connection.receive(keepalive) => Ok(received),
            };
            self.instance.responsive().await;
            let end = match received {
                Ok(Ok(None)) => None,
                Ok(Ok(Some(packet))) => self.on_packet(packet),
                Ok(Err(StreamError::Cancelled)) => self.handle(Event::Cancelled),
                Ok(Err(StreamError::Failed(fault))) => self.handle(Event::LinkBroken(fault)),
                Err(stream) => {
                    self.connection.replace(stream);
                    self.handle(Event::Reconnected)
                }
            };
            if let Some(result) = end.or_else(|| self.continue_post_copy()) {
                return result;
            }
        }
    }

    fn on_packet(&mut self, packet: Packet) -> End {
        match packet {
            Packet::Message(message) => self.handle(Event::Received(Frame::Message(message), 0)),
            Packet::StreamEnd(end) => self.on_stream(Frame::Message(Message::StreamEnd(end)), 0),
            Packet::Pages {
                on_stream,
                frame,
                data,
            } => {
                let Ok((Frame::Zeros(zeros), _)) = codec::decode(&frame, 0) else {
                    unreachable!("the source has sealed it");
                };
                let bytes = data.len() / size_of::<u64>() * PAGE_SIZE;
                let pages = Frame::Pages(Pages {
                    round: zeros.round,
                    runs: zeros.runs,
                    data: &data,
                });
                if on_stream {
                    self.on_stream(pages, bytes)
                } else {
                    self.handle(Event::Received(pages, bytes))
                }
            }
        }
    }

    fn on_stream(&mut self, frame: Frame<'_>, bytes: usize) -> End {
        match self.protocol.stream(self.origin.elapsed(), 0, frame, bytes) {
            Ok(actions) => self.execute_all(actions),
            Err(fault) => self.handle(Event::ConnectionFailed(fault)),
        }
    }

    /// Ends a post-copy that is complete, or asks for pages. Now and then the guest waits for one.
    fn continue_post_copy(&mut self) -> End {
        if !self.in_post_copy {
            return None;
        }
        let now = self.origin.elapsed();
        if let Some(actions) = self.protocol.complete(now) {
            return self.execute_all(actions);
        }
        let source_ended = {
            let core = self.instance.core();
            let current = core.migrations.current.as_ref();
            current.is_some_and(|migration| migration.source_ended)
        };
        if let Some(actions) = self.protocol.check_link(now, source_ended) {
            return self.execute_all(actions);
        }
        if random::chance(20) {
            self.protocol.fault(now, random::below(PAGES));
        }
        let request = self.protocol.next_request(now)?;
        self.connection
            .send(Packet::Message(Message::PageRequest(request)));
        None
    }

    fn handle(&mut self, event: Event<'_>) -> End {
        let actions = self.protocol.handle(self.origin.elapsed(), event);
        self.execute_all(actions)
    }

    fn execute_all(&mut self, actions: Vec<Action<'_>>) -> End {
        let mut actions = VecDeque::from(actions);
        while let Some(action) = actions.pop_front() {
            if let Action::End(result) = action {
                return Some(result);
            }
            if let Some(event) = self.execute(action) {
                actions = self.protocol.handle(self.origin.elapsed(), event).into();
            }
        }
        None
    }

    fn execute<'a>(&mut self, action: Action<'a>) -> Option<Event<'a>> {
        match action {
            Action::PausePoint(_) | Action::AcceptStreams(_) | Action::End(_) => {}
            Action::Report(progress) => self
                .instance
                .change(|core| core.migrations.set_progress(progress)),
            Action::Send(message) => self.connection.send(Packet::Message(message)),
            Action::Write { runs, data } => self.memory.extend(contents(runs, data)),
            Action::AdoptMemory => return Some(Event::MemoryAdopted),
            Action::Restore(state) => {
                return Some(
                    self.restore(&state)
                        .map_or_else(Event::VmFailed, |()| Event::Restored),
                );
            }
            Action::HangUp => self.connection.hang_up(),
            Action::Discard(runs) => {
                for page in runs.iter().flat_map(|run| run.first..run.end()) {
                    self.memory.remove(&page);
                }
            }
            Action::RegisterMissing => return Some(Event::MissingRegistered),
            Action::Place { runs, data } => {
                for (page, content) in contents(runs, data) {
                    self.memory.entry(page).or_insert(content);
                }
                return Some(Event::Placed(runs));
            }
            Action::MarkReady(done) => {
                self.in_post_copy = true;
                if self.protocol.reconnect_auth().is_none() {
                    self.connection.begin_post_copy();
                }
                let received = done.into_received(self.origin);
                let marked = self.instance.change(|core| core.on_received(received, true));
                return Some(marked.map_or_else(Event::VmFailed, |()| Event::MarkedReady));
            }
            Action::Decompress(_)
            | Action::ReadContent(_)
            | Action::ApplyDeltas(_)
            | Action::Zero { .. }
            | Action::PlaceZeros { .. } => {
                unreachable!("the source sends plain pages")
            }
        }
        None
    }

    fn restore(&mut self, state: &[u8]) -> Result<(), ApiError> {
        let guest = self.instance.change(|core| {
            let guest = core.restore(state)?;
            core.devices.check_available()?;
            fates::add_copy(&guest, core.number);
            core.guest = Some(guest.clone());
            Ok::<_, ApiError>(guest)
        })?;
        self.saved = Some(guest);
        Ok(())
    }

    /// All pages have arrived: they must be those of the guest when it was saved.
    fn check_memory(&self) {
        let saved = self.saved.as_ref().expect("a VM that was received was restored");
        if let Some(page) = (0..PAGES).find(|page| self.memory.get(page) != Some(&saved.content(*page))) {
            let name = self.instance.core().name();
            violation(
                "guest-continues",
                format!("{name} has not received the latest page {page}"),
            );
        }
    }
}

/// The numbers and contents of the pages of a frame.
fn contents<'a>(runs: Runs<'a>, data: &'a [u8]) -> impl Iterator<Item = (u64, u64)> + 'a {
    let pages = runs.iter().flat_map(|run| run.first..run.end());
    pages.zip(
        data.as_chunks::<8>()
            .0
            .iter()
            .map(|bytes| u64::from_le_bytes(*bytes)),
    )
}
