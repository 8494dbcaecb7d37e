//! `drover-controller --config FILE`: one member of the replicated control plane.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::Parser;
use drover_controller::config::Config;
use drover_controller::server::Controller;
use drover_controller::witness_process::{self, WitnessProcess};
use tokio::signal::unix::{SignalKind, signal};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// `ctl dev` searches the help for `witness_port`, to learn whether the program accepts that key.
const WITNESS_HELP: &str = "The controller starts the process drover-witness, which outlives it; see witness_port in the configuration.";

/// Controller of a Drover cluster: replicates the cluster's state and serves the API and the web console
#[derive(Parser)]
#[command(version = drover_proto::program_version!(), after_help = WITNESS_HELP)]
struct Arguments {
    /// Configuration file (JSON); see docs/reference/configuration.md
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

fn main() -> ExitCode {
    drover_pki::install_provider();
    let words: Vec<_> = std::env::args_os().collect();
    let ended = match words.as_slice() {
        [_, flag, order] if flag == witness_process::FLAG => run_witness(&order.to_string_lossy()),
        _ => run(&Arguments::parse()),
    };
    if let Err(error) = ended {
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

#[allow(unsafe_code)]
fn run_witness(order: &str) -> anyhow::Result<()> {
    // Close what the controller has inherited or opened without CLOEXEC. Best effort: kernels before 5.9 reject the call.
    // SAFETY: this process has not opened a file yet, so nothing in it owns these descriptors.
    unsafe { libc::syscall(libc::SYS_close_range, 3_u32, u32::MAX, 0_u32) };
    drover_telemetry::init(LOG_DEFAULT)?;
    witness_process::run(order).context("witness process")
}

fn run(arguments: &Arguments) -> anyhow::Result<()> {
    drover_telemetry::init(LOG_DEFAULT)?;
    let config = Config::load(&arguments.config)?;
    let witness = WitnessProcess::plan(&config, &arguments.config);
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
            let controller = Controller::start(&config, witness.addrs()).await?;
            let ended = tokio::select! {
                _ = terminate.recv() => Some(Ok(())),
                _ = interrupt.recv() => Some(Ok(())),
                restart = controller.interrupted() => restart.err().map(Err),
                never = witness.supervise(&controller) => match never {},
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
