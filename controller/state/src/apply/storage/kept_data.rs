//! Keeps the data that a restore replaces while no host can reach it.
//!
//! Such a restore bridges an outage, and the pool may have the only copy of newer data. No removal is ordered for it, so a scan
//! of the pool lists it as unused.

use drover_proto::v1::{DataName, Vm, VmSpec, Volume};

use crate::apply::Tx;
use crate::event_kind;
use crate::hosts::{has_pool, host_name};
use crate::levels::KEPT_DATA;
use crate::state::{State, spec_of};
use crate::storage::local_pools::{named_pools, pool_owner};
use crate::storage::volumes::is_out_of_reach;

/// The value of `BackupTask.out_of_reach` for a restore of the VM.
pub(crate) fn volumes_out_of_reach(state: &State, vm: &Vm) -> Vec<String> {
    let volumes = spec_of(vm)
        .disks
        .iter()
        .filter_map(|disk| state.volume(&disk.volume));
    let kept = volumes.filter(|volume| must_keep(state, volume, &[]));
    kept.map(|volume| volume.name.clone()).collect()
}

/// `promised` are the volumes that were out of reach at the request. Their host may have returned since.
fn must_keep(state: &State, volume: &Volume, promised: &[String]) -> bool {
    state.feature_level >= KEPT_DATA && (promised.contains(&volume.name) || is_out_of_reach(state, volume))
}

impl Tx<'_> {
    /// Moves the content that a restore replaces to the trash, or keeps it for good.
    pub(crate) fn release_replaced_content(&mut self, old: &Volume, promised: &[String]) {
        if !must_keep(self.state, old, promised) {
            return self.trash_replaced_content(old);
        }
        let (name, pool) = (&old.name, &old.pool);
        let data = DataName::of_content(old.stored_as(), old.content_id);
        let message = format!(
            "the previous data of {name} stays in pool {pool} as {data}, because it was out of reach"
        );
        self.event(event_kind!("volume.data_kept"), format!("volume/{name}"), message);
        let state = &*self.state;
        let any_host = || {
            state
                .hosts()
                .find(|host| named_pools(host).contains(pool.as_str()))
        };
        let Some(host) = pool_owner(state, pool).or_else(any_host).map(host_name) else {
            return;
        };
        let host = host.to_owned();
        if let Some(record) = self.state.hosts.get_mut(&host)
            && !record.pools_with_kept_data.contains(pool)
        {
            record.pools_with_kept_data.push(pool.clone());
        }
        self.announce_kept_data(&host);
    }

    /// Deletes the UEFI variables that a restored VM no longer has. If they are out of reach, they stay as an ordinary volume.
    pub(crate) fn release_replaced_variables(&mut self, old: &VmSpec, promised: &[String]) {
        let variables = old.variables_volume().and_then(|name| self.state.volume(name));
        if variables.is_some_and(|volume| !must_keep(self.state, volume, promised)) {
            self.delete_variables(old, false);
        }
    }

    /// Emits an event for each pool with kept data that the host can use again.
    pub(crate) fn announce_kept_data(&mut self, name: &str) {
        let Some(host) = self.state.host(name).filter(|host| host.is_reachable()) else {
            return;
        };
        let pools = host.pools_with_kept_data.iter().cloned();
        let (back, away): (Vec<String>, Vec<String>) = pools.partition(|pool| has_pool(host, pool));
        if back.is_empty() {
            return;
        }
        if let Some(host) = self.state.hosts.get_mut(name) {
            host.pools_with_kept_data = away;
        }
        for pool in back {
            let message = format!(
                "pool {pool} is back with data that a restore has replaced, and that may be newer; `ctl pool scan {pool}` lists it, and `ctl volume adopt {pool} DATA --name NAME` makes it a volume to use or delete"
            );
            self.host_event(event_kind!("host.kept_data"), name, message);
        }
    }
}
