//! Machines, processes, time, random numbers and the network of one run.
//!
//! ```text
//!   queue of events, by true time ──► a process is due ──► its tokio runtime runs until all its tasks wait
//!        ▲                       └──► a message or a disk write arrives                 │
//!        └───────────────────────── its next timer, its messages and writes ◄───────────┘
//! ```
//!
//! Each process has its own runtime, so a crash drops all its tasks, also those that libraries have spawned, and a pause
//! simply does not run it. Only one thread runs at a time, and all choices come from the seed.

mod blocking;
mod clock;
mod interposed;
pub mod net;
pub mod random;
mod runtime;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::runtime::{Handle, Runtime, RuntimeMetrics};
use tokio::task::JoinHandle;

use self::clock::Clock;
pub use self::clock::{now, set_time_of_day, simulate_clocks};
use crate::timeline;

/// Longest delay between a timer and the run of its process, ns.
const TIMER_SLACK_NS: u64 = 200_000;
/// Longest delay between the wake-up of a task by another process and its run, ns.
const WAKE_UP_NS: u64 = 20_000;

/// A simulated computer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MachineId(usize);

/// A simulated process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProcessId(usize);

struct Machine {
    name: String,
    ip: Ipv4Addr,
    clock: Clock,
    is_on: bool,
    is_paused: bool,
}

struct Process {
    machine: MachineId,
    name: String,
    /// `None` while it runs, and after its end.
    runtime: Option<Runtime>,
    handle: Handle,
    metrics: RuntimeMetrics,
    is_paused: bool,
    /// Its place in the queue.
    due: Option<Key>,
}

/// True time in ns, and a number that keeps the order of equal times.
type Key = (u64, u64);

enum Event {
    Run(ProcessId),
    Call(Box<dyn FnOnce() + Send>),
}

struct Kernel {
    machines: Vec<Machine>,
    processes: Vec<Process>,
    living: Vec<ProcessId>,
    current: Option<ProcessId>,
    queue: BTreeMap<Key, Event>,
    queued: u64,
}

static KERNEL: Mutex<Kernel> = Mutex::new(Kernel {
    machines: Vec::new(),
    processes: Vec::new(),
    living: Vec::new(),
    current: None,
    queue: BTreeMap::new(),
    queued: 0,
});

/// Locks a part of the simulation's state. A panic ends the run, so nobody sees a poisoned lock.
pub fn lock<T>(state: &Mutex<T>) -> MutexGuard<'_, T> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn kernel() -> MutexGuard<'static, Kernel> {
    lock(&KERNEL)
}

impl Kernel {
    fn enqueue(&mut self, in_ns: u64, event: Event) -> Key {
        self.queued += 1;
        let key = (clock::now_ns().saturating_add(in_ns), self.queued);
        self.queue.insert(key, event);
        key
    }

    /// Runs the process after `in_ns`, unless it is due earlier.
    fn wake(&mut self, id: ProcessId, in_ns: u64) {
        match self.processes[id.0].due {
            Some((at_ns, _)) if at_ns <= clock::now_ns().saturating_add(in_ns) => return,
            Some(later) => drop(self.queue.remove(&later)),
            None => {}
        }
        self.processes[id.0].due = Some(self.enqueue(in_ns, Event::Run(id)));
    }

    fn is_paused(&self, id: ProcessId) -> bool {
        let process = &self.processes[id.0];
        process.is_paused || self.machines[process.machine.0].is_paused
    }

    /// Makes `process` the one that runs, with its machine's clock. Returns the previous one.
    fn switch_to(&mut self, process: Option<ProcessId>) -> Option<ProcessId> {
        let machine = process.map(|id| self.processes[id.0].machine);
        machine
            .map_or_else(Clock::default, |id| self.machines[id.0].clock)
            .use_now();
        std::mem::replace(&mut self.current, process)
    }

    /// Schedules the processes whose tasks were woken from outside.
    fn wake_notified(&mut self) {
        for at in 0..self.living.len() {
            let id = self.living[at];
            let process = &self.processes[id.0];
            let is_soon = process
                .due
                .is_some_and(|(at_ns, _)| at_ns <= clock::now_ns() + WAKE_UP_NS);
            if !is_soon && process.metrics.global_queue_depth() > 0 && !self.is_paused(id) {
                self.wake(id, random::below(WAKE_UP_NS));
            }
        }
    }

    fn processes_of(&self, machine: MachineId) -> Vec<ProcessId> {
        let living = self.living.iter().copied();
        living
            .filter(|id| self.processes[id.0].machine == machine)
            .collect()
    }
}

/// Calls `action` after `delay`, outside of all processes.
pub fn after(delay: Duration, action: impl FnOnce() + Send + 'static) {
    kernel().enqueue(clock::nanos(delay), Event::Call(Box::new(action)));
}

/// Handles the next event. Returns the process that has run, if it was one.
///
/// # Panics
/// If nothing is left to happen.
pub fn step() -> Option<ProcessId> {
    let ((at_ns, number), event) = {
        let mut kernel = kernel();
        kernel.wake_notified();
        kernel.queue.pop_first().expect("some process has a timer")
    };
    clock::advance_to(at_ns);
    timeline::trace(at_ns ^ number.rotate_left(40));
    match event {
        Event::Call(action) => {
            action();
            None
        }
        Event::Run(id) => run(id),
    }
}

fn run(id: ProcessId) -> Option<ProcessId> {
    let runtime = {
        let mut kernel = kernel();
        kernel.processes[id.0].due = None;
        if kernel.is_paused(id) {
            return None;
        }
        let runtime = kernel.processes[id.0].runtime.take()?;
        kernel.switch_to(Some(id));
        runtime
    };
    let next_timer = runtime::run_until_idle(&runtime);
    blocking::run_waiting_thread();
    if !id.is_alive() {
        runtime.shutdown_background();
        kernel().switch_to(None);
        return Some(id);
    }
    let mut kernel = kernel();
    kernel.switch_to(None);
    kernel.processes[id.0].runtime = Some(runtime);
    if let Some(local) = next_timer {
        let clock = kernel.machines[kernel.processes[id.0].machine.0].clock;
        kernel.wake(id, clock.true_ns(local) + random::below(TIMER_SLACK_NS));
    }
    Some(id)
}

/// Adds a machine without processes.
pub fn add_machine(name: &str, ip: Ipv4Addr) -> MachineId {
    let mut kernel = kernel();
    kernel.machines.push(Machine {
        name: name.to_owned(),
        ip,
        clock: Clock::default(),
        is_on: false,
        is_paused: false,
    });
    MachineId(kernel.machines.len() - 1)
}

/// The process that runs now, if any.
pub fn running_process() -> Option<ProcessId> {
    kernel().current
}

/// The process that calls.
///
/// # Panics
/// Outside of processes.
pub fn current_process() -> ProcessId {
    running_process().expect("a process calls")
}

/// The machine of the process that calls.
pub fn current_machine() -> MachineId {
    current_process().machine()
}

impl MachineId {
    /// Its name in the timeline.
    pub fn name(self) -> String {
        kernel().machines[self.0].name.clone()
    }

    /// Its address.
    pub fn ip(self) -> Ipv4Addr {
        kernel().machines[self.0].ip
    }

    /// Gives it another address.
    pub fn set_ip(self, ip: Ipv4Addr) {
        kernel().machines[self.0].ip = ip;
    }

    /// Its `CLOCK_BOOTTIME`.
    pub fn boottime_ns(self) -> u64 {
        kernel().machines[self.0].clock.boottime_ns()
    }

    /// Lets its clocks run fast or slow by so many parts per million. Only before its first process starts.
    pub fn set_drift(self, ppm: i64) {
        kernel().machines[self.0].clock.drift_ppm = ppm;
    }

    /// Steps its wall clock.
    pub fn step_wall_clock(self, ms: i64) {
        kernel().machines[self.0].clock.wall_offset_ns += ms * 1_000_000;
    }

    /// Whether a process was started on it since it last lost its power.
    pub fn is_on(self) -> bool {
        kernel().machines[self.0].is_on
    }

    /// Whether it is suspended.
    pub fn is_paused(self) -> bool {
        kernel().machines[self.0].is_paused
    }

    /// Starts a process without tasks. Boots the machine if it is off.
    pub fn start(self, name: &str) -> ProcessId {
        // A runtime reads the clock when it is built.
        let previous = {
            let mut kernel = kernel();
            let machine = &mut kernel.machines[self.0];
            if !std::mem::replace(&mut machine.is_on, true) {
                machine.clock.boot();
            }
            machine.clock.use_now();
            kernel.current
        };
        let runtime = runtime::build();
        let mut kernel = kernel();
        kernel.switch_to(previous);
        let id = ProcessId(kernel.processes.len());
        kernel.processes.push(Process {
            machine: self,
            name: name.to_owned(),
            handle: runtime.handle().clone(),
            metrics: runtime.metrics(),
            runtime: Some(runtime),
            is_paused: false,
            due: None,
        });
        kernel.living.push(id);
        id
    }

    /// Cuts its power: its processes end, and its peers hear nothing more.
    pub fn power_off(self) {
        let processes = {
            let mut kernel = kernel();
            let machine = &mut kernel.machines[self.0];
            (machine.is_on, machine.is_paused) = (false, false);
            kernel.processes_of(self)
        };
        processes.into_iter().for_each(ProcessId::kill);
    }

    /// Stops or continues all its processes. Its clocks go on.
    pub fn pause(self, paused: bool) {
        let mut kernel = kernel();
        kernel.machines[self.0].is_paused = paused;
        for id in kernel.processes_of(self) {
            kernel.wake(id, random::below(WAKE_UP_NS));
        }
    }
}

impl ProcessId {
    /// Its machine.
    pub fn machine(self) -> MachineId {
        kernel().processes[self.0].machine
    }

    /// `machine/process`.
    pub fn name(self) -> String {
        let kernel = kernel();
        let process = &kernel.processes[self.0];
        format!("{}/{}", kernel.machines[process.machine.0].name, process.name)
    }

    /// Adds a task to it. In a dead process the task is dropped.
    pub fn spawn<F>(self, task: F) -> JoinHandle<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let handle = kernel().processes[self.0].handle.clone();
        handle.spawn(task)
    }

    /// Ends it and drops its tasks. A process that kills itself ends when its tasks wait.
    pub fn kill(self) {
        let (runtime, killer) = {
            let mut kernel = kernel();
            kernel.living.retain(|id| *id != self);
            let Some(runtime) = kernel.processes[self.0].runtime.take() else {
                return;
            };
            (runtime, kernel.switch_to(Some(self)))
        };
        runtime.shutdown_background();
        kernel().switch_to(killer);
    }

    /// Calls `look` with the clocks of its machine.
    pub fn enter<R>(self, look: impl FnOnce() -> R) -> R {
        let previous = kernel().switch_to(Some(self));
        let result = look();
        kernel().switch_to(previous);
        result
    }

    /// Whether it has not been killed.
    pub fn is_alive(self) -> bool {
        kernel().living.contains(&self)
    }

    /// Whether it or its machine stands still.
    pub fn is_paused(self) -> bool {
        kernel().is_paused(self)
    }

    /// Stops or continues it.
    pub fn pause(self, paused: bool) {
        let mut kernel = kernel();
        kernel.processes[self.0].is_paused = paused;
        kernel.wake(self, 0);
    }
}
