//! `ctl cluster …`: the cluster as a whole.

mod backup;
mod recovery;
mod set;
mod shutdown;
mod validate;

use std::path::PathBuf;

use clap::Subcommand;
use drover_proto::{Code, rpc, v1};
use drover_views::ClusterView;

use super::token::{JoinTokenArgs, create_join_token};
use super::{Global, Session, alert};
use crate::client::RetryPolicy;
use crate::failure::{CliError, Result};
use crate::output::print;
use crate::setup::{self, InitArgs};

/// `ctl cluster …`
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Set this machine up as the first member of a new cluster
    Init(InitArgs),
    /// Print a `ctl join` command to run on a new machine
    JoinToken(JoinTokenArgs),
    /// Show the controllers, and whether all VMs could restart if a host was lost
    Status,
    /// Test the hosts, migrations, pools, fencing and snapshots with a temporary VM
    Validate(validate::ValidateArgs),
    /// Change the placement policy, lease, witnesses, start delay or feature level hold
    Set(set::SetArgs),
    /// Shut all guests down so that the machines can be powered off; the same VMs start after the next boot
    Shutdown(shutdown::ShutdownArgs),
    /// End a cluster shutdown without rebooting the hosts, and start its VMs again
    Start,
    /// Save the controllers' state to a file, to recover if all controllers are lost
    Backup {
        /// File to create
        file: PathBuf,
        /// Accept the state of any controller, even without a leader
        #[arg(long)]
        stale: bool,
    },
    /// Restore a backup into a newly formed cluster; VMs keep running
    Restore {
        /// File written by `ctl cluster backup`
        #[arg(required_unless_present = "end")]
        file: Option<PathBuf>,
        /// Confirm that all machines that have not reported their VMs are powered off
        #[arg(long, conflicts_with = "file")]
        end: bool,
        /// Confirm that without a prompt; with FILE, once the backup's hosts have reported
        #[arg(long)]
        yes: bool,
    },
}

/// `ctl cluster …`
pub async fn run(global: &Global, command: ClusterCommand) -> Result<()> {
    let open = || Session::open(global);
    match command {
        ClusterCommand::Init(args) => setup::init(&args, global.out()).await,
        ClusterCommand::JoinToken(args) => create_join_token(&open().await?, args).await,
        ClusterCommand::Status => status(&open().await?).await,
        ClusterCommand::Validate(args) => validate::run(open().await?, &args).await,
        ClusterCommand::Set(args) => set::run(&open().await?, &args).await,
        ClusterCommand::Shutdown(args) => shutdown::shutdown(&open().await?, &args).await,
        ClusterCommand::Start => shutdown::start(&open().await?).await,
        ClusterCommand::Backup { file, stale } => backup::backup(&open().await?, &file, stale).await,
        ClusterCommand::Restore { file, yes, .. } => match file {
            Some(file) => backup::restore(&open().await?, &file, yes).await,
            None => recovery::end(&open().await?, yes).await,
        },
    }
}

/// `ctl cluster status`. Without a leader it shows what the controller that answers knows, and fails with `no_leader`.
async fn status(session: &Session) -> Result<()> {
    let request = v1::GetClusterRequest {
        allow_stale: false,
        with_spare: true,
    };
    let (cluster, trouble) = match session.client.ask::<rpc::GetCluster>(request).await {
        Ok(cluster) => (cluster, None),
        Err(failure) if failure.code == Code::NoLeader.as_str() => {
            match session.client.cluster(true, RetryPolicy::ONE_ROUND).await {
                Ok(cluster) => (cluster, Some(failure)),
                Err(_) => return Err(failure),
            }
        }
        Err(failure) => return Err(failure),
    };
    let cluster = ClusterView::from(cluster);
    show_cluster(session, &cluster)?;
    alert::remark_on_cluster(session, trouble.is_some()).await;
    if trouble.is_none() {
        crate::commands::backup::status::remark_on_cluster(session).await;
    }
    trouble.map_or(Ok(()), |failure: CliError| Err(failure))
}

fn show_cluster(session: &Session, cluster: &ClusterView) -> Result<()> {
    if session.out.json() {
        return session.out.show(cluster);
    }
    if session.out.quiet {
        return print(cluster.leader.as_deref().unwrap_or(""));
    }
    session.out.show(cluster)?;
    print("")?;
    session.out.list(&cluster.members)
}
