//! What a worker needs from a device whose requests complete later.

use std::io;
use std::time::Duration;

use vmm_sys_util::eventfd::EventFd;

use super::queue::{Chain, DriverError};
use crate::run::gate::IoPermit;

/// A chain that was popped.
#[derive(Debug)]
pub struct Request {
    /// Its queue.
    pub queue: usize,
    /// The features that the driver has accepted.
    pub features: u64,
    /// The chain.
    pub chain: Chain,
}

/// How a request has left a [`Pipeline`].
pub enum Completion {
    /// It was served, with this many bytes written to its buffers.
    Served(Result<u32, DriverError>),
    /// It has to be served by a thread that may wait.
    NeedsThread,
}

/// The requests in flight of one worker. The worker holds a permit as long as there are any.
pub trait Pipeline {
    /// Whether it takes another request.
    fn has_room(&self) -> bool;
    /// Whether it has no request.
    fn is_idle(&self) -> bool;
    /// Whether polling for its next completion would speed the guest up.
    fn is_worth_polling(&self) -> bool;
    /// Prepares a request, or returns it if it needs a thread that may wait.
    fn add(&mut self, request: Request) -> Result<(), Request>;
    /// Sets whether pages of the guest's memory may still be on another host. Until the first call, they may.
    fn set_post_copy(&mut self, _is_active: bool) {}
    /// Starts the prepared requests, if `permit` still allows that.
    fn submit(&mut self, permit: &IoPermit<'_>);
    /// The lease has ended: withdraws the requests that have not reached the storage.
    fn cancel(&mut self);
    /// A request that has ended.
    fn next_completion(&mut self) -> Option<(Request, Completion)>;
    /// Waits for a completion, for `wake_event`, or for `timeout`. Returns whether it has read the event.
    fn wait(&mut self, wake_event: &EventFd, timeout: Option<Duration>) -> io::Result<bool>;
}
