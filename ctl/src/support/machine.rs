//! What this machine adds to a support bundle: versions, configurations and logs of its daemons and VMMs, and its
//! keeper's status.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::libc::{O_NOFOLLOW, O_NONBLOCK};
use serde_json::Value;

use super::{Part, redact};
use crate::commands::local::Keeper;
use crate::context::{DEV_CONTEXT_FILE, MACHINE_CONTEXT};
use crate::failure::{CliError, Result};

/// Of each log only the end.
const LOG_BYTES_MAX: u64 = 1 << 20;
const JOURNAL_LINES: &str = "--lines=10000";
/// Logs of VMMs of one host, the newest.
const VMM_LOGS_MAX: usize = 100;

/// With the daemons of the development cluster, if `context` is its.
pub async fn collect(context: Option<&Path>) -> Vec<Part> {
    let mut parts = vec![(
        "machine/ctl-version".to_owned(),
        Ok(format!("{}\n", drover_proto::program_version!())),
    )];
    for path in [
        "/etc/os-release",
        "/proc/version",
        "/proc/cpuinfo",
        "/proc/meminfo",
        "/proc/loadavg",
    ] {
        let text = fs::read_to_string(path).map_err(|error| CliError::io(path, &error));
        parts.push((format!("machine{path}"), text));
    }
    for name in ["controller", "agent"] {
        let config = Path::new(MACHINE_CONTEXT).with_file_name(format!("{name}.json"));
        // Also if it may not be read, so that the bundle says so.
        if config.try_exists().unwrap_or(true) {
            parts.extend(daemon(name, &config, journal(name)).await);
        }
    }
    let dev = context
        .filter(|path| path.ends_with(DEV_CONTEXT_FILE))
        .and_then(Path::parent);
    for folder in dev.into_iter().flat_map(folders_in) {
        let log = folder.join("daemon.log");
        if log.exists() {
            let name = format!("dev/{}", folder.file_name().unwrap_or_default().display());
            parts.extend(daemon(&name, &folder.join("config.json"), tail(&log)).await);
        }
    }
    parts
}

async fn daemon(name: &str, path: &Path, log: Result<String>) -> Vec<Part> {
    let config = drover_text::read(path)
        .and_then(|text| Ok(serde_json::from_str::<Value>(&text)?))
        .map_err(|error| CliError::io(path.display(), &error));
    let mut parts = vec![(format!("{name}/daemon.log"), log)];
    if let Some(data) = config
        .as_ref()
        .ok()
        .and_then(|config| config["data_dir"].as_str())
    {
        let data = path.with_file_name("").join(data);
        if let Some(status) = keeper_status(&data).await.transpose() {
            parts.push((format!("{name}/keeper.txt"), status));
        }
        let runs = folders_in(&data.join("vms"))
            .into_iter()
            .flat_map(|vm| folders_in(&vm));
        let changed = |log: PathBuf| Some((log.symlink_metadata().ok()?.modified().ok()?, log));
        let mut logs: Vec<_> = runs.filter_map(|run| changed(run.join("vmm.log"))).collect();
        logs.sort_unstable();
        for (_, log) in logs.iter().rev().take(VMM_LOGS_MAX) {
            parts.push((
                format!("{name}/{}", log.strip_prefix(&data).unwrap_or(log).display()),
                tail(log),
            ));
        }
    }
    parts.push((format!("{name}/config.json"), config.map(redact::json)));
    parts
}

/// `None`: no keeper runs in this data folder.
async fn keeper_status(data_dir: &Path) -> Result<Option<String>> {
    match Keeper::open(data_dir).await? {
        Some(keeper) => Ok(Some(format!("{:#?}\n", keeper.status().await?))),
        None => Ok(None),
    }
}

fn folders_in(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

/// The last whole lines. A log's writer has fewer rights than root, so links are not followed.
fn tail(path: &Path) -> Result<String> {
    let read = || {
        let mut file = File::options()
            .read(true)
            .custom_flags(O_NOFOLLOW | O_NONBLOCK)
            .open(path)?;
        let skipped = file.seek(SeekFrom::Start(
            file.metadata()?.len().saturating_sub(LOG_BYTES_MAX),
        ))?;
        let mut bytes = Vec::new();
        file.take(LOG_BYTES_MAX).read_to_end(&mut bytes)?;
        let text = String::from_utf8_lossy(&bytes);
        let whole = if skipped == 0 {
            &text
        } else {
            text.split_once('\n').unwrap_or_default().1
        };
        Ok(redact::text(whole))
    };
    read().map_err(|error: io::Error| CliError::io(path.display(), &error))
}

fn journal(daemon: &str) -> Result<String> {
    let unit = format!("--unit=drover-{daemon}");
    let ended = Command::new("journalctl")
        .args([&unit, JOURNAL_LINES, "--no-pager", "--output=short-iso"])
        .output();
    let ended = ended.map_err(|error| CliError::io("cannot run journalctl", &error))?;
    Ok(redact::text(&String::from_utf8_lossy(
        &[ended.stderr, ended.stdout].concat(),
    )))
}
