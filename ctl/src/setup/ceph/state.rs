//! One run of the command: this host, and the cluster's latest record of the managed Ceph.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use drover_proto::v1::{
    CephCluster, CephClusterStatus, CephDaemon, CephIdentity, JoinCephRequest, JoinCephResponse,
};
use drover_proto::{Code, rpc};

use crate::client::{CHECK_TIMEOUT, Client, RetryPolicy};
use crate::commands::{Global, Session};
use crate::context::{Context, Identity, MACHINE_CONTEXT, TOKEN_VAR};
use crate::failure::{CliError, Exit, Result};
use crate::output::Output;
use crate::setup::daemon_files::add_learned;
use crate::setup::daemons::wait_for;
use crate::setup::files::{DATA_DIR, Member, failed};
use crate::setup::machine::{API_PORT, unfit};
use crate::wait::{Wait, WaitStatus};

/// Time between two requests while another host creates Ceph. Each one is audited.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The state that the steps share.
pub struct Setup {
    pub client: Client,
    pub out: Output,
    pub host: String,
    /// The address of this host's daemons.
    pub address: IpAddr,
    pub memory: Memory,
    /// Its fields are empty while they are unknown.
    pub identity: CephIdentity,
    /// `managed` is false until the cluster has recorded the identity.
    pub cluster: CephCluster,
    pub warnings: Vec<String>,
    /// Limit of each wait.
    pub timeout: Duration,
}

impl Setup {
    /// Connects to the cluster of `member`.
    pub async fn open(global: &Global, member: &Member, timeout: Duration) -> Result<Self> {
        let Session { client, out } = session(global, member).await?;
        let id = client.cluster(false, RetryPolicy::default()).await?.id;
        if id != member.cluster_id {
            return Err(CliError::usage(format!(
                "--context is for cluster {id}, but {member}; use a context of that cluster"
            )));
        }
        Ok(Self {
            client,
            out,
            host: member.name.clone(),
            address: member.advertise.ip(),
            memory: Memory::read()?,
            identity: CephIdentity::default(),
            cluster: CephCluster::default(),
            warnings: Vec::new(),
            timeout,
        })
    }

    /// The cluster's report about the managed Ceph, if that exists.
    pub async fn status(&self) -> Result<Option<CephClusterStatus>> {
        let status = self
            .client
            .ask_with::<rpc::GetCeph>(Default::default(), RetryPolicy::default(), CHECK_TIMEOUT)
            .await?;
        Ok(status.clusters.into_iter().find(|cluster| cluster.managed))
    }

    /// Reads the record without the keys.
    pub async fn read_status(&mut self) -> Result<()> {
        if let Some(status) = self.status().await? {
            self.identity.fsid = status.fsid;
            self.identity.network = status.network;
            self.cluster.managed = true;
            self.cluster.pools = status.pools;
            self.cluster.daemons = status
                .daemons
                .into_iter()
                .filter_map(|status| status.daemon)
                .collect();
        }
        Ok(())
    }

    /// Sends `request` for this host and this Ceph, and keeps the answer. Waits while another host creates Ceph.
    pub async fn record(&mut self, mut request: JoinCephRequest) -> Result<()> {
        request.host.clone_from(&self.host);
        request.fsid.clone_from(&self.identity.fsid);
        let ask = async || Ok(self.client.ask::<rpc::JoinCeph>(request.clone()).await);
        let status = |answer: &Result<JoinCephResponse>| match answer {
            Err(failure) if failure.code == Code::CephUnavailable.as_str() => {
                WaitStatus::Pending(failure.message.clone())
            }
            _ => WaitStatus::Done,
        };
        let wait = Wait {
            interval: RETRY_INTERVAL,
            ..self.wait("Ceph's first monitor", "then repeat this command")
        };
        let answer = wait.until(ask, status).await??;
        self.identity = answer.identity.unwrap_or_default();
        self.cluster = answer.cluster.unwrap_or_default();
        Ok(())
    }

    /// Records a daemon of this host.
    pub async fn record_daemon(&mut self, daemon: CephDaemon) -> Result<()> {
        let request = JoinCephRequest {
            daemons: vec![daemon],
            ..Default::default()
        };
        self.record(request).await
    }

    /// The record of this host's monitor, unless that is being removed.
    pub fn monitor(&self) -> Option<&CephDaemon> {
        self.cluster
            .monitors()
            .find(|monitor| monitor.id == self.host && !monitor.is_leaving())
    }

    pub fn osd(&self, uuid: &str) -> Option<&CephDaemon> {
        self.cluster.osds().find(|osd| osd.id == uuid)
    }

    pub fn wait(&self, what: &str, sequel: &str) -> Wait {
        wait_for(what, sequel, self.timeout, self.out)
    }

    pub fn warn(&mut self, warning: String) {
        self.out.note(&format!("warning: {warning}"));
        self.warnings.push(warning);
    }
}

/// Uses the given context, else a token, else root's context. It never chooses a development cluster.
async fn session(global: &Global, member: &Member) -> Result<Session> {
    if global.context.is_some() {
        return Session::open(global).await;
    }
    let mut own = member.host_context();
    add_learned(&mut own, DATA_DIR);
    if let Identity::Certificate { tls, .. } = &own.identity
        && let Ok(token) = std::env::var(TOKEN_VAR)
        && !token.is_empty()
    {
        let addrs = own
            .controllers
            .iter()
            .filter_map(|addr| addr.parse::<SocketAddr>().ok());
        let controllers = addrs.map(|addr| SocketAddr::new(addr.ip(), API_PORT).to_string());
        let context = Context::with_cluster_ca(controllers.collect(), &tls.ca, &token)?;
        return Ok(Session {
            client: Client::new(&context)?,
            out: global.out(),
        });
    }
    if Path::new(MACHINE_CONTEXT).exists() {
        let as_root = Global {
            context: Some(MACHINE_CONTEXT.into()),
            ..global.clone()
        };
        return Session::open(&as_root).await;
    }
    let message = format!(
        "this command needs the role admin, which root has only on controllers; create a token there with `ctl token create` and set ${TOKEN_VAR} here, or use --context"
    );
    Err(CliError::new(Exit::Denied, "denied", message))
}

/// This host's memory, and the shares of Ceph's daemons.
#[derive(Clone, Copy)]
pub struct Memory {
    pub total_mib: u64,
}

impl Memory {
    fn read() -> Result<Self> {
        let text = std::fs::read_to_string("/proc/meminfo").map_err(failed("/proc/meminfo"))?;
        let mut words = text.split_whitespace().skip_while(|word| *word != "MemTotal:");
        let kib = words.nth(1).and_then(|number| number.parse::<u64>().ok());
        let total_mib = kib.ok_or_else(|| unfit("/proc/meminfo lacks MemTotal"))? >> 10;
        Ok(Self { total_mib })
    }

    /// `osd_memory_target`, between Ceph's minimum and its default.
    pub fn osd_target_mib(self) -> u64 {
        (self.total_mib / 8).clamp(896, 4096)
    }

    /// An OSD exceeds its target during recovery.
    pub fn osd_mib(self) -> u64 {
        self.osd_target_mib() * 3 / 2
    }

    pub fn monitor_mib(self) -> u64 {
        (self.total_mib / 16).min(2048)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_hosts_give_ceph_less_memory() {
        let hosts = [4096, 16_384, 262_144].map(|total_mib| Memory { total_mib });
        assert_eq!(hosts.map(Memory::osd_mib), [1344, 3072, 6144]);
        assert_eq!(hosts.map(Memory::monitor_mib), [256, 1024, 2048]);
    }
}
