//! What each command is about: for the audit log, and for `if_match`.

use drover_proto::v1::command::Kind;
use drover_proto::v1::note_action::Action;

/// The command's name, and its subject as in events: `("StartVm", "vm/web")`. Without a subject it is about the whole
/// cluster.
pub fn action_and_subject(kind: &Kind) -> (&'static str, String) {
    let vm = |name: &str| format!("vm/{name}");
    let host = |name: &str| format!("host/{name}");
    let controller = |name: &str| format!("controller/{name}");
    let volume = |name: &str| format!("volume/{name}");
    let network = |name: &str| format!("network/{name}");
    let image = |name: &str| format!("image/{name}");
    let migration = |id: &str| format!("migration/{id}");
    let user = |name: &str| format!("user/{name}");
    let token = |id: &str| format!("token/{id}");
    let cluster = String::new;
    match kind {
        Kind::InitCluster(_) => ("InitCluster", cluster()),
        Kind::RaiseFeatureLevel(_) => ("RaiseFeatureLevel", cluster()),
        Kind::Batch(_) => ("Batch", cluster()),
        Kind::SetPolicy(_) => ("SetPolicy", POLICY.to_owned()),
        Kind::SetAuthority(_) => ("SetAuthority", cluster()),
        Kind::RestoreCluster(_) => ("RestoreCluster", cluster()),
        Kind::EndRecovery(_) => ("EndRecovery", cluster()),
        Kind::BeginGracePeriod(_) => ("BeginGracePeriod", cluster()),
        Kind::EndGracePeriod(_) => ("EndGracePeriod", cluster()),
        Kind::SetClock(_) => ("SetClock", cluster()),
        Kind::NoteControllers(_) => ("NoteControllers", cluster()),
        Kind::AddController(of) => ("AddController", controller(&of.name)),
        Kind::AdmitController(of) => ("AdmitController", controller(&of.name)),
        Kind::ForgetController(of) if !of.name.is_empty() => ("RemoveController", controller(&of.name)),
        Kind::ForgetController(of) => ("ForgetController", controller(&of.id.to_string())),

        Kind::RegisterHost(of) => ("RegisterHost", host(&of.name)),
        Kind::UpdateHost(of) => (
            "RegisterHost",
            host(of.spec.as_ref().map_or("", |spec| spec.name.as_str())),
        ),
        Kind::AdoptHost(of) => (
            "AdoptHost",
            host(of.spec.as_ref().map_or("", |spec| spec.name.as_str())),
        ),
        Kind::HostDown(of) => ("HostDown", host(&of.host)),
        Kind::HostUp(of) => ("HostUp", host(&of.host)),
        Kind::ConfirmHostOff(of) => ("ConfirmHostOff", host(&of.name)),
        Kind::ReleaseHost(of) => ("ReleaseHost", host(&of.name)),
        Kind::CordonHost(of) => ("CordonHost", host(&of.name)),
        Kind::UncordonHost(of) => ("UncordonHost", host(&of.name)),
        Kind::DrainHost(of) => ("DrainHost", host(&of.name)),
        Kind::AbortDrain(of) => ("AbortDrain", host(&of.name)),
        Kind::RestoreHost(of) => ("RestoreHost", host(&of.name)),
        Kind::NoteDrain(of) => ("NoteDrain", host(&of.host)),
        Kind::EndDrain(of) => ("EndDrain", host(&of.host)),
        Kind::SetHostLabels(of) => ("SetHostLabels", host(&of.name)),
        Kind::SetHostBmc(of) => ("SetHostBmc", host(&of.name)),
        Kind::OrderSwitchOff(of) => ("OrderSwitchOff", host(&of.host)),
        Kind::EndSwitchOff(of) => ("EndSwitchOff", host(&of.host)),
        Kind::EndSwitchOn(of) => ("EndSwitchOn", host(&of.host)),
        Kind::RemoveHost(of) => ("RemoveHost", host(&of.name)),

        Kind::CreateVm(of) => (
            "CreateVm",
            vm(of.spec.as_ref().map_or("", |spec| spec.name.as_str())),
        ),
        Kind::StartVm(of) => ("StartVm", vm(&of.name)),
        Kind::StopVm(of) => ("StopVm", vm(&of.name)),
        Kind::ShutdownVm(of) => ("ShutdownVm", vm(&of.name)),
        Kind::ForceOffVm(of) => ("ForceOffVm", vm(&of.vm)),
        Kind::DeleteVm(of) => ("DeleteVm", vm(&of.name)),
        Kind::PlaceVm(of) => ("PlaceVm", vm(&of.vm)),
        Kind::VmPending(of) => ("VmPending", vm(&of.vm)),
        Kind::ReportVm(of) => ("ReportVm", vm(&of.vm)),
        Kind::FailOverVm(of) => ("FailOverVm", vm(&of.vm)),
        Kind::SetVmAvailability(of) => ("SetVmAvailability", vm(&of.vm)),
        Kind::ChangeVm(of) => ("ChangeVm", vm(&of.vm)),
        Kind::SetVmMemory(of) => ("SetVmMemory", vm(&of.vm)),
        Kind::AttachDisk(of) => ("AttachDisk", vm(&of.vm)),
        Kind::DetachDisk(of) => ("DetachDisk", vm(&of.vm)),
        Kind::AttachNic(of) => ("AttachNic", vm(&of.vm)),
        Kind::DetachNic(of) => ("DetachNic", vm(&of.vm)),
        Kind::CreateSnapshot(of) => ("CreateSnapshot", vm(&of.vm)),
        Kind::DeleteSnapshot(of) => ("DeleteSnapshot", vm(&of.vm)),
        // A clone is a new VM.
        Kind::RestoreVm(of) if of.clone.is_empty() => ("RestoreVm", vm(&of.vm)),
        Kind::RestoreVm(of) => ("RestoreVm", vm(&of.clone)),
        Kind::BeginRestore(of) => ("BeginRestore", vm(&of.vm)),
        Kind::ReportSnapshot(of) => ("ReportSnapshot", host(&of.host)),

        Kind::PlanMigration(of) => ("PlanMigration", vm(&of.vm)),
        Kind::AdvanceMigration(of) => ("AdvanceMigration", migration(&of.id)),
        Kind::RequestPostCopy(of) => ("RequestPostCopy", migration(&of.id)),
        Kind::CommitHandover(of) => ("CommitHandover", migration(&of.migration)),
        Kind::AbortMigration(of) => ("AbortMigration", migration(&of.migration)),
        Kind::FinishMigration(of) => ("FinishMigration", migration(&of.id)),

        Kind::CreateVolume(of) => (
            "CreateVolume",
            volume(of.volume.as_ref().map_or("", |volume| volume.name.as_str())),
        ),
        Kind::ResizeVolume(of) => ("ResizeVolume", volume(&of.name)),
        Kind::DeleteVolume(of) => ("DeleteVolume", volume(&of.name)),
        Kind::ReportVolume(of) => ("ReportVolume", volume(&of.volume)),
        Kind::CreateNetwork(of) => (
            "CreateNetwork",
            network(of.network.as_ref().map_or("", |network| network.name.as_str())),
        ),
        Kind::SetNetwork(of) => ("SetNetwork", network(&of.name)),
        Kind::DeleteNetwork(of) => ("DeleteNetwork", network(&of.name)),

        Kind::CreateUser(of) => (
            "CreateUser",
            user(of.user.as_ref().map_or("", |user| user.name.as_str())),
        ),
        Kind::ChangeUser(of) => ("ChangeUser", user(&of.name)),
        Kind::DeleteUser(of) => ("DeleteUser", user(&of.name)),
        Kind::CreateToken(of) => {
            let token = of.token.clone().unwrap_or_default();
            let action = if token.session { "LogIn" } else { "CreateToken" };
            (action, user(&token.user))
        }
        Kind::RevokeToken(of) => ("RevokeToken", token(&of.id)),
        Kind::CreateJoinToken(_) => ("CreateJoinToken", cluster()),
        Kind::UseJoinToken(of) => ("UseJoinToken", token(&of.id)),

        Kind::NoteAction(of) => match &of.action {
            Some(Action::ImportImage(name)) => ("ImportImage", image(name)),
            Some(Action::DeleteImage(name)) => ("DeleteImage", image(name)),
            Some(Action::MoveController(of)) => ("MoveController", controller(&of.name)),
            Some(Action::StepDown(_)) => ("StepDown", cluster()),
            None => ("NoteAction", cluster()),
        },
    }
}

/// The subject of the cluster's policy.
pub(crate) const POLICY: &str = "policy";
