//! Helpers for the network tests: namespaces, a host's configuration, and a guest's end of a TAP.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use drover_capabilities::{Capability, require};
use drover_node_agent::Config;
use drover_node_agent::network::plan::Nic;
use drover_node_agent::network::{Networks, tap};
use drover_node_agent::vmm::id::VmmId;
use drover_proto::v1::{Network, NetworkKind, VmDesired, VmNic, VmSpec};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{SigSet, Signal};
use serde_json::json;

/// Timeout for every wait in a test.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// Size of the virtio-net header before each frame, in bytes.
pub const VNET_HEADER: usize = 10;
pub const EVERYBODY: [u8; 6] = [0xff; 6];
pub const ARP: u16 = 0x0806;
pub const IPV4: u16 = 0x0800;
/// The Ethernet type for local experiments (IEEE 802), which the kernel never sends.
pub const LOCAL: u16 = 0x88b5;

/// Runs `test` on a thread in a network namespace of its own.
pub fn in_namespace<T: Send + 'static>(test: impl AsyncFnOnce() -> T + Send + 'static) -> Option<T> {
    if !require(&[
        Capability::Namespaces,
        Capability::Tun,
        Capability::Ip,
        Capability::Nft,
    ]) {
        return None;
    }
    let thread = std::thread::spawn(|| {
        // Block SIGCHLD in this thread, or the exit of a cancelled `nft` would interrupt the test's polls and reads.
        SigSet::from(Signal::SIGCHLD).thread_block().unwrap();
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        ip("link set lo up");
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(test())
    });
    match thread.join() {
        Ok(result) => Some(result),
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

pub fn ip(words: &str) -> String {
    tool("ip", words)
}

pub fn tool(program: &str, words: &str) -> String {
    let output = Command::new(program).args(words.split(' ')).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {words}: {said}");
    String::from_utf8(output.stdout).unwrap()
}

pub fn devices() -> BTreeSet<String> {
    let shown = ip("-o link show");
    let name = |line: &str| {
        line.split(": ")
            .nth(1)
            .unwrap()
            .split('@')
            .next()
            .unwrap()
            .to_owned()
    };
    shown.lines().map(name).collect()
}

pub fn config(host: &str, networks: &serde_json::Value) -> Config {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.json");
    let config = json!({
        "cluster_id": "test", "name": host, "data_dir": "data", "listen": "127.0.0.1:0", "advertise": "127.0.0.1:0",
        "migration_ip": "127.0.0.1", "controllers": ["127.0.0.1:7001"], "images_dir": "images", "vmm": "vmm",
        "tls": {"ca": "ca.pem", "cert": "h.pem", "key": "h.key"}, "networks": networks,
    });
    std::fs::write(&path, config.to_string()).unwrap();
    Config::read(&path).unwrap()
}

pub fn network(name: &str) -> Network {
    let mut network = Network {
        name: name.into(),
        mtu: 1400,
        ..Network::default()
    };
    if name.starts_with("wide") {
        network.set_kind(NetworkKind::Vxlan);
        (network.vni, network.port) = (7, 4789);
    }
    if let Some(number) = name.strip_prefix("vlan") {
        (network.trunk, network.vlan) = ("lan".into(), number.parse().unwrap());
    }
    network.allow_spoofing = name == "free";
    network.guarded = true;
    network
}

pub fn mac(number: u8) -> [u8; 6] {
    [0x52, 0x54, 0, 0, 0, number]
}

/// A VM with a NIC in each of `networks`; `number` determines the first NIC's MAC and address.
pub fn desired(number: u8, networks: &[&str], with_ip: bool) -> VmDesired {
    let nic = |(at, name): (usize, &&str)| VmNic {
        network: (*name).to_owned(),
        mac: format!("52:54:00:00:{at:02x}:{number:02x}"),
        ip: if with_ip {
            format!("10.1.0.{number}")
        } else {
            String::new()
        },
        ..VmNic::default()
    };
    VmDesired {
        spec: Some(VmSpec {
            nics: networks.iter().enumerate().map(nic).collect(),
            ..VmSpec::default()
        }),
        networks: networks.iter().map(|name| network(name)).collect(),
        ..VmDesired::default()
    }
}

pub fn key(number: u8) -> VmmId {
    VmmId::start(&format!("vm{number}"), 1)
}

/// A guest's end of its TAP.
pub struct Guest {
    pub tap: File,
    pub mac: [u8; 6],
}

impl Guest {
    pub fn open(nic: &Nic) -> Self {
        Self {
            tap: tap::open(&nic.tap, nic.several).unwrap(),
            mac: nic.mac,
        }
    }

    /// Sends ARP requests until `other` receives one, because a newly opened bridge port does not forward at once.
    pub fn meet(&mut self, other: &mut Self, ip: [u8; 4]) {
        let deadline = Instant::now() + PATIENCE;
        let mut hello = arp(1, self.mac, ip);
        while !other.has_frame(Duration::from_millis(50)) {
            assert!(Instant::now() < deadline, "nothing is heard");
            self.send(EVERYBODY, ARP, &hello);
        }
        hello.extend(b"ready");
        self.send(EVERYBODY, ARP, &hello);
        other.until(b"ready");
    }

    pub fn has_frame(&self, within: Duration) -> bool {
        let mut fds = [PollFd::new(self.tap.as_fd(), PollFlags::POLLIN)];
        poll(&mut fds, PollTimeout::try_from(within).unwrap()).unwrap() == 1
    }

    /// Sends a frame from `source`.
    pub fn send_from(&mut self, source: [u8; 6], to: [u8; 6], kind: u16, payload: &[u8]) {
        let mut frame = vec![0; VNET_HEADER];
        frame.extend(to);
        frame.extend(source);
        frame.extend(kind.to_be_bytes());
        frame.extend(payload);
        frame.resize(frame.len().max(VNET_HEADER + 60), 0);
        self.tap.write_all(&frame).unwrap();
    }

    pub fn send(&mut self, to: [u8; 6], kind: u16, payload: &[u8]) {
        self.send_from(self.mac, to, kind, payload);
    }

    /// Receives the next frame as (source MAC, EtherType, payload).
    pub fn any(&mut self) -> ([u8; 6], u16, Vec<u8>) {
        assert!(self.has_frame(PATIENCE), "no frame came");
        let mut buffer = [0; 2048];
        let bytes = self.tap.read(&mut buffer).unwrap();
        let frame = &buffer[VNET_HEADER..bytes];
        let source: [u8; 6] = frame[6..12].try_into().unwrap();
        let kind = u16::from_be_bytes([frame[12], frame[13]]);
        (source, kind, frame[14..].to_vec())
    }

    /// The next frame from another guest.
    pub fn next(&mut self) -> ([u8; 6], u16, Vec<u8>) {
        loop {
            let frame = self.any();
            // Skip frames that the host's kernel itself sends on the TAP.
            if frame.0[0] == mac(0)[0] {
                return frame;
            }
        }
    }

    /// All frames up to the first whose payload contains `mark`.
    pub fn until(&mut self, mark: &[u8]) -> Vec<([u8; 6], u16, Vec<u8>)> {
        let mut frames = Vec::new();
        loop {
            let frame = self.next();
            let last = frame.2.windows(mark.len()).any(|part| part == mark);
            frames.push(frame);
            if last {
                return frames;
            }
        }
    }
}

/// Builds an ARP request from `mac` and `ip`, with the hardware type `hardware`.
pub fn arp(hardware: u16, mac: [u8; 6], ip: [u8; 4]) -> Vec<u8> {
    let mut arp = Vec::from(hardware.to_be_bytes());
    arp.extend([8, 0, 6, 4, 0, 1]);
    arp.extend(mac);
    arp.extend(ip);
    arp.extend([0, 0, 0, 0, 0, 0, 10, 1, 0, 99]);
    arp
}

/// An IPv4 packet with a UDP datagram. It is well-formed, because a bridge may inspect it (br_netfilter).
pub fn udp(source: [u8; 4], from: u16, to: u16) -> Vec<u8> {
    udp_to(source, Ipv4Addr::BROADCAST, from, to)
}

pub fn udp_to(source: [u8; 4], destination: Ipv4Addr, from: u16, to: u16) -> Vec<u8> {
    let mut packet = vec![0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0, 0];
    packet.extend(source);
    packet.extend(destination.octets());
    let words = packet
        .chunks(2)
        .map(|word| u32::from(word[0]) << 8 | u32::from(word[1]));
    let sum: u32 = words.sum();
    let checksum = !u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap();
    packet[10..12].copy_from_slice(&checksum.to_be_bytes());
    packet.extend(from.to_be_bytes());
    packet.extend(to.to_be_bytes());
    packet.extend([0, 8, 0, 0]);
    packet
}

/// Waits until `done`, without running the reconcile loop.
pub async fn until(what: &str, done: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !done() {
        assert!(Instant::now() < deadline, "{what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Runs the reconcile loop until `done`.
pub async fn settled(networks: &Networks, done: impl Fn() -> bool) {
    let wait = async {
        while !done() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        () = networks.run() => unreachable!("kept for ever"),
        waited = tokio::time::timeout(PATIENCE, wait) => waited.unwrap_or_else(|_| panic!("there is {:?}", devices())),
    }
}

/// A network namespace, kept alive by a sleeping process until the test ends.
pub struct Namespace(Child);

impl Namespace {
    pub fn new() -> Self {
        let sleeper = Command::new("unshare").args(["--net", "sleep", "600"]).spawn();
        let made = Self(sleeper.unwrap());
        let of = |who: &str| std::fs::read_link(format!("/proc/{who}/ns/net")).unwrap();
        let (own, deadline) = (of("thread-self"), Instant::now() + PATIENCE);
        while of(&made.pid().to_string()) == own {
            assert!(Instant::now() < deadline, "it makes no namespace");
            std::thread::yield_now();
        }
        made
    }

    pub fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Moves this thread into the namespace of a process.
pub fn enter(pid: u32) {
    let namespace = File::open(format!("/proc/{pid}/ns/net")).unwrap();
    nix::sched::setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
}
