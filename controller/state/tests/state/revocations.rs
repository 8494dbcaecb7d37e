//! Tests certificate revocations: their limits, and their interaction with clock changes, restores and join tokens.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{self, CertificateInfo};
use drover_state::levels::REVOCATIONS;
use drover_state::limits::{REVOCATION_KEPT_MS, REVOKED_CONTROLLERS_MAX};
use drover_state::{State, apply, into_result};

use crate::common::Cluster;
use crate::join_tokens::join_token;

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

#[test]
fn a_removed_controller_cannot_return_with_its_join_token() {
    let (mut c, mut create) = (cluster(), join_token("s1", 2));
    if let Kind::CreateJoinToken(create) = &mut create {
        create.token.as_mut().unwrap().controller = true;
    }
    let join = Kind::UseJoinToken(v1::UseJoinToken {
        id: c.ok(create).join_token.unwrap().id,
        machine: Some(v1::JoinedMachine {
            name: "c4".into(),
            keys_hash: vec![1],
        }),
        controller: None,
    });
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
