//! This host according to its agent's configuration, with its VMMs and its keeper.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use drover_proto::data_folder::{DESIRED_FILE, KEEPER, KEEPER_SOCKET, VMS, open_vmm_folders};
use drover_proto::v1::keeper_client::KeeperClient;
use drover_proto::v1::{GetKeeperStatusRequest, HostDesired, KeepRunningRequest, KeeperStatus, KeptRun};
use drover_proto::{ApiError, Code};
use futures_util::future::try_join_all;
use prost::Message;
use serde::Deserialize;

use super::socket::{CALL_TIMEOUT, Socket, ask, on_disk, unusable};
use super::vmm::Vmm;
use crate::failure::{CliError, Result};

/// Options of the commands that work on this host.
#[derive(Debug, Args)]
pub struct HostArgs {
    /// Configuration file of this host's agent
    #[arg(
        long,
        global = true,
        default_value = "/etc/drover/agent.json",
        value_name = "FILE"
    )]
    config: PathBuf,
    /// Same as --output json
    #[arg(long, global = true)]
    pub json: bool,
}

/// The keys of the agent's configuration that these commands need.
#[derive(Deserialize)]
pub struct Host {
    pub name: String,
    data_dir: PathBuf,
    pub controllers: Vec<SocketAddr>,
}

impl Host {
    pub fn read(args: &HostArgs) -> Result<Self> {
        let path = &args.config;
        let hint = "run this command on a host, or name its agent's configuration with --config";
        let text = drover_text::read(path).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => unusable(path, &error).followed_by(hint),
            _ => unusable(path, &error),
        })?;
        let mut host: Self = drover_text::from_json(&text)
            .map_err(|error| CliError::usage(format!("{}: {error}; {hint}", path.display())))?;
        host.data_dir = path.parent().unwrap_or(Path::new("")).join(&host.data_dir);
        Ok(host)
    }

    /// The VMMs that run, sorted by VM: those of the VMs `names`, or all if there are no names. Each name must have one.
    pub async fn vmms(&self, names: &[String]) -> Result<Vec<Vmm>> {
        let data_dir = self.data_dir.clone();
        let mut folders = on_disk(move || open_vmm_folders(&data_dir))
            .await
            .map_err(|error| unusable(&self.data_dir.join(VMS), &error))?;
        folders.retain(|(vm, _)| names.is_empty() || names.contains(vm));
        let found = try_join_all(folders.into_iter().map(|(vm, folder)| Vmm::find(vm, folder))).await?;
        let vmms: Vec<Vmm> = found.into_iter().flatten().collect();
        match names.iter().find(|name| vmms.iter().all(|vmm| vmm.vm != **name)) {
            Some(name) => Err(self.no_guest(name)),
            None => Ok(vmms),
        }
    }

    /// Whether the agent knows of a Ceph that runs on the cluster's machines. False if that cannot be read.
    pub async fn has_ceph_on_hosts(&self) -> bool {
        let path = self.data_dir.join(DESIRED_FILE);
        let stored = on_disk(move || std::fs::read(path)).await.unwrap_or_default();
        HostDesired::decode(stored.as_slice())
            .is_ok_and(|desired| desired.runs_ceph || desired.ceph.is_some())
    }

    /// The error for a VM that is not here.
    pub fn no_guest(&self, vm: &str) -> CliError {
        let message = format!("VM {vm:?} does not run on {}; see `ctl local list`", self.name);
        ApiError::new(Code::VmNotFound, message).into()
    }

    /// The keeper; `None` if it does not run.
    pub async fn keeper(&self) -> Result<Option<Keeper>> {
        Keeper::open(&self.data_dir).await
    }
}

/// The keeper of this host.
pub struct Keeper(Socket);

impl Keeper {
    /// The keeper of the agent with this data folder; `None` if it does not run.
    pub async fn open(data_dir: &Path) -> Result<Option<Self>> {
        Ok(Socket::open(&data_dir.join(KEEPER), KEEPER_SOCKET)
            .await?
            .map(Self))
    }

    pub async fn status(&self) -> Result<KeeperStatus> {
        let mut client = KeeperClient::new(self.0.channel.clone());
        ask(
            "the keeper",
            CALL_TIMEOUT,
            client.get_status(GetKeeperStatusRequest {}),
        )
        .await
    }

    /// Replaces the runs that it extends without witnesses.
    pub async fn keep_running(&self, runs: Vec<KeptRun>) -> Result<KeeperStatus> {
        let mut client = KeeperClient::new(self.0.channel.clone());
        // The keeper calls the VMMs first.
        ask(
            "the keeper",
            CALL_TIMEOUT * 2,
            client.keep_running(KeepRunningRequest { runs }),
        )
        .await
    }
}
