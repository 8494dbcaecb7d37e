//! The screen, keyboard and pointer of a VM. Like connections to guests, any controller serves them without the leader.
//!
//! | file | what |
//! | --- | --- |
//! | `mod.rs` | screenshots and typing |
//! | `session` | a viewer's RFB stream |
//! | `link` | calls to the VM's current VMM, and the reasons why they end |
//! | `pixel_threads` | limits concurrent image processing |

mod link;
mod pixel_threads;
pub(crate) mod session;

use std::time::Duration;

use drover_proto::v1::{GetScreenshotRequest, KeyboardLayout, Screenshot, SendKeysRequest, SendKeysResponse};
use drover_proto::{ApiError, Code, TYPING_TIMEOUT, rpc};
use drover_screen::{InputQueue, Keystroke, Layout, TypingError};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Request, Response};

use self::link::{Delivery, Link, RETRY_INTERVAL, is_passing};
use self::pixel_threads::off_runtime;
use crate::api::Api;
use crate::api::calls::requests::Answer;

/// How long a screenshot waits for a VM that starts or migrates.
const SCREENSHOT_PATIENCE: Duration = Duration::from_secs(15);
/// Time from one keystroke to the next. A BIOS buffers only 15 keys.
const DEFAULT_DELAY_MS: u32 = 20;
const KEYSTROKES_MAX: usize = 4096;
/// Maximum sum of a request's keystroke delays. Leaves part of [`TYPING_TIMEOUT`] for a migration.
const DELAYS_MS_MAX: u64 = 30_000;

pub(crate) async fn screenshot(api: &Api, request: Request<GetScreenshotRequest>) -> Answer<Screenshot> {
    let (metadata, extensions, asked) = request.into_parts();
    let call = Request::from_parts(metadata, extensions, ());
    let link = Link::open::<rpc::GetScreenshot>(api, call, &asked.vm, &asked).await?;
    let until = Instant::now() + SCREENSHOT_PATIENCE;
    let read = async {
        loop {
            match link.read_all().await {
                Err(fault) if is_passing(&fault) && Instant::now() < until => sleep(RETRY_INTERVAL).await,
                read => return read,
            }
        }
    };
    let picture = link.unless_ended(read).await?;
    let size = picture.size();
    let png = off_runtime(move || picture.to_png()).await?.ok_or_else(|| {
        let message = format!(
            "the guest of {} has not set up its screen yet; try again",
            asked.vm
        );
        ApiError::new(Code::VmState, message).field("vm")
    })?;
    Ok(Response::new(Screenshot {
        png,
        width: size.width as u32,
        height: size.height as u32,
    }))
}

pub(crate) async fn send_keys(api: &Api, request: Request<SendKeysRequest>) -> Answer<SendKeysResponse> {
    let until = Instant::now() + TYPING_TIMEOUT;
    let (metadata, extensions, mut asked) = request.into_parts();
    let call = Request::from_parts(metadata, extensions, ());
    let link = Link::open::<rpc::SendKeys>(api, call, &asked.vm, &asked).await?;
    let (strokes, delay) = keystrokes(&asked)?;

    // A retry gets the same viewer ID and events, so the VMM skips events that it has already received. After a reboot,
    // the new VMM has no record of them.
    api.shared.ensure_id(&mut asked.request_id);
    let digest = blake3::hash(&[link.caller_name().into_bytes(), asked.encode_to_vec()].concat());
    let viewer = u64::from_le_bytes(std::array::from_fn(|at| digest.as_bytes()[at]));
    let input = Mutex::new(InputQueue::new(viewer));

    let mut typed = 0;
    let typing = async {
        let (boot, mut next) = (link.wait_until_running().await, Instant::now());
        for stroke in &strokes {
            sleep_until(next).await;
            next = Instant::now() + delay;
            stroke.press(&mut input.lock());
            if link.deliver(&input, boot).await? == Delivery::Rebooted {
                return Err(ApiError::new(Code::VmState, format!("{} has rebooted", asked.vm)));
            }
            typed += 1;
        }
        Ok(())
    };
    let outcome = tokio::time::timeout_at(until, link.unless_ended(typing)).await;
    let outcome = outcome.unwrap_or_else(|_| {
        let message = format!(
            "{} has not taken all keys within {} s: it does not run, its host does not answer, or its guest does not read \
             the keyboard",
            asked.vm,
            TYPING_TIMEOUT.as_secs()
        );
        Err(ApiError::new(Code::VmState, message))
    });
    outcome.map_err(|fault| ApiError {
        message: format!(
            "{}; {typed} of {} keystrokes were typed",
            fault.message,
            strokes.len()
        ),
        // Avoid `no_leader`, which would make the client retry.
        code: if fault.code == Code::NoLeader {
            Code::Cancelled
        } else {
            fault.code
        },
        ..fault
    })?;
    Ok(Response::new(SendKeysResponse { keystrokes: typed }))
}

/// The keystrokes of a request, and the time from one to the next.
fn keystrokes(asked: &SendKeysRequest) -> Result<(Vec<Keystroke>, Duration), ApiError> {
    let invalid = |field: &str, message: String| ApiError::new(Code::InvalidArgument, message).field(field);
    let refused = |field: &'static str| move |error: TypingError| invalid(field, error.to_string());
    let layout = layout(asked.layout)?;
    let mut strokes = drover_screen::text(&asked.text, layout).map_err(refused("text"))?;
    for joined in &asked.keys {
        strokes.push(drover_screen::combination(joined, layout).map_err(refused("keys"))?);
    }
    let (count, field) = (strokes.len(), if asked.text.is_empty() { "keys" } else { "text" });
    if !(1..=KEYSTROKES_MAX).contains(&count) {
        let message = format!("text and keys have {count} keystrokes, expected 1 to {KEYSTROKES_MAX}");
        return Err(invalid(field, message));
    }
    let delay_ms = u64::from(if asked.delay_ms == 0 {
        DEFAULT_DELAY_MS
    } else {
        asked.delay_ms
    });
    if delay_ms * (count as u64 - 1) > DELAYS_MS_MAX {
        let message = format!(
            "{count} keystrokes with a delay of {delay_ms} ms take more than {} s; send fewer at once, or shorten the delay",
            DELAYS_MS_MAX / 1000
        );
        return Err(invalid("delay_ms", message));
    }
    Ok((strokes, Duration::from_millis(delay_ms)))
}

/// Parses the keyboard layout. An unknown layout is rejected, because a fallback would type wrong characters.
fn layout(number: i32) -> Result<Layout, ApiError> {
    KeyboardLayout::try_from(number).map(Layout::from).map_err(|_| {
        let message = format!("this controller does not know the keyboard layout {number}; upgrade it");
        ApiError::new(Code::InvalidArgument, message).field("layout")
    })
}
