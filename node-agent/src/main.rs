//! `drover-agent --config FILE`: the host daemon. See the library for what it does.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Parser;
use drover_node_agent::host::hardware::{self, KvmQuery};
use drover_node_agent::host::systemd_watchdog::{self, Watchdog};
use drover_node_agent::storage::ceph;
use drover_node_agent::updates::service;
use drover_node_agent::{Agent, AgentError, Config, keeper, leave};
use tokio::signal::unix::{SignalKind, signal};

/// Minimum number of runtime threads, so that one slow system call cannot block half of all tasks on a small host.
const WORKER_THREADS_MIN: usize = 4;
/// Limit of blocking threads. Every start and copy can block one on hung storage, and lease renewal still needs one.
const BLOCKING_THREADS_MAX: usize = 16_384;
/// Environment variable with the default of `update_socket`. Only drover-agent.service sets it.
const UPDATE_SOCKET_VARIABLE: &str = "DROVER_UPDATE_SOCKET";
/// Internal modes. Only the agent and drover-update@.service pass these options, so they are not in `Args`.
const MODES: [&str; 3] = ["--serve-disk", "--keeper", "--serve-update"];

/// Host agent of a Drover cluster: renews the host's lease, and starts and supervises its VMMs
#[derive(Parser)]
#[command(name = "drover-agent", version = drover_proto::program_version!())]
struct Args {
    /// Configuration file (JSON)
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Drain this host before a shutdown, with this timeout, and exit; VMs that cannot migrate are stopped
    #[arg(long, value_name = "SECONDS")]
    leave: Option<u64>,
}

fn main() -> ExitCode {
    let watchdog = systemd_watchdog::VARIABLES.map(std::env::var_os);
    #[allow(unsafe_code, reason = "no child may inherit these variables")]
    for name in systemd_watchdog::VARIABLES {
        // SAFETY: the process has only one thread so far.
        unsafe { std::env::remove_var(name) };
    }
    drover_pki::install_provider();
    let first = std::env::args_os().nth(1).unwrap_or_default();
    let args = MODES.iter().all(|mode| first != *mode).then(Args::parse);
    if let Err(error) = drover_telemetry::init("info") {
        eprintln!("drover-agent: {error}");
        return ExitCode::FAILURE;
    }
    let outcome = match args {
        Some(args) => run(args, watchdog),
        None if first == "--keeper" => run_keeper(),
        None if first == "--serve-update" => serve_update(),
        None => serve_disk(),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

fn serve_disk() -> anyhow::Result<()> {
    let order = std::env::args_os().nth(2).unwrap_or_default();
    ceph::disks::serve(&order.to_string_lossy()).context("serving a disk")
}

fn serve_update() -> anyhow::Result<()> {
    let settings = service::Settings::parse_from(std::env::args_os().skip(1));
    service::serve(&settings).context("serving the connection on the standard input")
}

fn run_keeper() -> anyhow::Result<()> {
    start_log_thread()?;
    let order = std::env::args_os().nth(2).unwrap_or_default();
    keeper::program::run(&order.to_string_lossy()).context("keeper")
}

fn start_log_thread() -> anyhow::Result<()> {
    std::thread::Builder::new()
        .name("log".to_owned())
        .spawn(drover_telemetry::write_forever)
        .context("starting the log's thread")?;
    Ok(())
}

/// With the feature `chaos`, tests that run no guest can set `DROVER_WITHOUT_KVM` to start an agent on any machine.
async fn start(config: Config) -> Result<Agent, AgentError> {
    let mut kvm_caps: KvmQuery = hardware::kvm_caps;
    if cfg!(feature = "chaos") && std::env::var_os("DROVER_WITHOUT_KVM").is_some() {
        kvm_caps = || Ok(Vec::new());
    }
    Agent::start_with_keeper(config, kvm_caps, drover_proto::program_version!()).await
}

fn run(args: Args, watchdog: [Option<OsString>; 3]) -> anyhow::Result<()> {
    let mut config = Config::read(&args.config)?;
    if config.update_socket.is_none() {
        config.update_socket = std::env::var_os(UPDATE_SOCKET_VARIABLE).map(PathBuf::from);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .worker_threads(
            std::thread::available_parallelism()
                .map_or(0, usize::from)
                .max(WORKER_THREADS_MIN),
        )
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .build()
        .context("starting the runtime")?;
    start_log_thread()?;
    if let Some(watchdog) = Watchdog::new(watchdog).context("NOTIFY_SOCKET")? {
        runtime.spawn(watchdog.run());
    }
    let outcome = runtime.block_on(async {
        if let Some(seconds) = args.leave {
            return leave(&config, Duration::from_secs(seconds)).await;
        }
        let mut stop = signal(SignalKind::terminate()).context("SIGTERM")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT")?;
        let serve = async { anyhow::Ok(Agent::when_free(|| start(config.clone())).await?.broken().await) };
        tokio::select! {
            _ = stop.recv() => tracing::info!("shutting down; the VMMs continue to run"),
            _ = interrupt.recv() => tracing::info!("interrupted; the VMMs continue to run"),
            why = serve => bail!(why?),
        }
        Ok(())
    });
    // Leak the runtime, so as not to wait for tasks at a pause point or in hung storage. A background shutdown would
    // cancel the file operations of running tasks, which would then log false disk failures.
    std::mem::forget(runtime);
    outcome
}
