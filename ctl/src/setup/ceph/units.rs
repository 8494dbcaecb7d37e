//! Starts and stops Ceph's daemons through the distribution's units, and asks them for their state.

use std::fs;
use std::io::{self, ErrorKind};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::config::{install, sync_folder};
use super::state::Setup;
use crate::failure::Result;
use crate::setup::daemons::systemctl;
use crate::setup::files::failed;
use crate::wait::WaitStatus;

/// Has a file for each daemon that `activate.sh` looks after. An OSD's file contains its UUID.
const INSTALLED_DIR: &str = "/etc/ceph/drover";
/// Where `activate.sh` notes that a daemon has started in this boot.
const STARTED_DIR: &str = "/run/drover-ceph";
const UNITS_DIR: &str = "/etc/systemd/system";
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const ANSWER_BYTES_MAX: u32 = 1 << 20;

/// A daemon on this host.
pub struct Unit {
    kind: &'static str,
    /// Its name in Ceph, such as `osd.3`.
    name: String,
    /// Its name in systemd.
    unit: String,
}

impl Unit {
    pub fn new(kind: &'static str, id: impl std::fmt::Display) -> Self {
        Self {
            kind,
            name: format!("{kind}.{id}"),
            unit: format!("ceph-{kind}@{id}"),
        }
    }

    /// Starts the daemon now and at each boot. A running one is not restarted. Only an OSD has a `uuid`.
    pub fn start(&self, uuid: &str) -> Result<()> {
        install(&format!("{INSTALLED_DIR}/{}", self.name), 0o644, uuid)?;
        // A new monitor is not in the map yet, and must not be taken for a removed one.
        let stamp = format!("{STARTED_DIR}/{}", self.name);
        remove(&stamp)?;
        let target = format!("ceph-{}.target", self.kind);
        systemctl(&["enable", "ceph.target", &target, &self.unit])?;
        // systemd does not flush its links, and the daemon must return after a power cut.
        sync_folder(&format!("{UNITS_DIR}/{target}.wants"))?;
        sync_folder(UNITS_DIR)?;
        systemctl(&["start", &self.unit])?;
        // A daemon that was running has not written it again.
        install(&stamp, 0o644, "")
    }

    pub fn stop(&self) -> Result<()> {
        systemctl(&["stop", &self.unit])
    }

    /// Stops the daemon for good. Its data stays.
    pub fn retire(&self) -> Result<()> {
        systemctl(&["disable", "--now", &self.unit])?;
        remove(&format!("{INSTALLED_DIR}/{}", self.name))
    }

    /// Waits until the daemon answers `command` with one of `states`, and returns that answer.
    pub async fn await_state(&self, setup: &Setup, command: &str, states: &[&str]) -> Result<Value> {
        let ask = async || match tokio::time::timeout(ANSWER_TIMEOUT, self.ask(command)).await {
            Ok(Ok(answer)) => Ok(answer),
            _ => Ok(Value::Null),
        };
        let status = |answer: &Value| match answer["state"].as_str() {
            Some(state) if states.contains(&state) => WaitStatus::Done,
            // A monitor that has just started says "???".
            state => WaitStatus::Pending(state.unwrap_or_default().replace('?', "")),
        };
        let sequel = format!(
            "see `journalctl -u {}`, check that the hosts reach each other at ports 3300 and 6800 to 7300, and repeat this command",
            self.unit
        );
        setup.wait(&self.name, &sequel).until(ask, status).await
    }

    /// A request to the admin socket ends with a zero byte. The answer begins with its length.
    async fn ask(&self, command: &str) -> io::Result<Value> {
        let mut socket = UnixStream::connect(format!("/run/ceph/ceph-{}.asok", self.name)).await?;
        let request = format!("{}\0", json!({"prefix": command}));
        socket.write_all(request.as_bytes()).await?;
        let length = socket.read_u32().await?.min(ANSWER_BYTES_MAX);
        let mut answer = vec![0; length as usize];
        socket.read_exact(&mut answer).await?;
        Ok(serde_json::from_slice(&answer)?)
    }
}

/// Numbers and UUIDs of the OSDs that were started on this host.
pub fn installed_osds() -> Vec<(u32, String)> {
    let osd = |entry: fs::DirEntry| {
        let number: u32 = entry.file_name().to_str()?.strip_prefix("osd.")?.parse().ok()?;
        Some((number, fs::read_to_string(entry.path()).ok()?.trim().to_owned()))
    };
    fs::read_dir(INSTALLED_DIR)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(osd)
        .collect()
}

fn remove(path: &str) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(failed(path)),
    }
}
