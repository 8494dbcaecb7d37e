//! Data in a host's own pools that belongs to no volume, such as after `ctl volume delete --keep-data`. The cluster has no
//! record of it, so only a scan finds it, and no drain moves it.

use drover_proto::rpc;
use drover_proto::v1::PoolEntryKind;
use drover_views::ClusterPoolView;
use futures_util::future::join_all;

use crate::client::RetryPolicy;
use crate::commands::{Session, pool_scan};
use crate::failure::Result;
use crate::output::Output;

/// The most entries of a pool that a warning names.
const NAMED_MAX: usize = 5;

/// The results of the scans, as parts of warnings.
#[derive(Default)]
pub struct UnusedData {
    /// One for each pool with such data.
    pub found: Vec<String>,
    /// One for each scan that has failed.
    pub unknown: Vec<String>,
    /// The IDs of the trash's entries in the pools.
    pub trashed: Vec<String>,
}

impl UnusedData {
    /// Scans the pools that only this host has, all at once. It never fails, so that a dead host can be removed.
    pub async fn scan(session: &Session, host: &str) -> Self {
        let mut data = Self::default();
        let pools = own_pools(session, host).await.unwrap_or_else(|failure| {
            let why = failure.message;
            data.unknown
                .push(format!("cannot list the pools of {host}: {why}"));
            Vec::new()
        });
        // A cluster without a trash refuses the request.
        let trash = session.client.ask::<rpc::ListTrash>(Default::default()).await;
        let entries = trash.into_iter().flat_map(|listed| listed.entries);
        data.trashed = (entries
            .filter(|entry| pools.contains(&entry.pool))
            .map(|entry| entry.id))
        .collect();
        let scans = join_all(pools.iter().map(|pool| pool_scan::ask(session, pool))).await;
        for (pool, scan) in pools.iter().zip(scans) {
            let entries = match scan {
                Ok(scan) => scan.entries,
                Err(failure) => {
                    let why = failure.message;
                    data.unknown.push(format!(
                        "cannot check pool {pool} for data without a volume: {why}"
                    ));
                    continue;
                }
            };
            let unused = entries
                .into_iter()
                .filter(|entry| entry.kind() == PoolEntryKind::Unused);
            let names: Vec<String> = unused.map(|entry| entry.data).collect();
            if !names.is_empty() {
                data.found.push(format!(
                    "pool {pool} has data without a volume ({}), which no drain moves; `ctl pool scan {pool}` lists it, and `ctl volume adopt {pool} DATA` makes it a volume",
                    listed(&names)
                ));
            }
        }
        data
    }

    /// Prints what was found. Failed scans and the trash matter only if the host `is_leaving` the cluster.
    pub fn warn(&self, is_leaving: bool) {
        for warning in self
            .found
            .iter()
            .chain(self.unknown.iter().filter(|_| is_leaving))
        {
            Output::warn(warning);
        }
        if is_leaving && !self.trashed.is_empty() {
            Output::warn(&format!(
                "the host's removal gives up these entries of the trash: {}; `ctl trash restore ID` brings one back",
                listed(&self.trashed)
            ));
        }
    }
}

fn listed(names: &[String]) -> String {
    match names.split_at_checked(NAMED_MAX) {
        Some((first, more)) if !more.is_empty() => format!("{}, and {} more", first.join(", "), more.len()),
        _ => names.join(", "),
    }
}

async fn own_pools(session: &Session, host: &str) -> Result<Vec<String>> {
    let hosts = session.client.hosts(RetryPolicy::default()).await?;
    let is_own = |pool: &ClusterPoolView| {
        let mut users = pool.hosts.iter().chain(&pool.unusable_hosts);
        !pool.shared && pool.kind.as_deref() != Some("ceph") && users.any(|user| user == host)
    };
    let pools = ClusterPoolView::list(&hosts, &[]).into_iter();
    Ok(pools.filter(is_own).map(|pool| pool.name).collect())
}
