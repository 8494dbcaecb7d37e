//! Tests changing the cluster's lease duration.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{EndLeaseChange, UpdateSettingsRequest};
use drover_state::State;

use crate::common::*;

fn lease(lease_ms: u64) -> Kind {
    Kind::UpdateSettings(UpdateSettingsRequest {
        lease_ms: Some(lease_ms),
        ..Default::default()
    })
}

fn end(c: &Cluster) -> Kind {
    Kind::EndLeaseChange(EndLeaseChange {
        id: c.state.lease_change().unwrap().id,
    })
}

#[test]
fn host_timeout_shrinks_only_after_latest_lease_change_completes() {
    let mut c = Cluster::with_hosts(&[1_024]);
    c.ok(lease(20_000));
    assert_eq!(c.state.host_timeout_ms(), 22_000);
    c.ok(lease(10_000));
    let late = end(&c);
    c.ok(lease(5_000));
    c.ok(late);
    c.state = State::decode(&c.state.encode()).unwrap();
    assert_eq!(
        (c.state.settings().lease_ms, c.state.host_timeout_ms()),
        (5_000, 22_000)
    );
    c.ok(end(&c));
    assert_eq!(c.state.host_timeout_ms(), 5_500);
}

#[test]
fn maximum_host_timeout_covers_leases_set_after_the_backup() {
    let mut c = Cluster::with_hosts(&[1_024]);
    let bound_ms = c.state.host_timeout_ms_max();
    c.ok(lease(3_500));
    c.ok(lease(30_000));
    assert_eq!(c.state.host_timeout_ms(), bound_ms);
}

#[test]
fn a_lease_out_of_range_is_refused_with_the_range() {
    let mut c = Cluster::with_hosts(&[1_024]);
    for lease_ms in [0, 1_999, 30_001, u64::MAX] {
        let expected = format!("lease_ms must be between 2000 and 30000, got {lease_ms}");
        assert_eq!(c.fault(lease(lease_ms)).message, expected);
    }
}
