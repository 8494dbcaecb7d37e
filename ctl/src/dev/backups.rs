//! The backup store `local` of a development cluster: the folder `backups`, with its key in `recovery.key`.
//!
//! It gets no backups of the cluster's state, so that nothing happens unless a user asks for it.

use std::path::Path;
use std::time::Duration;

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
/// The first feature level with backups.
const LEVEL: u32 = 3;
/// How long a new cluster may take to reach that level.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for the leader to open the store.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// Why the cluster cannot have the store, if it cannot.
fn obstacle(folder: &Folder) -> Option<&'static str> {
    if folder.plan.emulated {
        return Some("emulated hosts share no folder with the controllers");
    }
    let is_installed = own_folder().is_some_and(|programs| programs.join(PROGRAM).is_file());
    (!is_installed).then_some("build it with `cargo build -p drover-backup`, then run `ctl dev up` again")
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
            "note: this development cluster lacks the store \"{STORE}\", which needs {PROGRAM}; {remedy}"
        ));
    }
}
