//! The removal of disks and hosts.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CephAction, CephCluster, CephDaemon, CephPhase, MeasureContentsResponse, RemoveCephDiskRequest,
};
use drover_proto::{ApiError, Code};
use drover_state::levels::TRASH;

use super::world::{World, assert_contains, new_osd};
use crate::ceph::removal_checks::{check_disk, check_host, is_too_full};
use crate::ceph::{Planner, Reading, destroy_question};
use crate::reconcile::tests_support::trash_used_volume;

/// A request about osd.3, with options such as "lost abandon".
fn request(options: &str) -> RemoveCephDiskRequest {
    message!(RemoveCephDiskRequest, host: "host3", disk: "3", lost: options.contains("lost"),
        abandon_data: options.contains("abandon"), cancel: options.contains("cancel"))
}

fn trash(freeable_bytes: u64, is_partial: bool) -> MeasureContentsResponse {
    MeasureContentsResponse {
        freeable_bytes,
        is_partial,
    }
}

impl World {
    /// The managed Ceph with a second disk on host3.
    fn with_replacement() -> Self {
        let mut world = Self::managed();
        world.map.osds.push(new_osd(4, 3));
        world.run(15);
        world
    }

    /// The message of `check` for a new observation; empty if it passes.
    fn refusal(
        &mut self,
        check: impl Fn(&CephCluster, &Reading, &CephDaemon) -> Result<(), ApiError>,
    ) -> String {
        self.run(15);
        let (record, osd) = (self.record().clone(), self.daemon("osd.3").unwrap().clone());
        let (question, since) = (destroy_question(&[&osd]), self.now);
        // The first poll requests the observation.
        self.planner
            .poll_reading(&self.state, &record, question.clone(), since);
        self.run(1);
        let reading = self.planner.poll_reading(&self.state, &record, question, since);
        let fault = check(&record, reading.unwrap().unwrap(), &osd).err();
        fault.map(|fault| fault.message).unwrap_or_default()
    }

    fn disk_refusal(&mut self, options: &str) -> String {
        self.refusal(|record, reading, osd| {
            check_disk(record, reading, osd, &request(options), trash(0, false)).map(drop)
        })
    }

    fn host_refusal(&mut self) -> String {
        self.refusal(|record, reading, _| check_host(record, reading, "host3"))
    }

    fn phase_after(&mut self, seconds: u64) -> Option<CephPhase> {
        self.run(seconds);
        self.daemon("osd.3").map(CephDaemon::phase)
    }
}

#[test]
fn a_working_disk_needs_a_replacement_with_room() {
    let mut world = World::managed();
    assert_contains(&world.disk_refusal(""), "add the new disk first");
    assert_contains(&world.disk_refusal("lost"), "is up");
    world.map.osds.push(new_osd(4, 3));
    world.osd(4).size_bytes = 125;
    assert_contains(&world.disk_refusal(""), "would be 80 % full");
    world.osd(4).size_bytes = 126;
    assert_eq!(world.disk_refusal(""), "");
}

#[test]
fn the_trash_yields_to_a_removal_that_waits_until_the_room_is_there() {
    const MIB: u64 = 1 << 20;
    let mut world = World::managed();
    world.apply(Kind::RaiseFeatureLevel(message!(RaiseFeatureLevel, level: TRASH)));
    world.map.osds.push(new_osd(4, 3));
    for osd in &mut world.map.osds {
        (osd.size_bytes, osd.used_bytes) = (100 * MIB, 90 * MIB);
    }
    assert_contains(&world.disk_refusal(""), "would be 90 % full");

    let needs_trash = |world: &mut World| {
        let refusal = world.refusal(|record, reading, osd| match is_too_full(record, reading, osd) {
            true => Err(ApiError::new(Code::CephUnsafe, "full")),
            false => Ok(()),
        });
        refusal == "full"
    };
    assert!(needs_trash(&mut world));
    assert!(!needs_trash(&mut World::managed()), "too few hosts remain");

    let pool = world.record().pools[0].clone();
    trash_used_volume(&mut world.state, "old", &pool, 20 * MIB);
    let too_little = world.refusal(|record, reading, osd| {
        check_disk(record, reading, osd, &request(""), trash(5 * MIB, true)).map(drop)
    });
    assert_contains(&too_little, "would be 85 % full");
    assert_contains(&too_little, "`ctl trash empty`");
    let refusal = world.refusal(|record, reading, osd| {
        let effect = check_disk(record, reading, osd, &request(""), trash(20 * MIB, false))?;
        assert_contains(&effect.unwrap().message, "the trash gives up entries");
        Ok(())
    });
    assert_eq!(refusal, "");
    let wanted_bytes = |world: &World| world.planner.demand_in(&world.state, &pool, world.now).bytes;
    assert_eq!(wanted_bytes(&world), 0);

    world.apply(Kind::RemoveCephDisk(request("")));
    world.run(15);
    assert!(world.osd(3).is_in && wanted_bytes(&world) > 0);
    let remedy = |world: &mut World| {
        let mut problems = world.status().problems.into_iter();
        let waiting = problems.find(|problem| problem.message.contains("too little room"));
        waiting.unwrap().remedy
    };
    assert_contains(&remedy(&mut world), "wait while the trash");
    world.osd(1).up = false;
    world.run(15);
    assert!(
        world.osd(3).is_in && wanted_bytes(&world) == 0,
        "an outage neither ends the wait nor costs entries"
    );
    world.osd(1).up = true;
    world.run(15);
    let for_space = vec![1];
    world.apply(Kind::TrimTrash(message!(TrimTrash, for_space: for_space)));
    trash_used_volume(&mut world.state, "later", &pool, 20 * MIB);
    world.apply(Kind::RemoveCephDisk(request("")));
    assert_contains(&remedy(&mut world), "bring back or add a disk");
    for osd in &mut world.map.osds {
        osd.used_bytes = 70 * MIB;
    }
    world.run(3);
    assert!(!world.osd(3).is_in && wanted_bytes(&world) == 0);
}

#[test]
fn two_large_hosts_give_no_room_for_the_third_copy() {
    let mut world = World::managed();
    for (number, host) in [(4, 3), (5, 4)] {
        world.map.osds.push(new_osd(number, host));
        world.osd(number).size_bytes = 60;
        world.osd(number).used_bytes = 0;
    }
    assert_contains(&world.disk_refusal(""), "would be 83 % full");
    world.osd(5).size_bytes = 66;
    assert_eq!(world.disk_refusal(""), "");
}

#[test]
fn the_last_copy_is_removed_only_if_it_is_abandoned() {
    let mut world = World::managed();
    world.osd(3).up = false;
    assert_eq!(world.disk_refusal("lost"), "");
    world.usage().unfound_objects = 1;
    assert_contains(&world.disk_refusal("lost"), "last copy");
    assert_contains(&world.host_refusal(), "last copy");
    assert_eq!(world.disk_refusal("lost abandon"), "");
    world.apply(Kind::RemoveCephDisk(request("lost")));
    assert_eq!(world.phase_after(100), Some(CephPhase::Leaving));
    world.apply(Kind::RemoveCephDisk(request("lost abandon")));
    assert_eq!(world.phase_after(0), None);
}

#[test]
fn a_disk_is_purged_when_it_is_safe_to_destroy_and_the_purge_is_retried() {
    let mut world = World::with_replacement();
    world.apply(Kind::RemoveCephDisk(request("")));
    assert_eq!(world.phase_after(60), Some(CephPhase::Leaving));
    assert!(!world.osd(3).is_in);
    world.is_safe_to_destroy = true;
    world.failing = Some((CephAction::Purge, Code::CephUnavailable));
    assert_eq!(world.phase_after(16), Some(CephPhase::Leaving));
    assert_eq!(world.phase_after(2), Some(CephPhase::Purging));
    assert_contains(&world.status().problems[0].message, "refused");
    world.failing = None;
    assert_eq!(world.phase_after(2), None);
    assert_eq!(
        (world.map.osds.len(), world.events("ceph.disk_removed").len()),
        (3, 1)
    );
}

#[test]
fn a_removal_that_has_lost_its_replacement_advises_to_cancel() {
    let mut world = World::with_replacement();
    world.apply(Kind::RemoveCephDisk(request("")));
    for (is_up, advice) in [(true, "wait;"), (false, "host3:osd.3 --cancel")] {
        world.osd(4).up = is_up;
        world.run(15);
        let problems = world.status().problems;
        let removal = problems.iter().find(|problem| problem.code == "removal_waits");
        assert_contains(&removal.unwrap().remedy, advice);
    }
}

#[test]
fn a_cancelled_removal_sends_no_planned_change_and_undoes_a_late_one() {
    let mut world = World::with_replacement();
    world.apply(Kind::RemoveCephDisk(request("")));
    let observation = world.planner.begin_calls(&world.state, world.now).remove(0);
    world.execute(&observation);
    let change = world.planner.begin_calls(&world.state, world.now).remove(0);
    assert_eq!(change.request.action(), CephAction::MarkOut);
    world.apply(Kind::RemoveCephDisk(request("cancel")));
    assert!(!world.planner.still_wants(&world.state, &change, world.now));
    world.failing = Some((CephAction::MarkOut, Code::Cancelled));
    world.execute(&change);
    assert_eq!(world.phase_after(50), Some(CephPhase::Returning));
    world.osd(3).is_in = false;
    assert_eq!(world.phase_after(12), Some(CephPhase::Ready));
    assert!(world.osd(3).is_in);
}

#[test]
fn a_host_stays_while_its_disk_or_monitor_is_needed() {
    let mut world = World::managed();
    assert_contains(&world.host_refusal(), "`ctl ceph remove-disk host3:osd.3`");
    world.osd(3).up = false;
    assert_eq!(world.host_refusal(), "");
    world.map.monitors[0].in_quorum = false;
    assert_contains(&world.host_refusal(), "no quorum");
}

#[test]
fn a_dead_hosts_daemons_are_removed_after_a_quiet_period() {
    let mut world = World::managed();
    world.osd(3).up = false;
    world.map.monitors[2].in_quorum = false;
    world.apply(Kind::RemoveHost(message!(RemoveHostRequest, name: "host3")));
    assert_eq!(world.phase_after(34), Some(CephPhase::Leaving));
    assert_eq!(world.phase_after(2), None);
    assert_eq!((world.map.monitors.len(), world.record().daemons.len()), (2, 4));
    assert_eq!(world.problems(), ["copies_missing", "few_monitors"]);
}

#[test]
fn a_disk_that_is_safe_to_destroy_stays_while_data_is_unavailable() {
    let mut world = World::with_replacement();
    world.is_safe_to_destroy = true;
    world.usage().inactive_groups = 1;
    world.apply(Kind::RemoveCephDisk(request("")));
    assert_eq!(world.phase_after(60), Some(CephPhase::Leaving));
    world.usage().inactive_groups = 0;
    assert_eq!(world.phase_after(18), None);
}

#[test]
fn a_delayed_purge_spares_a_disk_that_is_needed_again() {
    let mut world = World::managed();
    world.osd(3).up = false;
    world.failing = Some((CephAction::Purge, Code::CephUnavailable));
    world.apply(Kind::RemoveCephDisk(request("lost")));
    assert_eq!(world.phase_after(36), Some(CephPhase::Purging));
    (world.planner, world.failing) = (Planner::default(), None);
    world.usage().inactive_groups = 1;
    assert_eq!(world.phase_after(58), Some(CephPhase::Purging));
    assert_eq!(world.phase_after(2), Some(CephPhase::Leaving));
    world.apply(Kind::RemoveCephDisk(request("lost abandon")));
    assert_eq!(world.phase_after(0), None);
}
