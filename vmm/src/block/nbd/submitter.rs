//! Keeps the reads and writes of one queue in flight on a disk's connection.
//!
//! A transfer is sent at most once. If it needs more than one request, or anything to happen first, it completes with
//! `WouldBlock`. Only the queue's thread touches guest memory, and without a lock, because that may wait for a page.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use vmm_sys_util::eventfd::EventFd;

use super::connection::Inbox;
use super::pending::failed;
use super::session::Session;
use super::unflushed::Content;
use super::wire::{CAN_FLUSH, Command, Payload};
use crate::block::submit::{Direction, IN_FLIGHT_MAX, Submitter, Transfer};

/// Most data of one queue's transfers. The VMM holds a copy of it.
pub const IN_FLIGHT_BYTES_MAX: u64 = 4 << 20;

struct Started {
    transfer: Transfer,
    /// Its number among the unflushed writes.
    change: Option<u64>,
}

/// See the [module](self).
pub struct NbdSubmitter {
    session: Arc<Session>,
    inbox: Arc<Inbox>,
    /// By tag.
    started: Vec<Option<Started>>,
    in_flight_bytes: u64,
}

impl NbdSubmitter {
    /// A submitter without transfers.
    pub fn new(session: Arc<Session>) -> io::Result<Self> {
        Ok(Self {
            session,
            inbox: Arc::new(Inbox::new()?),
            started: (0..IN_FLIGHT_MAX).map(|_| None).collect(),
            in_flight_bytes: 0,
        })
    }

    /// Records a transfer and returns its request. `None`: it needs a thread.
    fn start(&mut self, transfer: Transfer) -> Option<(Command, Option<Payload>)> {
        let (tag, at, bytes) = (transfer.tag, transfer.at, transfer.buffers.bytes());
        let (ownership, len) = (&self.session.ownership, u32::try_from(bytes).ok()?);
        if !(1..=self.session.request_bytes_max()).contains(&len)
            || self.in_flight_bytes + bytes > IN_FLIGHT_BYTES_MAX
        {
            return None;
        }
        let mut change = None;
        let request = match transfer.direction {
            Direction::Read => (Command::Read { at, len }, None),
            Direction::Write if self.session.can_write_at_once() => {
                let data = Arc::new(transfer.buffers.to_vec());
                if ownership.export_info().can(CAN_FLUSH) {
                    change = Some(ownership.unflushed().begin(at, Content::Data(data.clone())));
                }
                (Command::Write { at, len }, Some(data))
            }
            Direction::Write => return None,
        };
        self.in_flight_bytes += bytes;
        self.started[tag] = Some(Started { transfer, change });
        Some(request)
    }
}

impl Submitter for NbdSubmitter {
    fn submit(&mut self, transfers: &mut Vec<Transfer>) {
        let mut batch = Vec::with_capacity(transfers.len());
        for transfer in transfers.drain(..) {
            let tag = transfer.tag;
            match self.start(transfer) {
                Some((command, data)) => batch.push((tag, command, data)),
                None => self.inbox.replies().push_back((tag, None)),
            }
        }
        if !batch.is_empty() {
            self.session.client.submit(&self.inbox, batch);
        }
    }

    fn next_completion(&mut self) -> Option<(usize, io::Result<()>)> {
        let (tag, reply) = self.inbox.replies().pop_front()?;
        let result = match reply {
            Some(reply) => reply.map_err(failed),
            None => Err(ErrorKind::WouldBlock.into()),
        };
        if let Some(Started { transfer, change }) = self.started[tag].take() {
            self.in_flight_bytes -= transfer.buffers.bytes();
            if let Some(number) = change {
                self.session
                    .ownership
                    .unflushed()
                    .on_reply(number, result.is_ok());
            }
            if let (Direction::Read, Ok(data)) = (transfer.direction, &result) {
                transfer.buffers.fill(data);
            }
        }
        Some((tag, result.map(drop)))
    }

    fn wait(&mut self, wake_event: &EventFd, timeout: Option<Duration>) -> io::Result<bool> {
        self.session
            .client
            .await_replies(&self.inbox, wake_event, timeout)
    }
}
