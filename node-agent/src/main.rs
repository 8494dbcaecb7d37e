//! `drover-agent --config FILE`: the host daemon. See the library for what it does.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Parser;
use drover_node_agent::host::ceph;
use drover_node_agent::{Agent, AgentError, Config, leave};
use tokio::signal::unix::{SignalKind, signal};

/// Host agent of a Drover cluster: renews the host's lease, and starts and supervises its VMMs
#[derive(Parser)]
#[command(name = "drover-agent", version)]
struct Args {
    /// Configuration file (JSON)
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Drain this host before a shutdown, with this timeout, and exit; VMs that cannot migrate are stopped
    #[arg(long, value_name = "SECONDS")]
    leave: Option<u64>,
}

fn main() -> ExitCode {
    drover_pki::install_provider();
    // Only the agent starts itself like this, so it is no option for users.
    let is_disk = std::env::args_os()
        .nth(1)
        .is_some_and(|first| first == "--serve-disk");
    let args = (!is_disk).then(Args::parse);
    if let Err(error) = drover_telemetry::init("info") {
        eprintln!("drover-agent: {error}");
        return ExitCode::FAILURE;
    }
    match args.map_or_else(serve_disk, run) {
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

/// With the feature `chaos`, tests that run no guest can set `DROVER_WITHOUT_KVM` to start an agent on any machine.
async fn start(config: Config) -> Result<Agent, AgentError> {
    if cfg!(feature = "chaos") && std::env::var_os("DROVER_WITHOUT_KVM").is_some() {
        return Agent::start_with(config, || Ok(Vec::new())).await;
    }
    Agent::start(config).await
}

fn run(args: Args) -> anyhow::Result<()> {
    let config = Config::read(&args.config)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("starting the runtime")?;
    if let Some(seconds) = args.leave {
        return runtime.block_on(leave(&config, Duration::from_secs(seconds)));
    }
    let outcome = runtime.block_on(async {
        let mut stop = signal(SignalKind::terminate()).context("SIGTERM")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT")?;
        let mut agent = start(config).await?;
        tokio::select! {
            _ = stop.recv() => tracing::info!("shutting down; the VMMs continue to run"),
            _ = interrupt.recv() => tracing::info!("interrupted; the VMMs continue to run"),
            why = agent.broken() => bail!(why),
        }
        Ok(())
    });
    // Do not wait for tasks at a pause point.
    runtime.shutdown_background();
    outcome
}
