//! Handlers for the backups of VMs, and the leader's own work with the stores.
//!
//! The stores are the catalogue of backups, so a handler queries them first and puts the result into its command.

pub(super) mod catalog;
pub(super) mod checks;
mod cluster_state;
mod listing;
mod observations;
pub(super) mod requests;
pub(super) mod settings;
pub(super) mod stores;
mod watch;

use futures_util::future::join;

use super::Api;

impl Api {
    /// Watches the stores and backs up the cluster state while leading. Returns only when consensus has stopped.
    pub(crate) async fn run_store_tasks(self) {
        let api = &self.shared;
        let mut leadership = api.consensus.leadership();
        while leadership.wait_for(Option::is_some).await.is_ok() {
            tokio::select! {
                _ = join(cluster_state::keep_saving(api), watch::keep_watching(api)) => {}
                alive = leadership.changed() => if alive.is_err() { return },
            }
        }
    }
}
