//! Implements [`Processes`] on Linux with the installed program, the sandbox and [`crate::host::process`].

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use drover_pki::Link;
use drover_proto::dedicated_connection::DedicatedConnection;
use drover_proto::nbd::Export;
use drover_proto::v1::{HostSpec, LookAtExportResponse};
use drover_proto::{ApiError, Code};
use drover_vmm_config::Config as VmmConfig;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::process::Child;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::transport::Endpoint;
use tower::service_fn;

use super::{Descriptors, Exit, Installed, Processes};
use crate::config::Config;
use crate::host::background::{blocking, within};
use crate::host::meter::Meter;
use crate::host::numa::{self, Placements, Size};
use crate::host::process::{self, ExitedVmmLock};
use crate::storage::snapshots;
use crate::util::releases::check_version;
use crate::vmm::handle::VmmHandle;
use crate::vmm::id::VmmId;
use crate::vmm::installed::{InstalledVmm, VmmSupport, probe_nbd_export};
use crate::vmm::sandbox::{self, Ids, Sandbox};

/// A placeholder URL; the connector opens the VMM's Unix socket instead.
const VMM: &str = "http://vmm.drover";
/// Extra time that a registration waits for the VMM features needed to start VMs. If they were registered as missing, they
/// would be hidden from guests in the whole cluster.
const VMM_NEEDED_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit to read a VMM's log or the state of its threads.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Retry interval after waiting for a VMM's lock has failed.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct LinuxProcesses {
    config: Config,
    sandbox: Sandbox,
    installed: Arc<InstalledVmm>,
    placements: Placements,
    /// The unreaped children of this agent: their process ids, and their handles until a task waits for them.
    children: Mutex<BTreeMap<VmmId, (u32, Option<Child>)>>,
    _queries: JoinSet<()>,
}

impl LinuxProcesses {
    /// Starts to query the installed program. VMMs will run as `user`.
    pub(crate) fn start(config: &Config, user: Option<Ids>) -> Self {
        let sandbox = Sandbox::from_config(config.sandbox, user, &config.data_dir);
        let installed = Arc::new(InstalledVmm::new(&config.vmm, sandbox.query_option()));
        let (mut queries, queried) = (JoinSet::new(), installed.clone());
        queries.spawn(async move { queried.query().await });
        Self {
            config: config.clone(),
            sandbox,
            installed,
            placements: Placements::default(),
            children: Mutex::default(),
            _queries: queries,
        }
    }

    async fn pid_of(&self, vmm: &VmmHandle) -> io::Result<u32> {
        let child = self.children.lock().get(&vmm.id).map(|(pid, _)| *pid);
        if let Some(pid) = child {
            return Ok(pid);
        }
        // Look up the PID only once: a hung VMM accepts no connections, so repeated lookups would fill its backlog.
        let found = vmm.adopted_process.get_or_try_init(|| async {
            let pid = process::listener_pid(&vmm.folder).await?;
            io::Result::Ok((pid, process::start_time(listed_pid(pid))?))
        });
        let &(pid, started) = found.await?;
        match process::start_time(listed_pid(pid))? == started {
            true => Ok(pid),
            false => Err(io::Error::other("it has exited")),
        }
    }

    /// A copy of `spec` with the installed VMM's version and features filled in.
    fn with_support(&self, spec: &HostSpec, support: &VmmSupport) -> HostSpec {
        let unless_off = |is_on: bool, key: &str, answer: String| match is_on {
            true => answer,
            false => format!("switched off on this host ({key} in its agent's configuration)"),
        };
        HostSpec {
            vmm: support.build(),
            device_model: support.device_model(),
            optional_cpu_features: support.cpu_features(),
            cpu_extensions: support.cpu_extensions(),
            kvm_cpu: support.kvm_cpu(),
            sandbox: self.sandbox.status(&support.sandbox),
            post_copy: unless_off(self.config.post_copy, "post_copy", support.post_copy()),
            exports: unless_off(self.config.exports, "exports", support.exports()),
            ..spec.clone()
        }
    }
}

#[tonic::async_trait]
impl Processes for LinuxProcesses {
    async fn describe(&self, spec: &mut HostSpec, complete_by: Instant) {
        let needed_by = complete_by + VMM_NEEDED_TIMEOUT;
        let support = self.installed.support_by(complete_by, needed_by).await;
        let described = self.with_support(spec, &support);
        if described.sandbox != spec.sandbox && support.sandbox.is_known() {
            match described.sandbox.as_str() {
                "ok" => tracing::info!("VMM sandbox: complete"),
                what => tracing::warn!("VMM sandbox: {what}"),
            }
        }
        *spec = described;
    }

    async fn wait_for_change(&self, spec: &HostSpec) {
        let differs = |support: &VmmSupport| self.with_support(spec, support) != *spec;
        self.installed.wait_for(differs).await;
    }

    async fn installed(&self) -> Result<Installed, ApiError> {
        let is_sufficient = |support: &VmmSupport| {
            support.version.is_known() && support.is_sufficient(self.sandbox.is_enabled())
        };
        let support = self.installed.wait_for(is_sufficient).await;
        if let Some(build) = support.build() {
            let remedy = "install the VMM of the agent's version";
            check_version("the installed VMM", &build.version, remedy)?;
        }
        Ok(Installed {
            device_model: support.device_model(),
            cpu_features: [support.cpu_features(), support.cpu_extensions()].concat(),
            sandbox: self.sandbox.vmm_config(),
        })
    }

    async fn probe_export(&self, export: &Export) -> Result<LookAtExportResponse, ApiError> {
        probe_nbd_export(&self.config.vmm, export).await
    }

    fn start(&self, vmm: &VmmHandle, config: &VmmConfig) -> Result<(), ApiError> {
        let program = &self.config.vmm;
        let groups = self.sandbox.groups(&vmm.id, config.memory_mib)?;
        let nodes = match self.config.numa && !numa::has_memory_policy() {
            true => numa::host_nodes(),
            false => Vec::new(),
        };
        let size = Size {
            vcpus: config.vcpus,
            max_vcpus: config.max_vcpus,
            memory_mib: config.memory_mib,
        };
        let node = self.placements.place(&nodes, &vmm.id, &vmm.folder, size);
        let child = process::spawn_on(program, &vmm.folder, groups, node).map_err(|error| {
            self.placements.remove(&vmm.id);
            ApiError::new(Code::VmmStartFailed, format!("{}: {error}", program.display()))
        })?;
        tracing::info!(vmm = %vmm.id, pid = child.id(), "started");
        let pid = child.id().unwrap_or(0);
        self.children.lock().insert(vmm.id.clone(), (pid, Some(child)));
        Ok(())
    }

    fn adopt(&self, vmm: &VmmHandle) -> Option<Exit> {
        let lock = process::try_lock(&vmm.folder).unwrap_or_else(|error| {
            tracing::error!(vmm = %vmm.id, "cannot check its lock: {error}; assuming that it runs");
            None
        });
        if lock.is_none() {
            self.placements.adopt(&vmm.id, &vmm.folder);
            return None;
        }
        Some(exit(
            process::last_error(&vmm.folder),
            "while no agent watched",
            lock,
        ))
    }

    async fn wait_for_exit(&self, vmm: &VmmHandle) -> Exit {
        let child = self
            .children
            .lock()
            .get_mut(&vmm.id)
            .and_then(|(_, child)| child.take());
        let (how, lock) = match child {
            Some(mut child) => {
                let ended = child.wait().await;
                self.children.lock().remove(&vmm.id);
                match ended {
                    Ok(status) => (status.to_string(), None),
                    Err(error) => (format!("waiting for it failed: {error}"), None),
                }
            }
            None => loop {
                match process::wait_for_exit(&vmm.folder).await {
                    Ok(lock) => break ("its lock is free".to_owned(), Some(lock)),
                    Err(error) => {
                        tracing::error!(vmm = %vmm.id, "cannot wait for its lock: {error}");
                        sleep(LOCK_RETRY_INTERVAL).await;
                    }
                }
            },
        };
        self.sandbox.remove_groups(&vmm.id);
        self.placements.remove(&vmm.id);
        let folder = vmm.folder.clone();
        let last_error = within(READ_TIMEOUT, move || process::last_error(&folder)).await;
        exit(last_error.flatten(), &how, lock)
    }

    async fn kill(&self, vmm: &VmmHandle) -> io::Result<u32> {
        let pid = self.pid_of(vmm).await?;
        process::force_kill(pid).map(|()| pid)
    }

    async fn has_thread_in(&self, vmm: &VmmHandle, states: &'static [char]) -> bool {
        let Ok(pid) = self.pid_of(vmm).await else {
            return false;
        };
        within(READ_TIMEOUT, move || {
            process::has_thread_in(listed_pid(pid), states)
        })
        .await
            == Some(true)
    }

    fn link(&self, folder: &Path, line: Option<&DedicatedConnection>) -> Link {
        link_to(folder, line)
    }

    async fn pass(&self, to: &Path, descriptors: Descriptors<'_>) -> Result<(), ApiError> {
        match descriptors {
            Descriptors::File { path, read_only } => sandbox::pass_file(to, path, read_only).await,
            Descriptors::Export(uri) => sandbox::pass_nbd_connection(to, uri).await,
            Descriptors::Tun(count) => sandbox::pass_tun_fds(to, count).await,
            Descriptors::Migration(tls, request) => sandbox::pass_migration_fds(to, tls, request).await,
            Descriptors::Snapshot { .. } if !sandbox::is_sandboxed(to) => Ok(()),
            Descriptors::Snapshot {
                folder,
                slots,
                disks_only,
            } => {
                let (folder, slots) = (folder.to_owned(), slots.to_vec());
                let failed = |error: io::Error| ApiError::new(Code::SnapshotFailed, error.to_string());
                let files = blocking(move || snapshots::open_files(&folder, &slots).map_err(failed)).await?;
                match disks_only {
                    true => sandbox::pass_files(to, files).await,
                    false => sandbox::pass_snapshot_files(to, files).await,
                }
            }
        }
    }
}

/// The id of a process in /proc, which may belong to an outer PID namespace.
fn listed_pid(pid: u32) -> u32 {
    let meter = Meter { proc: "/proc".into() };
    meter.listed_pid(pid).unwrap_or(pid)
}

/// See [`Processes::link`].
pub(crate) fn link_to(folder: &Path, line: Option<&DedicatedConnection>) -> Link {
    let mut endpoint = Endpoint::from_static(VMM);
    if let Some(line) = line {
        endpoint = endpoint.executor(line.tasks());
    }
    let folder = folder.to_owned();
    let connect = service_fn(move |_| {
        let folder = folder.clone();
        async move { process::connect(&folder).await.map(TokioIo::new) }
    });
    endpoint.connect_with_connector_lazy(connect).into()
}

fn exit(last_error: Option<String>, how: &str, lock: Option<ExitedVmmLock>) -> Exit {
    let said = last_error.map_or_else(String::new, |line| format!("; in its log: {line}"));
    let reason = ApiError::new(Code::VmmDied, format!("the VMM's process ended ({how}){said}")).into();
    Exit { reason, lock }
}
