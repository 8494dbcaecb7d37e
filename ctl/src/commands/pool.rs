//! `ctl pool`: lists pools, adds and removes those on Ceph, and marks folders as pools. `init` works on files only, since the agent does not offer the pool to
//! the cluster yet.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use drover_proto::pool_mark::{MARK_FILE, Mark};
use drover_proto::{Code, rpc};
use drover_views::{ClusterPoolView, VolumeView};
use serde::Serialize;

use super::{Global, Session, parse_name, pool_ceph, pool_scan};
use crate::client::RetryPolicy;
use crate::failure::{CliError, Exit, Result};
use crate::output::Tabular;

/// `ctl pool …`
#[derive(Debug, Subcommand)]
pub enum PoolCommand {
    /// List pools, their hosts and their free space
    #[command(alias = "ls")]
    List,
    /// List data that belongs to no volume, volumes whose data is missing, and foreign RBD images
    Scan {
        /// Name of the pool
        pool: String,
    },
    /// Add a pool on an existing Ceph cluster
    Add(pool_ceph::AddArgs),
    /// Remove a pool on Ceph that has no volumes
    #[command(alias = "rm")]
    Remove {
        /// Name of the pool
        name: String,
    },
    /// Initialize a folder on this host as a pool; needed only if `ctl host show` says so
    Init {
        /// Folder of the pool, as in the agent's configuration
        folder: PathBuf,
        /// Name of the pool
        #[arg(long)]
        name: String,
        /// ID of the cluster, as in the agent's configuration
        #[arg(long, value_name = "ID")]
        cluster: String,
    },
}

/// `ctl pool …`
pub async fn run(global: &Global, command: &PoolCommand) -> Result<()> {
    match command {
        PoolCommand::List => {
            let session = Session::open(global).await?;
            match list(&session).await {
                Err(denial) if denial.code == Code::Denied.as_str() => {
                    let listed = session
                        .client
                        .ask::<rpc::ListPublications>(Default::default())
                        .await;
                    let names = listed.map_err(|_| denial)?.pools;
                    session.out.list_as(names, |name| PoolName { name })
                }
                pools => session.out.list(&pools?),
            }
        }
        PoolCommand::Scan { pool } => pool_scan::scan(&Session::open(global).await?, pool).await,
        PoolCommand::Add(args) => pool_ceph::add(&Session::open(global).await?, args).await,
        PoolCommand::Remove { name } => pool_ceph::remove(&Session::open(global).await?, name).await,
        PoolCommand::Init {
            folder,
            name,
            cluster,
        } => {
            let mark = init(folder, name, cluster)?;
            let sentence = format!("{} is pool {name} of cluster {cluster}", folder.display());
            global.out().done(&mark, &sentence)
        }
    }
}

/// A pool as a team sees it.
#[derive(Serialize)]
struct PoolName {
    name: String,
}

impl Tabular for PoolName {
    const HEAD: &'static [&'static str] = &["NAME"];

    fn id(&self) -> &str {
        &self.name
    }

    fn row(&self) -> Vec<String> {
        vec![self.name.clone()]
    }
}

/// The cluster's pools, by name.
pub async fn list(session: &Session) -> Result<Vec<ClusterPoolView>> {
    let hosts = session.client.hosts(RetryPolicy::default()).await?;
    Ok(ClusterPoolView::list(&hosts, &session.client.volumes().await?))
}

/// Marks the folder as this pool; fails if it is marked as another one.
pub fn init(folder: &Path, name: &str, cluster: &str) -> Result<Mark> {
    let path = folder.join(MARK_FILE);
    let failed = |error: io::Error| CliError::io(path.display(), &error);
    let mark = Mark {
        cluster_id: parse_name(cluster).map_err(CliError::usage)?,
        pool: parse_name(name).map_err(CliError::usage)?,
    };
    match fs::read(&path) {
        Ok(found) if Mark::parse(&found).is_ok_and(|found| found == mark) => {
            return Ok(mark);
        }
        Ok(found) => {
            let message = format!(
                "{} belongs to another pool already: {}; remove {} if that pool is not used any more",
                folder.display(),
                String::from_utf8_lossy(&found),
                path.display()
            );
            return Err(CliError::new(Exit::Refused, "pool_exists", message));
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(failed(error)),
    }
    // Under another name until it is complete, since agents may read it at any time.
    let temp = folder.join(format!("{MARK_FILE}.{}", std::process::id()));
    fs::write(&temp, mark.to_string())
        // The agent is another user.
        .and_then(|()| fs::set_permissions(&temp, fs::Permissions::from_mode(0o644)))
        .and_then(|()| fs::File::open(&temp)?.sync_all())
        .and_then(|()| fs::rename(&temp, &path))
        .map_err(failed)?;
    Ok(mark)
}

/// Warns a person if the volumes of the pool may grow beyond its size. The volume was changed, so errors do not matter here.
pub async fn warn_if_promised(session: &Session, changed: &VolumeView) {
    if !session.out.is_verbose() || changed.export.is_some() {
        return;
    }
    let asked = async {
        let volumes = session.client.volumes().await?;
        let views: Vec<_> = volumes.into_iter().map(VolumeView::from).collect();
        let hosts = session.client.hosts(RetryPolicy::default()).await?;
        Ok::<_, CliError>(VolumeView::pool_space(hosts, &views))
    };
    if let Ok(space) = asked.await
        && let Some(warning) = space.warning(&changed.pool)
    {
        session.out.note(&warning);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_marked_once_and_never_as_two_pools() {
        let dir = tempfile::tempdir().unwrap();
        let mark = init(dir.path(), "default", "prod").unwrap();
        assert_eq!((&*mark.cluster_id, &*mark.pool), ("prod", "default"));
        assert_eq!(init(dir.path(), "default", "prod").unwrap(), mark);
        let failure = init(dir.path(), "fast", "prod").unwrap_err();
        assert_eq!(failure.exit, Exit::Refused);
        assert!(failure.message.contains("default"), "{failure}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert_eq!(init(dir.path(), "../x", "prod").unwrap_err().exit, Exit::Usage);
        assert_eq!(
            init(&dir.path().join("none"), "default", "prod")
                .unwrap_err()
                .exit,
            Exit::Failed
        );
    }
}
