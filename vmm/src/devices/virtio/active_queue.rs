//! An enabled queue: workers pop chains from it and return them, under a lock of its own that is held briefly.
//!
//! The registers ([`super::transport`]) define where a queue is and whether its device is active; its position is
//! kept here, from enabling the queue until the device is reset.
//!
//! **Notifications are enabled whenever no worker is active.** A worker that pops a chain disables them; before it
//! sleeps it enables them and checks the queue once more ([`super::notify`]). So the driver of a sleeping worker, a
//! paused VM or a saved state always sends notifications, also to a VMM that never disables them. There is one
//! exception: with `EVENT_IDX`, a queue whose chains are waiting for incoming data needs none, since more chains
//! would change nothing.

use std::sync::{Mutex, MutexGuard};

use super::notify::Notify;
use super::queue::{Chain, DriverError, Fit, Queue};
use super::{F_EVENT_INDEX, Placed, RxSource};
use crate::memory::Mapped;

#[derive(Default)]
struct State {
    queue: Queue,
    /// The features that its driver has accepted.
    features: u64,
    /// Chains may be popped.
    open: bool,
    notify: Notify,
    /// The index of available chains at the last check: as long as there are chains before it, no new check is
    /// needed.
    checked_index: u16,
    /// At the last check chains were waiting for incoming data.
    no_input: bool,
    /// Chains that were popped and not returned.
    in_progress: u32,
    /// A reset is pending: chains are not returned any more.
    resetting: bool,
    /// The used index that the driver can see.
    published: u16,
}

/// Result of popping a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PopResult {
    /// A chain was popped; its driver has accepted these features.
    Chain(u64),
    /// There is none.
    Empty,
    /// There is no incoming data, but chains are waiting for it.
    NoInput,
}

/// An enabled queue.
#[derive(Default)]
pub struct ActiveQueue(Mutex<State>);

impl ActiveQueue {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no holder of a queue's lock panics")
    }

    /// Applies the registers; `works`: whether chains may be popped.
    pub fn update(&self, queue: &Queue, works: bool, features: u64) {
        let mut state = self.state();
        if queue.enabled && !state.queue.enabled {
            state.begin(queue);
        }
        if works && !state.open {
            state.features = features;
            let (event_index, used) = (features & F_EVENT_INDEX != 0, state.queue.next_used);
            state.notify = Notify::new(event_index, used);
        }
        state.open = works && state.queue.enabled;
    }

    /// Restores the position of a saved queue.
    pub fn restore(&self, queue: &Queue) {
        let mut state = self.state();
        *state = State::default();
        if queue.enabled {
            state.begin(queue);
        }
    }

    /// The next entries of the available and of the used ring.
    pub fn progress(&self) -> (u16, u16) {
        let state = self.state();
        (state.queue.next_available, state.queue.next_used)
    }

    /// The device is about to be reset: no chain is popped or returned from now on. Returns whether none is in
    /// progress.
    pub fn stop(&self) -> bool {
        let mut state = self.state();
        (state.open, state.resetting) = (false, true);
        state.in_progress == 0
    }

    /// Resets everything.
    pub fn reset(&self) {
        *self.state() = State::default();
    }

    /// Pops the next chain into `chain`, which is empty; for a queue with an rx source, chains large enough for the
    /// incoming data.
    pub fn pop(
        &self,
        memory: &Mapped,
        rx_source: Option<&dyn RxSource>,
        chain: &mut Chain,
    ) -> Result<PopResult, DriverError> {
        let mut state = self.state();
        state.no_input = false;
        if !state.open
            || (state.checked_index == state.queue.next_available && !state.check_available(memory)?)
        {
            return Ok(PopResult::Empty);
        }
        match rx_source.filter(|rx_source| rx_source.is_enabled(state.features)) {
            None => state.queue.pop(memory, chain)?,
            Some(rx_source) => match state.pop_for_input(memory, rx_source, chain)? {
                Fit::Fits => {}
                Fit::NotYet => return Ok(PopResult::Empty),
                Fit::Never => {
                    state.no_input = true;
                    return Ok(PopResult::NoInput);
                }
            },
        }
        let State { queue, notify, .. } = &mut *state;
        notify.disable_notification(&queue.words(memory))?;
        state.in_progress += 1;
        Ok(PopResult::Chain(state.features))
    }

    /// Completes a popped chain: returns it with this many bytes written, unless the driver violated the protocol or
    /// the device is about to be reset. If `published` is none, the driver sees it after the next [`Self::publish`],
    /// together with others; otherwise immediately, and `published` is called then. Returns whether a reset may
    /// proceed now.
    pub fn finish(
        &self,
        memory: &Mapped,
        chain: &Chain,
        served: Result<u32, DriverError>,
        published: Option<impl FnOnce()>,
    ) -> Result<bool, DriverError> {
        let mut state = self.state();
        state.in_progress -= 1;
        if state.resetting {
            return Ok(state.in_progress == 0);
        }
        state.queue.push(memory, chain, served?)?;
        if let Some(published) = published {
            state.publish(memory)?;
            published();
        }
        Ok(false)
    }

    /// Puts a popped chain back, as the next one. Returns whether a reset may proceed now.
    pub fn put_back(&self, memory: &Mapped, chain: &Chain) -> Result<bool, DriverError> {
        let mut state = self.state();
        state.in_progress -= 1;
        if state.resetting {
            return Ok(state.in_progress == 0);
        }
        state.queue.put_back(memory, chain)?;
        Ok(false)
    }

    /// Makes returned chains visible to the driver. Returns whether the driver wants an interrupt for the chains
    /// returned since the last call.
    pub fn publish(&self, memory: &Mapped) -> Result<bool, DriverError> {
        let mut state = self.state();
        if state.resetting || !state.queue.enabled {
            return Ok(false);
        }
        state.publish(memory)?;
        let State { queue, notify, .. } = &mut *state;
        notify.needs_interrupt(&queue.words(memory), queue.next_used)
    }

    /// Enables notifications before the worker sleeps. True: there are unchecked chains already, for which no
    /// notification may come.
    pub fn enable_notification(&self, memory: &Mapped) -> Result<bool, DriverError> {
        let mut state = self.state();
        if !state.open || (state.no_input && state.features & F_EVENT_INDEX != 0) {
            return Ok(false);
        }
        let State {
            queue,
            notify,
            checked_index,
            ..
        } = &mut *state;
        let more = notify.enable_notification(&queue.words(memory), *checked_index)?;
        Ok(more && state.check_available(memory)?)
    }
}

impl State {
    fn begin(&mut self, queue: &Queue) {
        self.queue = queue.clone();
        self.checked_index = queue.next_available;
        self.published = queue.next_used;
    }

    fn publish(&mut self, memory: &Mapped) -> Result<(), DriverError> {
        if self.published != self.queue.next_used {
            self.queue.publish(memory)?;
            self.published = self.queue.next_used;
        }
        Ok(())
    }

    /// Reads how many chains are available. Returns whether there are more than at the last check.
    fn check_available(&mut self, memory: &Mapped) -> Result<bool, DriverError> {
        let checked_index = std::mem::replace(&mut self.checked_index, self.queue.available_index(memory)?);
        Ok(self.checked_index != checked_index)
    }

    /// Pops chains for incoming data. Never: there is none that any chain could hold.
    fn pop_for_input(
        &mut self,
        memory: &Mapped,
        rx_source: &dyn RxSource,
        chain: &mut Chain,
    ) -> Result<Fit, DriverError> {
        if let Some(expected) = rx_source.expected(self.features) {
            self.check_available(memory)?;
            let (mut ahead, wanted) = (self.queue.clone(), (expected.bytes, expected.mergeable));
            // Less room may be enough.
            ahead.pop_fitting(memory, self.checked_index, wanted, chain)?;
            match rx_source.place_next(memory, &chain.writable, self.features) {
                Placed::Bytes(bytes) => {
                    self.queue.pop_filled(chain, bytes);
                    return Ok(Fit::Fits);
                }
                Placed::NoInput => return Ok(Fit::Never),
                Placed::Declined => chain.clear(),
            }
        }
        let Some(incoming) = rx_source.next(self.features) else {
            return Ok(Fit::Never);
        };
        loop {
            let wanted = (incoming.bytes, incoming.mergeable);
            match self
                .queue
                .pop_fitting(memory, self.checked_index, wanted, chain)?
            {
                Fit::NotYet if self.check_available(memory)? => chain.clear(),
                Fit::Never => {
                    rx_source.drop_item();
                    return Ok(Fit::Never);
                }
                fit => return Ok(fit),
            }
        }
    }
}
