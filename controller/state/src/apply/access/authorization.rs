//! Checks a user's access again when its command is applied.
//!
//! Labels, devices, roles, tokens and revocations can change between the leader's check and the commit. The rules are those
//! of [`crate::access`]; this module only finds the request that a command stands for.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{Authorization, Command, Role, Snapshot};
use drover_proto::{ApiError, rpc};

use crate::access::{
    Permissions, Principal, Scope, Scoped, attachment_scope, backups_of, cancel_scope, permissions_of,
    restore_scope,
};
use crate::apply::Tx;
use crate::state::State;
use crate::storage::snapshots::labels_of_snapshot;

impl<'a> Tx<'a> {
    /// Refuses the command if its caller has lost the access that it needs. Otherwise sets `principal`.
    pub(crate) fn authorize(&mut self, command: &'a Command) -> Result<(), ApiError> {
        self.authorize_with(command, None)
    }

    /// Like [`Self::authorize`], but `granted` overrides the permissions of the command's credentials.
    pub(crate) fn authorize_with(
        &mut self,
        command: &'a Command,
        granted: Option<Permissions>,
    ) -> Result<(), ApiError> {
        let (Some(needed), Some(kind)) = (&command.authorization, &command.kind) else {
            return Ok(());
        };
        let (token, certificate) = (
            Some(self.token).filter(|id| !id.is_empty()),
            needed.certificate.as_ref(),
        );
        let permissions = match granted {
            Some(permissions) => permissions,
            None => permissions_of(self.state, self.caller, token, certificate, self.now_ms)?,
        };
        let principal = Principal {
            name: self.caller,
            permissions,
            sso_labels: &needed.sso_labels,
            now_ms: self.now_ms,
        };
        if needed.role != i32::from(Role::Unspecified) {
            check_role(self.state, &principal, needed, kind)?;
        }
        self.principal = Some(principal);
        Ok(())
    }

    /// The labels of the snapshot's VM, except labels that would expose the clone to a role that its creator lacks.
    pub(crate) fn labels_of_clone(&self, snapshot: &Snapshot) -> Vec<String> {
        let of_source = labels_of_snapshot(self.state, snapshot);
        let mut labels = of_source.to_vec();
        if let Some(principal) = &self.principal {
            labels.retain(|label| principal.may_give(self.state, label, of_source));
        }
        labels
    }
}

/// Checks the caller's role. A command that is not listed here requires the role cluster-wide.
fn check_role(
    state: &State,
    principal: &Principal<'_>,
    needed: &Authorization,
    kind: &Kind,
) -> Result<(), ApiError> {
    let (method, role) = (needed.method.as_str(), needed.role());
    /// Checks access for an RPC request, given either whole or as the fields that determine its scope.
    macro_rules! check {
        ($method:ident, $request:expr) => {
            principal.check(state, method, role, || rpc::$method::scope($request, state))
        };
        ($method:ident { $($field:ident: $value:expr),+ }) => {{
            let mut request = <rpc::$method as rpc::Rpc>::Request::default();
            $(request.$field.clone_from(&$value);)+
            check!($method, &request)
        }};
    }
    match kind {
        Kind::UpdateVm(request) => check!(UpdateVm, request),
        Kind::ChangeVm(request) => check!(ChangeVm, request),
        Kind::RestartVm(request) => check!(RestartVm, request),
        Kind::SendNmi(request) => check!(SendNmi, request),
        Kind::SetVmAvailability(request) => check!(SetVmAvailability, request),
        Kind::CreateVm(of) => check!(CreateVm { spec: of.spec }),
        Kind::StartVm(of) => check!(StartVm { name: of.name }),
        Kind::StopVm(of) => check!(StopVm { name: of.name }),
        Kind::ShutdownVm(of) => check!(ShutdownVm { name: of.name }),
        Kind::DeleteVm(of) => check!(DeleteVm { name: of.name }),
        Kind::SetVmMemory(of) => check!(SetVmMemory { vm: of.vm }),
        Kind::AttachDisk(of) => check!(AttachDisk {
            vm: of.vm,
            disk: of.disk
        }),
        Kind::DetachDisk(of) => check!(DetachDisk { vm: of.vm }),
        Kind::AttachNic(of) => check!(AttachNic {
            vm: of.vm,
            nic: of.nic
        }),
        Kind::SetNic(request) => check!(SetNic, request),
        Kind::DetachNic(of) => check!(DetachNic { vm: of.vm }),
        Kind::CreateVolume(of) => check!(CreateVolume { volume: of.volume }),
        Kind::DeleteVolume(of) => check!(DeleteVolume {
            name: of.name,
            remove_content: of.remove_content
        }),
        Kind::ResizeVolume(of) => check!(ResizeVolume { name: of.name }),
        Kind::RenameVolume(request) => check!(RenameVolume, request),
        Kind::SetVolumeProtection(request) => check!(SetVolumeProtection, request),
        Kind::RenameVm(request) => check!(RenameVm, request),
        Kind::RestoreFromTrash(request) => check!(RestoreFromTrash, request),
        Kind::EmptyTrash(request) => check!(EmptyTrash, request),
        Kind::CreateSnapshot(of) => check!(CreateSnapshot { vm: of.vm }),
        Kind::DeleteSnapshot(of) => check!(DeleteSnapshot {
            vm: of.vm,
            name: of.name
        }),
        Kind::RestoreVm(of) => check!(RestoreVm {
            vm: of.vm,
            snapshot: of.snapshot,
            clone: of.clone,
            pool: of.pool
        }),
        Kind::PlanMigration(of) => check!(MigrateVm {
            vm: of.vm,
            to: of.to,
            pool: of.pool,
            upgrade: of.upgrade
        }),
        Kind::MoveVm(request) => check!(MoveVm, request),
        Kind::AbortMigration(of) => check!(CancelMigration { id: of.migration }),
        Kind::RequestPostCopy(of) => check!(PostcopyMigration { id: of.id }),
        Kind::CloneVm(request) => check!(CloneVm, request),
        Kind::CreateVmBackup(request) => check!(CreateVmBackup, request),
        Kind::VerifyVmBackups(of) => principal.check(state, method, role, || {
            let asked = of.asked.as_ref().map_or("", |asked| asked.vm.as_str());
            Scope::Vms(vec![backups_of(state, &of.uuid, asked)])
        }),
        Kind::RestoreVmBackup(of) => principal.check(state, method, role, || restore_scope(state, of)),
        Kind::AttachVmBackup(of) => principal.check(state, method, role, || attachment_scope(state, of)),
        Kind::BeginOperation(request) => check!(BeginOperation, request),
        Kind::EndOperation(request) => check!(EndOperation, request),
        Kind::CancelOperation(request) => {
            let operation = state.operation(&request.id);
            let role = operation.map_or(role, |operation| operation.role());
            principal.check(state, method, role, || {
                cancel_scope(state, &request.id, Some(principal.name))
            })
        }
        _ => principal.check(state, method, role, || Scope::Cluster),
    }
}
