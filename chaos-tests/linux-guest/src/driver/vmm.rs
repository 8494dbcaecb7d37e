//! One `drover-vmm` process, which is started and given things as its host's agent does, and its control socket.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use drover_linux_guest::report::Report;
use drover_node_agent::host::cgroup::CgroupFiles;
use drover_node_agent::host::process;
use drover_node_agent::vmm::sandbox;
use drover_proto::v1::vmm_client::VmmClient;
use drover_proto::v1::{
    GrantRequest, OutcomeRequest, StartOutgoingRequest, VmmInfo, VmmState, WatchInfoRequest,
};
use hyper_util::rt::TokioIo;
use nix::time::{ClockId, clock_gettime};
use tokio::net::UnixStream;
use tokio::process::Child;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use crate::hosts::{Host, VMM};
use crate::{caged, say};

/// How long a grant is good for: no test of leases, and the emulated host stalls at times.
const LEASE: Duration = Duration::from_secs(60);
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
const SOCKET_TIMEOUT: Duration = Duration::from_secs(60);
const SOCKET_INTERVAL: Duration = Duration::from_millis(50);
const WATCH_WAIT_MS: u32 = 5000;
const END_TIMEOUT: Duration = Duration::from_secs(60);

/// A running VMM; it is killed when this is dropped.
pub struct Vmm {
    /// Where it is.
    pub host: Host,
    /// Its folder.
    pub folder: PathBuf,
    process: Child,
    client: VmmClient<Channel>,
    renewing: Option<AbortHandle>,
}

impl Vmm {
    /// Starts a VMM on `host`, in `folder`, waits until it answers, and says what its sandbox is.
    pub async fn start(host: &Host, folder: &Path, config: &serde_json::Value) -> Result<Self> {
        let mut config = config.clone();
        if let Some(sandbox) = host.sandbox.vmm_config() {
            config["sandbox"] = serde_json::to_value(sandbox)?;
        }
        let path = folder.join("config.json");
        std::fs::write(&path, config.to_string()).with_context(|| format!("writing {}", path.display()))?;
        let at = folder.to_owned();
        let started = host.run(async move {
            process::spawn(Path::new(VMM), &at, CgroupFiles::default()).context("starting drover-vmm")
        });
        let process = started.await?;
        let client = VmmClient::new(connect(folder.join("vmm.sock")));
        let mut vmm = Self {
            host: host.clone(),
            folder: folder.to_owned(),
            process,
            client,
            renewing: None,
        };
        let deadline = Instant::now() + SOCKET_TIMEOUT;
        while let Err(status) = vmm.client.watch_info(WatchInfoRequest::default()).await {
            if let Some(ended) = vmm.process.try_wait()? {
                bail!("drover-vmm ended at once: {ended}");
            }
            if Instant::now() > deadline {
                bail!("drover-vmm does not answer on its socket: {status}");
            }
            sleep(SOCKET_INTERVAL).await;
        }
        say(&vmm
            .inspect_sandbox()
            .await
            .context("inspecting a VMM's sandbox")?);
        Ok(vmm)
    }

    async fn inspect_sandbox(&self) -> Result<Report> {
        let pid = self.process.id().context("it has ended")?;
        let name = self.folder.file_name().unwrap_or_default();
        let name = name.to_string_lossy().into_owned();
        self.host.run(async move { caged::inspect(name, pid) }).await
    }

    /// Passes descriptors for this many tap queues to the VMM.
    pub async fn pass_tun_fds(&self, count: usize) -> Result<()> {
        let folder = self.folder.clone();
        let passed = async move {
            let passed = sandbox::pass_tun_fds(&folder, count).await;
            passed.context("passing taps")
        };
        self.host.run(passed).await
    }

    /// Passes the connections that the VMM needs to migrate its VM.
    pub async fn pass_migration_fds(&self, request: &StartOutgoingRequest) -> Result<()> {
        let (folder, tls, request) = (self.folder.clone(), self.host.tls.clone(), request.clone());
        let passed = async move {
            let passed = sandbox::pass_migration_fds(&folder, &tls, &request).await;
            passed.context("passing the connections to the target")
        };
        self.host.run(passed).await
    }

    /// Its control socket.
    pub fn client(&self) -> VmmClient<Channel> {
        self.client.clone()
    }

    /// Waits until the VMM says what `wanted` accepts. A failed VMM or migration ends the waiting.
    pub async fn until(
        &mut self,
        what: &str,
        limit: Duration,
        wanted: impl Fn(&VmmInfo) -> bool,
    ) -> Result<VmmInfo> {
        let deadline = Instant::now() + limit;
        let mut seen = VmmInfo::default();
        loop {
            let request = WatchInfoRequest {
                seen_seq: seen.seq,
                wait_ms: WATCH_WAIT_MS,
            };
            let Ok(answer) = timeout_at(deadline, self.client.watch_info(request)).await else {
                bail!("waited {limit:?} for {what}; the VMM says {seen:?}");
            };
            seen = answer
                .with_context(|| format!("waiting for {what}"))?
                .into_inner();
            if wanted(&seen) {
                return Ok(seen);
            }
            let failed = seen
                .migration
                .as_ref()
                .is_some_and(|migration| migration.failure.is_some());
            if failed || matches!(seen.state(), VmmState::Failed | VmmState::Exited) {
                bail!("while waiting for {what}: {seen:?}");
            }
        }
    }

    /// Sends one grant.
    pub async fn grant(&self, epoch: u64) -> Result<()> {
        send_grant(self.client(), epoch).await
    }

    /// Sends grants again and again.
    pub fn renew(&mut self, epoch: u64) {
        let client = self.client();
        let renewing = tokio::spawn(async move {
            loop {
                if let Err(error) = send_grant(client.clone(), epoch).await {
                    println!("grant for epoch {epoch}: {error:#}");
                }
                sleep(RENEW_INTERVAL).await;
            }
        });
        self.renewing = Some(renewing.abort_handle());
    }

    /// Stops the grants, so that the lease expires.
    pub fn stop_renewing(&mut self) {
        if let Some(renewing) = self.renewing.take() {
            renewing.abort();
        }
    }

    /// Kills the process, and waits until it has given back all that it had.
    pub async fn kill(mut self) -> Result<()> {
        self.stop_renewing();
        self.process.kill().await.context("killing drover-vmm")
    }

    /// Reports the outcome of a migration to its source. A source that ends before it answers has got the report.
    pub async fn outcome(&mut self, migration: &str, committed: bool) -> Result<()> {
        let request = OutcomeRequest {
            migration: migration.to_owned(),
            committed,
        };
        match self.client.outcome(request).await {
            Ok(_) => Ok(()),
            Err(_) if self.ends_by_itself().await => Ok(()),
            Err(status) => Err(status.into()),
        }
    }

    /// Whether the process ends, with success, without another request.
    pub async fn ends_by_itself(&mut self) -> bool {
        matches!(timeout(END_TIMEOUT, self.process.wait()).await, Ok(Ok(status)) if status.success())
    }
}

impl Drop for Vmm {
    fn drop(&mut self) {
        self.stop_renewing();
        // One that has ended needs no signal.
        let _ = self.process.start_kill();
    }
}

fn connect(socket: PathBuf) -> Channel {
    let connect = service_fn(move |_| {
        let socket = socket.clone();
        async move { UnixStream::connect(socket).await.map(TokioIo::new) }
    });
    // The address is never resolved: the connector knows where to go.
    Endpoint::from_static("http://vmm.drover").connect_with_connector_lazy(connect)
}

/// `CLOCK_BOOTTIME`.
pub fn boottime() -> Result<Duration> {
    Ok(clock_gettime(ClockId::CLOCK_BOOTTIME)?.into())
}

async fn send_grant(mut client: VmmClient<Channel>, epoch: u64) -> Result<()> {
    let deadline_boottime_ns = (boottime()? + LEASE).as_nanos().try_into()?;
    client
        .grant(GrantRequest {
            epoch,
            deadline_boottime_ns,
            without_lease: false,
            restarts_without_lease: false,
            lease_revision: None,
            requested_boottime_ns: None,
        })
        .await?;
    Ok(())
}
