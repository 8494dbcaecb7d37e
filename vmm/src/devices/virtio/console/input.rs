//! Console input that its driver has not received yet, and whether there is a driver that accepts any. Pure.

use std::collections::VecDeque;

/// Most bytes that wait for the driver, as for the serial port.
pub const INPUT_BYTES_MAX: usize = 4096;

/// The input of a console.
#[derive(Debug, Default)]
pub struct Input {
    waiting: VecDeque<u8>,
    accepts_input: bool,
}

impl Input {
    /// Restores saved input. An error describes what is malformed.
    pub fn saved(waiting: &[u8], accepts_input: bool) -> Result<Self, String> {
        if waiting.len() > INPUT_BYTES_MAX {
            return Err(format!(
                "the saved console input has {} bytes, at most {INPUT_BYTES_MAX} are allowed",
                waiting.len()
            ));
        }
        Ok(Self {
            waiting: waiting.iter().copied().collect(),
            accepts_input,
        })
    }

    /// Whether the driver accepts input: it has provided a buffer since it started.
    pub fn accepts_input(&self) -> bool {
        self.accepts_input
    }

    /// The driver has provided a buffer.
    pub fn on_buffer_provided(&mut self) {
        self.accepts_input = true;
    }

    /// The driver is gone. Pending input waits for the next one.
    pub fn forget_driver(&mut self) {
        self.accepts_input = false;
    }

    /// Whether no input is pending.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Queues as much of `bytes` as fits, and returns how much; none without a driver that accepts input.
    pub fn write_input(&mut self, bytes: &[u8]) -> Option<usize> {
        if !self.accepts_input {
            return None;
        }
        let room = INPUT_BYTES_MAX - self.waiting.len();
        let taken = &bytes[..bytes.len().min(room)];
        self.waiting.extend(taken);
        Some(taken.len())
    }

    /// The oldest bytes, at most `max`, which stay.
    pub fn oldest(&self, max: usize) -> Vec<u8> {
        self.waiting.iter().take(max).copied().collect()
    }

    /// The driver has received this many of the oldest bytes.
    pub fn give(&mut self, count: usize) {
        self.waiting.drain(..count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_is_refused_without_a_driver_and_beyond_the_limit() {
        let mut input = Input::default();
        assert_eq!(input.write_input(b"x"), None);
        input.on_buffer_provided();
        assert_eq!(
            input.write_input(&[b'x'; INPUT_BYTES_MAX - 1]),
            Some(INPUT_BYTES_MAX - 1)
        );
        assert_eq!(input.write_input(b"yz"), Some(1));
        assert_eq!(input.write_input(b"z"), Some(0), "full is not the same as deaf");
        input.give(INPUT_BYTES_MAX - 1);
        assert_eq!(input.oldest(9), b"y");
    }

    #[test]
    fn pending_input_is_kept_for_the_next_driver() {
        let mut input = Input::default();
        input.on_buffer_provided();
        input.write_input(b"abc");
        input.give(1);
        input.forget_driver();
        assert_eq!(input.write_input(b"d"), None);
        input.on_buffer_provided();
        assert_eq!(input.write_input(b"e"), Some(1));
        assert_eq!(input.oldest(9), b"bce");
    }

    #[test]
    fn saved_input_has_a_limit() {
        let input = Input::saved(&[b'x'; INPUT_BYTES_MAX], true).unwrap();
        assert!(input.accepts_input() && input.oldest(usize::MAX).len() == INPUT_BYTES_MAX);
        assert!(Input::saved(&[b'x'; INPUT_BYTES_MAX + 1], true).is_err());
    }
}
