//! `ctl pool add` and `ctl pool remove`: pools on Ceph.

use clap::Args;
use drover_proto::{rpc, v1};
use drover_views::CephPoolView;
use drover_views::requests::NewPool;

use super::Session;
use crate::failure::Result;

/// `ctl pool add …`
#[derive(Debug, Args)]
pub struct AddArgs {
    /// Name of the pool
    name: String,
    /// Absolute path of Ceph's configuration file on every host
    #[arg(long, value_name = "CONF")]
    ceph: String,
    /// Name of the pool in Ceph
    #[arg(long, value_name = "POOL")]
    rbd_pool: String,
    /// Absolute path of the keyring on every host; the agent's user must be able to read it
    #[arg(long, value_name = "FILE")]
    keyring: String,
    /// Name of the Ceph user [default: admin]
    #[arg(long, value_name = "NAME")]
    ceph_user: Option<String>,
    /// RBD namespace, which must exist
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// Ceph pool for the volumes' data, such as an erasure-coded one
    #[arg(long, value_name = "POOL")]
    data_pool: Option<String>,
}

/// Adds the pool.
pub async fn add(session: &Session, args: &AddArgs) -> Result<()> {
    let new = NewPool {
        name: args.name.clone(),
        conf: args.ceph.clone(),
        rbd_pool: args.rbd_pool.clone(),
        keyring: args.keyring.clone(),
        user: args.ceph_user.clone(),
        namespace: args.namespace.clone(),
        data_pool: args.data_pool.clone(),
    };
    let request = v1::AddPoolRequest::from(new);
    let pool = session.client.ask::<rpc::AddPool>(request).await?;
    let has_layout = pool.has_layout();
    let pool = CephPoolView::from(pool);
    let mut sentence = format!(
        "pool {} added; `ctl pool list` shows which hosts reach it, `ctl host show` why others do not",
        pool.name
    );
    if has_layout {
        sentence += "; a host that does not list it at all needs an upgrade of its agent";
    }
    session.out.done(&pool, &sentence)
}

/// Removes the pool.
pub async fn remove(session: &Session, name: &str) -> Result<()> {
    let request = v1::RemovePoolRequest {
        request_id: String::new(),
        name: name.to_owned(),
    };
    let pool = CephPoolView::from(session.client.ask::<rpc::RemovePool>(request).await?);
    session.out.done(&pool, &format!("pool {name} removed"))
}
