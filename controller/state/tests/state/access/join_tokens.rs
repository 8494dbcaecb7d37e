//! Tests join tokens: who may join the cluster, how often, and under which name.

use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AddControllerRequest, Command, CreateJoinToken, JoinToken, JoinedMachine, RaiseFeatureLevel,
    RemoveHostRequest, RevokeTokenRequest, UseJoinToken,
};
use drover_state::access::{check_join_token, hash_secret};
use drover_state::levels::ACCESS;
use drover_state::limits::JOIN_TOKENS_MAX;
use drover_state::{Effect, State, apply};

use crate::common::*;

pub fn join_token(secret: &str, uses: u32) -> Kind {
    Kind::CreateJoinToken(CreateJoinToken {
        token: Some(JoinToken {
            secret_hash: hash_secret(secret),
            uses_left: uses,
            ..JoinToken::default()
        }),
        valid_ms: 0,
    })
}

fn cluster_and_token(uses: u32) -> (Cluster, JoinToken) {
    let mut c = Cluster::new();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: ACCESS }));
    let token = c.ok(join_token("s1", uses)).join_token.unwrap();
    (c, token)
}

fn use_by(token: &JoinToken, name: &str, keys: u8) -> UseJoinToken {
    UseJoinToken {
        id: token.id.clone(),
        machine: Some(JoinedMachine {
            name: name.into(),
            keys_hash: vec![keys],
        }),
        controller: None,
    }
}

fn join(token: &JoinToken, name: &str, keys: u8) -> Kind {
    Kind::UseJoinToken(use_by(token, name, keys))
}

#[test]
fn join_token_limits_its_uses_and_allows_retries() {
    let (mut c, token) = cluster_and_token(2);
    assert!(token.secret_hash.is_empty() && token.uses_left == 2);
    assert!(check_join_token(&c.state, &token.id, "s1", c.now_ms).is_ok());
    assert!(check_join_token(&c.state, &token.id, "s2", c.now_ms).is_err());
    assert_eq!(c.refused(join(&token, "", 1)), Code::InvalidArgument);
    for (name, uses_left) in [("host5", 1), ("host5", 1), ("host6", 0), ("host5", 0)] {
        assert_eq!(
            c.ok(join(&token, name, 1)).join_token.unwrap().uses_left,
            uses_left
        );
    }
    let last = c.state.events_after(c.state.last_event() - 1, 1).next().unwrap();
    assert_eq!((&*last.kind, &*last.subject), ("host.joined", "host/host6"));
    assert_eq!(c.refused(join(&token, "host7", 1)), Code::Unauthenticated);
    assert_eq!(c.refused(join(&token, "host5", 2)), Code::Unauthenticated);
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

#[test]
fn host_token_rejects_taken_names_removed_names_and_controllers() {
    let (mut c, token) = cluster_and_token(9);
    c.ok(join(&token, "host5", 1));
    for taken in ["host1", "host5"] {
        assert_eq!(c.refused(join(&token, taken, 2)), Code::HostNameTaken);
    }
    let controller = Some(AddControllerRequest {
        name: "c4".into(),
        addr: "10.0.0.4:7001".into(),
        ..AddControllerRequest::default()
    });
    let as_controller = UseJoinToken {
        controller,
        ..use_by(&token, "c4", 1)
    };
    assert_eq!(
        c.refused(Kind::UseJoinToken(as_controller)),
        Code::Unauthenticated
    );
    c.ok(Kind::RemoveHost(RemoveHostRequest {
        name: "host1".into(),
        ..RemoveHostRequest::default()
    }));
    assert_eq!(c.refused(join(&token, "host1", 2)), Code::Unauthenticated);
    let newer = c.ok(join_token("s2", 1)).join_token.unwrap();
    c.ok(join(&newer, "host1", 2));
}

#[test]
fn tokens_expire_and_their_number_is_bounded() {
    let (mut c, once) = cluster_and_token(0);
    assert_eq!(once.uses_left, 1);
    for number in 1..JOIN_TOKENS_MAX {
        c.ok(join_token(&format!("more{number}"), 1));
    }
    assert_eq!(c.refused(join_token("too many", 1)), Code::InvalidArgument);
    c.now_ms = once.expires_ms;
    assert_eq!(c.refused(join(&once, "host6", 1)), Code::Unauthenticated);
    c.ok(join_token("later", 1));
}

#[test]
fn host_name_is_reserved_until_its_join_token_is_revoked() {
    let (mut c, first) = cluster_and_token(2);
    let second = c.ok(join_token("s2", 1)).join_token.unwrap();
    let ask = |c: &mut Cluster, kind| {
        let command = Command {
            now_ms: c.now_ms,
            caller: "controller/c1".into(),
            kind: Some(kind),
            ..Command::default()
        };
        apply(&mut c.state, &command)
            .1
            .iter()
            .any(|effect| matches!(effect, Effect::Audit(_)))
    };
    assert!(ask(&mut c, join(&first, "clone", 1)));
    assert!(!ask(&mut c, join(&first, "clone", 1)));
    assert_eq!(c.refused(join(&second, "clone", 2)), Code::HostNameTaken);
    c.ok(Kind::RevokeToken(RevokeTokenRequest {
        id: first.id.clone(),
        ..Default::default()
    }));
    assert_eq!(c.refused(join(&first, "other", 3)), Code::Unauthenticated);
    c.ok(join(&second, "clone", 2));
}
