//! Requests on a range that carry no data: to trim or to zero it.
//!
//! A server's largest payload limits reads and writes only. A longer range is allowed, but the server may refuse it
//! with `EINVAL` or `EOVERFLOW` if it needs more resources than that payload (the protocol's document, "Size
//! constraints"). So a range is requested as a whole first, and split if it is refused.

use std::io;

/// Splits a range; returns the offset and length of each part.
pub fn parts(at: u64, len: u64, most: u32) -> impl Iterator<Item = (u64, u32)> {
    let most = u64::from(most);
    (0..len.div_ceil(most)).map(move |index| {
        let begins = index * most;
        let len = u32::try_from((len - begins).min(most)).expect("it is at most a u32");
        (at + begins, len)
    })
}

fn is_too_long(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EOVERFLOW))
}

/// Requests a range, or its parts of at most `payload_max` bytes if the server refuses it as a whole.
///
/// # Errors
/// That of the request.
pub fn request_range(
    at: u64,
    len: u32,
    payload_max: u32,
    request: impl Fn(u64, u32) -> io::Result<()>,
) -> io::Result<()> {
    match request(at, len) {
        Err(error) if len > payload_max && is_too_long(&error) => {
            parts(at, len.into(), payload_max).try_for_each(|(at, len)| request(at, len))
        }
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use proptest::prelude::*;

    use super::*;

    /// A server that accepts ranges up to a limit; it keeps those that it has accepted.
    struct Server {
        most: u32,
        error: i32,
        accepted: RefCell<Vec<(u64, u32)>>,
    }

    impl Server {
        fn new(most: u32, error: i32) -> Self {
            Self {
                most,
                error,
                accepted: RefCell::default(),
            }
        }

        fn request(&self, at: u64, len: u32) -> io::Result<()> {
            if len > self.most {
                return Err(io::Error::from_raw_os_error(self.error));
            }
            self.accepted.borrow_mut().push((at, len));
            Ok(())
        }
    }

    #[test]
    fn a_range_is_requested_as_a_whole_where_the_server_accepts_it() {
        let server = Server::new(u32::MAX, libc::EINVAL);
        request_range(512, 1 << 30, 4096, |at, len| server.request(at, len)).unwrap();
        assert_eq!(server.accepted.into_inner(), [(512, 1 << 30)]);
    }

    #[test]
    fn an_error_that_is_not_about_the_length_is_returned_at_once() {
        let server = Server::new(0, libc::ENOSPC);
        let error = request_range(0, 1 << 20, 4096, |at, len| server.request(at, len)).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ENOSPC));
        let server = Server::new(0, libc::EINVAL);
        assert!(request_range(0, 4096, 4096, |at, len| server.request(at, len)).is_err());
    }

    proptest! {
        #[test]
        fn a_refused_range_is_covered_once_by_parts_that_the_server_accepts(
            at in 0_u64..1 << 40,
            len in 1_u32..1 << 30,
            payload_max in 1_u32 << 20..1 << 25,
            overflow in any::<bool>(),
        ) {
            let server = Server::new(payload_max, if overflow { libc::EOVERFLOW } else { libc::EINVAL });
            request_range(at, len, payload_max, |at, len| server.request(at, len)).unwrap();
            let mut end = at;
            for (begins, len) in server.accepted.into_inner() {
                prop_assert_eq!(begins, end);
                end += u64::from(len);
            }
            prop_assert_eq!(end, at + u64::from(len));
        }
    }
}
