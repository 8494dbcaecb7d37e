//! NICs on real KVM: the probe guest answers echoes through a tap, moves, freezes, is taken over, and the outside watches.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::{OutcomeRequest, StartOutgoingRequest, VmmState};
use drover_proto::{Code, LOCAL_PREFIX};
use drover_vmm::devices::virtio::net::tap::{EarlyOpen, Tap};
use drover_vmm::devices::virtio::net::{FRAME_BYTES_MAX, Net, NetBackend};
use drover_vmm::machine::Machine;
use drover_vmm::run::gate::LeasedResource;
use drover_vmm::sys::time::NS_PER_S;
use serde_json::json;
use vmm_sys_util::epoll::EpollEvent;

use crate::common::{
    World, assert_intact, await_console, await_info, await_state, grant, grant_for, has_seconds, incoming_by,
    listen_addr, seconds, send_by, text,
};
use crate::driver::{DATA, Rig, Ring};
use crate::lan;
use crate::lan::{Echo, Outside, Pinger, await_learned, ip, tap, tap_of_queues};

const CMDLINE: &str = "own=16M hot=4M rate=20000 net=echo ip=10.77.0.2";
const MAC: &str = "52:54:00:77:00:02";
const EVERY: Duration = Duration::from_millis(10);
/// So many that the kernel would not send all to one of two queues.
const FLOWS: u16 = 64;

fn with_nic(config: &mut serde_json::Value, tap: &str) {
    config["cmdline"] = CMDLINE.into();
    config["nics"] = json!([{"tap": tap, "mac": MAC}]);
}

fn outcome(source: &Machine, migration: &str, committed: bool) {
    let migration = migration.into();
    source.outcome(&OutcomeRequest { migration, committed }).unwrap();
}

/// A running guest on `tap1`, and a pinger whose echoes it answers.
fn answering(world: &World, every: Duration, burst: u32) -> (Arc<Machine>, Pinger) {
    tap("tap1");
    let machine = world.machine("host1", 1, |config| with_nic(config, "tap1"));
    grant(&machine);
    await_console(machine.console(), "probe up", has_seconds(1));
    let pinger = Pinger::start(every, burst);
    pinger.await_answers(20);
    (machine, pinger)
}

fn assert_alive(machine: &Machine) {
    let lines = seconds(&text(machine.console()), "t").len();
    let seen = await_console(machine.console(), "another line", has_seconds(lines + 2));
    assert_intact(&seen);
    assert!(seconds(&seen, "net_answered").is_sorted(), "{seen}");
}

#[test]
fn a_guest_answers_echoes_through_its_tap_and_interrupts_arrive() {
    needs_kvm!();
    needs_lan!();
    let world = World::new();
    let (machine, pinger) = answering(&world, 3 * EVERY, 1);
    // A slow guest gets one interrupt for many frames.
    for field in ["net_rx", "net_answered", "net_irqs"] {
        await_console(machine.console(), field, |seen| {
            seconds(seen, field).last() > Some(&20)
        });
    }
    // More than the guest's rings hold, as after a stall of the host.
    pinger.add_burst(150);
    pinger.await_answers(200);
    assert_alive(&machine);
    let outside = Outside::of(&pinger.stop());
    println!("{outside:?}\n{}", text(machine.console()));
    assert_eq!((outside.lost.as_slice(), outside.twice), ([].as_slice(), 0));
}

/// Moves the VM from `source` to a new VMM for the next epoch on the other host, with the other tap.
fn migrate(world: &World, source: &Arc<Machine>) -> Arc<Machine> {
    let epoch = source.config().epoch + 1;
    let (from, to, tap) =
        [("host2", "host1", "tap1"), ("host1", "host2", "tap2")][usize::from(epoch.is_multiple_of(2))];
    let id = format!("m{epoch}");
    let target = world.machine(to, epoch, |config| {
        with_nic(config, tap);
        incoming_by(config, &id, from);
    });
    send_by(source, &id, listen_addr(&target), to).unwrap();
    await_state(&target, VmmState::Ready);
    grant(&target);
    outcome(source, &id, true);
    assert_eq!(target.info().state(), VmmState::Running);
    target
}

fn blackout_us(machine: &Machine) -> u64 {
    let info = await_info(machine, "a receipt", |info| {
        info.migration.as_ref().is_some_and(|m| m.receipt.is_some())
    });
    info.migration
        .unwrap()
        .receipt
        .unwrap()
        .blackout_us
        .unwrap()
        .total
}

/// What was lost was lost in one piece for each move, and nothing came twice.
fn assert_lost_in_moves_only(echoes: &[Echo], moves: usize) -> Outside {
    let outside = Outside::of(echoes);
    println!("{outside:?}");
    assert!(outside.lost.len() <= moves, "{outside:?}");
    assert_eq!(outside.twice, 0, "{outside:?}");
    outside
}

#[test]
fn a_guest_that_moves_is_found_where_it_is_and_no_echo_is_lost_but_in_the_blackout() {
    needs_kvm!();
    needs_lan!();
    let world = World::new();
    let (mut machine, pinger) = answering(&world, EVERY, 1);
    tap("tap2");
    let (mut from, moves) = (0, 4);
    for _ in 0..moves {
        let target = migrate(&world, &machine);
        // The source is gone as its agent sees to it: its tap with it.
        machine = target;
        pinger.await_answers(30);
        let echoes = pinger.echoes();
        let answered = echoes.iter().rposition(|echo| !echo.back.is_empty()).unwrap();
        println!(
            "blackout {} us; from outside {:?}",
            blackout_us(&machine),
            Outside::of(&echoes[from..answered])
        );
        from = answered;
    }
    assert_alive(&machine);
    assert_lost_in_moves_only(&pinger.stop(), moves);
}

#[test]
fn a_guest_that_moves_under_many_frames_answers_each_whole_and_once() {
    needs_kvm!();
    needs_lan!();
    let world = World::new();
    let (mut machine, pinger) = answering(&world, Duration::from_millis(4), 24);
    tap("tap2");
    for _ in 0..2 {
        machine = migrate(&world, &machine);
        pinger.await_answers(200);
    }
    assert_alive(&machine);
    let outside = Outside::of(&pinger.stop());
    println!("{outside:?}");
    assert_eq!(outside.twice, 0, "{outside:?}");
}

#[test]
fn the_network_learns_where_a_guest_is_without_a_word_of_its_own() {
    needs_kvm!();
    needs_lan!();
    let world = World::new();
    tap("tap1");
    tap("tap2");
    let source = world.machine("host1", 1, |config| with_nic(config, "tap1"));
    grant(&source);
    await_learned(MAC, "tap1");
    await_console(source.console(), "probe up", has_seconds(1));
    let target = migrate(&world, &source);
    await_learned(MAC, "tap2");
    let seen = text(target.console());
    assert_eq!(seconds(&seen, "net_answered").last(), Some(&0), "{seen}");
}

#[test]
fn a_tap_of_several_queues_has_frames_for_each_pair_in_use_and_one_of_one_queue_for_the_first() {
    needs_lan!();
    for (make, mergeable) in [(tap_of_queues as fn(&str), 2), (tap, 1)] {
        make("tap1");
        let tap = Tap::find("tap1", EarlyOpen::Yes, 2).unwrap();
        await_frame(&tap);
        // Whom frames are for; nobody answers.
        ip(&format!("neigh replace 10.77.0.2 lladdr {MAC} dev br0"));
        for (turn, (pairs, ends)) in [(1, 1), (2, mergeable), (1, 1), (2, mergeable)]
            .into_iter()
            .enumerate()
        {
            let change = || tap.use_pairs(pairs).unwrap();
            // A VMM in its sandbox has only so many descriptors to open a tap by: what it had is enough.
            if turn < 2 {
                change()
            } else {
                without_opening(change)
            }
            tap.drop_pending();
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            for port in 1..=FLOWS {
                socket.send_to(&[0; 16], (lan::GUEST, port)).unwrap();
            }
            let come = [0, 1].map(|pair| flows(&tap, pair));
            let all: BTreeSet<u16> = come.iter().flatten().copied().collect();
            assert_eq!(all.len(), usize::from(FLOWS), "{mergeable}, {pairs}: {come:?}");
            let used = come.iter().filter(|come| !come.is_empty()).count();
            assert_eq!(used, ends, "{mergeable}, {pairs}: {come:?}");
            for pair in 0..pairs {
                tap.send(pair, &[0; 72]).unwrap();
            }
        }
        tap.release();
        assert!((0..2).all(|pair| tap.send(pair, &[0; 72]).is_err()));
        ip("link del tap1");
    }
}

/// Does something while this process can open nothing.
#[allow(unsafe_code, reason = "getrlimit and setrlimit, without a crate for them")]
fn without_opening(act: impl FnOnce()) {
    let mut before = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: writes one rlimit.
    let got = unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut before) };
    assert_eq!(got, 0);
    let limit = |soft| {
        let limit = libc::rlimit {
            rlim_cur: soft,
            ..before
        };
        // SAFETY: reads one rlimit.
        let set = unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) };
        assert_eq!(set, 0);
    };
    limit(0);
    act();
    limit(before.rlim_cur);
}

/// Waits for a frame, and returns how many ends of the tap's have one.
fn ready(tap: &Tap, patience_ms: i32) -> usize {
    tap.source(0)
        .wait(patience_ms, &mut [EpollEvent::default()])
        .unwrap()
}

/// Waits until the bridge has sent the tap something: asking for an address that nobody has is a frame for everybody.
fn await_frame(tap: &Tap) {
    let pinger = Pinger::start(EVERY, 1);
    assert_eq!(ready(tap, 60_000), 1);
    drop(pinger);
}

/// The ports to which a datagram came for this pair.
fn flows(tap: &Tap, pair: usize) -> Vec<u16> {
    let mut frame = [0; FRAME_BYTES_MAX];
    let mut ports = Vec::new();
    while let Ok(len) = tap.receive(pair, &mut frame) {
        // After the headers of virtio, Ethernet and IPv4, and the port that it is from.
        if len == 12 + 14 + 20 + 8 + 16 && frame[35] == 17 {
            ports.push(u16::from_be_bytes([frame[48], frame[49]]));
        }
    }
    ports
}

#[test]
fn what_came_to_a_tap_before_its_vm_did_is_passed_over() {
    needs_lan!();
    tap("tap1");
    let tap = Tap::find("tap1", EarlyOpen::Yes, 1).unwrap();
    let mut frame = [0; FRAME_BYTES_MAX];
    await_frame(&tap);
    assert!(tap.receive(0, &mut frame).unwrap() > 12);
    await_frame(&tap);
    ip("link set br0 down");
    tap.drop_pending();
    let none = tap.receive(0, &mut frame).unwrap_err();
    assert_eq!(none.kind(), std::io::ErrorKind::WouldBlock);
    tap.release();
    let closed = tap.receive(0, &mut frame).unwrap_err();
    assert_eq!(closed.kind(), std::io::ErrorKind::WouldBlock);
    assert!(
        tap.send(0, &frame[..72]).is_err(),
        "sent through a tap that was given back"
    );
    tap.acquire().unwrap();
    ip("link del tap1");
    // The worker must not be woken for ever by a tap that is gone.
    assert!(tap.receive(0, &mut frame).is_err());
    assert_eq!(ready(&tap, 0), 0);
}

#[test]
fn large_frames_pass_through_a_tap_in_both_directions() {
    needs_lan!();
    // Without a bridge and IPv6, the tap has no frames but the test's.
    ip("link del br0");
    ip("tuntap add tap1 mode tap vnet_hdr");
    let _ = std::fs::write("/proc/sys/net/ipv6/conf/tap1/disable_ipv6", "1");
    let tap = Arc::new(Tap::find("tap1", EarlyOpen::Yes, 1).unwrap());
    ip("link set tap1 mtu 65000 up");
    ip("addr add 10.77.0.1/24 dev tap1");
    ip(&format!("neigh replace 10.77.0.2 lladdr {MAC} dev tap1"));
    let mut rig = Rig::new(Arc::new(Net::new(tap.clone(), [2; 6], 65_000)));
    rig.start();
    let mut transmit = Ring::new(1);
    transmit.set_up(&rig);
    let socket = UdpSocket::bind("10.77.0.1:0").unwrap();
    socket.set_read_timeout(Some(crate::common::PATIENCE)).unwrap();
    let room = [(DATA, 5000, true), (DATA + 5000, 65_000, true)];
    for len in [20_000, 60_000, 100, 30_000] {
        let payload: Vec<u8> = (0..251).cycle().skip(len).take(len).collect();
        socket.send_to(&payload, (lan::GUEST, 7)).unwrap();
        rig.submit(&room);
        assert_eq!((ready(&tap, 60_000), rig.run()), (1, 1));
        let (_, bytes) = rig.used()[0];
        // Swapping MAC addresses, IP addresses and ports makes it an echo with the same checksums.
        let mut headers = rig.read(DATA, 50);
        for (at, width) in [(12, 6), (38, 4), (46, 2)] {
            headers[at..at + 2 * width].rotate_left(width);
        }
        rig.write(DATA, &headers);
        transmit.submit(&rig, 0, &[(DATA, 70, false), (DATA + 70, bytes - 70, false)]);
        assert_eq!(rig.run(), 1);
        let mut echo = vec![0; FRAME_BYTES_MAX];
        let echoed = socket.recv(&mut echo).unwrap();
        assert!(echo[..echoed] == payload, "{len}");
    }
    ip("link del tap1");
    rig.submit(&room);
    assert_eq!(
        (rig.run(), ready(&tap, 0)),
        (0, 0),
        "a deleted tap wakes no worker"
    );
}

#[test]
fn an_abort_after_the_pause_gives_the_source_its_tap_back() {
    needs_kvm!();
    needs_lan!();
    let world = World::new();
    let (source, pinger) = answering(&world, EVERY, 1);
    tap("tap2");
    let target = world.machine("host2", 2, |config| {
        with_nic(config, "tap2");
        incoming_by(config, "m1", "host1");
    });
    send_by(&source, "m1", listen_addr(&target), "host2").unwrap();
    await_state(&target, VmmState::Ready);
    outcome(&source, "m1", false);
    pinger.await_answers(30);
    assert_alive(&source);
    assert_lost_in_moves_only(&pinger.stop(), 1);
}

/// Hands the guest to the next VMM of its host, which has the tap `next_tap`.
fn hand_over(next_tap: &str) {
    let world = World::new();
    let (source, pinger) = answering(&world, EVERY, 1);
    if next_tap != "tap1" {
        tap(next_tap);
    }
    let next = world.machine("host1", 2, |config| {
        with_nic(config, next_tap);
        incoming_by(config, "m1", "host1");
        config["incoming"]["local"] = true.into();
    });
    listen_addr(&next);
    let request = StartOutgoingRequest {
        disk_slots: Vec::new(),
        migration: "m1".into(),
        target_addr: format!("{LOCAL_PREFIX}{}", next.config().handover_socket().display()),
        target_host: "host1".into(),
        target_epoch: 2,
        options: None,
    };
    source.start_outgoing(request).unwrap();
    await_state(&next, VmmState::Ready);
    grant(&next);
    outcome(&source, "m1", true);
    pinger.await_answers(30);
    assert_alive(&next);
    println!("blackout {} us", blackout_us(&next));
    assert_lost_in_moves_only(&pinger.stop(), 1);
}

#[test]
fn a_guest_is_handed_to_the_next_vmm_of_its_host_with_its_tap() {
    needs_kvm!();
    needs_lan!();
    hand_over("tap1");
}

#[test]
fn a_guest_is_handed_to_the_next_vmm_of_its_host_and_to_another_tap() {
    needs_kvm!();
    needs_lan!();
    hand_over("tap2");
}

#[test]
fn a_guest_whose_lease_has_ended_answers_nothing_until_the_next_one() {
    needs_kvm!();
    needs_lan!();
    let world = World::new();
    tap("tap1");
    let machine = world.machine("host1", 1, |config| with_nic(config, "tap1"));
    let renewed_until = |done: &dyn Fn(&str) -> bool| {
        await_console(machine.console(), "what is awaited", |text| {
            grant_for(&machine, NS_PER_S);
            done(text)
        });
    };
    renewed_until(&has_seconds(1));
    let pinger = Pinger::start(EVERY, 1);
    renewed_until(&|text| seconds(text, "net_answered").last() > Some(&20));
    await_state(&machine, VmmState::Frozen);
    let from = pinger.sent();
    pinger.await_sent(50);
    let frozen = pinger.echoes().split_off(from);
    assert!(frozen.iter().all(|echo| echo.back.is_empty()), "{frozen:?}");
    grant_for(&machine, 3600 * NS_PER_S);
    pinger.await_answers(30);
    assert_alive(&machine);
    assert_lost_in_moves_only(&pinger.stop(), 1);
}

#[test]
fn a_tap_that_is_none_or_anothers_is_refused_by_name_and_freed_by_whoever_ends() {
    needs_kvm!();
    needs_lan!();
    let world = World::new();
    let (first, pinger) = answering(&world, EVERY, 1);
    let refused = |machine: &Machine, words: [&str; 2]| {
        let reason = await_state(machine, VmmState::Failed).reason.unwrap();
        assert_eq!(reason.code, Code::NicUnusable.as_str(), "{}", reason.message);
        assert!(
            words.iter().all(|word| reason.message.contains(word)),
            "{}",
            reason.message
        );
    };
    let nowhere = world.machine("host2", 2, |config| with_nic(config, "tap9"));
    refused(&nowhere, ["tap tap9", "ip tuntap add"]);
    let none = world.machine("host2", 3, |config| with_nic(config, "br0"));
    grant(&none);
    refused(&none, ["tap br0", "is not a tap device"]);
    let anothers = world.machine("host2", 4, |config| with_nic(config, "tap1"));
    grant(&anothers);
    refused(&anothers, ["tap tap1", "open in another"]);
    assert_eq!(anothers.console().next(), 0, "it ran");
    let early = world.machine("host2", 5, |config| {
        with_nic(config, "tap1");
        incoming_by(config, "m1", "host1");
    });
    refused(&early, ["tap tap1", "open in another"]);
    pinger.await_answers(5);
    drop(pinger);
    drop(first);
    let again = world.machine("host1", 6, |config| with_nic(config, "tap1"));
    grant(&again);
    await_console(again.console(), "probe up", has_seconds(1));
    let pinger = Pinger::start(EVERY, 1);
    pinger.await_answers(5);
}
