// Aliases for the REST request and response types. `schema.d.ts` is generated from the OpenAPI schema.

import type { components } from "./schema";

type Schemas = components["schemas"];

export interface Page<T> {
  items: T[];
  next_page: string | null;
}

export type Reason = Schemas["ReasonView"];
export type CopyProgress = Schemas["BytesView"];
export type Event = Schemas["EventView"];

export type Cluster = Schemas["ClusterView"];
export type Problem = Schemas["ProblemView"];
export type ProblemList = Schemas["ProblemListView"];
export type FreezePolicy = Schemas["FreezePolicy"];
export type Guest = Schemas["GuestView"];
export type CrashConsole = Schemas["CrashConsoleView"];
export type Availability = Schemas["AvailabilityView"];
export type WitnessChoice = Schemas["WitnessChoiceView"];
export type UndecidedHost = Schemas["UndecidedHostView"];
export type Policy = Schemas["PolicyView"];
export type BalanceMove = Schemas["BalanceMoveView"];
export type MemberRole = Schemas["MemberRole"];
export type Host = Schemas["HostView"];
export type HostChecks = Schemas["HostChecksView"];
export type HostUpdates = Schemas["HostUpdatesView"];
export type DrainPhase = Schemas["DrainPhase"];
export type OnStuck = Schemas["OnStuck"];
export type DrainedVm = Schemas["DrainedVmView"];
export type DrainPlan = Schemas["DrainPlanView"];
export type SideEffect = Schemas["SideEffectView"];

export type MaintenanceRun = Schemas["MaintenanceRunView"];
export type MaintenanceState = Schemas["MaintenanceState"];
export type MaintenanceHost = Schemas["MaintenanceHostView"];
export type MaintenanceStep = Schemas["MaintenanceStep"];
export type MaintenanceOptions = Schemas["MaintenanceOptionsView"];
export type MaintenanceSchedule = Schemas["MaintenanceScheduleView"];
export type ScheduledMaintenance = Schemas["ScheduledMaintenanceView"];

export type Vm = Schemas["VmView"];
export type VmState = Schemas["VmState"];
export type RestartPolicy = Schemas["RestartPolicy"];
export type Priority = Schemas["Priority"];
export type BootMode = Schemas["BootMode"];
export type BootDevice = Schemas["BootDevice"];
export type KeyboardLayout = Schemas["KeyboardLayout"];
export type PlacementRule = Schemas["PlacementRuleView"];
export type Disk = Schemas["DiskView"];
export type IoLimits = Schemas["IoLimitsView"];
export type Nic = Schemas["NicView"];
export type Placement = Schemas["ExplanationView"];
export type HostFit = Schemas["HostFitView"];
export type Snapshot = Schemas["SnapshotView"];
export type SnapshotPhase = Schemas["SnapshotPhase"];
export type Pool = Schemas["ClusterPoolView"];
export type PoolScan = Schemas["PoolScanView"];
export type PoolEntry = Schemas["PoolEntryView"];
export type Volume = Schemas["VolumeView"];
export type Network = Schemas["NetworkView"];
export type PortForward = Schemas["PortForwardView"];
export type Image = Schemas["ImageView"];

export type Ceph = Schemas["CephView"];
export type CephCluster = Schemas["CephClusterView"];
export type CephDaemon = Schemas["CephDaemonView"];
export type CephHealth = Schemas["CephHealth"];
export type CephProblem = Schemas["CephProblemView"];

export type FirewallPolicy = Schemas["FirewallPolicyView"];
export type FirewallRule = Schemas["FirewallRuleView"];
export type FirewallStatus = Schemas["FirewallStatusView"];
export type FirewallExplanation = Schemas["FirewallExplanationView"];
export type FirewallPath = Schemas["FirewallPathView"];
export type FirewallForward = Schemas["FirewallForwardView"];
export type FirewallVerdict = Schemas["FirewallVerdictView"];

export type BackupStore = Schemas["BackupStoreView"];
export type BackupPolicy = Schemas["BackupPolicyView"];
export type BackupRetention = Schemas["BackupRetentionView"];
export type BackupStatus = Schemas["BackupStatusView"];
export type VmBackup = Schemas["VmBackupView"];
export type VmBackupList = Schemas["VmBackupListView"];

export type Migration = Schemas["MigrationView"];
export type MigrationPhase = Schemas["MigrationPhase"];
export type MigrationPolicy = Schemas["MigrationPolicyView"];
export type MovedDisk = Schemas["MovedDiskView"];
export type Progress = Schemas["ProgressView"];
export type Receipt = Schemas["ReceiptView"];
export type Blackout = Schemas["BlackoutView"];
export type Forecast = Schemas["ForecastView"];
export type DryRun = Schemas["DryRunView"];
export type DryRunResult = Schemas["DryRunResultView"];

export type Operation = Schemas["OperationView"];
export type OperationState = Schemas["OperationState"];
export type OperationStep = Schemas["OperationStepView"];
export type StepState = Schemas["StepState"];

export type Session = Schemas["WhoAmIView"];
export type Role = Schemas["Role"];
export type RoleBinding = Schemas["RoleView"];
export type User = Schemas["UserView"];
export type Token = Schemas["TokenView"];
export type Quota = Schemas["QuotaView"];
export type Publication = Schemas["PublicationView"];
export type Choices = Schemas["ChoicesView"];
export type NotifyTarget = Schemas["NotifyTargetView"];
export type Silence = Schemas["SilenceView"];
export type TrashEntry = Schemas["TrashEntryView"];
export type CreatedToken = Schemas["CreatedTokenView"];
export type CreatedJoinToken = Schemas["CreatedJoinTokenView"];
export type AuditRecord = Schemas["AuditView"];

export type NewVm = Schemas["NewVm"];
export type VmChange = Schemas["VmChange"];
export type NewVolume = Schemas["NewVolume"];
export type NewNetwork = Schemas["NewNetwork"];
export type NewMigration = Schemas["NewMigration"];
export type NewMaintenanceSchedule = Schemas["NewMaintenanceSchedule"];
export type MigrationPolicyChange = Schemas["MigrationPolicyChange"];
