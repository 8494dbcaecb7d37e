//! A host loses a guest uplink or a pool, and stays up.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use drover_chaos_cluster::ceph::fetch_or_skip;
use drover_chaos_cluster::network::HUB_IP;
use drover_chaos_cluster::{await_some, slowed};
use drover_proto::pool_mark::MARK_FILE;
use drover_proto::v1::{Network, NetworkKind, VmSpec};
use serde_json::json;

use super::ceph::{await_pool, boot_on, with_pool};
use super::networks::{await_answer, wide, with_nic};
use super::volumes::{acknowledged, with_volume};
use super::*;

/// Waits until the host's outage contains `words`; without words, until it has none.
fn await_outage(cluster: &Cluster, host: usize, words: Option<&str>) {
    await_some(&format!("the outage {words:?}"), || {
        let mut hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
        match (hosts.swap_remove(host).outage, words) {
            (None, None) => Ok(()),
            (Some(outage), Some(words)) if outage.message.contains(words) => Ok(()),
            (outage, _) => Err(format!("{outage:?}")),
        }
    });
}

/// Waits until the VM runs on another host than `source`. Returns that host, and whether the VM migrated there.
fn await_departure(cluster: &Cluster, source: usize) -> (usize, bool) {
    // A restart comes later than `await_some` waits.
    let deadline = Instant::now() + slowed(Duration::from_secs(240));
    loop {
        let vm = cluster.client.await_vm(VM, "listed", |_| true);
        if let Some(run) = vm.placement.as_ref().filter(|run| run.host != host_name(source)) {
            return (
                cluster.await_runs_exactly_once(VM).0,
                !run.started_by_migration.is_empty(),
            );
        }
        assert!(Instant::now() < deadline, "the VM stays: {vm:?}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[test]
fn a_guest_leaves_a_lost_uplink_unless_most_hosts_have_lost_it() {
    let Some(mut cluster) = cluster() else { return };
    // `switch0` is the other end of each host's cable, and sends the pings.
    for host in 0..HOSTS {
        for words in [
            "link add uplink0 type veth peer name switch0",
            "addr add 10.77.0.9/24 dev switch0",
            "link set uplink0 up",
            "link set switch0 up",
        ] {
            cluster.at_host(host, "ip", words);
        }
        cluster.configure_agent(
            host,
            "networks",
            json!({"bridges": {"wide": {"uplink": "uplink0"}}}),
        );
    }
    let network = Network {
        kind: NetworkKind::Bridge.into(),
        vni: 0,
        ..wide()
    };
    cluster.client.create_network(&network).unwrap();
    await_some("a host to offer the network", || {
        let created = cluster.client.create_vm(&with_nic(VM, ""), true);
        created.map_err(|fault| fault.to_string())
    });
    let (source, _) = cluster.await_runs_exactly_once(VM);
    let mut console = Console::new(VM);
    await_answer(&cluster, source);
    let set_cable = |host, state| cluster.at_host(host, "ip", &format!("link set switch0 {state}"));

    set_cable(source, "down");
    set_cable(next(source), "down");
    await_outage(&cluster, source, Some("no VM is moved"));
    await_outage(&cluster, next(source), Some("no VM is moved"));
    assert_eq!(cluster.client.migrations().unwrap(), []);

    set_cable(next(source), "up");
    let (target, has_migrated) = await_departure(&cluster, source);
    assert!(has_migrated);
    await_answer(&cluster, target);
    let shown = cluster
        .ctl()
        .args(["host", "show", &host_name(source)])
        .output()
        .unwrap();
    let shown = String::from_utf8_lossy(&shown.stdout);
    assert!(shown.contains("has lost the uplink of network wide"), "{shown}");
    await_outage(&cluster, next(source), None);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn a_guest_migrates_when_the_check_of_its_pool_hangs() {
    let Some(mut cluster) = cluster() else { return };
    // Each host reaches the pool by a link of its own.
    let links: Vec<PathBuf> = (0..HOSTS)
        .map(|host| cluster.scratch().join(format!("mount{host}")))
        .collect();
    for (host, link) in links.iter().enumerate() {
        symlink(cluster.volume_folder("data").parent().unwrap(), link).unwrap();
        cluster.configure_agent(host, "pools", json!({ "default": link }));
    }
    await_pool(&cluster, "default", "");
    cluster.client.create_volume("data", 16 << 20).unwrap();
    let mut console = boot_on(&cluster, "data");
    let (source, _) = cluster.await_runs_exactly_once(VM);

    // Opening a FIFO blocks like a mount whose server is gone. The guest's open files still work.
    fs::remove_file(&links[source]).unwrap();
    fs::create_dir(&links[source]).unwrap();
    assert!(
        Command::new("mkfifo")
            .arg(links[source].join(MARK_FILE))
            .status()
            .unwrap()
            .success()
    );
    await_some("the pool to hang", || {
        let hosts = cluster.client.hosts().map_err(|fault| fault.to_string())?;
        let pools = &hosts[source].pools;
        pools
            .iter()
            .any(|pool| pool.unresponsive)
            .then_some(())
            .ok_or_else(|| format!("{pools:?}"))
    });
    await_outage(&cluster, source, Some("has lost pool default"));
    let before = acknowledged(&cluster, &mut console, 1);
    assert!(
        await_departure(&cluster, source).1,
        "a healthy guest was restarted"
    );
    assert!(acknowledged(&cluster, &mut console, 2) > before);
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn a_guest_whose_host_is_cut_off_from_ceph_continues_elsewhere_with_its_journal() {
    let Some(mut cluster) = fetch_or_skip().then(cluster).flatten() else {
        return;
    };
    let _ceph = with_pool(&mut cluster);
    // With slow ticks the guest waits longer for its disk.
    let spec = with_volume(VM, "data");
    let cmdline = format!("{} hz=100", spec.cmdline);
    cluster
        .client
        .create_vm(&VmSpec { cmdline, ..spec }, true)
        .unwrap();
    let (source, _) = cluster.await_runs_exactly_once(VM);
    let durable = acknowledged(&cluster, &mut Console::new(VM), 3);
    assert!(durable > 0);
    let seen = cluster.client.last_event().unwrap();

    for rule in [
        "add table ip cut",
        "add chain ip cut in { type filter hook input priority 0 ; }",
        &format!("add rule ip cut in ip saddr {HUB_IP} drop"),
    ] {
        cluster.at_host(source, "nft", rule);
    }
    let (_, has_migrated) = await_departure(&cluster, source);
    let events = cluster.client.events_after(seen).unwrap();
    assert!(!has_migrated, "its writes cannot have been flushed: {events:?}");
    for kind in ["host.outage", "vm.not_evacuated", "vm.evacuating"] {
        assert!(
            events.iter().any(|event| event.kind == kind),
            "{kind}: {events:?}"
        );
    }
    let mut console = Console::new(VM);
    acknowledged(&cluster, &mut console, 2);
    console.journal_found(durable);

    // The old writer's last request may still be under way.
    cluster.heal_host(source);
    await_pool(&cluster, ceph::POOL, "");
    assert!(acknowledged(&cluster, &mut console, 2) > durable);
    assert_sound_at_the_end(&cluster, &mut console);
}
