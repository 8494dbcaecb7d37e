//! The backup store `local` of a development cluster: the folder `backups`, with its key in `recovery.key`.
//!
//! It gets no backups of the cluster's state, so that nothing happens unless a user asks for it. Emulated hosts cannot
//! reach that folder, but they get the programs for a store on a server.

use std::path::{Path, PathBuf};
use std::time::Duration;

use drover_emulated_host::{Copied, command};
use drover_proto::rpc;
use drover_views::requests::BackupStoreSettings;

use super::daemons::own_folder;
use super::folder::{Folder, make_dir};
use crate::client::{Client, RetryPolicy};
use crate::commands::backup::recovery_key;
use crate::context;
use crate::failure::Result;
use crate::output::Output;
use crate::wait::{Deadline, POLL_INTERVAL};

const STORE: &str = "local";
const KEY_FILE: &str = "recovery.key";
const PROGRAM: &str = "drover-backup";
/// The CAs that this machine trusts, on Debian and Ubuntu.
const TRUSTED_CAS: &str = "/etc/ssl/certs/ca-certificates.crt";
/// The first feature level with backups.
const LEVEL: u32 = 3;
/// How long a new cluster may take to reach that level.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for the leader to open the store.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

fn worker() -> Option<PathBuf> {
    Some(own_folder()?.join(PROGRAM)).filter(|program| program.is_file())
}

/// The files that emulated hosts need for backups, as far as this machine has them.
pub fn files_for_emulated_hosts() -> Vec<Copied> {
    let Some(worker) = worker() else {
        return Vec::new();
    };
    let installed = |file, name: &str| Copied::new(file, Path::new("/usr/bin").join(name));
    let mut files = vec![installed(worker, PROGRAM)];
    // The worker runs restic under `timeout`, with options that busybox lacks.
    for name in ["restic", "timeout"] {
        files.extend(command::find(name).map(|file| installed(file, name)));
    }
    files.extend(
        Path::new(TRUSTED_CAS)
            .is_file()
            .then(|| Copied::same(TRUSTED_CAS)),
    );
    files
}

/// Why the cluster cannot have the store, if it cannot.
fn obstacle(folder: &Folder) -> Option<&'static str> {
    match (folder.plan.emulated, worker()) {
        (true, Some(_)) => {
            Some("emulated hosts share no folder with the controllers, so use an S3 or REST store")
        }
        (true, None) => {
            Some("run `cargo build -p drover-backup`, restart the cluster, and add an S3 or REST store")
        }
        (false, None) => Some("run `cargo build -p drover-backup`, then `ctl dev up` again"),
        (false, Some(_)) => None,
    }
}

/// Adds the store, unless the cluster has one or cannot have it.
pub async fn add_store(folder: &Folder, client: &Client) -> Result<()> {
    if obstacle(folder).is_some() {
        return Ok(());
    }
    let deadline = Deadline::after(LEVEL_TIMEOUT);
    while client.feature_level().await? < LEVEL {
        if deadline.has_passed() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let listed = client.ask::<rpc::ListBackupStores>(Default::default()).await?;
    if !listed.stores.is_empty() {
        return Ok(());
    }
    let (contents, key_file) = (folder.root.join("backups"), folder.root.join(KEY_FILE));
    make_dir(&contents)?;
    recovery_key::create(&key_file)?;
    let settings = BackupStoreSettings {
        url: Some(contents.display().to_string()),
        recovery_key: Some(recovery_key::read(&key_file)?),
        cluster_backup_minutes: Some(0),
        ..Default::default()
    };
    let request = settings.create(STORE.to_owned())?;
    let added = client.ask_with::<rpc::AddBackupStore>(request, RetryPolicy::default(), OPEN_TIMEOUT);
    added.await.map(drop)
}

/// If the context is that of a development cluster that was started without its store, notes what to do.
pub fn note_missing_store(context_file: Option<&Path>, out: Output) {
    let context_file = context::find(context_file).ok();
    let folder = context_file.and_then(|file| Folder::open(file.parent()?).ok()?);
    if let Some(folder) = folder.filter(|folder| !folder.root.join(KEY_FILE).exists()) {
        let remedy = obstacle(&folder).unwrap_or("`ctl dev up` adds it at feature level 3");
        out.note(&format!(
            "note: this development cluster lacks the store \"{STORE}\"; {remedy}"
        ));
    }
}
