//! Runs a program in an emulated host with KVM, on a machine that may have none.

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use clap::Parser;
use drover_emulated_host::inside::{SERVE, serve};
use drover_emulated_host::{
    Copied, Error, Host, HostSpec, Kernel, Lifetime, Tools, cache_dir, pin_to_free_processor,
};

/// An emulated host with KVM on a machine that has none.
#[derive(Parser)]
#[command(version)]
enum Arguments {
    /// Boot a host, run a program there as root, and end with its exit code.
    Run(RunArguments),
    /// Download what a host needs, so that it can later boot without a network.
    Prepare,
    /// Run another emulator on a processor that no emulated host uses.
    Pin {
        /// The emulator and its arguments.
        #[arg(required = true, last = true)]
        program: Vec<OsString>,
    },
    /// What the host itself starts.
    #[command(name = SERVE, hide = true)]
    Serve,
}

#[derive(clap::Args)]
struct RunArguments {
    /// The host's memory.
    #[arg(long, value_name = "MIB", default_value_t = 3072)]
    memory: u64,
    /// End the host after so many seconds, with exit code 124.
    #[arg(long, value_name = "SECONDS")]
    limit: Option<u64>,
    /// A file or folder of this machine that lies in the host, at the same path or another; programs with their libraries.
    #[arg(long, value_name = "OUTSIDE[=INSIDE]", value_parser = copied)]
    copy: Vec<Copied>,
    /// A raw disk image, /dev/vda there; what is written to it is dropped at the end.
    #[arg(long, value_name = "FILE")]
    disk: Vec<PathBuf>,
    /// Where the host's console is written to.
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// Let the host's clocks count instructions instead of real time, so that timeouts there do not depend on this machine's speed.
    #[arg(long)]
    count_instructions: bool,
    /// The program, a path in the host or a tool of busybox.
    #[arg(required = true, last = true)]
    program: Vec<String>,
}

/// The exit code of a host that met its limit, as timeout(1) has it.
const TIMED_OUT: u8 = 124;
/// That of a host that could not be started.
const NO_HOST: u8 = 125;

fn copied(text: &str) -> Result<Copied, String> {
    let (outside, inside) = text.split_once('=').unwrap_or((text, text));
    if outside.is_empty() || !Path::new(inside).is_absolute() {
        return Err("expected FILE or FILE=PATH with an absolute path".to_owned());
    }
    Ok(Copied::new(outside, inside))
}

fn main() -> ExitCode {
    let ended = match Arguments::parse() {
        Arguments::Run(arguments) => run(arguments),
        Arguments::Prepare => prepare(),
        Arguments::Pin { program } => Err(exec_pinned(&program)),
        Arguments::Serve => serve().map(|()| ExitCode::SUCCESS).map_err(|source| Error::Io {
            what: "serving an emulated host".to_owned(),
            source,
        }),
    };
    ended.unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::from(NO_HOST)
    })
}

fn prepare() -> Result<ExitCode, Error> {
    let cache = cache_dir()?;
    Kernel::get(&cache)?;
    Tools::get(&cache)?;
    Ok(ExitCode::SUCCESS)
}

/// Replaces this process, and returns only if that fails.
fn exec_pinned(program: &[OsString]) -> Error {
    let mut command = Command::new(&program[0]);
    let source = match pin_to_free_processor(command.args(&program[1..])) {
        Ok(()) => command.exec(),
        Err(error) => error,
    };
    let what = program[0].display().to_string();
    Error::Io { what, source }
}

/// As shells say of a program that wrote to a closed pipe.
const CLOSED_PIPE: i32 = 128 + 13;

fn run(arguments: RunArguments) -> Result<ExitCode, Error> {
    let cache = cache_dir()?;
    let io = |what: &str| {
        let what = what.to_owned();
        move |source| Error::Io { what, source }
    };
    let folder = tempfile::tempdir().map_err(io("a temporary folder"))?;
    let spec = HostSpec {
        counts_instructions: arguments.count_instructions,
        memory_mib: arguments.memory,
        server: std::env::current_exe().map_err(io("this program"))?,
        copied: arguments.copy,
        ports: Vec::new(),
        disks: arguments.disk.into_iter().map(|disk| (disk, true)).collect(),
        log: arguments.log.unwrap_or_else(|| folder.path().join("console.log")),
    };
    let host = Host::start(
        &Kernel::get(&cache)?,
        &Tools::get(&cache)?,
        &spec,
        Lifetime::Starter,
    )?;
    if let Some(warning) = host.warning() {
        eprintln!("warning: {warning}");
    }
    let (ended, end) = channel();
    let address = host.address().clone();
    let mut program = arguments.program.into_iter();
    let path = program.next().unwrap_or_default();
    let rest: Vec<String> = program.collect();
    // In a thread of its own, for a program that never ends must not keep its host.
    std::thread::spawn(move || {
        let rest: Vec<&str> = rest.iter().map(String::as_str).collect();
        let status = drover_emulated_host::Connection::open(&address).and_then(|connection| {
            connection.run(Path::new(&path), &rest, |bytes| {
                let mut out = std::io::stdout().lock();
                // Nobody is left who could be told: the host ends, and its files go.
                if out.write_all(bytes).and_then(|()| out.flush()).is_err() {
                    let _ = ended.send(Ok(CLOSED_PIPE));
                }
            })
        });
        let _ = ended.send(status);
    });
    let status = match arguments.limit {
        Some(seconds) => end.recv_timeout(Duration::from_secs(seconds)),
        None => end.recv().map_err(|_| RecvTimeoutError::Disconnected),
    };
    match status {
        Ok(status) => Ok(ExitCode::from(u8::try_from(status?).unwrap_or(u8::MAX))),
        Err(_) => {
            eprintln!("the emulated host was ended at its limit");
            Ok(ExitCode::from(TIMED_OUT))
        }
    }
}
