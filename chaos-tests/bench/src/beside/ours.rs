//! Our side: a `drover-vmm` with a configuration of its own, granted its lease and read over its control socket.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use drover_chaos_cluster::process::Daemon;
use drover_chaos_cluster::vmms::boottime_ns;
use drover_proto::v1::vmm_client::VmmClient;
use drover_proto::v1::{GrantRequest, ReadConsoleRequest, VmmState};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use super::{Bench, GuestSetup, MAC, Vm, await_path};
use crate::guest::Feed;

/// A lease that no run outlives.
const LEASE_NS: u64 = 3600 * 1_000_000_000;

/// How long one read of the console waits.
const WAIT_MS: u32 = 500;

/// A VMM listens within this time.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(20);

/// Between two checks whether the VMM listens.
const POLL_INTERVAL: Duration = Duration::from_micros(200);

/// One `drover-vmm` with its VM.
pub struct Ours {
    daemon: Daemon,
    begun: Instant,
    /// Since then, until it listened.
    pub listens: Duration,
    /// Since then, until it had its lease.
    pub granted: Duration,
    /// Its control socket.
    pub endpoint: Endpoint,
    log: PathBuf,
    console: Console,
}

struct Console {
    runtime: Runtime,
    client: VmmClient<Channel>,
    offset: u64,
}

impl Console {
    fn read(&mut self, wait_ms: u32) -> Result<Vec<u8>> {
        let request = ReadConsoleRequest {
            offset: self.offset,
            wait_ms,
            ..ReadConsoleRequest::default()
        };
        let answer = self.runtime.block_on(self.client.read_console(request))?;
        let answer = answer.into_inner();
        if answer.offset != self.offset {
            bail!(
                "the console has lost bytes: asked for {}, got {}",
                self.offset,
                answer.offset
            );
        }
        self.offset = answer.next_offset;
        Ok(answer.data)
    }
}

impl Feed for Console {
    fn pull(&mut self) -> Result<Vec<u8>> {
        self.read(WAIT_MS)
    }
}

fn config(folder: &Path, probe: &Path, setup: &GuestSetup) -> Value {
    let disks: Vec<_> = setup.disk.iter().map(|path| json!({"path": path})).collect();
    let nics: Vec<_> = setup
        .tap
        .iter()
        .map(|tap| json!({"tap": tap, "mac": MAC}))
        .collect();
    json!({
        "cluster_id": "bench", "host": "host1", "vm": "bench", "epoch": 1, "vcpus": 1, "memory_mib": setup.memory_mib,
        "kernel": probe, "initrd": null, "cmdline": setup.parameters, "cpu_profile": "baseline",
        "socket": folder.join("vmm.sock"), "incoming": null, "disks": disks, "nics": nics,
        // Read only for a migration.
        "tls": {"ca": "ca.pem", "cert": "host1.pem", "key": "host1.key"},
    })
}

impl Ours {
    /// Starts the process and grants it its lease as soon as it listens.
    pub fn start(bench: &Bench<'_>, setup: &GuestSetup) -> Result<Self> {
        let mut vm = Self::launch(bench, "ours", setup, |_| {})?;
        vm.grant(1)?;
        Ok(vm)
    }

    /// Starts the process in the subfolder `name`, with its configuration changed by `change`, and waits until it listens.
    pub fn launch(
        bench: &Bench<'_>,
        name: &str,
        setup: &GuestSetup,
        change: impl FnOnce(&mut Value),
    ) -> Result<Self> {
        Self::launch_from(&bench.arguments.binaries, bench, name, setup, change)
    }

    /// [`Self::launch`] with the `drover-vmm` in `binaries`.
    pub fn launch_from(
        binaries: &Path,
        bench: &Bench<'_>,
        name: &str,
        setup: &GuestSetup,
        change: impl FnOnce(&mut Value),
    ) -> Result<Self> {
        let folder = bench.subfolder(name)?;
        let file = folder.join("config.json");
        let mut config = config(&folder, &bench.arguments.probe, setup);
        change(&mut config);
        fs::write(&file, config.to_string()).context("writing a configuration")?;
        let log = folder.join("log");
        let errors = fs::File::create(&log).context("making a log")?;
        let mut command = Command::new(binaries.join("drover-vmm"));
        command
            .arg("--config")
            .arg(&file)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(errors);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("starting a runtime")?;
        let socket = folder.join("vmm.sock");
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()))?;
        let begun = Instant::now();
        let daemon = Daemon::start(&bench.spawner, command)?;
        await_path(&socket, SOCKET_TIMEOUT, POLL_INTERVAL)
            .with_context(|| fs::read_to_string(&log).unwrap_or_default())?;
        let listens = begun.elapsed();
        let channel = runtime.block_on(async {
            // Bound a moment before it listens.
            loop {
                match endpoint.connect().await {
                    Ok(channel) => return Ok(channel),
                    Err(error) if begun.elapsed() > SOCKET_TIMEOUT => return Err(error),
                    Err(_) => {}
                }
            }
        })?;
        Ok(Self {
            daemon,
            begun,
            listens,
            granted: Duration::ZERO,
            endpoint,
            log,
            console: Console {
                runtime,
                client: VmmClient::new(channel),
                offset: 0,
            },
        })
    }

    /// Grants the lease for `epoch`, which starts or resumes the guest.
    pub fn grant(&mut self, epoch: u64) -> Result<()> {
        let grant = GrantRequest {
            epoch,
            deadline_boottime_ns: boottime_ns() + LEASE_NS,
            without_lease: false,
            restarts_without_lease: false,
            lease_revision: None,
            requested_boottime_ns: None,
        };
        let info = self.call(async |vmm| vmm.grant(grant).await)?;
        if info.state() != VmmState::Running {
            bail!("the VM does not run: {:?}\n{}", info.reason, self.log());
        }
        self.granted = self.begun.elapsed();
        Ok(())
    }

    /// Skips the console's output so far, including what came with a migration.
    pub fn skip_console(&mut self) -> Result<()> {
        let first = self.call(async |vmm| vmm.read_console(ReadConsoleRequest::default()).await)?;
        self.console.offset = first.next_offset;
        while !self.console.read(0)?.is_empty() {}
        Ok(())
    }

    /// Makes one call over its control socket.
    pub fn call<T>(
        &mut self,
        call: impl AsyncFnOnce(&mut VmmClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T> {
        let Console { runtime, client, .. } = &mut self.console;
        Ok(runtime.block_on(call(client))?.into_inner())
    }

    /// The path of a file or socket in its folder.
    pub fn file(&self, name: &str) -> PathBuf {
        self.log.with_file_name(name)
    }

    /// The content of its log.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Vm for Ours {
    fn pid(&self) -> Pid {
        self.daemon.pid()
    }

    fn first_byte(&mut self, limit: Duration) -> Result<Duration> {
        let wait_ms = u32::try_from(limit.as_millis()).unwrap_or(u32::MAX);
        let bytes = self.console.read(wait_ms)?;
        let at = self.begun.elapsed();
        if bytes.is_empty() {
            bail!("the guest said nothing within {limit:?}");
        }
        // What is read again is the same.
        self.console.offset = 0;
        Ok(at)
    }

    fn console(&mut self) -> &mut dyn Feed {
        &mut self.console
    }
}
