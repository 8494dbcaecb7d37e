//! Machines with two links lose one of them.

use drover_chaos_cluster::network::Link;

use super::*;

/// A guest that migrates while a link is lost.
const MOVER: &str = "vm4";

/// Waits for an event of this kind about a host.
fn await_event(cluster: &Cluster, after: u64, kind: &str, host: usize) {
    let subject = format!("host/{}", host_name(host));
    await_some(&format!("the event {kind} of {subject}"), || {
        let found = events(cluster, after, &[kind]);
        match found.iter().any(|event| event.subject == subject) {
            true => Ok(()),
            false => Err(format!("{:?}", cluster.client.events_after(after))),
        }
    });
}

#[test]
fn the_loss_of_either_link_causes_an_event_and_nothing_else() {
    if !can_run_guests() {
        return;
    }
    let machines = Machines {
        have_second_links: true,
        ..SHARED
    };
    let Some(mut cluster) = cluster_on(HOSTS, machines) else {
        return;
    };
    let witnesses = cluster.await_witnesses();
    assert!(
        witnesses.iter().all(|witness| witness.addrs.len() == 2),
        "{witnesses:?}"
    );
    let vms = [VM, OTHER, "vm3"];
    let mut consoles: Vec<Console> = (0..HOSTS)
        .map(|host| boot_on(&cluster, vms[host], host))
        .collect();
    let guests = vms.map(|vm| Undisturbed::from_now_on(&cluster, vm));

    // Keepers use the second link.
    kill_controllers(&mut cluster);
    cluster.network.set_link(0, Link::First, false);
    assert_run_on(&cluster, &guests.each_ref());
    cluster.network.set_link(0, Link::First, true);
    start_controllers(&mut cluster);
    consoles
        .iter_mut()
        .for_each(|console| console.ping(&cluster.client, "back"));

    // So do agents and controllers, which all need the leader's machine.
    let leader = cluster.leader();
    let term = |cluster: &Cluster| cluster.client.cluster().expect("there is a leader").term;
    let _console = boot_on(&cluster, MOVER, next(leader));
    let (first_term, first_event) = (term(&cluster), last_event(&cluster));

    for link in [Link::First, Link::Second] {
        let seen = last_event(&cluster);
        cluster.network.set_link(leader, link, false);
        assert_run_on(&cluster, &guests.each_ref());
        await_event(&cluster, seen, "host.link_lost", leader);
        assert_eq!(
            (cluster.leader(), term(&cluster)),
            (leader, first_term),
            "{link:?}"
        );
        if matches!(link, Link::First) {
            // That link carries the host's `migration_ip`.
            let migration = cluster.client.migrate(MOVER, &host_name(leader));
            assert_done(
                &cluster
                    .client
                    .await_end(&migration.expect("the migration is planned").id),
            );
        }
        cluster.network.set_link(leader, link, true);
        await_event(&cluster, seen, "host.link_restored", leader);
    }
    assert_eq!(events(&cluster, first_event, &["host.unreachable"]), []);
    assert_no_host_was_lost(&cluster, first_event);
    assert_sound_at_the_end(&cluster, &mut consoles[0]);
}
