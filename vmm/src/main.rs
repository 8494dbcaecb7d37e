//! `drover-vmm`: one virtual machine in one process.
//!
//! Reads its configuration, locks its folder, opens what it needs, enters its sandbox, builds the VM and serves its
//! agent until the VM is destroyed. If the VM cannot be built, the process still serves, with the state FAILED and
//! the reason; it ends only if its agent could not reach it.

use std::fs::File;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Parser;
use drover_backup_protocol::tracking::RECORDS_FILE;
use drover_proto::{ApiError, Code, fd_passing};
use drover_vmm::DEVICE_MODEL;
use drover_vmm::block::nbd;
use drover_vmm::config::{self, Config, SandboxConfig};
use drover_vmm::control;
use drover_vmm::cpu::host::HostCpu;
use drover_vmm::cpu::{features, kvm_cpu};
use drover_vmm::machine::Machine;
use drover_vmm::machine::opened::OpenedResources;
use drover_vmm::memory::sigbus;
use drover_vmm::memory::uffd::Uffd;
use drover_vmm::sandbox;
use drover_vmm::sandbox::passed_fds::PassedFds;
use drover_vmm::sys::caps;
use drover_vmm::sys::wiping::Wiping;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::stat::{Mode, umask};
use tracing::{error, info, warn};

#[global_allocator]
static ALLOCATOR: Wiping = Wiping;

#[derive(Parser)]
#[command(version = drover_vmm::machine::version::text(), about = "Runs one Drover virtual machine; started by drover-agent")]
struct Args {
    /// Configuration file of the VM (JSON)
    #[arg(long, value_name = "FILE", required_unless_present_any = ["post_copy", "sandbox", "export", "device_model", "cpu_features", "cpu_extensions", "kvm_cpu"])]
    config: Option<PathBuf>,
    /// Check whether this host can be a post-copy target; print "ok" or the reason, and exit
    #[arg(long, conflicts_with = "config")]
    post_copy: bool,
    /// Test the sandbox; print "ok" or the missing protections, and exit. When run as root, switch to UID:GID
    #[arg(long, value_name = "UID:GID", conflicts_with_all = ["config", "post_copy"], num_args = 0..=1, default_missing_value = "")]
    sandbox: Option<String>,
    /// Probe an NBD export without changing it; print "ok", its size in bytes and "rw" or "ro", or the error, and exit.
    /// Without a URI, print "ok"
    #[arg(long, value_name = "URI", conflicts_with_all = ["config", "post_copy", "sandbox"], num_args = 0..=1, default_missing_value = "")]
    export: Option<String>,
    /// Print the newest supported device model and exit
    #[arg(long, conflicts_with_all = ["config", "post_copy", "sandbox", "export"])]
    device_model: bool,
    /// Print "ok" and the optional CPU features that this host offers in addition to a guest's profile, and exit
    #[arg(long, conflicts_with_all = ["config", "post_copy", "sandbox", "export", "device_model"])]
    cpu_features: bool,
    /// Print "ok" and the extensions beyond x86-64-v2 that this host offers for the CPU profile "cluster", and exit
    #[arg(long, conflicts_with_all = ["config", "post_copy", "sandbox", "export", "device_model", "cpu_features"])]
    cpu_extensions: bool,
    /// Print "ok" and the TSC rate, the address width and all CPU features that KVM offers on this host, and exit
    #[arg(long, exclusive = true)]
    kvm_cpu: bool,
}

/// Locks the folder for the process's lifetime: the agent detects by this lock whether its VMM is alive. If it is
/// taken already, the agent has given up on this VMM.
fn lock(folder: &Path) -> anyhow::Result<Flock<File>> {
    let path = folder.join("lock");
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .with_context(|| format!("{} cannot be opened", path.display()))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock)
        .map_err(|(_, error)| error)
        .with_context(|| {
            format!(
                "{} is locked by another process: the agent has abandoned this VMM",
                path.display()
            )
        })
}

/// A panic anywhere ends the process, and thus the guest: data under a lock may be inconsistent, and nothing would
/// handle the agent's calls. The agent notices the end by the lock of the folder.
fn abort_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        error!("the VMM and its guest stop because of a bug in the VMM: {panic}");
        std::process::abort();
    }));
}

fn run(path: &Path) -> anyhow::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    let folder = folder.unwrap_or(Path::new("."));
    let _lock = lock(folder)?;
    let config = config::read(path)?;
    info!(
        vm = config.vm,
        epoch = config.epoch,
        incoming = config.incoming.is_some(),
        "starting"
    );
    // Read while this program's file is still accessible.
    let _ = drover_vmm::machine::version::own();
    let server = control::Server::bind(&config.socket)?;
    let opened = OpenedResources::open(&config);
    let tracking_file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(folder.join(RECORDS_FILE));
    if let Some(sandbox_config) = config.sandbox {
        enter_sandbox(&sandbox_config, &config, folder)?;
    } else {
        let listener = control::bind(&config.socket.with_file_name(fd_passing::BACKUP_SOCKET))?;
        receive_descriptors(sandbox::backup_fds(), listener)?;
    }
    // The log is in the host's data folder. If that hangs, the lease must still be renewed.
    std::thread::Builder::new()
        .name("log".to_owned())
        .spawn(drover_telemetry::write_forever)
        .context("cannot start the logging thread")?;
    let machine = Machine::start_with(config, opened)?;
    match tracking_file {
        Ok(file) => machine.use_tracking_file(file),
        Err(error) => warn!(%error, "the changed blocks of the disks will not be kept"),
    }
    server.serve(&machine)?;
    machine.save_tracking();
    info!("the VMM exits");
    Ok(())
}

/// Enters the sandbox: from here on this process opens nothing by name, and its agent can pass descriptors.
fn enter_sandbox(sandbox_config: &SandboxConfig, config: &Config, folder: &Path) -> anyhow::Result<()> {
    let listener = control::bind(&config.socket.with_file_name(fd_passing::SOCKET))?;
    sandbox::enter(sandbox_config, folder, config.nics.len())?;
    let passed_fds = sandbox::passed_fds().context("cannot listen for passed descriptors")?;
    receive_descriptors(passed_fds, listener)
}

fn receive_descriptors(passed_fds: &'static PassedFds, listener: UnixListener) -> anyhow::Result<()> {
    std::thread::Builder::new()
        .name("offers".to_owned())
        .spawn(move || passed_fds.serve(&listener))
        .context("cannot start the thread that receives descriptors")?;
    Ok(())
}

/// Enters the sandbox as a test, and describes the result.
fn try_sandbox(user: &str) -> String {
    let id = |part: Option<&str>| part.and_then(|id| id.parse().ok());
    let mut parts = user.split(':');
    let sandbox_config = SandboxConfig {
        uid: id(parts.next()),
        gid: id(parts.next()),
        required: false,
    };
    match sandbox::enter(&sandbox_config, Path::new("/tmp"), 0) {
        Ok(report) => report.to_string(),
        Err(fault) => fault.message,
    }
}

/// Reads the properties of the export at this URI. The server's replies are parsed inside the sandbox.
fn probe_nbd(uri: &str) -> Result<String, ApiError> {
    if uri.is_empty() {
        return Ok("ok".to_owned());
    }
    let invalid = |why| ApiError::new(Code::InvalidArgument, format!("the URI {why}"));
    let export = uri.parse::<drover_proto::nbd::Export>().map_err(invalid)?.into();
    let socket = nbd::connect(&export)?;
    sandbox::enter(&SandboxConfig::default(), Path::new("/tmp"), 0)?;
    let found = nbd::probe(&export, socket)?;
    let mode = if found.read_only { "ro" } else { "rw" };
    Ok(format!("ok {} {mode}", found.bytes))
}

/// The answer to one of the options that ask about the CPU.
fn describe_cpu(args: &Args) -> Result<String, ApiError> {
    let kvm = caps::kvm()?;
    if args.kvm_cpu {
        return Ok(kvm_cpu::query(&kvm)?.to_line());
    }
    let host = HostCpu::query(&kvm)?;
    let names = match args.cpu_features {
        true => host.optional_features(),
        false => features::extensions(&host.cpuid),
    };
    Ok(format!("ok {}", names.join(" ")))
}

fn main() -> ExitCode {
    drover_vmm::machine::version::init(drover_proto::program_version!());
    let args = Args::parse();
    if args.device_model {
        println!("{DEVICE_MODEL}");
        return ExitCode::SUCCESS;
    }
    if args.cpu_features || args.cpu_extensions || args.kvm_cpu {
        return match describe_cpu(&args) {
            Ok(line) => {
                println!("{line}");
                ExitCode::SUCCESS
            }
            Err(fault) => {
                eprintln!("drover-vmm: {fault}");
                ExitCode::FAILURE
            }
        };
    }
    if let Some(uri) = args.export {
        println!("{}", probe_nbd(&uri).unwrap_or_else(|fault| fault.message));
        return ExitCode::SUCCESS;
    }
    if let Some(user) = args.sandbox {
        println!("{}", try_sandbox(&user));
        return ExitCode::SUCCESS;
    }
    let Some(config) = args.config else {
        match Uffd::open() {
            Ok(_) => println!("ok"),
            Err(fault) => println!("{}", fault.message),
        }
        return ExitCode::SUCCESS;
    };
    if let Err(error) = drover_telemetry::init("info") {
        eprintln!("drover-vmm: {error}");
        return ExitCode::FAILURE;
    }
    abort_on_panic();
    if let Err(error) = sigbus::install_handler() {
        error!("the SIGBUS handler cannot be installed: {error}");
    }
    drover_pki::install_provider();
    // The socket and all other files created by this process are accessible only to its user.
    umask(Mode::from_bits_truncate(0o077));
    match run(&config) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
