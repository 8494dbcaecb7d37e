//! The questions before VMs and volumes are deleted or overwritten. Nothing is asked if the cluster will refuse anyway.

use drover_proto::v1;

use super::Session;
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

fn may_run(vm: &v1::Vm) -> bool {
    !matches!(vm.state(), v1::VmState::Stopped | v1::VmState::Failed)
}

/// Asks before a VM is deleted.
pub async fn confirm_vm(session: &Session, consent: Consent, name: &str) -> Result<()> {
    let Some(vm) = vm_at_risk(session, consent, name).await? else {
        return Ok(());
    };
    match may_run(&vm) {
        true => consent.ask_final(&format!("{name} is running. Stop it at once and delete it")),
        false => consent.ask_final(&format!("Delete VM {name}")),
    }
}

/// Asks before a volume is deleted with its data.
pub async fn confirm_volume(session: &Session, consent: Consent, name: &str) -> Result<()> {
    if !consent.is_needed() {
        return Ok(());
    }
    let volumes = session.client.volumes().await?;
    let is_at_risk = |volume: &v1::Volume| !volume.protected && !volume.is_on_export();
    if !volumes
        .iter()
        .any(|volume| volume.name == name && is_at_risk(volume))
    {
        return Ok(());
    }
    consent.ask_final(&format!("Delete volume {name} with its data"))
}

/// Asks before a snapshot is restored in place.
pub async fn confirm_restore(session: &Session, consent: Consent, name: &str, snapshot: &str) -> Result<()> {
    if vm_at_risk(session, consent, name).await?.is_none() {
        return Ok(());
    }
    consent.ask_final(&format!(
        "Replace the disks of {name} with those of snapshot {snapshot}"
    ))
}
