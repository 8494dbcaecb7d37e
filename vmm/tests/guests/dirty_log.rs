//! A dirty log that is slow to start or stop, as a large guest's is, delays no lease, resume or answer.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use drover_migration::vm::PageSet;
use drover_proto::ApiError;
use drover_proto::v1::{ForecastRequest, OutcomeRequest, VmmState};
use drover_vmm::machine::Machine;
use drover_vmm::machine::forecast;
use drover_vmm::memory::Memory;
use drover_vmm::memory::dirty::{Bitmap, DirtyTracker};
use drover_vmm::sys::caps::{self, Caps};
use kvm_ioctls::VmFd;

use crate::common::{
    PATIENCE, World, assert_intact, await_console, await_info, await_state, flat_out, grant, has_seconds,
    incoming, incoming_by, listen_addr, seconds, send, send_by, send_with, slow_link, text,
};

/// Time after which a held step continues by itself, so that a test that waits for the step fails instead of hanging.
const HOLD_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Start,
    Stop,
}

#[derive(Debug, PartialEq, Eq)]
enum Seen {
    Held,
    Continued,
}

/// The usual tracker, which waits for the test the first time that it comes to one step.
struct HeldTracker {
    bitmap: Bitmap,
    step: Option<Step>,
    seen: Sender<Seen>,
    release: Receiver<()>,
}

impl HeldTracker {
    fn hold_at(&mut self, step: Step) {
        if self.step.take_if(|held| *held == step).is_some() {
            let _ = self.seen.send(Seen::Held);
            let _ = self.release.recv_timeout(HOLD_MAX);
            let _ = self.seen.send(Seen::Continued);
        }
    }
}

impl DirtyTracker for HeldTracker {
    fn name(&self) -> &'static str {
        self.bitmap.name()
    }

    fn is_on(&self) -> bool {
        self.bitmap.is_on()
    }

    fn start(&mut self, vm: &VmFd, memory: &Memory) -> Result<(), ApiError> {
        self.hold_at(Step::Start);
        self.bitmap.start(vm, memory)
    }

    fn stop(&mut self, vm: &VmFd, memory: &Memory) -> Result<(), ApiError> {
        self.hold_at(Step::Stop);
        self.bitmap.stop(vm, memory)
    }

    fn fetch(&mut self, vm: &VmFd, memory: &Memory, into: &mut PageSet) -> Result<(), ApiError> {
        self.bitmap.fetch(vm, memory, into)
    }
}

/// The test's side of a [`HeldTracker`].
struct Hold {
    seen: Receiver<Seen>,
    release: Sender<()>,
}

impl Hold {
    fn await_held(&self) {
        assert_eq!(self.seen.recv_timeout(PATIENCE), Ok(Seen::Held));
    }

    /// Checks that the guest runs and its lease is renewed while the step is still held, and then lets the step continue.
    fn renew_lease_and_release(self, source: &Machine) {
        assert_eq!(grant(source).state(), VmmState::Running);
        assert_eq!(self.seen.try_recv().ok(), None, "a call waited for the dirty log");
        self.release.send(()).unwrap();
        assert_eq!(self.seen.recv_timeout(PATIENCE), Ok(Seen::Continued));
    }
}

/// A running guest whose tracker is held at `step`.
fn held_source(world: &World, step: Step, shape: fn(&mut serde_json::Value)) -> (Arc<Machine>, Hold) {
    let source = world.machine("host1", 1, shape);
    let ((tell, seen), (release, released)) = (channel(), channel());
    source.vm().unwrap().set_dirty_tracker(Box::new(HeldTracker {
        bitmap: Bitmap::new(&Caps::query(&caps::kvm().unwrap()).unwrap()),
        step: Some(step),
        seen: tell,
        release: released,
    }));
    grant(&source);
    await_console(source.console(), "first line", has_seconds(1));
    (source, Hold { seen, release })
}

fn abort(source: &Machine) {
    let request = OutcomeRequest {
        migration: "m1".into(),
        committed: false,
    };
    source.outcome(&request).unwrap();
}

/// Starts migration m2 while the step is held, and checks that the guest arrives intact once the step has continued.
fn migrate_past(hold: Hold, world: &World, source: &Arc<Machine>) {
    let target = world.machine("host2", 2, |config| incoming_by(config, "m2", "host1"));
    send_by(source, "m2", listen_addr(&target), "host2").unwrap();
    hold.renew_lease_and_release(source);
    await_state(&target, VmmState::Ready);
    let before = seconds(&text(target.console()), "t").len();
    grant(&target);
    assert_intact(&await_console(
        target.console(),
        "lines after the move",
        has_seconds(before + 2),
    ));
}

#[test]
fn a_lease_is_renewed_while_the_log_of_a_cancelled_migration_stops() {
    needs_kvm!();
    let world = World::new();
    let (source, hold) = held_source(&world, Step::Stop, flat_out);
    let target = world.machine("host2", 2, |config| {
        flat_out(config);
        incoming(config, "host1");
    });
    send_with(&source, "m1", listen_addr(&target), "host2", slow_link(0)).unwrap();
    await_info(&source, "progress", |info| {
        info.migration
            .as_ref()
            .is_some_and(|migration| migration.progress.is_some())
    });
    abort(&source);
    hold.await_held();
    hold.renew_lease_and_release(&source);
    assert!(!source.vm().unwrap().logs_writes());
}

#[test]
fn a_paused_guest_resumes_while_the_log_of_its_aborted_migration_stops() {
    needs_kvm!();
    let world = World::new();
    let (source, hold) = held_source(&world, Step::Stop, |_| {});
    let target = world.machine("host2", 2, |config| incoming(config, "host1"));
    send(&source, listen_addr(&target), "host2").unwrap();
    await_state(&target, VmmState::Ready);
    abort(&source);
    hold.await_held();
    hold.renew_lease_and_release(&source);
    assert!(!source.vm().unwrap().logs_writes());
}

#[test]
fn a_dry_run_answers_while_its_log_stops_and_the_next_migration_loses_nothing() {
    needs_kvm!();
    let world = World::new();
    let (source, hold) = held_source(&world, Step::Stop, |_| {});
    forecast::make(&source, &ForecastRequest::default()).unwrap();
    hold.await_held();
    migrate_past(hold, &world, &source);
}

#[test]
fn a_migration_that_waits_for_the_log_of_a_dry_run_delays_no_lease() {
    needs_kvm!();
    let world = World::new();
    let (source, hold) = held_source(&world, Step::Start, |_| {});
    std::thread::scope(|scope| {
        let dry_run = scope.spawn(|| forecast::make(&source, &ForecastRequest::default()));
        hold.await_held();
        migrate_past(hold, &world, &source);
        assert!(dry_run.join().unwrap().is_err());
    });
}
