//! `drover-controller --config FILE`: one member of the replicated control plane.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::Parser;
use drover_controller::config::Config;
use drover_controller::server::Controller;
use tokio::signal::unix::{SignalKind, signal};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Controller of a Drover cluster: replicates the cluster's state and serves the API and the web console
#[derive(Parser)]
#[command(version = drover_proto::program_version!())]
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

/// The default log filter. Limits openraft to warnings, because openraft otherwise logs every entry.
const LOG_DEFAULT: &str = "info,openraft=warn";

/// Timeouts for shutting down after a signal (including a leadership transfer) and after a failure.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const FAILURE_STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Ends the process if its stop takes too long: a store on a hung disk never closes. The log is safe, as after a crash.
#[allow(unsafe_code)]
fn limit_stop(ended: &anyhow::Result<()>) {
    let (limit, why) = match ended {
        Ok(()) => (
            STOP_TIMEOUT,
            "the stop timed out: check the disk of data_dir".to_owned(),
        ),
        Err(error) => (FAILURE_STOP_TIMEOUT, format!("{error:#}")),
    };
    std::thread::spawn(move || {
        std::thread::sleep(limit);
        eprintln!("drover-controller: {why}");
        // SAFETY: `_exit` has no preconditions. Unlike `exit`, it skips the destructors of RocksDB, which is in use.
        unsafe { libc::_exit(libc::EXIT_FAILURE) }
    });
}

fn run(arguments: &Arguments) -> anyhow::Result<()> {
    drover_telemetry::init(LOG_DEFAULT)?;
    let config = Config::load(&arguments.config)?;
    let [_raft, _planning, _users, idle] =
        drover_controller::threads::dedicate().context("starting threads")?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("starting")?;
    let ended = runtime.block_on(async {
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
            if let Some(ended) = &ended {
                limit_stop(ended);
            }
            controller.stop().await;
            if let Some(ended) = ended {
                return ended;
            }
        }
    });
    // Do not wait for the idle-priority threads: they may starve, and they do not use the store.
    idle.shutdown_background();
    ended
}
