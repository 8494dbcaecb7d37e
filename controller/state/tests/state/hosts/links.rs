//! Tests that migrations and transfers avoid a lost link.

use drover_proto::v1::LostLink::{First, Second, Unspecified};
use drover_proto::v1::command::Kind;
use drover_proto::v1::{HostSpec, LostLink, NoteControllerLink, NoteHostLink};
use drover_state::desired;

use crate::common::*;
use crate::recovery::restore::formed;
use crate::storage::volume_moves::begin_move;

/// host1 and host2 with two links and a pool each. `migration_ip` is in 10.`network`.0.0/16.
fn cluster(network: u8) -> Cluster {
    let mut c = formed("prod", 1_000);
    for number in 1..=2 {
        c.ok(Kind::RegisterHost(HostSpec {
            agent_addr: format!("10.1.0.{number}:7101"),
            second_ip: format!("10.2.0.{number}"),
            migration_ip: format!("10.{network}.0.{number}"),
            pools: vec![format!("local-host{number}")],
            local_pool: format!("local-host{number}"),
            supports_volume_moves: true,
            supports_transfers: true,
            ..host_spec(&format!("host{number}"))
        }));
    }
    c
}

fn lose(machine: &str, link: LostLink) -> Kind {
    let (name, lost) = (machine.to_owned(), i32::from(link));
    match machine.starts_with("host") {
        true => Kind::NoteHostLink(NoteHostLink { host: name, lost }),
        false => Kind::NoteControllerLink(NoteControllerLink { name, lost }),
    }
}

#[test]
fn migration_uses_the_other_link_if_only_the_migration_link_is_lost() {
    for (network, losses, avoided) in [
        (1, vec![], Unspecified),
        (1, vec![("host1", First)], First),
        (1, vec![("host2", First), ("c1", Second)], First),
        (1, vec![("c1", First), ("c2", First)], First),
        (1, vec![("host1", Second), ("c1", First)], Unspecified),
        (1, vec![("host1", First), ("host2", Second)], Unspecified),
        (2, vec![("host1", Second)], Second),
        (2, vec![("host1", First)], Unspecified),
        (3, vec![("host1", First)], Unspecified),
    ] {
        let mut c = cluster(network);
        c.ok(create("vm1"));
        c.run("vm1", "host1");
        for (machine, link) in &losses {
            c.ok(lose(machine, *link));
        }
        let id = c.copying("vm1", "host2");
        let migration = c.state.migration(&id).unwrap();
        assert_eq!(migration.lost_link(), avoided, "{network} {losses:?}");
    }
}

#[test]
fn a_transfer_changes_to_the_second_link_and_back() {
    let mut c = cluster(1);
    c.ok(create_volume("data", "local-host1", 8 << 20));
    c.ok(create_with_disks("vm1", &["data"]));
    c.run("vm1", "host1");
    crate::recovery::adoption::end(&mut c, "vm1", stop);
    begin_move(&mut c, "data", "local-host2");
    for machine in ["host1", "host2", "c1"] {
        for (link, addr) in [(First, "10.2.0.1:7101"), (Unspecified, "10.1.0.1:7101")] {
            c.ok(lose(machine, link));
            assert_eq!(desired(&c.state, "host1").offers[0].from_addr, addr, "{machine}");
        }
    }
}
