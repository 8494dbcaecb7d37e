//! The pending requests of a connection, and the parser for replies, without IO.
//!
//! The reader of the connection gets the buffer for the next bytes ([`Replies::buffer`]) and reports how many arrived
//! ([`Replies::received`]). The data of a reply has the requested length and its own buffer, so a server
//! cannot make the client store more than was requested.

use std::collections::BTreeMap;
use std::io;

use super::wire::{REPLY, REPLY_BYTES, SHUTTING_DOWN, take};

/// A server's reply: the data, or its error number, which is that of the Linux kernel.
pub type Reply = Result<Vec<u8>, u32>;

/// A protocol violation of the server: nothing that follows on this connection can be parsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProtocolError(pub String);

enum PendingRequest {
    /// Its reply has this many bytes of data; whether a caller still waits for it.
    Waiting(u32, bool),
    Done(Reply),
}

/// The requests of a connection without a reply, or whose reply was not fetched.
#[derive(Default)]
pub struct PendingRequests {
    last: u64,
    requests: BTreeMap<u64, PendingRequest>,
}

impl PendingRequests {
    /// Adds a request whose reply has this many bytes of data. Returns its cookie, which is unique.
    pub fn begin(&mut self, reply_bytes: u32) -> u64 {
        self.last += 1;
        self.requests
            .insert(self.last, PendingRequest::Waiting(reply_bytes, true));
        self.last
    }

    /// The caller has stopped waiting; the reply may still arrive.
    pub fn abandon(&mut self, cookie: u64) {
        match self.requests.get_mut(&cookie) {
            Some(PendingRequest::Waiting(_, is_awaited)) => *is_awaited = false,
            _ => drop(self.requests.remove(&cookie)),
        }
    }

    /// Removes a request that was never sent.
    pub(super) fn remove(&mut self, cookie: u64) {
        self.requests.remove(&cookie);
    }

    /// Returns the reply once, if it has arrived.
    pub fn take(&mut self, cookie: u64) -> Option<Reply> {
        match self.requests.remove(&cookie)? {
            PendingRequest::Done(reply) => Some(reply),
            waits => {
                self.requests.insert(cookie, waits);
                None
            }
        }
    }

    /// The connection is lost, with all its requests.
    pub fn clear(&mut self) {
        self.requests.clear();
    }

    fn reply_bytes(&self, cookie: u64) -> Result<u32, ProtocolError> {
        match self.requests.get(&cookie) {
            Some(PendingRequest::Waiting(reply_bytes, _)) => Ok(*reply_bytes),
            Some(PendingRequest::Done(_)) => Err(ProtocolError(format!("answered request {cookie} twice"))),
            None => Err(ProtocolError(format!(
                "answered request {cookie}, which was never sent"
            ))),
        }
    }

    fn complete(&mut self, cookie: u64, reply: Reply) {
        if matches!(
            self.requests.get(&cookie),
            Some(PendingRequest::Waiting(_, false))
        ) {
            self.requests.remove(&cookie);
        } else {
            self.requests.insert(cookie, PendingRequest::Done(reply));
        }
    }
}

/// Parses the replies of a connection.
#[derive(Default)]
pub struct Replies {
    head: [u8; REPLY_BYTES],
    /// Number of bytes received of the header, or of the data.
    filled: usize,
    data: Option<(u64, Vec<u8>)>,
}

impl Replies {
    /// The buffer for the next bytes, never empty.
    pub fn buffer(&mut self) -> &mut [u8] {
        match &mut self.data {
            Some((_, data)) => &mut data[self.filled..],
            None => &mut self.head[self.filled..],
        }
    }

    /// This many bytes were received. Returns the cookie of the reply that they completed, if any.
    ///
    /// # Errors
    /// See [`ProtocolError`].
    pub fn received(
        &mut self,
        bytes: usize,
        pending: &mut PendingRequests,
    ) -> Result<Option<u64>, ProtocolError> {
        self.filled += bytes;
        if !self.buffer().is_empty() {
            return Ok(None);
        }
        self.filled = 0;
        if let Some((cookie, data)) = self.data.take() {
            pending.complete(cookie, Ok(data));
            return Ok(Some(cookie));
        }
        let mut head = &self.head[..];
        let magic = take(&mut head).map(u32::from_be_bytes);
        let error = take(&mut head).map_or(0, u32::from_be_bytes);
        let cookie = take(&mut head).map_or(0, u64::from_be_bytes);
        if magic != Some(REPLY) {
            return Err(ProtocolError(
                "sent a reply that is not a simple reply".to_owned(),
            ));
        }
        let reply_bytes = pending.reply_bytes(cookie)?;
        match (
            error,
            usize::try_from(reply_bytes).expect("a request's data is bounded"),
        ) {
            // The request is sent again on the next connection.
            (SHUTTING_DOWN, _) => return Err(ProtocolError("is shutting down".to_owned())),
            (0, 0) => pending.complete(cookie, Ok(Vec::new())),
            (0, reply_bytes) => {
                self.data = Some((cookie, vec![0; reply_bytes]));
                return Ok(None);
            }
            (error, _) => pending.complete(cookie, Err(error)),
        }
        Ok(Some(cookie))
    }
}

/// Converts a server's error number.
pub fn failed(error: u32) -> io::Error {
    io::Error::from_raw_os_error(i32::try_from(error).unwrap_or(libc::EIO))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn reply(cookie: u64, error: u32, data: &[u8]) -> Vec<u8> {
        let head = [REPLY.to_be_bytes(), error.to_be_bytes()].concat();
        [&head[..], &cookie.to_be_bytes(), data].concat()
    }

    /// Feeds `stream` in pieces of at most `piece` bytes.
    fn feed(
        mut stream: &[u8],
        piece: usize,
        replies: &mut Replies,
        pending: &mut PendingRequests,
    ) -> Result<(), ProtocolError> {
        while !stream.is_empty() {
            let room = replies.buffer();
            assert!(!room.is_empty());
            let now = room.len().min(piece).min(stream.len());
            room[..now].copy_from_slice(&stream[..now]);
            stream = &stream[now..];
            replies.received(now, pending)?;
        }
        Ok(())
    }

    #[test]
    fn replies_are_matched_to_requests_in_any_order_and_fragmentation() {
        for piece in [1, 3, 16, 4096] {
            let (mut replies, mut pending) = (Replies::default(), PendingRequests::default());
            let [read, write, bad, forgotten] = [5, 0, 9, 3].map(|reply_bytes| pending.begin(reply_bytes));
            pending.abandon(forgotten);
            let stream = [
                reply(bad, 5, b""),
                reply(write, 0, b""),
                reply(forgotten, 0, b"old"),
                reply(read, 0, b"hello"),
            ]
            .concat();
            assert_eq!(pending.take(read), None);
            feed(&stream, piece, &mut replies, &mut pending).unwrap();
            assert_eq!(pending.take(read), Some(Ok(b"hello".to_vec())));
            assert_eq!(pending.take(write), Some(Ok(Vec::new())));
            assert_eq!(pending.take(bad), Some(Err(5)));
            assert_eq!(pending.take(forgotten), None);
            assert!(
                pending.requests.is_empty(),
                "a reply that nobody waits for is not kept"
            );
        }
    }

    #[test]
    fn an_invalid_reply_ends_the_connection() {
        for (stream, why) in [
            (reply(7, 0, b""), "never sent"),
            ([reply(1, 0, b""), reply(1, 0, b"")].concat(), "twice"),
            (reply(1, SHUTTING_DOWN, b""), "shutting down"),
            (vec![0; 16], "not a simple reply"),
        ] {
            let (mut replies, mut pending) = (Replies::default(), PendingRequests::default());
            pending.begin(0);
            let ProtocolError(said) = feed(&stream, 16, &mut replies, &mut pending).unwrap_err();
            assert!(said.contains(why), "{said}");
        }
    }

    proptest! {
        #[test]
        fn a_hostile_server_cannot_send_more_than_was_requested(
            reply_bytes in proptest::collection::vec(0..5000_u32, 1..8),
            stream in proptest::collection::vec(prop_oneof![
                (0..10_u64, 0..3_u32, proptest::collection::vec(any::<u8>(), 0..64)).prop_map(|(cookie, error, data)| reply(cookie, error, &data)),
                proptest::collection::vec(any::<u8>(), 0..64),
            ], 0..40),
            piece in 1..100_usize,
        ) {
            let (mut replies, mut pending) = (Replies::default(), PendingRequests::default());
            for reply_bytes in &reply_bytes {
                pending.begin(*reply_bytes);
            }
            let _ = feed(&stream.concat(), piece, &mut replies, &mut pending);
            let kept = |call: &PendingRequest| match call { PendingRequest::Done(Ok(data)) => data.len(), _ => 0 };
            let kept: usize = pending.requests.values().map(kept).sum();
            prop_assert!(kept + replies.buffer().len() <= reply_bytes.iter().sum::<u32>() as usize + REPLY_BYTES);
            prop_assert!(pending.requests.len() <= reply_bytes.len());
        }
    }
}
