//! The cluster's objects as tables and in full, for people. What they consist of, and their JSON, is in `drover-views`.

mod access;
pub mod backup;
mod cell;
pub mod ceph;
mod change;
mod cluster;
mod drain;
pub mod dry_run;
mod event;
pub mod firewall;
mod forecast;
mod host;
mod image;
mod load;
pub mod maintenance;
mod migration;
mod network;
mod notify;
mod operation;
mod placement;
pub mod problem;
mod snapshot;
mod trash;
mod upgrade;
mod vm;
mod volume;

#[cfg(test)]
mod tests {
    use drover_proto::v1;
    use drover_views::{
        AuditView, BalanceMoveView, HostFitView, HostView, ImageView, MemberView, MigrationView, NetworkView,
        OperationView, PlannedMoveView, SnapshotView, TokenView, UpgradeView, UserView, VmView, VolumeView,
    };

    use crate::output::Tabular;

    fn check<T: Tabular>(item: &T) {
        assert_eq!(item.row().len(), T::HEAD.len(), "{:?}", T::HEAD);
    }

    #[test]
    fn every_row_has_a_cell_for_each_heading() {
        check(&ImageView::from(v1::ListedImage::default()));
        check(&HostView::from(v1::Host::default()));
        check(&AuditView::from(v1::AuditRecord::default()));
        check(&drover_views::BackupPolicyView::from(v1::BackupPolicy::default()));
        check(&drover_views::BackupStatusView::from(v1::BackupStatus::default()));
        check(&drover_views::BackupStoreView::from(v1::BackupStore::default()));
        check(&drover_views::VmBackupView::from(v1::VmBackup::default()));
        check(&BalanceMoveView::from(v1::BalanceMove::default()));
        check(&drover_views::FirewallPolicyView::from(
            v1::FirewallPolicy::default(),
        ));
        check(&drover_views::CephDaemonView::from(v1::CephDaemon::default()));
        check(&super::maintenance::RunRow::from(v1::MaintenanceRun::default()));
        check(&drover_views::MaintenanceHostView::from(
            v1::MaintenanceHost::default(),
        ));
        check(&MemberView::from(v1::Member::default()));
        check(&MigrationView::from(v1::Migration::default()));
        check(&NetworkView::from(v1::Network::default()));
        check(&drover_views::NotifyTargetView::from(
            v1::NotifyTargetStatus::default(),
        ));
        check(&drover_views::SilenceView::from(v1::Silence::default()));
        check(&OperationView::from(v1::OperationRecord::default()));
        check(&SnapshotView::from(v1::Snapshot::default()));
        check(&TokenView::from(v1::Token::default()));
        check(&UpgradeView::new(&v1::Vm::default(), None));
        check(&UserView::from(v1::User::default()));
        check(&VmView::from(v1::Vm::default()));
        check(&VolumeView::from(v1::Volume::default()));
        check(&PlannedMoveView::from(v1::PlannedMove::default()));
        check(&drover_views::PlannedDataView::from(v1::PlannedData::default()));
        for obstacle in [
            None,
            Some(v1::Reason {
                code: "no_memory".into(),
                message: "full".into(),
                details: Vec::new(),
            }),
        ] {
            check(&HostFitView::from(v1::HostFit {
                obstacle,
                ..Default::default()
            }));
        }
    }
}
