//! Tests that ids never repeat, and that new events change neither ids nor the event numbers of older feature levels.

use std::collections::BTreeSet;

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    BeginGracePeriod, CephEvent, DeleteVolume, Event, NoteCeph, RaiseFeatureLevel, SetClock,
    SetVolumeProtectionRequest, StateSnapshot,
};
use drover_state::State;
use drover_state::levels::ID_COUNTER;
use drover_state::limits::RESTORE_GAP;
use prost::Message;

use crate::common::*;
use crate::recovery::restore::{formed_at_level, pieces};

const HOUR_MS: u64 = 3_600_000;
const START_MS: u64 = 500_000 * HOUR_MS;

fn cluster(level: u32) -> Cluster {
    let mut c = formed_at_level("prod", START_MS, level);
    c.ok(Kind::RegisterHost(host_spec("host1")));
    c
}

fn ok_in_same_ms(c: &mut Cluster, kind: Kind) {
    c.now_ms -= 1;
    c.ok(kind);
}

/// Creates and deletes the volume `data` while the clock stands still, and returns its content id and its UUID.
fn short_lived_volume(c: &mut Cluster) -> (u64, String) {
    ok_in_same_ms(c, create_volume("data", "default", 1 << 20));
    let volume = c.state.volume("data").unwrap().clone();
    let delete = DeleteVolume {
        name: "data".into(),
        ..DeleteVolume::default()
    };
    ok_in_same_ms(c, Kind::DeleteVolume(delete));
    (volume.content_id, volume.uuid)
}

fn stored(c: &Cluster) -> StateSnapshot {
    without_audit(&c.state)
}

#[test]
fn new_kinds_of_events_are_held_back_below_level_5() {
    for (level, count) in [(ID_COUNTER - 1, 0), (ID_COUNTER, 1)] {
        let mut c = cluster(level);
        let events = c.events_of(create_volume("data", "default", 1 << 20));
        assert!(events[0].starts_with("volume.created"), "{events:?}");
        let last = c.state.last_event();
        c.ok(Kind::SetVolumeProtection(SetVolumeProtectionRequest {
            name: "data".into(),
            protected: true,
            ..SetVolumeProtectionRequest::default()
        }));
        assert!(c.state.volume("data").unwrap().protected);
        assert_eq!(c.state.last_event() - last, count, "level {level}");
    }
}

#[test]
fn events_that_a_command_contains_are_never_held_back() {
    let events = cluster(ID_COUNTER - 1).events_of(Kind::NoteCeph(NoteCeph {
        fsid: "7f3c2a90-5b1e-4d6a-9c48-2e0f1a6b8d35".into(),
        events: vec![CephEvent {
            kind: "ceph.disk_down".into(),
            host: "host1".into(),
            message: "osd.1 is down".into(),
        }],
        ..NoteCeph::default()
    }));
    assert_eq!(events[0], "ceph.disk_down: osd.1 is down");
}

#[test]
fn ids_do_not_repeat_within_a_millisecond_in_which_the_level_rises() {
    let mut c = cluster(ID_COUNTER - 1);
    let mut ids: Vec<_> = (0..20).map(|_| short_lived_volume(&mut c)).collect();
    assert_eq!(stored(&c).last_id, 0, "level 4 stores no counter");
    ok_in_same_ms(
        &mut c,
        Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: ID_COUNTER }),
    );
    for _ in 0..20 {
        c.state = State::decode(&c.state.encode()).unwrap();
        ids.push(short_lived_volume(&mut c));
    }
    let (contents, uuids): (BTreeSet<u64>, BTreeSet<String>) = ids.into_iter().unzip();
    assert_eq!((contents.len(), uuids.len()), (40, 40));
}

#[test]
fn restored_counter_skips_the_ids_that_the_lost_cluster_has_used_since_its_backup() {
    for level in [ID_COUNTER - 1, ID_COUNTER] {
        let mut lost = cluster(level);
        // More ids than the gap of a restore, which must not be all that the counter starts with.
        for _ in 0..RESTORE_GAP {
            short_lived_volume(&mut lost);
        }
        let backup = lost.state.clone();
        for _ in 0..20 {
            short_lived_volume(&mut lost);
        }
        let used = match level {
            ID_COUNTER => stored(&lost).last_id,
            _ => stored(&lost).next_event,
        };
        // The new cluster's clock is behind.
        let mut c = formed_at_level("prod", START_MS - HOUR_MS, ID_COUNTER);
        for piece in pieces(&backup) {
            c.ok(piece);
        }
        assert!(stored(&c).last_id > used, "backup of level {level}");
        let newest_ms = lost.state.new_content_id(lost.now_ms) / 1_000;
        assert!(c.state.new_content_id(c.now_ms + 1) / 1_000 > newest_ms);
    }
}

#[test]
fn replicas_with_different_events_store_the_same_records() {
    let mut one = cluster(ID_COUNTER);
    one.ok(create("early"));
    // The other replica has a newer version, which has added an event.
    let mut snapshot = stored(&one);
    one.now_ms += 1;
    snapshot.events.push(Event {
        seq: snapshot.next_event,
        time_ms: one.now_ms,
        kind: "vm.noticed".into(),
        ..Event::default()
    });
    snapshot.next_event += 1;
    let other = Cluster {
        state: State::decode(&snapshot.encode_to_vec()).unwrap(),
        now_ms: one.now_ms,
    };
    let [one, other] = [one, other].map(|mut c| {
        c.now_ms += 100 * HOUR_MS;
        c.ok(create_volume("data", "default", 1 << 20));
        c.ok(create("vm1"));
        c.ok(Kind::BeginGracePeriod(BeginGracePeriod::default()));
        c.ok(Kind::SetClock(SetClock {
            offset_ms: -200 * HOUR_MS.cast_signed(),
            skews: Vec::new(),
        }));
        StateSnapshot {
            events: Vec::new(),
            next_event: 0,
            ..stored(&c)
        }
    });
    assert_eq!(one, other);
}
