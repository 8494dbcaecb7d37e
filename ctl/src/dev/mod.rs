//! `ctl dev`: a whole cluster on this machine, three controllers and three hosts, in one folder.
//!
//! The processes are the real ones with real certificates; only the machine is shared. `up` starts whatever is missing
//! and waits until there is a leader and every host is up. `down` ends it all, also VMMs, keepers and witnesses: they outlive
//! their parents, so they are found on their own. Neither ever signals a process that is not surely ours.
//!
//! Without a usable `/dev/kvm` the hosts run in an emulated machine (`emulated`), the controllers here as always.

mod answers;
mod backups;
mod cgroups;
mod config;
mod daemons;
mod emulated;
mod folder;
mod forwarder;
mod hosts;
mod keepers;
mod linux;
mod login;
mod memory;
mod network;
pub mod process;
mod retry;
mod spawn;
mod status;
mod vmms;
mod witnesses;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use drover_proto::{rpc, v1};

use self::answers::Ended;
pub use self::backups::note_missing_store;
use self::daemons::{Daemon, Kind, Programs, Started, daemons, own_folder, start_missing};
use self::emulated::EmulatedHosts;
use self::folder::{Folder, NamedImage, Pools, dev, parse_image};
use self::hosts::{GRACE, HostsCommand};
pub use self::linux::warn_if_unbootable;
use self::process::not_ending;
use crate::client::{Client, RetryPolicy};
use crate::context::{self, Context};
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::units::parse_duration;
use crate::wait::{Deadline, Wait, WaitStatus};

/// Between two checks of a cluster that starts.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long VMs may take to stop through the API, before their VMMs are ended.
const VMS_STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// The same where they are emulated.
const EMULATED_VMS_STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long `down` waits for a leader that could stop the VMs.
const DOWN_RETRY_POLICY: RetryPolicy = RetryPolicy {
    no_leader: Duration::from_secs(5),
    ..RetryPolicy::ONE_ROUND
};

/// `ctl dev …`
#[derive(Debug, Subcommand)]
pub enum DevCommand {
    /// Start the cluster, or restart its stopped processes
    Up {
        /// Folder of the cluster
        #[command(flatten)]
        dir: StateDir,
        /// Copy an image to all hosts; can be repeated
        #[arg(long = "image", value_name = "NAME=PATH", value_parser = parse_image)]
        images: Vec<NamedImage>,
        /// Do not add the Linux guest, whose kernel is downloaded once
        #[arg(long)]
        no_linux: bool,
        /// Emulate the hosts even if /dev/kvm works [default: only without /dev/kvm]
        #[arg(long)]
        emulate: bool,
        /// Give each host of a new cluster its own pool local-HOST, instead of the shared pool "default"
        #[arg(long)]
        local_pools: bool,
        /// With --local-pools: add the shared pool too
        #[arg(long, requires = "local_pools")]
        shared_pool: bool,
        /// Fail if the cluster is not ready after this time
        #[arg(long, value_parser = parse_duration, default_value = "90s", value_name = "DURATION")]
        timeout: Duration,
    },
    /// Stop the VMs, hosts and controllers
    Down {
        /// Folder of the cluster
        #[command(flatten)]
        dir: StateDir,
        /// Also delete the cluster's folder
        #[arg(long)]
        purge: bool,
        /// End the VMMs if the VMs have not stopped after this time [default: 15s, or 60s on emulated hosts]
        #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
        timeout: Option<Duration>,
    },
    /// Show the cluster's processes
    Status {
        /// Folder of the cluster
        #[command(flatten)]
        dir: StateDir,
    },
    /// Run a program on the emulated hosts, in the cluster's folder there
    Exec {
        /// Folder of the cluster
        #[command(flatten)]
        dir: StateDir,
        /// Program with arguments, from busybox, e.g. `tail host1/daemon.log`
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        program: Vec<String>,
    },
    /// Start, stop or show only agents and VMMs; run by `ctl dev` on the emulated hosts
    #[command(hide = true)]
    Hosts {
        /// Folder of the cluster
        #[command(flatten)]
        dir: StateDir,
        /// Action
        #[command(subcommand)]
        command: HostsCommand,
    },
}

/// Where the development cluster is.
#[derive(Clone, Debug, Args)]
pub struct StateDir {
    /// Folder of the cluster [default: $XDG_STATE_HOME/drover/dev or ~/.local/state/drover/dev]
    #[arg(long, env = context::DEV_DIR_VAR, hide_env_values = true, value_name = "DIR")]
    pub state_dir: Option<PathBuf>,
}

/// `ctl dev …`
pub async fn run(command: &DevCommand, out: Output) -> Result<()> {
    match command {
        DevCommand::Up {
            dir,
            images,
            no_linux,
            emulate,
            local_pools,
            shared_pool,
            timeout,
        } => {
            let pools = local_pools.then_some(if *shared_pool { Pools::Mixed } else { Pools::Local });
            up(&root(dir)?, images, !no_linux, *emulate, pools, *timeout, out).await
        }
        DevCommand::Down { dir, purge, timeout } => down(&root(dir)?, *purge, *timeout, out).await,
        DevCommand::Status { dir } => status::show(&existing(&root(dir)?)?, None, out).await,
        DevCommand::Exec { dir, program } => exec(&existing(&root(dir)?)?, program),
        DevCommand::Hosts { dir, command } => hosts::run(&existing(&root(dir)?)?, *command).await,
    }
}

/// Ends as the program does.
fn exec(folder: &Folder, program: &[String]) -> Result<()> {
    if !folder.plan.emulated {
        return Err(dev(format!(
            "the hosts of this cluster are not emulated; run the program on this machine, in {}",
            folder.root.display()
        )));
    }
    match EmulatedHosts::new(folder).exec(program)? {
        0 => Ok(()),
        status => std::process::exit(status),
    }
}

fn root(dir: &StateDir) -> Result<PathBuf> {
    match &dir.state_dir {
        Some(dir) => Ok(dir.clone()),
        None => context::default_dev_dir(context::env_path),
    }
}

fn existing(root: &Path) -> Result<Folder> {
    Folder::open(root)?.ok_or_else(|| {
        let message = format!(
            "no development cluster in {}; create one with `ctl dev up`",
            root.display()
        );
        CliError::new(Exit::NotFound, "dev", message)
    })
}

async fn up(
    root: &Path,
    images: &[NamedImage],
    with_linux: bool,
    emulate: bool,
    pools: Option<Pools>,
    timeout: Duration,
    out: Output,
) -> Result<()> {
    let programs = Programs::new();
    let vmm = programs.vmm()?;
    let lock = Folder::lock(root)?;
    let folder = open_for_up(root, emulate, pools, out)?;
    folder.prepare(if folder.plan.emulated {
        Path::new(emulated::VMM)
    } else {
        &vmm
    })?;
    let mut images = install_images(&folder, images, out)?;
    let linux = with_linux.then(|| linux::offer(&folder, out));
    images.extend(linux.iter().flatten().flatten().cloned());
    let mut started = start_missing(&folder, &programs, Kind::Controller)?;
    if folder.plan.emulated {
        EmulatedHosts::new(&folder).up(&programs, out)?;
    } else {
        started.extend(hosts::start(&folder, &programs)?);
    }
    if !started.is_empty() {
        let names: Vec<_> = started.iter().map(Started::name).collect();
        out.note(&format!("started {}", names.join(" ")));
    }
    ready(&folder, &images, &mut started, timeout, out).await?;
    let client = Client::new(&Context::load(&folder.context_file(), None)?)?;
    let network = network::create(&folder, &client).await;
    let login = login::ensure(&folder, &client).await;
    let store = backups::add_store(&folder, &client).await;
    drop(lock);

    status::show(&folder, login.as_ref().ok().cloned(), out).await?;
    if let Err(failure) = &login {
        out.note(&format!(
            "\nwarning: no log-in for the web console: {}",
            failure.message
        ));
    }
    if let Err(failure) = &network {
        out.note(&format!(
            "\nwarning: no network {}: {}",
            network::NETWORK,
            failure.message
        ));
    }
    if let Err(failure) = &store {
        out.note(&format!("\nwarning: no backup store: {}", failure.message));
    }
    match linux {
        Some(Ok(_)) => out.note(&format!("\nTo start Linux: {}", linux::usage(network.is_ok()))),
        Some(Err(failure)) => out.note(&format!("\nwarning: no Linux guest: {}", failure.message)),
        None => {}
    }
    if context::default_dev_dir(context::env_path).ok().as_deref() != Some(&folder.root) {
        let hint = format!(
            "\nTo use it: export {}={}",
            context::DEV_DIR_VAR,
            folder.root.display()
        );
        out.note(&hint);
    }
    Ok(())
}

/// Copies the given images and the probe guest into the folder; returns their names.
fn install_images(folder: &Folder, given: &[NamedImage], out: Output) -> Result<Vec<String>> {
    let built = probe_image().filter(|probe| given.iter().all(|image| image.name != probe.name));
    let mut names = Vec::new();
    for image in given.iter().chain(&built) {
        if folder.install_image(image)? {
            out.note(&format!(
                "copied image {} from {}",
                image.name,
                image.path.display()
            ));
        }
        names.push(image.name.clone());
    }
    Ok(names)
}

/// With the feature `chaos`, tests that run no guest can set `DROVER_WITHOUT_KVM`, which the agents honour too.
fn check_kvm() -> std::io::Result<()> {
    if cfg!(feature = "chaos") && std::env::var_os("DROVER_WITHOUT_KVM").is_some() {
        return Ok(());
    }
    fs::File::options()
        .read(true)
        .write(true)
        .open("/dev/kvm")
        .map(drop)
}

/// The cluster's folder. Whether its hosts are emulated is decided when it is made: what they hold lies in another place then.
/// So are its pools.
fn open_for_up(root: &Path, emulate: bool, pools: Option<Pools>, out: Output) -> Result<Folder> {
    let kvm = check_kvm();
    let folder = Folder::open_or_create(root, emulate || kvm.is_err(), pools.unwrap_or_default())?;
    if pools.is_some_and(|pools| pools != folder.plan.pools) {
        return Err(dev(format!(
            "the cluster in {} was created with other pools; omit the pool options, or first run `ctl dev down --purge`",
            folder.root.display()
        )));
    }
    let again = "for emulated hosts, run `ctl dev down --purge` and `ctl dev up --emulate`";
    match (folder.plan.emulated, kvm) {
        (false, _) if emulate => Err(dev(format!(
            "the hosts of the cluster in {} are not emulated; {again}",
            folder.root.display()
        ))),
        (false, Err(error)) => {
            out.note(&format!(
                "warning: cannot open /dev/kvm ({error}), VMs will not start; {again}"
            ));
            Ok(folder)
        }
        (true, Err(error)) => {
            out.note(&format!(
                "cannot open /dev/kvm ({error}); the hosts are emulated, which is slow"
            ));
            Ok(folder)
        }
        _ => Ok(folder),
    }
}

/// Waits until the cluster has a leader and every host is up and has the images; fails at once when a daemon ends.
async fn ready(
    folder: &Folder,
    images: &[String],
    started: &mut [Started],
    timeout: Duration,
    out: Output,
) -> Result<()> {
    tokio::select! {
        outcome = watch(folder, images, timeout, out) => outcome?,
        failure = death(started) => return Err(failure),
    }
    started.iter_mut().try_for_each(Started::check)
}

/// Resolves when a daemon has ended.
async fn death(started: &mut [Started]) -> CliError {
    loop {
        if let Err(failure) = started.iter_mut().try_for_each(Started::check) {
            return failure;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Tells how far the cluster is until it is ready.
async fn watch(folder: &Folder, images: &[String], timeout: Duration, out: Output) -> Result<()> {
    let client = Client::new(&Context::load(&folder.context_file(), None)?)?;
    let wait = Wait {
        sequel: "the daemons keep running, `ctl dev down` stops them".to_owned(),
        interval: POLL_INTERVAL,
        notice_delay: Duration::ZERO,
        ..Wait::new(out, "the cluster", Deadline::after(timeout))
    };
    let status = |(ready, state): &(bool, String)| match ready {
        true => WaitStatus::Done,
        false => WaitStatus::Pending(state.clone()),
    };
    let ask = async || Ok(probe(&client, folder, images).await);
    wait.until(ask, status).await.map(drop)
}

/// Whether the cluster is ready, and where it stands.
async fn probe(client: &Client, folder: &Folder, images: &[String]) -> (bool, String) {
    let (leader, is_level_held) = match client.cluster(false, RetryPolicy::ONE_ROUND).await {
        Ok(cluster) if !cluster.leader.is_empty() => (cluster.leader, cluster.feature_level_held),
        _ => return (false, "it has no leader yet".to_owned()),
    };
    let hosts = client.hosts(RetryPolicy::ONE_ROUND).await.unwrap_or_default();
    // A host that has registered before the feature level rose counts as old until it registers again.
    let is_current = |host: &v1::Host| host.spec.iter().any(|spec| spec.supports_network_options);
    let up = hosts
        .iter()
        .filter(|host| host.state() == v1::HostState::Up && (is_level_held || is_current(host)));
    let equipped = |host: &&v1::Host| images.iter().all(|name| folder.has_image(host, name));
    let (up, equipped, want) = (
        up.clone().count(),
        up.filter(equipped).count(),
        folder.plan.hosts.len(),
    );
    (
        equipped >= want,
        format!("{leader} leads, {up} of {want} hosts up, {equipped} with all images"),
    )
}

async fn down(root: &Path, purge: bool, timeout: Option<Duration>, out: Output) -> Result<()> {
    let folder = existing(root)?;
    let lock = Folder::lock(root)?;
    let daemons = daemons(&folder);
    let controllers = daemons.iter().filter(|daemon| daemon.kind == Kind::Controller);
    let controllers: Vec<_> = controllers.filter_map(Daemon::process).collect();
    let emulated = folder.plan.emulated.then(|| EmulatedHosts::new(&folder));
    let hosts_run = match &emulated {
        Some(emulated) => emulated.process().is_some(),
        None => !hosts::agents(&folder).is_empty(),
    };
    if !controllers.is_empty()
        && hosts_run
        && let Err(failure) = stop_vms(&folder, timeout, out).await
    {
        out.note(&format!(
            "cannot stop the VMs through the controllers ({failure}); stopping their VMMs"
        ));
    }
    let Ended { hosts, vmms } = match &emulated {
        Some(emulated) => emulated.down()?,
        None => hosts::end(&folder)?,
    };
    not_ending(&process::end(&controllers, GRACE))?;
    let witnesses = witnesses::running(&folder).into_iter();
    let witnesses: Vec<_> = witnesses.map(|(_, witness)| witness).collect();
    not_ending(&process::end(&witnesses, GRACE))?;
    let ended = serde_json::json!({
        "controllers": controllers.len(), "hosts": hosts, "vmms_ended": vmms, "purged": purge,
    });
    let counts = format!(
        "stopped {} controllers, {hosts} hosts, {vmms} VMMs",
        controllers.len()
    );
    if purge {
        fs::remove_dir_all(&folder.root).map_err(|error| CliError::io(folder.root.display(), &error))?;
    }
    drop(lock);
    let kept = if purge { "removed" } else { "kept" };
    out.done(&ended, &format!("{counts}; {kept} {}", folder.root.display()))
}

/// Stops every VM through the cluster, so that it knows; bounded.
async fn stop_vms(folder: &Folder, timeout: Option<Duration>, out: Output) -> Result<()> {
    let client = Client::new(&Context::load(&folder.context_file(), None)?)?;
    let default = if folder.plan.emulated {
        EMULATED_VMS_STOP_TIMEOUT
    } else {
        VMS_STOP_TIMEOUT
    };
    let deadline = Deadline::after(timeout.unwrap_or(default));
    let wanted: Vec<_> = client
        .vms(DOWN_RETRY_POLICY)
        .await?
        .into_iter()
        .filter(|vm| vm.desired_running)
        .filter_map(|vm| vm.spec)
        .collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let names: Vec<_> = wanted.iter().map(|spec| spec.name.as_str()).collect();
    out.note(&format!("stopping {}", names.join(" ")));
    for name in names {
        let (request_id, name) = (String::new(), name.to_owned());
        let request = v1::StopVmRequest { request_id, name };
        client.ask::<rpc::StopVm>(request).await?;
    }
    let wait = Wait {
        sequel: "some still run".to_owned(),
        interval: POLL_INTERVAL,
        handles_interrupt: false,
        ..Wait::new(out, "the VMs to stop", deadline)
    };
    let status = |vms: &Vec<v1::Vm>| {
        let stopped = |vm: &v1::Vm| matches!(vm.state(), v1::VmState::Stopped | v1::VmState::Failed);
        if vms.iter().all(stopped) {
            return WaitStatus::Done;
        }
        WaitStatus::Pending(String::new())
    };
    let ask = async || client.vms(DOWN_RETRY_POLICY).await;
    wait.until(ask, status).await.map(drop)
}

/// The probe guest: `target/guest/probe` in a build, `share/drover/probe` in a package, `bin/probe` after `cargo install`.
/// All are relative to the parent of `ctl`'s folder, because `target/debug/probe` is not a kernel.
pub fn probe_file() -> Option<PathBuf> {
    let root = own_folder()?.parent()?.to_owned();
    let places = ["guest/probe", "share/drover/probe", "bin/probe"].map(|place| root.join(place));
    places.into_iter().find(|path| path.is_file())
}

fn probe_image() -> Option<NamedImage> {
    Some(NamedImage {
        name: "probe".to_owned(),
        path: probe_file()?,
    })
}
