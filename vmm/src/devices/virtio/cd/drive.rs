//! The commands of a read-only drive with one data track: those that Linux, udev, OVMF and SeaBIOS send. Pure.
//!
//! Sources: SCSI Primary Commands (SPC-3) and Multimedia Commands (MMC-5). Numbers are big-endian.

use crate::block::cd::BLOCK_BYTES;

/// Blocks of the longest CD, 80 minutes; a larger image is a DVD.
const CD_BLOCKS_MAX: u32 = 80 * 60 * 75;

const TEST_UNIT_READY: u8 = 0x00;
const REQUEST_SENSE: u8 = 0x03;
const INQUIRY: u8 = 0x12;
const MODE_SENSE_6: u8 = 0x1a;
const START_STOP_UNIT: u8 = 0x1b;
const PREVENT_REMOVAL: u8 = 0x1e;
const READ_CAPACITY: u8 = 0x25;
const READ_10: u8 = 0x28;
const READ_TOC: u8 = 0x43;
const GET_CONFIGURATION: u8 = 0x46;
const GET_EVENT_STATUS: u8 = 0x4a;
const READ_DISC_INFORMATION: u8 = 0x51;
const MODE_SENSE_10: u8 = 0x5a;
const REPORT_LUNS: u8 = 0xa0;
const READ_12: u8 = 0xa8;

const DEVICE_TYPE_CD: u8 = 5;
const PROFILE_CD: u8 = 0x08;
const PROFILE_DVD: u8 = 0x10;
const CAPABILITIES_PAGE: u8 = 0x2a;
const ALL_PAGES: u8 = 0x3f;
/// The class of events about the medium, and its bit in a request.
const MEDIA_CLASS: u8 = 4;
const MEDIA_BIT: u8 = 1 << MEDIA_CLASS;
/// A track of data, and the number of the track after the last.
const DATA_TRACK: u8 = 0x14;
const LEAD_OUT: u8 = 0xaa;

/// Why a command has failed: sense key, additional code and qualifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sense(pub [u8; 3]);

impl Sense {
    const NONE: Self = Self([0, 0, 0]);
    const NO_CD: Self = Self([2, 0x3a, 1]);
    const TRAY_OPEN: Self = Self([2, 0x3a, 2]);
    /// The image cannot be read.
    pub const READ_ERROR: Self = Self([3, 0x11, 0]);
    const UNKNOWN_COMMAND: Self = Self([5, 0x20, 0]);
    const OUT_OF_RANGE: Self = Self([5, 0x21, 0]);
    const INVALID_FIELD: Self = Self([5, 0x24, 0]);
    const NO_SUCH_UNIT: Self = Self([5, 0x25, 0]);
    const REMOVAL_PREVENTED: Self = Self([5, 0x53, 2]);
    const CD_CHANGED: Self = Self([6, 0x28, 0]);

    /// The sense data in its fixed format.
    pub fn data(self) -> Vec<u8> {
        let [key, code, qualifier] = self.0;
        vec![
            0x70, 0, key, 0, 0, 0, 0, 10, 0, 0, 0, 0, code, qualifier, 0, 0, 0, 0,
        ]
    }
}

/// What a command returns.
#[derive(Debug, PartialEq, Eq)]
pub enum Answer {
    /// These bytes.
    Data(Vec<u8>),
    /// A part of the image.
    Read {
        /// Its offset.
        at: u64,
        /// Its length.
        bytes: u64,
    },
}

/// The drive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Drive {
    /// Size of the CD; 0: there is none.
    pub blocks: u32,
    /// The guest has opened the tray. The CD stays on it.
    pub tray_open: bool,
    /// The guest has locked the tray.
    pub locked: bool,
    /// The next command is told that the CD may have changed.
    pub attention: bool,
    /// The guest has not fetched the event of a new CD.
    pub new_cd_event: bool,
    /// Nor that of a removed one.
    pub removal_event: bool,
}

/// `body` after its length, which has `bytes` bytes.
fn with_length(bytes: usize, body: &[u8]) -> Vec<u8> {
    [&body.len().to_be_bytes()[size_of::<usize>() - bytes..], body].concat()
}

/// The address of a block: its number, or its time in minutes, seconds and frames.
fn address(block: u32, as_time: bool) -> [u8; 4] {
    if !as_time {
        return block.to_be_bytes();
    }
    let frames = block.saturating_add(150).min(256 * 60 * 75 - 1);
    [0, frames / 75 / 60, frames / 75 % 60, frames % 75].map(|part| part as u8)
}

fn inquiry(cdb: &[u8; 16]) -> Result<Vec<u8>, Sense> {
    match (cdb[1] & 1, cdb[2]) {
        // Removable, SPC-3.
        (0, 0) => Ok([
            &[DEVICE_TYPE_CD, 0x80, 5, 2, 31, 0, 0, 0],
            &b"DROVER  CD-ROM          1.0 "[..],
        ]
        .concat()),
        // The list of pages of vital product data has only itself.
        (1, 0) => Ok(vec![DEVICE_TYPE_CD, 0, 0, 1, 0]),
        _ => Err(Sense::INVALID_FIELD),
    }
}

/// Answers a command for a LUN of the drive's target that has no device (SPC-3, 6.4.2).
pub(super) fn execute_without_unit(cdb: &[u8; 16]) -> Result<Answer, Sense> {
    const NO_DEVICE: u8 = 0x7f;
    if cdb[0] != INQUIRY {
        return Err(Sense::NO_SUCH_UNIT);
    }
    let mut data = inquiry(cdb)?;
    data[0] = NO_DEVICE;
    data.truncate(usize::from(u16::from_be_bytes([cdb[3], cdb[4]])));
    Ok(Answer::Data(data))
}

impl Drive {
    /// A closed drive with a CD of this size.
    pub fn with_blocks(blocks: u32) -> Self {
        Self {
            blocks,
            ..Self::default()
        }
    }

    /// The host takes the CD out, even of a locked drive, and closes the tray with one of this size, or with none.
    pub fn change(&mut self, blocks: u32) {
        self.move_tray(true);
        (self.blocks, self.locked) = (blocks, false);
        self.move_tray(false);
    }

    fn move_tray(&mut self, open: bool) {
        if std::mem::replace(&mut self.tray_open, open) != open && self.blocks > 0 {
            self.removal_event |= open;
            (self.new_cd_event, self.attention) = (!open, !open);
        }
    }

    fn check_ready(&self) -> Result<(), Sense> {
        match (self.tray_open, self.blocks) {
            (true, _) => Err(Sense::TRAY_OPEN),
            (false, 0) => Err(Sense::NO_CD),
            _ => Ok(()),
        }
    }

    /// Executes a command.
    pub fn execute(&mut self, cdb: &[u8; 16]) -> Result<Answer, Sense> {
        let number = |at: usize, bytes: usize| {
            let field = cdb[at..at + bytes].iter();
            field.fold(0, |number, byte| (number << 8) | u64::from(*byte))
        };
        let passes_attention = matches!(
            cdb[0],
            INQUIRY | REPORT_LUNS | GET_CONFIGURATION | GET_EVENT_STATUS
        );
        let is_changed = !passes_attention && std::mem::take(&mut self.attention);
        // The data, and the most of it that the command asks for.
        let (mut data, wanted) = match cdb[0] {
            REQUEST_SENSE if is_changed => (Sense::CD_CHANGED.data(), number(4, 1)),
            _ if is_changed => return Err(Sense::CD_CHANGED),
            REQUEST_SENSE => (
                self.check_ready().err().unwrap_or(Sense::NONE).data(),
                number(4, 1),
            ),
            INQUIRY => (inquiry(cdb)?, number(3, 2)),
            REPORT_LUNS => ([&[0, 0, 0, 8][..], &[0; 12]].concat(), number(6, 4)),
            MODE_SENSE_6 => (with_length(1, &self.mode_page(cdb, 3)?), number(4, 1)),
            MODE_SENSE_10 => (with_length(2, &self.mode_page(cdb, 6)?), number(7, 2)),
            GET_CONFIGURATION => (self.configuration(number(2, 2), cdb[1] & 3 == 2), number(7, 2)),
            GET_EVENT_STATUS => (self.event(cdb)?, number(7, 2)),
            PREVENT_REMOVAL => {
                self.locked = cdb[4] & 1 != 0;
                (Vec::new(), 0)
            }
            START_STOP_UNIT => {
                // Bit 1: the tray moves; bit 0: inwards.
                match cdb[4] {
                    2 if self.locked => return Err(Sense::REMOVAL_PREVENTED),
                    2 | 3 => self.move_tray(cdb[4] == 2),
                    _ => {}
                }
                (Vec::new(), 0)
            }
            TEST_UNIT_READY => self.check_ready().map(|()| (Vec::new(), 0))?,
            READ_CAPACITY => {
                self.check_ready()?;
                (
                    [self.blocks - 1, BLOCK_BYTES as u32]
                        .map(u32::to_be_bytes)
                        .concat(),
                    8,
                )
            }
            READ_TOC => (self.table_of_contents(cdb)?, number(7, 2)),
            READ_DISC_INFORMATION => {
                self.check_ready()?;
                // A complete disc with one session of one track.
                (
                    with_length(2, &[&[0x0e, 1, 1, 1, 1, 0x20][..], &[0; 26]].concat()),
                    number(7, 2),
                )
            }
            READ_10 => return self.read(number(2, 4), number(7, 2)),
            READ_12 => return self.read(number(2, 4), number(6, 4)),
            _ => return Err(Sense::UNKNOWN_COMMAND),
        };
        data.truncate(wanted as usize);
        Ok(Answer::Data(data))
    }

    fn read(&self, first: u64, count: u64) -> Result<Answer, Sense> {
        self.check_ready()?;
        if first + count > u64::from(self.blocks) {
            return Err(Sense::OUT_OF_RANGE);
        }
        Ok(Answer::Read {
            at: first * BLOCK_BYTES,
            bytes: count * BLOCK_BYTES,
        })
    }

    /// The only mode page, after the rest of a header of this size.
    fn mode_page(&self, cdb: &[u8; 16], header_bytes: usize) -> Result<Vec<u8>, Sense> {
        if !matches!(cdb[2] & ALL_PAGES, CAPABILITIES_PAGE | ALL_PAGES) {
            return Err(Sense::INVALID_FIELD);
        }
        let mut page = [0; 22];
        // Reads DVDs, and writes nothing. A tray that the guest can lock and open.
        let mechanism = 0x29 | (u8::from(self.locked) << 1);
        page[..7].copy_from_slice(&[CAPABILITIES_PAGE, 20, 0x08, 0, 0, 0, mechanism]);
        Ok([&vec![0; header_bytes][..], &page].concat())
    }

    /// The features from the one with the number `first` on, or only that one.
    fn configuration(&self, first: u64, is_single: bool) -> Vec<u8> {
        let profile = match self.check_ready() {
            Err(_) => 0,
            Ok(()) if self.blocks > CD_BLOCKS_MAX => PROFILE_DVD,
            Ok(()) => PROFILE_CD,
        };
        let profiles = [PROFILE_DVD, PROFILE_CD].map(|one| [0, one, u8::from(one == profile), 0]);
        // The list of profiles, the core with its SCSI interface, and the removable medium.
        let features: [(u8, &[u8]); 3] = [(0, &profiles.concat()), (1, &[0, 0, 0, 1]), (3, &[0x29, 0, 0, 0])];
        let mut body = vec![0, 0, 0, profile];
        for (number, content) in features {
            if u64::from(number) == first || (!is_single && u64::from(number) > first) {
                // Persistent and current.
                body.extend([0, number, 3]);
                body.extend(with_length(1, content));
            }
        }
        with_length(4, &body)
    }

    /// The next event about the medium, for a guest that polls.
    fn event(&mut self, cdb: &[u8; 16]) -> Result<Vec<u8>, Sense> {
        const NO_EVENT_AVAILABLE: u8 = 0x80;
        if cdb[1] & 1 == 0 {
            return Err(Sense::INVALID_FIELD);
        }
        if cdb[4] & MEDIA_BIT == 0 {
            return Ok(with_length(2, &[NO_EVENT_AVAILABLE, MEDIA_BIT]));
        }
        let code = if std::mem::take(&mut self.removal_event) {
            3
        } else {
            2 * u8::from(std::mem::take(&mut self.new_cd_event))
        };
        let status = u8::from(self.tray_open) | (u8::from(self.check_ready().is_ok()) << 1);
        Ok(with_length(2, &[MEDIA_CLASS, MEDIA_BIT, code, status, 0, 0]))
    }

    fn table_of_contents(&self, cdb: &[u8; 16]) -> Result<Vec<u8>, Sense> {
        self.check_ready()?;
        // Linux names the format where drives before MMC had it.
        let format = (cdb[2] & 0x0f).max(cdb[9] >> 6);
        let tracks: &[(u8, u32)] = match (format, cdb[6]) {
            (0, 0 | 1) => &[(1, 0), (LEAD_OUT, self.blocks)],
            (0, LEAD_OUT) => &[(LEAD_OUT, self.blocks)],
            // The first track of the last session.
            (1, _) => &[(1, 0)],
            _ => return Err(Sense::INVALID_FIELD),
        };
        let mut body = vec![1, 1];
        for &(track, block) in tracks {
            body.extend([0, DATA_TRACK, track, 0]);
            body.extend(address(block, cdb[1] & 2 != 0));
        }
        Ok(with_length(2, &body))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn run(drive: &mut Drive, command: &[u8]) -> Result<Answer, Sense> {
        let mut cdb = [0; 16];
        cdb[..command.len()].copy_from_slice(command);
        drive.execute(&cdb)
    }

    /// The code of the next event, and the medium's status.
    fn event(drive: &mut Drive) -> [u8; 2] {
        let Ok(Answer::Data(data)) = run(drive, &[GET_EVENT_STATUS, 1, 0, 0, MEDIA_BIT, 0, 0, 0, 8]) else {
            panic!("no event");
        };
        [data[4], data[5]]
    }

    #[test]
    fn a_guest_learns_of_a_new_cd_before_it_reads_from_it() {
        let mut drive = Drive::with_blocks(10);
        run(&mut drive, &[PREVENT_REMOVAL, 0, 0, 0, 1]).unwrap();
        assert_eq!(
            run(&mut drive, &[START_STOP_UNIT, 0, 0, 0, 2]),
            Err(Sense::REMOVAL_PREVENTED)
        );
        drive.change(20);
        assert_eq!([(); 3].map(|()| event(&mut drive)), [[3, 2], [2, 2], [0, 2]]);
        let read = [READ_10, 0, 0, 0, 0, 19, 0, 0, 1];
        assert_eq!(run(&mut drive, &read), Err(Sense::CD_CHANGED));
        assert_eq!(
            run(&mut drive, &read),
            Ok(Answer::Read {
                at: 19 * 2048,
                bytes: 2048
            })
        );
        drive.change(0);
        assert_eq!(
            (event(&mut drive), run(&mut drive, &read)),
            ([3, 0], Err(Sense::NO_CD))
        );
    }

    #[test]
    fn a_cd_that_the_guest_has_ejected_returns_when_it_closes_the_tray() {
        let mut drive = Drive::with_blocks(10);
        run(&mut drive, &[START_STOP_UNIT, 0, 0, 0, 2]).unwrap();
        assert_eq!(
            (event(&mut drive), run(&mut drive, &[0])),
            ([3, 1], Err(Sense::TRAY_OPEN))
        );
        run(&mut drive, &[START_STOP_UNIT, 0, 0, 0, 3]).unwrap();
        assert_eq!(
            (event(&mut drive), run(&mut drive, &[0])),
            ([2, 2], Err(Sense::CD_CHANGED))
        );
        assert_eq!(
            run(&mut drive, &[READ_CAPACITY]),
            Ok(Answer::Data(vec![0, 0, 0, 9, 0, 0, 8, 0]))
        );
    }

    proptest! {
        #[test]
        fn no_command_reads_outside_the_cd(
            blocks in prop_oneof![0..4u32, any::<u32>()],
            commands in proptest::collection::vec((0..=READ_12, proptest::array::uniform16(prop_oneof![0..4u8, any::<u8>()])), 1..200),
        ) {
            let mut drive = Drive::with_blocks(blocks);
            for (code, mut cdb) in commands {
                cdb[0] = code;
                if let Ok(Answer::Read { at, bytes }) = drive.execute(&cdb) {
                    prop_assert!(at + bytes <= u64::from(blocks) * BLOCK_BYTES);
                }
            }
        }
    }
}
