//! The agent's part of `ctl host check`: what is wrong or slow on this host, and the command that fixes it.
//!
//! Each check reads the host anew, so that it shows whether a remedy has worked.

mod clock_rate;
mod controller_disk;
mod fencing;
mod kernel;
mod mounts;
mod probes;
mod shared_space;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::ApiError;
use drover_proto::v1::{CheckResult, HardwareId, HostCheck, PoolStatus, ProbeHostRequest, Settings};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::config::Config;
use crate::host::hardware::{self, KvmQuery};
use crate::host::{capabilities, numa};
use crate::network::firewall::{Firewall, Traffic};
use crate::network::plan::Names;
use crate::storage::pools;

/// How long a pool's storage may take to answer.
const POOL_TIMEOUT: Duration = Duration::from_secs(3);
/// Default port of the REST API and the console. Checked only if a controller on this machine listens on it.
const API_PORT: u16 = 7443;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of concurrent probe listeners, and of concurrent pool checks.
const CONCURRENT_MAX: usize = 32;

/// Read-only checks for configuration and performance problems of a machine.
#[tonic::async_trait]
pub trait Inspector: Send + Sync {
    /// Checks the kernel's settings, the firewall, and the mounts of `pools`.
    async fn inspect(&self, pools: Vec<PoolStatus>) -> Vec<HostCheck>;

    /// Checks that corrections of the clock stay within the drift margin of `settings`. `None`: not checked.
    async fn check_clock_rate(&self, _settings: Settings) -> Option<HostCheck> {
        None
    }

    /// The UUID and serial numbers that the cluster compares with those from the machine's BMC.
    fn hardware_id(&self) -> Option<HardwareId> {
        None
    }

    /// Listens for the probes of other hosts for some seconds; returns the TCP port at the migration address.
    async fn listen(&self) -> io::Result<u16>;

    /// Probes another host.
    async fn probe(&self, request: &ProbeHostRequest) -> Result<Vec<HostCheck>, ApiError>;
}

/// The content of a procfs or sysfs file without trailing whitespace; empty if it cannot be read.
fn read(path: &str) -> String {
    let text = std::fs::read(path).unwrap_or_default();
    String::from_utf8_lossy(&text).trim_end().to_owned()
}

pub(crate) struct LinuxInspector {
    config: Config,
    kvm_caps: KvmQuery,
    listeners: Arc<Semaphore>,
    pool_threads: Arc<Semaphore>,
}

impl LinuxInspector {
    /// Creates the inspector. Logs a warning if guests get no huge pages, which would otherwise go unnoticed.
    pub fn new(config: &Config, kvm_caps: KvmQuery) -> Self {
        let inspector = Self {
            config: config.clone(),
            kvm_caps,
            listeners: Arc::new(Semaphore::new(CONCURRENT_MAX)),
            pool_threads: Arc::new(Semaphore::new(CONCURRENT_MAX)),
        };
        let pages = inspector.huge_pages();
        if pages.result() != CheckResult::Ok {
            tracing::warn!("{}: {}", pages.message, pages.remedy);
        }
        inspector
    }

    fn huge_pages(&self) -> HostCheck {
        let may_mount = capabilities::has(capabilities::SYS_ADMIN).unwrap_or(false);
        kernel::huge_pages(self.config.huge_pages, may_mount, &read)
    }

    /// The TCP ports that other machines must reach, as (purpose, address, port range).
    async fn ports(&self) -> Vec<(&'static str, IpAddr, (u16, u16))> {
        let (config, own) = (&self.config, self.config.advertise.ip());
        let single = |what, port| (what, own, (port, port));
        let mut ports = vec![single("controllers' calls to the agent", config.listen.port())];
        for controller in config
            .controllers
            .iter()
            .filter(|controller| controller.ip() == own)
        {
            ports.push(single("calls to its controller", controller.port()));
            if let Ok(Ok(_)) = timeout(CONNECT_TIMEOUT, TcpStream::connect((own, API_PORT))).await {
                ports.push(single("browsers and machines that join", API_PORT));
            }
        }
        let range = read("/proc/sys/net/ipv4/ip_local_port_range");
        let mut range = range.split_whitespace().filter_map(|port| port.parse().ok());
        ports
            .extend((range.next().zip(range.next())).map(|range| ("migrations", config.migration_ip, range)));
        ports
    }

    async fn firewall(&self) -> Vec<HostCheck> {
        let own = self.config.advertise.ip();
        let names = Names::new(&self.config.cluster_id, &self.config.name);
        let (mut checks, mut firewall) = (Vec::new(), None);
        // The traffic of a single-machine cluster does not go through the firewall.
        let ports = if own.is_loopback() {
            Vec::new()
        } else {
            self.ports().await
        };
        for (what, ip, (low, high)) in ports {
            if firewall.as_ref().is_none_or(|(at, _)| *at != ip) {
                firewall = Firewall::read(&names, ip).await.map(|rules| (ip, rules));
            }
            let remedy = firewall
                .as_ref()
                .and_then(|(_, rules)| rules.remedy(Traffic::Tcp(low, high)));
            checks.extend(
                remedy.map(|remedy| HostCheck::failed("firewall", format!("it drops {what}"), remedy)),
            );
        }
        if checks.is_empty() && firewall.is_some() {
            checks.push(HostCheck::ok(
                "firewall",
                "its rules let the cluster's TCP ports through",
            ));
        }
        checks
    }

    async fn pool(&self, status: PoolStatus) -> Vec<HostCheck> {
        let failed = |why: &str| vec![HostCheck::failed("pool", format!("{}: {why}", status.name), "")];
        if !status.problem.is_empty() {
            return failed(&status.problem);
        }
        let Some(folder) = self.config.pools.get(&status.name).cloned() else {
            return Vec::new();
        };
        let Ok(permit) = self.pool_threads.clone().try_acquire_owned() else {
            return failed("its storage has not answered earlier checks");
        };
        let (name, data_dir) = (status.name.clone(), self.config.data_dir.clone());
        let checked = spawn_blocking(move || {
            let _permit = permit;
            pools::check(&folder)?;
            let folder = folder.canonicalize().map_err(|error| pools::explained(&error))?;
            let mut checks = mounts::check(&name, &folder, &read);
            checks.extend(fencing::check(&name, &folder));
            checks.extend(controller_disk::check(&name, &folder, &data_dir));
            checks.extend(shared_space::check(&name, &folder, &data_dir));
            Ok::<_, String>(checks)
        });
        match timeout(POOL_TIMEOUT, checked).await {
            Ok(Ok(Ok(checks))) => checks,
            Ok(Ok(Err(why))) => failed(&format!("the agent cannot write there: {why}")),
            _ => failed("its storage does not answer; check its server and the network"),
        }
    }
}

#[tonic::async_trait]
impl Inspector for LinuxInspector {
    async fn inspect(&self, pools: Vec<PoolStatus>) -> Vec<HostCheck> {
        let mut checks = vec![
            kernel::kvm((self.kvm_caps)().err(), &read),
            self.huge_pages(),
            kernel::numa(self.config.numa, numa::has_memory_policy(), &numa::host_nodes()),
            kernel::swap(&read),
            kernel::clock(),
        ];
        let pools = futures_util::future::join_all(pools.into_iter().map(|pool| self.pool(pool)));
        let (firewall, pools) = tokio::join!(self.firewall(), pools);
        checks.extend(firewall.into_iter().chain(pools.into_iter().flatten()));
        checks
    }

    async fn check_clock_rate(&self, settings: Settings) -> Option<HostCheck> {
        // Reading chrony's configuration blocks if the system disk hangs.
        let permit = self.pool_threads.clone().try_acquire_owned().ok()?;
        let checked = spawn_blocking(move || {
            let _permit = permit;
            clock_rate::check(&settings, kernel::clock_slew_ppm(), "/".as_ref())
        });
        timeout(POOL_TIMEOUT, checked).await.ok()?.ok()
    }

    fn hardware_id(&self) -> Option<HardwareId> {
        hardware::id("/sys/class/dmi/id".as_ref())
    }

    async fn listen(&self) -> io::Result<u16> {
        let permit = self.listeners.clone().try_acquire_owned();
        let permit = permit.map_err(|_| io::Error::other("too many checks are in progress"))?;
        let tunnels = self.config.networks.vxlan.as_ref().map(|vxlan| vxlan.address);
        let (port, serving) = probes::listen(self.config.migration_ip, tunnels).await?;
        tokio::spawn(async move {
            serving.await;
            drop(permit);
        });
        Ok(port)
    }

    async fn probe(&self, request: &ProbeHostRequest) -> Result<Vec<HostCheck>, ApiError> {
        let tunnels = self.config.networks.vxlan.as_ref().map(|vxlan| vxlan.address);
        probes::probe(&self.config.name, tunnels, request).await
    }
}
