//! `drover-controller --config FILE`: one member of the replicated control plane.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::Parser;
use drover_controller::config::Config;
use drover_controller::server::Controller;
use tokio::signal::unix::{SignalKind, signal};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Controller of a Drover cluster: replicates the cluster's state and serves the API and the web console
#[derive(Parser)]
#[command(version)]
struct Arguments {
    /// Configuration file (JSON); see docs/reference/configuration.md
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

fn main() -> ExitCode {
    drover_pki::install_provider();
    let arguments = Arguments::parse();
    if let Err(error) = run(&arguments) {
        eprintln!("drover-controller: {error:#}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// openraft logs every entry, which does not help administrators.
const LOG_DEFAULT: &str = "info,openraft=warn";

fn run(arguments: &Arguments) -> anyhow::Result<()> {
    drover_telemetry::init(LOG_DEFAULT)?;
    let config = Config::load(&arguments.config)?;
    let _threads = drover_controller::threads::dedicate().context("starting threads")?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("starting")?;
    runtime.block_on(async {
        // Install the handlers first, so that no early signal is lost.
        let mut terminate = signal(SignalKind::terminate()).context("signals")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("signals")?;
        loop {
            let controller = Controller::start(&config).await?;
            let ended = tokio::select! {
                _ = terminate.recv() => Some(Ok(())),
                _ = interrupt.recv() => Some(Ok(())),
                restart = controller.interrupted() => restart.err().map(Err),
            };
            controller.stop().await;
            if let Some(ended) = ended {
                return ended;
            }
        }
    })
}
