//! The target of a migration: this VM as the engine's [`TargetVm`], and the connection it is received on.
//!
//! A received VM runs only after a grant for this VMM's epoch. If receiving it failed, the VMM stays, with the
//! reason, until it is destroyed; it does not receive again, and nothing ever runs in it.

use std::fs::File;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use drover_migration::Control;
use drover_migration::codec::Run;
use drover_migration::post_copy::{self, PostCopyVm};
use drover_migration::target::{self, Params, Received, StreamAuth};
use drover_migration::transport::{IDLE_TIMEOUT, LocalListener};
use drover_migration::vm::{Layout, PageSet, TargetVm};
use drover_pki::{CertificateDer, IdentityKind, identity_of};
use drover_proto::{ApiError, Code, LOCAL_ADDR};
use drover_vmm_config::DEVICE_MODEL;
use tracing::{error, info, warn};

use super::Machine;
use super::moving_disks::{self, DisksReceived};
use super::opened::{IncomingListener, IncomingResources};
use crate::block::disk::Disk;
use crate::config::Incoming;
use crate::cpu::clock::Away;
use crate::memory::Memory;
use crate::memory::backing::PAGE;
use crate::memory::uffd::Uffd;
use crate::sandbox::{self, Thread};
use crate::vm::Shape;

/// Time limit for stopping the vCPUs for good. One that waits for a lost page, as a device may too, may need that
/// page to be poisoned first.
const HALT_TIMEOUT: Duration = Duration::from_millis(500);

/// This VM as a target.
struct Target<'a> {
    machine: &'a Arc<Machine>,
    /// The memory passed by the previous VMM, until it is adopted.
    memory: Mutex<Option<File>>,
    /// For post-copy: the userfaultfd, or why there is none.
    uffd: Result<Uffd, ApiError>,
    disks: &'a DisksReceived,
}

impl Target<'_> {
    fn memory(&self) -> &Memory {
        self.machine.built().memory()
    }

    fn uffd(&self) -> Result<&Uffd, ApiError> {
        self.uffd.as_ref().map_err(ApiError::clone)
    }
}

impl TargetVm for Target<'_> {
    fn layout(&self) -> Layout {
        Shape::of(self.machine.config()).layout()
    }

    fn adopt_memory(&self) -> Result<(), ApiError> {
        let memory = self.memory.lock().map(|mut memory| memory.take());
        let memory = memory
            .ok()
            .flatten()
            .ok_or_else(|| ApiError::new(Code::Internal, "the previous VMM passed no guest memory"))?;
        self.machine.adopt(&memory)
    }

    fn write_pages(&self, first: u64, data: &[u8]) -> Result<(), ApiError> {
        self.memory().write_pages(first, data)
    }

    fn fill_pages(&self, first: u64, count: u64, fill: &mut dyn FnMut(&mut [u8])) -> bool {
        self.memory().fill_received(first, count, fill)
    }

    fn read_back(&self, first: u64, out: &mut [u8]) -> Result<(), ApiError> {
        self.memory().read_received(first, out)
    }

    fn zero_pages(&self, first: u64, count: u64) -> Result<(), ApiError> {
        self.memory().zero_pages(first, count)
    }

    fn apply_changed_blocks(&self, update: &[u8]) -> Result<(), ApiError> {
        self.machine.apply_tracking_update(update)
    }

    fn prepare_cpu(&self, description: &[u8]) -> Result<(), ApiError> {
        self.machine.built().prepare_cpu(description)
    }

    fn restore(&self, state: &[u8], after: Instant, before: Instant) -> Result<(), ApiError> {
        self.disks.check()?;
        let vm = self.machine.built();
        vm.restore_encoded(state, Away::Since { after, before })?;
        // The source has released them. If a lock is not available, the migration fails now, which is better than
        // losing the VM after the commit.
        vm.io_gate().check_available()
    }

    fn post_copy(&self) -> Result<&dyn PostCopyVm, ApiError> {
        self.uffd().map(|_| self as &dyn PostCopyVm)
    }
}

impl PostCopyVm for Target<'_> {
    fn discard(&self, runs: &[Run]) -> Result<(), ApiError> {
        self.memory().make_runs_missing(self.uffd()?, runs)
    }

    fn faults(&self, wait: Duration, pages: &mut Vec<u64>) -> Result<(), ApiError> {
        let mut addresses = Vec::new();
        self.uffd()?.faults(wait, &mut addresses)?;
        pages.extend(
            addresses
                .into_iter()
                .filter_map(|address| self.memory().page_at(address)),
        );
        Ok(())
    }

    fn place_pages(&self, first: u64, data: &[u8]) -> Result<(), ApiError> {
        self.memory()
            .place(self.uffd()?, first, Some(data), data.len() as u64 / PAGE)
    }

    fn place_zeros(&self, first: u64, count: u64) -> Result<(), ApiError> {
        self.memory().place(self.uffd()?, first, None, count)
    }

    /// Missing pages are holes, which read as zero. Placing zeroes in shared memory would allocate them.
    fn accept_zeros(&self, _first: u64, _count: u64) -> Result<(), ApiError> {
        Ok(())
    }

    fn ready_to_run(&self, received: Received) -> Result<(), ApiError> {
        self.machine.received_by_post_copy(self.disks.add_to(received))
    }

    fn unregister(&self) -> Result<(), ApiError> {
        self.memory().stop_catching_missing(self.uffd()?)?;
        // Requests of a balloon were postponed until now.
        self.machine.built().wake_devices();
        Ok(())
    }

    /// Takes no lock of the machine: its holder may be waiting for a vCPU that waits for a page.
    fn fail_missing(&self, missing: &PageSet, why: &ApiError) {
        let vm = self.machine.built();
        let halts = vm.fail(why.clone(), HALT_TIMEOUT);
        let poisoned = self.uffd().and_then(|uffd| self.memory().poison(uffd, missing));
        if halts || (matches!(poisoned, Ok(true)) && vm.fail(why.clone(), HALT_TIMEOUT)) {
            return;
        }
        // A vCPU or a device waits in the kernel for a page that will never arrive. When this process ends, the
        // access does not complete.
        error!(?poisoned, "{why}");
        std::process::abort();
    }
}

/// Receives the VM; the main function of the engine's thread.
pub fn run(
    machine: &Arc<Machine>,
    incoming: &Incoming,
    resources: Result<IncomingResources, ApiError>,
    control: &Control,
) {
    sandbox::apply_seccomp(Thread::Migration);
    let received = resources.and_then(|resources| receive(machine, incoming, resources, control));
    let was_post_copy = matches!(received, Ok(Arrival::PostCopy));
    match received {
        Ok(_) => info!(
            migration = incoming.migration,
            "everything is verified and restored"
        ),
        Err(fault) => machine.migration_failed(&incoming.migration, fault),
    }
    machine.incoming_engine_ended();
    if was_post_copy {
        let exit = machine.exit();
        let huge_pages = machine.built().memory().restore_huge_pages(|| *exit.borrow());
        info!(huge_pages, "restored huge pages after the post-copy");
    }
}

/// How a VM's memory has arrived.
enum Arrival {
    BeforeResume,
    PostCopy,
}

fn receive(
    machine: &Arc<Machine>,
    incoming: &Incoming,
    IncomingResources { listener, disks }: IncomingResources,
    control: &Control,
) -> Result<Arrival, ApiError> {
    let (credentials, uffd, listener) = match listener {
        IncomingListener::Local(listener) => {
            return receive_local(machine, incoming, listener, disks, control)
                .map(|()| Arrival::BeforeResume);
        }
        IncomingListener::Host {
            credentials,
            uffd,
            listener,
        } => (credentials, uffd, listener),
    };
    let config = machine.config();
    if let Err(fault) = &uffd {
        warn!(%fault, "this VM can be received by pre-copy only");
    }
    let addr = listener.addr()?.to_string();
    info!(
        migration = incoming.migration,
        addr,
        from = incoming.from_host,
        "waiting for the source"
    );
    machine.listening(addr);
    drover_failpoints::pause_point("target.listening");
    let verify = |chain: &[CertificateDer<'_>]| check_peer(chain, &config.cluster_id, &incoming.from_host);
    let accept = || listener.accept(&credentials.rustls_server(), verify, control);
    let admit = |auth: &StreamAuth, control: &Control| {
        listener.accept_streams(&credentials.rustls_server(), verify, auth, control)
    };
    let engine = (&**machine, incoming.migration.as_str(), control);
    let received = moving_disks::receive(engine, disks, accept, |disks| {
        let vm = Target {
            machine,
            memory: Mutex::default(),
            uffd,
            disks,
        };
        let received = target::run(&vm, accept()?, admit, &params(machine, incoming), control)?;
        Ok(disks.add_to(received))
    })?;
    if received.receipt.post_copy.is_some() {
        machine.post_copy_complete(received);
        return Ok(Arrival::PostCopy);
    }
    machine.received(received).map(|()| Arrival::BeforeResume)
}

fn params(machine: &Machine, incoming: &Incoming) -> Params {
    let config = machine.config();
    Params {
        migration: incoming.migration.clone(),
        vm: config.vm.clone(),
        from_host: incoming.from_host.clone(),
        epoch: config.epoch,
        device_model: DEVICE_MODEL,
        cpu_profile: config.cpu_profile.name().to_owned(),
        cpu_vendor: machine.cpu_vendor(),
        plaintext: incoming.plaintext,
        local: incoming.local,
        idle_timeout: IDLE_TIMEOUT,
    }
}

/// An upgrade: the previous VMM on this host passes the memory itself.
fn receive_local(
    machine: &Arc<Machine>,
    incoming: &Incoming,
    listener: LocalListener,
    disks: Vec<(u32, Arc<Disk>)>,
    control: &Control,
) -> Result<(), ApiError> {
    info!(migration = incoming.migration, "waiting for the previous VMM");
    machine.listening(LOCAL_ADDR.to_owned());
    drover_failpoints::pause_point("target.listening");
    // Each connection comes with the memory.
    let accept = || listener.accept(control).map(|(stream, _)| stream);
    let engine = (&**machine, incoming.migration.as_str(), control);
    let received = moving_disks::receive(engine, disks, accept, |disks| {
        let (stream, memory) = listener.accept(control)?;
        let vm = Target {
            machine,
            memory: Mutex::new(Some(memory.into())),
            uffd: Err(post_copy::unavailable()),
            disks,
        };
        let none = |_: &StreamAuth, _: &Control| {
            Err(ApiError::new(
                Code::Internal,
                "a VMM upgrade cannot use page streams",
            ))
        };
        let received = target::run(&vm, stream, none, &params(machine, incoming), control)?;
        Ok(disks.add_to(received))
    })?;
    machine.received(received)
}

/// Accepts only the source's host.
fn check_peer(chain: &[CertificateDer<'_>], cluster: &str, from_host: &str) -> Result<(), ApiError> {
    let peer = identity_of(chain, cluster).map_err(|error| ApiError::new(Code::Denied, error.to_string()))?;
    if peer.kind != IdentityKind::Host || peer.name != from_host {
        let message = format!("{peer} connected, only host {from_host} may send this VM");
        return Err(ApiError::new(Code::Denied, message));
    }
    Ok(())
}
