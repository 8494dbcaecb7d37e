//! The harness itself: links that can be cut, processes that cannot outlive their test, and waits that fail early.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use drover_capabilities::{Capability, require};
use drover_chaos_cluster::failed::panic_message;
use drover_chaos_cluster::machine::CLUSTER_NEEDS;
use drover_chaos_cluster::network::{Link, Network, second_ip};
use drover_chaos_cluster::points::{BEFORE_IMPORT, BEFORE_SNAPSHOT};
use drover_chaos_cluster::process::{Daemon, Spawner, find, find_witnesses};
use drover_chaos_cluster::{Cluster, Settings, Setup};

use super::scratch::ctl;
use super::witnesses::{STAND_IN_VMM, boot_on, kill_controllers};
use super::{CONTROLLERS, VM};

const ONE: Ipv4Addr = Ipv4Addr::new(10, 213, 0, 11);
const OTHER: Ipv4Addr = Ipv4Addr::new(10, 213, 0, 12);

fn send_and_receive(stream: &mut TcpStream, server: &mut TcpStream) -> std::io::Result<u8> {
    let mut byte = [0];
    server.set_read_timeout(Some(Duration::from_millis(300)))?;
    stream.write_all(b"x")?;
    server.read_exact(&mut byte)?;
    Ok(byte[0])
}

#[test]
fn a_cut_link_carries_nothing_until_it_is_healed() {
    if !require(&CLUSTER_NEEDS) {
        return;
    }
    let network = Network::new(&[ONE, OTHER]).expect("a network");
    network
        .endpoint(0)
        .namespace
        .enter()
        .expect("the namespace can be entered");
    let listener = TcpListener::bind((ONE, 0)).expect("an address of our own");
    let addr = listener.local_addr().expect("it is bound");
    network
        .endpoint(1)
        .namespace
        .enter()
        .expect("the namespace can be entered");
    let mut client = TcpStream::connect(addr).expect("the two reach each other over the bridge");
    let (mut server, _) = listener.accept().expect("it was called");
    assert_eq!(
        send_and_receive(&mut client, &mut server).expect("the link carries"),
        b'x'
    );

    network.cut_between(0, 1);
    assert!(
        send_and_receive(&mut client, &mut server).is_err(),
        "the cut link carried something"
    );
    network.heal(0);
    server
        .set_read_timeout(Some(Duration::from_secs(20)))
        .expect("a socket has a time limit");
    let mut byte = [0];
    server
        .read_exact(&mut byte)
        .expect("TCP sends again what was lost");

    network.unplug(1);
    assert!(
        send_and_receive(&mut client, &mut server).is_err(),
        "the unplugged link carried something"
    );
    network.plug(1);
    server
        .set_read_timeout(Some(Duration::from_secs(20)))
        .expect("a socket has a time limit");
    server
        .read_exact(&mut byte)
        .expect("TCP sends again what was lost");
}

#[test]
fn each_of_two_links_is_cut_alone() {
    if !require(&CLUSTER_NEEDS) {
        return;
    }
    let mut network = Network::new(&[ONE, OTHER]).expect("a network");
    network.add_second_links().expect("a second bridge");
    let answers = |to, wait_ms| {
        let answered = network
            .endpoint(0)
            .namespace
            .ping(to, Duration::from_millis(wait_ms));
        answered.expect("a ping can be sent")
    };
    for (link, cut, other) in [
        (Link::First, OTHER, second_ip(OTHER)),
        (Link::Second, second_ip(OTHER), OTHER),
    ] {
        network.set_link(1, link, false);
        assert!(!answers(cut, 300), "{link:?} carried something");
        drover_chaos_cluster::await_some("the other link to answer", || {
            answers(other, 1_000).then_some(()).ok_or_else(String::new)
        });
        network.set_link(1, link, true);
    }
}

#[test]
fn a_detached_grandchild_dies_with_the_spawner() {
    if !require(&[Capability::Namespaces]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let script = "setsid sleep 1000 & exec sleep 1001";
    // The folder in the arguments is how the two are found.
    let mut command = Command::new("sh");
    command
        .arg("-c")
        .arg(script.replace("sleep", &format!("{}/sleep", dir.path().display())));
    std::os::unix::fs::symlink("/bin/sleep", dir.path().join("sleep")).expect("a link");
    command.stdin(Stdio::null());
    let spawner = Spawner::new().expect("a PID namespace");
    let mut daemon = Daemon::start(&spawner, command).expect("it starts");
    let program = format!("{}/sleep", dir.path().display());
    let count = || find(&program, Path::new("100")).len();
    drover_chaos_cluster::await_some("both to run", || match count() {
        2 => Ok(()),
        other => Err(format!("{other} of them")),
    });
    daemon.kill();
    assert_eq!(count(), 1, "the detached one lives on");
    drop(spawner);
    assert_eq!(count(), 0, "nothing outlives the spawner");
}

#[test]
fn a_cluster_leaves_no_witness_process_and_no_control_group() {
    if !require(&CLUSTER_NEEDS) || !require(&[Capability::Cgroups]) {
        return;
    }
    // Only root may create groups at the top of a hierarchy.
    let setup = Setup {
        as_root: true,
        ..Setup::of_test(&Settings::default(), 1, None)
    };
    let mut cluster = Cluster::with_any_vmm(&setup, Path::new(STAND_IN_VMM)).expect("the cluster starts");
    cluster.start_agents();
    cluster.await_witnesses();
    boot_on(&cluster, VM, 0);
    let root = cluster.scratch().to_owned();
    let vmm = find("drover-vmm", &root)[0];
    let listed = std::fs::read_to_string(format!("/proc/{vmm}/cgroup")).expect("the VMM lives");
    let own = listed.lines().find(|line| line.contains("/drover/"));
    let (_, group) = own
        .and_then(|line| line.split_once(':'))
        .expect("the VMM has a group");
    let group = format!("/sys/fs/cgroup/{}", group.replacen(':', "", 1));
    kill_controllers(&mut cluster);
    let left = || (find_witnesses(&root).len(), Path::new(&group).exists());
    assert_eq!(left(), (CONTROLLERS, true));
    drop(cluster);
    assert_eq!(left(), (0, false));
}

#[test]
fn a_wait_for_a_pause_point_fails_with_the_reason_of_an_operation_that_has_ended() {
    let Some(cluster) = Cluster::without_guests_or_skip(&Settings::default()) else {
        return;
    };
    cluster.add_image("disk.raw", &[1; 4096]);
    super::await_image(&cluster, "disk.raw", |_| true);
    cluster.hold(BEFORE_IMPORT);
    cluster.hold(BEFORE_SNAPSHOT);
    cluster
        .client
        .create_volume_from("data", "disk.raw")
        .expect("it fits");
    cluster.await_reached(BEFORE_IMPORT);
    ctl(&cluster, "operation cancel o1 --no-wait");
    cluster.release(BEFORE_IMPORT);

    let failure = catch_unwind(AssertUnwindSafe(|| cluster.await_reached(BEFORE_SNAPSHOT)));
    let message = panic_message(&*failure.expect_err("no snapshot is taken"));
    let expected = format!("ended before a process reached {BEFORE_SNAPSHOT}: Cancelled, Some(Reason");
    assert!(message.contains(&expected), "{message}");
}
