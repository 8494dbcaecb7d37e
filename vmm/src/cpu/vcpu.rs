//! vCPU threads: when they may be inside `KVM_RUN`, and how they are interrupted.
//!
//! ```text
//!   parked ──enter: allowed, lease valid, guest not ended──► running ──kick, lease expired, guest ended──► parked
//! ```
//!
//! A thread leaves `KVM_RUN` for good only with `EINTR`: after an I/O exit it always enters again, so that KVM
//! completes the instruction, and `immediate_exit` makes that entry return immediately (Linux,
//! Documentation/virt/kvm/api.rst, 4.10 and 5). So a parked vCPU has no incomplete instruction, and its state can be
//! saved.
//!
//! To kick a vCPU, `immediate_exit` is set, then the signal is sent. Either of them interrupts the thread; there is
//! no moment at which both are missed.
//!
//! The deadline depends on no other thread: each thread has its own timer on `CLOCK_BOOTTIME`, armed for the gate's
//! deadline, whose signal handler sets that vCPU's `immediate_exit`. Before an entry the thread arms the timer, then
//! clears the flag, then reads the clock. It notices a deadline that passed before by reading the clock; a later one
//! raises the signal, which ends the entry wherever the thread was: even a thread that was stopped with `SIGSTOP`
//! just before `KVM_RUN` and continues an hour later runs the handler first. That needs no lock of the machine, no
//! other thread, and no log. When the deadline is extended, the timer still fires at the old one, and the thread arms
//! it again. The deadline gets earlier only when a VM without a lease gets one: then vCPUs are kicked, to arm their
//! timers again.
//!
//! A throttle ([`crate::cpu::throttle`]) keeps vCPUs out of the guest for a share of each period. The same timer ends a
//! vCPU's slice: it is armed for the deadline or the end of the slice, whichever is first, and after the flag was
//! cleared everything is checked again, also the slice and the throttle. Between two slices the thread waits at the
//! gate's condition variable, outside `KVM_RUN` and without an incomplete instruction; a stop, the deadline and a
//! change of the throttle end that wait, so neither a pause nor a release waits for an idle vCPU.
//!
//! A vCPU that the guest has not [accepted](crate::devices::vcpu_hotplug) stays parked, whatever interrupts it is sent.
//! Its thread is neither kicked nor woken, so it adds nothing to a pause or a resume.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use drover_proto::{ApiError, Code};
use kvm_bindings::kvm_cpuid_entry2;
use kvm_ioctls::{VcpuExit, VcpuFd};
use tracing::{error, info, warn};
use vm_memory::{Bytes, GuestAddress};
use vmm_sys_util::eventfd::EventFd;

use super::throttle::{PERCENT_MAX, VcpuSchedule, VcpuSlice};
use crate::devices::{Devices, vcpu_hotplug};
use crate::memory::Memory;
use crate::run::guest_end::GuestEnd;
use crate::sandbox::{self, Thread};
use crate::sys::time::boottime_ns;

/// Interval at which [`Gate::stop`] repeats its kick. One kick is enough; this is only a safety net.
const KICK_AGAIN: Duration = Duration::from_millis(20);
/// Time limit of [`Gate::await_running`]. Its callers delay lease renewals while they wait.
const START_TIMEOUT: Duration = Duration::from_millis(500);
/// Bytes of code logged when the guest cannot continue (the longest instruction has 15).
const CODE_BYTES: usize = 16;

/// A vCPU, and what is needed to interrupt its thread.
#[derive(Debug)]
pub struct VcpuCell {
    /// The vCPU's number and APIC id.
    pub id: u32,
    fd: Mutex<VcpuFd>,
    cpuid: Mutex<Vec<kvm_cpuid_entry2>>,
    immediate_exit: raw::ImmediateExit,
    thread: OnceLock<libc::pthread_t>,
}

impl VcpuCell {
    /// Wraps vCPU `id`.
    pub fn new(id: u32, mut fd: VcpuFd) -> Self {
        let immediate_exit = raw::ImmediateExit::of(&mut fd);
        Self {
            id,
            fd: Mutex::new(fd),
            cpuid: Mutex::default(),
            immediate_exit,
            thread: OnceLock::new(),
        }
    }

    /// The vCPU. Its thread holds this lock while it runs, so call this only while the vCPU is parked.
    pub fn fd(&self) -> MutexGuard<'_, VcpuFd> {
        self.fd.lock().expect("no holder of a vCPU's lock panics")
    }

    /// The guest's CPUID, as set last.
    pub fn cpuid(&self) -> MutexGuard<'_, Vec<kvm_cpuid_entry2>> {
        self.cpuid.lock().expect("no holder of the CPUID's lock panics")
    }

    fn kick(&self) {
        self.immediate_exit.get().store(1, Ordering::SeqCst);
        if let Some(&thread) = self.thread.get() {
            raw::signal(thread);
        }
    }
}

#[derive(Debug, Default)]
struct State {
    wanted: bool,
    quit: bool,
    running: u32,
    /// Number of vCPUs, including absent ones. Set when the gate opens.
    vcpus: usize,
    /// Number of vCPUs that have reached `KVM_RUN` since the gate opened for a VM at rest.
    started: usize,
    /// When all present vCPUs had reached `KVM_RUN` for the first time.
    first_running_at: Option<Instant>,
    end: Option<GuestEnd>,
    /// The vCPUs that must not run, sorted. They have the highest IDs.
    absent: Vec<Arc<VcpuCell>>,
}

impl State {
    fn is_present(&self, cell: &VcpuCell) -> bool {
        self.absent.first().is_none_or(|first| cell.id < first.id)
    }

    /// The present vCPUs among `cells`, which are sorted by id.
    fn present<'a>(&self, cells: &'a [Arc<VcpuCell>]) -> &'a [Arc<VcpuCell>] {
        &cells[..cells.partition_point(|cell| self.is_present(cell))]
    }

    /// Number of vCPUs that should run, but have not reached `KVM_RUN` yet.
    fn starting(&self) -> usize {
        if !self.wanted || self.end.is_some() {
            return 0;
        }
        self.vcpus.saturating_sub(self.absent.len() + self.started)
    }

    fn kick_present(&self, cells: &[Arc<VcpuCell>]) {
        self.present(cells).iter().for_each(|cell| cell.kick());
    }
}

/// Controls when vCPU threads may run.
#[derive(Debug)]
pub struct Gate {
    state: Mutex<State>,
    /// The threads of present vCPUs wait here. Each notification wakes all of them.
    changed: Condvar,
    /// The threads of absent vCPUs wait here instead of at `changed`.
    added: Condvar,
    /// Other threads wait here until all vCPUs have started or left, or the guest has ended.
    settled: Condvar,
    deadline_ns: AtomicU64,
    throttle_percent: AtomicU32,
    ended: EventFd,
}

impl Gate {
    /// A closed gate; `ended` is written when the guest has ended.
    pub fn new(ended: EventFd) -> Self {
        Self {
            state: Mutex::default(),
            changed: Condvar::new(),
            added: Condvar::new(),
            settled: Condvar::new(),
            deadline_ns: AtomicU64::new(0),
            throttle_percent: AtomicU32::new(0),
            ended,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of the gate's lock panics")
    }

    /// Lets vCPUs run until the `CLOCK_BOOTTIME` `deadline_ns`.
    pub fn open(&self, deadline_ns: u64, cells: &[Arc<VcpuCell>]) {
        let mut state = self.state();
        if self.deadline_ns.swap(deadline_ns, Ordering::SeqCst) > deadline_ns {
            // Those inside the guest have armed their timers for the later deadline.
            state.kick_present(cells);
        }
        if state.running == 0 {
            state.started = 0;
        }
        state.vcpus = cells.len();
        state.wanted = true;
        // So that the woken threads do not find the lock taken.
        drop(state);
        self.changed.notify_all();
    }

    /// Keeps `cells`, the VM's last vCPUs, out of the guest. Call it before the guest boots or continues here.
    pub fn set_absent(&self, cells: &[Arc<VcpuCell>]) {
        let mut state = self.state();
        if state.absent.len() != cells.len() {
            // Some threads have to change their condition variable.
            self.changed.notify_all();
            self.added.notify_all();
        }
        state.absent = cells.to_vec();
    }

    /// Calls `read` if this vCPU is absent. The guest cannot accept it in the meantime.
    pub(super) fn if_absent<T>(&self, cell: &VcpuCell, read: impl FnOnce(&VcpuFd) -> T) -> Option<T> {
        let state = self.state();
        (!state.is_present(cell)).then(|| read(&cell.fd()))
    }

    /// Lets the absent vCPUs with IDs below `count` wait for INIT in the guest.
    fn add_below(&self, count: u32) -> Result<(), ApiError> {
        let mut state = self.state();
        let added = state.absent.partition_point(|cell| cell.id < count);
        for cell in state.absent.drain(..added) {
            super::state::await_init(&cell.fd())?;
        }
        if added > 0 {
            self.added.notify_all();
        }
        Ok(())
    }

    /// Stops all vCPUs; on return none executes.
    pub fn stop(&self, cells: &[Arc<VcpuCell>]) {
        let mut state = self.state();
        state.wanted = false;
        self.settled.notify_all();
        while state.running > 0 {
            let present = state.present(cells);
            // A kicked thread needs the lock to leave. A vCPU that is added meanwhile does not enter.
            drop(state);
            // vCPUs that are idle between two slices are outside the guest, where a kick does not reach them.
            self.changed.notify_all();
            present.iter().for_each(|cell| cell.kick());
            let waited = self
                .settled
                .wait_timeout_while(self.state(), KICK_AGAIN, |state| state.running > 0);
            state = waited.expect("no holder of the gate's lock panics").0;
        }
    }

    /// Keeps each vCPU out of the guest for `percent` of its time, at most [`PERCENT_MAX`]; 0: not at all. Takes
    /// effect immediately.
    pub fn throttle(&self, percent: u32, cells: &[Arc<VcpuCell>]) {
        let state = self.state();
        let percent = percent.min(PERCENT_MAX);
        if self.throttle_percent.swap(percent, Ordering::SeqCst) != percent {
            state.kick_present(cells);
            self.changed.notify_all();
        }
        drop(state);
    }

    /// The current throttle.
    pub fn throttled(&self) -> u32 {
        self.throttle_percent.load(Ordering::SeqCst)
    }

    /// Stops all vCPUs and ends their threads.
    pub fn quit(&self, cells: &[Arc<VcpuCell>]) {
        self.stop(cells);
        self.state().quit = true;
        self.changed.notify_all();
        self.added.notify_all();
    }

    /// How the guest ended, if it has.
    pub fn end(&self) -> Option<GuestEnd> {
        self.state().end.clone()
    }

    /// Forgets that the guest has reset its machine, for a reboot. The vCPUs must be stopped. Any other end stays.
    pub fn forget_reset(&self) {
        self.state().end.take_if(|end| end.is_reset());
    }

    /// Waits until this vCPU may run. False: its thread has to end. [`Gate::admit`] follows: it arms the timer without
    /// the lock, and then checks again.
    fn enter(&self, cell: &VcpuCell) -> bool {
        let mut state = self.state();
        loop {
            if state.quit {
                return false;
            }
            let is_present = state.is_present(cell);
            if is_present && state.wanted && state.end.is_none() && !self.expired() {
                break;
            }
            let event = if is_present { &self.changed } else { &self.added };
            state = event.wait(state).expect("no holder of the gate's lock panics");
        }
        state.running += 1;
        true
    }

    /// Counts a vCPU that is about to call `KVM_RUN` for the first time since it entered.
    fn note_started(&self) {
        let mut state = self.state();
        state.started += 1;
        if state.starting() == 0 {
            if state.wanted {
                state.first_running_at.get_or_insert_with(Instant::now);
            }
            self.settled.notify_all();
        }
    }

    /// Prepares an entry that ends at the deadline, or at the end of the slice at `until`. In this order: an event
    /// after the store sets the flag again.
    fn prepare(&self, cell: &VcpuCell, timer: &mut raw::DeadlineTimer, until: u64) {
        loop {
            let deadline_ns = self.deadline_ns.load(Ordering::SeqCst);
            timer.arm(deadline_ns.min(until));
            cell.immediate_exit.get().store(0, Ordering::SeqCst);
            // If the deadline got earlier in the meantime, its kick was overwritten.
            if self.deadline_ns.load(Ordering::SeqCst) >= deadline_ns {
                return;
            }
        }
    }

    /// Waits for this vCPU's slice, and prepares the next entry. False: it has to leave, for a stop, the deadline or
    /// the guest's end.
    fn admit(&self, cell: &VcpuCell, timer: &mut raw::DeadlineTimer, schedule: &mut VcpuSchedule) -> bool {
        while self.keep_running() {
            let percent = self.throttled();
            let until = match schedule.next_slice(percent, boottime_ns()) {
                VcpuSlice::Run(until) => until,
                VcpuSlice::Idle(until) => {
                    self.rest(percent, until);
                    continue;
                }
            };
            self.prepare(cell, timer, until);
            // The kick of any change between the checks above and the store was overwritten: check again.
            let same = percent == self.throttled();
            if same && boottime_ns() < until && self.keep_running() {
                return true;
            }
        }
        false
    }

    /// Waits outside the guest until `until`, or until the state changes.
    fn rest(&self, percent: u32, until: u64) {
        let until = until.min(self.deadline_ns.load(Ordering::SeqCst));
        let state = self.state();
        // Under the lock, so that a change after this check ends the wait.
        let as_asked = state.wanted && percent == self.throttled();
        let left = Duration::from_nanos(until.saturating_sub(boottime_ns()));
        if as_asked && state.end.is_none() && !left.is_zero() {
            let waited = self.changed.wait_timeout(state, left);
            drop(waited.expect("no holder of the gate's lock panics"));
        }
    }

    /// Waits until the last present vCPU runs, to measure how long a resume takes. Gives up when the guest ends, at the
    /// deadline, or after half a second.
    pub fn await_running(&self) {
        let lease_ns = self
            .deadline_ns
            .load(Ordering::SeqCst)
            .saturating_sub(boottime_ns());
        let limit = START_TIMEOUT.min(Duration::from_nanos(lease_ns));
        let waited = self
            .settled
            .wait_timeout_while(self.state(), limit, |state| state.starting() > 0);
        let late = waited.expect("no holder of the gate's lock panics").0.starting();
        if late > 0 {
            warn!(late, "some vCPUs are slow to start");
        }
    }

    /// When the last present vCPU first ran, or now if the guest has ended before that.
    pub(crate) fn first_running_at(&self) -> Option<Instant> {
        let state = self.state();
        state.first_running_at.or(state.end.is_some().then(Instant::now))
    }

    fn leave(&self, end: Option<GuestEnd>) {
        let mut state = self.state();
        state.running -= 1;
        if let Some(end) = end {
            self.conclude(&mut state, end);
        }
        if state.running == 0 {
            self.settled.notify_all();
        }
    }

    /// The guest cannot continue, for an external reason: kicks all vCPUs out, and none enters again. Waits for them
    /// no longer than `wait`; returns whether none executes. One may be in an uninterruptible system call.
    pub fn fail(&self, fault: ApiError, cells: &[Arc<VcpuCell>], wait: Duration) -> bool {
        let until = Instant::now() + wait;
        let mut state = self.state();
        // No reboot may follow.
        state.end.take_if(|end| end.is_reset());
        self.conclude(&mut state, GuestEnd::Failed(fault));
        while state.running > 0 && Instant::now() < until {
            state.kick_present(cells);
            let waited = self.settled.wait_timeout(state, KICK_AGAIN);
            state = waited.expect("no holder of the gate's lock panics").0;
        }
        state.running == 0
    }

    fn conclude(&self, state: &mut State, end: GuestEnd) {
        state.end.get_or_insert(end);
        self.changed.notify_all();
        self.settled.notify_all();
        if let Err(error) = self.ended.write(1) {
            error!(%error, "cannot signal that the guest has stopped");
        }
    }

    fn expired(&self) -> bool {
        boottime_ns() >= self.deadline_ns.load(Ordering::SeqCst)
    }

    fn keep_running(&self) -> bool {
        if self.expired() {
            return false;
        }
        let state = self.state();
        state.wanted && state.end.is_none()
    }
}

/// What a vCPU thread works with.
pub struct Context {
    /// The vCPU.
    pub cell: Arc<VcpuCell>,
    /// Its gate.
    pub gate: Arc<Gate>,
    /// Its devices.
    pub devices: Arc<Devices>,
    /// The guest's memory.
    pub memory: Arc<Memory>,
}

/// The main loop of a vCPU thread: runs the vCPU whenever the gate allows it, until the gate is quit.
pub fn run(context: &Context) {
    let thread = raw::this_thread();
    context.cell.thread.get_or_init(|| thread);
    let mut timer = match raw::DeadlineTimer::of_this_thread(&context.cell.immediate_exit) {
        Ok(timer) => timer,
        Err(error) => {
            // Without the timer the vCPU must not run.
            let message = format!(
                "cannot create the lease timer of vCPU {}: {error}",
                context.cell.id
            );
            let end = GuestEnd::Failed(ApiError::new(Code::VmmStartFailed, message));
            context.gate.conclude(&mut context.gate.state(), end);
            return;
        }
    };
    sandbox::apply_seccomp(Thread::Vcpu);
    while context.gate.enter(&context.cell) {
        let end = execute(context, &mut timer);
        if end.is_some() {
            context.devices.finish();
        }
        context.gate.leave(end);
    }
}

/// Executes the vCPU until it is interrupted or the guest ends.
fn execute(context: &Context, timer: &mut raw::DeadlineTimer) -> Option<GuestEnd> {
    let Context {
        cell,
        gate,
        devices,
        memory,
    } = context;
    let mut fd = cell.fd();
    let mut schedule = VcpuSchedule::default();
    if !gate.admit(cell, timer, &mut schedule) {
        return None;
    }
    gate.note_started();
    loop {
        let exit = match fd.run() {
            Ok(exit) => exit,
            Err(error) if error.errno() == libc::EINTR => {
                if gate.admit(cell, timer, &mut schedule) {
                    continue;
                }
                return None;
            }
            Err(error) if error.errno() == libc::EAGAIN => continue,
            Err(error) => return Some(kvm_failure(&fd, memory, &format!("KVM_RUN failed: {error}"))),
        };
        let end = match exit {
            // Before the write completes, because the guest may send INIT next.
            VcpuExit::IoOut(vcpu_hotplug::ACCEPTED, data) => {
                devices.port_write(vcpu_hotplug::ACCEPTED, data).or_else(|| {
                    let accepted = devices.acpi.registers().vcpus()?.accepted();
                    gate.add_below(accepted).err().map(GuestEnd::Failed)
                })
            }
            VcpuExit::IoOut(port, data) => {
                let end = devices.port_write(port, data);
                if end.as_ref().is_some_and(GuestEnd::is_reset) {
                    // Completes the instruction, which KVM would otherwise do to the registers of the next guest.
                    cell.immediate_exit.get().store(1, Ordering::SeqCst);
                    let _ = fd.run();
                }
                end
            }
            VcpuExit::IoIn(port, data) => {
                devices.port_read(port, data);
                None
            }
            VcpuExit::MmioRead(gpa, data) => {
                devices.mmio_read(gpa, data);
                None
            }
            VcpuExit::MmioWrite(gpa, data) => {
                devices.mmio_write(gpa, data);
                None
            }
            VcpuExit::Intr | VcpuExit::IrqWindowOpen | VcpuExit::Hlt => None,
            other => {
                let seen = Ended::of(&other);
                Some(seen.describe(&mut fd, memory, cell.id))
            }
        };
        if end.is_some() {
            return end;
        }
        if gate.expired() {
            // The pending exit is completed by one more entry, which returns immediately.
            cell.immediate_exit.get().store(1, Ordering::SeqCst);
        }
    }
}

/// The exits that end a guest, without borrowing the vCPU.
enum Ended {
    TripleFault,
    Internal,
    System(u32),
    Other(String),
}

impl Ended {
    fn of(exit: &VcpuExit) -> Self {
        match exit {
            VcpuExit::Shutdown => Self::TripleFault,
            VcpuExit::InternalError => Self::Internal,
            VcpuExit::SystemEvent(kind, _) => Self::System(*kind),
            other => Self::Other(format!("{other:?}")),
        }
    }

    fn describe(self, fd: &mut VcpuFd, memory: &Memory, id: u32) -> GuestEnd {
        match self {
            Self::System(kvm_bindings::KVM_SYSTEM_EVENT_SHUTDOWN) => {
                info!("the guest shut itself down");
                GuestEnd::Exited
            }
            Self::TripleFault | Self::System(kvm_bindings::KVM_SYSTEM_EVENT_RESET) => {
                let at = log_state(fd, memory, "triple fault");
                let message = format!("vCPU {id} triple-faulted at {at}");
                // On a PC that is a way to reboot, which boot loaders and kernels use.
                let code = match memory.has_firmware() {
                    true => Code::GuestReset,
                    false => Code::GuestTripleFault,
                };
                GuestEnd::Failed(ApiError::new(code, message))
            }
            Self::Internal if raw::suberror(fd) == kvm_bindings::KVM_INTERNAL_ERROR_EMULATION => {
                let at = log_state(fd, memory, "emulation failure");
                let message = format!("KVM cannot emulate what vCPU {id} executes at {at}");
                GuestEnd::Failed(ApiError::new(Code::GuestEmulationFailure, message))
            }
            Self::Internal => {
                let what = format!("internal error {} of vCPU {id}", raw::suberror(fd));
                kvm_failure(fd, memory, &what)
            }
            Self::System(kind) => kvm_failure(fd, memory, &format!("system event {kind} of vCPU {id}")),
            Self::Other(exit) => kvm_failure(fd, memory, &format!("vCPU {id} exited with {exit}")),
        }
    }
}

fn kvm_failure(fd: &VcpuFd, memory: &Memory, what: &str) -> GuestEnd {
    let at = log_state(fd, memory, what);
    GuestEnd::Failed(ApiError::new(Code::GuestKvmFailure, format!("{what}, at {at}")))
}

/// Logs registers and the bytes at the instruction pointer; returns a summary of both.
fn log_state(fd: &VcpuFd, memory: &Memory, what: &str) -> String {
    let Ok(regs) = fd.get_regs() else {
        return "an unknown address".to_owned();
    };
    let cs_base = fd
        .get_sregs()
        .map_or(0, |sregs| if sregs.cs.l == 1 { 0 } else { sregs.cs.base });
    let mut code = [0u8; CODE_BYTES];
    let linear = cs_base.wrapping_add(regs.rip);
    let bytes = fd
        .translate_gva(linear)
        .ok()
        .filter(|translated| translated.valid != 0)
        .and_then(|translated| {
            memory
                .mapped()
                .read(&mut code, GuestAddress(translated.physical_address))
                .ok()
        })
        .map_or(&[][..], |read| &code[..read]);
    let bytes: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let bytes = bytes.join(" ");
    error!(
        what,
        ?regs,
        rip = format!("{:#x}", regs.rip),
        bytes,
        "the guest cannot continue"
    );
    if let Ok(sregs) = fd.get_sregs() {
        error!(?sregs, "system registers of the failed vCPU");
    }
    format!(
        "rip {:#x}, bytes {}",
        regs.rip,
        if bytes.is_empty() { "unreadable" } else { &bytes }
    )
}

/// Accesses to the shared `kvm_run` page, and signals.
#[allow(
    unsafe_code,
    reason = "signals, a timer, and the page that is shared with KVM"
)]
mod raw {
    use std::cell::Cell;
    use std::io;
    use std::ptr::{self, NonNull};
    use std::sync::Once;
    use std::sync::atomic::{AtomicU8, Ordering};

    use kvm_ioctls::VcpuFd;
    use vmm_sys_util::signal::{SIGRTMIN, register_signal_handler};

    use crate::sys::time::NS_PER_S;

    thread_local! {
        /// The flag of the vCPU whose timer belongs to this thread, or null. Initialized statically, so a signal
        /// handler may read it.
        static OWN_FLAG: Cell<*const AtomicU8> = const { Cell::new(ptr::null()) };
    }

    /// The flag in a vCPU's `kvm_run` page that makes an entry return immediately.
    #[derive(Debug)]
    pub struct ImmediateExit(NonNull<AtomicU8>);

    // SAFETY: the pointer is to one byte of a shared mapping, used only as an atomic.
    unsafe impl Send for ImmediateExit {}
    // SAFETY: as above.
    unsafe impl Sync for ImmediateExit {}

    impl ImmediateExit {
        /// The flag of `fd`, which must live at least as long (it does: both are fields of one cell).
        pub fn of(fd: &mut VcpuFd) -> Self {
            let flag = &raw mut fd.get_kvm_run().immediate_exit;
            Self(NonNull::new(flag.cast()).expect("a field of a mapped structure is not null"))
        }

        pub fn get(&self) -> &AtomicU8 {
            // SAFETY: the mapping lives as long as the cell that holds both, see `of`; a byte is always aligned.
            unsafe { self.0.as_ref() }
        }
    }

    /// Makes this thread's next entry return immediately: the signal may have arrived just before it.
    extern "C" fn turn_back(_: libc::c_int, _: *mut libc::siginfo_t, _: *mut libc::c_void) {
        // SAFETY: null, or the flag that the thread's `DeadlineTimer` borrows; an atomic store is safe in a handler.
        if let Some(flag) = unsafe { OWN_FLAG.get().as_ref() } {
            flag.store(1, Ordering::SeqCst);
        }
    }

    /// A timer of the calling thread on `CLOCK_BOOTTIME`, which interrupts the thread's vCPU.
    pub struct DeadlineTimer<'a> {
        id: libc::timer_t,
        armed_ns: u64,
        _flag: &'a ImmediateExit,
    }

    impl<'a> DeadlineTimer<'a> {
        /// Not armed yet. The signal handler must be installed, see [`this_thread`].
        pub fn of_this_thread(flag: &'a ImmediateExit) -> io::Result<Self> {
            // SAFETY: all its fields may be zero.
            let mut event: libc::sigevent = unsafe { std::mem::zeroed() };
            event.sigev_notify = libc::SIGEV_THREAD_ID;
            event.sigev_signo = SIGRTMIN();
            // SAFETY: always succeeds.
            event.sigev_notify_thread_id = unsafe { libc::gettid() };
            let mut id = ptr::null_mut();
            // SAFETY: both pointers are to live values of the right type.
            if unsafe { libc::timer_create(libc::CLOCK_BOOTTIME, &raw mut event, &raw mut id) } != 0 {
                return Err(io::Error::last_os_error());
            }
            OWN_FLAG.set(flag.get());
            Ok(Self {
                id,
                armed_ns: 0,
                _flag: flag,
            })
        }

        /// Fires at `deadline_ns`, immediately if that has passed. If it is set to that time already, nothing
        /// changes.
        pub fn arm(&mut self, deadline_ns: u64) {
            if deadline_ns == self.armed_ns {
                return;
            }
            let part =
                |value: u64| i64::try_from(value).expect("a 64-bit count of nanoseconds has few seconds");
            let zero = libc::timespec {
                tv_sec: 0,
                tv_nsec: 0,
            };
            let at = libc::itimerspec {
                it_interval: zero,
                it_value: libc::timespec {
                    tv_sec: part(deadline_ns / NS_PER_S),
                    tv_nsec: part(deadline_ns % NS_PER_S),
                },
            };
            // SAFETY: the timer lives until `drop`; the old value is not asked for.
            let set =
                unsafe { libc::timer_settime(self.id, libc::TIMER_ABSTIME, &raw const at, ptr::null_mut()) };
            assert_eq!(set, 0, "a timer that exists takes every time");
            self.armed_ns = deadline_ns;
        }
    }

    impl Drop for DeadlineTimer<'_> {
        fn drop(&mut self) {
            // SAFETY: the timer exists and is deleted once. What it sent is delivered to this thread before the call returns.
            unsafe { libc::timer_delete(self.id) };
            OWN_FLAG.set(ptr::null());
        }
    }

    /// Prepares the calling thread to be kicked, and returns it.
    pub fn this_thread() -> libc::pthread_t {
        static HANDLER: Once = Once::new();
        HANDLER.call_once(|| {
            register_signal_handler(SIGRTMIN(), turn_back).expect("SIGRTMIN can be handled");
        });
        // SAFETY: always succeeds.
        unsafe { libc::pthread_self() }
    }

    /// Interrupts `KVM_RUN` of `thread`.
    pub fn signal(thread: libc::pthread_t) {
        // SAFETY: the thread is a vCPU's, which is joined only after it was last signalled, so its id is valid.
        unsafe { libc::pthread_kill(thread, SIGRTMIN()) };
    }

    /// The suberror of an exit that was `KVM_EXIT_INTERNAL_ERROR`.
    pub fn suberror(fd: &mut VcpuFd) -> u32 {
        // SAFETY: the exit's reason says that this member of the union is the one that was filled in.
        unsafe { fd.get_kvm_run().__bindgen_anon_1.internal.suberror }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An open gate of three vCPUs without threads.
    fn opened() -> Gate {
        let gate = Gate::new(EventFd::new(libc::EFD_NONBLOCK).unwrap());
        gate.open(u64::MAX, &[]);
        gate.state().vcpus = 3;
        gate
    }

    #[test]
    fn a_resume_lasts_until_the_last_vcpu_has_started() {
        let gate = opened();
        for left in [2, 1, 0] {
            gate.note_started();
            assert_eq!(gate.state().starting(), left);
        }
        gate.stop(&[]);
        gate.open(u64::MAX, &[]);
        assert_eq!(gate.state().started, 0, "the next resume counts again");
    }

    #[test]
    fn a_vcpu_that_starts_after_the_wait_ends_the_first_resume() {
        let gate = opened();
        gate.note_started();
        gate.note_started();
        gate.await_running();
        assert_eq!(gate.first_running_at(), None);
        let after_wait = Instant::now();
        gate.note_started();
        let running_at = gate.first_running_at().unwrap();
        assert!(running_at >= after_wait);
        gate.stop(&[]);
        gate.open(u64::MAX, &[]);
        gate.note_started();
        assert_eq!(gate.first_running_at(), Some(running_at));
    }

    #[test]
    fn the_wait_for_a_vcpu_that_cannot_run_ends() {
        let gate = opened();
        gate.note_started();
        gate.await_running();
        assert_eq!(gate.state().starting(), 2);
        gate.fail(ApiError::new(Code::Internal, "no timer"), &[], Duration::ZERO);
        assert_eq!(gate.state().starting(), 0);
    }
}
