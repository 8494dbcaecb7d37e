//! `ctl ceph join`: runs daemons of the managed Ceph on this host.
//!
//! ```text
//!   check host and disk ──> identity ──> files ──> monitor, manager ──> check the disk again ──> OSD ──> pool
//! ```
//!
//! After an interruption at any step the same command continues. Only the disk on the command line is ever overwritten:
//! `verdict` decides whether that is allowed, `device` enforces it, and `contents` writes.

mod config;
mod contents;
mod device;
mod disk;
mod holders;
mod identity;
mod layout;
mod maps;
mod monitor;
mod osd;
mod pool;
mod preflight;
mod rotation;
mod state;
mod tools;
mod units;
mod verdict;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use drover_proto::firewall::Cidr;
use drover_proto::v1::JoinCephRequest;
use serde_json::json;

use self::device::Device;
use self::maps::{Osd, OsdMap};
use self::state::Setup;
use self::verdict::{Data, Verdict};
use crate::commands::Global;
use crate::failure::Result;
use crate::units::{parse_duration, parse_mib};

const AFTER_HELP: &str = "\
Without --wipe, the disk must be blank in its first and last 16 MiB, where partition tables, file
systems, RAID and LVM have their signatures, at the places of Ceph's labels, and in 256 evenly
spread samples. The rest is not read, so data without a signature can be missed. A disk that is
in use, or that is an OSD of this Ceph, is never overwritten.";

/// `ctl ceph join`
#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub struct JoinArgs {
    /// Whole disk for Ceph, e.g. /dev/nvme1n1 [default: only start the disks that belong to this Ceph]
    #[arg(group = "storage")]
    pub disk: Option<PathBuf>,
    /// Use a file of this size instead of a disk, for trials
    #[arg(long, group = "storage", value_name = "SIZE", value_parser = parse_mib)]
    pub file: Option<u64>,
    /// Run a monitor on this host even if Ceph has three
    #[arg(long)]
    pub monitor: bool,
    /// Network for Ceph's traffic; the first host chooses it [default: that of the agents]
    #[arg(long, value_name = "CIDR", value_parser = parse_network)]
    pub network: Option<Cidr>,
    /// Use the disk even if it has data, which is lost; this is not a secure erase
    #[arg(long, requires = "storage")]
    pub wipe: bool,
    /// Check the host and the disk, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Stop waiting for a daemon after this time
    #[arg(long, value_parser = parse_duration, default_value = "2m", value_name = "DURATION")]
    pub timeout: Duration,
}

fn parse_network(text: &str) -> std::result::Result<Cidr, String> {
    let network = text.parse::<Cidr>().ok().filter(|network| !network.is_single());
    network
        .ok_or_else(|| "expected a network's first address and prefix length, such as 10.0.1.0/24".to_owned())
}

/// `ctl ceph join`
pub async fn join(global: &Global, args: JoinArgs) -> Result<()> {
    let member = preflight::host()?;
    let _alone = tools::lock(global.out())?;
    let mut setup = Setup::open(global, &member, args.timeout).await?;
    if args.dry_run {
        setup.read_status().await?;
    } else {
        setup.record(JoinCephRequest::default()).await?;
    }
    preflight::check(&mut setup, &member, args.network).await?;
    let has_monitor = monitor::check(&setup, args.monitor)?;
    let mut named = match (&args.disk, args.file) {
        (Some(path), _) => Some(Device::disk(path)?),
        (None, Some(size_mib)) => Some(Device::file(size_mib, &mut setup)?),
        (None, None) => None,
    };
    if let Some(device) = &mut named {
        device.wipe = args.wipe;
        device.check(&setup, None)?;
    }
    if setup.identity.fsid.is_empty() && !args.wipe {
        device::check_no_earlier_ceph()?;
    }
    if args.dry_run {
        return dry_run(&setup, named, has_monitor);
    }
    monitor::set_up(&mut setup, args.monitor).await?;
    let map = OsdMap::read(&setup.identity.fsid)?;
    let numbers = osd::set_up(&mut setup, named, &map.osds).await?;
    let (pool, progress) = pool::set_up(&mut setup, &map).await?;
    check_guest_memory(&mut setup).await?;

    let (host, has_monitor) = (&setup.host, setup.monitor().is_some());
    let monitor = has_monitor.then(|| format!("mon.{host} is in the quorum"));
    let osds = numbers
        .iter()
        .map(|number| format!("osd.{number} is up on {host}"));
    let lines: Vec<String> = monitor.into_iter().chain(osds).chain([progress]).collect();
    report(&setup, has_monitor, &numbers, pool.as_deref(), &lines)
}

async fn check_guest_memory(setup: &mut Setup) -> Result<()> {
    let host = setup.client.host(&setup.host).await?;
    let (used_mib, left_mib) = (host.used_memory_mib, host.guest_capacity().memory_mib);
    if host.ceph.is_some() && used_mib > left_mib {
        setup.warn(format!(
            "this host's VMs have {used_mib} MiB of memory, but Ceph leaves them {left_mib} MiB; migrate some, or a guest that reboots waits for another host"
        ));
    }
    Ok(())
}

fn dry_run(setup: &Setup, named: Option<Device>, has_monitor: bool) -> Result<()> {
    let mut lines = Vec::new();
    if has_monitor {
        lines.push(format!(
            "{} would run a monitor and a manager at {}",
            setup.host, setup.address
        ));
    }
    if let Some(mut device) = named {
        // Without Ceph's keys, the cluster's records stand in for the map.
        let osds: Vec<Osd> = setup.cluster.osds().filter_map(Osd::recorded).collect();
        let verdict = device.check(setup, setup.cluster.managed.then_some(&osds[..]))?;
        let path = &device.candidate.path;
        lines.push(match verdict {
            Verdict::AskCeph => format!("{path} would be started if Ceph still lists it"),
            Verdict::Start { number, .. } => format!("{path} would run as osd.{number}, with its data"),
            Verdict::Format {
                data: Data::Erase, ..
            } => format!("a new OSD would replace all data in {path}"),
            Verdict::Format { .. } => format!("a new OSD would be created in {path}"),
        });
    }
    lines.push("nothing was changed".to_owned());
    report(setup, has_monitor, &[], pool::name(&setup.cluster), &lines)
}

fn report(setup: &Setup, monitor: bool, osds: &[u32], pool: Option<&str>, lines: &[String]) -> Result<()> {
    let fsid = Some(&setup.identity.fsid).filter(|fsid| !fsid.is_empty());
    let result = json!({
        "fsid": fsid,
        "host": setup.host,
        "monitor": monitor,
        "osds": osds,
        "pool": pool,
        "warnings": setup.warnings,
    });
    setup.out.done(&result, &lines.join("\n"))
}
