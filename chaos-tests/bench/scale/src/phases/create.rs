//! Fills the cluster with hosts, networks, firewall policies, volumes and running VMs.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use drover_proto::v1::{
    CreateFirewallPolicyRequest, CreateNetworkRequest, CreateVmRequest, CreateVolumeRequest, Policy,
    SetPolicyRequest, WhoAmIRequest,
};
use futures_util::{StreamExt, stream};
use tokio::time::sleep;

use super::{Bench, POLL_INTERVAL, until};
use crate::specs;
use crate::users::{Client, Users};

const PARALLEL_REQUESTS: usize = 128;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Waits until the cluster has a leader and has raised its feature level. Returns the Raft term.
pub async fn form(users: &Users) -> Result<u64> {
    while users
        .call(WhoAmIRequest::default(), Client::who_am_i)
        .await?
        .feature_level
        == 0
    {
        sleep(POLL_INTERVAL).await;
    }
    users.retries.set(0);
    Ok(users.cluster().await.term)
}

pub async fn register(bench: &mut Bench) -> Result<()> {
    until(|| bench.hosts.unanswered_since(0) == 0).await;
    Ok(())
}

/// `create_s` lasts from the first request until all VMs run, and includes `create_volumes_s`.
pub async fn create(bench: &mut Bench) -> Result<()> {
    let (users, began) = (&bench.users, Instant::now());
    let policy = Policy {
        failures_to_tolerate: 1,
        enforce: true,
        balance: false,
    };
    let request = SetPolicyRequest {
        request_id: users.request_id(),
        policy: Some(policy),
        change: None,
    };
    users.call(request, Client::set_policy).await?;
    let network = |number| {
        let request = CreateNetworkRequest {
            request_id: users.request_id(),
            network: Some(specs::network(number)),
            no_isolate: false,
        };
        users.call(request, Client::create_network)
    };
    let firewall = |number| {
        let request = CreateFirewallPolicyRequest {
            request_id: users.request_id(),
            policy: Some(specs::firewall_policy(number)),
        };
        users.call(request, Client::create_firewall_policy)
    };
    let volume = |number| {
        let request = CreateVolumeRequest {
            request_id: users.request_id(),
            volume: Some(specs::volume(number)),
        };
        users.call(request, Client::create_volume)
    };
    let vm = |number| {
        let request = CreateVmRequest {
            request_id: users.request_id(),
            spec: Some(specs::vm(number)),
            start: true,
        };
        users.call(request, Client::create_vm)
    };
    let networks = bench.vms.div_ceil(specs::VMS_PER_NETWORK);
    let policies = networks.min(bench.options.policies.unwrap_or(networks));
    create_all("networks", networks, network).await?;
    create_all("policies", policies, firewall).await?;
    create_all("volumes", bench.vms * specs::VOLUMES_PER_VM, volume).await?;
    bench
        .report
        .set("create_volumes_s", began.elapsed().as_secs_f64());
    create_all("VMs", bench.vms, vm).await?;
    bench
        .report
        .set("create_accepted_s", began.elapsed().as_secs_f64());
    bench.until_all_run().await;
    bench.report.set("create_s", began.elapsed().as_secs_f64());
    Ok(())
}

async fn create_all<T, A>(what: &str, count: usize, create: impl Fn(usize) -> A) -> Result<()>
where
    A: Future<Output = Result<T>>,
{
    let mut answers = stream::iter(0..count)
        .map(create)
        .buffer_unordered(PARALLEL_REQUESTS)
        .enumerate();
    let mut shown = Instant::now();
    while let Some((done, answer)) = answers.next().await {
        answer.with_context(|| format!("creating {what}"))?;
        if shown.elapsed() >= PROGRESS_INTERVAL {
            eprintln!("  {done} of {count} {what}");
            shown = Instant::now();
        }
    }
    Ok(())
}
