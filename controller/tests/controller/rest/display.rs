//! Simulates the guest screen and keyboard that a VMM serves.

use std::collections::BTreeMap;
use std::time::Duration;

use drover_proto::v1::input_event::Kind;
use drover_proto::v1::{ReadScreenRequest, ReadScreenResponse, WriteScreenRequest, WriteScreenResponse};
use drover_proto::{ApiError, Code};
use tokio::sync::watch;
use tokio::time::timeout;

/// The screen has two rows of 16 tiles.
pub const WIDTH: usize = 1024;
pub const HEIGHT: usize = 128;

/// The state that migrates with the VM.
#[derive(Default)]
pub struct Devices {
    /// Epoch of the only run that responds. 0 means none, as during a hand-over.
    pub epoch: u64,
    /// The grey level of the first tile. The others are black.
    pub grey: u8,
    /// Whether responses report a false picture size.
    pub is_hostile: bool,
    /// Whether input takes effect but its answer is lost.
    pub loses_answers: bool,
    /// The input so far: `+1e` is a press, `-1e` a release.
    pub input: Vec<String>,
    /// Number of `WriteScreen` calls with events. `keep_alives` counts the calls without events.
    pub writes: usize,
    pub keep_alives: usize,
    pub next_events: BTreeMap<u64, u64>,
}

/// A screen that the agents of all hosts share.
#[derive(Clone, Default)]
pub struct Display(pub watch::Sender<Devices>);

fn paused() -> ApiError {
    ApiError::new(Code::VmState, "the VM is paused")
}

impl Display {
    pub async fn read(&self, request: ReadScreenRequest) -> Result<ReadScreenResponse, ApiError> {
        let seen = (request.seen_frame, request.seen_version);
        let differs = |devices: &Devices| (devices.epoch, u64::from(devices.grey)) != seen;
        let wait = Duration::from_millis(request.wait_ms.into());
        let _ = timeout(wait, self.0.subscribe().wait_for(differs)).await;
        let devices = self.0.borrow();
        if devices.epoch != request.epoch {
            return Err(paused());
        }
        let count = if devices.epoch != seen.0 {
            32
        } else {
            usize::from(differs(&devices))
        };
        let mut pixels = vec![0; count * 64 * 64 * 4];
        pixels[..count.min(1) * 64 * 64 * 4].fill(devices.grey);
        Ok(ReadScreenResponse {
            frame: devices.epoch,
            version: devices.grey.into(),
            width: if devices.is_hostile {
                u32::MAX
            } else {
                WIDTH as u32
            },
            height: HEIGHT as u32,
            tiles: (0..count as u32).collect(),
            pixels: lz4_flex::block::compress(&pixels),
            more: false,
        })
    }

    pub fn write(&self, request: &WriteScreenRequest) -> Result<WriteScreenResponse, ApiError> {
        let mut answer = Err(paused());
        self.0.send_modify(|devices| {
            match request.events.is_empty() {
                true => devices.keep_alives += 1,
                false => devices.writes += 1,
            }
            if devices.epoch != request.epoch {
                return;
            }
            let next = devices.next_events.entry(request.viewer).or_default();
            for (number, event) in (request.first..).zip(&request.events) {
                if number >= *next {
                    *next = number + 1;
                    devices.input.push(match event.kind.unwrap() {
                        Kind::Key(key) => format!("{}{:02x}", if key.down { '+' } else { '-' }, key.code),
                        Kind::Pointer(at) => format!("{},{},{}", at.x, at.y, at.buttons),
                        Kind::ReleaseAll(_) => "release".to_owned(),
                    });
                }
            }
            if !devices.loses_answers {
                let accepted = request.events.len() as u32;
                answer = Ok(WriteScreenResponse { accepted });
            }
        });
        answer
    }
}
