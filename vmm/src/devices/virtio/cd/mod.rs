//! A CD-ROM drive: a SCSI adapter (5.6) whose only device is the drive, at target 0 and LUN 0.
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | the adapter: its configuration and requests |
//! | `drive.rs` | the drive's commands (pure) |
//!
//! Its content is a [`Cd`] of the block layer.

pub mod drive;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use drover_proto::v1::VirtioCdSave;
use drover_vmm_config::{DEVICE_MODEL, DEVICE_MODEL_GUESTS};

use self::drive::{Answer, Drive, Sense};
use super::buffers::Cursor;
use super::queue::{Chain, DriverError};
use super::{Device, copy_config};
use crate::block::cd::Cd;
use crate::block::storage::{Storage, le32};
use crate::devices::saved::SavedDevice;
use crate::memory::Mapped;
use crate::run::gate::IoPermit;
use crate::run::guest_log::log_guest_error;

const ID: u16 = 8;
const CONTROL_QUEUE: usize = 0;
const EVENT_QUEUE: usize = 1;
const QUEUES: [u16; 3] = [64, 64, 128];

/// Offsets of the sizes that the driver may configure, their defaults, and their limit.
const SENSE_BYTES_AT: usize = 20;
const CDB_BYTES_AT: usize = 24;
const DEFAULT_SIZES: Sizes = Sizes { sense: 96, cdb: 32 };
const SIZE_MAX: u32 = 256;
/// Largest read that is announced, in sectors of 512 bytes. virtio-win ignores the limit of buffers: it uses one for each
/// page, one more for unaligned data, and two for command and response. No chain may be longer than its queue.
const SECTORS_MAX: u32 = (QUEUES[2] as u32 - 3) * 8;
/// The same before device model 12.
const EARLIER_SECTORS_MAX: u32 = 2048;
/// Largest read that is served, in bytes. It limits the duration of a request, for which a migration has to wait.
const READ_BYTES_MAX: u64 = 4 << 20;

/// Bytes of a request before its command, and of a response before its sense data.
const REQUEST_BYTES: usize = 19;
const RESPONSE_BYTES: usize = 12;
const RESPONSE_OK: u8 = 0;
const RESPONSE_OVERRUN: u8 = 1;
const RESPONSE_BAD_TARGET: u8 = 3;
const CHECK_CONDITION: u8 = 2;

#[derive(Clone, Copy)]
struct Sizes {
    sense: u32,
    cdb: u32,
}

struct State {
    drive: Drive,
    cd: Option<Arc<Cd>>,
    revision: u64,
    sizes: Sizes,
    device_model: u32,
}

/// The adapter with its drive.
pub struct CdDrive {
    /// Never locked while the image or guest memory is accessed.
    state: Mutex<State>,
}

impl CdDrive {
    /// A drive with this content.
    pub fn new(cd: Option<Cd>, revision: u64) -> Self {
        let state = State {
            drive: Drive::with_blocks(cd.as_ref().map_or(0, |cd| cd.blocks())),
            cd: cd.map(Arc::new),
            revision,
            sizes: DEFAULT_SIZES,
            device_model: DEVICE_MODEL,
        };
        Self {
            state: Mutex::new(state),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder of a drive's lock panics")
    }

    /// The revision of its content.
    pub fn revision(&self) -> u64 {
        self.state().revision
    }

    /// The path of its CD, if it has one.
    pub fn path(&self) -> Option<PathBuf> {
        self.state().cd.as_ref().map(|cd| cd.path().to_owned())
    }

    /// Replaces its content, unless it has that revision or a later one.
    pub fn change(&self, cd: Option<Cd>, revision: u64) {
        let mut state = self.state();
        if revision > state.revision {
            state.drive.change(cd.as_ref().map_or(0, |cd| cd.blocks()));
            (state.cd, state.revision) = (cd.map(Arc::new), revision);
        }
    }

    /// Executes a command for the unit at `address`, for which the driver has `room` bytes: the data for the driver, or why
    /// there is none.
    fn execute(&self, address: &[u8], cdb: &[u8; 16], room: u64) -> Result<Vec<u8>, Failure> {
        let (answer, cd) = {
            let mut state = self.state();
            let answer = match address {
                // The upper bits of the LUN are its addressing method.
                [1, 0, 0 | 0x40, 0] => state.drive.execute(cdb),
                // Not a bad target, which would tell the guest that the drive is gone too.
                [1, 0, ..] if state.device_model >= DEVICE_MODEL_GUESTS => drive::execute_without_unit(cdb),
                _ => return Err(Failure::Adapter(RESPONSE_BAD_TARGET)),
            };
            (answer, state.cd.clone())
        };
        match (answer.map_err(Failure::Drive)?, cd) {
            (Answer::Data(mut data), _) => {
                data.truncate(usize::try_from(room).unwrap_or(usize::MAX));
                Ok(data)
            }
            (Answer::Read { bytes, .. }, _) if bytes > room.min(READ_BYTES_MAX) => {
                Err(Failure::Adapter(RESPONSE_OVERRUN))
            }
            (Answer::Read { at, bytes }, Some(cd)) => {
                let mut data = vec![0; bytes as usize];
                cd.read_at(&mut data, at).map_err(|error| {
                    log_guest_error(|| format!("CD {} cannot be read: {error}", cd.path().display()));
                    Failure::Drive(Sense::READ_ERROR)
                })?;
                Ok(data)
            }
            (Answer::Read { .. }, None) => Err(Failure::Drive(Sense::READ_ERROR)),
        }
    }

    fn request(&self, chain: &Chain, memory: &Mapped) -> Result<u32, DriverError> {
        let sizes = self.state().sizes;
        let mut request = vec![0; REQUEST_BYTES + sizes.cdb as usize];
        Cursor::new(memory, &chain.readable).read(&mut request)?;
        let mut cdb = [0; 16];
        copy_config(&request, REQUEST_BYTES, &mut cdb);
        let mut response = vec![0; RESPONSE_BYTES + sizes.sense as usize];
        let mut writable = Cursor::new(memory, &chain.writable);
        let room = writable.left().saturating_sub(response.len() as u64);
        let (data, sense, status) = match self.execute(&request[..4], &cdb, room) {
            Ok(data) => (data, Vec::new(), [0, RESPONSE_OK]),
            Err(Failure::Drive(sense)) => (Vec::new(), sense.data(), [CHECK_CONDITION, RESPONSE_OK]),
            Err(Failure::Adapter(code)) => (Vec::new(), Vec::new(), [0, code]),
        };
        let unused = u32::try_from(room - data.len() as u64).unwrap_or(u32::MAX);
        let sense_bytes = sizes.sense.min(sense.len() as u32);
        let fields = [
            &sense_bytes.to_le_bytes()[..],
            &unused.to_le_bytes(),
            &[0, 0],
            &status,
            &sense,
        ]
        .concat();
        copy_config(&fields, 0, &mut response);
        writable.write(&response)?;
        writable.write(&data)?;
        Ok((response.len() + data.len()) as u32)
    }
}

enum Failure {
    Drive(Sense),
    Adapter(u8),
}

impl Device for CdDrive {
    fn id(&self) -> u16 {
        ID
    }

    fn set_device_model(&self, device_model: u32) {
        self.state().device_model = device_model;
    }

    fn queues(&self) -> &'static [u16] {
        &QUEUES
    }

    fn is_served(&self, queue: usize) -> bool {
        queue != EVENT_QUEUE
    }

    fn read_config(&self, offset: usize, data: &mut [u8]) {
        let State {
            sizes, device_model, ..
        } = *self.state();
        // virtio-win takes the highest target and LUN for counts, so they are 1 although only 0 exists.
        let (sectors_max, highest) = if device_model >= DEVICE_MODEL_GUESTS {
            (SECTORS_MAX, 1)
        } else {
            (EARLIER_SECTORS_MAX, 0)
        };
        // Request queues, buffers of a request, sectors of a read, commands at once, size of an event, the two sizes, the highest
        // channel and target in 16 bits each, and the highest LUN.
        let words = [
            1,
            u32::from(QUEUES[2]) - 2,
            sectors_max,
            16,
            16,
            sizes.sense,
            sizes.cdb,
            highest << 16,
            highest,
        ];
        copy_config(&words.map(u32::to_le_bytes).concat(), offset, data);
    }

    fn write_config(&self, offset: usize, data: &[u8]) {
        let (size, sizes) = (le32(data, 0).min(SIZE_MAX), &mut self.state().sizes);
        match (offset, data.len()) {
            (SENSE_BYTES_AT, 4) => sizes.sense = size,
            (CDB_BYTES_AT, 4) => sizes.cdb = size,
            _ => {}
        }
    }

    fn serve(
        &self,
        queue: usize,
        chain: &Chain,
        memory: &Mapped,
        _features: u64,
        permit: &IoPermit<'_>,
    ) -> Result<u32, DriverError> {
        if queue != CONTROL_QUEUE {
            let _request = permit.begin_storage_request();
            return self.request(chain, memory);
        }
        // One worker serves all queues, so no command is in progress that could be aborted. Zeroes say that a task management
        // function is complete (one byte), or that there are no notifications (five).
        let mut writable = Cursor::new(memory, &chain.writable);
        let answer = &[0; 5][..writable.left().min(5) as usize];
        writable.write(answer)?;
        Ok(answer.len() as u32)
    }

    fn reset(&self) {
        let mut state = self.state();
        (state.sizes, state.drive.locked) = (DEFAULT_SIZES, false);
    }

    fn save(&self) -> SavedDevice {
        let State { drive, cd, sizes, .. } = &*self.state();
        SavedDevice::Cd(VirtioCdSave {
            name: cd.as_ref().map(|cd| cd.name()).unwrap_or_default(),
            blocks: drive.blocks,
            tray_open: drive.tray_open,
            locked: drive.locked,
            attention: drive.attention,
            new_cd_event: drive.new_cd_event,
            removal_event: drive.removal_event,
            cdb_bytes: sizes.cdb,
            sense_bytes: sizes.sense,
        })
    }

    /// A CD that was changed just before the migration is in this drive already: the guest is told now.
    fn restore(&self, saved: &SavedDevice) -> Result<(), String> {
        let SavedDevice::Cd(saved) = saved else {
            return Err(
                "the saved device is not a CD-ROM drive, but this VM has one in that slot".to_owned(),
            );
        };
        let mut state = self.state();
        let (name, blocks) = state
            .cd
            .as_ref()
            .map_or((String::new(), 0), |cd| (cd.name(), cd.blocks()));
        state.sizes = Sizes {
            sense: saved.sense_bytes.min(SIZE_MAX),
            cdb: saved.cdb_bytes.min(SIZE_MAX),
        };
        state.drive = Drive {
            blocks: saved.blocks,
            tray_open: saved.tray_open,
            locked: saved.locked,
            attention: saved.attention,
            new_cd_event: saved.new_cd_event,
            removal_event: saved.removal_event,
        };
        if (&name, blocks) != (&saved.name, saved.blocks) {
            state.drive.change(blocks);
        }
        Ok(())
    }
}
