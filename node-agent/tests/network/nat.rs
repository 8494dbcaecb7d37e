//! Tests a NAT network across two hosts. The guest is a network namespace. Like a VMM, a relay copies frames between the
//! guest's TAP and the agent's TAP. A simulated migration switches the relay to the other host's TAP.
//!
//! ```text
//!   guest's namespace ── relay ──┬─ host1: the gateway host ─┐
//!                                └─ host2 ───────────────────┴─ this namespace: the LAN, with a server
//! ```

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use drover_capabilities::{Capability, require};
use drover_node_agent::network::{Networks, tap};
use drover_node_agent::vmm::id::VmmId;
use drover_proto::v1::{Network, NetworkKind, NetworkPeers, VmDesired, VmNic, VmSpec};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde_json::json;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::support::*;

const SERVER: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 100);
const GUEST: &str = "10.70.0.5";
const MOVES: u64 = 10;
/// Number of echoes awaited after each migration, to prove that the connection is alive.
const ECHOES: u64 = 20;
/// Poll timeout after which the relay checks whether the NIC has moved to another host.
const GLANCE: Duration = Duration::from_millis(20);

pub fn nat() -> Network {
    let mut network = Network {
        name: "nat0".into(),
        nat: true,
        vni: 8,
        port: 4789,
        mtu: 1400,
        subnet: "10.70.0.0/24".into(),
        gateway: "10.70.0.1".into(),
        dns: vec!["10.0.0.53".into()],
        guarded: true,
        ..Network::default()
    };
    network.set_kind(NetworkKind::Vxlan);
    network
}

fn vm5() -> VmDesired {
    let nic = VmNic {
        network: "nat0".into(),
        mac: "52:54:00:00:00:05".into(),
        ip: GUEST.into(),
        ..VmNic::default()
    };
    VmDesired {
        spec: Some(VmSpec {
            nics: vec![nic],
            ..VmSpec::default()
        }),
        networks: vec![nat()],
        ..VmDesired::default()
    }
}

/// A command for a test host.
enum Order {
    /// Attach the VM's run with this epoch, and return its open TAP.
    Attach(u64, mpsc::Sender<File>),
    /// Detach the run with this epoch.
    Detach(u64),
    /// Return the addresses that the run's guest was seen to use.
    Seen(u64, mpsc::Sender<BTreeMap<String, Vec<String>>>),
}

/// Runs an agent's networks in the namespace of `pid` until the test ends.
fn host(pid: u32, number: u8) -> UnboundedSender<Order> {
    let (orders, mut inbox) = unbounded_channel();
    std::thread::spawn(move || {
        enter(pid);
        ip("link set lo up");
        ip(&format!("addr add 10.0.0.{number}/24 dev eth0"));
        ip("link set eth0 up");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(async {
            let config = config(
                &format!("host{number}"),
                &json!({"vxlan": {"address": format!("10.0.0.{number}")}}),
            );
            let networks = Networks::new(&config).await;
            assert_eq!(networks.support().nat, "ok");
            networks.set_peers(&[NetworkPeers {
                network: "nat0".into(),
                addresses: vec![format!("10.0.0.{}", 3 - number)],
                ..NetworkPeers::default()
            }]);
            if number == 1 {
                networks.set_gateways(&[nat()]);
            }
            let obey = async {
                while let Some(order) = inbox.recv().await {
                    match order {
                        Order::Attach(epoch, answer) => {
                            let key = VmmId::start("vm5", epoch);
                            let nics = networks.attach(&key, &vm5(), false).await.unwrap();
                            answer.send(tap::open(&nics[0].tap, false).unwrap()).unwrap();
                        }
                        Order::Detach(epoch) => networks.detach(&VmmId::start("vm5", epoch)),
                        Order::Seen(epoch, answer) => {
                            let nics = networks.nics_of(&VmmId::start("vm5", epoch));
                            answer.send(networks.guest_addresses(&nics)).unwrap();
                        }
                    }
                }
            };
            tokio::join!(networks.run(), obey);
        });
    });
    orders
}

/// Sends a command to a test host, and waits for the answer.
fn ask<T>(host: &UnboundedSender<Order>, order: impl FnOnce(mpsc::Sender<T>) -> Order) -> T {
    let (answer, answered) = mpsc::channel();
    assert!(host.send(order(answer)).is_ok(), "the host is gone");
    answered.recv_timeout(PATIENCE).expect("the host does not answer")
}

/// Relays frames between the guest's own device and the TAP on its current host.
pub fn relay(guest: File, nic: Arc<Mutex<File>>) {
    let carry = |mut from: &File, mut to: &File| {
        let mut frame = [0; 2048];
        while let Ok(bytes @ 1..) = from.read(&mut frame) {
            // Frames that the device cannot accept are dropped.
            let _ = to.write(&frame[..bytes]);
        }
    };
    std::thread::spawn(move || {
        loop {
            let nic = nic.lock().unwrap().try_clone().unwrap();
            let mut ends = [&guest, &nic].map(|end| PollFd::new(end.as_fd(), PollFlags::POLLIN));
            if poll(&mut ends, PollTimeout::try_from(GLANCE).unwrap()).unwrap() > 0 {
                carry(&guest, &nic);
                carry(&nic, &guest);
            }
        }
    });
}

/// Runs a DHCP client that configures the interface, and returns the settings that it received.
fn ask_for_an_address() -> String {
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("script");
    let told = folder.path().join("told");
    let text = format!(
        "#!/bin/sh\n[ \"$1\" = bound ] || exit 0\nset -e\nip addr add $ip/$mask dev $interface\nip link set $interface mtu $mtu\n\
         ip route add default via $router\necho \"$ip/$mask $router $dns $hostname $mtu\" > {}\n",
        told.display()
    );
    std::fs::write(&script, text).unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
    let client = Command::new("busybox")
        .args(["udhcpc", "-i", "eth0", "-f", "-n", "-q", "-t", "30", "-T", "1"])
        .args(["-O", "mtu", "-O", "hostname", "-s"])
        .arg(&script)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&client.stderr);
    assert!(client.status.success(), "{said}");
    std::fs::read_to_string(told).unwrap()
}

/// Sends numbers to the server for as long as the test runs, and counts those that come back in their order.
fn talk(to: (Ipv4Addr, u16), echoes: &AtomicU64) {
    let mut stream = TcpStream::connect(to).unwrap();
    for number in 1_u64.. {
        let mut echo = [0; 8];
        if stream
            .write_all(&number.to_be_bytes())
            .and_then(|()| stream.read_exact(&mut echo))
            .is_err()
        {
            return;
        }
        assert_eq!(u64::from_be_bytes(echo), number);
        echoes.store(number, Ordering::SeqCst);
    }
}

/// Waits for `more` further echoes.
fn heard(echoes: &AtomicU64, more: u64, when: &str) {
    let (wanted, deadline) = (echoes.load(Ordering::SeqCst) + more, Instant::now() + PATIENCE);
    while echoes.load(Ordering::SeqCst) < wanted {
        assert!(Instant::now() < deadline, "the connection is dead {when}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn gateway_and_tap_macs_are_restored_after_an_external_change() {
    in_namespace(async || {
        ip("link set lo up");
        let networks = Networks::new(&config("host1", &json!({"vxlan": {"address": "127.0.0.1"}}))).await;
        networks.set_gateways(&[nat()]);
        let nics = networks.attach(&VmmId::start("vm5", 1), &vm5(), false).await;
        let addresses = ip("-brief -4 address");
        let gateway = addresses.lines().find(|line| line.starts_with("dv")).unwrap();
        for device in [gateway.split('@').next().unwrap(), &nics.unwrap()[0].tap] {
            let mac = || {
                let link = ip(&format!("-brief link show {device}"));
                link.split_whitespace().nth(2).unwrap().to_owned()
            };
            let own = mac();
            ip(&format!("link set {device} address 02:00:00:00:00:99"));
            assert_ne!(mac(), own);
            settled(&networks, || mac() == own).await;
        }
    });
}

#[test]
fn dhcp_guest_keeps_its_outbound_connection_across_ten_migrations() {
    if !require(&[Capability::Busybox]) {
        return;
    }
    in_namespace(async || {
        let places = [Namespace::new(), Namespace::new(), Namespace::new()];
        ip("link add lan type bridge forward_delay 0");
        ip(&format!("addr add {SERVER}/24 dev lan"));
        ip("link set lan up");
        for (port, place) in ["port1", "port2"].iter().zip(&places) {
            ip(&format!(
                "link add {port} type veth peer name eth0 netns {}",
                place.pid()
            ));
            ip(&format!("link set {port} master lan up"));
        }
        let hosts = [host(places[0].pid(), 1), host(places[1].pid(), 2)];
        let server = TcpListener::bind((SERVER, 0)).unwrap();
        let address = (SERVER, server.local_addr().unwrap().port());

        // The guest starts on host2, so that its packets go through the tunnel at once.
        let nic = Arc::new(Mutex::new(ask(&hosts[1], |answer| Order::Attach(1, answer))));
        let (guest, echoes) = (places[2].pid(), Arc::new(AtomicU64::new(0)));
        let (counted, end) = (echoes.clone(), nic.clone());
        let (tell, told) = mpsc::channel();
        std::thread::spawn(move || {
            enter(guest);
            let own = tap::open("eth0", false).unwrap();
            ip("link set eth0 address 52:54:00:00:00:05 up");
            relay(own, end);
            tell.send(ask_for_an_address()).unwrap();
            talk(address, &counted);
        });
        let lease = told
            .recv_timeout(PATIENCE)
            .expect("no answer to its DHCP requests");
        assert_eq!(lease.trim(), "10.70.0.5/24 10.70.0.1 10.0.0.53 vm5 1400");
        let (mut stream, client) = server.accept().unwrap();
        assert_eq!(
            client.ip(),
            Ipv4Addr::new(10, 0, 0, 1),
            "it comes by the gateway host"
        );
        std::thread::spawn(move || {
            let mut number = [0; 8];
            while stream.read_exact(&mut number).is_ok() && stream.write_all(&number).is_ok() {}
        });

        let deadline = Instant::now() + PATIENCE;
        loop {
            let seen = ask(&hosts[1], |answer| Order::Seen(1, answer));
            if seen
                .get("52:54:00:00:00:05")
                .is_some_and(|seen| seen.iter().any(|ip| ip == GUEST))
            {
                break;
            }
            assert!(Instant::now() < deadline, "its address is not seen: {seen:?}");
            std::thread::sleep(GLANCE);
        }

        let everybody = [0xff; 6];
        let mac = [0x52, 0x54, 0, 0, 0, 5];
        for at in 1..=MOVES {
            heard(&echoes, ECHOES, "before its move");
            let (from, to) = (&hosts[usize::from(at % 2 == 1)], &hosts[usize::from(at % 2 == 0)]);
            let there = ask(to, |answer| Order::Attach(at + 1, answer));
            // Announce the new location of the guest's MAC by reverse ARP, as a VMM does.
            let mut announcement = vec![0; VNET_HEADER];
            announcement.extend(everybody.iter().chain(&mac));
            announcement.extend([0x80, 0x35, 0, 1, 8, 0, 6, 4, 0, 3]);
            announcement.extend(mac.iter().chain(&[0; 4]).chain(&mac).chain(&[0; 4]));
            announcement.resize(VNET_HEADER + 60, 0);
            *nic.lock().unwrap() = there.try_clone().unwrap();
            (&there).write_all(&announcement).unwrap();
            assert!(from.send(Order::Detach(at)).is_ok());
            heard(&echoes, ECHOES, "after its move");
        }
    });
}
