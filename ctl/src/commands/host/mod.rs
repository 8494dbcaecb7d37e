//! `ctl host …`

mod ceph_daemons;
pub mod check;
pub mod confirm_off;
pub mod drain;
pub mod drain_progress;
mod drain_restarts;
mod failover_risk;
pub mod fence;
mod unused_data;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use drover_proto::rpc;
use drover_proto::v1::{self, SetHostBmcRequest};
use drover_views::HostView;

use self::unused_data::UnusedData;
use super::local::keep_running::{self, KeepRunningArgs};
use super::{Global, Session};
use crate::client::{Client, RetryPolicy};
use crate::confirm::Consent;
use crate::failure::{CliError, Result};
use crate::units::{parse_bandwidth_limit, parse_duration};
use crate::wait::WAIT_DEFAULT;
use crate::{setup, text_file};

/// A BMC takes its time to answer.
const BMC_TIMEOUT: Duration = Duration::from_secs(45);

/// `ctl host …`
#[derive(Debug, Subcommand)]
pub enum HostCommand {
    /// List hosts
    #[command(alias = "ls")]
    List,
    /// Show a host
    Show {
        /// Name of the host
        host: String,
    },
    /// Check a host for configuration and performance problems and suggest fixes; exit with 1 if a check fails
    Check {
        /// Name of the host [default: all hosts]
        host: Option<String>,
        /// Also list the checks that have passed
        #[arg(long)]
        all: bool,
    },
    /// Enable NAT and VXLAN networks on this host; restarts its agent
    EnableTunnels {
        /// Tunnel endpoint address [default: address of the agent]
        #[arg(long, value_name = "IP")]
        address: Option<IpAddr>,
        /// Stop waiting for the agent after this time
        #[arg(long, value_parser = parse_duration, default_value = WAIT_DEFAULT, value_name = "DURATION")]
        timeout: Duration,
    },
    /// Make an unreachable host go down, so that its highly available VMs restart on other hosts
    Fence(fence::FenceArgs),
    /// Confirm that lost hosts are powered off, so that their VMs can start on other hosts
    ConfirmOff(confirm_off::ConfirmOffArgs),
    /// Resume the frozen VMs of this host when all other machines are powered off
    KeepRunning(KeepRunningArgs),
    /// Change the labels of a host, its bridges, its migration bandwidth, or the BMC that powers it off when it is lost
    Set(SetHostArgs),
    /// Remove a host permanently; its identity is no longer accepted
    Remove(RemoveHostArgs),
    /// Place no new VMs on a host; its VMs stay
    Cordon {
        /// Name of the host
        host: String,
        /// Reason, shown with the host
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// Allow new VMs on a host again
    Uncordon {
        /// Name of the host
        host: String,
    },
    /// Cordon a host and migrate its VMs away, before a restart or power-off
    Drain(drain::DrainArgs),
    /// End the maintenance of a drained host and migrate its VMs back
    Restore(drain::RestoreArgs),
    /// Release a host from quarantine
    Release {
        /// Name of the host
        host: String,
    },
}

/// `ctl host remove`
#[derive(Debug, Args)]
pub struct RemoveHostArgs {
    /// Name of the host
    pub host: String,
    /// Forget the volumes and snapshots in the host's local pools; VMs lose these disks
    #[arg(long)]
    pub abandon_data: bool,
    /// Only revoke the identity, so that the reinstalled machine can join under this name and keep its data
    #[arg(long, conflicts_with = "abandon_data")]
    pub keep_record: bool,
    /// Remove the host even if Ceph needs its daemons or does not answer
    #[arg(long, conflicts_with = "keep_record")]
    pub ignore_ceph: bool,
    /// Whether to prompt
    #[command(flatten)]
    pub consent: Consent,
}

/// `ctl host set`
#[derive(Clone, Debug, Args)]
#[command(group(clap::ArgGroup::new("change").required(true).multiple(true)))]
pub struct SetHostArgs {
    /// Name of the host
    pub host: String,
    /// Set a label, e.g. rack=a; can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", group = "change")]
    pub labels: Vec<String>,
    /// Remove the label with this key; can be repeated
    #[arg(long = "no-label", value_name = "KEY", group = "change")]
    pub remove: Vec<String>,
    /// Set the BMC (Redfish) that powers the host off when it is lost, before its VMs start elsewhere
    #[arg(long, value_name = "URL", group = "change", requires = "bmc_credentials")]
    pub bmc: Option<String>,
    /// File with USER:PASSWORD for the BMC
    #[arg(long, value_name = "FILE", requires = "bmc")]
    pub bmc_credentials: Option<PathBuf>,
    /// Certificate of the BMC or of its CA; required for https
    #[arg(long, value_name = "FILE", requires = "bmc")]
    pub bmc_certificate: Option<PathBuf>,
    /// Use the BMC although its UUID or serial number differs from the host's
    #[arg(long, requires = "bmc", conflicts_with = "no_bmc")]
    pub bmc_accept_identity: bool,
    /// Remove the BMC
    #[arg(long, group = "change", conflicts_with = "bmc")]
    pub no_bmc: bool,
    /// Bandwidth limit that all migrations from the host share, and all to it, in MiB per second or with a unit, e.g. 1.5G,
    /// or unlimited
    #[arg(long, value_parser = parse_bandwidth_limit, value_name = "SIZE", group = "change")]
    pub migration_bandwidth: Option<u64>,
    /// Offer a network on an existing bridge or on an interface without addresses, e.g. lan=br0; can be repeated
    #[arg(long = "bridge", value_parser = parse_bridge, value_name = "NETWORK=INTERFACE", group = "change")]
    pub bridges: Vec<v1::HostBridge>,
    /// Stop offering a network that --bridge has added; can be repeated
    #[arg(long = "remove-bridge", value_name = "NETWORK", group = "change")]
    pub remove_bridges: Vec<String>,
}

fn parse_bridge(text: &str) -> std::result::Result<v1::HostBridge, &'static str> {
    let (network, interface) = text
        .split_once('=')
        .ok_or("expected NETWORK=INTERFACE, such as lan=br0")?;
    Ok(v1::HostBridge {
        network: network.to_owned(),
        interface: interface.to_owned(),
    })
}

async fn show(session: &Session, name: &str) -> Result<()> {
    session
        .out
        .show(&HostView::from(session.client.host(name).await?))
}

/// `ctl host …`
pub async fn run(global: &Global, command: HostCommand) -> Result<()> {
    let open = || Session::open(global);
    let (out, request_id) = (global.out(), String::new());
    match command {
        HostCommand::List => out.list(&views(&open().await?).await?),
        HostCommand::Show { host } => show(&open().await?, &host).await,
        HostCommand::Check { host, all } => check::run(&open().await?, host.as_deref(), all).await,
        HostCommand::EnableTunnels { address, timeout } => setup::enable_tunnels(address, timeout, out).await,
        HostCommand::Fence(args) => fence::run(&open().await?, args).await,
        HostCommand::ConfirmOff(args) => confirm_off::run(&open().await?, args).await,
        HostCommand::KeepRunning(args) => keep_running::run(&args, out).await,
        HostCommand::Set(args) => set(&open().await?, &args).await,
        HostCommand::Remove(args) => remove(&open().await?, args).await,
        HostCommand::Cordon { host: name, reason } => {
            let sentence = format!("{name} is cordoned; `ctl host uncordon {name}` allows new VMs again");
            let request = v1::CordonHostRequest {
                request_id,
                name,
                reason: reason.unwrap_or_default(),
            };
            let host = open().await?.client.ask::<rpc::CordonHost>(request).await?;
            out.done(&HostView::from(host), &sentence)
        }
        HostCommand::Uncordon { host: name } => {
            let sentence = format!("{name} is uncordoned");
            let request = v1::UncordonHostRequest { request_id, name };
            let host = open().await?.client.ask::<rpc::UncordonHost>(request).await?;
            out.done(&HostView::from(host), &sentence)
        }
        HostCommand::Drain(args) => drain::drain(&open().await?, args).await,
        HostCommand::Restore(args) => drain::restore(&open().await?, args).await,
        HostCommand::Release { host: name } => {
            let request = v1::ReleaseHostRequest { request_id, name };
            let host = open().await?.client.ask::<rpc::ReleaseHost>(request).await?;
            out.show(&HostView::from(host))
        }
    }
}

/// All hosts.
async fn views(session: &Session) -> Result<Vec<HostView>> {
    let hosts = session.client.hosts(RetryPolicy::default()).await?;
    Ok(hosts.into_iter().map(HostView::from).collect())
}

async fn remove(session: &Session, args: RemoveHostArgs) -> Result<()> {
    let name = &args.host;
    let request = v1::RemoveHostRequest {
        request_id: String::new(),
        name: name.clone(),
        abandon_data: args.abandon_data,
        keep_record: args.keep_record,
        ignore_ceph: args.ignore_ceph,
    };
    let unused = match args.keep_record {
        true => UnusedData::default(),
        false => UnusedData::scan(session, name).await,
    };
    unused.warn(!args.abandon_data);
    failover_risk::warn_before_removal(session, name).await;
    args.consent
        .ask_final(&match (args.abandon_data, args.keep_record) {
            (true, _) => format!("Remove {name} and abandon the volumes and snapshots in its local pools"),
            (_, true) => format!("Revoke the certificate of {name}"),
            _ => format!("Remove {name} and revoke its certificate"),
        })?;
    let host = session.client.ask::<rpc::RemoveHost>(request).await?;
    if host.ceph.is_some() && !args.keep_record {
        ceph_daemons::report_removal(session, name).await;
    }
    let sentence = if args.keep_record {
        format!(
            "the identity of {name} is no longer accepted, and its data stays; to let the machine join again, begin with `ctl cluster join-token`"
        )
    } else if !unused.found.is_empty() {
        format!(
            "removed {name}, its identity is no longer accepted; the data without a volume is still on its disks: to adopt it, let the machine join again under this name, beginning with `ctl cluster join-token`"
        )
    } else {
        format!(
            "removed {name}, its identity is no longer accepted; to add a host with this name again, begin with `ctl cluster join-token`"
        )
    };
    session.out.done(&HostView::from(host), &sentence)
}

async fn set(session: &Session, args: &SetHostArgs) -> Result<()> {
    let name = &args.host;
    let sets_bmc = args.bmc.is_some() || args.no_bmc;
    let sets_labels = !args.labels.is_empty() || !args.remove.is_empty();
    let sets_bridges = !args.bridges.is_empty() || !args.remove_bridges.is_empty();
    let changes = [
        sets_bridges,
        args.migration_bandwidth.is_some(),
        sets_bmc || sets_labels,
    ];
    if changes.iter().filter(|is_made| **is_made).count() > 1 {
        crate::dry_run::refuse("bridges, bandwidth and labels together; try each of them alone")?;
    }
    let mut host = v1::Host::default();
    // First, because a cluster that is too old for bridges or the limit then changes nothing.
    if sets_bridges {
        let request = v1::SetHostBridgesRequest {
            request_id: String::new(),
            name: name.clone(),
            set: args.bridges.clone(),
            remove: args.remove_bridges.clone(),
        };
        host = session.client.ask::<rpc::SetHostBridges>(request).await?;
    }
    if let Some(bandwidth_mib_s) = args.migration_bandwidth {
        let request = v1::SetHostBandwidthRequest {
            request_id: String::new(),
            name: name.clone(),
            bandwidth_mib_s,
        };
        host = session.client.ask::<rpc::SetHostBandwidth>(request).await?;
    }
    if sets_bmc {
        let asked =
            (session.client).ask_with::<rpc::SetHostBmc>(bmc_of(args)?, RetryPolicy::default(), BMC_TIMEOUT);
        host = asked.await?;
    } else if sets_labels {
        host = set_labels(&session.client, args).await?;
    }
    let host = HostView::from(host);
    let mut done = Vec::new();
    if sets_bridges {
        done.push(format!(
            "bridges of {name} changed; `ctl host show {name}` lists its networks and their problems"
        ));
    }
    if sets_bmc {
        done.push(match &host.bmc {
            None => format!("{name} has no BMC and is not powered off when it is lost"),
            Some(url) => format!("{name} is powered off by {url} when it is lost"),
        });
        if let Some(identity) = &host.bmc_identity {
            done.push(format!("identity {} ({})", identity.result, identity.message));
        }
    }
    if args.migration_bandwidth.is_some() {
        done.push(match host.migration_bandwidth_mib_s {
            None => format!("{name} has no migration bandwidth limit"),
            Some(mib_s) => format!("the migrations of {name} share {mib_s} MiB/s in each direction"),
        });
    }
    if sets_labels {
        done.push(match host.labels.as_slice() {
            [] => format!("{name} has no labels"),
            labels => format!("labels of {name}: {}", labels.join(", ")),
        });
    }
    session.out.done(&host, &done.join("; "))
}

async fn set_labels(client: &Client, args: &SetHostArgs) -> Result<v1::Host> {
    let request = v1::SetHostLabelsRequest {
        request_id: String::new(),
        name: args.host.clone(),
        set: args.labels.clone(),
        remove: args.remove.clone(),
    };
    client.ask::<rpc::SetHostLabels>(request).await
}

fn bmc_of(args: &SetHostArgs) -> Result<SetHostBmcRequest> {
    let read = |path: &Option<PathBuf>| path.as_deref().map_or(Ok(String::new()), text_file::read);
    let credentials = read(&args.bmc_credentials)?;
    let login = credentials.trim();
    let login = match (login.split_once(':'), &args.bmc_credentials) {
        (Some((user, password)), _) if !login.contains('\n') => (user, password),
        (_, None) => ("", ""),
        (_, Some(path)) => {
            let message = format!(
                "invalid credentials in {}, expected one line USER:PASSWORD",
                path.display()
            );
            return Err(CliError::usage(message));
        }
    };
    Ok(SetHostBmcRequest {
        request_id: String::new(),
        name: args.host.clone(),
        url: args.bmc.clone().unwrap_or_default(),
        user: login.0.to_owned(),
        password: login.1.to_owned(),
        certificate: read(&args.bmc_certificate)?,
        accept_identity: args.bmc_accept_identity,
        system: None,
        set_labels: args.labels.clone(),
        remove_labels: args.remove.clone(),
    })
}
