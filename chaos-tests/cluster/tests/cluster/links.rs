//! Links that are cut, between two hosts and around a leader, and links with a long round trip.

use std::time::Duration;

use drover_proto::v1::{MigrationOptions, RestartPolicy};

use super::*;

#[test]
fn a_link_cut_before_the_commit_aborts_and_after_ready_does_not_matter() {
    let Some(cluster) = cluster() else { return };
    let mut console = boot(&cluster, 1, STEADY);
    let cases = [
        ("source.round_end", false),
        ("source.after_pause", false),
        ("agent.before_commit", true),
        ("agent.after_commit", true),
    ];
    for (point, moves) in cases {
        eprintln!("cut at {point}");
        let (source, epoch) = cluster.await_runs_exactly_once(VM);
        let target = next(source);
        cluster.hold(point);
        let planned = migrate_on(&cluster, source);
        cluster.await_reached(point);
        cluster.cut_hosts(source, target);
        cluster.release(point);
        let ended = cluster.client.await_end(&planned.id);
        if moves {
            assert_done(&ended);
        } else {
            assert_aborted(&ended, &["link_lost", "stalled", "switchover_timeout"]);
        }
        let want = if moves {
            (target, epoch + 1)
        } else {
            (source, epoch)
        };
        assert_eq!(cluster.await_runs_exactly_once(VM), want, "cut at {point}");
        console.ping(&cluster.client, &format!("cut-{point}"));
        cluster.heal_host(source);
    }
    // What was cut and healed carries the next migration.
    let (source, epoch) = cluster.await_runs_exactly_once(VM);
    assert_done(&cluster.client.await_end(&migrate_on(&cluster, source).id));
    assert_eq!(cluster.await_runs_exactly_once(VM), (next(source), epoch + 1));
    assert_sound_at_the_end(&cluster, &mut console);
}

#[test]
fn a_leader_that_was_cut_off_extends_no_lease() {
    let Some(cluster) = cluster() else { return };
    // With a lease, and nowhere else to go.
    let mut spec = probe_spec(VM, &host_name(0), 64, 1, STEADY);
    spec.set_restart(RestartPolicy::OnFailure);
    cluster.client.create_vm(&spec, true).expect("the VM is created");
    cluster.client.await_running(VM);
    let mut console = Console::new(VM);
    console.await_more(&cluster.client, 1);
    let (host, epoch) = cluster.await_runs_exactly_once(VM);
    cluster.await_witnesses();
    let leader = cluster.leader();
    // The VM's host sees only the old leader and its witness, and the old leader sees no other controller.
    for other in (0..CONTROLLERS).filter(|&other| other != leader) {
        cluster.network.cut_between(leader, other);
        cluster.network.cut_between(CONTROLLERS + host, other);
    }
    cluster.await_frozen(host, VM);
    cluster.network.heal(leader);
    cluster.network.heal(CONTROLLERS + host);
    assert_eq!(cluster.await_runs_exactly_once(VM), (host, epoch));
    console.ping(&cluster.client, "healed");
    assert_sound_at_the_end(&cluster, &mut console);
}

/// Each receipt reports a slow commit. The migrations after it expect that, and must still have time for their pages.
#[test]
fn migrations_in_a_row_converge_over_a_round_trip_of_20_ms() {
    const ROUND_TRIP_US: u64 = 20_000;
    let Some(cluster) = cluster_with(&[Capability::Tun]) else {
        return;
    };
    let mut console = boot(&cluster, 1, "own=16M hot=1M rate=200");
    let (near, _) = cluster.await_runs_exactly_once(VM);
    let far = next(near);
    // The other hosts and all controllers are across the link.
    let delayed = cluster
        .network
        .delay(CONTROLLERS + far, Duration::from_micros(ROUND_TRIP_US));
    let _delayed = delayed.expect("a delay line");
    let options = MigrationOptions {
        // The product's default, except on emulated processors.
        max_downtime_ms: if slowdown() == 1 { 100 } else { 0 },
        ..MigrationOptions::default()
    };
    for target in [far, near, far, near, far] {
        let planned = cluster.client.migrate_with(VM, &host_name(target), options);
        let planned = planned.expect("the migration is planned");
        let ended = cluster.client.await_end(&planned.id);
        assert_done(&ended);
        let receipt = ended.receipt.expect("a receipt");
        assert!(receipt.round_trip_us >= ROUND_TRIP_US, "{receipt:?}");
        let blackout = receipt.blackout_us.expect("a receipt splits the blackout");
        assert!(target != far || blackout.commit >= ROUND_TRIP_US, "{blackout:?}");
        assert_eq!(cluster.await_runs_exactly_once(VM).0, target);
    }
    let answer = cluster.client.forecast(VM, &host_name(near), options);
    let forecast = answer.expect("a dry run").forecast.expect("the VM runs");
    assert!(forecast.inputs.expect("inputs").round_trip_us >= ROUND_TRIP_US);
    assert_sound_at_the_end(&cluster, &mut console);
}
