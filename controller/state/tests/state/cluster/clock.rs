//! Tests corrections of the cluster's time.

use crate::common::*;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    ClockSkew, CloudInit, CreateJoinToken, CreateVm, DrainHostRequest, JoinToken, RaiseFeatureLevel,
    ReportVmRequest, RestartPolicy, RestoreClusterRequest, SetClock, VmSpec, VmState,
};
use drover_state::State;
use drover_state::levels::CLUSTER_TIME;

const DAY_MS: u64 = 86_400_000;
const START_MS: u64 = 1_000 * DAY_MS;

fn cluster() -> Cluster {
    let mut c = Cluster::new();
    c.now_ms = START_MS;
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: CLUSTER_TIME }));
    c
}

/// Sets the cluster's clock offset to `days`, without advancing the test's clock.
fn set_clock(c: &mut Cluster, days: i64) {
    c.now_ms -= 1;
    c.ok(Kind::SetClock(SetClock {
        offset_ms: days * DAY_MS.cast_signed(),
        skews: Vec::new(),
    }));
}

fn now_ms(c: &Cluster) -> u64 {
    c.state.time_at(c.now_ms)
}

fn create_as(spec: VmSpec) -> Kind {
    Kind::CreateVm(CreateVm {
        spec: Some(spec),
        start: true,
    })
}

/// A cluster in which the VM "failed" awaits its restart, the VM "moving" migrates, and host3 is being drained.
fn with_delays() -> Cluster {
    let mut c = cluster();
    let mut spec = vm_spec("failed");
    spec.set_restart(RestartPolicy::OnFailure);
    c.ok(create_as(spec));
    c.ok(create("moving"));
    c.run("moving", "host1");
    c.copying("moving", "host2");
    c.now_ms += DAY_MS / 2;
    c.ok(Kind::DrainHost(DrainHostRequest {
        name: "host3".into(),
        ..DrainHostRequest::default()
    }));
    c.run("failed", "host1");
    c.ok(Kind::ReportVm(ReportVmRequest {
        host: "host1".into(),
        vm: "failed".into(),
        epoch: 1,
        state: VmState::Failed.into(),
        ..ReportVmRequest::default()
    }));
    c
}

#[test]
fn clock_correction_preserves_delays_in_both_directions() {
    let delays = |c: &Cluster| {
        let drain = c.state.host("host3").unwrap().drain.as_ref().unwrap();
        [
            c.vm("failed").next_start_ms - now_ms(c),
            now_ms(c) - c.vm("failed").started_ms,
            drain.deadline_ms - now_ms(c),
            now_ms(c) - c.state.migration("m1").unwrap().created_ms,
        ]
    };
    let mut c = with_delays();
    let before = delays(&c);
    for days in [1, -400, 0] {
        set_clock(&mut c, days);
        assert_eq!(
            now_ms(&c),
            c.now_ms.saturating_add_signed(days * DAY_MS.cast_signed())
        );
        assert_eq!(delays(&c), before, "offset of {days} days");
        assert_eq!(c.state.newest_ms(), now_ms(&c));
        assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
    }
}

#[test]
fn clock_step_back_keeps_history_and_distinguishes_same_named_vms() {
    let mut c = cluster();
    c.ok(create("early"));
    let created_ms = c.vm("early").created_ms;
    c.now_ms += 10 * DAY_MS;
    c.ok(create("vm1"));
    c.ok(delete("vm1"));
    c.ok(create("vm1"));
    c.now_ms += DAY_MS;
    set_clock(&mut c, -10);
    assert_eq!(c.vm("early").created_ms, created_ms);
    let events = c.state.events_after(0, usize::MAX);
    let created = events.filter(|event| event.kind == "vm.created" && event.subject == "vm/vm1");
    let is_current = created.map(|event| c.state.vm_of_event(event).is_some());
    assert_eq!(is_current.collect::<Vec<_>>(), [false, true]);
    assert!(c.vm("vm1").created_ms < now_ms(&c));
}

#[test]
fn volume_content_ids_keep_increasing_after_the_clock_steps_back() {
    let mut c = cluster();
    let mut last = (0, 0);
    for days in [0, 5, -1, 0] {
        set_clock(&mut c, days);
        let volume = c.ok(create_volume("data", "default", 1 << 20)).volume.unwrap();
        assert!(volume.content_id > last.0 && volume.writer_generation > last.1);
        last = (volume.content_id, volume.writer_generation);
        c.ok(delete_volume("data"));
    }
}

#[test]
fn clock_correction_preserves_cloud_init_instance_id() {
    let mut c = cluster();
    let mut spec = host_spec("host1");
    spec.device_model = u32::from(u8::MAX);
    c.ok(Kind::RegisterHost(spec));
    c.ok(create_as(VmSpec {
        cloud_init: Some(CloudInit::default()),
        ..vm_spec("vm1")
    }));
    let mut ids = Vec::new();
    for days in [0, -1, 3] {
        set_clock(&mut c, days);
        c.ok(start("vm1"));
        c.run("vm1", "host1");
        ids.push(c.vm("vm1").seed.clone().unwrap().meta_data);
        c.ok(report("host1", "vm1", c.epoch("vm1"), VmState::Stopped));
    }
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
}

#[test]
fn token_expiry_is_adjusted_only_if_it_was_created_in_the_future() {
    let mut c = cluster();
    c.ok(Kind::CreateJoinToken(CreateJoinToken {
        token: Some(JoinToken {
            secret_hash: vec![7; 32],
            uses_left: 1,
            ..JoinToken::default()
        }),
        valid_ms: DAY_MS,
    }));
    let expires_ms = |c: &Cluster| without_audit(&c.state).join_tokens[0].expires_ms;
    let mut later = c.clone();
    set_clock(&mut later, 2);
    assert_eq!(expires_ms(&later), expires_ms(&c));
    set_clock(&mut c, -2);
    assert_eq!(expires_ms(&c), now_ms(&c) + DAY_MS);
}

#[test]
fn a_restored_backup_has_no_times_in_the_future() {
    let mut old = with_delays();
    set_clock(&mut old, 30);
    let data = old.state.encode();
    let mut c = cluster();
    c.ok(Kind::RestoreCluster(RestoreClusterRequest {
        total: data.len() as u64,
        data,
        ..RestoreClusterRequest::default()
    }));
    assert_eq!((now_ms(&c), c.state.newest_ms()), (c.now_ms, c.now_ms));
    assert_eq!(c.vm("failed").next_start_ms, c.now_ms + 1_000);
}

#[test]
fn clock_skew_emits_one_event_at_its_start_and_one_at_its_end() {
    let mut c = cluster();
    let seen = c.state.last_event();
    let skew = ClockSkew {
        controller: "c2".into(),
        skew_ms: -90_000,
    };
    for skews in [vec![skew.clone()], vec![skew], Vec::new()] {
        c.ok(Kind::SetClock(SetClock { offset_ms: 0, skews }));
    }
    let events: Vec<_> = c.state.events_after(seen, 9).collect();
    let kinds: Vec<_> = events.iter().map(|event| &event.kind).collect();
    assert_eq!(kinds, ["cluster.clock_skew", "cluster.clock_skew_ended"]);
    assert!(events[0].message.contains("c2 is 90 s behind"), "{events:?}");
}

#[test]
fn clock_correction_does_not_revoke_a_rejoined_hosts_certificate() {
    let mut c = cluster();
    c.ok(Kind::RemoveHost(drover_proto::v1::RemoveHostRequest {
        name: "host3".into(),
        ..Default::default()
    }));
    c.ok(Kind::RegisterHost(host_spec("host3")));
    let before = c.state.removed_ms("host3").unwrap();
    set_clock(&mut c, 1);
    assert_eq!(c.state.removed_ms("host3"), Some(before));
}
