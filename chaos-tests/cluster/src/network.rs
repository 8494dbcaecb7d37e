//! One network namespace for each controller and host, all on one bridge, with links that tests cut and heal.
//!
//! A namespace is made by a thread that leaves its own and is kept by a file descriptor only: no name, no mount, so
//! nothing can be left behind. `ip` gets it as `/proc/<this process>/fd/<n>`.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsFd, AsRawFd};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn, recv, sendto, setsockopt, socket,
    sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};

use crate::delay_line::DelayLine;
use crate::privileges::Privileges;
use crate::process::{enter_namespace, leave_namespaces};

/// The address of the bridge, where tests run.
pub const HUB_IP: Ipv4Addr = Ipv4Addr::new(10, 213, 0, 1);

/// One of a machine's two links. Each link has a bridge and a subnet of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    /// `eth0`, which every machine has.
    First,
    /// `eth1`; see [`Network::add_second_links`].
    Second,
}

/// The address on the second link of the machine that has `ip` on the first.
pub fn second_ip(ip: Ipv4Addr) -> Ipv4Addr {
    let [first, second, _, machine] = ip.octets();
    Ipv4Addr::new(first, second, 1, machine)
}

/// A network namespace, gone with the last process in it once this is dropped.
pub struct Namespace {
    file: File,
    /// The user namespace that owns it. `None`: the machine's own.
    users: Option<File>,
}

impl Namespace {
    fn new() -> Result<Self> {
        // A thread of its own: only the calling thread changes its namespace.
        let made = std::thread::spawn(|| -> Result<File> {
            unshare(CloneFlags::CLONE_NEWNET).context("making a network namespace (needs root)")?;
            File::open("/proc/thread-self/ns/net").context("opening the new network namespace")
        });
        let file = made.join().expect("the thread only makes two system calls")?;
        let namespace = Self { file, users: None };
        namespace.ip("link set lo up")?;
        Ok(namespace)
    }

    /// A namespace that belongs to a new user namespace, in which root appears as `user`.
    fn for_user(user: u32) -> Result<Self> {
        // A process with several threads cannot create a user namespace. This one waits for its input.
        let mut command = Command::new("cat");
        command.stdin(Stdio::piped());
        leave_namespaces(&mut command, CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET);
        let mut holder = command.spawn().context("making a user namespace")?;
        let folder = format!("/proc/{}", holder.id());
        let open = || -> std::io::Result<Self> {
            for map in ["uid_map", "gid_map"] {
                fs::write(format!("{folder}/{map}"), format!("{user} 0 1\n"))?;
            }
            Ok(Self {
                file: File::open(format!("{folder}/ns/net"))?,
                users: Some(File::open(format!("{folder}/ns/user"))?),
            })
        };
        let opened = open();
        holder.kill()?;
        holder.wait()?;
        let namespace = opened.context("mapping root into a user namespace")?;
        namespace.ip("link set lo up")?;
        Ok(namespace)
    }

    /// Lets `command` start inside the namespace with `privileges`, or as root if the namespace has no user.
    pub(crate) fn adopt_daemon(&self, command: &mut Command, privileges: Privileges) -> Result<()> {
        self.adopt(command)?;
        if let Some(users) = &self.users {
            privileges.apply(
                command,
                users.try_clone().context("copying a namespace's descriptor")?,
            );
        }
        Ok(())
    }

    /// Moves the calling thread, and the threads it starts from now on, into the namespace.
    pub fn enter(&self) -> Result<()> {
        setns(self.file.as_fd(), CloneFlags::CLONE_NEWNET).context("entering a network namespace")
    }

    /// Lets `command` start inside the namespace.
    pub fn adopt(&self, command: &mut Command) -> Result<()> {
        enter_namespace(
            command,
            self.file
                .try_clone()
                .context("copying a namespace's descriptor")?,
        );
        Ok(())
    }

    /// Whether `to` answers an ICMP echo request (RFC 792) from inside within `timeout`.
    pub fn ping(&self, to: Ipv4Addr, timeout: Duration) -> Result<bool> {
        let file = self
            .file
            .try_clone()
            .context("copying a namespace's descriptor")?;
        let pinger = std::thread::spawn(move || -> Result<bool> {
            setns(file.as_fd(), CloneFlags::CLONE_NEWNET).context("entering a network namespace")?;
            let socket = socket(
                AddressFamily::Inet,
                SockType::Raw,
                SockFlag::empty(),
                SockProtocol::Icmp,
            )?;
            let wait = TimeVal::milliseconds(i64::try_from(timeout.as_millis())?);
            setsockopt(&socket, sockopt::ReceiveTimeout, &wait)?;
            // Type 8, code 0, the checksum of it, identifier and number 1.
            let request = [8, 0, 0xf7, 0xfd, 0, 1, 0, 1];
            let destination = SockaddrIn::from(SocketAddrV4::new(to, 0));
            sendto(socket.as_raw_fd(), &request, &destination, MsgFlags::empty())?;
            let deadline = Instant::now() + timeout;
            while Instant::now() < deadline {
                let mut packet = [0; 128];
                match recv(socket.as_raw_fd(), &mut packet, MsgFlags::empty()) {
                    // An IP header of 20 bytes; then type 0: the answer.
                    Ok(28..) if packet[12..16] == to.octets() && packet[20] == 0 => return Ok(true),
                    Ok(_) | Err(Errno::EAGAIN) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            Ok(false)
        });
        pinger.join().expect("the thread makes system calls only")
    }

    /// The name by which `ip` finds the namespace.
    fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd())
    }

    /// Runs `ip` with these words inside.
    fn ip(&self, words: &str) -> Result<()> {
        self.tool("ip", &words.split(' ').collect::<Vec<_>>())
    }

    /// What a program inside prints, even if it fails.
    pub fn output(&self, program: &str, arguments: &[&str]) -> Result<String> {
        Ok(String::from_utf8_lossy(&self.run(program, arguments)?.stdout).into_owned())
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<Output> {
        let mut command = Command::new(program);
        command.args(arguments);
        self.adopt(&mut command)?;
        command.output().with_context(|| format!("starting {program}"))
    }

    fn tool(&self, program: &str, arguments: &[&str]) -> Result<()> {
        let output = self.run(program, arguments)?;
        if !output.status.success() {
            bail!(
                "{program} {arguments:?}: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        Ok(())
    }
}

/// One controller's or host's end of the network.
pub struct Endpoint {
    /// The namespace of its processes.
    pub namespace: Namespace,
    /// Its address.
    pub ip: Ipv4Addr,
    /// The bridge's end of its link.
    port: String,
    /// The same for its second link, if it has one.
    second_port: Option<String>,
}

/// An endpoint behind a delay line: `br0 ── TAP ┄ delay ┄ TAP ── second bridge ── port`. Dropping it connects the port to
/// `br0` again.
pub struct Delayed<'a> {
    hub: &'a Namespace,
    port: &'a str,
    bridge: String,
    _line: DelayLine,
}

impl Drop for Delayed<'_> {
    fn drop(&mut self) {
        let (port, bridge) = (self.port, &self.bridge);
        for words in [
            format!("link set {port} master br0"),
            format!("link del {bridge}"),
        ] {
            if let Err(error) = self.hub.ip(&words) {
                eprintln!("removing a delay line: {error:#}");
            }
        }
    }
}

/// The bridge and everything that is connected to it.
pub struct Network {
    hub: Namespace,
    endpoints: Vec<Endpoint>,
}

impl Network {
    /// A bridge with one namespace for each of `ips`, and moves the calling thread to the bridge, so that it and the threads
    /// it starts reach all of them.
    pub fn new(ips: &[Ipv4Addr]) -> Result<Self> {
        Self::for_user(ips, None)
    }

    /// Like [`Network::new`], for daemons that run as `user`. `None`: as root.
    pub(crate) fn for_user(ips: &[Ipv4Addr], user: Option<u32>) -> Result<Self> {
        let hub = Namespace::new()?;
        // Without an address of its own the bridge uses a port's, and changes it when ports come and go.
        hub.ip("link add br0 address 02:00:00:00:00:01 type bridge")?;
        hub.ip(&format!("addr add {HUB_IP}/24 dev br0"))?;
        hub.ip("link set br0 up")?;
        let mut network = Self {
            hub,
            endpoints: Vec::new(),
        };
        for (number, ip) in ips.iter().enumerate() {
            let namespace = user.map_or_else(Namespace::new, Namespace::for_user)?;
            let port = format!("port{number}");
            let inside = namespace.path();
            network.hub.ip(&format!(
                "link add {port} type veth peer name eth0 netns {inside}"
            ))?;
            network.hub.ip(&format!("link set {port} master br0"))?;
            network.hub.ip(&format!("link set {port} up"))?;
            namespace.ip(&format!("addr add {ip}/24 dev eth0"))?;
            namespace.ip("link set eth0 up")?;
            network.endpoints.push(Endpoint {
                namespace,
                ip: *ip,
                port,
                second_port: None,
            });
        }
        network.hub.enter()?;
        Ok(network)
    }

    /// Connects every endpoint to a second bridge, with its [`second_ip`].
    pub fn add_second_links(&mut self) -> Result<()> {
        self.hub
            .ip("link add br1 address 02:00:00:00:01:01 type bridge")?;
        self.hub
            .ip(&format!("addr add {}/24 dev br1", second_ip(HUB_IP)))?;
        self.hub.ip("link set br1 up")?;
        for (number, endpoint) in self.endpoints.iter_mut().enumerate() {
            let (port, inside) = (format!("second{number}"), endpoint.namespace.path());
            self.hub.ip(&format!(
                "link add {port} type veth peer name eth1 netns {inside}"
            ))?;
            self.hub.ip(&format!("link set {port} master br1"))?;
            self.hub.ip(&format!("link set {port} up"))?;
            let address = second_ip(endpoint.ip);
            endpoint
                .namespace
                .ip(&format!("addr add {address}/24 dev eth1"))?;
            endpoint.namespace.ip("link set eth1 up")?;
            endpoint.second_port = Some(port);
        }
        Ok(())
    }

    /// The endpoint of number `index`, in the order given to [`Network::new`].
    pub fn endpoint(&self, index: usize) -> &Endpoint {
        &self.endpoints[index]
    }

    /// Disconnects all links of an endpoint.
    pub fn unplug(&self, index: usize) {
        self.set_links(index, false);
    }

    /// Undoes [`Network::unplug`].
    pub fn plug(&self, index: usize) {
        self.set_links(index, true);
    }

    fn set_links(&self, index: usize, is_plugged: bool) {
        self.set_link(index, Link::First, is_plugged);
        if self.endpoints[index].second_port.is_some() {
            self.set_link(index, Link::Second, is_plugged);
        }
    }

    /// Connects or disconnects one link of an endpoint.
    pub fn set_link(&self, index: usize, link: Link, is_plugged: bool) {
        let endpoint = &self.endpoints[index];
        let port = match link {
            Link::First => &endpoint.port,
            Link::Second => endpoint.second_port.as_ref().expect("there are second links"),
        };
        let state = if is_plugged { "up" } else { "down" };
        self.hub
            .ip(&format!("link set {port} {state}"))
            .expect("a port that exists can be set up and down");
    }

    /// Limits what an endpoint sends with a token bucket of `mbit_s` (tc-tbf(8)). A bucket of 256 KiB lets whole segments
    /// through that the sender's kernel has not cut yet.
    pub fn shape(&self, index: usize, mbit_s: u32) {
        // The queue holds a burst in addition to the latency, so a burst is at most an eighth of a second. At 1 Mbit/s,
        // 256 KiB would delay every packet by two seconds.
        let burst_kib = mbit_s.saturating_mul(16).min(256);
        let words =
            format!("qdisc replace dev eth0 root tbf burst {burst_kib}kb latency 50ms rate {mbit_s}mbit");
        let words: Vec<&str> = words.split(' ').collect();
        self.endpoints[index]
            .namespace
            .tool("tc", &words)
            .expect("tc takes a token bucket");
    }

    /// Undoes [`Network::shape`].
    pub fn unshape(&self, index: usize) {
        self.endpoints[index]
            .namespace
            .tool("tc", &["qdisc", "del", "dev", "eth0", "root"])
            .expect("tc removes the token bucket");
    }

    /// Adds `round_trip` to all traffic of an endpoint, half in each direction, until the result is dropped.
    pub fn delay(&self, index: usize, round_trip: Duration) -> Result<Delayed<'_>> {
        let [near, far, bridge] = ["near", "far", "line"].map(|name| format!("{name}{index}"));
        let line = self.in_hub(|| DelayLine::start([near.as_str(), far.as_str()], round_trip / 2))?;
        self.hub.ip(&format!("link add {bridge} up type bridge"))?;
        let delayed = Delayed {
            hub: &self.hub,
            port: &self.endpoints[index].port,
            bridge,
            _line: line,
        };
        for words in [
            format!("link set {near} up"),
            format!("link set {far} up"),
            format!("link set {near} master br0"),
            format!("link set {far} master {}", delayed.bridge),
            format!("link set {} master {}", delayed.port, delayed.bridge),
        ] {
            self.hub.ip(&words)?;
        }
        Ok(delayed)
    }

    /// Does `work` in the bridge's namespace. The caller's thread may be in that of another cluster.
    fn in_hub<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let entered = || self.hub.enter().and_then(|()| work());
        std::thread::scope(|scope| scope.spawn(entered).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Bytes that an endpoint has sent, as the bridge counts them.
    pub fn bytes_sent(&self, index: usize) -> Result<u64> {
        let port = &self.endpoints[index].port;
        let read = || fs::read_to_string("/proc/thread-self/net/dev").context("reading the links' counters");
        let table = self.in_hub(read)?;
        received_by(&table, port).with_context(|| format!("no counter of {port} in {table:?}"))
    }

    /// From now on every packet between the two is dropped, old connections' packets too.
    pub fn cut_between(&self, one: usize, other: usize) {
        let ip = self.endpoints[other].ip;
        let peer = format!("{{ {ip}, {} }}", second_ip(ip));
        let rules = format!(
            "add table ip cut; add chain ip cut in {{ type filter hook input priority 0; }}; \
             add chain ip cut out {{ type filter hook output priority 0; }}; \
             add rule ip cut in ip saddr {peer} drop; add rule ip cut out ip daddr {peer} drop"
        );
        self.endpoints[one]
            .namespace
            .tool("nft", &[&rules])
            .expect("nft takes the rules");
    }

    /// Drops all packets that an endpoint sends; with `deaf` all that it receives instead.
    pub fn cut_one_way(&self, one: usize, deaf: bool) {
        let hook = if deaf { "input" } else { "output" };
        let rules = format!(
            "add table ip cut; add chain ip cut way {{ type filter hook {hook} priority 0; policy drop; }}; \
             add rule ip cut way ip saddr 127.0.0.0/8 accept"
        );
        self.endpoints[one]
            .namespace
            .tool("nft", &[&rules])
            .expect("nft takes the rules");
    }

    /// Drops the packets that other endpoints send to a TCP port of `one`, as a firewall does.
    pub fn block_port(&self, one: usize, port: u16) {
        let rules = format!(
            "add table ip cut; add chain ip cut in {{ type filter hook input priority 0; }}; \
             add rule ip cut in iifname != lo tcp dport {port} drop"
        );
        self.endpoints[one]
            .namespace
            .tool("nft", &[&rules])
            .expect("nft takes the rules");
    }

    /// Undoes every [`Network::cut_between`], [`Network::cut_one_way`] and [`Network::block_port`] of `one`. The rules of
    /// its agent stay.
    pub fn heal(&self, one: usize) {
        self.endpoints[one]
            .namespace
            .tool("nft", &["add table ip cut; delete table ip cut"])
            .expect("nft deletes the rules");
    }

    /// Gives an endpoint `address` ("10.77.0.9/24") in the guests' network of VXLAN `vni`, through its own tunnel that no agent manages:
    /// what it sends goes to all `peers`.
    pub fn join(&self, index: usize, vni: u32, address: &str, peers: &[usize]) {
        let Endpoint { namespace, ip, .. } = &self.endpoints[index];
        let tool = |program: &str, words: &str| {
            let words: Vec<&str> = words.split(' ').collect();
            namespace.tool(program, &words).expect("a tunnel can be made");
        };
        let tunnel = format!("type vxlan id {vni} dstport 4789 local {ip} dev eth0 nolearning");
        tool("ip", &format!("link add pinger {tunnel}"));
        // Agents drop what strangers send to a tunnel, at priority -300. Packets of this one have another port for that moment.
        let admit = format!(
            "table ip pinger {{
                chain hide {{ type filter hook input priority -301; ip saddr {ip} udp dport 4789 udp dport set 9; }}
                chain show {{ type filter hook input priority -299; ip saddr {ip} udp dport 9 udp dport set 4789; }}
            }}"
        );
        for peer in peers {
            let Endpoint {
                namespace, ip: to, ..
            } = &self.endpoints[*peer];
            namespace.tool("nft", &[&admit]).expect("rules can be added");
            tool(
                "bridge",
                &format!("fdb append 00:00:00:00:00:00 dev pinger dst {to}"),
            );
        }
        tool("ip", &format!("addr add {address} dev pinger"));
        tool("ip", "link set pinger mtu 1450 up");
    }
}

/// The bytes that `port` has received, from the table of `/proc/<pid>/net/dev` (proc(5)).
fn received_by(table: &str, port: &str) -> Option<u64> {
    table
        .lines()
        .find_map(|line| line.trim_start().strip_prefix(port)?.strip_prefix(':'))?
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ports_counter_is_found_by_its_whole_name() {
        let table = "Inter-|   Receive\n face |bytes packets\n  br0: 5 1\nport10: 70 1 0\n port1:12345 9 0\n";
        assert_eq!(received_by(table, "port1"), Some(12345));
        assert_eq!(received_by(table, "port10"), Some(70));
        assert_eq!(received_by(table, "port2"), None);
    }
}
