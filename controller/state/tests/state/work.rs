//! Tests that the work for a change does not grow with the cluster. It is counted in woken topics and visited entries, not timed.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    Command, CreateVm, HostCapacity, HostSpec, MigrationPhase, RaiseFeatureLevel, RestartPolicy, VmState,
};
use drover_state::admission::missing_capacity;
use drover_state::levels::FEATURE_LEVEL;
use drover_state::{Effect, HostView, Topic, apply, desired, grants, into_result, rows_visited};

use crate::backups::support::{backed_up, with_vm};
use crate::common::*;
use crate::networks::firewall::{create_policy, set_tier, tier_policy};
use crate::operations::conflict_samples::message;

/// Hosts `h0`, `h1`, … with two VMs each, which have a volume and a NIC. Five hosts share a network.
fn cluster(hosts: u32) -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: FEATURE_LEVEL,
    }));
    for number in 0..hosts {
        let (host, network) = (format!("h{number}"), format!("net{}", number / 5));
        c.ok(Kind::RegisterHost(HostSpec {
            name: host.clone(),
            vxlan: format!("192.0.2.{}", number + 1),
            firewall: "ok".into(),
            ..host_spec("host1")
        }));
        if number.is_multiple_of(5) {
            c.ok(create_network(&network, number + 1, "10.1.0.0/24"));
        }
        for vm in ["a", "b"].map(|letter| format!("{letter}{number}")) {
            for kind in life(&vm, &host, &network) {
                c.ok(kind);
            }
        }
    }
    c.ok(create_policy(tier_policy("proxy", &["any tier=db"])));
    // Warm the desired-state caches, as the first heartbeats would.
    for number in 0..hosts {
        desired(&c.state, &format!("h{number}"));
    }
    c
}

fn life(vm: &str, host: &str, network: &str) -> [Kind; 5] {
    [
        create_volume(vm, "default", 1 << 20),
        create_with_nics(vm, &[network]),
        attach_disk(vm, vm),
        place(vm, host, 0),
        report(host, vm, 1, VmState::Running),
    ]
}

/// The touched topics, and the entries that are visited by `apply`, by the watches that it wakes, and by a heartbeat.
fn work(c: &mut Cluster, kind: Kind) -> (Vec<Topic>, u64) {
    let before = rows_visited();
    let (response, effects) = apply(
        &mut c.state,
        &Command {
            kind: Some(kind),
            ..Command::default()
        },
    );
    into_result(response).unwrap();
    let mut topics = Vec::new();
    for effect in effects {
        let Effect::Touched(topic) = effect else { continue };
        if let Topic::Host(host) = &topic {
            desired(&c.state, host);
        }
        topics.push(topic);
    }
    grants(&c.state, "h2");
    HostView::new(&c.state, "h2").revision();
    (topics, rows_visited() - before)
}

#[test]
fn cost_of_a_change_does_not_grow_with_ten_times_the_hosts() {
    let (mut small, mut large) = (cluster(20), cluster(200));
    let changes = [
        update("new", |change| change.priority = 1),
        set_tier("new", "db"),
        create_policy(tier_policy("db", &["any tier=db"])),
        plan("new", "h7"),
        advance("m1", MigrationPhase::Preparing, ""),
        advance("m1", MigrationPhase::PreCopy, "192.0.2.8:1"),
        commit("m1", "h7", "new", 2),
        finish("m1", 10),
        delete("new"),
        report("h7", "new", 2, VmState::Stopped),
        delete_volume("new"),
    ];
    for kind in life("new", "h1", "net0").into_iter().chain(changes) {
        let (topics, visited) = work(&mut small, kind.clone());
        let hosts = topics.iter().filter(|topic| matches!(topic, Topic::Host(_)));
        assert!(
            hosts.count() <= 2 && !topics.contains(&Topic::Everything),
            "{topics:?} after {kind:?}"
        );
        assert!(visited > 0, "entries are counted only with debug assertions");
        assert_eq!(work(&mut large, kind.clone()), (topics, visited), "{kind:?}");
    }
}

#[test]
fn capacity_check_reads_vms_that_stay_with_their_hosts_once() {
    let mut c = Cluster::new();
    let hosts: Vec<String> = (0..10).map(|number| format!("h{number}")).collect();
    for host in &hosts {
        c.ok(Kind::RegisterHost(HostSpec {
            name: host.clone(),
            capacity: Some(HostCapacity {
                cpus: 64,
                memory_mib: 65_536,
            }),
            ..host_spec("host1")
        }));
        for number in 0..40 {
            let name = format!("{host}-vm{number}");
            let mut spec = vm_spec(&name);
            spec.set_restart(RestartPolicy::Never);
            let spec = Some(spec);
            c.ok(Kind::CreateVm(CreateVm { spec, start: true }));
            c.run(&name, host);
        }
    }
    let before = rows_visited();
    let vms = hosts.iter().flat_map(|host| c.state.vms_on(host));
    assert_eq!(vms.count(), 400);
    let one_pass = rows_visited() - before;
    let before = rows_visited();
    assert_eq!(missing_capacity(&c.state), None);
    let visited = rows_visited() - before;
    assert!(
        visited < 2 * one_pass,
        "{visited} entries; one pass reads {one_pass}"
    );
}

#[test]
fn host_joining_a_network_updates_only_the_peer_lists_of_other_hosts() {
    let mut c = cluster(10);
    let mut known = desired(&c.state, "h0");
    for kind in life("new", "h7", "net0") {
        assert!(!work(&mut c, kind).0.contains(&Topic::Host("h0".to_owned())));
    }
    let answer = HostView::new(&c.state, "h0").answer(&known.next_request());
    assert_eq!((answer.vms.len(), answer.peers[0].addresses.len()), (0, 5));
    known.update(answer);
    assert_eq!(known, desired(&c.state, "h0"));
    let unchanged = HostView::new(&c.state, "h0").answer(&known.next_request());
    assert!(unchanged.vms.is_empty() && unchanged.peers[0].addresses.is_empty());
}

#[test]
fn firewall_changes_wake_only_the_affected_hosts() {
    let mut c = cluster(20);
    let host = |name: &str| Topic::Host(name.to_owned());
    c.ok(set_tier("a0", "db"));
    let policy = create_policy(tier_policy("db", &["tcp/5432 tier=web"]));
    assert_eq!(work(&mut c, policy).0, [host("h0")]);
    let known = desired(&c.state, "h0");
    let group = Topic::Group("net0".to_owned(), "tier=web".to_owned());
    assert_eq!(work(&mut c, set_tier("a1", "web")).0, [host("h1"), group.clone()]);
    assert!(
        HostView::new(&c.state, "h2")
            .peer_topics()
            .all(|topic| topic != group)
    );
    let answer = HostView::new(&c.state, "h0").answer(&known.next_request());
    assert_eq!((answer.vms.len(), answer.peers[1].addresses.len()), (0, 1));
    for kind in [set_tier("a7", "web"), set_tier("a2", "app"), stop("a1")] {
        let topics = work(&mut c, kind).0;
        assert!(
            !topics.contains(&group) && !topics.contains(&host("h0")),
            "{topics:?}"
        );
    }
}

#[test]
fn backup_planner_wakes_for_labels_and_records_but_not_for_other_changes_of_a_vm() {
    let mut c = with_vm();
    let uuid = backed_up(&mut c, "vm1").backup.unwrap().uuid;
    let damage = message!(SuspectedDamage, uuid: uuid, reason: message!(Reason, code: "backup_damaged"));
    for (kind, wakes) in [
        (set_tier("vm1", "db"), true),
        (
            Kind::NoteBackupStore(message!(NoteBackupStore, store: "far", suspected: [damage])),
            true,
        ),
        (update("vm1", |change| change.priority = 1), false),
    ] {
        assert_eq!(
            work(&mut c, kind.clone()).0.contains(&Topic::Backups),
            wakes,
            "{kind:?}"
        );
    }
}
