//! `ctl top`: the measured load of VMs or hosts, the busiest first.

use clap::{Args, ValueEnum};
use drover_proto::{rpc, v1};
use drover_views::{HostLoadView, LoadView, VmLoadView};

use super::{Session, parse_name};
use crate::failure::{Exit, Result};
use crate::output::Tabular;

/// `ctl top`
#[derive(Debug, Args)]
pub struct TopArgs {
    /// List hosts instead of VMs
    #[arg(long)]
    hosts: bool,
    /// List only the VMs on this host
    #[arg(long, value_parser = parse_name, conflicts_with = "hosts")]
    host: Option<String>,
    /// Figure to sort by
    #[arg(long, value_enum, default_value_t, value_name = "FIGURE")]
    sort: Figure,
    /// Maximum number of rows [default: all]
    #[arg(short = 'n', long, value_name = "ROWS")]
    limit: Option<usize>,
    /// Same as `-o json`
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Copy, Debug, Default, ValueEnum)]
enum Figure {
    #[default]
    Cpu,
    Wait,
    Memory,
    Disk,
    Network,
}

impl Figure {
    fn of(self, load: &LoadView) -> f64 {
        let sum = |rates: [Option<u64>; 2]| rates.into_iter().flatten().map(|rate| rate as f64).sum();
        match self {
            Self::Cpu => load.cpu_percent,
            Self::Wait => load.cpu_wait_percent,
            Self::Memory => load.memory_bytes as f64,
            Self::Disk => sum([load.disk_read_bytes_per_s, load.disk_written_bytes_per_s]),
            Self::Network => sum([load.network_received_bytes_per_s, load.network_sent_bytes_per_s]),
        }
    }
}

/// `ctl top`
pub async fn run(session: &Session, args: &TopArgs) -> Result<()> {
    if args.hosts {
        let hosts = session
            .client
            .ask::<rpc::ListHostLoads>(Default::default())
            .await?;
        return list(session, args, hosts, |host: &HostLoadView| &host.load);
    }
    let request = v1::ListVmLoadsRequest {
        host: args.host.clone().unwrap_or_default(),
        ..Default::default()
    };
    let vms = session.client.ask::<rpc::ListVmLoads>(request).await?;
    if let Some(name) = args.host.clone().filter(|_| vms.loads.is_empty()) {
        let request = v1::GetHostRequest {
            name,
            ..Default::default()
        };
        // Users with roles for some VMs may not read hosts, so other errors say nothing.
        let found = session.client.ask::<rpc::GetHost>(request).await;
        if let Some(missing) = found.err().filter(|error| error.exit == Exit::NotFound) {
            return Err(missing);
        }
    }
    list(session, args, vms, |vm: &VmLoadView| &vm.load)
}

fn list<T: Tabular + From<v1::CurrentLoad>>(
    session: &Session,
    args: &TopArgs,
    answer: v1::CurrentLoads,
    load: fn(&T) -> &LoadView,
) -> Result<()> {
    let mut rows: Vec<T> = answer.loads.into_iter().map(T::from).collect();
    if rows.is_empty() {
        let place = args
            .host
            .as_ref()
            .map(|host| format!(" for VMs on a host named {host:?}"))
            .unwrap_or_default();
        session.out.note(&format!(
            "no load was reported{place}; figures appear within 20 s of a start or an election"
        ));
    }
    rows.sort_by(|a, b| args.sort.of(load(b)).total_cmp(&args.sort.of(load(a))));
    rows.truncate(args.limit.unwrap_or(usize::MAX));
    session.out.list(&rows)
}
