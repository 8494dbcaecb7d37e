//! A controller without a cluster: it answers over real mutual TLS what a test told it to, and remembers what it was asked.

use std::collections::{BTreeMap, VecDeque};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::{Command, Output};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use drover_pki::{ClusterCa, Credentials, IdentityKind};
use drover_proto::v1::controller_server::{Controller, ControllerServer};
use drover_proto::{ApiError, Code, OPERATION_KEY, v1};
use tempfile::TempDir;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::{Identity, Server, ServerTlsConfig};
use tonic::{Request, Response, Status, Streaming};

/// A state that is awaited must come by then.
const WITHIN: Duration = Duration::from_secs(20);

/// What the controller knows and was asked.
#[derive(Default)]
pub struct State {
    /// Everything is answered by this, while set.
    pub refuse_all: Option<ApiError>,
    /// The next so many calls that change something are done, but their answer gets lost.
    pub lose_answers: u32,
    /// The call that is done, but never answered.
    pub unanswered_call: Option<&'static str>,
    /// VMs, each with the states that the next reads show.
    pub vms: BTreeMap<String, (v1::Vm, Vec<v1::VmState>)>,
    /// The VM that has the name after the next deletion.
    pub after_deletion: Option<v1::Vm>,
    /// Calls that this controller is too old for.
    pub unknown_calls: Vec<&'static str>,
    /// The feature level that it tells.
    pub feature_level: u32,
    /// Those of the last `MigrateVm`.
    pub overrides: Option<v1::MigrationPolicy>,
    /// Updates of VMs.
    pub updates: Vec<v1::UpdateVmRequest>,
    /// Restarts of VMs.
    pub restarts: Vec<v1::RestartVmRequest>,
    /// The placement policy.
    pub policy: v1::Policy,
    /// What the next reads of the cluster show of its shutdown; the last one stays.
    pub shutdown: Vec<Option<v1::ClusterShutdown>>,
    /// `force_after_ms` of each request to shut the cluster down.
    pub shutdowns: Vec<u64>,
    /// The cluster's settings.
    pub settings: v1::Settings,
    /// Witnesses and undecided hosts.
    pub availability: Option<v1::Availability>,
    /// The current problems.
    pub problems: v1::ListProblemsResponse,
    /// Controllers.
    pub members: Vec<v1::Member>,
    /// What has come of a backup.
    pub backup: Vec<u8>,
    /// Set while a restore awaits the final confirmation.
    pub awaited_confirmation: Option<v1::Reason>,
    /// Networks.
    pub networks: Vec<v1::Network>,
    /// The only firewall policy.
    pub firewall_policy: Option<v1::FirewallPolicy>,
    /// The firewalls of its VMs.
    pub firewall_status: Vec<v1::FirewallStatus>,
    /// The explanation of any connection.
    pub firewall_paths: Vec<v1::FirewallPath>,
    /// Changes of NICs.
    pub nic_changes: Vec<v1::SetNicRequest>,
    /// Volumes.
    pub volumes: Vec<v1::Volume>,
    pub trash: Vec<v1::TrashEntry>,
    /// What each listing in turn finds of the newest volume, which is made of an image: its progress and reason. Then it is filled.
    pub fills: Vec<v1::Volume>,
    /// Volumes that were deleted without their content.
    pub kept: Vec<String>,
    /// Snapshots, each with the ones that the next reads show; one that is being deleted is gone with the next read.
    pub snapshots: Vec<(v1::Snapshot, Vec<v1::Snapshot>)>,
    /// What was asked to be restored.
    pub restored: Vec<v1::RestoreVmRequest>,
    /// What the next reads of the only operation show; the last one stays. Empty: no operation is recorded.
    pub operation: Vec<v1::OperationRecord>,
    /// Requests to move a stopped VM.
    pub vm_moves: Vec<v1::MoveVmRequest>,
    /// Requests to clone.
    pub clones: Vec<v1::CloneVmRequest>,
    /// The operation that the metadata of each `CreateVolume` names.
    pub created_within: Vec<String>,
    /// Backups of VMs.
    pub backups: Backups,
    /// The only maintenance run.
    pub maintenance: Maintenance,
    /// The request that last added or changed a notification target.
    pub notify_target: Option<v1::SetNotifyTargetRequest>,
    /// Hosts.
    pub hosts: Vec<v1::Host>,
    /// The caller may not list them.
    pub hidden_hosts: bool,
    /// What the next reads of a migration show; the last one stays.
    pub migration: Vec<v1::Migration>,
    /// What a cancelled migration becomes.
    pub cancelled: Option<v1::Migration>,
    /// What a dry run finds.
    pub forecast: Option<v1::MigrationForecast>,
    /// What a drain would do.
    pub drain_plan: v1::DrainPlan,
    /// The status of Ceph.
    pub ceph: v1::CephStatus,
    /// The answer to each request to remove a disk of Ceph.
    pub ceph_disk: Option<Result<v1::CephDaemon, ApiError>>,
    /// Requests to remove a disk of Ceph.
    pub disk_removals: Vec<v1::RemoveCephDiskRequest>,
    /// `ignore_ceph` of each request to drain or remove a host.
    pub ignore_ceph: Vec<bool>,
    /// What would balance the hosts.
    pub balance_plan: v1::BalancePlan,
    /// The load of VMs, and of hosts.
    pub loads: v1::CurrentLoads,
    /// How each host fits any VM.
    pub fits: Vec<v1::HostFit>,
    /// All migrations, for lists.
    pub migrations: Vec<v1::Migration>,
    /// Events.
    pub events: Vec<v1::Event>,
    /// The console's answers, in order; then silence.
    pub console: Vec<Result<v1::ReadConsoleResponse, ApiError>>,
    /// Input that arrived.
    pub input: Vec<u8>,
    /// Input taken of each write.
    pub input_at_once: usize,
    /// Ports of guests that were connected to.
    pub ports: Vec<(String, u32)>,
    /// The first message of each stream to a screen.
    pub screens: Vec<v1::ConnectScreenRequest>,
    /// Requests to type.
    pub keys: Vec<v1::SendKeysRequest>,
    /// So many calls for a port find a guest that has not booted.
    pub boots_for: u32,
    /// How each connection ends once its client has finished; none: well.
    pub connection_ends: Option<ApiError>,
    pub revocations: Vec<v1::Revocation>,
    /// Images that were imported, each with its first message and its content.
    pub images: Vec<(v1::ImportImageRequest, Vec<u8>)>,
    /// The list of images.
    pub listed_images: Vec<v1::ListedImage>,
    /// What becomes of an image on the hosts, when it is imported or deleted.
    pub on_hosts: Vec<v1::ImageOnHost>,
    /// The responses to each export of a volume. The stream then stays open.
    pub export: Vec<Result<v1::ExportVolumeResponse, ApiError>>,
    /// Users that were created, each with its password.
    pub users: Vec<(v1::User, String)>,
    /// Changes of users.
    pub user_changes: Vec<v1::ChangeUserRequest>,
    /// Changes of the caller's password.
    pub password_changes: Vec<v1::ChangePasswordRequest>,
    /// Tokens that were asked for.
    pub tokens: Vec<v1::CreateTokenRequest>,
    /// Who changed what, oldest first.
    pub audit: Vec<v1::AuditRecord>,
    /// Calls, by name, with the request id if they have one.
    pub calls: Vec<(&'static str, String)>,
}

/// What the controller knows and was asked about backups of VMs.
#[derive(Default)]
pub struct Backups {
    /// The request that last added or changed the only store.
    pub store: Option<v1::AddBackupStoreRequest>,
    /// The only policy.
    pub policy: Option<v1::BackupPolicy>,
    pub statuses: Vec<v1::BackupStatus>,
    pub listing: v1::ListVmBackupsResponse,
    /// The answers to the next requests to undelete, the last one first.
    pub undeleted: Vec<v1::UndeleteBackupStoreResponse>,
    pub restores: Vec<v1::RestoreVmBackupRequest>,
    /// The answers that come before `listing`, the last one first.
    pub partial_listings: Vec<v1::ListVmBackupsResponse>,
    pub store_warnings: Vec<v1::Reason>,
    /// The host whose test of the store fails, or the VM whose pruning is refused.
    pub failing: Option<String>,
    pub prunes: Vec<v1::PruneVmBackupsRequest>,
    pub protections: Vec<v1::ProtectVmBackupRequest>,
}

/// What the controller knows and was asked about maintenance runs.
#[derive(Default)]
pub struct Maintenance {
    /// The revisions of the only run so far. A watcher sees each of them.
    pub revisions: Vec<v1::MaintenanceRun>,
    /// Later revisions. Each report, and each start but the first, adds one.
    pub coming: VecDeque<v1::MaintenanceRun>,
    /// The answers to the next starts.
    pub refusals: Vec<ApiError>,
    /// The starts that were accepted.
    pub starts: Vec<v1::StartMaintenanceRequest>,
    pub watches: Vec<v1::WatchMaintenanceRequest>,
    pub reports: Vec<v1::ReportMaintenanceCommandRequest>,
    pub pauses: Vec<v1::PauseMaintenanceRequest>,
    pub resumptions: Vec<v1::ResumeMaintenanceRequest>,
    pub schedule: Option<v1::MaintenanceSchedule>,
}

impl Maintenance {
    /// Stands for the ID of the last start's client in a run.
    pub const CLIENT: &str = "starter";

    /// The revision after `seen`, or the last one.
    fn after(&self, seen: u64) -> Result<v1::MaintenanceRun, ApiError> {
        let revision = seen.saturating_add(1).min(self.revisions.len() as u64);
        let index = revision.checked_sub(1);
        let index = index.ok_or_else(|| ApiError::new(Code::MaintenanceNotFound, "there is no run"))?;
        let mut run = self.revisions[index as usize].clone();
        run.revision = revision;
        let starter = self.starts.last().and_then(|start| start.client.as_ref());
        if let Some(client) = starter.filter(|_| run.client == Self::CLIENT) {
            run.client.clone_from(&client.id);
        }
        Ok(run)
    }

    fn advance(&mut self) -> Result<v1::MaintenanceRun, ApiError> {
        self.revisions.extend(self.coming.pop_front());
        self.after(u64::MAX)
    }
}

impl State {
    fn current_operation(&self) -> Result<v1::OperationRecord, ApiError> {
        let too_old = || ApiError::new(Code::ProtocolVersion, "the cluster is at feature level 2");
        self.operation.first().cloned().ok_or_else(too_old)
    }

    /// The field `operation` of a response.
    fn operation_id(&self) -> String {
        self.current_operation().unwrap_or_default().id
    }

    /// Lets a running operation undo its steps, and end in `state`. Returns false if it is not running.
    fn stop_operation(&mut self, state: v1::OperationState) -> bool {
        let running = self.current_operation().unwrap_or_default();
        let is_running = running.state() == v1::OperationState::Running;
        if is_running {
            let with = |state: v1::OperationState| v1::OperationRecord {
                state: state.into(),
                ..running.clone()
            };
            self.operation = vec![with(v1::OperationState::Undoing), with(state)];
        }
        is_running
    }

    /// What the next look at the migration shows.
    fn next_sight(&mut self, id: &str) -> Result<v1::Migration, ApiError> {
        match self.migration.len() {
            0 => {
                let message = format!("no migration is named \"{id}\"");
                Err(ApiError::new(Code::MigrationNotFound, message).field("id"))
            }
            1 => Ok(self.migration[0].clone()),
            _ => Ok(self.migration.remove(0)),
        }
    }
}

/// A running fake controller with a context file for it.
pub struct Fake {
    pub dir: TempDir,
    pub addr: SocketAddr,
    /// Where callers need no certificate.
    pub token_addr: SocketAddr,
    pub context: PathBuf,
    state: Arc<Mutex<State>>,
    _runtime: tokio::runtime::Runtime,
}

impl Fake {
    pub fn start() -> Self {
        drover_pki::install_provider();
        let dir = tempfile::tempdir().unwrap();
        let ca = ClusterCa::create("test").unwrap();
        let tls = ca
            .issue_to(&dir.path().join("c1"), IdentityKind::Controller, "c1")
            .unwrap();
        let credentials = Credentials::load(&tls, "test").unwrap();
        let [cert, key] = [&tls.cert, &tls.key].map(|path| std::fs::read(path).unwrap());
        let own = ServerTlsConfig::new().identity(Identity::from_pem(cert, key));
        let state = Arc::new(Mutex::new(State {
            feature_level: 3,
            ..State::default()
        }));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let serve = |tls: ServerTlsConfig| {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            listener.set_nonblocking(true).unwrap();
            let addr = listener.local_addr().unwrap();
            let service = ControllerServer::new(Service(state.clone()));
            runtime.spawn(async move {
                let listener = tokio::net::TcpListener::from_std(listener).unwrap();
                Server::builder()
                    .tls_config(tls)
                    .unwrap()
                    .add_service(service)
                    .serve_with_incoming(TcpListenerStream::new(listener))
                    .await
                    .unwrap();
            });
            addr
        };
        let (addr, token_addr) = (serve(credentials.tonic_server()), serve(own));
        ca.issue_to(&dir.path().join("user"), IdentityKind::User, "admin")
            .unwrap();
        let context = write_context(dir.path(), "test", &[addr]);
        Self {
            dir,
            addr,
            token_addr,
            context,
            state,
            _runtime: runtime,
        }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// `ctl` with the context of this controller.
    pub fn ctl(&self, line: &str) -> Command {
        ctl(&self.context, line)
    }

    /// Runs `ctl` to its end.
    pub fn run(&self, line: &str) -> Ended {
        Ended::new(self.ctl(line).output().unwrap())
    }

    /// Waits until the state is as `wanted` says.
    pub fn wait_until(&self, what: &str, wanted: impl Fn(&State) -> bool) {
        let until = Instant::now() + WITHIN;
        while !wanted(&self.state()) {
            assert!(Instant::now() < until, "{what}: not within {WITHIN:?}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// How often `name` was called.
    pub fn calls(&self, name: &str) -> usize {
        self.state()
            .calls
            .iter()
            .filter(|(call, _)| *call == name)
            .count()
    }
}

/// `ctl` with a context file, and nothing of the tester's environment.
pub fn ctl(context: &Path, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ctl"));
    command
        .args(line.split_whitespace())
        .env("DROVER_CONTEXT", context)
        .env_remove("DROVER_DEV_DIR")
        .env_remove("DROVER_TOKEN")
        .env_remove("XDG_STATE_HOME")
        .stdin(std::process::Stdio::null());
    command
}

/// Writes a context with the identity in `dir/user`.
pub fn write_context(dir: &Path, cluster: &str, controllers: &[SocketAddr]) -> PathBuf {
    let path = dir.join("client.json");
    let json = serde_json::json!({
        "cluster_id": cluster,
        "controllers": controllers,
        "tls": { "ca": "user/ca.pem", "cert": "user/admin.pem", "key": "user/admin.key" },
    });
    std::fs::write(&path, json.to_string()).unwrap();
    path
}

/// What became of a `ctl`.
#[derive(Debug)]
pub struct Ended {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Ended {
    pub fn new(output: Output) -> Self {
        Self {
            code: output.status.code(),
            stdout: String::from_utf8(output.stdout).unwrap(),
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

pub fn vm(name: &str, state: v1::VmState) -> v1::Vm {
    let spec = v1::VmSpec {
        name: name.to_owned(),
        vcpus: 1,
        memory_mib: 256,
        kernel: "probe".into(),
        ..Default::default()
    };
    v1::Vm {
        spec: Some(spec),
        state: state.into(),
        placement: Some(v1::Placement {
            host: "host1".to_owned(),
            epoch: 1,
            ..Default::default()
        }),
        desired_running: true,
        ..Default::default()
    }
}

pub fn migration(phase: v1::MigrationPhase) -> v1::Migration {
    v1::Migration {
        id: "m1".to_owned(),
        vm: "vm1".to_owned(),
        from: "host1".to_owned(),
        to: "host2".to_owned(),
        phase: phase.into(),
        epoch: 2,
        ..Default::default()
    }
}

struct Service(Arc<Mutex<State>>);

impl Service {
    /// Notes a call and gives the state, unless everything is refused.
    fn enter(&self, call: &'static str, request_id: &str) -> Result<MutexGuard<'_, State>, Status> {
        let mut state = self.0.lock().unwrap();
        state.calls.push((call, request_id.to_owned()));
        if state.unknown_calls.contains(&call) {
            return Err(Status::unimplemented(""));
        }
        match state.refuse_all.clone() {
            Some(fault) => Err(fault.into()),
            None => Ok(state),
        }
    }
}

fn notify_target(name: &str) -> v1::NotifyTargetStatus {
    let target = v1::NotifyTarget {
        name: name.to_owned(),
        ..Default::default()
    };
    v1::NotifyTargetStatus {
        target: Some(target),
        ..Default::default()
    }
}

type Answer<T> = Result<Response<T>, Status>;

/// The answer, unless it is to get lost.
fn answer<T>(mut state: MutexGuard<'_, State>, value: T) -> Answer<T> {
    let is_unanswered = state
        .calls
        .last()
        .is_some_and(|(call, _)| state.unanswered_call == Some(*call));
    if is_unanswered || state.lose_answers > 0 {
        state.lose_answers = state.lose_answers.saturating_sub(1);
        return Err(Status::unavailable("the connection broke"));
    }
    Ok(Response::new(value))
}

fn trash_change(entries: Vec<v1::TrashEntry>) -> v1::TrashChange {
    v1::TrashChange {
        entry_count: u32::try_from(entries.len()).unwrap(),
        entries,
        ..Default::default()
    }
}

fn no_snapshot(name: &str) -> Status {
    ApiError::new(Code::SnapshotNotFound, format!("no snapshot is named \"{name}\""))
        .field("name")
        .into()
}

fn find_snapshot(state: &State, vm: &str, name: &str) -> Result<usize, Status> {
    let is_it = |snapshot: &v1::Snapshot| {
        snapshot.vm == vm && [&snapshot.name, &snapshot.id].iter().any(|has| *has == name)
    };
    let found = state.snapshots.iter().position(|(snapshot, _)| is_it(snapshot));
    found.ok_or_else(|| no_snapshot(name))
}

fn no_vm(name: &str) -> Status {
    ApiError::new(Code::VmNotFound, format!("no VM is named \"{name}\""))
        .field("name")
        .into()
}

/// Applies those settings of an update that tests read back.
fn update(mut state: MutexGuard<'_, State>, request: v1::UpdateVmRequest) -> Answer<v1::Vm> {
    let Some((vm, _)) = state.vms.get_mut(&request.vm) else {
        return Err(no_vm(&request.vm));
    };
    let spec = vm.spec.get_or_insert_default();
    if let Some(target_mib) = request.memory_target_mib {
        if target_mib > spec.memory_mib {
            return Err(ApiError::new(Code::InvalidArgument, "more than its memory").into());
        }
        spec.memory_target_mib = target_mib;
        spec.memory_revision += 1;
    }
    if request.vcpus != 0 {
        spec.vcpus = request.vcpus;
    }
    if request.restart != 0 {
        spec.restart = request.restart;
    }
    spec.guest_agent = request.guest_agent.unwrap_or(spec.guest_agent);
    spec.autostart = request.autostart.unwrap_or(spec.autostart);
    spec.protected = request.protected.unwrap_or(spec.protected);
    if let Some(note) = request.note {
        spec.note = note;
    }
    spec.migration_policy = request
        .migration_policy
        .unwrap_or_default()
        .applied_to(spec.migration_policy);
    if request.priority != 0 {
        spec.priority = request.priority;
    }
    if !request.cpu_profile.is_empty() {
        spec.cpu_profile = request.cpu_profile;
    }
    if let Some(kernel) = request.kernel {
        spec.kernel = kernel;
    }
    if let Some(cdrom) = request.cdrom {
        (spec.cd_drive, spec.cdrom) = (true, cdrom);
        spec.cdrom_revision += 1;
    }
    spec.rules.extend(request.rules);
    spec.labels.extend(request.set_labels);
    let vm = vm.clone();
    answer(state, vm)
}

#[tonic::async_trait]
impl Controller for Service {
    type ConnectPortStream = Pin<Box<dyn Stream<Item = Result<v1::ConnectPortResponse, Status>> + Send>>;
    type ConnectScreenStream = Pin<Box<dyn Stream<Item = Result<v1::ConnectScreenResponse, Status>> + Send>>;

    async fn get_cluster(&self, request: Request<v1::GetClusterRequest>) -> Answer<v1::Cluster> {
        let cluster = v1::Cluster {
            id: "test".into(),
            answered_by: "c1".into(),
            ..Default::default()
        };
        if request.get_ref().allow_stale {
            return Ok(Response::new(cluster));
        }
        let mut state = self.enter("get_cluster", "")?;
        let shutdown = match state.shutdown.len() {
            0 | 1 => state.shutdown.first().cloned().flatten(),
            _ => state.shutdown.remove(0),
        };
        Ok(Response::new(v1::Cluster {
            feature_level: state.feature_level,
            leader: "c1".into(),
            members: state.members.clone(),
            awaited_confirmation: state.awaited_confirmation.clone(),
            availability: state.availability.clone(),
            shutdown,
            ..cluster
        }))
    }

    async fn list_problems(&self, _: Request<v1::ListProblemsRequest>) -> Answer<v1::ListProblemsResponse> {
        Ok(Response::new(self.enter("list_problems", "")?.problems.clone()))
    }

    async fn list_hosts(&self, _: Request<v1::ListHostsRequest>) -> Answer<v1::ListHostsResponse> {
        let state = self.enter("list_hosts", "")?;
        if state.hidden_hosts {
            return Err(ApiError::new(Code::Denied, "ListHosts needs the role viewer").into());
        }
        let hosts = state.hosts.clone();
        Ok(Response::new(v1::ListHostsResponse { hosts }))
    }

    async fn check_host(&self, _: Request<v1::CheckHostRequest>) -> Answer<v1::HostChecks> {
        Err(Status::unimplemented("real clusters test it"))
    }

    async fn get_host(&self, request: Request<v1::GetHostRequest>) -> Answer<v1::Host> {
        let state = self.enter("get_host", "")?;
        let name = &request.get_ref().name;
        let host = state
            .hosts
            .iter()
            .find(|host| host.spec.as_ref().is_some_and(|spec| spec.name == *name));
        host.cloned().map(Response::new).ok_or_else(|| {
            ApiError::new(Code::HostNotFound, format!("no host is named \"{name}\""))
                .field("name")
                .into()
        })
    }

    async fn create_vm(&self, request: Request<v1::CreateVmRequest>) -> Answer<v1::Vm> {
        let request = request.into_inner();
        let mut state = self.enter("create_vm", &request.request_id)?;
        let spec = request.spec.unwrap_or_default();
        let made = v1::Vm {
            state: if request.start {
                v1::VmState::Pending
            } else {
                v1::VmState::Stopped
            }
            .into(),
            desired_running: request.start,
            spec: Some(spec.clone()),
            ..Default::default()
        };
        let next = vec![v1::VmState::Starting, v1::VmState::Running];
        state.vms.insert(
            spec.name,
            (made.clone(), if request.start { next } else { vec![] }),
        );
        answer(state, made)
    }

    async fn list_vms(&self, _: Request<v1::ListVmsRequest>) -> Answer<v1::ListVmsResponse> {
        let vms = self
            .enter("list_vms", "")?
            .vms
            .values()
            .map(|(vm, _)| vm.clone())
            .collect();
        Ok(Response::new(v1::ListVmsResponse { vms }))
    }

    async fn get_vm(&self, request: Request<v1::GetVmRequest>) -> Answer<v1::Vm> {
        let mut state = self.enter("get_vm", "")?;
        let name = request.into_inner().name;
        let Some((vm, next)) = state.vms.get_mut(&name) else {
            return Err(no_vm(&name));
        };
        if !next.is_empty() {
            vm.state = next.remove(0).into();
        }
        Ok(Response::new(vm.clone()))
    }

    async fn start_vm(&self, request: Request<v1::StartVmRequest>) -> Answer<v1::Vm> {
        let request = request.into_inner();
        let mut state = self.enter("start_vm", &request.request_id)?;
        let Some((vm, _)) = state.vms.get_mut(&request.name) else {
            return Err(no_vm(&request.name));
        };
        vm.desired_running = true;
        let vm = vm.clone();
        answer(state, vm)
    }

    async fn stop_vm(&self, request: Request<v1::StopVmRequest>) -> Answer<v1::Vm> {
        let request = request.into_inner();
        let mut state = self.enter("stop_vm", &request.request_id)?;
        let Some((vm, _)) = state.vms.get_mut(&request.name) else {
            return Err(no_vm(&request.name));
        };
        vm.desired_running = false;
        let vm = vm.clone();
        answer(state, vm)
    }

    async fn delete_vm(&self, request: Request<v1::DeleteVmRequest>) -> Answer<v1::Vm> {
        let request = request.into_inner();
        let mut state = self.enter("delete_vm", &request.request_id)?;
        let Some((mut vm, _)) = state.vms.remove(&request.name) else {
            return Err(no_vm(&request.name));
        };
        vm.deleting = true;
        if let Some(next) = state.after_deletion.take() {
            state.vms.insert(request.name, (next, vec![]));
        }
        answer(state, vm)
    }

    async fn create_network(&self, request: Request<v1::CreateNetworkRequest>) -> Answer<v1::Network> {
        let request = request.into_inner();
        let mut state = self.enter("create_network", &request.request_id)?;
        let network = request.network.unwrap_or_default();
        state.networks.push(network.clone());
        answer(state, network)
    }

    async fn list_networks(&self, _: Request<v1::ListNetworksRequest>) -> Answer<v1::ListNetworksResponse> {
        let networks = self.enter("list_networks", "")?.networks.clone();
        Ok(Response::new(v1::ListNetworksResponse { networks }))
    }

    async fn delete_network(&self, request: Request<v1::DeleteNetworkRequest>) -> Answer<v1::Network> {
        let request = request.into_inner();
        let mut state = self.enter("delete_network", &request.request_id)?;
        let found = state
            .networks
            .iter()
            .position(|network| network.name == request.name);
        let Some(at) = found else {
            let message = format!("no network is named \"{}\"", request.name);
            return Err(ApiError::new(Code::NetworkNotFound, message).field("name").into());
        };
        if let Some(vm) = state.networks[at].vms.first() {
            let message = format!("name is {}, in which VM {vm} has a NIC", request.name);
            return Err(ApiError::new(Code::NetworkInUse, message).field("name").into());
        }
        let network = state.networks.remove(at);
        answer(state, network)
    }

    async fn set_network(&self, request: Request<v1::SetNetworkRequest>) -> Answer<v1::Network> {
        let request = request.into_inner();
        let mut state = self.enter("set_network", &request.request_id)?;
        let found = state
            .networks
            .iter_mut()
            .find(|network| network.name == request.name);
        let Some(network) = found else {
            let message = format!("no network is named \"{}\"", request.name);
            return Err(ApiError::new(Code::NetworkNotFound, message).field("name").into());
        };
        if let Some(range) = request.range {
            network.range = range;
        }
        if let Some(excluded) = request.excluded {
            network.excluded = excluded.values;
        }
        if let Some(dns) = request.dns {
            network.dns = dns.values;
        }
        network.isolate = request.isolate.unwrap_or(network.isolate);
        if let Some(host) = request.preferred_gateway_host {
            network.preferred_gateway_host = host;
        }
        if let Some(reachable) = request.reachable {
            network.reachable = reachable.values;
        }
        let network = network.clone();
        answer(state, network)
    }

    async fn list_port_forwards(
        &self,
        _: Request<v1::ListPortForwardsRequest>,
    ) -> Answer<v1::ListPortForwardsResponse> {
        let mut forwards = Vec::new();
        let networks = self.enter("list_port_forwards", "")?.networks.clone();
        for network in networks {
            forwards.extend(network.forwards.into_iter().map(|forward| v1::PublishedPort {
                network: network.name.clone(),
                forward: Some(forward),
                at: network.gateway_host.clone(),
                address: "192.0.2.2".into(),
            }));
        }
        Ok(Response::new(v1::ListPortForwardsResponse { forwards }))
    }

    async fn add_port_forward(&self, request: Request<v1::AddPortForwardRequest>) -> Answer<v1::Network> {
        let request = request.into_inner();
        let mut state = self.enter("add_port_forward", &request.request_id)?;
        state.networks[0].forwards.extend(request.forward);
        let network = state.networks[0].clone();
        answer(state, network)
    }

    async fn remove_port_forward(
        &self,
        request: Request<v1::RemovePortForwardRequest>,
    ) -> Answer<v1::Network> {
        let request = request.into_inner();
        let mut state = self.enter("remove_port_forward", &request.request_id)?;
        state.networks[0]
            .forwards
            .retain(|forward| (forward.udp, forward.port) != (request.udp, request.port));
        let network = state.networks[0].clone();
        answer(state, network)
    }

    async fn set_nic(&self, request: Request<v1::SetNicRequest>) -> Answer<v1::Vm> {
        let request = request.into_inner();
        let mut state = self.enter("set_nic", &request.request_id)?;
        let vm = state.vms[&request.vm].0.clone();
        state.nic_changes.push(request);
        answer(state, vm)
    }

    async fn set_host_bridges(&self, request: Request<v1::SetHostBridgesRequest>) -> Answer<v1::Host> {
        let request = request.into_inner();
        let mut state = self.enter("set_host_bridges", &request.request_id)?;
        let host = state.hosts.first_mut().expect("the test has a host");
        host.bridges
            .retain(|bridge| !request.remove.contains(&bridge.network));
        host.bridges.extend(request.set);
        let host = host.clone();
        answer(state, host)
    }

    async fn create_firewall_policy(
        &self,
        request: Request<v1::CreateFirewallPolicyRequest>,
    ) -> Answer<v1::FirewallPolicy> {
        let request = request.into_inner();
        let mut state = self.enter("create_firewall_policy", &request.request_id)?;
        state.firewall_policy.clone_from(&request.policy);
        answer(state, request.policy.unwrap_or_default())
    }

    async fn set_firewall_policy(
        &self,
        request: Request<v1::SetFirewallPolicyRequest>,
    ) -> Answer<v1::FirewallPolicy> {
        let request = request.into_inner();
        let mut state = self.enter("set_firewall_policy", &request.request_id)?;
        state.firewall_policy.clone_from(&request.policy);
        answer(state, request.policy.unwrap_or_default())
    }

    async fn delete_firewall_policy(
        &self,
        request: Request<v1::DeleteFirewallPolicyRequest>,
    ) -> Answer<v1::FirewallPolicy> {
        let request = request.into_inner();
        let mut state = self.enter("delete_firewall_policy", &request.request_id)?;
        let policy = state.firewall_policy.take().expect("the test has a policy");
        answer(state, policy)
    }

    async fn list_firewall_policies(
        &self,
        _: Request<v1::ListFirewallPoliciesRequest>,
    ) -> Answer<v1::ListFirewallPoliciesResponse> {
        let state = self.enter("list_firewall_policies", "")?;
        let policies = state.firewall_policy.iter().cloned().collect();
        Ok(Response::new(v1::ListFirewallPoliciesResponse { policies }))
    }

    async fn list_firewall_status(
        &self,
        _: Request<v1::ListFirewallStatusRequest>,
    ) -> Answer<v1::ListFirewallStatusResponse> {
        let vms = self.enter("list_firewall_status", "")?.firewall_status.clone();
        Ok(Response::new(v1::ListFirewallStatusResponse { vms }))
    }

    async fn explain_firewall(
        &self,
        _: Request<v1::ExplainFirewallRequest>,
    ) -> Answer<v1::FirewallExplanation> {
        let paths = self.enter("explain_firewall", "")?.firewall_paths.clone();
        Ok(Response::new(v1::FirewallExplanation { paths }))
    }

    async fn create_volume(&self, request: Request<v1::CreateVolumeRequest>) -> Answer<v1::Volume> {
        let (metadata, _, request) = request.into_parts();
        let mut state = self.enter("create_volume", &request.request_id)?;
        let within = metadata
            .get(OPERATION_KEY)
            .map(|id| id.to_str().unwrap().to_owned());
        state.created_within.extend(within);
        let mut volume = request.volume.unwrap_or_default();
        if volume.pool.is_empty() && volume.export.is_empty() {
            "default".clone_into(&mut volume.pool);
        }
        if !volume.image.is_empty() {
            (volume.size_bytes, volume.importing) = (2 << 30, true);
            volume.operation = state.operation_id();
        }
        state.volumes.push(volume.clone());
        answer(state, volume)
    }

    async fn list_volumes(&self, _: Request<v1::ListVolumesRequest>) -> Answer<v1::ListVolumesResponse> {
        let mut state = self.enter("list_volumes", "")?;
        let next = (!state.fills.is_empty()).then(|| state.fills.remove(0));
        if let Some(newest) = state.volumes.last_mut().filter(|volume| volume.reason.is_none()) {
            newest.importing &= next.is_some();
            newest.reason = next.and_then(|next| next.reason);
        }
        let volumes = state.volumes.clone();
        Ok(Response::new(v1::ListVolumesResponse { volumes }))
    }

    async fn shutdown_vm(&self, request: Request<v1::ShutdownVmRequest>) -> Answer<v1::Vm> {
        let name = request.into_inner().name;
        Err(
            ApiError::new(Code::VmNotFound, format!("no VM is named \"{name}\""))
                .field("name")
                .into(),
        )
    }

    async fn set_vm_memory(&self, _: Request<v1::SetVmMemoryRequest>) -> Answer<v1::Vm> {
        Err(Status::unimplemented("ctl does not call it"))
    }

    /// A host that witnesses hear goes down at once.
    async fn fence_host(&self, request: Request<v1::FenceHostRequest>) -> Answer<v1::Host> {
        let request = request.into_inner();
        let mut state = self.enter("fence_host", &request.request_id)?;
        let host = state.hosts.first_mut().expect("the test has a host");
        if host.is_heard_by_witnesses() {
            host.unreachable = None;
            host.set_state(v1::HostState::Down);
        } else if host.lacks_witnesses() {
            host.fenced_ms = 1;
        }
        let host = host.clone();
        answer(state, host)
    }

    async fn confirm_host_off(&self, request: Request<v1::ConfirmHostOffRequest>) -> Answer<v1::Host> {
        let request = request.into_inner();
        let state = self.enter("confirm_host_off", &request.request_id)?;
        let is_named = |host: &&v1::Host| host.spec.as_ref().is_some_and(|spec| spec.name == request.name);
        let host = state
            .hosts
            .iter()
            .find(is_named)
            .cloned()
            .expect("the test has the host");
        if host.is_reachable() {
            let message = format!("name is {}, which is up", request.name);
            return Err(ApiError::new(Code::HostUp, message).field("name").into());
        }
        answer(state, host)
    }

    async fn release_host(&self, request: Request<v1::ReleaseHostRequest>) -> Answer<v1::Host> {
        let request = request.into_inner();
        let mut state = self.enter("release_host", &request.request_id)?;
        let host = state.hosts.first_mut().expect("the test has a host");
        host.quarantined_ms = 0;
        let host = host.clone();
        answer(state, host)
    }

    async fn cordon_host(&self, request: Request<v1::CordonHostRequest>) -> Answer<v1::Host> {
        let request = request.into_inner();
        let mut state = self.enter("cordon_host", &request.request_id)?;
        let host = state.hosts.first_mut().expect("the test has a host");
        host.cordon = Some(v1::Cordon {
            reason: request.reason,
            requested_by: "user/test".into(),
            since_ms: 1,
        });
        let host = host.clone();
        answer(state, host)
    }

    async fn uncordon_host(&self, request: Request<v1::UncordonHostRequest>) -> Answer<v1::Host> {
        let mut state = self.enter("uncordon_host", &request.into_inner().request_id)?;
        let host = state.hosts.first_mut().expect("the test has a host");
        host.cordon = None;
        let host = host.clone();
        answer(state, host)
    }

    async fn drain_host(&self, request: Request<v1::DrainHostRequest>) -> Answer<v1::Host> {
        let mut state = self.enter("drain_host", &request.get_ref().request_id)?;
        state.ignore_ceph.push(request.get_ref().ignore_ceph);
        let host = state.hosts.first().cloned().expect("the test has a host");
        answer(state, host)
    }

    async fn abort_drain(&self, request: Request<v1::AbortDrainRequest>) -> Answer<v1::Host> {
        let state = self.enter("abort_drain", &request.into_inner().request_id)?;
        let host = state.hosts.first().cloned().expect("the test has a host");
        answer(state, host)
    }

    async fn restore_host(&self, request: Request<v1::RestoreHostRequest>) -> Answer<v1::Host> {
        let mut state = self.enter("restore_host", &request.into_inner().request_id)?;
        let host = state.hosts.first_mut().expect("the test has a host");
        host.cordon = None;
        // The response lists the VMs that return. They are back by the next read.
        let restored = host.clone();
        host.drain = None;
        answer(state, restored)
    }

    async fn plan_drain(&self, _: Request<v1::DrainHostRequest>) -> Answer<v1::DrainPlan> {
        let state = self.enter("plan_drain", "")?;
        let plan = state.drain_plan.clone();
        answer(state, plan)
    }

    async fn start_maintenance(
        &self,
        request: Request<v1::StartMaintenanceRequest>,
    ) -> Answer<v1::MaintenanceRun> {
        let mut state = self.enter("start_maintenance", &request.get_ref().request_id)?;
        let maintenance = &mut state.maintenance;
        if let Some(refusal) = maintenance.refusals.pop() {
            return Err(refusal.into());
        }
        maintenance.starts.push(request.into_inner());
        Ok(Response::new(match maintenance.starts.len() {
            1 => maintenance.after(0)?,
            _ => maintenance.advance()?,
        }))
    }

    async fn plan_maintenance(&self, _: Request<v1::StartMaintenanceRequest>) -> Answer<v1::MaintenanceRun> {
        Ok(Response::new(
            self.enter("plan_maintenance", "")?.maintenance.after(0)?,
        ))
    }

    async fn list_maintenance(
        &self,
        _: Request<v1::ListMaintenanceRequest>,
    ) -> Answer<v1::ListMaintenanceResponse> {
        let state = self.enter("list_maintenance", "")?;
        Ok(Response::new(v1::ListMaintenanceResponse {
            runs: Vec::from_iter(state.maintenance.after(u64::MAX)),
            schedule: state.maintenance.schedule.clone(),
        }))
    }

    async fn watch_maintenance(
        &self,
        request: Request<v1::WatchMaintenanceRequest>,
    ) -> Answer<v1::MaintenanceRun> {
        let (seen, wait_ms) = (request.get_ref().seen_revision, request.get_ref().wait_ms);
        self.enter("watch_maintenance", "")?
            .maintenance
            .watches
            .push(request.into_inner());
        let until = Instant::now() + Duration::from_millis(wait_ms.into());
        loop {
            let run = self.0.lock().unwrap().maintenance.after(seen)?;
            if run.revision != seen || Instant::now() >= until {
                return Ok(Response::new(run));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn pause_maintenance(
        &self,
        request: Request<v1::PauseMaintenanceRequest>,
    ) -> Answer<v1::MaintenanceRun> {
        let mut state = self.enter("pause_maintenance", &request.get_ref().request_id)?;
        let mut run = state.maintenance.after(u64::MAX)?;
        run.set_state(v1::MaintenanceState::Paused);
        if run.client == request.get_ref().client {
            run.client.clear();
        }
        state.maintenance.pauses.push(request.into_inner());
        answer(state, run)
    }

    async fn resume_maintenance(
        &self,
        request: Request<v1::ResumeMaintenanceRequest>,
    ) -> Answer<v1::MaintenanceRun> {
        let mut state = self.enter("resume_maintenance", &request.get_ref().request_id)?;
        state.maintenance.resumptions.push(request.into_inner());
        Ok(Response::new(state.maintenance.after(0)?))
    }

    async fn abort_maintenance(
        &self,
        request: Request<v1::AbortMaintenanceRequest>,
    ) -> Answer<v1::MaintenanceRun> {
        let state = self.enter("abort_maintenance", &request.get_ref().request_id)?;
        let mut run = state.maintenance.after(u64::MAX)?;
        run.set_state(v1::MaintenanceState::Aborted);
        answer(state, run)
    }

    async fn report_maintenance_command(
        &self,
        request: Request<v1::ReportMaintenanceCommandRequest>,
    ) -> Answer<v1::MaintenanceRun> {
        let mut state = self.enter("report_maintenance_command", &request.get_ref().request_id)?;
        state.maintenance.reports.push(request.into_inner());
        Ok(Response::new(state.maintenance.advance()?))
    }

    async fn set_maintenance_schedule(
        &self,
        request: Request<v1::SetMaintenanceScheduleRequest>,
    ) -> Answer<v1::MaintenanceScheduleChange> {
        let mut state = self.enter("set_maintenance_schedule", &request.get_ref().request_id)?;
        let schedule = request.into_inner().schedule;
        state.maintenance.schedule.clone_from(&schedule);
        let side_effects = Vec::new();
        answer(
            state,
            v1::MaintenanceScheduleChange {
                schedule,
                side_effects,
            },
        )
    }

    async fn set_host_labels(&self, request: Request<v1::SetHostLabelsRequest>) -> Answer<v1::Host> {
        let request = request.into_inner();
        let mut state = self.enter("set_host_labels", &request.request_id)?;
        let host = state.hosts.first_mut().expect("the test has a host");
        host.labels = request.set;
        let host = host.clone();
        answer(state, host)
    }

    async fn set_host_bandwidth(&self, request: Request<v1::SetHostBandwidthRequest>) -> Answer<v1::Host> {
        let request = request.into_inner();
        let mut state = self.enter("set_host_bandwidth", &request.request_id)?;
        let host = state.hosts.first_mut().expect("the test has a host");
        host.migration_bandwidth_mib_s = request.bandwidth_mib_s;
        let host = host.clone();
        answer(state, host)
    }

    async fn set_host_bmc(&self, request: Request<v1::SetHostBmcRequest>) -> Answer<v1::Host> {
        let request = request.into_inner();
        let mut state = self.enter("set_host_bmc", &request.request_id)?;
        let login = format!("{}+{}+{}", request.user, request.password, request.certificate);
        let host = state.hosts.first_mut().expect("the test has a host");
        let is_removed = |label: &String| request.remove_labels.iter().any(|gone| label.starts_with(gone));
        host.labels.retain(|label| !is_removed(label));
        host.labels.extend(request.set_labels);
        host.bmc = (!request.url.is_empty()).then(|| v1::Bmc {
            url: format!("{} {login}", request.url),
            identity: match request.accept_identity {
                true => v1::BmcIdentity::Accepted.into(),
                false => v1::BmcIdentity::Unspecified.into(),
            },
            ..v1::Bmc::default()
        });
        let host = host.clone();
        answer(state, host)
    }

    async fn remove_host(&self, request: Request<v1::RemoveHostRequest>) -> Answer<v1::Host> {
        let mut state = self.enter("remove_host", &request.get_ref().request_id)?;
        state.ignore_ceph.push(request.get_ref().ignore_ceph);
        let host = state.hosts.remove(0);
        answer(state, host)
    }

    async fn add_controller(&self, request: Request<v1::AddControllerRequest>) -> Answer<v1::Cluster> {
        let v1::AddControllerRequest {
            request_id,
            name,
            addr,
            ..
        } = request.into_inner();
        let state = self.enter("add_controller", &request_id)?;
        let member = v1::Member {
            name,
            addr,
            role: "awaited".into(),
            ..v1::Member::default()
        };
        let cluster = v1::Cluster {
            members: vec![member],
            ..v1::Cluster::default()
        };
        answer(state, cluster)
    }

    async fn remove_controller(&self, request: Request<v1::RemoveControllerRequest>) -> Answer<v1::Cluster> {
        let state = self.enter("remove_controller", &request.into_inner().request_id)?;
        answer(state, v1::Cluster::default())
    }

    async fn move_controller(&self, _: Request<v1::MoveControllerRequest>) -> Answer<v1::Cluster> {
        let state = self.enter("move_controller", "")?;
        answer(state, v1::Cluster::default())
    }

    async fn set_authority(&self, request: Request<v1::SetAuthorityRequest>) -> Answer<v1::Cluster> {
        let request = request.into_inner();
        let state = self.enter("set_authority", &request.request_id)?;
        let cluster = v1::Cluster {
            renews_certificates: request.authority.is_some_and(|given| !given.key.is_empty()),
            ..v1::Cluster::default()
        };
        answer(state, cluster)
    }

    async fn export_authority(&self, _: Request<v1::ExportAuthorityRequest>) -> Answer<v1::Authority> {
        let state = self.enter("export_authority", "")?;
        let first = drover_pki::ClusterCa::create("prod").unwrap();
        let ca = first.successor().unwrap();
        let authority = v1::Authority {
            certificate: ca.cert_pem().to_owned(),
            chain: ca.chain_pem().to_owned(),
            key: ca.key_pem(),
            key_id: Vec::new(),
        };
        answer(state, authority)
    }

    async fn revoke_certificates(
        &self,
        request: Request<v1::RevokeCertificatesRequest>,
    ) -> Answer<v1::Revocation> {
        let request = request.into_inner();
        let mut state = self.enter("revoke_certificates", &request.request_id)?;
        let entry = v1::Revocation {
            subject: request.subject,
            issued_until_s: 60,
            ..Default::default()
        };
        state.revocations.push(entry.clone());
        answer(state, entry)
    }

    async fn list_images(&self, _: Request<v1::ListImagesRequest>) -> Answer<v1::ListImagesResponse> {
        let images = self.enter("list_images", "")?.listed_images.clone();
        Ok(Response::new(v1::ListImagesResponse { images }))
    }

    async fn list_quotas(&self, _: Request<v1::ListQuotasRequest>) -> Answer<v1::ListQuotasResponse> {
        Err(Status::unimplemented("real clusters test it"))
    }

    async fn set_quota(&self, request: Request<v1::SetQuotaRequest>) -> Answer<v1::Quota> {
        let request = request.into_inner();
        let state = self.enter("set_quota", &request.request_id)?;
        // A limit that the request leaves unchanged is 7.
        let limits = v1::QuotaResources {
            vcpus: request.vcpus.unwrap_or(7),
            memory_mib: request.memory_mib.unwrap_or(7),
            storage_mib: request.storage_mib.unwrap_or(7),
        };
        let quota = v1::Quota {
            label: request.label,
            limits: Some(limits),
            used: None,
            side_effects: Vec::new(),
        };
        answer(state, quota)
    }

    async fn delete_quota(&self, _: Request<v1::DeleteQuotaRequest>) -> Answer<v1::Quota> {
        Err(Status::unimplemented("real clusters test it"))
    }

    async fn list_publications(
        &self,
        _: Request<v1::ListPublicationsRequest>,
    ) -> Answer<v1::ListPublicationsResponse> {
        let state = self.enter("list_publications", "")?;
        let specs = state.hosts.iter().filter_map(|host| host.spec.as_ref());
        let pools = specs.flat_map(|spec| spec.pools.clone()).collect();
        Ok(Response::new(v1::ListPublicationsResponse {
            pools,
            ..Default::default()
        }))
    }

    async fn publish(&self, request: Request<v1::PublishRequest>) -> Answer<v1::Publication> {
        let request = request.into_inner();
        let state = self.enter("publish", &request.request_id)?;
        let publication = v1::Publication {
            subject: request.subject,
            teams: request.teams,
            all_teams: request.all_teams,
            ..v1::Publication::default()
        };
        answer(state, publication)
    }

    async fn withdraw_publication(
        &self,
        _: Request<v1::WithdrawPublicationRequest>,
    ) -> Answer<v1::Publication> {
        Err(Status::unimplemented("real clusters test it"))
    }

    async fn list_notify_targets(
        &self,
        _: Request<v1::ListNotifyTargetsRequest>,
    ) -> Answer<v1::ListNotifyTargetsResponse> {
        let state = self.enter("list_notify_targets", "")?;
        let targets = vec![v1::NotifyTargetStatus {
            failure: "connection refused".into(),
            failing_since_ms: 1_000,
            ..notify_target("chat")
        }];
        answer(state, v1::ListNotifyTargetsResponse { targets })
    }

    async fn set_notify_target(
        &self,
        request: Request<v1::SetNotifyTargetRequest>,
    ) -> Answer<v1::NotifyTargetStatus> {
        let request = request.into_inner();
        let mut state = self.enter("set_notify_target", &request.request_id)?;
        let target = notify_target(&request.name);
        state.notify_target = Some(request);
        answer(state, target)
    }

    async fn set_silence(&self, request: Request<v1::SetSilenceRequest>) -> Answer<v1::Silence> {
        let request = request.into_inner();
        let state = self.enter("set_silence", &request.request_id)?;
        let silence = v1::Silence {
            subject: request.subject,
            kind: request.kind,
            until_ms: request.duration_ms,
            ..Default::default()
        };
        answer(state, silence)
    }

    async fn test_notify_target(
        &self,
        _: Request<v1::TestNotifyTargetRequest>,
    ) -> Answer<v1::NotifyTargetStatus> {
        Err(Status::unimplemented("real clusters test it"))
    }

    async fn remove_notify_target(
        &self,
        _: Request<v1::RemoveNotifyTargetRequest>,
    ) -> Answer<v1::NotifyTargetStatus> {
        Err(Status::unimplemented("real clusters test it"))
    }

    async fn list_silences(&self, _: Request<v1::ListSilencesRequest>) -> Answer<v1::ListSilencesResponse> {
        Err(Status::unimplemented("real clusters test it"))
    }

    async fn delete_silences(&self, _: Request<v1::DeleteSilencesRequest>) -> Answer<v1::DeletedSilences> {
        Err(Status::unimplemented("real clusters test it"))
    }

    async fn list_revocations(
        &self,
        _: Request<v1::ListRevocationsRequest>,
    ) -> Answer<v1::ListRevocationsResponse> {
        let state = self.enter("list_revocations", "")?;
        let revocations = state.revocations.clone();
        answer(state, v1::ListRevocationsResponse { revocations })
    }

    async fn step_down(&self, _: Request<v1::StepDownRequest>) -> Answer<v1::Cluster> {
        let state = self.enter("step_down", "")?;
        let cluster = v1::Cluster {
            leader: "c2".into(),
            ..v1::Cluster::default()
        };
        answer(state, cluster)
    }

    async fn get_backup(&self, _: Request<v1::GetBackupRequest>) -> Answer<v1::Backup> {
        let state = self.enter("get_backup", "")?;
        let backup = v1::Backup {
            cluster_id: "test".into(),
            state: vec![7; 300 << 10],
            ..v1::Backup::default()
        };
        answer(state, backup)
    }

    async fn restore_cluster(&self, request: Request<v1::RestoreClusterRequest>) -> Answer<v1::Cluster> {
        let piece = request.into_inner();
        let mut state = self.enter("restore_cluster", &piece.request_id)?;
        assert_eq!(piece.offset, state.backup.len() as u64);
        state.backup.extend(piece.data);
        let cluster = v1::Cluster {
            awaited_confirmation: state.awaited_confirmation.clone(),
            ..Default::default()
        };
        answer(state, cluster)
    }

    async fn end_recovery(&self, request: Request<v1::EndRecoveryRequest>) -> Answer<v1::Cluster> {
        let request = request.into_inner();
        let mut state = self.enter("end_recovery", &request.request_id)?;
        state.awaited_confirmation.take_if(|_| request.machines_off);
        answer(state, v1::Cluster::default())
    }

    async fn update_settings(&self, request: Request<v1::UpdateSettingsRequest>) -> Answer<v1::Cluster> {
        let request = request.into_inner();
        let mut state = self.enter("update_settings", &request.request_id)?;
        let settings = &mut state.settings;
        settings.lease_ms = request.lease_ms.unwrap_or(settings.lease_ms);
        settings.start_delay_ms = request.start_delay_ms.unwrap_or(settings.start_delay_ms);
        settings.fence_after_ms = request.fence_after_ms.unwrap_or(settings.fence_after_ms);
        settings.team_images = request.team_images.unwrap_or(settings.team_images);
        settings.migration_policy = request
            .migration_policy
            .unwrap_or_default()
            .applied_to(settings.migration_policy);
        let cluster = v1::Cluster {
            settings: Some(*settings),
            availability: Some(v1::Availability {
                witness_choice: request.witnesses,
                ..v1::Availability::default()
            }),
            ..v1::Cluster::default()
        };
        answer(state, cluster)
    }

    async fn shutdown_cluster(&self, request: Request<v1::ShutdownClusterRequest>) -> Answer<v1::Cluster> {
        let mut state = self.enter("shutdown_cluster", &request.get_ref().request_id)?;
        state.shutdowns.push(request.get_ref().force_after_ms);
        answer(state, v1::Cluster::default())
    }

    async fn start_cluster(&self, request: Request<v1::StartClusterRequest>) -> Answer<v1::Cluster> {
        let mut state = self.enter("start_cluster", &request.get_ref().request_id)?;
        state.shutdown.clear();
        answer(state, v1::Cluster::default())
    }

    async fn set_policy(&self, request: Request<v1::SetPolicyRequest>) -> Answer<v1::Cluster> {
        let request = request.into_inner();
        let mut state = self.enter("set_policy", &request.request_id)?;
        let (now, change) = (state.policy, request.change.unwrap());
        state.policy = v1::Policy {
            failures_to_tolerate: change.failures_to_tolerate.unwrap_or(now.failures_to_tolerate),
            enforce: change.enforce.unwrap_or(now.enforce),
            balance: change.balance.unwrap_or(now.balance),
        };
        let cluster = v1::Cluster {
            policy: Some(state.policy),
            ..v1::Cluster::default()
        };
        answer(state, cluster)
    }

    async fn explain_placement(
        &self,
        request: Request<v1::ExplainPlacementRequest>,
    ) -> Answer<v1::PlacementExplanation> {
        let state = self.enter("explain_placement", "")?;
        let explanation = v1::PlacementExplanation {
            vm: request.into_inner().vm,
            hosts: state.fits.clone(),
            ..v1::PlacementExplanation::default()
        };
        answer(state, explanation)
    }

    async fn list_vm_loads(&self, _: Request<v1::ListVmLoadsRequest>) -> Answer<v1::CurrentLoads> {
        let state = self.enter("list_vm_loads", "")?;
        let loads = state.loads.clone();
        answer(state, loads)
    }

    async fn get_vm_load(&self, _: Request<v1::GetLoadRequest>) -> Answer<v1::LoadHistory> {
        Err(Status::unimplemented("ctl does not call it"))
    }

    async fn list_host_loads(&self, _: Request<v1::ListHostLoadsRequest>) -> Answer<v1::CurrentLoads> {
        let state = self.enter("list_host_loads", "")?;
        let loads = state.loads.clone();
        answer(state, loads)
    }

    async fn get_host_load(&self, _: Request<v1::GetLoadRequest>) -> Answer<v1::LoadHistory> {
        Err(Status::unimplemented("ctl does not call it"))
    }

    async fn plan_balance(&self, _: Request<v1::PlanBalanceRequest>) -> Answer<v1::BalancePlan> {
        let state = self.enter("plan_balance", "")?;
        let plan = state.balance_plan.clone();
        answer(state, plan)
    }

    /// A forced restart is complete with the next read; the guest ignores any other.
    async fn restart_vm(&self, request: Request<v1::RestartVmRequest>) -> Answer<v1::Vm> {
        let request = request.into_inner();
        let mut state = self.enter("restart_vm", &request.request_id)?;
        let Some((vm, _)) = state.vms.get_mut(&request.name) else {
            return Err(no_vm(&request.name));
        };
        let accepted = v1::Vm {
            restarting: true,
            reason: Some(ApiError::new(Code::Restarting, "the guest has not shut down").into()),
            ..vm.clone()
        };
        if request.force {
            vm.placement.get_or_insert_default().epoch += 1;
        } else {
            vm.clone_from(&accepted);
        }
        state.restarts.push(request);
        answer(state, accepted)
    }

    async fn send_nmi(&self, request: Request<v1::SendNmiRequest>) -> Answer<v1::Vm> {
        let request = request.into_inner();
        let state = self.enter("send_nmi", &request.request_id)?;
        let vm = state.vms.get(&request.name).map(|(vm, _)| vm.clone());
        answer(state, vm.ok_or_else(|| no_vm(&request.name))?)
    }

    async fn get_vm_crash(&self, request: Request<v1::GetVmCrashRequest>) -> Answer<v1::GuestCrash> {
        let (name, state) = (request.into_inner().vm, self.enter("get_vm_crash", "")?);
        let crash = state.vms.get(&name).and_then(|(vm, _)| vm.last_crash.clone());
        crash.map(Response::new).ok_or_else(|| no_vm(&name))
    }

    async fn get_guest_info(&self, _: Request<v1::GetGuestInfoRequest>) -> Answer<v1::GuestInfo> {
        Ok(Response::new(v1::GuestInfo {
            state: v1::GuestAgentState::Connected.into(),
            addresses: vec![v1::GuestAddress {
                interface: "eth0".to_owned(),
                mac: String::new(),
                address: "192.0.2.7".to_owned(),
                prefix: 24,
            }],
            ..Default::default()
        }))
    }

    async fn update_vm(&self, request: Request<v1::UpdateVmRequest>) -> Answer<v1::Vm> {
        let request = request.into_inner();
        let mut state = self.enter("update_vm", &request.request_id)?;
        state.updates.push(request.clone());
        update(state, request)
    }

    async fn change_vm(&self, _: Request<v1::ChangeVmRequest>) -> Answer<v1::Vm> {
        Err(Status::unimplemented("ctl does not call it"))
    }

    async fn set_vm_availability(&self, _: Request<v1::SetVmAvailabilityRequest>) -> Answer<v1::Vm> {
        Err(Status::unimplemented("ctl does not call it"))
    }

    async fn attach_disk(&self, request: Request<v1::AttachDiskToVmRequest>) -> Answer<v1::Vm> {
        let v1::AttachDiskToVmRequest { request_id, vm, .. } = request.into_inner();
        let state = self.enter("attach_disk", &request_id)?;
        if let Some((found, _)) = state.vms.get(&vm).filter(|_| !state.operation.is_empty()) {
            // The volume is on another host.
            return Ok(Response::new(v1::Vm {
                operation: state.operation_id(),
                ..found.clone()
            }));
        }
        Err(
            ApiError::new(Code::VmNotFound, format!("no VM is named \"{vm}\""))
                .field("vm")
                .into(),
        )
    }

    async fn detach_disk(&self, request: Request<v1::DetachDiskFromVmRequest>) -> Answer<v1::Vm> {
        let vm = request.into_inner().vm;
        Err(
            ApiError::new(Code::VmNotFound, format!("no VM is named \"{vm}\""))
                .field("vm")
                .into(),
        )
    }

    async fn attach_nic(&self, request: Request<v1::AttachNicToVmRequest>) -> Answer<v1::Vm> {
        let v1::AttachNicToVmRequest { request_id, vm, nic } = request.into_inner();
        let mut state = self.enter("attach_nic", &request_id)?;
        let Some((found, _)) = state.vms.get_mut(&vm) else {
            return Err(no_vm(&vm));
        };
        let nic = v1::VmNic {
            mac: "52:54:00:00:00:01".to_owned(),
            ip: "10.1.0.2".to_owned(),
            ..nic.unwrap_or_default()
        };
        found.spec.get_or_insert_default().nics.push(nic);
        let found = found.clone();
        answer(state, found)
    }

    async fn detach_nic(&self, request: Request<v1::DetachNicFromVmRequest>) -> Answer<v1::Vm> {
        let v1::DetachNicFromVmRequest { request_id, vm, nic } = request.into_inner();
        let mut state = self.enter("detach_nic", &request_id)?;
        let Some((found, _)) = state.vms.get_mut(&vm) else {
            return Err(no_vm(&vm));
        };
        let nics = &mut found.spec.get_or_insert_default().nics;
        if !nics.iter().any(|has| has.mac == nic || has.network == nic) {
            let fault = ApiError::new(Code::NicNotFound, format!("{vm} has no NIC \"{nic}\""));
            return Err(fault.field("nic").into());
        }
        nics.clear();
        let found = found.clone();
        answer(state, found)
    }

    async fn resize_volume(&self, request: Request<v1::ResizeVolumeRequest>) -> Answer<v1::Volume> {
        let name = request.into_inner().name;
        Err(
            ApiError::new(Code::VolumeNotFound, format!("no volume is named \"{name}\""))
                .field("name")
                .into(),
        )
    }

    async fn move_volume(&self, _: Request<v1::MoveVolumeRequest>) -> Answer<v1::Volume> {
        Err(tonic::Status::unimplemented("moves are tested in a real cluster"))
    }

    async fn move_snapshot(&self, _: Request<v1::MoveSnapshotRequest>) -> Answer<v1::OperationRecord> {
        Err(tonic::Status::unimplemented("moves are tested in a real cluster"))
    }

    async fn cancel_volume_move(&self, _: Request<v1::CancelVolumeMoveRequest>) -> Answer<v1::Volume> {
        Err(tonic::Status::unimplemented("moves are tested in a real cluster"))
    }

    async fn rename_vm(&self, _: Request<v1::RenameVmRequest>) -> Answer<v1::Vm> {
        Err(tonic::Status::unimplemented(
            "renames are tested in a real cluster",
        ))
    }

    async fn set_volume_protection(
        &self,
        request: Request<v1::SetVolumeProtectionRequest>,
    ) -> Answer<v1::Volume> {
        let request = request.into_inner();
        let state = self.enter("set_volume_protection", &request.request_id)?;
        let volume = v1::Volume {
            name: request.name,
            protected: request.protected,
            ..Default::default()
        };
        answer(state, volume)
    }

    async fn rename_volume(&self, _: Request<v1::RenameVolumeRequest>) -> Answer<v1::Volume> {
        Err(tonic::Status::unimplemented(
            "renames are tested in a real cluster",
        ))
    }

    async fn scan_pool(&self, _: Request<v1::ScanPoolRequest>) -> Answer<v1::PoolScan> {
        let entry = v1::PoolEntry {
            kind: v1::PoolEntryKind::Unused.into(),
            data: "db.7".into(),
            volume: "db".into(),
            size_bytes: 8 << 20,
            ..Default::default()
        };
        Ok(Response::new(v1::PoolScan {
            host: "host1".into(),
            entries: vec![entry],
            loose_files: vec!["old.raw".into()],
        }))
    }

    async fn adopt_volume(&self, request: Request<v1::AdoptVolumeRequest>) -> Answer<v1::Volume> {
        let request = request.into_inner();
        Ok(Response::new(v1::Volume {
            name: request.name,
            pool: request.pool,
            kept_for: vec![request.team],
            ..Default::default()
        }))
    }

    async fn add_pool(&self, _: Request<v1::AddPoolRequest>) -> Answer<v1::CephPool> {
        Err(tonic::Status::unimplemented("pools are tested in a real cluster"))
    }

    async fn remove_pool(&self, _: Request<v1::RemovePoolRequest>) -> Answer<v1::CephPool> {
        Err(tonic::Status::unimplemented("pools are tested in a real cluster"))
    }

    async fn get_ceph(&self, _: Request<v1::GetCephRequest>) -> Answer<v1::CephStatus> {
        Ok(Response::new(self.enter("get_ceph", "")?.ceph.clone()))
    }

    async fn join_ceph(&self, _: Request<v1::JoinCephRequest>) -> Answer<v1::JoinCephResponse> {
        Err(Status::unimplemented("real clusters test it"))
    }

    async fn remove_ceph_disk(&self, request: Request<v1::RemoveCephDiskRequest>) -> Answer<v1::CephDaemon> {
        let mut state = self.enter("remove_ceph_disk", &request.get_ref().request_id)?;
        state.disk_removals.push(request.into_inner());
        let disk = state.ceph_disk.clone().expect("the test has a disk")?;
        answer(state, disk)
    }

    async fn measure_tcp(&self, _: Request<v1::MeasureTcpRequest>) -> Answer<v1::TcpMeasurement> {
        Err(Status::unimplemented("real clusters test it"))
    }

    async fn check_ceph_fencing(&self, _: Request<v1::CheckCephFencingRequest>) -> Answer<v1::HostChecks> {
        Err(Status::unimplemented("real clusters test it"))
    }

    async fn delete_volume(&self, request: Request<v1::DeleteVolumeRequest>) -> Answer<v1::Volume> {
        let request = request.into_inner();
        let mut state = self.enter("delete_volume", &request.request_id)?;
        let found = state
            .volumes
            .iter()
            .position(|volume| volume.name == request.name);
        let Some(at) = found else {
            let message = format!("no volume is named \"{}\"", request.name);
            return Err(ApiError::new(Code::VolumeNotFound, message).field("name").into());
        };
        if let Some(vm) = state.volumes[at].vms.first() {
            let message = format!("name is {}, which VM {vm} has", request.name);
            return Err(ApiError::new(Code::VolumeInUse, message).field("name").into());
        }
        if !request.remove_content {
            state.kept.push(request.name);
        }
        let mut volume = state.volumes.remove(at);
        if state.feature_level >= 5 && request.remove_content && !request.purge {
            volume.trash_entry = drover_proto::trash::entry_id(&volume.name, state.trash.len() as u64 + 1);
            state.trash.push(v1::TrashEntry {
                id: volume.trash_entry.clone(),
                kind: v1::TrashKind::Volume.into(),
                ..Default::default()
            });
        }
        answer(state, volume)
    }

    async fn list_trash(&self, _: Request<v1::ListTrashRequest>) -> Answer<v1::ListTrashResponse> {
        let entries = self.enter("list_trash", "")?.trash.clone();
        Ok(Response::new(v1::ListTrashResponse { entries }))
    }

    async fn restore_from_trash(
        &self,
        request: Request<v1::RestoreFromTrashRequest>,
    ) -> Answer<v1::TrashChange> {
        let request = request.into_inner();
        let mut state = self.enter("restore_from_trash", &request.request_id)?;
        let Some(mut entry) = state.trash.pop_if(|entry| entry.id == request.name) else {
            return Err(ApiError::new(Code::TrashEntryNotFound, "not found in the trash").into());
        };
        entry.name = request.new_name;
        answer(state, trash_change(vec![entry]))
    }

    async fn empty_trash(&self, request: Request<v1::EmptyTrashRequest>) -> Answer<v1::TrashChange> {
        let mut state = self.enter("empty_trash", &request.get_ref().request_id)?;
        let entries = std::mem::take(&mut state.trash);
        answer(state, trash_change(entries))
    }

    async fn create_snapshot(&self, request: Request<v1::CreateSnapshotRequest>) -> Answer<v1::Snapshot> {
        let request = request.into_inner();
        let mut state = self.enter("create_snapshot", &request.request_id)?;
        let Some(at) = state
            .snapshots
            .iter()
            .position(|(snapshot, _)| snapshot.vm == request.vm)
        else {
            return Err(no_vm(&request.vm));
        };
        if !request.name.is_empty() {
            let (snapshot, next) = &mut state.snapshots[at];
            next.iter_mut()
                .chain([snapshot])
                .for_each(|snapshot| snapshot.name.clone_from(&request.name));
        }
        let mut begun = state.snapshots[at].0.clone();
        begun.operation = state.operation_id();
        answer(state, begun)
    }

    async fn list_snapshots(
        &self,
        request: Request<v1::ListSnapshotsRequest>,
    ) -> Answer<v1::ListSnapshotsResponse> {
        let vm = request.into_inner().vm;
        let state = self.enter("list_snapshots", "")?;
        let snapshots = state.snapshots.iter().map(|(snapshot, _)| snapshot);
        let asked = snapshots.filter(|snapshot| vm.is_empty() || snapshot.vm == vm);
        let snapshots = asked.cloned().collect();
        Ok(Response::new(v1::ListSnapshotsResponse { snapshots }))
    }

    async fn get_snapshot(&self, request: Request<v1::GetSnapshotRequest>) -> Answer<v1::Snapshot> {
        let request = request.into_inner();
        let mut state = self.enter("get_snapshot", "")?;
        let at = find_snapshot(&state, &request.vm, &request.name)?;
        let (snapshot, next) = &mut state.snapshots[at];
        if snapshot.phase() == v1::SnapshotPhase::Deleting {
            state.snapshots.remove(at);
            return Err(no_snapshot(&request.name));
        }
        if !next.is_empty() {
            *snapshot = next.remove(0);
        }
        Ok(Response::new(snapshot.clone()))
    }

    async fn delete_snapshot(&self, request: Request<v1::DeleteSnapshotRequest>) -> Answer<v1::Snapshot> {
        let request = request.into_inner();
        let mut state = self.enter("delete_snapshot", &request.request_id)?;
        let at = find_snapshot(&state, &request.vm, &request.name)?;
        state.snapshots[at].0.set_phase(v1::SnapshotPhase::Deleting);
        let mut deleted = state.snapshots[at].0.clone();
        deleted.operation = state.operation_id();
        answer(state, deleted)
    }

    async fn restore_vm(&self, request: Request<v1::RestoreVmRequest>) -> Answer<v1::Vm> {
        let request = request.into_inner();
        let mut state = self.enter("restore_vm", &request.request_id)?;
        let name = if request.clone.is_empty() {
            &request.vm
        } else {
            &request.clone
        };
        let Some((vm, _)) = state.vms.get_mut(name) else {
            return Err(no_vm(name));
        };
        vm.desired_running = true;
        let mut vm = vm.clone();
        vm.operation = state.operation_id();
        state.restored.push(request);
        answer(state, vm)
    }

    async fn list_operations(
        &self,
        request: Request<v1::ListOperationsRequest>,
    ) -> Answer<v1::ListOperationsResponse> {
        let asked = request.into_inner();
        let mut operations = vec![self.enter("list_operations", "")?.current_operation()?];
        operations
            .retain(|operation| asked.subject.is_empty() || operation.subjects.contains(&asked.subject));
        operations.retain(|operation| !asked.active || operation.state() == v1::OperationState::Running);
        Ok(Response::new(v1::ListOperationsResponse { operations }))
    }

    async fn watch_operation(
        &self,
        request: Request<v1::WatchOperationRequest>,
    ) -> Answer<v1::WatchOperationResponse> {
        let mut state = self.enter("watch_operation", "")?;
        let operation = state.current_operation()?;
        if operation.id != request.get_ref().id {
            return Err(ApiError::new(Code::OperationNotFound, "operation not found").into());
        }
        if state.operation.len() > 1 {
            state.operation.remove(0);
        }
        Ok(Response::new(v1::WatchOperationResponse {
            operation: Some(operation),
            seen: request.get_ref().seen + 1,
        }))
    }

    async fn cancel_operation(
        &self,
        request: Request<v1::CancelOperationRequest>,
    ) -> Answer<v1::OperationRecord> {
        let mut state = self.enter("cancel_operation", &request.get_ref().request_id)?;
        if !state.stop_operation(v1::OperationState::Cancelled) {
            return Err(ApiError::new(Code::OperationEnded, "the operation has ended").into());
        }
        Ok(Response::new(state.current_operation()?))
    }

    async fn clone_vm(&self, request: Request<v1::CloneVmRequest>) -> Answer<v1::OperationRecord> {
        let mut state = self.enter("clone_vm", &request.get_ref().request_id)?;
        state.clones.push(request.into_inner());
        Ok(Response::new(state.current_operation()?))
    }

    async fn list_backup_stores(
        &self,
        _: Request<v1::ListBackupStoresRequest>,
    ) -> Answer<v1::ListBackupStoresResponse> {
        let state = self.enter("list_backup_stores", "")?;
        let stores = Vec::from_iter(state.backups.store.clone().and_then(|added| added.store));
        answer(state, v1::ListBackupStoresResponse { stores })
    }

    async fn add_backup_store(&self, request: Request<v1::AddBackupStoreRequest>) -> Answer<v1::BackupStore> {
        let mut state = self.enter("add_backup_store", &request.get_ref().request_id)?;
        let added = state.backups.store.insert(request.into_inner());
        let mut store = added.store.clone().unwrap();
        store.warnings.clone_from(&state.backups.store_warnings);
        answer(state, store)
    }

    async fn remove_backup_store(
        &self,
        request: Request<v1::RemoveBackupStoreRequest>,
    ) -> Answer<v1::BackupStore> {
        let mut state = self.enter("remove_backup_store", &request.get_ref().request_id)?;
        let store = state.backups.store.take().unwrap().store.unwrap();
        answer(state, store)
    }

    async fn export_recovery_key(&self, _: Request<v1::ExportRecoveryKeyRequest>) -> Answer<v1::RecoveryKey> {
        let state = self.enter("export_recovery_key", "")?;
        answer(state, v1::RecoveryKey { key: "5a".repeat(32) })
    }

    async fn undelete_backup_store(
        &self,
        _: Request<v1::UndeleteBackupStoreRequest>,
    ) -> Answer<v1::UndeleteBackupStoreResponse> {
        let mut state = self.enter("undelete_backup_store", "")?;
        let part = state.backups.undeleted.pop().unwrap_or_default();
        answer(state, part)
    }

    async fn list_backup_policies(
        &self,
        _: Request<v1::ListBackupPoliciesRequest>,
    ) -> Answer<v1::ListBackupPoliciesResponse> {
        let state = self.enter("list_backup_policies", "")?;
        let policies = Vec::from_iter(state.backups.policy.clone());
        answer(state, v1::ListBackupPoliciesResponse { policies })
    }

    async fn set_backup_policy(
        &self,
        request: Request<v1::SetBackupPolicyRequest>,
    ) -> Answer<v1::BackupPolicy> {
        let mut state = self.enter("set_backup_policy", &request.get_ref().request_id)?;
        let policy = request.into_inner().policy.unwrap();
        state.backups.policy = Some(policy.clone());
        answer(state, policy)
    }

    async fn delete_backup_policy(
        &self,
        request: Request<v1::DeleteBackupPolicyRequest>,
    ) -> Answer<v1::BackupPolicy> {
        let mut state = self.enter("delete_backup_policy", &request.get_ref().request_id)?;
        let policy = state.backups.policy.take().unwrap();
        answer(state, policy)
    }

    async fn list_backup_status(
        &self,
        _: Request<v1::ListBackupStatusRequest>,
    ) -> Answer<v1::ListBackupStatusResponse> {
        let statuses = self.enter("list_backup_status", "")?.backups.statuses.clone();
        Ok(Response::new(v1::ListBackupStatusResponse { statuses }))
    }

    async fn list_vm_backups(
        &self,
        _: Request<v1::ListVmBackupsRequest>,
    ) -> Answer<v1::ListVmBackupsResponse> {
        let mut state = self.enter("list_vm_backups", "")?;
        let partial = state.backups.partial_listings.pop();
        let listing = partial.unwrap_or_else(|| state.backups.listing.clone());
        Ok(Response::new(listing))
    }

    async fn create_vm_backup(
        &self,
        request: Request<v1::CreateVmBackupRequest>,
    ) -> Answer<v1::OperationRecord> {
        let state = self.enter("create_vm_backup", &request.get_ref().request_id)?;
        Ok(Response::new(state.current_operation()?))
    }

    async fn delete_vm_backup(
        &self,
        request: Request<v1::DeleteVmBackupRequest>,
    ) -> Answer<v1::OperationRecord> {
        let state = self.enter("delete_vm_backup", &request.get_ref().request_id)?;
        Ok(Response::new(state.current_operation()?))
    }

    async fn verify_vm_backups(
        &self,
        request: Request<v1::VerifyVmBackupsRequest>,
    ) -> Answer<v1::OperationRecord> {
        let state = self.enter("verify_vm_backups", &request.get_ref().request_id)?;
        Ok(Response::new(state.current_operation()?))
    }

    async fn check_backup_store(
        &self,
        request: Request<v1::CheckBackupStoreRequest>,
    ) -> Answer<v1::HostChecks> {
        let state = self.enter("check_backup_store", "")?;
        let host = request.into_inner().host;
        let result = match state.backups.failing.as_ref() == Some(&host) {
            true => v1::CheckResult::Failed,
            false => v1::CheckResult::Ok,
        };
        let checks = vec![v1::HostCheck {
            result: result.into(),
            ..Default::default()
        }];
        let host = if host.is_empty() { "leader".into() } else { host };
        answer(state, v1::HostChecks { host, checks })
    }

    async fn prune_vm_backups(
        &self,
        request: Request<v1::PruneVmBackupsRequest>,
    ) -> Answer<v1::OperationRecord> {
        let mut state = self.enter("prune_vm_backups", &request.get_ref().request_id)?;
        if state.backups.failing.as_ref() == Some(&request.get_ref().vm) {
            return Err(ApiError::new(Code::StoreFull, "no room").into());
        }
        state.backups.prunes.push(request.into_inner());
        Ok(Response::new(state.current_operation()?))
    }

    async fn protect_vm_backup(
        &self,
        request: Request<v1::ProtectVmBackupRequest>,
    ) -> Answer<v1::OperationRecord> {
        let mut state = self.enter("protect_vm_backup", &request.get_ref().request_id)?;
        state.backups.protections.push(request.into_inner());
        Ok(Response::new(state.current_operation()?))
    }

    async fn set_volume_backup(&self, request: Request<v1::SetVolumeBackupRequest>) -> Answer<v1::Volume> {
        let request = request.into_inner();
        let state = self.enter("set_volume_backup", &request.request_id)?;
        let volume = v1::Volume {
            name: request.name,
            backup_excluded: request.excluded,
            ..Default::default()
        };
        answer(state, volume)
    }

    async fn attach_vm_backup(
        &self,
        request: Request<v1::AttachVmBackupRequest>,
    ) -> Answer<v1::OperationRecord> {
        let state = self.enter("attach_vm_backup", &request.get_ref().request_id)?;
        Ok(Response::new(state.current_operation()?))
    }

    async fn restore_vm_backup(
        &self,
        request: Request<v1::RestoreVmBackupRequest>,
    ) -> Answer<v1::OperationRecord> {
        let mut state = self.enter("restore_vm_backup", &request.get_ref().request_id)?;
        state.backups.restores.push(request.into_inner());
        Ok(Response::new(state.current_operation()?))
    }

    async fn begin_operation(
        &self,
        request: Request<v1::BeginOperationRequest>,
    ) -> Answer<v1::OperationRecord> {
        let state = self.enter("begin_operation", &request.get_ref().request_id)?;
        Ok(Response::new(state.current_operation()?))
    }

    async fn renew_operation(&self, _: Request<v1::RenewOperationRequest>) -> Answer<v1::OperationRecord> {
        Ok(Response::new(
            self.enter("renew_operation", "")?.current_operation()?,
        ))
    }

    /// An import has succeeded if there is a VM.
    async fn end_operation(&self, request: Request<v1::EndOperationRequest>) -> Answer<v1::OperationRecord> {
        let mut state = self.enter("end_operation", &request.get_ref().request_id)?;
        let result = match state.vms.is_empty() {
            true => v1::OperationState::Failed,
            false => v1::OperationState::Succeeded,
        };
        state.stop_operation(result);
        Ok(Response::new(state.current_operation()?))
    }

    async fn read_console(&self, _: Request<v1::ReadConsoleRequest>) -> Answer<v1::ReadConsoleResponse> {
        let mut state = self.enter("read_console", "")?;
        if state.console.is_empty() {
            return Ok(Response::new(v1::ReadConsoleResponse::default()));
        }
        state.console.remove(0).map(Response::new).map_err(Status::from)
    }

    async fn write_console(
        &self,
        request: Request<v1::WriteConsoleRequest>,
    ) -> Answer<v1::WriteConsoleResponse> {
        let data = request.into_inner().data;
        let mut state = self.enter("write_console", "")?;
        let taken = data.len().min(state.input_at_once);
        state.input.extend(&data[..taken]);
        let accepted = u32::try_from(taken).unwrap();
        Ok(Response::new(v1::WriteConsoleResponse { accepted }))
    }

    /// A guest that sends back what it gets on port 7, and listens on no other.
    async fn connect_port(
        &self,
        request: Request<Streaming<v1::ConnectPortRequest>>,
    ) -> Answer<Self::ConnectPortStream> {
        let mut requests = request.into_inner();
        let wanted = requests.message().await?.unwrap_or_default();
        let mut state = self.enter("connect_port", "")?;
        state.ports.push((wanted.vm, wanted.port));
        if let Some(left) = state.boots_for.checked_sub(1) {
            state.boots_for = left;
            return Err(ApiError::new(Code::NoDriver, "the guest has no driver yet").into());
        }
        if !matches!((wanted.port, wanted.tcp_port), (7, 0) | (0, 22)) {
            return Err(ApiError::new(Code::PortClosed, "nobody in the guest listens").into());
        }
        let end = state.connection_ends.clone().map(|fault| Err(fault.into()));
        let sent = requests.map_while(|request| request.ok().filter(|request| !request.finished));
        let back = sent.map(|request| {
            Ok(v1::ConnectPortResponse {
                data: request.data,
                finished: false,
            })
        });
        Ok(Response::new(Box::pin(back.chain(tokio_stream::iter(end)))))
    }

    /// Sends back what it gets.
    async fn connect_screen(
        &self,
        request: Request<Streaming<v1::ConnectScreenRequest>>,
    ) -> Answer<Self::ConnectScreenStream> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.unwrap_or_default();
        self.enter("connect_screen", "")?.screens.push(first);
        let back = requests.map(|request| Ok(v1::ConnectScreenResponse { data: request?.data }));
        Ok(Response::new(Box::pin(back)))
    }

    async fn get_screenshot(&self, request: Request<v1::GetScreenshotRequest>) -> Answer<v1::Screenshot> {
        let png = [b"\x89PNG of ", request.get_ref().vm.as_bytes()].concat();
        answer(
            self.enter("get_screenshot", "")?,
            v1::Screenshot {
                png,
                ..Default::default()
            },
        )
    }

    async fn send_keys(&self, request: Request<v1::SendKeysRequest>) -> Answer<v1::SendKeysResponse> {
        let request = request.into_inner();
        let mut state = self.enter("send_keys", &request.request_id)?;
        let keystrokes = u32::try_from(request.text.len() + request.keys.len()).unwrap();
        state.keys.push(request);
        answer(state, v1::SendKeysResponse { keystrokes })
    }

    /// Takes an image, unless its digest is known to all hosts.
    async fn import_image(
        &self,
        request: Request<Streaming<v1::ImportImageRequest>>,
    ) -> Answer<v1::ImportImageResponse> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.unwrap_or_default();
        let response = {
            let state = self.enter("import_image", "")?;
            v1::ImportImageResponse {
                hosts: state.on_hosts.clone(),
                down: vec![],
                side_effects: Vec::new(),
            }
        };
        let mut content = Vec::new();
        let mut is_complete = response.hosts.iter().all(|host| host.unchanged);
        while !is_complete {
            let Some(piece) = requests.message().await? else {
                return Err(ApiError::new(Code::Cancelled, "incomplete").into());
            };
            if piece.data.is_empty() && !piece.finished {
                drop(self.enter("empty_piece", "")?);
            }
            content.extend(piece.data);
            if piece.finished {
                assert_eq!(piece.bytes, content.len() as u64);
                assert_eq!(piece.blake3, blake3::hash(&content).to_hex().to_string());
                is_complete = true;
            }
        }
        let mut state = self.enter("import_image_ended", "")?;
        state.images.push((first, content));
        answer(state, response)
    }

    type ExportVolumeStream = Pin<Box<dyn Stream<Item = Result<v1::ExportVolumeResponse, Status>> + Send>>;

    async fn export_volume(&self, _: Request<v1::ExportVolumeRequest>) -> Answer<Self::ExportVolumeStream> {
        let responses = tokio_stream::iter(self.enter("export_volume", "")?.export.clone());
        let responses = responses.map(|response| response.map_err(Status::from));
        Ok(Response::new(Box::pin(responses.chain(tokio_stream::pending()))))
    }

    async fn note_import(&self, _: Request<v1::NoteImportRequest>) -> Answer<v1::NoteImportResponse> {
        Err(ApiError::new(Code::Denied, "NoteImport is for controllers").into())
    }

    async fn delete_image(
        &self,
        request: Request<v1::DeleteImageRequest>,
    ) -> Answer<v1::DeleteImageResponse> {
        let state = self.enter("delete_image", "")?;
        if request.get_ref().name == "probe" {
            return Err(ApiError::new(Code::VmState, "VM vm1 boots from image probe").into());
        }
        let hosts = state.on_hosts.clone();
        Ok(Response::new(v1::DeleteImageResponse {
            hosts,
            side_effects: Vec::new(),
        }))
    }

    async fn migrate_vm(&self, request: Request<v1::MigrateVmRequest>) -> Answer<v1::Migration> {
        let request = request.into_inner();
        let mut state = self.enter("migrate_vm", &request.request_id)?;
        state.overrides = request.overrides;
        if !state.vms.contains_key(&request.vm) {
            return Err(no_vm(&request.vm));
        }
        if state.vms[&request.vm].0.state() == v1::VmState::Stopped {
            return Err(ApiError::new(Code::VmState, "only a running VM can be migrated").into());
        }
        let planned = v1::Migration {
            options: request.options,
            ..migration(v1::MigrationPhase::Planned)
        };
        answer(state, planned)
    }

    async fn move_vm(&self, request: Request<v1::MoveVmRequest>) -> Answer<v1::OperationRecord> {
        let mut state = self.enter("move_vm", &request.get_ref().request_id)?;
        state.vm_moves.push(request.into_inner());
        Ok(Response::new(state.current_operation()?))
    }

    async fn forecast_migration(
        &self,
        request: Request<v1::MigrateVmRequest>,
    ) -> Answer<v1::MigrationForecast> {
        let state = self.enter("forecast_migration", "")?;
        state
            .forecast
            .clone()
            .map(Response::new)
            .ok_or_else(|| no_vm(&request.get_ref().vm))
    }

    async fn list_migrations(
        &self,
        _: Request<v1::ListMigrationsRequest>,
    ) -> Answer<v1::ListMigrationsResponse> {
        let migrations = self.enter("list_migrations", "")?.migrations.clone();
        Ok(Response::new(v1::ListMigrationsResponse { migrations }))
    }

    async fn get_migration(&self, request: Request<v1::GetMigrationRequest>) -> Answer<v1::Migration> {
        let mut state = self.enter("get_migration", "")?;
        Ok(Response::new(state.next_sight(&request.get_ref().id)?))
    }

    async fn watch_migration(
        &self,
        request: Request<v1::WatchMigrationRequest>,
    ) -> Answer<v1::WatchMigrationResponse> {
        let v1::WatchMigrationRequest { id, seen, .. } = request.into_inner();
        let mut state = self.enter("watch_migration", "")?;
        let migration = state.next_sight(&id)?;
        Ok(Response::new(v1::WatchMigrationResponse {
            migration: Some(migration),
            seen: seen + 1,
        }))
    }

    async fn cancel_migration(&self, request: Request<v1::CancelMigrationRequest>) -> Answer<v1::Migration> {
        let mut state = self.enter("cancel_migration", &request.get_ref().request_id)?;
        match state.cancelled.clone() {
            Some(cancelled) => {
                state.migration = vec![cancelled.clone()];
                answer(state, cancelled)
            }
            None => Err(ApiError::new(Code::MigrationEnded, "m1 is committed").into()),
        }
    }

    async fn postcopy_migration(
        &self,
        request: Request<v1::PostcopyMigrationRequest>,
    ) -> Answer<v1::Migration> {
        let state = self.enter("postcopy_migration", &request.get_ref().request_id)?;
        match state.migration.first().cloned() {
            Some(migration) => answer(state, migration),
            None => {
                Err(ApiError::new(Code::PostCopyNotAllowed, "m1 was begun without allow_postcopy").into())
            }
        }
    }

    async fn who_am_i(&self, request: Request<v1::WhoAmIRequest>) -> Answer<v1::WhoAmI> {
        let feature_level = self.enter("who_am_i", "")?.feature_level;
        let shown = request.metadata().get("authorization");
        let token = shown.map(|shown| v1::Token {
            id: shown.to_str().unwrap().to_owned(),
            ..Default::default()
        });
        Ok(Response::new(v1::WhoAmI {
            caller: "user/ada".into(),
            token,
            feature_level,
            ..Default::default()
        }))
    }

    async fn list_users(&self, _: Request<v1::ListUsersRequest>) -> Answer<v1::ListUsersResponse> {
        let state = self.enter("list_users", "")?;
        let users = state.users.iter().map(|(user, _)| user.clone()).collect();
        Ok(Response::new(v1::ListUsersResponse { users }))
    }

    async fn create_user(&self, request: Request<v1::CreateUserRequest>) -> Answer<v1::User> {
        let request = request.into_inner();
        let mut state = self.enter("create_user", &request.request_id)?;
        let user = v1::User {
            has_password: !request.password.is_empty(),
            ..request.user.unwrap_or_default()
        };
        state.users.push((user.clone(), request.password));
        answer(state, user)
    }

    async fn change_user(&self, request: Request<v1::ChangeUserRequest>) -> Answer<v1::User> {
        let request = request.into_inner();
        let mut state = self.enter("change_user", &request.request_id)?;
        let user = v1::User {
            name: request.name.clone(),
            ..Default::default()
        };
        state.user_changes.push(request);
        answer(state, user)
    }

    async fn change_password(&self, request: Request<v1::ChangePasswordRequest>) -> Answer<v1::User> {
        let request = request.into_inner();
        let mut state = self.enter("change_password", &request.request_id)?;
        state.password_changes.push(request);
        answer(state, v1::User::default())
    }

    async fn delete_user(&self, request: Request<v1::DeleteUserRequest>) -> Answer<v1::User> {
        let request = request.into_inner();
        let state = self.enter("delete_user", &request.request_id)?;
        let user = v1::User {
            name: request.name,
            ..Default::default()
        };
        answer(state, user)
    }

    async fn list_tokens(&self, _: Request<v1::ListTokensRequest>) -> Answer<v1::ListTokensResponse> {
        drop(self.enter("list_tokens", "")?);
        Ok(Response::new(v1::ListTokensResponse::default()))
    }

    async fn create_token(&self, request: Request<v1::CreateTokenRequest>) -> Answer<v1::CreatedToken> {
        let request = request.into_inner();
        let mut state = self.enter("create_token", &request.request_id)?;
        let token = v1::Token {
            id: "1a2b".into(),
            user: "ada".into(),
            ..request.token.clone().unwrap_or_default()
        };
        state.tokens.push(request);
        let created = v1::CreatedToken {
            token: Some(token),
            text: "drover_1a2b_secret".into(),
            side_effects: Vec::new(),
        };
        answer(state, created)
    }

    async fn revoke_token(&self, request: Request<v1::RevokeTokenRequest>) -> Answer<v1::Token> {
        let request = request.into_inner();
        let state = self.enter("revoke_token", &request.request_id)?;
        let token = v1::Token {
            id: request.id,
            user: "ada".into(),
            ..Default::default()
        };
        answer(state, token)
    }

    async fn log_in(&self, _: Request<v1::LogInRequest>) -> Answer<v1::CreatedToken> {
        Err(ApiError::new(Code::Denied, "for controllers").into())
    }

    /// Two records a page.
    async fn list_audit(&self, request: Request<v1::ListAuditRequest>) -> Answer<v1::ListAuditResponse> {
        let asked = request.into_inner();
        let state = self.enter("list_audit", "")?;
        let wanted = |record: &&v1::AuditRecord| {
            (asked.caller.is_empty() || record.caller == asked.caller)
                && record.seq > asked.after_seq()
                && (asked.before_seq == 0 || record.seq < asked.before_seq)
        };
        let found = state.audit.iter().filter(wanted).cloned();
        let records = if asked.after_seq.is_some() {
            found.take(2).collect()
        } else {
            found.rev().take(2).collect()
        };
        Ok(Response::new(v1::ListAuditResponse {
            records,
            first_seq: state.audit.first().map_or(0, |record| record.seq),
            last_seq: state.audit.last().map_or(0, |record| record.seq),
        }))
    }

    async fn create_join_token(
        &self,
        _: Request<v1::CreateJoinTokenRequest>,
    ) -> Answer<v1::CreatedJoinToken> {
        Err(ApiError::new(Code::Denied, "no authority").into())
    }

    async fn issue_admin_certificate(
        &self,
        _: Request<v1::IssueAdminCertificateRequest>,
    ) -> Answer<v1::AdminCertificate> {
        Err(ApiError::new(Code::Denied, "no authority").into())
    }

    async fn join_cluster(&self, _: Request<v1::JoinClusterRequest>) -> Answer<v1::JoinClusterResponse> {
        Err(ApiError::new(Code::Denied, "no authority").into())
    }

    async fn dry_run(&self, request: Request<v1::DryRunRequest>) -> Answer<v1::DryRunResponse> {
        let _state = self.enter("dry_run", "")?;
        let change = v1::FieldChange {
            subject: "vm/vm1".into(),
            field: "method".into(),
            old_value: None,
            new_value: Some(request.into_inner().method),
        };
        Ok(Response::new(v1::DryRunResponse {
            changes: Some(v1::ChangeList {
                fields: vec![change],
                ..Default::default()
            }),
            ..Default::default()
        }))
    }

    async fn list_events(&self, request: Request<v1::ListEventsRequest>) -> Answer<v1::ListEventsResponse> {
        let state = self.enter("list_events", "")?;
        let after = request.get_ref().after_seq;
        let events: Vec<_> = state
            .events
            .iter()
            .filter(|event| event.seq > after)
            .cloned()
            .collect();
        let last_seq = state.events.last().map_or(0, |event| event.seq);
        let first_seq = events.first().map_or(0, |event| event.seq);
        Ok(Response::new(v1::ListEventsResponse {
            events,
            last_seq,
            first_seq,
        }))
    }
}
