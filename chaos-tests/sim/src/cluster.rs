//! The machines of a run: three controllers, the hosts, and the administrator's.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use drover_controller::config::Config;
use drover_controller::consensus::Consensus;
use drover_pki::Credentials;
use drover_state::{State, power_orders};
use serde_json::json;
use tokio::time::sleep;

use crate::controller::{Controller, PORT};
use crate::disk::Disk;
use crate::host::Host;
use crate::identities::{CLUSTER_ID, CONTROLLERS, Identities};
use crate::kernel::{self, MachineId, ProcessId, lock, net, random};
use crate::server::Server;
use crate::shape::{HostShape, Shape};
use crate::{pools, storage};

/// Clocks run at most this much fast or slow. Below feature level 5, the margin of a changed lease allows 10 % between two machines.
const DRIFT_PPM_MAX: u64 = 30_000;
/// Interval at which [`until`] looks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The machines.
pub struct Cluster {
    /// The certificates.
    pub identities: &'static Identities,
    /// The machine of users.
    pub admin: MachineId,
    /// The hosts.
    pub servers: Vec<Arc<Server>>,
    /// Whether each machine has a second link.
    pub has_two_links: bool,
    controllers: Mutex<Vec<Arc<Controller>>>,
    folders: Folders,
    /// Entries between two snapshots of the log, and entries that are kept behind one.
    log: (u64, u64),
    /// How long a sync of a log takes at most.
    sync_time: Duration,
    drift_ppm: u64,
}

static CLUSTER: OnceLock<Cluster> = OnceLock::new();

/// The cluster of this run.
///
/// # Panics
/// Before [`start`].
pub fn cluster() -> &'static Cluster {
    CLUSTER.get().expect("the run has begun")
}

/// The disks of the machines.
struct Folders {
    parent: PathBuf,
    made: AtomicU32,
}

impl Folders {
    fn make(&self) -> PathBuf {
        let folder = self
            .parent
            .join(self.made.fetch_add(1, Ordering::Relaxed).to_string());
        std::fs::create_dir_all(&folder).expect("the run's folder can be written to");
        folder
    }
}

fn machine(name: &str, ip: Ipv4Addr, drift_ppm: u64) -> MachineId {
    let machine = kernel::add_machine(name, ip);
    machine.set_drift(random::between(0, 2 * drift_ppm).cast_signed() - drift_ppm.cast_signed());
    machine
}

/// Switches all machines on; their disks are folders in `parent`.
pub fn start(identities: &'static Identities, admin: MachineId, parent: PathBuf) {
    let made = AtomicU32::new(0);
    let (folders, drift_ppm) = (Folders { parent, made }, random::one_of([0, 100, DRIFT_PPM_MAX]));
    let shape = Shape::choose();
    pools::choose(&identities.hosts[..shape.hosts.len()]);
    storage::create_pools(&folders.parent, CLUSTER_ID);
    let members: Vec<_> = (1..=3)
        .zip(CONTROLLERS)
        .map(|(number, name)| (name, shape.controller_ip(number)))
        .collect();
    let addrs: Vec<_> = members
        .iter()
        .map(|(_, ip)| SocketAddr::from((*ip, PORT)))
        .collect();
    let server = |((number, &name), &host): ((u8, &&'static str), &HostShape)| {
        let machine = machine(name, Shape::host_ip(number), drift_ppm);
        let host = Host::new(
            machine,
            name,
            host,
            folders.make(),
            addrs.clone(),
            identities.of(name),
        );
        Server::new(name, machine, host)
    };
    let servers = (1..)
        .zip(&identities.hosts)
        .zip(&shape.hosts)
        .map(server)
        .collect();
    let cluster = CLUSTER.get_or_init(|| Cluster {
        identities,
        admin,
        servers,
        has_two_links: shape.has_two_links,
        controllers: Mutex::default(),
        folders,
        log: random::one_of([(5_000, 1_000), (40, 10), (10, 2), (4, 0)]),
        sync_time: Duration::from_millis(random::one_of([1, 4, 60])),
        drift_ppm,
    });
    for (name, _) in &members {
        cluster.add_controller(name, &members, false);
    }
}

impl Cluster {
    /// A new machine and an empty folder as its disk.
    pub fn new_machine(&self, name: &str, ip: Ipv4Addr) -> (MachineId, PathBuf) {
        (machine(name, ip, self.drift_ppm), self.folders.make())
    }

    /// Starts the controller `name`, one of `members`, on the host with its address or on a new machine.
    /// It `only_joins`, or may form a cluster.
    pub fn add_controller(
        &self,
        name: &'static str,
        members: &[(&str, Ipv4Addr)],
        only_joins: bool,
    ) -> Arc<Controller> {
        let at = members
            .iter()
            .position(|(member, _)| *member == name)
            .expect("it is a member");
        let server = self
            .servers
            .iter()
            .find(|server| server.machine.ip() == members[at].1);
        let (machine, folder) = match server {
            Some(server) => (server.machine, self.folders.make()),
            None => self.new_machine(name, members[at].1),
        };
        let credentials = self.identities.of(name);
        let files = credentials.files();
        let addr = |ip: Ipv4Addr| SocketAddr::from((ip, PORT));
        let member =
            |(id, (name, ip)): (u64, &(&str, Ipv4Addr))| json!({"id": id, "name": name, "addr": addr(*ip)});
        let config = json!({
            "cluster_id": CLUSTER_ID, "id": at + 1, "name": name, "data_dir": folder, "join": only_joins,
            "listen": addr(machine.ip()), "advertise": addr(machine.ip()),
            "second_ip": self.has_two_links.then(|| net::on_link(machine.ip(), 1)),
            "members": (1..).zip(members).map(member).collect::<Vec<_>>(),
            "tls": {"ca": files.ca, "cert": files.cert, "key": files.key},
            "raft": {"snapshot_every": self.log.0, "entries_kept": self.log.1},
        });
        let config: Config = serde_json::from_value(config).expect("the configuration has the right form");
        let down = Controller::install(
            name,
            machine,
            server.is_some(),
            Disk::new(self.sync_time),
            config,
            credentials,
        );
        let controller = down.controller();
        if let Some(server) = server {
            server.install(down);
        }
        lock(&self.controllers).push(controller.clone());
        controller
    }

    /// The most entries that a log keeps. A controller that misses more needs a snapshot.
    pub fn log_entries_max(&self) -> u64 {
        self.log.0 + self.log.1
    }

    /// Stops counting a machine as a controller of the cluster.
    pub fn forget_controller(&self, machine: MachineId) {
        lock(&self.controllers).retain(|controller| controller.machine != machine);
    }

    /// The controllers of the cluster, also those that are down or joining.
    pub fn controllers(&self) -> Vec<Arc<Controller>> {
        lock(&self.controllers).clone()
    }

    /// One of the controllers, at random.
    pub fn any_controller(&self) -> Arc<Controller> {
        random::pick(&self.controllers())
            .expect("there are controllers")
            .clone()
    }

    /// The controller that runs as `process`.
    pub fn controller_in(&self, process: ProcessId) -> Option<Arc<Controller>> {
        lock(&self.controllers)
            .iter()
            .find(|controller| controller.process() == Some(process))
            .cloned()
    }

    /// Names and addresses of the controllers.
    pub fn members(&self) -> Vec<(&'static str, Ipv4Addr)> {
        self.controllers()
            .iter()
            .map(|controller| (controller.name, controller.machine.ip()))
            .collect()
    }

    /// The machines of the controllers.
    pub fn controller_machines(&self) -> Vec<MachineId> {
        self.controllers()
            .iter()
            .map(|controller| controller.machine)
            .collect()
    }

    /// Whether all controllers and agents know the second addresses of the controllers that they call.
    pub fn knows_second_addresses(&self) -> bool {
        let controllers = self.controllers();
        let knows_all = |credentials: &Credentials, except: Option<SocketAddr>| {
            let mut addrs = controllers.iter().map(|controller| controller.addr());
            addrs.all(|addr| {
                Some(addr) == except || credentials.second_ips().addr_of(&addr.to_string()).is_some()
            })
        };
        controllers
            .iter()
            .all(|one| knows_all(one.credentials(), Some(one.addr())))
            && self
                .servers
                .iter()
                .all(|server| knows_all(lock(&server.host).credentials(), None))
    }

    /// The host of this name.
    pub fn server(&self, name: &str) -> Option<&Arc<Server>> {
        self.servers.iter().find(|server| server.name == name)
    }

    /// The host on `machine`.
    pub fn server_on(&self, machine: MachineId) -> Option<&Arc<Server>> {
        self.servers.iter().find(|server| server.machine == machine)
    }

    /// Whether the hosts are so small that VMs compete for them.
    pub fn is_small(&self) -> bool {
        let mut servers = self.servers.iter();
        servers.all(|server| lock(&server.host).memory_mib() < 2_048)
    }

    /// One of the hosts, at random.
    pub fn any_server(&self) -> &Arc<Server> {
        random::pick(&self.servers).expect("there are hosts")
    }

    /// The administrator switches on the hosts that the cluster has left off, or that lost controllers have switched off.
    pub fn switch_on_forgotten_hosts(&self) {
        for server in self
            .servers
            .iter()
            .filter(|server| lock(&server.switched_off).is_some())
        {
            let is_forgotten = |state: &State| {
                let is_handled = power_orders(state)
                    .iter()
                    .any(|order| order.login.host == server.name);
                let subject = format!("host/{}", server.name);
                let events = state
                    .events_after(0, usize::MAX)
                    .filter(|event| event.subject == subject);
                let last = events
                    .filter(|event| event.kind.contains("switch") || event.kind == "host.left_off")
                    .last();
                let was_left_off = last
                    .is_some_and(|event| ["host.left_off", "host.not_switched_off"].contains(&&*event.kind));
                Some((state.lineage().restores > 0 || was_left_off) && !is_handled)
            };
            if self.look(is_forgotten) == Some(true) {
                let off = lock(&server.switched_off).take();
                drop(off);
            }
        }
    }

    /// The controller that has established itself as the leader in the highest term, and that term.
    pub fn leader(&self) -> Option<(Arc<Controller>, u64)> {
        let with_term = |controller: Arc<Controller>| {
            let term = (*controller.consensus()?.leadership().borrow())?;
            Some((controller, term))
        };
        self.controllers()
            .into_iter()
            .filter_map(with_term)
            .max_by_key(|(_, term)| *term)
    }

    /// The log of the running controller that has applied most.
    pub fn newest(&self) -> Option<Consensus> {
        let running = self
            .controllers()
            .into_iter()
            .filter_map(|controller| controller.consensus());
        running.max_by_key(|consensus| consensus.read_at(|index, _| index))
    }

    /// Looks at the newest state that a running controller has.
    pub fn look<R>(&self, look: impl FnOnce(&State) -> Option<R>) -> Option<R> {
        self.newest()?.read(look)
    }
}

/// Waits until `holds`, at most for `limit`. Returns whether it does.
pub async fn until(limit: Duration, mut holds: impl FnMut() -> bool) -> bool {
    let end = kernel::now() + limit;
    while !holds() {
        if kernel::now() >= end {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}
