//! Tests certificate revocations: their limits, and their interaction with clock changes, restores and join tokens.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{self, CertificateInfo};
use drover_state::levels::{ISSUE_FLOOR, REVOCATIONS};
use drover_state::limits::{REVOCATION_KEPT_MS, REVOKED_CONTROLLERS_MAX};
use drover_state::{State, apply, into_result};

use crate::access::join_tokens::join_token;
use crate::common::{Cluster, host_spec};

fn cluster() -> Cluster {
    let mut c = Cluster::new();
    c.now_ms += 1_000_000;
    c.ok(Kind::RaiseFeatureLevel(v1::RaiseFeatureLevel {
        level: REVOCATIONS,
    }));
    c
}

fn revoke(subject: &str) -> Kind {
    Kind::RevokeCertificates(v1::RevokeCertificates {
        subject: subject.into(),
        ..Default::default()
    })
}

fn remove(c: &mut Cluster, name: &str) {
    c.ok(Kind::ForgetController(v1::ForgetController {
        name: name.into(),
        ..Default::default()
    }));
    c.ok(Kind::RevokeController(v1::RevokeController { name: name.into() }));
}

fn certificate(owner: &str, issued_s: u64) -> CertificateInfo {
    CertificateInfo {
        owner: owner.into(),
        issued_s,
        ..Default::default()
    }
}

fn is_revoked(c: &Cluster, owner: &str, issued_s: u64) -> bool {
    c.state
        .revocations()
        .check(&certificate(owner, issued_s))
        .is_err()
}

fn is_accepted_with(c: &mut Cluster, member: CertificateInfo, kind: Kind) -> bool {
    let command = v1::Command {
        now_ms: c.now_ms,
        in_use: vec![member],
        kind: Some(kind),
        ..Default::default()
    };
    into_result(apply(&mut c.state, &command).0).is_ok()
}

#[test]
fn invalid_subjects_are_refused() {
    for subject in [
        "",
        "ada",
        "user/",
        "user/Ada",
        "user/a/b",
        "host/host1",
        "key/00",
        "controller/",
    ] {
        assert_eq!(cluster().fault(revoke(subject)).field, "subject", "{subject}");
    }
}

#[test]
fn revoking_active_controller_affects_only_its_older_certificates() {
    let (mut c, c2) = (cluster(), "controller/c2");
    assert!(!is_accepted_with(&mut c, certificate(c2, 0), revoke(c2)));
    assert!(is_accepted_with(&mut c, certificate(c2, 500), revoke(c2)));
    assert!(is_revoked(&c, c2, 499) && !is_revoked(&c, c2, 500));
    assert!(
        is_accepted_with(&mut c, certificate(c2, 0), revoke("user/ada")),
        "a silent member is no obstacle"
    );
}

#[test]
fn full_revocation_list_evicts_only_on_expiry_or_controller_removal() {
    let mut c = cluster();
    for number in 0..REVOKED_CONTROLLERS_MAX {
        c.ok(revoke(&format!("controller/c{number}")));
    }
    assert!(c.fault(revoke("controller/more")).message.contains("the maximum"));
    remove(&mut c, "removed");
    assert!(is_revoked(&c, "controller/removed", 1) && !is_revoked(&c, "controller/c0", 1));
    c.now_ms += REVOCATION_KEPT_MS;
    c.ok(revoke("controller/more"));
    c.ok(revoke("user/ada"));
    let decoded = State::decode(&c.state.encode()).unwrap();
    assert_eq!(decoded.revocations().entries.len(), REVOKED_CONTROLLERS_MAX + 1);
}

#[test]
fn cluster_restore_merges_revocations_except_for_current_controllers() {
    let (mut lost, mut c) = (cluster(), cluster());
    remove(&mut lost, "c2");
    remove(&mut lost, "c3");
    c.ok(revoke("user/ada"));
    let data = lost.state.encode();
    let backup = v1::RestoreClusterRequest {
        total: data.len() as u64,
        data,
        ..Default::default()
    };
    assert!(is_accepted_with(
        &mut c,
        certificate("controller/c2", 1),
        Kind::RestoreCluster(backup)
    ));
    assert_eq!(
        ["controller/c2", "controller/c3", "user/ada"].map(|owner| is_revoked(&c, owner, 1)),
        [false, true, true]
    );
}

#[test]
fn revocation_persists_when_clock_is_set_back() {
    let mut c = cluster();
    c.ok(revoke("user/ada"));
    c.ok(Kind::SetClock(v1::SetClock {
        offset_ms: -500_000,
        skews: Vec::new(),
    }));
    c.ok(revoke("user/ada"));
    assert!(is_revoked(&c, "user/ada", 999));
}

/// Creates a join token for controllers, and returns the command with which c4 uses it.
fn join_of_c4(c: &mut Cluster, secret: &str) -> Kind {
    let mut create = join_token(secret, 2);
    if let Kind::CreateJoinToken(create) = &mut create {
        create.token.as_mut().unwrap().controller = true;
    }
    Kind::UseJoinToken(v1::UseJoinToken {
        id: c.ok(create).join_token.unwrap().id,
        machine: Some(v1::JoinedMachine {
            name: "c4".into(),
            keys_hash: vec![1],
        }),
        controller: None,
    })
}

#[test]
fn a_removed_controller_cannot_return_with_its_join_token() {
    let mut c = cluster();
    let join = join_of_c4(&mut c, "s1");
    c.ok(join.clone());
    remove(&mut c, "c4");
    assert!(c.fault(join).message.contains("older than the removal"));
}

#[test]
fn restore_is_rejected_if_the_backup_revokes_the_controllers_ca() {
    let (mut lost, mut c) = (cluster(), cluster());
    let hosts: Vec<_> = lost.state.hosts().filter_map(|host| host.spec.clone()).collect();
    for spec in hosts {
        lost.ok(Kind::RegisterHost(v1::HostSpec {
            certificate_authority: vec![2],
            ..spec
        }));
    }
    let anchor = Some(v1::TrustAnchor {
        key_id: vec![2],
        certificate: Vec::new(),
    });
    lost.ok(Kind::RevokeCertificates(v1::RevokeCertificates {
        subject: "ca".into(),
        anchor: anchor.clone(),
        ..Default::default()
    }));
    let data = lost.state.encode();
    let restore = Kind::RestoreCluster(v1::RestoreClusterRequest {
        total: data.len() as u64,
        data,
        ..Default::default()
    });
    let member = |ca: u8| CertificateInfo {
        authorities: vec![vec![ca]],
        ..certificate("controller/c1", 1)
    };
    assert!(!is_accepted_with(&mut c, member(1), restore.clone()));
    assert!(is_accepted_with(&mut c, member(2), restore));
    assert_eq!(c.state.revocations().anchor, anchor);
}

const STEP_MS: i64 = 500_000;

fn raise_level(c: &mut Cluster, level: u32) {
    c.ok(Kind::RaiseFeatureLevel(v1::RaiseFeatureLevel { level }));
}

fn cluster_at(level: u32) -> Cluster {
    let mut c = cluster();
    raise_level(&mut c, level);
    c
}

fn set_clock(c: &mut Cluster, offset_ms: i64) {
    c.ok(Kind::SetClock(v1::SetClock {
        offset_ms,
        skews: Vec::new(),
    }));
}

/// The issue time of a certificate that the controllers sign now.
fn issue(c: &Cluster) -> u64 {
    (c.state.time_at(c.now_ms) / 1_000).max(c.state.issue_floor_s())
}

fn remove_host(c: &mut Cluster, name: &str) {
    c.ok(Kind::RemoveHost(v1::RemoveHostRequest {
        name: name.into(),
        ..Default::default()
    }));
}

#[test]
fn revocation_after_a_step_back_covers_only_earlier_certificates() {
    for (owner, is_removal) in [
        ("user/ada", false),
        ("monitor/m1", false),
        ("controller/c2", false),
        ("controller/c2", true),
    ] {
        let mut c = cluster_at(ISSUE_FLOOR);
        let mut issued_s = issue(&c);
        set_clock(&mut c, -STEP_MS);
        for _ in 0..2 {
            if is_removal {
                remove(&mut c, "c2");
            } else {
                c.ok(revoke(owner));
            }
            assert!(is_revoked(&c, owner, issued_s), "{owner}");
            issued_s = issue(&c);
            assert!(!is_revoked(&c, owner, issued_s), "{owner}");
        }
        assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
    }
}

#[test]
fn host_removal_holds_if_the_clock_steps_back_before_or_after_it() {
    for offset_before_ms in [-STEP_MS, 0] {
        let mut c = cluster_at(ISSUE_FLOOR);
        let issued_s = issue(&c);
        c.now_ms += 60_000;
        set_clock(&mut c, offset_before_ms);
        remove_host(&mut c, "host1");
        set_clock(&mut c, -STEP_MS);
        assert!(c.state.host_certificate_revoked_ms("host1", issued_s).is_some());
        assert!(c.state.host_certificate_revoked_ms("host1", issue(&c)).is_none());
    }
}

#[test]
fn host_removal_at_a_released_level_holds_after_the_upgrade_and_a_step_back() {
    let mut c = cluster_at(ISSUE_FLOOR - 1);
    let issued_s = issue(&c);
    c.now_ms += 60_000;
    remove_host(&mut c, "host1");
    raise_level(&mut c, ISSUE_FLOOR);
    set_clock(&mut c, -STEP_MS);
    assert!(c.state.host_certificate_revoked_ms("host1", issued_s).is_some());
    assert!(c.state.host_certificate_revoked_ms("host1", issue(&c)).is_none());
}

#[test]
fn revocation_ends_at_the_current_time_once_the_clock_has_caught_up() {
    let mut c = cluster_at(ISSUE_FLOOR);
    set_clock(&mut c, -STEP_MS);
    c.now_ms += 2 * STEP_MS.unsigned_abs();
    c.ok(revoke("user/ada"));
    let now_s = c.state.time_at(c.now_ms) / 1_000;
    assert!(is_revoked(&c, "user/ada", now_s) && !is_revoked(&c, "user/ada", now_s + 1));
}

#[test]
fn step_back_at_a_released_level_counts_only_after_the_upgrade() {
    let mut c = cluster_at(ISSUE_FLOOR - 1);
    let issued_s = issue(&c);
    c.ok(revoke("user/bob"));
    set_clock(&mut c, -STEP_MS);
    c.ok(revoke("user/ada"));
    assert_eq!(c.state.issue_floor_s(), 0);
    assert!(!is_revoked(&c, "user/ada", issued_s));
    raise_level(&mut c, ISSUE_FLOOR);
    c.ok(revoke("user/ada"));
    assert!(is_revoked(&c, "user/ada", issued_s));
}

#[test]
fn revocation_covers_certificates_from_a_backup_that_is_ahead_of_the_clock() {
    let (mut lost, mut c) = (cluster_at(ISSUE_FLOOR), cluster_at(ISSUE_FLOOR));
    lost.now_ms += STEP_MS.unsigned_abs();
    let issued_s = issue(&lost);
    lost.ok(revoke("user/bob"));
    let data = lost.state.encode();
    c.ok(Kind::RestoreCluster(v1::RestoreClusterRequest {
        total: data.len() as u64,
        data,
        ..Default::default()
    }));
    c.ok(revoke("user/ada"));
    assert!(is_revoked(&c, "user/ada", issued_s));
    assert!(!is_revoked(&c, "user/bob", issue(&c)));
}

#[test]
fn clock_step_keeps_join_tokens_on_their_side_of_a_controllers_removal() {
    for offset_ms in [STEP_MS, -STEP_MS] {
        let mut c = cluster_at(ISSUE_FLOOR);
        let older = join_of_c4(&mut c, "s1");
        remove(&mut c, "c4");
        set_clock(&mut c, offset_ms);
        assert!(c.fault(older).message.contains("older than the removal"));
        let newer = join_of_c4(&mut c, "s2");
        c.ok(newer);
    }
}

#[test]
fn step_forward_does_not_revive_the_join_token_of_a_rejoined_host() {
    let mut c = cluster_at(ISSUE_FLOOR);
    let older = join_of_c4(&mut c, "s1");
    c.ok(older.clone());
    c.ok(Kind::RegisterHost(host_spec("c4")));
    remove_host(&mut c, "c4");
    let issued_s = issue(&c);
    c.ok(Kind::RegisterHost(host_spec("c4")));
    set_clock(&mut c, STEP_MS);
    assert!(c.fault(older).message.contains("older than the removal"));
    assert!(c.state.host_certificate_revoked_ms("c4", issued_s).is_none());
}
