//! Builders of commands about Ceph, and clusters that run it. `hostN` has `osd.N`.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    CephDaemon, CephDaemonKind, CephGateStep, CephIdentity, CephPhase, Command, Drain, JoinCephRequest,
    NoteCeph, RemoveCephDiskRequest,
};
use drover_state::State;

use crate::ceph;
use crate::common::*;
use crate::hosts::drains::{drain_host, ended};
use crate::operations::conflict_samples::message;
use crate::recovery::restore::{formed, pieces};

pub const FSID: &str = "aaaaaaaa-0000-4000-8000-000000000000";
pub const FOREIGN_FSID: &str = "11111111-0000-4000-8000-000000000000";
pub const OBSTACLE: &str = "osd.3 on host3 is down";

pub fn identity() -> CephIdentity {
    message!(CephIdentity, fsid: FSID, network: "192.0.2.0/24", monitor_key: "M".repeat(40),
        admin_key: "A".repeat(40), client_key: "C".repeat(40), maintenance_key: "K".repeat(40))
}

pub fn monitor(number: u32, phase: CephPhase) -> CephDaemon {
    let host = format!("host{number}");
    message!(CephDaemon, kind: CephDaemonKind::Monitor, id: &host, host: &host, phase: phase,
        address: format!("192.0.2.{number}"), memory_mib: 100_u64)
}

pub fn osd(number: u32, phase: CephPhase) -> CephDaemon {
    CephDaemon {
        kind: CephDaemonKind::Osd.into(),
        id: format!("00000000-0000-4000-8000-{number:012}"),
        osd: Some(number),
        serial: format!("S{number}"),
        ..monitor(number, phase)
    }
}

pub fn join_with(number: u32, change: impl FnOnce(&mut JoinCephRequest)) -> Kind {
    let mut asked =
        message!(JoinCephRequest, host: format!("host{number}"), identity: identity(), fsid: FSID);
    change(&mut asked);
    Kind::JoinCeph(asked)
}

pub fn join(number: u32, daemon: CephDaemon) -> Kind {
    join_with(number, |asked| asked.daemons.push(daemon))
}

pub fn pool_created() -> Kind {
    join_with(1, |asked| asked.pool_created = true)
}

pub fn remove_disk(number: u32, change: impl FnOnce(&mut RemoveCephDiskRequest)) -> Kind {
    let mut asked = message!(RemoveCephDiskRequest, host: format!("host{number}"), disk: number.to_string());
    change(&mut asked);
    Kind::RemoveCephDisk(asked)
}

pub fn remove_host(name: &str) -> Kind {
    Kind::RemoveHost(message!(RemoveHostRequest, name: name))
}

pub fn note(state: &State, fsid: &str, change: impl FnOnce(&mut NoteCeph)) -> Kind {
    let mut note = message!(NoteCeph, revision: state.ceph().revision, fsid: fsid);
    change(&mut note);
    Kind::NoteCeph(note)
}

pub fn drain_of(state: &State, host: &str) -> Drain {
    state
        .host(host)
        .and_then(|host| host.drain.clone())
        .unwrap_or_default()
}

pub fn gate(state: &State, host: &str, step: CephGateStep) -> Kind {
    let decision = message!(CephGateDecision, step: step, obstacle: OBSTACLE, awaited: [host.to_owned()]);
    Kind::AdvanceCephGate(
        message!(AdvanceCephGate, revision: state.ceph().revision, host: host,
        drain_started_ms: drain_of(state, host).started_ms, decision: decision),
    )
}

/// Drains an empty host through the gate.
pub fn pass_gate(c: &mut Cluster, host: &str) {
    c.ok(drain_host(host));
    c.ok(gate(&c.state, host, CephGateStep::Take));
    c.ok(gate(&c.state, host, CephGateStep::Clear));
    c.ok(ended(host));
}

/// The request of a host that is shutting down.
pub fn own_drain(host: &str, now_ms: u64) -> Command {
    message!(Command, now_ms: now_ms, caller: format!("host/{host}"), kind: drain_host(host))
}

/// Registers the host with these pools.
pub fn offer(host: &str, pools: &[&str]) -> Kind {
    let mut spec = host_spec(host);
    spec.pools = pools.iter().map(|pool| (*pool).to_owned()).collect();
    spec.supports_transfers = true;
    Kind::RegisterHost(spec)
}

/// Hosts without any pool.
pub fn bare_hosts(count: u32) -> Cluster {
    let mut c = formed("prod", 1_000);
    for number in 1..=count {
        c.ok(offer(&format!("host{number}"), &[]));
    }
    c
}

/// Three hosts with a monitor and a disk each, and the managed pool `default`, which no host offers yet.
pub fn managed() -> Cluster {
    let mut c = bare_hosts(3);
    for number in 1..=3 {
        c.ok(join(number, monitor(number, CephPhase::Ready)));
        c.ok(join(number, osd(number, CephPhase::Ready)));
    }
    c.ok(pool_created());
    c
}

/// Three hosts, of which host1 has an OSD of the Ceph behind the pool `ceph1`. The OSD is flagged.
pub fn foreign() -> Cluster {
    let mut c = bare_hosts(3);
    c.ok(ceph::pools::add(|_| ()));
    c.ok(note(&c.state, FOREIGN_FSID, |note| {
        note.pools = vec!["ceph1".into(), "unknown".into()];
        (note.changed, note.flagged) = (vec![osd(1, CephPhase::Ready)], vec![1]);
    }));
    c
}

/// A new cluster that recovers from a backup of `old`.
pub fn restored_from(old: &Cluster) -> Cluster {
    let mut c = formed("prod", old.now_ms + 1_000);
    for piece in pieces(&old.state) {
        c.ok(piece);
    }
    c
}
