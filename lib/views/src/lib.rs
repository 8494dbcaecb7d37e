//! The cluster's objects as users see them: what `ctl -o json` prints and the REST interface answers. The keys and the
//! words for states are as stable as the error codes; the wire's own types, of which these are made, stay free to change.
//!
//! A missing thing is `null`, never an empty string: `migration`, `reason`, `receipt`, `initrd`, `host`.

mod access;
mod availability;
mod backup;
mod bmc;
mod boot;
mod ceph;
mod ceph_pool;
mod change;
mod cluster;
mod crash;
mod drain;
mod dry_run;
mod enums;
mod event;
mod failover;
mod firewall;
mod forecast;
mod guest;
mod host;
mod host_check;
mod image;
mod io_limits;
mod link;
mod load;
mod maintenance;
mod migration;
mod migration_policy;
mod moved_disk;
mod network;
mod notify;
mod openapi;
mod operation;
mod options;
mod placement;
mod pool;
mod pool_scan;
mod port_forward;
mod problem;
mod publication;
mod quota;
mod reason;
pub mod requests;
mod revocation;
mod side_effect;
mod snapshot;
mod status;
mod text;
mod trash;
pub mod units;
mod upgrade;
mod vm;
mod vm_text;
mod volume;
mod wire;

pub use access::{
    AuditView, CreatedJoinTokenView, CreatedTokenView, JoinTokenView, Role, RoleView, TokenView, UserView,
    WhoAmIView, role_word,
};
pub use availability::{
    AvailabilityView, AvailabilityWarningView, UndecidedHostView, WitnessChoiceView, WitnessMode, WitnessView,
};
pub use backup::{
    BackupConsistency, BackupDiskView, BackupPolicyView, BackupProblemView, BackupRetentionView,
    BackupStatusView, BackupStoreView, BackupUsageView, UndeletedFilesView, VmBackupListView, VmBackupView,
};
pub use bmc::{BmcIdentity, BmcIdentityView};
pub use boot::{BootDevice, BootMode};
pub use ceph::{
    CephClusterView, CephDaemonView, CephHealth, CephPermitView, CephPhase, CephProblemView, CephView,
    HostCephView,
};
pub use ceph_pool::CephPoolView;
pub use change::ChangeView;
pub use cluster::{
    ClusterShutdownView, ClusterView, FeatureLevelView, MemberRole, MemberView, PolicyView, SettingsView,
    ShutdownPhase,
};
pub use crash::{CrashConsoleView, CrashKind, CrashView};
pub use drain::{
    CordonView, DrainPhase, DrainPlanView, DrainView, DrainedVmStep, DrainedVmView, OnStuck, PlannedDataView,
    PlannedMoveView,
};
pub use drover_proto::convergence_advice;
pub use dry_run::{DryRunResultView, HeadroomView};
pub use event::EventView;
pub use failover::{
    FailoverObstacle, FailoverObstacleView, FailureToleranceView, ToleranceVerdict, VmsStayingDownView,
};
pub use firewall::{
    FirewallExplanationView, FirewallForwardView, FirewallOverlapView, FirewallPathView, FirewallPolicyView,
    FirewallRuleView, FirewallStatusView, FirewallVerdictView,
};
pub use forecast::{
    BandwidthSource, DryRunView, FindingView, ForecastRangeView, ForecastView, NeededView, WindowView,
};
pub use guest::{
    GUEST_REPORT_TIMEOUT, GuestAddressView, GuestAgentState, GuestFilesystemView, GuestOsView, GuestView,
};
pub use host::{HostBridgeView, HostImageView, HostState, HostView};
pub use host_check::{CheckResult, HostCheckView, HostChecksView};
pub use image::{ImageChangeView, ImageOnHostView, ImageView};
pub use io_limits::IoLimitsView;
pub use link::lost_link_name;
pub use load::{HostLoadView, LoadHistoryView, LoadMinuteView, LoadView, VmLoadView};
pub use maintenance::{
    HostUpdatesView, MaintenanceHostView, MaintenanceOptionsView, MaintenanceRunView,
    MaintenanceScheduleView, MaintenanceState, MaintenanceStep, ScheduledMaintenanceView,
};
pub use migration::{
    BlackoutView, CommitPartsView, DiskReceiptView, EncodingView, MigrationPhase, MigrationView,
    PostCopyView, ProgressView, ReceiptView, StreamView,
};
pub use migration_policy::MigrationPolicyView;
pub use moved_disk::MovedDiskView;
pub use network::{NetworkKind, NetworkView};
pub use notify::{
    DeletedSilencesView, NotifyFormat, NotifySeverity, NotifyTargetView, SilenceView, SmtpSecurity,
};
pub use openapi::require_all_keys;
pub use operation::{OperationState, OperationStepView, OperationView, StepState};
pub use options::{Compression, OptionsView};
pub use placement::{BalanceMoveView, ExplanationView, HostFitView, PlacementRuleKind, PlacementRuleView};
pub use pool::ClusterPoolView;
pub use pool_scan::{PoolEntryKind, PoolEntryView, PoolScanView};
pub use port_forward::{PortForwardView, PortProtocol, PublishedPortView, VmForwardView};
pub use problem::{ProblemKindView, ProblemListView, ProblemView, Severity};
pub use publication::{ChoicesView, PublicationKind, PublicationView};
pub use quota::QuotaView;
pub use reason::{ReasonView, impairs_guest};
pub use revocation::RevocationView;
pub use side_effect::{SideEffectKind, SideEffectView};
pub use snapshot::{BytesView, Consistency, FreezePolicy, SnapshotPhase, SnapshotView, SnapshotVolumeView};
pub use status::{StatusNoteView, StatusTone, StatusView};
pub use text::prefixed;
pub use trash::{TrashChangeView, TrashEntryView, TrashKind};
pub use upgrade::{UpgradeOutcome, UpgradeView, VmmView};
pub use vm::{
    CloudView, DiskView, LeftBehindView, MemoryView, NicView, PlacementView, Priority, RestartPolicy,
    SpecView, VmState, VmView, vm_state_word,
};
pub use volume::{PoolSpace, PoolView, VolumeMoveView, VolumeState, VolumeView};
