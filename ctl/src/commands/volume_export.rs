//! `ctl volume export`: saves the qcow2 file that a host produces. The file gets its name only when it is complete.

use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use drover_proto::{Code, v1};
use drover_views::units::bytes;
use tempfile::NamedTempFile;
use tokio::time::timeout;

use super::Session;
use crate::bar::Bar;
use crate::client::streams::broken;
use crate::failure::{CliError, Exit, Result};
use crate::interrupt::Interrupts;

/// How long the controller may send nothing. It gives a silent host up earlier.
const SILENCE_MAX: Duration = Duration::from_secs(180);
/// Endings of names that promise another format than qcow2.
const OTHER_FORMATS: [&str; 10] = [
    "raw", "vmdk", "vdi", "vhd", "vhdx", "ova", "iso", "gz", "xz", "zst",
];

/// `ctl volume export …`
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Name of the volume
    pub volume: String,
    /// File to create, in the format qcow2
    pub file: PathBuf,
    /// Export the volume as it is in this snapshot; its VM may run
    #[arg(long, value_name = "VM/NAME|ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub snapshot: Option<String>,
    /// Replace an existing file
    #[arg(long)]
    pub force: bool,
}

/// `ctl volume export`
pub async fn run(session: &Session, args: &ExportArgs) -> Result<()> {
    let ExportArgs { volume, file, .. } = args;
    check_target(file, args.force)?;
    let mut interrupts = Interrupts::catch("export")?;
    let failed = |error: io::Error| CliError::io(file.display(), &error);
    let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty());
    // It is removed when it is dropped, and only its owner may read it.
    let staged = NamedTempFile::with_prefix_in(".drover-export-", folder.unwrap_or(Path::new(".")));
    let mut staged = staged.map_err(failed)?;
    let mut bar = Bar::new(session.out, volume);
    let received = interrupts
        .during(receive(session, args, &mut staged, &mut bar))
        .await;
    bar.finish();
    let last = received?;
    staged.as_file().sync_all().map_err(failed)?;
    let named = match args.force {
        true => staged.persist(file),
        false => staged.persist_noclobber(file),
    };
    named.map_err(|refused| match refused.error.kind() {
        ErrorKind::AlreadyExists => exists(file),
        _ => failed(refused.error),
    })?;
    let result = serde_json::json!({
        "volume": volume, "snapshot": args.snapshot, "file": file.to_string_lossy(),
        "size_bytes": last.volume_bytes, "file_bytes": last.file_bytes, "blake3": last.blake3,
    });
    let (size, file_size) = (bytes(last.volume_bytes), bytes(last.file_bytes));
    let sentence = format!("{volume} ({size}) exported to {} ({file_size})", file.display());
    session.out.done(&result, &sentence)
}

fn check_target(file: &Path, force: bool) -> Result<()> {
    let shown = file.display();
    let ending = file.extension().unwrap_or_default();
    if OTHER_FORMATS
        .iter()
        .any(|other| ending.eq_ignore_ascii_case(other))
    {
        return Err(CliError::usage(format!(
            "{shown} is named like another format, but an export is qcow2; name it FILE.qcow2 and convert it with `qemu-img convert`"
        )));
    }
    let existing = file.symlink_metadata().ok();
    let is_other = existing.as_ref().is_some_and(|existing| !existing.is_file());
    if is_other || file.as_os_str() == "-" || file.to_string_lossy().ends_with('/') {
        let message = format!("{shown} is not a regular file, expected a name such as disk.qcow2");
        return Err(CliError::usage(message));
    }
    match existing {
        Some(_) if !force => Err(exists(file)),
        _ => Ok(()),
    }
}

fn exists(file: &Path) -> CliError {
    let message = format!(
        "{} already exists; choose another file, or pass --force",
        file.display()
    );
    CliError::new(Exit::Refused, "file_exists", message)
}

/// Writes the whole file, checks its digest, and returns the last response.
async fn receive(
    session: &Session,
    args: &ExportArgs,
    file: &mut NamedTempFile,
    bar: &mut Bar,
) -> Result<v1::ExportVolumeResponse> {
    let request = v1::ExportVolumeRequest {
        volume: args.volume.clone(),
        snapshot: args.snapshot.clone().unwrap_or_default(),
    };
    let mut responses = session.client.export_volume(&request).await?;
    let mut hasher = blake3::Hasher::new();
    loop {
        let Ok(response) = timeout(SILENCE_MAX, responses.message()).await else {
            let seconds = SILENCE_MAX.as_secs();
            return Err(CliError::timed_out(format!(
                "the controller sent nothing for {seconds} s; try again"
            )));
        };
        let Some(response) = response.map_err(|status| broken(&status))? else {
            let message = "the export ended before the file was complete; try again";
            return Err(CliError::new(Exit::Failed, Code::Cancelled.as_str(), message));
        };
        let written = file.as_file_mut().write_all(&response.data);
        written.map_err(|error| CliError::io(args.file.display(), &error))?;
        hasher.update(&response.data);
        let (step, bytes_done, bytes_total) = match response.file_bytes {
            0 => ("scanning", response.scanned_bytes, response.volume_bytes),
            file_bytes => ("exporting", hasher.count(), file_bytes),
        };
        bar.show_bytes(&format!("{} {step}", args.volume), bytes_done, bytes_total);
        if response.blake3.is_empty() {
            continue;
        }
        if hasher.finalize().to_hex().as_str() == response.blake3 {
            return Ok(response);
        }
        let message = "the data was damaged on its way from the host; try again";
        return Err(CliError::with_code(Exit::Failed, Code::DigestMismatch, message));
    }
}
