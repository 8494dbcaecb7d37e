//! A PS/2 keyboard behind an 8042 controller, without a mouse. Pure.
//!
//! Keys are named by their scan codes of set 1, as in `KeyEvent`. The keyboard does not repeat a key that is held: the
//! viewer's own keyboard does.

use std::collections::VecDeque;

use drover_proto::v1::KeyboardSave;

use crate::devices::saved::narrow;

/// Data from and to controller and keyboard.
pub const DATA: u16 = 0x60;
/// Commands to the controller, and its status.
pub const COMMAND: u16 = 0x64;
/// The interrupt line.
pub const IRQ: u8 = 1;

/// In the status.
const OUTPUT_FULL: u8 = 0x01;
const UNLOCKED: u8 = 0x10;
/// In the configuration byte; `TESTED` also in the status.
const INTERRUPTS: u8 = 0x01;
const TESTED: u8 = 0x04;
const KEYBOARD_OFF: u8 = 0x10;
const MOUSE_OFF: u8 = 0x20;
const TRANSLATES: u8 = 0x40;

/// Commands of the controller that take an argument.
const WRITE_CONFIG: u8 = 0x60;
const WRITE_OUTPUT_PORT: u8 = 0xd1;
const ECHO_AS_KEYBOARD: u8 = 0xd2;
const WRITE_TO_MOUSE: u8 = 0xd4;
/// Commands of the keyboard that take an argument.
const SET_LEDS: u8 = 0xed;
const SCAN_SET: u8 = 0xf0;
const SET_REPEAT: u8 = 0xf3;

const ACK: u8 = 0xfa;
const RESEND: u8 = 0xfe;
const EXTENDED: u8 = 0xe0;
const PAUSE: u8 = 0xc6;

const REPLIES_MAX: usize = 16;
/// Unread bytes from which on no key is pressed. The rest of the queue has room to release every key.
const CODES_BUSY: usize = 1024;
const CODES_MAX: usize = 2048;
/// After this many scan codes in a row the status shows an empty buffer once, as between two bytes of a real keyboard. Linux
/// and SeaBIOS take a controller for broken if its buffer is not empty after 16 bytes.
const BURST_MAX: u8 = 8;

/// The scan codes of set 2, by those of set 1.
const SET_2: [u8; 128] = *b"\x00\x76\x16\x1e\x26\x25\x2e\x36\x3d\x3e\x46\x45\x4e\x55\x66\x0d\
\x15\x1d\x24\x2d\x2c\x35\x3c\x43\x44\x4d\x54\x5b\x5a\x14\x1c\x1b\
\x23\x2b\x34\x33\x3b\x42\x4b\x4c\x52\x0e\x12\x5d\x1a\x22\x21\x2a\
\x32\x31\x3a\x41\x49\x4a\x59\x7c\x11\x29\x58\x05\x06\x04\x0c\x03\
\x0b\x83\x0a\x01\x09\x77\x7e\x6c\x75\x7d\x7b\x6b\x73\x74\x79\x69\
\x72\x7a\x70\x71\x84\x60\x61\x78\x07\x0f\x17\x1f\x27\x2f\x37\x3f\
\x47\x4f\x56\x5e\x08\x10\x18\x20\x28\x30\x38\x40\x48\x50\x57\x6f\
\x13\x19\x39\x51\x53\x5c\x5f\x62\x63\x64\x65\x67\x68\x6a\x6d\x6e";

/// The controller and its keyboard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keyboard {
    config: u8,
    /// The commands that wait for their argument; 0: none.
    controller_command: u8,
    keyboard_command: u8,
    scanning: bool,
    scan_set: u8,
    /// Answers to commands, which are read before any scan code.
    replies: VecDeque<u8>,
    codes: VecDeque<u8>,
    last_read: u8,
    /// Scan codes that were read since the status showed an empty buffer.
    burst: u8,
}

impl Default for Keyboard {
    fn default() -> Self {
        Self {
            config: INTERRUPTS | MOUSE_OFF | TRANSLATES,
            controller_command: 0,
            keyboard_command: 0,
            scanning: true,
            scan_set: 2,
            replies: VecDeque::new(),
            codes: VecDeque::new(),
            last_read: 0,
            burst: 0,
        }
    }
}

impl Keyboard {
    fn has_output(&self) -> bool {
        !self.replies.is_empty() || (!self.codes.is_empty() && self.config & KEYBOARD_OFF == 0)
    }

    /// Whether the interrupt line is raised.
    pub fn interrupts(&self) -> bool {
        self.has_output() && self.config & INTERRUPTS != 0
    }

    /// Whether the next status shows an empty buffer, whatever it holds.
    pub fn pauses(&self) -> bool {
        self.replies.is_empty() && self.burst >= BURST_MAX
    }

    /// The guest reads the status.
    pub fn status(&mut self) -> u8 {
        let status = UNLOCKED | (self.config & TESTED);
        if self.has_output() && !self.pauses() {
            return status | OUTPUT_FULL;
        }
        self.burst = 0;
        status
    }

    /// The guest reads the next byte, or the last one again.
    pub fn read_data(&mut self) -> u8 {
        if self.has_output() {
            self.burst = self.burst.saturating_add(self.replies.is_empty().into());
            let next = self.replies.pop_front().or_else(|| self.codes.pop_front());
            self.last_read = next.unwrap_or_default();
        }
        if !self.has_output() {
            self.burst = 0;
        }
        self.last_read
    }

    fn reply(&mut self, bytes: &[u8]) {
        self.replies.extend(bytes);
        self.replies.truncate(REPLIES_MAX);
    }

    /// The guest sends a command to the controller. Returns whether it resets the machine.
    pub fn command(&mut self, command: u8) -> bool {
        self.controller_command = 0;
        match command {
            0x20 => self.reply(&[self.config]),
            WRITE_CONFIG | WRITE_OUTPUT_PORT..=WRITE_TO_MOUSE => self.controller_command = command,
            0xa7 => self.config |= MOUSE_OFF,
            0xa8 => self.config &= !MOUSE_OFF,
            // Tests of the mouse's port, of the controller, and of the keyboard's port.
            0xa9 => self.reply(&[0x02]),
            0xaa => {
                self.config |= TESTED;
                self.reply(&[0x55]);
            }
            0xab => self.reply(&[0x00]),
            0xad => self.config |= KEYBOARD_OFF,
            0xae => self.config &= !KEYBOARD_OFF,
            // The input port, and the output port: no reset, and address line 20 is on.
            0xc0 => self.reply(&[0x80]),
            0xd0 => self.reply(&[0x03]),
            // Pulses the lines of the output port whose bits are 0.
            0xf0..=0xff => return command & 1 == 0,
            _ => {}
        }
        false
    }

    /// The guest writes the data port. Returns whether it resets the machine.
    pub fn write_data(&mut self, byte: u8) -> bool {
        match std::mem::take(&mut self.controller_command) {
            0 => {
                self.config &= !KEYBOARD_OFF;
                self.write_keyboard(byte);
            }
            WRITE_CONFIG => self.config = byte,
            WRITE_OUTPUT_PORT => return byte & 1 == 0,
            ECHO_AS_KEYBOARD => self.reply(&[byte]),
            _ => {}
        }
        false
    }

    fn write_keyboard(&mut self, byte: u8) {
        let translates = self.config & TRANSLATES != 0;
        match (std::mem::take(&mut self.keyboard_command), byte) {
            (SCAN_SET, 0) => match (translates, self.scan_set) {
                (false, set) => self.reply(&[ACK, set]),
                (true, 1) => self.reply(&[ACK, 0x43]),
                (true, _) => self.reply(&[ACK, 0x41]),
            },
            (SCAN_SET, 1 | 2) => {
                self.scan_set = byte;
                self.reply(&[ACK]);
            }
            (SCAN_SET, _) => self.reply(&[RESEND]),
            (SET_LEDS | SET_REPEAT, _) => self.reply(&[ACK]),
            (_, SET_LEDS | SCAN_SET | SET_REPEAT) => {
                self.keyboard_command = byte;
                self.reply(&[ACK]);
            }
            // Echo, and identify.
            (_, 0xee) => self.reply(&[0xee]),
            (_, 0xf2) => self.reply(&[ACK, 0xab, if translates { 0x41 } else { 0x83 }]),
            // Enable, disable, and defaults.
            (_, 0xf4..=0xf6) => {
                self.scanning = byte != 0xf5;
                self.codes.clear();
                self.reply(&[ACK]);
            }
            // Reset.
            (_, 0xff) => {
                (self.scanning, self.scan_set) = (true, 2);
                self.codes.clear();
                self.reply(&[ACK, 0xaa]);
            }
            _ => self.reply(&[RESEND]),
        }
    }

    /// Whether the guest has so much to read that no key may be pressed.
    pub fn is_busy(&self) -> bool {
        self.codes.len() >= CODES_BUSY
    }

    fn push_code(&mut self, code: u8, down: bool) {
        if self.config & TRANSLATES != 0 || self.scan_set == 1 {
            return self.codes.push_back(if down { code } else { code | 0x80 });
        }
        self.codes.extend((!down).then_some(0xf0));
        self.codes.push_back(SET_2[usize::from(code)]);
    }

    /// Presses or releases a key.
    pub fn key(&mut self, code: u8, down: bool) {
        match (self.scanning, code, down) {
            // Pause sends nothing when it is released.
            (false, ..) | (_, PAUSE, false) => {}
            (_, PAUSE, true) => {
                for down in [true, false] {
                    self.codes.push_back(0xe1);
                    self.push_code(0x1d, down);
                    self.push_code(0x45, down);
                }
            }
            _ => {
                self.codes.extend((code >= 0x80).then_some(EXTENDED));
                self.push_code(code & 0x7f, down);
            }
        }
        self.codes.truncate(CODES_MAX);
    }

    /// Its state.
    pub fn save(&self) -> KeyboardSave {
        KeyboardSave {
            config: self.config.into(),
            controller_command: self.controller_command.into(),
            keyboard_command: self.keyboard_command.into(),
            scanning: self.scanning,
            scan_set: self.scan_set.into(),
            replies: self.replies.iter().copied().collect(),
            codes: self.codes.iter().copied().collect(),
            last_read: self.last_read.into(),
        }
    }

    /// A saved keyboard, if it is valid.
    pub fn saved(saved: &KeyboardSave) -> Result<Self, String> {
        let (replies, codes) = (saved.replies.len(), saved.codes.len());
        if replies > REPLIES_MAX || codes > CODES_MAX {
            return Err(format!(
                "the keyboard has {replies} bytes of replies and {codes} of scan codes, at most {REPLIES_MAX} and {CODES_MAX} are allowed"
            ));
        }
        Ok(Self {
            config: narrow("keyboard.config", saved.config)?,
            controller_command: narrow("keyboard.controller_command", saved.controller_command)?,
            keyboard_command: narrow("keyboard.keyboard_command", saved.keyboard_command)?,
            scanning: saved.scanning,
            scan_set: narrow("keyboard.scan_set", saved.scan_set)?,
            replies: saved.replies.clone().into(),
            codes: saved.codes.clone().into(),
            last_read: narrow("keyboard.last_read", saved.last_read)?,
            burst: 0,
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Reads as a guest does, until nothing is left.
    pub(crate) fn drain(keyboard: &mut Keyboard) -> Vec<u8> {
        std::iter::from_fn(|| keyboard.has_output().then(|| keyboard.read_data())).collect()
    }

    #[test]
    fn keys_come_in_set_1_unless_the_guest_turns_translation_off() {
        let mut keyboard = Keyboard::default();
        let press = |keyboard: &mut Keyboard| {
            for code in [0x1e, 0xd3, PAUSE] {
                keyboard.key(code, true);
                keyboard.key(code, false);
            }
            drain(&mut Keyboard::saved(&keyboard.save()).unwrap())
        };
        assert_eq!(
            press(&mut keyboard.clone()),
            b"\x1e\x9e\xe0\x53\xe0\xd3\xe1\x1d\x45\xe1\x9d\xc5"
        );
        keyboard.command(WRITE_CONFIG);
        keyboard.write_data(INTERRUPTS);
        assert_eq!(
            press(&mut keyboard),
            b"\x1c\xf0\x1c\xe0\x71\xe0\xf0\x71\xe1\x14\x77\xe1\xf0\x14\xf0\x77"
        );
    }

    #[test]
    fn replies_overtake_keys_which_wait_while_the_keyboard_is_off() {
        let mut keyboard = Keyboard::default();
        keyboard.key(0x1e, true);
        keyboard.command(0xad);
        assert!(!keyboard.interrupts());
        keyboard.command(0xaa);
        assert_eq!(drain(&mut keyboard), [0x55]);
        keyboard.write_data(0xf2);
        assert!(keyboard.interrupts());
        assert_eq!(drain(&mut keyboard), [ACK, 0xab, 0x41, 0x1e]);
    }

    #[test]
    fn a_driver_that_flushes_a_long_queue_finds_it_empty_in_between() {
        let mut keyboard = Keyboard::default();
        (0..20).for_each(|_| keyboard.key(0x1c, true));
        let mut flush = || {
            std::iter::from_fn(|| (keyboard.status() & OUTPUT_FULL != 0).then(|| keyboard.read_data()))
                .count()
        };
        assert_eq!([flush(), flush(), flush(), flush()], [8, 8, 4, 0]);
    }

    #[test]
    fn only_the_reset_line_resets() {
        let mut keyboard = Keyboard::default();
        assert!(!keyboard.command(0xff) && keyboard.command(0xfe));
        for (port, resets) in [(0xdf, false), (0xde, true)] {
            keyboard.command(WRITE_OUTPUT_PORT);
            assert_eq!(keyboard.write_data(port), resets);
        }
    }
}
