//! The questions before VMs and volumes are deleted or overwritten. Nothing is asked if the cluster will refuse anyway.

use std::time::{Duration, SystemTime};

use drover_proto::{rpc, trash, v1};

use super::Session;
use crate::client::RetryPolicy;
use crate::confirm::Consent;
use crate::failure::Result;

/// The VM, if a question is due and the VM is not protected.
async fn vm_at_risk(session: &Session, consent: Consent, name: &str) -> Result<Option<v1::Vm>> {
    if !consent.is_needed() {
        return Ok(None);
    }
    let vm = session.client.find_vm(name).await?;
    Ok(vm.filter(|vm| vm.spec.as_ref().is_some_and(|spec| !spec.protected)))
}

/// Whether the data goes to the trash, so that the command can be undone.
async fn has_undo(session: &Session, purge: bool) -> Result<bool> {
    if purge {
        return Ok(false);
    }
    let cluster = session.client.cluster(false, RetryPolicy::default()).await?;
    Ok(trash::retention_ms(&cluster.settings.unwrap_or_default(), cluster.feature_level) > 0)
}

/// Whether one of the pools is so full that the trash gives its entries up at once. A team learns that only from the result.
async fn is_short_of_space(session: &Session, pools: &[&str]) -> bool {
    let hosts = session.client.hosts(RetryPolicy::ONE_ROUND).await;
    let mut reports = hosts.iter().flatten().flat_map(|host| &host.pools);
    reports.any(|pool| pools.contains(&pool.name.as_str()) && trash::missing_bytes(pool, 0) > 0)
}

/// Whether the trash would keep the disks that a restore of the VM replaces.
pub async fn keeps_replaced_disks(session: &Session, vm: &str) -> Result<bool> {
    let volumes = session.client.volumes().await?;
    let own = volumes
        .iter()
        .filter(|volume| volume.vms.iter().any(|user| user == vm));
    let pools = Vec::from_iter(own.map(|volume| volume.pool.as_str()));
    Ok(has_undo(session, false).await? && !is_short_of_space(session, &pools).await)
}

fn may_run(vm: &v1::Vm) -> bool {
    !matches!(vm.state(), v1::VmState::Stopped | v1::VmState::Failed)
}

/// Asks before a VM is deleted while it runs, or for good.
pub async fn confirm_vm(session: &Session, consent: Consent, name: &str, purge: bool) -> Result<()> {
    let Some(vm) = vm_at_risk(session, consent, name).await? else {
        return Ok(());
    };
    match (may_run(&vm), has_undo(session, purge).await?) {
        (true, true) => consent.ask(&format!(
            "{name} is running. Stop it at once and move it to the trash?"
        )),
        (true, false) => consent.ask_final(&format!("{name} is running. Stop it at once and delete it")),
        (false, true) => Ok(()),
        (false, false) => consent.ask_final(&format!("Delete VM {name}")),
    }
}

/// Asks before a volume is deleted with its data for good.
pub async fn confirm_volume(session: &Session, consent: Consent, name: &str, purge: bool) -> Result<()> {
    if !consent.is_needed() {
        return Ok(());
    }
    let volumes = session.client.volumes().await?;
    let is_at_risk =
        |volume: &&v1::Volume| volume.name == name && !volume.protected && !volume.is_on_export();
    let Some(volume) = volumes.iter().find(is_at_risk) else {
        return Ok(());
    };
    if has_undo(session, purge).await? && !is_short_of_space(session, &[&volume.pool]).await {
        return Ok(());
    }
    consent.ask_final(&format!("Delete volume {name} with its data"))
}

/// Asks before a snapshot is restored in place, unless the trash keeps the replaced disks.
pub async fn confirm_restore(session: &Session, consent: Consent, name: &str, snapshot: &str) -> Result<()> {
    if vm_at_risk(session, consent, name).await?.is_none() || keeps_replaced_disks(session, name).await? {
        return Ok(());
    }
    consent.ask_final(&format!(
        "Replace the disks of {name} with those of snapshot {snapshot}"
    ))
}

/// Asks before a shorter retention time deletes entries of the trash at once.
pub async fn confirm_retention(session: &Session, consent: Consent, retention: Duration) -> Result<()> {
    if !consent.is_needed() || !has_undo(session, false).await? {
        return Ok(());
    }
    let listed = session.client.ask::<rpc::ListTrash>(Default::default()).await?;
    let expires = |entry: &&v1::TrashEntry| {
        let deleted = SystemTime::UNIX_EPOCH + Duration::from_millis(entry.deleted_ms);
        deleted.elapsed().unwrap_or_default() >= retention
    };
    match listed.entries.iter().filter(expires).collect::<Vec<_>>()[..] {
        [] => Ok(()),
        [entry] => consent.ask_final(&format!("Delete {} from the trash", entry.id)),
        ref entries => consent.ask_final(&format!("Delete {} entries from the trash", entries.len())),
    }
}
