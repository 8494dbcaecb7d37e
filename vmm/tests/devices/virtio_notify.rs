//! Workers and their driver: who rings whom, and when, by flags and by index; and several requests at once.
//!
//! That no order of their steps leaves a chain lying is gone through in `devices/virtio/notify_model.rs`; here both sides are real threads.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use drover_vmm::devices::pci::bus::Bus;
use drover_vmm::devices::saved::{self, SavedDevice, SavedPci};
use drover_vmm::devices::virtio::notify::{NO_INTERRUPT, NO_NOTIFY, passes_event};
use drover_vmm::devices::virtio::queue::{Chain, DriverError};
use drover_vmm::devices::virtio::rng::Rng;
use drover_vmm::devices::virtio::worker;
use drover_vmm::devices::virtio::{Device, F_EVENT_INDEX};
use drover_vmm::memory::Mapped;
use drover_vmm::run::gate::{IoGate, IoPermit};

use crate::driver;
use crate::driver::{AVAILABLE, DATA, MEMORY_BYTES, Rig, SIZE, USED};

/// Where the driver says at which index it wants an interrupt, and the device at which it wants a doorbell.
const USED_EVENT: u64 = AVAILABLE + 4 + 2 * SIZE as u64;
const AVAILABLE_EVENT: u64 = USED + 4 + 8 * SIZE as u64;
const DOORBELL: u64 = 0x3000;
/// Longer than any machine takes for one request.
const PATIENCE: Duration = Duration::from_secs(60);

fn rng(event_index: bool) -> Rig {
    let mut rig = Rig::new(Arc::new(Rng::new().unwrap()));
    rig.event_index = event_index;
    rig.start();
    rig
}

fn half(rig: &Rig, at: u64) -> u16 {
    u16::from_le_bytes(rig.read(at, 2).try_into().unwrap())
}

/// Whether the device wants to hear of the chain that was offered last.
fn wants_doorbell(rig: &Rig) -> bool {
    if rig.event_index {
        passes_event(half(rig, AVAILABLE_EVENT), rig.next.wrapping_sub(1), rig.next)
    } else {
        half(rig, USED) & NO_NOTIFY == 0
    }
}

#[test]
fn a_device_that_has_looked_wants_to_hear_of_the_next_chain_and_of_no_other() {
    for event_index in [false, true] {
        let mut rig = rng(event_index);
        for _ in 0..3 {
            assert_eq!(rig.run(), 0);
            rig.submit(&[(DATA, 8, true)]);
            assert!(
                wants_doorbell(&rig),
                "{event_index}: a chain that nobody looks at"
            );
            rig.offer(0);
            assert_eq!(wants_doorbell(&rig), !event_index, "it was rung for already");
            assert_eq!(rig.run(), 2);
        }
    }
}

#[test]
fn an_interrupt_comes_when_the_index_is_passed_that_the_driver_named() {
    let mut rig = rng(true);
    rig.write(USED_EVENT, &1u16.to_le_bytes());
    for interrupts in [vec![], vec![1], vec![]] {
        rig.submit(&[(DATA, 8, true)]);
        assert_eq!((rig.run(), rig.interrupts()), (1, interrupts));
    }
}

#[test]
fn whatever_the_gate_turns_away_is_rung_for_by_any_driver() {
    for event_index in [false, true] {
        let mut rig = rng(event_index);
        rig.submit(&[(DATA, 8, true)]);
        rig.gate.close(false);
        assert_eq!(rig.run(), 0);
        assert_eq!(half(&rig, USED), 0, "doorbells are spared and nobody is at work");
        rig.gate.open(u64::MAX).unwrap();
        assert_eq!(rig.run(), 1);
        assert_eq!(half(&rig, USED), 0);
    }
}

/// Offers chains one to `SIZE` at a time, and sleeps wherever it may.
fn drive(rig: &mut Rig, chains: u32) {
    let (mut back, mut interrupts) = (0, 0);
    rig.descriptor(0, DATA, 8, driver::WRITE, 0);
    for round in 0..chains {
        let at_once = 1 + u16::try_from(round % 7).unwrap() % SIZE;
        for _ in 0..at_once {
            rig.offer(0);
            fence(Ordering::SeqCst);
            if wants_doorbell(rig) {
                rig.set(DOORBELL, &[0, 0]);
            }
        }
        while rig.next != rig.seen {
            if !rig.used().is_empty() {
                continue;
            }
            if rig.event_index {
                rig.write(USED_EVENT, &rig.seen.to_le_bytes());
            } else {
                rig.write(AVAILABLE, &[0, 0]);
            }
            fence(Ordering::SeqCst);
            if half(rig, USED + 2) == rig.seen {
                let began = Instant::now();
                while rig.interrupts().is_empty() {
                    assert!(
                        began.elapsed() < PATIENCE,
                        "round {round}: chain {} of {} is not told of; the device is at {}",
                        rig.seen,
                        rig.next,
                        half(rig, USED + 2)
                    );
                    std::thread::yield_now();
                }
                interrupts += 1;
            }
            if !rig.event_index {
                rig.write(AVAILABLE, &NO_INTERRUPT.to_le_bytes());
            }
        }
        back += u32::from(at_once);
    }
    assert!(back >= chains && interrupts > 0, "{back} {interrupts}");
}

#[test]
fn a_worker_and_a_driver_that_both_sleep_never_wait_for_each_other() {
    for event_index in [false, true] {
        let mut rig = rng(event_index);
        let worker = worker::start(&rig.device, 1).unwrap().remove(0);
        drive(&mut rig, 20_000);
        rig.device.remove();
        worker.join().unwrap();
    }
}

/// Released VMMs leave the feature out of what they save if no driver relies on it.
#[test]
fn a_saved_driver_that_names_no_indexes_is_offered_them_after_its_next_reset() {
    let mut source = rng(false);
    source.submit(&[(DATA, 8, true)]);
    assert_eq!(source.run(), 1);
    source.gate.close(false);
    let mut pci = saved::encode(&SavedPci {
        bus: Bus::new().save(),
        devices: [(1, source.device.save())].into(),
    });
    pci.devices[0].offered &= !F_EVENT_INDEX;
    let saved = saved::decode(pci).unwrap();
    let target = Rig::new(Arc::new(Rng::new().unwrap()));
    target.write(0, &source.read(0, usize::try_from(MEMORY_BYTES).unwrap()));
    target.device.restore(&saved.devices[&1]).unwrap();
    assert_eq!(target.offered() & F_EVENT_INDEX, 0);
    target.set(20, &[0]);
    assert_ne!(target.offered() & F_EVENT_INDEX, 0);
}

#[test]
fn a_driver_that_names_indexes_goes_on_with_them_elsewhere() {
    let source = rng(true);
    source.gate.close(false);
    let mut target = Rig::new(Arc::new(Rng::new().unwrap()));
    target.write(0, &source.read(0, usize::try_from(MEMORY_BYTES).unwrap()));
    target.device.restore(&source.device.save()).unwrap();
    (target.next, target.seen, target.event_index) = (source.next, source.seen, true);
    target.submit(&[(DATA, 8, true)]);
    assert_eq!((target.run(), target.used()), (1, vec![(0, 8)]));
}

/// Storage that takes its time, and says how many requests it had at once.
#[derive(Default)]
struct Far {
    in_progress: AtomicUsize,
    most: AtomicUsize,
    /// While it is set, a request that began beside another one does not end.
    holds: AtomicBool,
    held: AtomicUsize,
}

impl Far {
    /// Fills the queue, and returns when requests are under way together. One of them lasts until `holds` is cleared.
    fn fill_and_hold(&self, rig: &mut Rig) {
        self.held.store(0, Ordering::SeqCst);
        self.holds.store(true, Ordering::SeqCst);
        fill(rig);
        await_that("one request at a time", || self.held.load(Ordering::SeqCst) > 0);
    }
}

const WORKERS: usize = 5;

impl Device for Far {
    fn id(&self) -> u16 {
        4
    }
    fn features(&self) -> u64 {
        0
    }
    fn queues(&self) -> &'static [u16] {
        &[64]
    }
    fn workers(&self) -> usize {
        WORKERS
    }
    fn read_config(&self, _offset: usize, _data: &mut [u8]) {}
    fn serve(
        &self,
        _queue: usize,
        _chain: &Chain,
        _memory: &Mapped,
        _features: u64,
        _permit: &IoPermit<'_>,
    ) -> Result<u32, DriverError> {
        let now = self.in_progress.fetch_add(1, Ordering::SeqCst) + 1;
        self.most.fetch_max(now, Ordering::SeqCst);
        if now > 1 && self.holds.load(Ordering::SeqCst) {
            self.held.fetch_add(1, Ordering::SeqCst);
            await_that("a request is held for ever", || {
                !self.holds.load(Ordering::SeqCst)
            });
        }
        std::thread::sleep(Duration::from_millis(2));
        self.in_progress.fetch_sub(1, Ordering::SeqCst);
        Ok(1)
    }
    fn save(&self) -> SavedDevice {
        SavedDevice::Rng
    }
    fn restore(&self, _saved: &SavedDevice) -> Result<(), String> {
        Ok(())
    }
}

fn await_that(what: &str, mut is_so: impl FnMut() -> bool) {
    let began = Instant::now();
    while !is_so() {
        assert!(began.elapsed() < PATIENCE, "{what}");
        std::thread::yield_now();
    }
}

/// Offers all that the queue holds, each chain of its own, and rings.
fn fill(rig: &mut Rig) {
    for head in 0..SIZE {
        rig.descriptor(head, DATA, 8, driver::WRITE, 0);
        rig.offer(head);
    }
    rig.set(DOORBELL, &[0, 0]);
}

/// Takes what was given back until it is everything.
fn take_all(rig: &mut Rig, mut heads: Vec<u32>) {
    await_that("chains are not given back", || {
        heads.extend(rig.used().iter().map(|(head, _)| *head));
        heads.len() >= usize::from(SIZE)
    });
    heads.sort_unstable();
    assert_eq!(heads, (0..u32::from(SIZE)).collect::<Vec<_>>());
}

#[test]
fn requests_that_take_long_are_under_way_together_and_each_is_given_back_once() {
    let far = Arc::new(Far::default());
    let mut rig = Rig::new(far.clone());
    rig.start();
    let worker = worker::start(&rig.device, 1).unwrap().remove(0);
    for _ in 0..20 {
        fill(&mut rig);
        take_all(&mut rig, Vec::new());
    }
    assert_eq!(far.most.load(Ordering::SeqCst), WORKERS);

    // A pause in the midst of them: what had begun is given back, and no more.
    far.fill_and_hold(&mut rig);
    rig.gate.close(true);
    far.holds.store(false, Ordering::SeqCst);
    rig.gate.drain_io(PATIENCE, true).unwrap();
    assert_eq!(
        far.in_progress.load(Ordering::SeqCst),
        0,
        "drained under a request"
    );
    let back: Vec<u32> = rig.used().iter().map(|(head, _)| *head).collect();
    assert_eq!(half(&rig, USED), 0, "doorbells are spared and nobody is at work");
    rig.gate.open(u64::MAX).unwrap();
    take_all(&mut rig, back);

    // A reset in the midst of them is done when the last has ended.
    far.fill_and_hold(&mut rig);
    rig.set(20, &[0]);
    far.holds.store(false, Ordering::SeqCst);
    await_that("no reset", || rig.status() == 0);
    assert_eq!(far.in_progress.load(Ordering::SeqCst), 0, "reset under a request");
    rig.start();
    fill(&mut rig);
    take_all(&mut rig, Vec::new());
    rig.device.remove();
    worker.join().unwrap();
}

/// A device whose lease ends under its first request, and is renewed when its worker has passed over the next one.
#[derive(Default)]
struct Renewed {
    gate: OnceLock<Arc<IoGate>>,
    looks: AtomicUsize,
}

impl Device for Renewed {
    fn id(&self) -> u16 {
        4
    }
    fn features(&self) -> u64 {
        0
    }
    fn queues(&self) -> &'static [u16] {
        &[64, 64]
    }
    fn read_config(&self, _offset: usize, _data: &mut [u8]) {}
    fn batch(&self, queue: usize) -> usize {
        // Asked before each look at a queue: the second time that it is the turn of the second queue, the first has just been passed over.
        if queue == 1
            && let Some(gate) = self.gate.get()
            && self.looks.fetch_add(1, Ordering::SeqCst) == 1
        {
            gate.open(u64::MAX).unwrap();
        }
        1
    }
    fn serve(
        &self,
        _queue: usize,
        _chain: &Chain,
        _memory: &Mapped,
        _features: u64,
        _permit: &IoPermit<'_>,
    ) -> Result<u32, DriverError> {
        if self.looks.load(Ordering::SeqCst) == 0 {
            self.gate.get().unwrap().open(1).unwrap();
        }
        Ok(1)
    }
    fn save(&self) -> SavedDevice {
        SavedDevice::Rng
    }
    fn restore(&self, _saved: &SavedDevice) -> Result<(), String> {
        Ok(())
    }
}

#[test]
fn what_was_passed_over_as_a_lease_ended_is_served_when_it_is_renewed_in_the_same_moment() {
    let renewed = Arc::new(Renewed::default());
    let mut rig = Rig::new(renewed.clone());
    rig.start();
    renewed
        .gate
        .set(rig.gate.clone())
        .unwrap_or_else(|_| unreachable!());
    let worker = worker::start(&rig.device, 1).unwrap().remove(0);
    // More than once: a worker that was rung for more often than it slept looks again for nothing.
    for _ in 0..50 {
        await_that("it wants no doorbell", || half(&rig, USED) == 0);
        renewed.looks.store(0, Ordering::SeqCst);
        fill(&mut rig);
        take_all(&mut rig, Vec::new());
        assert!(renewed.looks.load(Ordering::SeqCst) > 1, "no lease was renewed");
    }
    rig.device.remove();
    worker.join().unwrap();
}
