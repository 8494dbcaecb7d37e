//! Starting a cluster, breaking its parts, and taking it down.

mod keepers;
mod pauses;
mod replacement;
mod setup;

use std::ffi::OsString;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use drover_capabilities::{Capability, require};
use drover_pki::{ClusterCa, Credentials, IdentityKind, TlsFiles};
use drover_proto::pool_mark::{MARK_FILE, Mark};
use drover_proto::v1::{HostState, VmState, VmmState};
use serde_json::json;
use tempfile::TempDir;
use tokio::runtime::Runtime;

pub use self::setup::{Machines, Settings, Setup};
use crate::at_most_one_runner::AtMostOneRunner;
use crate::huge_pages::HugePages;
use crate::machine::{CLUSTER_NEEDS, FOLDER, KEPT, can_run_guests, sweep};
use crate::network::{Network, second_ip};
use crate::privileges::{Privileges, needs_root, packaged_user};
use crate::process::{Daemon, Spawner, find, find_children, kill_all, pause_all};
use crate::slowdown::slowdown;
use crate::vmm_groups::VmmGroups;
use crate::vmms::{VmmPoller, VmmSample};
use crate::{Client, Points, await_some};

/// Controllers of every cluster here.
pub const CONTROLLERS: usize = 3;

/// Hosts of a cluster whose test asks for no other number.
pub const HOSTS: usize = 3;

/// The cluster's id.
pub const CLUSTER_ID: &str = "chaos";

const CONTROLLER_PORT: u16 = 7001;
const AGENT_PORT: u16 = 7101;

/// The port on which each keeper serves as a witness.
pub const WITNESS_PORT: u16 = AGENT_PORT + 1;

/// The port of each controller's witness process.
pub const CONTROLLER_WITNESS_PORT: u16 = 7103;

/// The port of [`Cluster::start_second_agent`], whose keeper takes the next one.
const SECOND_AGENT_PORT: u16 = 7111;

/// The VMM's program; what is installed on a host lies in the host's folder.
const VMM: &str = "drover-vmm";

/// The folder of the pool `default`, which all hosts but the last have; see [`Cluster::add_storage_to_last_host`].
const POOL: &str = "pool";

/// Lines of each log that a failed test shows.
const LOG_TAIL: usize = 40;

struct ClusterProcess {
    dir: PathBuf,
    points: Points,
    daemon: Option<Daemon>,
}

impl ClusterProcess {
    fn config(&self) -> serde_json::Value {
        let text = fs::read(self.dir.join("config.json")).expect("every daemon is configured");
        serde_json::from_slice(&text).expect("it was written as JSON")
    }

    fn configure(&self, change: impl FnOnce(&mut serde_json::Value)) {
        let mut config = self.config();
        change(&mut config);
        fs::write(self.dir.join("config.json"), config.to_string()).expect("a configuration can be written");
    }
}

/// A running cluster. Dropping it ends all its processes and removes all its files.
pub struct Cluster {
    /// The user's client.
    pub client: Client,
    /// Checks from the start of the cluster that no VM executes twice.
    pub at_most_one_runner: AtMostOneRunner,
    /// The links.
    pub network: Network,
    runtime: Runtime,
    controllers: Vec<ClusterProcess>,
    hosts: Vec<ClusterProcess>,
    machines: Machines,
    spawner: Spawner,
    binaries: PathBuf,
    /// Whether the agents query KVM. Otherwise VMs start only in the stand-in VMM.
    uses_kvm: bool,
    /// See [`Setup::raises_priority`].
    raises_priority: bool,
    /// The agents' `LD_LIBRARY_PATH`.
    library_path: Option<OsString>,
    ca: ClusterCa,
    root: TempDir,
    _huge_pages: Option<HugePages>,
    _groups: VmmGroups,
}

/// The name of host number `index`.
pub fn host_name(index: usize) -> String {
    format!("host{}", index + 1)
}

/// The name of controller number `index`.
pub fn controller_name(index: usize) -> String {
    format!("c{}", index + 1)
}

fn controller_ip(index: usize) -> Ipv4Addr {
    Ipv4Addr::new(
        10,
        213,
        0,
        11 + u8::try_from(index).expect("a handful of controllers"),
    )
}

/// The address of host number `index`, unless it shares a controller's machine.
pub fn host_ip(index: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 213, 0, 21 + u8::try_from(index).expect("a handful of hosts"))
}

impl Cluster {
    /// A cluster whose hosts are all up, or `None` if the test is skipped because this machine cannot run one.
    pub fn or_skip(settings: &Settings) -> Option<Self> {
        Self::of_or_skip(settings, HOSTS, None)
    }

    /// The same with more hosts.
    pub fn with_hosts_or_skip(settings: &Settings, hosts: usize) -> Option<Self> {
        Self::of_or_skip(settings, hosts, None)
    }

    /// The same with another sandbox for VMMs than by default.
    pub fn with_sandbox_or_skip(settings: &Settings, sandbox: &'static str) -> Option<Self> {
        Self::of_or_skip(settings, HOSTS, Some(sandbox))
    }

    /// The same with agents that run as root, which all layers of the sandbox need.
    pub fn with_whole_sandbox_or_skip(settings: &Settings) -> Option<Self> {
        Self::as_root_or_skip(settings, Some("required"))
    }

    /// A cluster whose daemons run as root, outside of user namespaces. `sandbox`: the agents' setting.
    pub fn as_root_or_skip(settings: &Settings, sandbox: Option<&'static str>) -> Option<Self> {
        let setup = || Setup {
            as_root: true,
            ..Setup::of_test(settings, HOSTS, sandbox)
        };
        can_run_guests().then(|| Self::start(&setup()).expect("the cluster starts"))
    }

    /// A cluster for a test that starts no VM. It needs no KVM.
    pub fn without_guests_or_skip(settings: &Settings) -> Option<Self> {
        let mut cluster = Self::without_guests_and_hosts_or_skip(settings)?;
        cluster.start_agents();
        Some(cluster)
    }

    /// The same, but [`Cluster::add_host`] adds the hosts.
    pub fn without_guests_and_hosts_or_skip(settings: &Settings) -> Option<Self> {
        require(&CLUSTER_NEEDS).then(|| {
            Self::launch_controllers(&Setup::of_test(settings, HOSTS, None), false)
                .expect("the cluster starts")
        })
    }

    /// A cluster of only controllers, with machines for `hosts` hosts; see [`Cluster::add_host`].
    pub fn without_hosts_or_skip(settings: &Settings, hosts: usize) -> Option<Self> {
        Self::on_machines_or_skip(settings, hosts, Machines::default())
    }

    /// The same on other machines than by default. [`Cluster::start_agents`] adds the hosts.
    pub fn on_machines_or_skip(settings: &Settings, hosts: usize, machines: Machines) -> Option<Self> {
        let setup = || Setup {
            machines,
            ..Setup::of_test(settings, hosts, None)
        };
        can_run_guests().then(|| Self::launch_controllers(&setup(), true).expect("the cluster starts"))
    }

    fn of_or_skip(settings: &Settings, hosts: usize, sandbox: Option<&'static str>) -> Option<Self> {
        can_run_guests()
            .then(|| Self::start(&Setup::of_test(settings, hosts, sandbox)).expect("the cluster starts"))
    }

    /// A cluster whose hosts are all up. The calling thread moves to the network's hub.
    pub fn start(setup: &Setup) -> Result<Self> {
        let mut cluster = Self::launch_controllers(setup, true)?;
        cluster.start_agents();
        Ok(cluster)
    }

    /// Like [`Cluster::start`], but [`Cluster::start_agents`] adds the hosts.
    pub fn without_hosts(setup: &Setup) -> Result<Self> {
        Self::launch_controllers(setup, true)
    }

    /// Like [`Cluster::without_hosts`], but on a machine without KVM the program `stand_in` replaces the VMM.
    pub fn with_any_vmm(setup: &Setup, stand_in: &Path) -> Result<Self> {
        let cluster = Self::launch_controllers(setup, Capability::Kvm.missing().is_none())?;
        if !cluster.uses_kvm {
            for host in &cluster.hosts {
                fs::remove_file(host.dir.join(VMM))?;
                std::os::unix::fs::symlink(stand_in, host.dir.join(VMM))?;
            }
        }
        Ok(cluster)
    }

    fn launch_controllers(setup: &Setup, uses_kvm: bool) -> Result<Self> {
        let Setup {
            settings, binaries, ..
        } = setup;
        drover_pki::install_provider();
        sweep();
        let root = tempfile::Builder::new()
            .prefix(&format!("{FOLDER}{}-", std::process::id()))
            .tempdir()
            .context("making the cluster's folder")?;
        let ips: Vec<_> = (0..CONTROLLERS)
            .map(controller_ip)
            .chain((0..setup.hosts).map(host_ip))
            .collect();
        let fallback = needs_root(binaries).inspect(|why| eprintln!("the daemons run as root: {why}"));
        let user = (!setup.as_root && fallback.is_none()).then(packaged_user);
        let huge_pages = (uses_kvm && user.is_some()).then(HugePages::enable).transpose();
        let huge_pages = huge_pages.unwrap_or_else(|error| {
            eprintln!("guests get no huge pages: {error:#}");
            None
        });
        let mut network = Network::for_user(&ips, user)?;
        if setup.machines.have_second_links {
            network.add_second_links()?;
        }
        let spawner = Spawner::new()?;
        let ca = ClusterCa::create(CLUSTER_ID)?;
        let images = root.path().join("images");
        fs::create_dir(&images)?;
        fs::create_dir(root.path().join(POOL))?;
        // Agents offer a plain folder only if it is marked as the pool.
        let mark = Mark {
            cluster_id: CLUSTER_ID.to_owned(),
            pool: "default".to_owned(),
        };
        fs::write(root.path().join(POOL).join(MARK_FILE), mark.to_string())?;
        fs::copy(&setup.probe, images.join("probe")).context("copying the probe")?;
        fs::write(
            images.join("novel"),
            "It was a dark and stormy night.\n".repeat(100),
        )?;

        let process = |name: &str| -> Result<ClusterProcess> {
            let dir = root.path().join(name);
            fs::create_dir(&dir)?;
            fs::set_permissions(&dir, fs::Permissions::from_mode(0o700))?;
            let points = Points::new(&dir.join("points"))?;
            Ok(ClusterProcess {
                dir,
                points,
                daemon: None,
            })
        };
        let controllers = (0..CONTROLLERS)
            .map(|index| process(&controller_name(index)))
            .collect::<Result<Vec<_>>>()?;
        let hosts = (0..setup.hosts)
            .map(|index| process(&host_name(index)))
            .collect::<Result<Vec<_>>>()?;
        for (index, controller) in controllers.iter().enumerate() {
            let tls = ca.issue_to(&controller.dir, IdentityKind::Controller, &controller_name(index))?;
            write_config(controller, &controller_config(index, &tls, setup))?;
        }
        for (index, host) in hosts.iter().enumerate() {
            let tls = ca.issue_to(&host.dir, IdentityKind::Host, &host_name(index))?;
            std::os::unix::fs::symlink(binaries.join(VMM), host.dir.join(VMM))?;
            let ip = ips[setup.machines.of_host(index)];
            write_config(host, &agent_config(index, ip, &tls, &images, setup))?;
        }

        let user = ca.issue_to(&root.path().join("user"), IdentityKind::User, "tester")?;
        let client = Client::new(&Credentials::load(&user, CLUSTER_ID)?, &controller_addrs())?;
        let data = match setup.watched {
            true => hosts.iter().map(|host| host.dir.join("data")).collect(),
            false => Vec::new(),
        };
        let margin_ms = match settings.drift_margin_ms {
            0 => Settings::default().drift_margin_ms,
            margin_ms => margin_ms,
        };
        let at_most_one_runner = AtMostOneRunner::start(data, Duration::from_millis(margin_ms))?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let mut cluster = Self {
            _groups: VmmGroups::of(hosts.iter().map(|host| host.dir.join("data"))),
            client,
            at_most_one_runner,
            network,
            runtime,
            controllers,
            hosts,
            machines: setup.machines,
            spawner,
            binaries: binaries.clone(),
            uses_kvm,
            raises_priority: setup.raises_priority,
            library_path: None,
            ca,
            root,
            _huge_pages: huge_pages,
        };
        for index in 0..CONTROLLERS {
            cluster.start_controller(index);
        }
        Ok(cluster)
    }

    /// Starts all agents for the first time, and waits until their hosts are up.
    pub fn start_agents(&mut self) {
        for index in 0..self.hosts.len() {
            self.start_agent(index);
        }
        self.await_ready();
        if self.binaries.ends_with(setup::TEST_PROGRAMS) {
            self.await_newest_features();
        }
    }

    /// A host that has registered before the new cluster's feature level rose counts as old until it registers again.
    fn await_newest_features(&self) {
        await_some("all hosts to register at the newest feature level", || {
            let hosts = self.client.hosts().map_err(|fault| fault.to_string())?;
            let mut specs = hosts.iter().filter_map(|host| host.spec.as_ref());
            let all_have = specs.all(|spec| spec.supports_network_options);
            all_have.then_some(()).ok_or_else(|| format!("{hosts:?}"))
        });
    }

    /// Starts a host's agent for the first time, with its configuration changed.
    pub fn add_host(&mut self, index: usize, change: impl FnOnce(&mut serde_json::Value)) {
        self.hosts[index].configure(change);
        self.start_agent(index);
    }

    /// Waits until there is a leader, and every host is up and heard by it.
    pub fn await_ready(&mut self) {
        await_some("all hosts to be up", || {
            for process in self.controllers.iter_mut().chain(&mut self.hosts) {
                if let Some(how) = process.daemon.as_mut().and_then(Daemon::ended) {
                    panic!("{} ended by itself: {how}", process.dir.display());
                }
            }
            let hosts = self.client.hosts().map_err(|fault| fault.to_string())?;
            let up = hosts
                .iter()
                .filter(|host| host.state() == HostState::Up && host.unreachable.is_none())
                .count();
            if up == self.hosts.len() {
                Ok(())
            } else {
                Err(format!("{up} of {} hosts up: {hosts:?}", self.hosts.len()))
            }
        });
    }

    /// Waits until all controllers vote, and the leader reaches each of them.
    pub fn await_controllers(&self) {
        await_some("all controllers to vote", || {
            let members = self.client.cluster().map_err(|fault| fault.to_string())?.members;
            let all_vote = members
                .iter()
                .all(|member| ["leader", "follower"].contains(&member.role.as_str()));
            (all_vote && members.len() == CONTROLLERS)
                .then_some(())
                .ok_or_else(|| format!("{members:?}"))
        });
    }

    // --- daemons ---

    /// The number of a host's machine in [`Cluster::network`].
    pub fn machine_of_host(&self, index: usize) -> usize {
        self.machines.of_host(index)
    }

    fn ip_of_host(&self, index: usize) -> Ipv4Addr {
        self.network.endpoint(self.machine_of_host(index)).ip
    }

    /// Processes that start from now on use the programs in `folder`; running ones stay as they are.
    pub fn use_programs(&mut self, folder: &Path) {
        folder.clone_into(&mut self.binaries);
    }

    /// Starts a controller that is not running.
    pub fn start_controller(&mut self, index: usize) {
        let command = daemon_command(&self.binaries.join("drover-controller"), &self.controllers[index]);
        self.controllers[index].daemon = Some(self.launch(command, index, Privileges::controller()));
    }

    /// Starts an agent that is not running.
    pub fn start_agent(&mut self, index: usize) {
        let mut command = daemon_command(&self.binaries.join("drover-agent"), &self.hosts[index]);
        for (name, replaced) in [
            ("boot_id", c"/proc/sys/kernel/random/boot_id"),
            ("meminfo", c"/proc/meminfo"),
        ] {
            let file = self.hosts[index].dir.join(name);
            if file.exists() {
                crate::process::replace_file(&mut command, replaced, &file);
            }
        }
        if !self.uses_kvm {
            command.env("DROVER_WITHOUT_KVM", "1");
        }
        command.envs(self.library_path.iter().map(|path| ("LD_LIBRARY_PATH", path)));
        self.hosts[index].daemon =
            Some(self.launch(command, self.machine_of_host(index), Privileges::agent()));
    }

    /// Starts the agent of a killed host with a new boot id.
    pub fn boot_host(&mut self, index: usize) {
        let boot_id = fs::read("/proc/sys/kernel/random/uuid").expect("the kernel makes UUIDs");
        fs::write(self.hosts[index].dir.join("boot_id"), boot_id).expect("the host's folder is writable");
        self.start_agent(index);
    }

    /// Starts all agents anew, with this `LD_LIBRARY_PATH`.
    pub fn use_libraries(&mut self, library_path: OsString) {
        self.library_path = Some(library_path);
        for index in 0..self.hosts.len() {
            self.kill_agent(index);
            self.start_agent(index);
        }
    }

    /// A host's data folder, which the processes of its served disks name.
    pub fn data_dir(&self, index: usize) -> PathBuf {
        self.hosts[index].dir.join("data")
    }

    fn launch(&self, command: Command, endpoint: usize, privileges: Privileges) -> Daemon {
        let namespace = &self.network.endpoint(endpoint).namespace;
        let confine = |command: &mut Command| namespace.adopt_daemon(command, privileges);
        Daemon::start_confined(&self.spawner, command, self.raises_priority, confine)
            .expect("a daemon starts")
    }

    /// Starts a program as root in a host's network namespace; it cannot outlive the cluster.
    pub fn start_at_host(&self, index: usize, mut command: Command) -> Result<Daemon> {
        let namespace = &self.network.endpoint(self.machine_of_host(index)).namespace;
        namespace.adopt(&mut command)?;
        Daemon::start(&self.spawner, command)
    }

    /// Starts a program beside the bridge, where all hosts reach it; it cannot outlive the cluster either.
    pub fn start_at_hub(&self, command: Command) -> Result<Daemon> {
        Daemon::start(&self.spawner, command)
    }

    /// `kill -9` of a controller. Its witness process lives on, so guests keep their leases.
    pub fn kill_controller(&mut self, index: usize) {
        self.controllers[index].daemon = None;
    }

    /// Stops a controller (`SIGSTOP`), or lets it continue.
    pub fn pause_controller(&self, index: usize, paused: bool) {
        pause_all(self.controllers[index].daemon.as_ref().map(Daemon::pid), paused);
    }

    /// Stops an agent (`SIGSTOP`), or lets it continue. Its keeper and its VMMs are not affected.
    pub fn pause_agent(&self, index: usize, paused: bool) {
        pause_all(self.hosts[index].daemon.as_ref().map(Daemon::pid), paused);
    }

    /// `kill -9` of an agent. Its keeper and its VMMs live on, so a host with guests becomes unreachable, not down.
    pub fn kill_agent(&mut self, index: usize) {
        self.hosts[index].daemon = None;
    }

    /// Starts a controller anew with its configuration changed.
    pub fn configure_controller(&mut self, index: usize, change: impl FnOnce(&mut serde_json::Value)) {
        self.controllers[index].configure(change);
        self.kill_controller(index);
        self.start_controller(index);
    }

    /// Starts an agent anew with a field of its configuration changed.
    pub fn configure_agent(&mut self, index: usize, field: &str, value: serde_json::Value) {
        self.hosts[index].configure(|config| config[field] = value);
        self.kill_agent(index);
        self.start_agent(index);
    }

    /// Lets a host offer more memory than this machine has, for guests that leave most of theirs untouched.
    pub fn enlarge_host(&mut self, index: usize, memory_mib: u64) {
        // An agent offers at most `MemTotal`.
        let meminfo = format!("MemTotal: {0} kB\nMemAvailable: {0} kB\n", memory_mib << 10);
        fs::write(self.hosts[index].dir.join("meminfo"), meminfo).expect("the host's folder is writable");
        self.configure_agent(index, "memory_mib", memory_mib.into());
        await_some("the host to offer its new memory", || {
            let hosts = self.client.hosts().map_err(|fault| fault.to_string())?;
            let specs = hosts.iter().filter_map(|host| host.spec.as_ref());
            let mut own = specs.filter(|spec| spec.name == host_name(index));
            match own.any(|spec| {
                spec.capacity
                    .is_some_and(|capacity| capacity.memory_mib == memory_mib)
            }) {
                true => Ok(()),
                false => Err(format!("{hosts:?}")),
            }
        });
        self.await_ready();
    }

    /// Starts another agent with the name and certificate of a host, and a folder and port of its own; and where its log is.
    pub fn start_second_agent(&self, index: usize) -> (Daemon, PathBuf) {
        let host = &self.hosts[index];
        let [config_file, log] = ["second.json", "second.log"].map(|file| host.dir.join(file));
        let mut config = self.hosts[index].config();
        config["data_dir"] = json!("second");
        for address in ["listen", "advertise"] {
            config[address] = json!(format!("{}:{}", self.ip_of_host(index), SECOND_AGENT_PORT));
        }
        fs::write(&config_file, config.to_string()).expect("a configuration can be written");
        let program = self.binaries.join("drover-agent");
        let command = command_of(&program, &config_file, &log, &host.points);
        let daemon = self.launch(command, self.machine_of_host(index), Privileges::agent());
        (daemon, log)
    }

    /// The folder with a controller's `log` and `data`.
    pub fn controller_dir(&self, index: usize) -> &Path {
        &self.controllers[index].dir
    }

    /// Starts `drover-agent --leave` as if the host shared its machine with the controller of the same number, and systemd
    /// were on its way to `target`.
    pub fn start_leave(&self, index: usize, seconds: u32, target: &str) -> Daemon {
        let jobs = self.hosts[index].dir.join("jobs");
        fs::write(&jobs, format!("7 {target} start waiting\n")).expect("the host's folder is writable");
        let mut command = daemon_command(&self.binaries.join("drover-agent"), &self.hosts[index]);
        command
            .args(["--leave", &seconds.to_string()])
            .env("DROVER_SYSTEMD_JOBS", jobs);
        self.launch(command, index, Privileges::leave())
    }

    /// Removes the data folder of a controller that does not run.
    pub fn lose_controller_folder(&self, index: usize) {
        let data = self.controllers[index].dir.join("data");
        fs::rename(&data, data.with_file_name("lost")).expect("the folder is there");
    }

    /// Whether a host's agent or keeper has written this to its log.
    pub fn agent_said(&self, index: usize, words: &str) -> bool {
        let log = fs::read(self.hosts[index].dir.join("log")).unwrap_or_default();
        String::from_utf8_lossy(&log).contains(words)
    }

    /// Removes the data folder of a host's agent that does not run, and waits until the keeper has exited for that reason.
    pub fn lose_agent_folder(&self, index: usize) {
        let data = self.data_dir(index);
        fs::rename(&data, data.with_file_name("lost")).expect("the folder is there");
        await_some("the keeper to exit", || match self.keepers(index).as_slice() {
            [] => Ok(()),
            left => Err(format!("{left:?}")),
        });
    }

    /// Gives the last host the pool and the networks that the others have: a VM with a disk and a NIC can then run on every host.
    pub fn add_storage_to_last_host(&mut self) {
        let last = self.hosts.len() - 1;
        self.configure_agent(last, "pools", pools());
        self.configure_agent(last, "networks", networks(self.ip_of_host(last)));
        await_some("all hosts to have a pool and networks", || {
            let hosts = self.client.hosts().map_err(|fault| fault.to_string())?;
            let specs = hosts.iter().filter_map(|host| host.spec.as_ref());
            let ready = specs.filter(|spec| !spec.pools.is_empty() && !spec.vxlan.is_empty());
            match ready.count() {
                all if all == self.hosts.len() => Ok(()),
                some => Err(format!("{some} of {}", self.hosts.len())),
            }
        });
        self.await_ready();
    }

    /// `kill -9` of a host's agent, its keeper and all its VMMs, as if the machine had lost its power.
    pub fn kill_host(&mut self, index: usize) {
        self.kill_agent(index);
        self.kill_keeper(index);
        kill_all(&find("drover-agent", &self.data_dir(index)));
        kill_all(&find("drover-vmm", &self.hosts[index].dir.join("data/vms")));
    }

    /// Stops every process of a host (`SIGSTOP`), as if the machine had been paused; or lets them go on.
    pub fn pause_host(&mut self, index: usize, paused: bool) {
        let mut processes = find("drover-vmm", &self.hosts[index].dir.join("data/vms"));
        processes.extend(find("drover-agent", &self.hosts[index].dir));
        processes.extend(self.keepers(index));
        pause_all(processes, paused);
    }

    /// `kill -9` of every VMM of `vm` on a host; how many there were.
    pub fn kill_vmms(&mut self, index: usize, vm: &str) -> usize {
        let vmms = find("drover-vmm", &self.vm_dir(index, vm));
        kill_all(&vmms);
        vmms.len()
    }

    /// `kill -9` of the VMMs of `vm` on a host that are for `epoch`; how many there were.
    pub fn kill_vmms_for(&mut self, index: usize, vm: &str, epoch: u64) -> usize {
        let vmms = find("drover-vmm", &self.vm_dir(index, vm).join(format!("e{epoch}-")));
        kill_all(&vmms);
        vmms.len()
    }

    /// `kill -9` of the backup workers that a host's agent has started; how many there were.
    pub fn kill_backup_workers(&self, index: usize) -> usize {
        let agent = self.hosts[index].daemon.as_ref().expect("the agent runs");
        let workers = find_children(agent.pid(), "drover-backup");
        kill_all(&workers);
        workers.len()
    }

    /// The VMM's program, as it was built.
    pub fn vmm_program(&self) -> PathBuf {
        self.binaries.join("drover-vmm")
    }

    /// Installs `program` as a host's VMM, over the name of the one that is there, as a package manager does.
    pub fn install_vmm(&self, index: usize, program: &[u8]) {
        let installed = self.hosts[index].dir.join(VMM);
        let staged = installed.with_extension("new");
        fs::write(&staged, program).expect("a program can be written");
        fs::set_permissions(&staged, fs::Permissions::from_mode(0o755)).expect("it is ours");
        fs::rename(&staged, &installed).expect("both are in one folder");
    }

    /// How many processes run a VMM of `vm` on a host, according to the kernel.
    pub fn vmm_processes(&self, index: usize, vm: &str) -> usize {
        find("drover-vmm", &self.vm_dir(index, vm)).len()
    }

    /// The folder of a VM's VMMs on a host, one folder a run inside.
    pub fn vm_dir(&self, index: usize, vm: &str) -> PathBuf {
        self.hosts[index].dir.join("data/vms").join(vm)
    }

    /// What `ip` or another tool prints in a host's network namespace; empty if it fails.
    pub fn at_host(&self, index: usize, program: &str, words: &str) -> String {
        let endpoint = self.network.endpoint(self.machine_of_host(index));
        let output = endpoint
            .namespace
            .output(program, &words.split(' ').collect::<Vec<_>>());
        output.expect("the tool is there")
    }

    /// Whether `to` answers a ping from a host within a second.
    pub fn ping(&self, index: usize, to: Ipv4Addr) -> bool {
        let endpoint = self.network.endpoint(self.machine_of_host(index));
        let answered = endpoint.namespace.ping(to, Duration::from_secs(1));
        answered.expect("a ping can be sent")
    }

    /// Disconnects a controller from the bridge.
    pub fn unplug_controller(&self, index: usize) {
        self.network.unplug(index);
    }

    /// Undoes [`Cluster::unplug_controller`].
    pub fn plug_controller(&self, index: usize) {
        self.network.plug(index);
    }

    /// Loses every packet between two hosts.
    pub fn cut_hosts(&self, one: usize, other: usize) {
        self.network
            .cut_between(self.machine_of_host(one), self.machine_of_host(other));
    }

    /// Undoes [`Cluster::cut_hosts`].
    pub fn heal_host(&self, one: usize) {
        self.network.heal(self.machine_of_host(one));
    }

    /// Limits the rate at which a host sends, until [`Cluster::unshape_host`].
    pub fn shape_host(&self, index: usize, mbit_s: u32) {
        self.network.shape(self.machine_of_host(index), mbit_s);
    }

    /// Undoes [`Cluster::shape_host`].
    pub fn unshape_host(&self, index: usize) {
        self.network.unshape(self.machine_of_host(index));
    }

    /// Bytes that a host has sent so far, as the other end of its cable counts them.
    pub fn bytes_sent_by_host(&self, index: usize) -> Result<u64> {
        self.network.bytes_sent(self.machine_of_host(index))
    }

    /// The leader's number.
    pub fn leader(&self) -> usize {
        await_some("a leader", || {
            let cluster = self.client.cluster().map_err(|fault| fault.to_string())?;
            (0..CONTROLLERS)
                .find(|&index| self.controllers[index].config()["name"] == cluster.leader.as_str())
                .ok_or_else(|| format!("leader {:?}", cluster.leader))
        })
    }

    // --- what is true ---

    /// Every VMM that answers.
    pub fn vmms(&self, vm: &str) -> Vec<VmmSample> {
        let hosts = self.hosts.iter().map(|host| host.dir.join("data")).collect();
        let mut samples = self.runtime.block_on(VmmPoller::new(hosts).poll());
        samples.retain(|vmm| vmm.info.vm == vm);
        samples
    }

    /// Waits until `vm` runs as [`Self::runs_exactly_once`] says. Returns the host's number and the epoch.
    pub fn await_runs_exactly_once(&self, vm: &str) -> (usize, u64) {
        await_some(&format!("{vm} to run exactly once"), || {
            self.runs_exactly_once(vm)
        })
    }

    /// Whether `vm` runs: placed, reported running, executed by exactly one VMM, which is that of the placement, and no
    /// other process left of it on any host. The host's number and the epoch, or a description of the state instead.
    pub fn runs_exactly_once(&self, vm: &str) -> Result<(usize, u64), String> {
        let record = self.client.vm(vm).map_err(|fault| fault.to_string())?;
        let placement = record.placement.clone().unwrap_or_default();
        let seen = self.vmms(vm);
        let hosts = 0..self.hosts.len();
        let processes: usize = hosts.map(|host| self.vmm_processes(host, vm)).sum();
        let is_placed = |vmm: &VmmSample| {
            vmm.runs() && host_name(vmm.host) == placement.host && vmm.info.epoch == placement.epoch
        };
        match seen.as_slice() {
            [only] if record.state() == VmState::Running && processes == 1 && is_placed(only) => {
                Ok((only.host, placement.epoch))
            }
            _ => Err(format!("{record:?}; {processes} processes; VMMs {seen:?}")),
        }
    }

    /// Waits until `vm` is reported running and a VMM executes it; where and as which epoch. Others of it may be waiting.
    pub fn await_vm_runs_as(&self, vm: &str) -> (usize, u64) {
        await_some(&format!("{vm} to run"), || {
            let record = self.client.vm(vm).map_err(|fault| fault.to_string())?;
            let seen = self.vmms(vm);
            match seen.iter().find(|vmm| vmm.runs()) {
                Some(runs) if record.state() == VmState::Running => Ok((runs.host, runs.info.epoch)),
                _ => Err(format!("{record:?}; VMMs {seen:?}")),
            }
        })
    }

    /// Waits until no process of `vm` is left on any host.
    pub fn await_no_vmm(&self, vm: &str) {
        await_some(&format!("the end of every VMM of {vm}"), || {
            match (0..self.hosts.len())
                .map(|host| self.vmm_processes(host, vm))
                .sum::<usize>()
            {
                0 => Ok(()),
                left => Err(format!("{left} processes; VMMs {:?}", self.vmms(vm))),
            }
        });
    }

    /// Fails if any VMM of `vm` executes now.
    pub fn assert_nobody_runs(&self, vm: &str) {
        let seen = self.vmms(vm);
        let running: Vec<_> = seen
            .iter()
            .filter(|vmm| vmm.info.state() == VmmState::Running)
            .collect();
        assert!(
            running.is_empty(),
            "{vm} executes although it may not: {running:?}"
        );
    }

    /// Certificates of the cluster's own CA for a test that acts as a controller, host or user.
    pub fn issue(&self, role: IdentityKind, name: &str) -> Result<TlsFiles> {
        Ok(self
            .ca
            .issue_to(&self.root.path().join(format!("as-{name}")), role, name)?)
    }

    /// A volume's folder in the pool `default`.
    pub fn volume_folder(&self, volume: &str) -> PathBuf {
        self.root.path().join(POOL).join(volume)
    }

    /// The volume's newest data file: made with the volume or by its last restore. The path may not exist.
    pub fn volume_file(&self, volume: &str) -> PathBuf {
        let folder = self.volume_folder(volume);
        let entries = fs::read_dir(&folder).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let number =
            |name: &str| -> Option<u64> { name.strip_prefix("data-")?.strip_suffix(".raw")?.parse().ok() };
        let newest = names.filter_map(|name| number(&name)).max();
        folder.join(format!("data-{}.raw", newest.unwrap_or(0)))
    }

    /// The folder of all agents' images.
    pub fn images(&self) -> PathBuf {
        self.root.path().join("images")
    }

    /// Adds an image in one step, so that no agent reports the digest of a part of it.
    pub fn add_image(&self, name: &str, content: &[u8]) {
        let staged = self.scratch().join(format!("{name}.staged"));
        fs::write(&staged, content).expect("the folder is writable");
        fs::rename(staged, self.images().join(name)).expect("the folder is writable");
    }

    /// A folder for a test's own files.
    pub fn scratch(&self) -> &Path {
        self.root.path()
    }

    /// A daemon that has ended by itself usually explains a failure, and its error would be far down in the logs.
    fn show_ended_daemons(&mut self) {
        for process in self.controllers.iter_mut().chain(&mut self.hosts) {
            if let Some(how) = process.daemon.as_mut().and_then(Daemon::ended) {
                let log = fs::read_to_string(process.dir.join("log")).unwrap_or_default();
                let error = log
                    .lines()
                    .rfind(|line| line.contains("ERROR"))
                    .unwrap_or_default();
                eprintln!("{} has ended ({how}): {error}", process.dir.display());
            }
        }
    }

    fn show_logs(&self) {
        let mut logs: Vec<PathBuf> = self
            .controllers
            .iter()
            .chain(&self.hosts)
            .map(|process| process.dir.join("log"))
            .collect();
        for host in &self.hosts {
            let folders = crate::vmms::folders(&host.dir.join("data"), None);
            logs.extend(folders.iter().rev().take(2).map(|dir| dir.join("vmm.log")));
        }
        for log in logs {
            let Ok(text) = fs::read(&log) else { continue };
            let text = String::from_utf8_lossy(&text).into_owned();
            let lines: Vec<_> = text.lines().collect();
            eprintln!("--- {} ---", log.display());
            lines[lines.len().saturating_sub(LOG_TAIL)..]
                .iter()
                .for_each(|line| eprintln!("{line}"));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.show_ended_daemons();
            self.show_logs();
        }
        if std::env::var_os("DROVER_KEEP").is_some() {
            self.root.disable_cleanup(true);
            let _ = fs::write(self.root.path().join(KEPT), "");
            eprintln!("kept {}", self.root.path().display());
        }
    }
}

/// "ip:port" of every controller.
pub fn controller_addrs() -> Vec<String> {
    (0..CONTROLLERS)
        .map(|index| format!("{}:{CONTROLLER_PORT}", controller_ip(index)))
        .collect()
}

fn controller_config(index: usize, tls: &TlsFiles, setup: &Setup) -> serde_json::Value {
    let members: Vec<_> = controller_addrs()
        .iter()
        .enumerate()
        .map(|(index, addr)| json!({"id": index + 1, "name": controller_name(index), "addr": addr}))
        .collect();
    let own = &controller_addrs()[index];
    // An emulated processor may not come to a heartbeat for seconds when another one is emulated beside it.
    let slow = if slowdown() == 1 { 1 } else { 10 };
    let mut config = json!({
        "cluster_id": CLUSTER_ID, "id": index + 1, "name": controller_name(index), "data_dir": "data",
        "listen": own, "advertise": own, "members": members, "tls": tls, "settings": setup.settings,
        "raft": {"heartbeat_ms": 100 * slow, "election_min_ms": 600 * slow, "election_max_ms": 1200 * slow},
    });
    if setup.machines.have_second_links {
        config["second_ip"] = json!(second_ip(controller_ip(index)));
    }
    config
}

/// The pools that agents are configured with.
fn pools() -> serde_json::Value {
    json!({"default": format!("../{POOL}")})
}

/// The networks that the agent with the address `ip` is configured with.
fn networks(ip: Ipv4Addr) -> serde_json::Value {
    json!({"vxlan": {"address": ip, "dev": "eth0"}})
}

fn agent_config(
    index: usize,
    ip: Ipv4Addr,
    tls: &TlsFiles,
    images: &Path,
    setup: &Setup,
) -> serde_json::Value {
    let own = format!("{ip}:{AGENT_PORT}");
    let (pools, networks) = match index + 1 < setup.hosts {
        true => (pools(), networks(ip)),
        false => (json!({}), json!({})),
    };
    let mut config = json!({
        "cluster_id": CLUSTER_ID, "name": host_name(index), "data_dir": "data", "listen": own, "advertise": own,
        "migration_ip": ip, "controllers": controller_addrs(), "images_dir": images,
        "vmm": VMM, "tls": tls, "memory_mib": setup.host_memory_mib, "cpus": 8, "pools": pools, "networks": networks,
    });
    if setup.machines.have_second_links {
        config["second_ip"] = json!(second_ip(ip));
    }
    if let Some(sandbox) = setup.sandbox {
        config["sandbox"] = sandbox.into();
    }
    config
}

fn write_config(process: &ClusterProcess, config: &serde_json::Value) -> Result<()> {
    let text = serde_json::to_vec_pretty(config)?;
    ensure!(
        !process.dir.join("config.json").exists(),
        "every process is configured once"
    );
    fs::write(process.dir.join("config.json"), text)
        .with_context(|| format!("configuring {}", process.dir.display()))
}

fn daemon_command(program: &Path, process: &ClusterProcess) -> Command {
    let [config, log] = ["config.json", "log"].map(|file| process.dir.join(file));
    command_of(program, &config, &log, &process.points)
}

fn command_of(program: &Path, config: &Path, log: &Path, points: &Points) -> Command {
    let log = File::options()
        .create(true)
        .append(true)
        .open(log)
        .expect("a log can be opened");
    let mut command = Command::new(program);
    command.arg("--config").arg(config);
    command.env("DROVER_POINTS_DIR", points.dir());
    command
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::null())
        .stderr(log);
    command
}
