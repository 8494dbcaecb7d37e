//! Removes a host, and ends all work that only it could have done.
//!
//! Abandoned volumes and snapshots lose their records. Their files stay, so a disk that has survived still has them.

use drover_proto::v1::{
    CommandResponse, Host, HostSpec, HostState, Reason, RemoveHostRequest, RemovedHost, Volume,
};
use drover_proto::{ApiError, Code, text};

use crate::apply::{Applied, Tx, reason};
use crate::dependents::{check_host_unused, check_host_without_runs};
use crate::event_kind;
use crate::fields::invalid;
use crate::hosts::has_pool;
use crate::levels::{HOST_DATA, ISSUE_FLOOR};
use crate::limits::REMOVED_HOSTS_MAX;
use crate::reasons::with_code;
use crate::state::index::{By, VmBy};
use crate::state::{is_importing, snapshot_number, spec_of};
use crate::storage::host_data::{Item, items_on};
use crate::storage::images::image_on;
use crate::storage::local_pools::pools_lost_with;
use crate::storage::pool_choice::{any_other_pool, best_other_pool};
use crate::vms::restore_waits::until_strays_end;

impl Tx<'_> {
    pub(crate) fn remove_host(&mut self, asked: &RemoveHostRequest) -> Applied {
        let (caller, name) = (self.caller, &asked.name);
        if self.state.host(name).is_none() && self.state.removed_ms(name).is_some() {
            // A cluster restore may have ended the removal of the host's daemons.
            if !asked.keep_record {
                self.remove_host_from_ceph(name);
            }
            return Ok(already_removed(name));
        }
        if !self.known_host("name", name)?.stray_runs.is_empty() {
            let message = format!("{name} cannot be removed {}", until_strays_end(name));
            return Err(ApiError::new(Code::Recovering, message).field("name"));
        }
        if asked.keep_record {
            return self.await_reinstallation(asked);
        }
        if asked.abandon_data {
            self.check_host_data_enabled("abandon_data")?;
        }
        let abandons_data = asked.abandon_data || drover_failpoints::seeded_bug("removal-ignores-data");
        check_host_unused(self.state, name, abandons_data)?;
        let answer = self.host_response(name);
        let cleans_up = self.state.feature_level >= HOST_DATA;
        let why = reason(Code::HostDown, format!("{name} was removed from the cluster"));
        if cleans_up {
            self.give_up_pools(name, &why);
        }
        self.revoke_host(name);
        self.state.hosts.remove(name);
        let preferring = self.state.vms().filter(|vm| vm.next_host == *name);
        let preferring: Vec<String> = preferring.map(|vm| spec_of(vm).name.clone()).collect();
        for vm in preferring {
            self.vm_mut(&vm).next_host.clear();
        }
        self.state.bmc_logins.remove(name);
        self.compare_bmcs();
        if cleans_up {
            self.fail_imports_without_image(name);
        }
        let message = format!("{caller} removed {name}: its certificate is no longer accepted");
        self.host_event(event_kind!("host.removed"), name, message);
        self.remove_host_from_ceph(name);
        Ok(answer)
    }

    /// Revokes the host's certificates and join tokens that were issued before now.
    fn revoke_host(&mut self, name: &str) {
        // Spare the current second, so that the host can get a new certificate at once.
        let cutoff_s = self.cutoff_s((self.now_ms / 1_000).saturating_sub(1));
        let has_cutoff = self.state.feature_level >= ISSUE_FLOOR;
        let record = RemovedHost {
            name: name.to_owned(),
            removed_ms: self.now_ms,
            issued_until_s: if has_cutoff { cutoff_s } else { 0 },
        };
        self.pass_cutoff();
        let removed = &mut self.state.removed_hosts;
        removed.insert(name.to_owned(), record);
        if removed.len() > REMOVED_HOSTS_MAX {
            let oldest = removed.iter().min_by_key(|(_, host)| host.removed_ms);
            if let Some(oldest) = oldest.map(|(name, _)| name.clone()) {
                removed.remove(&oldest);
            }
        }
    }

    /// Allows a reinstalled host to join under the same name, and keeps all records that refer to the host.
    fn await_reinstallation(&mut self, asked: &RemoveHostRequest) -> Applied {
        let name = &asked.name;
        self.check_host_data_enabled("keep_record")?;
        if asked.abandon_data {
            let message = "keep_record keeps the host's data: omit it or abandon_data".to_owned();
            return Err(invalid("keep_record", message));
        }
        (self.state.check_not_unreachable(name)).map_err(|fault| fault.field("name"))?;
        if self.state.host_is_up(name) {
            let message = format!("{name} is up: switch it off, and wait until it is down");
            return Err(ApiError::new(Code::HostUp, message).field("name"));
        }
        check_host_without_runs(self.state, name)?;
        self.revoke_host(name);
        let message = format!(
            "{} revoked the certificate of {name}: a machine can join under this name and keep its data",
            self.caller
        );
        self.host_event(event_kind!("host.revoked"), name, message);
        Ok(self.host_response(name))
    }

    /// Removes every reference to the pools that only this host has.
    fn give_up_pools(&mut self, host: &str, why: &Reason) {
        let pools: Vec<String> = pools_lost_with(self.state, host)
            .into_iter()
            .map(str::to_owned)
            .collect();
        let subjects: Vec<String> = items_on(self.state, host)
            .into_iter()
            .map(Item::subject)
            .collect();
        for subject in &subjects {
            self.abort_move_of(subject, why.clone());
        }
        for subject in &subjects {
            // Skip items that were only moving to this host, or were deleted with the VM of a cancelled restore.
            let item =
                Item::find(self.state, subject).filter(|item| pools.iter().any(|own| own == item.pool()));
            match item {
                Some(Item::Volume(volume)) if volume.unplaced => self.repoint_unplaced(volume.clone(), host),
                Some(Item::Volume(volume)) => self.abandon_volume(&volume.name.clone(), host),
                Some(Item::Snapshot(snapshot)) => self.abandon_snapshot(&snapshot.id.clone(), host),
                None => {}
            }
        }
        for pool in &pools {
            self.give_up_trash_in(pool, &format!("its host {host} was removed"));
        }
        self.state.removals.retain(|_, pool| !pools.contains(pool));
    }

    /// Assigns an unplaced volume to another pool. The volume has no file yet, and is placed with its first VM.
    fn repoint_unplaced(&mut self, mut volume: Volume, host: &str) {
        let best = best_other_pool(self.state, host, 0, volume.size_bytes, &volume.pool);
        if let Some(pool) = best.or_else(|| any_other_pool(self.state, host, volume.size_bytes)) {
            volume.pool = pool.to_owned();
            self.state.volumes.insert(volume.name.clone(), volume);
        }
    }

    fn abandon_volume(&mut self, name: &str, host: &str) {
        let users = self.state.vms_with_volume(name);
        let users: Vec<String> = users.map(|vm| spec_of(vm).name.clone()).collect();
        for vm in &users {
            self.give_up_restore(vm);
            self.lose_volume(vm, name, host);
        }
        if let Some(volume) = self.state.volumes.remove(name) {
            let message = format!("{} abandoned {name} with its host {host}", self.caller);
            self.removed_volume_event(event_kind!("volume.deleted"), &volume, message);
        }
    }

    fn abandon_snapshot(&mut self, id: &str, host: &str) {
        let restoring = self.state.vms.find(VmBy::Restore, id);
        let restoring: Vec<String> = restoring.map(|vm| spec_of(vm).name.clone()).collect();
        for vm in &restoring {
            self.give_up_restore(vm);
        }
        let Some((number, snapshot)) = snapshot_number(id).zip(self.state.snapshot(id)) else {
            return;
        };
        let message = format!(
            "{} abandoned {} of {} with its host {host}",
            self.caller, snapshot.name, snapshot.vm
        );
        self.snapshot_event(event_kind!("snapshot.deleted"), number, message);
        self.state.snapshots.remove(&number);
    }

    /// Fails the imports whose image is not on any remaining host of the volume's pool.
    fn fail_imports_without_image(&mut self, removed: &str) {
        let state = &*self.state;
        let is_hopeless = |volume: &&Volume| {
            let mut hosts = state.hosts().filter(|host| has_pool(host, &volume.pool));
            is_importing(volume) && hosts.all(|host| image_on(host, &volume.image).is_none())
        };
        let hopeless: Vec<Volume> = state
            .volumes
            .find(By::Task, "")
            .filter(is_hopeless)
            .cloned()
            .collect();
        for mut volume in hopeless {
            let message = format!(
                "no host has the image {} since {removed} was removed",
                volume.image
            );
            let why = self.stored(reason(Code::ImageNotFound, message));
            let message = text!["the import into ", &volume.name, " has failed: ", with_code(&why)];
            volume.reason = Some(why);
            self.record_volume(event_kind!("volume.failed"), volume, message);
        }
    }
}

/// The response to a repeated host removal. It identifies the host only by name.
fn already_removed(name: &str) -> CommandResponse {
    let spec = HostSpec {
        name: name.to_owned(),
        ..HostSpec::default()
    };
    CommandResponse {
        host: Some(Box::new(Host {
            spec: Some(spec),
            state: HostState::Down.into(),
            ..Host::default()
        })),
        current: true,
        ..CommandResponse::default()
    }
}
