//! `ctl pool scan` and `ctl volume adopt`.

use std::time::Duration;

use clap::Args;
use drover_proto::{rpc, v1};
use drover_views::{PoolScanView, VolumeView};

use super::Session;
use crate::client::RetryPolicy;
use crate::failure::Result;

/// Longer than the controllers wait for the hosts.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);

/// `ctl volume adopt …`
#[derive(Debug, Args)]
pub struct AdoptArgs {
    /// Name of the pool
    pub pool: String,
    /// The data, as `ctl pool scan` lists it: NAME.NUMBER or rbd:IMAGE
    pub data: String,
    /// Name of the volume [default: its last name, or that of the RBD image]
    #[arg(long)]
    pub name: Option<String>,
    /// Label of the team that gets the volume, e.g. team=web
    #[arg(long, value_name = "LABEL")]
    pub team: Option<String>,
    /// Give the data to an existing volume; its previous data stays in its pool
    #[arg(long)]
    pub replace: bool,
    /// Give the volume to this stopped VM as its UEFI variables
    #[arg(long, value_name = "VM")]
    pub variables_of: Option<String>,
}

/// The differences between the pool and the cluster's volumes.
pub async fn ask(session: &Session, pool: &str) -> Result<v1::PoolScan> {
    let request = v1::ScanPoolRequest {
        pool: pool.to_owned(),
    };
    let answer = (session.client).ask_with::<rpc::ScanPool>(request, RetryPolicy::default(), CALL_TIMEOUT);
    answer.await
}

pub async fn scan(session: &Session, pool: &str) -> Result<()> {
    let PoolScanView {
        host,
        entries,
        loose_files,
    } = PoolScanView::from(ask(session, pool).await?);
    session.out.list(&entries)?;
    for entry in &entries {
        if let Some(problem) = &entry.problem {
            session.out.note(&format!("{}: {problem}", entry.data));
        }
    }
    for name in &loose_files {
        session.out.note(&format!(
            "{name}: in the pool's folder, but not created by Drover"
        ));
    }
    session.out.note(&match entries.is_empty() {
        true if !loose_files.is_empty() => {
            format!("seen from {host}; to use a disk file, see `ctl image import --help`")
        }
        true => format!("pool {pool} matches the cluster's volumes, as seen from {host}"),
        false => format!("seen from {host}; to use unused or foreign data: ctl volume adopt {pool} DATA"),
    });
    Ok(())
}

pub async fn adopt(session: &Session, args: AdoptArgs) -> Result<()> {
    let request = v1::AdoptVolumeRequest {
        request_id: String::new(),
        pool: args.pool,
        data: args.data.clone(),
        name: args.name.unwrap_or_default(),
        team: args.team.unwrap_or_default(),
        replace: args.replace,
        variables_of: args.variables_of.unwrap_or_default(),
    };
    let answer = (session.client).ask_with::<rpc::AdoptVolume>(request, RetryPolicy::default(), CALL_TIMEOUT);
    let view = VolumeView::from(answer.await?);
    let sentence = format!("{} adopted as volume {} ({})", args.data, view.name, view.size());
    session.out.done(&view, &sentence)
}
