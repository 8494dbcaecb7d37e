//! Predicts which grants a log entry can withdraw or change, without applying it. A heartbeat waits only for such entries.
//!
//! The prediction may name too many grants, but never too few. It ignores new grants, which the next heartbeat delivers.

use std::collections::BTreeSet;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{Command, Vm};

use crate::operations::table::is_client_driven;
use crate::state::{State, occupies, spec_of};

/// The grants that a log entry may withdraw or change. The default is the scope of an entry without a command.
#[derive(Clone, Debug, Default)]
pub struct GrantScope {
    /// Whether the entry may change any host's runs, identity, lease or terms.
    all_hosts: bool,
    /// The VMs, migrations and volumes whose runs the entry may change, such as "vm/web" or "migration/m7".
    subjects: BTreeSet<String>,
}

impl GrantScope {
    /// The scope of a command, or of all commands of a batch.
    pub fn of(command: &Command) -> Self {
        let mut scope = Self::default();
        scope.add(command);
        scope
    }

    /// Whether consecutive entries with these `scopes`, applied to `state`, may change a grant that `host` has in `state`.
    pub fn may_affect(scopes: &[&Self], state: &State, host: &str) -> bool {
        let is_named = |subject: &str| scopes.iter().any(|scope| scope.subjects.contains(subject));
        let is_affected = |vm: &Vm| {
            let subject = format!("vm/{}", spec_of(vm).name);
            is_named(&subject)
                || (!vm.migration.is_empty() && is_named(&format!("migration/{}", vm.migration)))
                // The end of a volume's move decides whether its VM needs a lease.
                || (spec_of(vm).disks.iter()).any(|disk| is_named(&format!("volume/{}", disk.volume)))
                // Any command can advance the clean-up of a client's operation, which deletes running VMs.
                || state.operations_on(&subject).any(is_client_driven)
        };
        scopes.iter().any(|scope| scope.all_hosts)
            || (!scopes.is_empty() && state.vms_on(host).any(|vm| occupies(vm) && is_affected(vm)))
    }

    fn add(&mut self, command: &Command) {
        let Some(kind) = &command.kind else { return };
        match kind {
            Kind::Batch(batch) => batch.commands.iter().for_each(|command| self.add(command)),
            // Hosts, leases, terms, certificates and the cluster as a whole. If in doubt, add a new command here.
            Kind::InitCluster(_)
            | Kind::RegisterHost(_)
            | Kind::UpdateHost(_)
            | Kind::HostDown(_)
            | Kind::HostUp(_)
            | Kind::NoteUnreachable(_)
            | Kind::FenceHost(_)
            | Kind::RaiseFeatureLevel(_)
            | Kind::ConfirmHostOff(_)
            | Kind::ReleaseHost(_)
            | Kind::DrainHost(_)
            | Kind::AbortDrain(_)
            | Kind::RestoreHost(_)
            | Kind::StopLeasedVms(_)
            | Kind::EndDrain(_)
            | Kind::StartMaintenance(_)
            | Kind::ResumeMaintenance(_)
            | Kind::AbortMaintenance(_)
            | Kind::AdvanceMaintenance(_)
            | Kind::AdvanceCephGate(_)
            | Kind::RemoveHost(_)
            | Kind::RestoreCluster(_)
            | Kind::AdoptHost(_)
            | Kind::EndRecovery(_)
            | Kind::SetAuthority(_)
            | Kind::RevokeCertificates(_)
            | Kind::RevokeController(_)
            | Kind::SetHostBmc(_)
            | Kind::EndSwitchOff(_)
            | Kind::OrderSwitchOff(_)
            | Kind::EndSwitchOn(_)
            | Kind::BeginGracePeriod(_)
            | Kind::EndGracePeriod(_)
            | Kind::UpdateSettings(_)
            | Kind::EndLeaseChange(_)
            | Kind::SetWitnesses(_)
            | Kind::NoteControllers(_)
            | Kind::ExpireRuns(_)
            | Kind::OfferTerms(_)
            | Kind::ConfirmTerms(_)
            | Kind::ShutdownCluster(_)
            | Kind::AdvanceShutdown(_)
            | Kind::StartCluster(_)
            | Kind::AddPool(_)
            | Kind::JoinCeph(_)
            | Kind::RemovePool(_) => self.all_hosts = true,
            // These change no run except that of their subject, or of a VM that uses it.
            Kind::NoteStrandedVm(_)
            | Kind::EvacuateVm(_)
            | Kind::CancelStart(_)
            | Kind::StartVm(_)
            | Kind::StopVm(_)
            | Kind::DeleteVm(_)
            | Kind::PlaceVm(_)
            | Kind::VmPending(_)
            | Kind::ReportVm(_)
            | Kind::FailOverVm(_)
            | Kind::SetVmAvailability(_)
            | Kind::UpdateVm(_)
            | Kind::ChangeVm(_)
            | Kind::RestartVm(_)
            | Kind::PlanMigration(_)
            | Kind::AdvanceMigration(_)
            | Kind::CommitHandover(_)
            | Kind::AbortMigration(_)
            | Kind::FinishMigration(_)
            | Kind::RequestPostCopy(_)
            | Kind::AttachNic(_)
            | Kind::DetachNic(_)
            | Kind::RenameVm(_)
            | Kind::MoveVm(_)
            | Kind::GatherVolumes(_)
            | Kind::AttachDisk(_)
            | Kind::DetachDisk(_)
            | Kind::ShutdownVm(_)
            | Kind::ForceOffVm(_)
            | Kind::SetVmMemory(_)
            | Kind::CreateSnapshot(_)
            | Kind::DeleteSnapshot(_)
            | Kind::MoveSnapshot(_)
            | Kind::RestoreVm(_)
            | Kind::BeginRestore(_)
            | Kind::CloneVm(_)
            | Kind::SendNmi(_)
            | Kind::CreateVmBackup(_)
            | Kind::DeleteVmBackup(_)
            | Kind::VerifyVmBackups(_)
            | Kind::PruneVmBackups(_)
            | Kind::ProtectVmBackup(_)
            | Kind::RestoreVmBackup(_)
            | Kind::AttachVmBackup(_)
            | Kind::ScheduleBackup(_)
            | Kind::ReportVolume(_)
            | Kind::SetNic(_) => {
                self.subjects.insert(kind.subject());
            }
            // These change no run that has a grant.
            Kind::CordonHost(_)
            | Kind::UncordonHost(_)
            | Kind::NoteDrain(_)
            | Kind::PauseMaintenance(_)
            | Kind::ReportMaintenanceCommand(_)
            | Kind::SetMaintenanceSchedule(_)
            | Kind::ReportUpdates(_)
            | Kind::DrainData(_)
            | Kind::NoteDataObstacle(_)
            | Kind::SetHostLabels(_)
            | Kind::SetPolicy(_)
            | Kind::AddController(_)
            | Kind::AdmitController(_)
            | Kind::ForgetController(_)
            | Kind::SetHostBandwidth(_)
            | Kind::NoteBmcCheck(_)
            | Kind::NoteOutage(_)
            | Kind::SetNetwork(_)
            | Kind::CreateUser(_)
            | Kind::ChangeUser(_)
            | Kind::DeleteUser(_)
            | Kind::SetQuota(_)
            | Kind::DeleteQuota(_)
            | Kind::Publish(_)
            | Kind::WithdrawPublication(_)
            | Kind::SetNotifyTarget(_)
            | Kind::RemoveNotifyTarget(_)
            | Kind::SetSilence(_)
            | Kind::DeleteSilences(_)
            | Kind::CreateToken(_)
            | Kind::RevokeToken(_)
            | Kind::CreateJoinToken(_)
            | Kind::UseJoinToken(_)
            | Kind::NoteAction(_)
            | Kind::SetClock(_)
            | Kind::NoteHostProblem(_)
            | Kind::NotePoolSpace(_)
            | Kind::NoteHostLink(_)
            | Kind::NoteControllerLink(_)
            | Kind::RecordNotice(_)
            | Kind::RecordDelivery(_)
            | Kind::CreateVm(_)
            | Kind::RemoveCephDisk(_)
            | Kind::NoteCeph(_)
            | Kind::CreateVolume(_)
            | Kind::DeleteVolume(_)
            | Kind::RestoreFromTrash(_)
            | Kind::EmptyTrash(_)
            | Kind::TrimTrash(_)
            | Kind::CreateNetwork(_)
            | Kind::DeleteNetwork(_)
            | Kind::ResizeVolume(_)
            | Kind::RenameVolume(_)
            | Kind::SetVolumeProtection(_)
            | Kind::AdoptVolume(_)
            | Kind::MoveVolume(_)
            | Kind::CancelVolumeMove(_)
            | Kind::EndSnapshotMove(_)
            | Kind::ReportSnapshot(_)
            | Kind::BeginOperation(_)
            | Kind::EndOperation(_)
            | Kind::CancelOperation(_)
            | Kind::ExpireOperation(_)
            | Kind::RecordImage(_)
            | Kind::ReportImageRemoval(_)
            | Kind::AddBackupStore(_)
            | Kind::RemoveBackupStore(_)
            | Kind::NoteClusterBackup(_)
            | Kind::NoteBackupStore(_)
            | Kind::AnnounceBackupProblems(_)
            | Kind::SetVolumeBackup(_)
            | Kind::SetBackupPolicy(_)
            | Kind::DeleteBackupPolicy(_)
            | Kind::AdvanceBackupPolicy(_)
            | Kind::StartBackupTask(_)
            | Kind::ReportBackupJob(_)
            | Kind::EndBackupTask(_)
            | Kind::CreateFirewallPolicy(_)
            | Kind::SetFirewallPolicy(_)
            | Kind::DeleteFirewallPolicy(_)
            | Kind::AddPortForward(_)
            | Kind::RemovePortForward(_)
            | Kind::SetHostBridges(_) => {}
        }
    }
}
