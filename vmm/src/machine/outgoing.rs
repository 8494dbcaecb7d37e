//! The source of a migration: this VM as the engine's [`SourceVm`], and the handling of the engine's result.
//!
//! The engine may pause the VM, once; it never resumes it. After the pause only the outcome in the log does, through
//! [`Machine::outcome`], whatever happened to the connection.

use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use drover_migration::codec::Run;
use drover_migration::convergence::Costs;
use drover_migration::disks::Mirror;
use drover_migration::source::{self, ConnectionKind, Outcome, Params};
use drover_migration::transport::{self, IDLE_TIMEOUT, SpareSocket, Stream, connect_local, pass_memory};
use drover_migration::vm::{Layout, PageSet, SourceVm};
use drover_migration::{Control, vm};
use drover_pki::{Credentials, host_dns};
use drover_proto::fd_passing::Kind;
use drover_proto::v1::StartOutgoingRequest;
use drover_proto::{ApiError, Code, LOCAL_PREFIX};
use tracing::info;

use super::flusher::Flusher;
use super::near_pause::NearPause;
use super::{Machine, moving_disks};
use crate::run::gate::LimitHolder;
use crate::sandbox::{self, Thread};

/// How far the dirty log is armed ahead of the pages that are read, 1 GiB. The engine then learns which of the next
/// pages the guest keeps rewriting, and defers them.
const ARMED_AHEAD_PAGES: u64 = 1 << 18;
/// The dirty log is armed in multiples of this many pages, 256 MiB.
const ARMED_STEP_PAGES: u64 = 1 << 16;
/// How long moving disks are exempt from the bandwidth limit once a flush begins: a second for the flush, which must be as
/// fast as the one at the pause, and a second for the round that usually leads to the pause.
const UNCAPPED_TIME: Duration = Duration::from_secs(2);
/// How long one flush waits for moving disks that are behind. The round after it shows the target and the controllers that the
/// migration is alive.
const CATCH_UP_TIME: Duration = Duration::from_secs(15);

/// Closes the descriptors passed for a migration with its engine: a key of the host, and sockets.
struct PassedFdsGuard<'a>(&'a str);

impl Drop for PassedFdsGuard<'_> {
    fn drop(&mut self) {
        sandbox::forget(self.0);
    }
}

struct Source<'a> {
    machine: &'a Machine,
    migration: &'a str,
    paused: AtomicBool,
    /// Whether the target gets a description of the guest's CPU.
    described: AtomicBool,
    /// The dirty log finds writes to pages below this one.
    armed: AtomicU64,
    /// See [`must_flush`].
    flusher: Option<Flusher>,
    near_pause: NearPause,
    /// For a VM whose disks move with it.
    mirror: Option<&'a Mirror>,
    flush_time: Mutex<Duration>,
}

impl Source<'_> {
    /// Lets the guest write at full speed until the next flush for the switchover.
    fn lift_unflushed_limit(&self) {
        let gate = self.machine.built().io_gate();
        gate.limit_unflushed(LimitHolder::Migration, false);
        self.near_pause.withdraw();
    }

    /// Prepares a migration without rounds of memory, whose engine pauses the VM at once.
    fn flush_before_local_pause(&self) {
        let is_slow = self.flush_disks().is_none() || self.disks_are_behind();
        if let Some(mirror) = self.mirror.filter(|_| is_slow) {
            self.lift_unflushed_limit();
            mirror.flush_with(|| ());
            self.flush_disks();
        }
    }

    /// Called before pages below `end` are looked at, so that any later write to them is found.
    fn arm(&self, end: u64) {
        let wanted = (end + ARMED_AHEAD_PAGES).next_multiple_of(ARMED_STEP_PAGES);
        if self.armed.load(Ordering::Acquire) < wanted && !self.paused.load(Ordering::Relaxed) {
            self.machine.built().arm_dirty_log(wanted);
            self.armed.fetch_max(wanted, Ordering::Release);
        }
    }
}

impl SourceVm for Source<'_> {
    fn layout(&self) -> Layout {
        self.machine.built().memory().layout().clone()
    }

    fn start_dirty_log(&self) -> Result<(), ApiError> {
        self.machine.built().start_dirty_log_lazily()
    }

    fn stop_dirty_log(&self) {
        self.machine.built().stop_dirty_log_in_background();
    }

    fn fetch_dirty(&self, into: &mut PageSet) -> Result<(), ApiError> {
        if self.paused.load(Ordering::Relaxed) {
            return self.machine.built().fetch_final_dirty(into);
        }
        self.machine.built().fetch_dirty(into)
    }

    fn peek_dirty(&self, into: &mut PageSet) -> Result<(), ApiError> {
        self.machine.built().peek_dirty(into)
    }

    fn dirty_ranges(&self) -> Option<Vec<Run>> {
        Some(self.machine.built().memory().touched_ranges())
    }

    fn read_pages(&self, first: u64, out: &mut [u8]) {
        debug_assert!(
            out.len().is_multiple_of(vm::PAGE_SIZE),
            "the engine asks for whole pages"
        );
        self.arm(first + (out.len() / vm::PAGE_SIZE) as u64);
        let read = self.machine.built().memory().read_pages(first, out);
        read.expect("the engine asks for pages of the layout it was given");
    }

    fn lends_pages(&self) -> bool {
        true
    }

    fn borrow_pages(&self, first: u64, count: u64) -> &[u8] {
        self.arm(first + count);
        let pages = self.machine.built().memory().borrow_pages(first, count);
        pages.expect("the engine asks for pages of the layout it was given")
    }

    fn known_zero_pages(&self, first: u64, count: u64) -> u64 {
        self.arm(first + count);
        self.machine.built().memory().hole_length(first, count)
    }

    fn is_allocated(&self, first: u64, count: u64) -> bool {
        self.machine.built().memory().is_allocated(first, count)
    }

    /// The control channel and moving disks have taken their sockets by now.
    fn streams_max(&self) -> u32 {
        let sockets = sandbox::passed_fds().map(|passed| passed.count(Kind::Tcp, self.migration));
        sockets
            .and_then(|count| count.try_into().ok())
            .unwrap_or(u32::MAX)
    }

    fn costs(&self) -> Costs {
        self.machine.built().switchover_costs_of_whole_state()
    }

    fn costs_with_described_cpu(&self) -> Option<Costs> {
        Some(self.machine.built().switchover_costs())
    }

    fn describe_cpu(&self) -> Result<Vec<u8>, ApiError> {
        self.described.store(true, Ordering::Relaxed);
        self.machine.built().describe_cpu()
    }

    fn throttle(&self, percent: u32) {
        self.machine.throttle(self.migration, percent);
    }

    fn disks_are_behind(&self) -> bool {
        self.mirror.is_some_and(Mirror::is_behind)
    }

    fn flush_disks(&self) -> Option<Duration> {
        if let Some(mirror) = self.mirror.filter(|mirror| mirror.is_behind()) {
            self.lift_unflushed_limit();
            if !mirror.await_caught_up(CATCH_UP_TIME) {
                return None;
            }
        }
        self.mirror.inspect(|mirror| mirror.uncap_for(UNCAPPED_TIME));
        if !self.near_pause.approach() {
            return None;
        }
        self.flusher
            .as_ref()
            .map_or(Some(Duration::ZERO), Flusher::flush_until_short)
    }

    fn flush_time(&self) -> Duration {
        *self.flush_time.lock().expect("no holder of this lock panics")
    }

    fn pause(&self) -> Result<(), ApiError> {
        // The pause flushes by itself, and should not wait for other flushes.
        if let Some(flusher) = &self.flusher {
            flusher.end();
        }
        self.mirror.inspect(|mirror| mirror.uncap());
        let mut flush_time = self.machine.hand_over(self.migration)?;
        self.near_pause.withdraw();
        if let Some(mirror) = self.mirror {
            let began = Instant::now();
            mirror.finish()?;
            flush_time += began.elapsed();
        }
        *self.flush_time.lock().expect("no holder of this lock panics") = flush_time;
        self.paused.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn save(&self) -> Result<Vec<u8>, ApiError> {
        let is_described = self.described.load(Ordering::Relaxed);
        self.machine.save_handed_over(self.migration, is_described)
    }

    fn sends_changed_blocks(&self) -> bool {
        true
    }

    fn changed_blocks(&self, is_first: bool) -> Vec<Vec<u8>> {
        self.machine.tracking_updates(is_first)
    }

    fn post_copy_started(&self) {
        self.machine.post_copy_started(self.migration);
    }
}

/// Whether it goes to another VMM of this host, which takes over the memory itself.
fn is_local(request: &StartOutgoingRequest) -> bool {
    request.target_addr.starts_with(LOCAL_PREFIX)
}

/// Whether the target needs the guest's writes on the storage: it is on another host, or gets other files.
pub(super) fn must_flush(request: &StartOutgoingRequest) -> bool {
    !is_local(request) || !request.disk_slots.is_empty()
}

fn params(machine: &Machine, request: &StartOutgoingRequest) -> Params {
    let config = machine.config();
    Params {
        migration: request.migration.clone(),
        vm: config.vm.clone(),
        from_host: config.host.clone(),
        source_epoch: config.epoch,
        target_epoch: request.target_epoch,
        options: request.options.unwrap_or_default(),
        device_model: machine.built().device_model(),
        cpu_profile: config.cpu_profile.name().to_owned(),
        cpu_vendor: machine.built().cpu_vendor(),
        tracker: if is_local(request) {
            "none"
        } else {
            machine.built().tracker_name()
        },
        local: is_local(request),
        idle_timeout: IDLE_TIMEOUT,
    }
}

/// Sends the VM to its target; the main function of the engine's thread.
pub fn run(machine: &Machine, request: &StartOutgoingRequest, control: &Control) {
    sandbox::apply_seccomp(Thread::Migration);
    let id = &request.migration;
    let _passed_fds = PassedFdsGuard(id);
    info!(
        migration = id,
        to = request.target_host,
        addr = request.target_addr,
        "sending the VM"
    );
    machine.dirty_log_owner().claim_for_migration(machine.built());
    if let Some(path) = request.target_addr.strip_prefix(LOCAL_PREFIX) {
        let hand_over = |_| pass_memory_to(Path::new(path), machine.built().memory().file().as_fd());
        return ended(machine, id, send(machine, request, hand_over, control));
    }
    // The sandbox allows no new socket, and the agent may be restarting when a post-copy needs one.
    let spare = SpareSocket::default();
    let allows_post_copy = request.options.is_some_and(|options| options.allow_postcopy);
    let dial = |way: ConnectionKind| {
        let addr: SocketAddr = request.target_addr.parse().map_err(|_| {
            let message = format!("invalid target_addr {:?}, expected ip:port", request.target_addr);
            ApiError::new(Code::InvalidArgument, message).field("target_addr")
        })?;
        let plaintext = way == (ConnectionKind::Pages { plaintext: true });
        let socket = match way {
            ConnectionKind::Reconnect => spare.reuse()?,
            _ => sandbox::socket(id)?,
        };
        if let (ConnectionKind::Control, Some(socket), true) = (way, &socket, allows_post_copy) {
            spare.keep(socket)?;
        }
        if let (true, None) = (plaintext, &socket) {
            return transport::connect_plain(addr);
        }
        let dns = host_dns(&request.target_host);
        let client = || Ok::<_, ApiError>(credentials(machine, id)?.rustls_client());
        match (socket, plaintext) {
            (None, _) => transport::connect(addr, &dns, client()?, control),
            (Some(socket), true) => transport::connect_on(socket, addr, None, control),
            (Some(socket), false) => transport::connect_on(socket, addr, Some((&dns, client()?)), control),
        }
    };
    let outcome = send(machine, request, dial, control);
    drop(spare);
    ended(machine, id, outcome);
}

/// Sends the disks that move, and then the VM, over the connections that `dial` makes.
fn send<S: Stream>(
    machine: &Machine,
    request: &StartOutgoingRequest,
    dial: impl Fn(ConnectionKind) -> Result<S, ApiError> + Sync,
    control: &Control,
) -> Outcome {
    let params = params(machine, request);
    let migrate = |mirror: Option<&Mirror>| {
        let source = Source {
            machine,
            migration: &request.migration,
            paused: AtomicBool::new(false),
            described: AtomicBool::new(false),
            armed: AtomicU64::new(0),
            flusher: must_flush(request)
                .then(|| Flusher::begin(machine.built().io_gate(), LimitHolder::Migration)),
            near_pause: NearPause::new(machine.built().io_gate()),
            mirror,
            flush_time: Mutex::default(),
        };
        if params.local {
            source.flush_before_local_pause();
        }
        source::run(&source, &dial, &params, control)
    };
    if request.disk_slots.is_empty() {
        return migrate(None);
    }
    let dial = || dial(ConnectionKind::Control);
    let migrate = |mirror: &Mirror| migrate(Some(mirror));
    moving_disks::send(machine, &request.disk_slots, dial, (&params, control), migrate)
        .unwrap_or_else(Outcome::FailedRunning)
}

/// This host's current identity: certificates may have been renewed since this VMM started.
fn credentials(machine: &Machine, migration: &str) -> Result<Credentials, ApiError> {
    let config = machine.config();
    let read = match sandbox::tls(migration)? {
        Some(files) => Credentials::read(&config.tls, &files, &config.cluster_id),
        None => Credentials::load(&config.tls, &config.cluster_id),
    };
    read.map_err(|error| ApiError::new(error.code(), error.to_string()))
}

/// Passes the memory to the VMM that listens at `path`.
fn pass_memory_to(path: &Path, memory: BorrowedFd<'_>) -> Result<UnixStream, ApiError> {
    match sandbox::peer(path)? {
        Some((stream, owner)) => pass_memory(stream, owner, path, memory),
        None => connect_local(path, memory),
    }
}

/// Handles the engine's result.
fn ended(machine: &Machine, id: &str, outcome: Outcome) {
    match outcome {
        // After the commit an error of the engine no longer matters.
        _ if machine.post_copy_source_ended(id) => info!(migration = id, ?outcome, "the post-copy has ended"),
        Outcome::AwaitOutcome => info!(migration = id, "the target is ready; waiting for the outcome"),
        Outcome::FailedRunning(fault) => machine.migration_failed(id, fault),
        Outcome::FailedPaused(fault) => {
            machine.migration_failed(id, fault);
            machine.resume_on_lost_reply();
        }
    }
    machine.outgoing_engine_ended();
}
