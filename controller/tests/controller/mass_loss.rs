//! Tests how the leader detects the simultaneous loss of most hosts, and the grace period that follows.

use std::time::{Duration, Instant};

use drover_controller::leader::leases::Leases;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{self, HostState};
use drover_state::levels::GRACE_PERIODS;
use drover_state::{State, epoch_of};

use crate::support::callers::{agent, beat, create, host_spec};
use crate::support::{Cluster, soon, until, usual};

const TIMEOUT: Duration = Duration::from_millis(5_500);
const HOSTS: [&str; 5] = ["host1", "host2", "host3", "host4", "host5"];
/// Short enough to renew a lease many times before it expires.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);

/// A leader that has just checked its hosts for the first time.
struct Leader {
    leases: Leases,
    start: Instant,
    hosts: Vec<(&'static str, bool)>,
}

impl Leader {
    fn new(up: usize, down: usize) -> Self {
        let hosts = HOSTS.into_iter().take(up + down).enumerate();
        let leader = Self {
            leases: Leases::default(),
            start: Instant::now(),
            hosts: hosts.map(|(at, host)| (host, at < up)).collect(),
        };
        leader.expired(0);
        leader
    }

    fn at(&self, ms: u64) -> Instant {
        self.start + Duration::from_millis(ms)
    }

    /// The hosts send a heartbeat each second.
    fn hears(&self, hosts: &[&str], seconds: std::ops::RangeInclusive<u64>) {
        for second in seconds {
            for host in hosts {
                self.leases.note(1, host, self.at(second * 1_000));
            }
        }
    }

    fn has_expired(&self, ms: u64) -> impl Fn(&str, Instant) -> bool {
        move |_, received| self.at(ms).saturating_duration_since(received) > TIMEOUT
    }

    fn expired(&self, ms: u64) -> Vec<String> {
        self.leases
            .begin_host_down(1, self.hosts.clone(), TIMEOUT, self.at(ms), self.has_expired(ms))
    }

    /// Returns (lost hosts, total hosts) if there is a mass loss at time `ms`.
    fn lost(&self, ms: u64) -> Option<(u32, u32)> {
        let silence = self.leases.mass_silence(
            1,
            self.hosts.clone(),
            TIMEOUT,
            self.at(ms),
            self.has_expired(ms),
            |_| None,
        );
        silence.map(|silence| (silence.lost, silence.hosts))
    }
}

#[test]
fn a_mass_loss_is_more_than_half_of_the_live_hosts_and_at_least_two() {
    let cases = [
        // Columns: hosts up, hosts already down, hosts lost, expected result.
        (1, 0, 1, None),
        (2, 0, 1, None),
        (2, 0, 2, Some((2, 2))),
        (3, 0, 1, None),
        (3, 0, 2, Some((2, 3))),
        (4, 0, 2, None),
        (5, 0, 2, None),
        (5, 0, 3, Some((3, 5))),
        (2, 3, 1, None),
        (2, 3, 2, Some((2, 2))),
    ];
    for (up, down, lost, expected) in cases {
        let leader = Leader::new(up, down);
        leader.hears(&HOSTS[lost..up], 0..=5);
        assert_eq!(leader.lost(5_500), None, "no lease has expired");
        assert_eq!(leader.lost(5_501), expected, "{lost} of {up}, {down} down");
    }
}

#[test]
fn a_mass_loss_is_noticed_at_the_first_expired_lease() {
    let leader = Leader::new(5, 0);
    leader.hears(&HOSTS[1..], 0..=1);
    assert_eq!(leader.lost(5_501), Some((5, 5)));
    assert_eq!(leader.expired(5_501), ["host1"]);
}

#[test]
fn single_host_failure_after_recovery_is_not_a_mass_loss() {
    let leader = Leader::new(5, 0);
    leader.hears(&HOSTS[1..], 4..=5);
    assert_eq!(leader.lost(5_501), Some((5, 5)));
    leader.hears(&HOSTS, 6..=6);
    leader.hears(&HOSTS[1..], 7..=11);
    assert_eq!(leader.lost(11_501), None);
    assert_eq!(leader.expired(11_501), ["host1"]);
}

#[test]
fn a_removed_host_that_joins_again_gets_a_full_lease() {
    let mut leader = Leader::new(1, 0);
    let hosts = std::mem::take(&mut leader.hosts);
    leader.expired(1_000);
    leader.hosts = hosts;
    assert!(leader.expired(60_000).is_empty());
    assert_eq!(leader.expired(65_501), ["host1"]);
}

/// Three hosts that send no heartbeats. Each has a highly available VM named after the host.
async fn populate(cluster: &Cluster) {
    let mut kinds = Vec::new();
    for host in &HOSTS[..3] {
        kinds.push(Kind::RegisterHost(host_spec(host, "127.0.0.1:1")));
        let mut spec = create(host).spec.unwrap();
        spec.set_restart(v1::RestartPolicy::OnFailure);
        kinds.push(Kind::CreateVm(v1::CreateVm {
            spec: Some(spec),
            start: true,
        }));
        kinds.push(Kind::PlaceVm(v1::PlaceVm {
            vm: (*host).into(),
            host: (*host).into(),
            expected_epoch: 0,
        }));
    }
    let command = |kind| v1::Command {
        kind: Some(kind),
        ..v1::Command::default()
    };
    let commands = kinds.into_iter().map(command).collect();
    cluster
        .propose(command(Kind::Batch(v1::CommandBatch { commands })))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_full_outage_only_the_dead_hosts_vm_fails_over() {
    let mut cluster = Cluster::start(1, &usual()).await;
    until("the feature level is raised", || {
        (cluster.node(0).read(State::feature_level) >= GRACE_PERIODS).then_some(())
    })
    .await;
    populate(&cluster).await;
    let all_down = |state: &State| state.hosts().all(|host| host.state() == HostState::Down);
    until("all hosts are down", || {
        cluster.node(0).read(all_down).then_some(())
    })
    .await;
    beat(&mut agent(&cluster, 0, "host1"), "host1").await;
    cluster.stop(0).await;
    cluster.start_again(0).await;
    cluster.leader().await;

    let epoch = |vm: &str| cluster.node(0).read(|state| epoch_of(state.vm(vm).unwrap()));
    let (mut host1, mut host2) = (agent(&cluster, 0, "host1"), agent(&cluster, 0, "host2"));
    let first_heartbeat = Instant::now();
    soon("the VM of host3 fails over", async {
        while epoch("host3") == 1 {
            beat(&mut host1, "host1").await;
            beat(&mut host2, "host2").await;
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    })
    .await;
    let grace_period = Duration::from_millis(cluster.node(0).read(State::grace_period_ms));
    assert!(first_heartbeat.elapsed() >= grace_period);
    assert_eq!((epoch("host1"), epoch("host2")), (1, 1));
}
