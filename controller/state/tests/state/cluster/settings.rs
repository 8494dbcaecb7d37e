//! Tests changing the cluster's lease duration.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{EndLeaseChange, RaiseFeatureLevel, UpdateSettingsRequest};
use drover_state::levels::SLEW_MARGINS;
use drover_state::{State, default_drift_margin_ms};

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
    assert_eq!(c.state.host_timeout_ms(), 23_700);
    c.ok(lease(10_000));
    let late = end(&c);
    c.ok(lease(5_000));
    c.ok(late);
    c.state = State::decode(&c.state.encode()).unwrap();
    assert_eq!(
        (c.state.settings().lease_ms, c.state.host_timeout_ms()),
        (5_000, 23_700)
    );
    c.ok(end(&c));
    assert_eq!(c.state.host_timeout_ms(), 5_925);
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

#[test]
fn default_drift_margin_covers_opposite_slews_of_chrony() {
    const CHRONY_PPM: u64 = 83_333;
    for lease_ms in (2_000..=30_000).step_by(250) {
        let timeout_ms = lease_ms + default_drift_margin_ms(lease_ms);
        // The slow host's lease must end before the fast leader's timeout.
        assert!(
            lease_ms * (1_000_000 + CHRONY_PPM) < timeout_ms * (1_000_000 - CHRONY_PPM),
            "{lease_ms}"
        );
    }
    assert_eq!(default_drift_margin_ms(5_000), 925);
}

#[test]
fn setting_the_current_lease_raises_an_old_drift_margin() {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: SLEW_MARGINS - 1,
    }));
    c.ok(lease(5_000));
    assert_eq!(c.state.settings().drift_margin_ms, 500);
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: SLEW_MARGINS }));
    assert_eq!(c.state.settings().drift_margin_ms, 500);
    c.ok(lease(5_000));
    assert_eq!(c.state.settings().drift_margin_ms, 925);
}
