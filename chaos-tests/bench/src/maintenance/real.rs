//! One maintenance run over three machines, each with a controller, a host and guests. The run reboots every machine.

use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use drover_chaos_cluster::Cluster;
use drover_chaos_cluster::cluster::{HOSTS, host_name};
use drover_chaos_cluster::process::Daemon;
use drover_proto::v1::HostState;
use serde_json::json;

use super::timeline::{Figures, Reboot, Timeline};
use super::updates::{EXEC, UpdateProgram, UpdateService};
use crate::POLL_INTERVAL;
use crate::failover::scene;
use crate::many::{millis, to_error, vm_name};
use crate::options::{ClusterOptions, with_baseline};

const VMS_PER_HOST: usize = 4;
const RUN_TIMEOUT: Duration = Duration::from_secs(300);

/// How the hosts are updated.
#[derive(Clone, Copy)]
pub enum Mode<'a> {
    /// With `--exec`, by the programs in this folder.
    Exec(&'a Path),
    Update,
    Rotate,
}

impl Mode<'_> {
    /// The name of the row.
    pub fn name(self) -> &'static str {
        match self {
            Self::Exec(_) => "baseline --exec",
            Self::Update => "--update",
            Self::Rotate => "--update --rotate",
        }
    }

    fn options(self) -> &'static [&'static str] {
        match self {
            Self::Exec(_) => &["--exec", EXEC],
            Self::Update => &["--update"],
            Self::Rotate => &["--update", "--rotate"],
        }
    }
}

/// Starts a cluster, and measures one run. Fails if a guest does not survive it.
pub fn measure(options: &ClusterOptions, mode: Mode<'_>) -> Result<Figures> {
    let mut setup = scene::setup(options, false);
    if let Mode::Exec(baseline) = mode {
        setup = with_baseline(setup, baseline);
    }
    let mut cluster = Cluster::without_hosts(&setup)?;
    let (mut programs, mut services) = (Vec::new(), Vec::new());
    for host in 0..HOSTS {
        let program = UpdateProgram::create(cluster.scratch(), host)?;
        if matches!(mode, Mode::Exec(_)) {
            cluster.start_agent(host);
        } else {
            let service = UpdateService::start(&setup.binaries, &program)?;
            cluster.add_host(host, |config| config["update_socket"] = json!(service.socket()));
            services.push(service);
        }
        programs.push(program);
    }
    cluster.await_ready();
    cluster.await_witnesses();
    let homes: Vec<usize> = (0..HOSTS).cycle().take(HOSTS * VMS_PER_HOST).collect();
    // Do not ask the VMMs before the run: `Cluster::vmms` leaves an idle connection, which delays a VMM's exit and so the reboot.
    scene::start_guests(&cluster, &setup.binaries, &homes)?;

    let before = cluster.client.last_event().map_err(to_error)?;
    let mut command = cluster.ctl_in(&setup.binaries);
    command.args(["maintenance", "run"]).args(mode.options());
    command.stdin(Stdio::null()).stdout(Stdio::null());
    let ctl = cluster.start_at_hub(command)?;
    let reboots = reboot_on_request(&mut cluster, &programs, ctl)?;
    let timeline = Timeline {
        events: cluster.client.events_after(before).map_err(to_error)?,
        migrations: cluster.client.migrations().map_err(to_error)?,
        reboots,
    };
    let restart = timeline.events.iter().find(|event| event.kind == "vm.placed");
    ensure!(restart.is_none(), "a guest was restarted: {restart:?}");
    for vm in (0..homes.len()).map(vm_name) {
        cluster.await_runs_exactly_once(&vm);
    }
    timeline.figures(homes.len())
}

/// Reboots each machine when its update program asks for it, until `ctl` has ended.
fn reboot_on_request(
    cluster: &mut Cluster,
    programs: &[UpdateProgram],
    mut ctl: Daemon,
) -> Result<Vec<Reboot>> {
    let (began, mut reboots) = (Instant::now(), Vec::new());
    let status = loop {
        if let Some(status) = ctl.ended() {
            break status;
        }
        ensure!(
            began.elapsed() < RUN_TIMEOUT,
            "the run has not ended within {RUN_TIMEOUT:?}"
        );
        for (machine, program) in programs.iter().enumerate() {
            if program.take_reboot_request() {
                reboots.push(reboot(cluster, machine));
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    ensure!(
        status == ExitStatus::default().to_string(),
        "ctl has failed ({status})"
    );
    ensure!(
        reboots.len() == HOSTS,
        "{} reboots of {HOSTS} hosts",
        reboots.len()
    );
    Ok(reboots)
}

/// The machine stays off until its host is down, because a real reboot also outlasts the lease.
fn reboot(cluster: &mut Cluster, machine: usize) -> Reboot {
    let off_ms = unix_ms();
    cluster.kill_host(machine);
    cluster.kill_controller_and_witness(machine);
    cluster.await_host(machine, "down", |host| host.state() == HostState::Down);
    let on_ms = unix_ms();
    cluster.start_controller(machine);
    cluster.boot_host(machine);
    Reboot {
        host: host_name(machine),
        off_ms,
        on_ms,
    }
}

fn unix_ms() -> u64 {
    millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}
