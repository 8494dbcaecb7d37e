//! `ctl support-bundle`: an archive for somebody who is to find a fault.
//!
//! It has only what is listed here and in `machine`: never keys, data folders, user data or consoles. `redact` removes
//! secrets that people put elsewhere. What cannot be had is noted in the archive, since it is wanted when things are broken.

mod machine;
mod redact;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use drover_proto::{rpc, v1};
use drover_views::{
    AuditView, ClusterView, EventView, HostView, MigrationView, NetworkView, SnapshotView, VmView, VolumeView,
};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;
use serde_json::{Value, json};

use crate::client::{Client, RetryPolicy};
use crate::commands::{Global, Session};
use crate::context;
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;

/// A file of the archive, or why it is missing.
type Part = (String, Result<String>);

/// `ctl support-bundle`
pub async fn bundle(global: &Global, file: &Path, out: Output) -> Result<()> {
    if file.exists() {
        let message = format!("{} already exists; choose another file", file.display());
        return Err(CliError::new(Exit::Refused, "file_exists", message));
    }
    let mut parts = match Session::open(global).await {
        Ok(session) => cluster(&session.client).await,
        Err(failure) => vec![("cluster".to_owned(), Err(failure))],
    };
    let context = context::find(global.context.as_deref()).ok();
    parts.extend(machine::collect(context.as_deref()).await);
    let (mut files, mut missing) = (Vec::new(), Vec::new());
    for (name, content) in parts {
        match content {
            Ok(content) => files.push((name, content)),
            Err(failure) => missing.push(redact::text(&format!("{name}: {}", failure.message))),
        }
    }
    files.push(("missing.txt".to_owned(), missing.join("\n")));
    write(file, &files).map_err(|error| CliError::io(file.display(), &error))?;
    for what in &missing {
        out.note(&format!("left out {what}"));
    }
    let names: Vec<_> = files.iter().map(|(name, _)| name).collect();
    let sentence = format!(
        "{} has {} files, with names and addresses but without keys, tokens, user data and consoles",
        file.display(),
        names.len()
    );
    out.done(
        &json!({"file": file, "files": names, "missing": missing}),
        &sentence,
    )
}

fn views<V: Serialize + From<T>, T>(items: Result<Vec<T>>) -> Result<Value> {
    Ok(json!(items?.into_iter().map(V::from).collect::<Vec<_>>()))
}

async fn cluster(client: &Client) -> Vec<Part> {
    let status = client.cluster(true, RetryPolicy::ONE_ROUND).await;
    let hosts = client.hosts(RetryPolicy::ONE_ROUND).await;
    // Each further call would wait for a leader.
    let answers = !hosts
        .as_ref()
        .is_err_and(|failure| failure.exit == Exit::Unreachable);
    let mut parts = vec![
        ("status", status.map(|status| json!(ClusterView::from(status)))),
        ("hosts", views::<HostView, _>(hosts)),
    ];
    if answers {
        let audit = client.ask::<rpc::ListAudit>(Default::default()).await;
        let networks = client.ask::<rpc::ListNetworks>(Default::default()).await;
        let snapshots = client.ask::<rpc::ListSnapshots>(Default::default()).await;
        parts.extend([
            (
                "vms",
                views::<VmView, _>(client.vms(RetryPolicy::ONE_ROUND).await),
            ),
            (
                "migrations",
                views::<MigrationView, _>(client.migrations("").await),
            ),
            ("volumes", views::<VolumeView, _>(client.volumes().await)),
            (
                "networks",
                views::<NetworkView, _>(networks.map(|all| all.networks)),
            ),
            (
                "snapshots",
                views::<SnapshotView, _>(snapshots.map(|all| all.snapshots)),
            ),
            ("events", views::<EventView, _>(events(client).await)),
            ("audit", views::<AuditView, _>(audit.map(|audit| audit.records))),
        ]);
    }
    let part =
        |(name, value): (&str, Result<Value>)| (format!("cluster/{name}.json"), value.map(redact::json));
    parts.into_iter().map(part).collect()
}

async fn events(client: &Client) -> Result<Vec<v1::Event>> {
    let first = client.events("", 0, 0).await?;
    let mut events = first.events;
    while let Some(last) = events.last().filter(|event| event.seq < first.last_seq) {
        let more = client.events("", last.seq, 0).await?.events;
        if more.is_empty() {
            break;
        }
        events.extend(more);
    }
    Ok(events)
}

fn write(path: &Path, files: &[(String, String)]) -> io::Result<()> {
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    let pack = || {
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        for (name, content) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
            archive.append_data(&mut header, format!("drover-support/{name}"), content.as_bytes())?;
        }
        archive.into_inner()?.finish()?.sync_all()
    };
    pack().inspect_err(|_| drop(fs::remove_file(path)))
}
