//! `ctl vm screenshot` and `ctl vm send-keys`; `ctl vm screen` is in `server`.

mod local_user;
pub mod server;

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use drover_proto::{TYPING_TIMEOUT, rpc, v1};
use drover_views::requests::{KeyboardLayout, Keys};
use serde_json::json;

use crate::client::{CALL_TIMEOUT, RetryPolicy};
use crate::commands::Session;
use crate::failure::{CliError, Exit, Result};
use crate::units::{parse_duration, to_ms};

/// A controller waits for a VM that starts or migrates.
const SCREENSHOT_TIMEOUT: Duration = Duration::from_secs(30);
const PNG_SIGNATURE: [u8; 4] = *b"\x89PNG";

/// What `ctl vm send-keys --help` ends with.
pub const KEYS_HELP: &str = "\
A key is a character or one of: enter esc tab space backspace insert delete home end pageup
  pagedown up down left right f1…f12 ctrl alt altgr shift super menu capslock numlock sysrq pause

Example: ctl vm send-keys vm1 --text root enter";

/// `ctl vm screenshot …`
#[derive(Debug, Args)]
pub struct ScreenshotArgs {
    /// Name of the VM
    pub vm: String,
    /// File to write; an existing PNG file is replaced [default: VM.png]
    pub file: Option<PathBuf>,
}

/// `ctl vm send-keys …`
#[derive(Debug, Args)]
pub struct SendKeysArgs {
    /// Name of the VM
    pub vm: String,
    /// Keys to press one after another, e.g. f2, enter or ctrl-alt-delete
    #[arg(required_unless_present = "text")]
    pub keys: Vec<String>,
    /// Text to type before the keys
    #[arg(long, allow_hyphen_values = true)]
    pub text: Option<String>,
    /// Keyboard layout that the guest uses
    #[arg(long, value_enum, default_value = "us")]
    pub layout: KeyboardLayout,
    /// Time from one keystroke to the next [default: 20ms]
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub delay: Option<Duration>,
}

/// `ctl vm screenshot`
pub async fn screenshot(session: &Session, ScreenshotArgs { vm, file }: ScreenshotArgs) -> Result<()> {
    let file = file.unwrap_or_else(|| format!("{vm}.png").into());
    if has_other_content(&file) {
        let message = format!(
            "{} exists and is not a PNG file; choose another file",
            file.display()
        );
        return Err(CliError::new(Exit::Refused, "file_exists", message));
    }
    let (client, request) = (&session.client, v1::GetScreenshotRequest { vm: vm.clone() });
    let v1::Screenshot { png, width, height } = client
        .ask_with::<rpc::GetScreenshot>(request, RetryPolicy::default(), SCREENSHOT_TIMEOUT)
        .await?;
    fs::write(&file, png).map_err(|error| CliError::io(file.display(), &error))?;
    let file = file.display().to_string();
    let sentence = format!("saved the screen of {vm}, {width} by {height} pixels, to {file}");
    session.out.done(
        &json!({"file": file, "width": width, "height": height}),
        &sentence,
    )
}

/// Whether writing a picture to `path` would destroy something else than a picture.
fn has_other_content(path: &Path) -> bool {
    let mut start = [0; PNG_SIGNATURE.len()];
    let has_content = fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() > 0);
    has_content
        && (File::open(path)
            .and_then(|mut file| file.read_exact(&mut start))
            .is_err()
            || start != PNG_SIGNATURE)
}

/// `ctl vm send-keys`
pub async fn send_keys(session: &Session, args: SendKeysArgs) -> Result<()> {
    let keys = Keys {
        text: args.text.unwrap_or_default(),
        keys: args.keys,
        layout: Some(args.layout),
        delay_ms: args
            .delay
            .map(|delay| u32::try_from(to_ms(delay)).unwrap_or(u32::MAX)),
    };
    // Finds a controller that answers, because the keys are sent only once: a VM that has rebooted would take them again.
    session.client.vm(&args.vm).await?;
    let once = RetryPolicy {
        repeats_unanswered: false,
        ..RetryPolicy::default()
    };
    let (request, limit) = (keys.request(args.vm.clone()), TYPING_TIMEOUT + CALL_TIMEOUT);
    let keystrokes = match session
        .client
        .ask_with::<rpc::SendKeys>(request, once, limit)
        .await
    {
        Err(failure) if failure.is_unanswered() => {
            return Err(failure.followed_by("look at the screen to see what was typed"));
        }
        sent => sent?.keystrokes,
    };
    let plural = if keystrokes == 1 { "" } else { "s" };
    let sentence = format!("sent {keystrokes} keystroke{plural} to {}", args.vm);
    session.out.done(&json!({"keystrokes": keystrokes}), &sentence)
}
