//! Tests that no caller with a token or a session can lock the last administrator out.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{Command, Role, RoleBinding};
use drover_proto::{ApiError, Code};
use drover_state::access::hash_secret;
use drover_state::levels::LAST_ADMIN;
use drover_state::limits::TOKEN_MS;
use drover_state::{apply, into_result};

use crate::common::*;
use crate::operations::conflict_samples::message;

const HASH: &str = "$argon2id$v=19$m=19456,t=2,p=1$c2FsdHNhbHQ$aGFzaGhhc2g";

fn roles(role: Role) -> Vec<RoleBinding> {
    vec![message!(RoleBinding, role: role)]
}

fn add_user(c: &mut Cluster, name: &str, role: Role, hash: &str) {
    let user = message!(User, name: name, roles: roles(role), password_hash: hash);
    c.ok(Kind::CreateUser(message!(CreateUserRequest, user: user)));
}

fn add_token(c: &mut Cluster, user: &str, role: Role) -> String {
    let hash = hash_secret(&c.now_ms.to_string());
    let token = message!(Token, user: user, roles: roles(role), secret_hash: hash);
    let created = c.ok(Kind::CreateToken(message!(CreateToken, token: token)));
    created.token.unwrap().id
}

/// A cluster whose only user is the administrator ada, and the id of her token.
fn with_ada(level: u32, hash: &str) -> (Cluster, String) {
    let mut c = Cluster::new();
    c.ok(Kind::InitCluster(message!(InitCluster, cluster_id: "dev")));
    c.ok(Kind::RaiseFeatureLevel(message!(RaiseFeatureLevel, level: level)));
    add_user(&mut c, "ada", Role::Admin, hash);
    let token = add_token(&mut c, "ada", Role::Admin);
    (c, token)
}

/// Applies a command to a copy of the cluster. An empty `token` stands for a certificate.
fn attempt(c: &Cluster, token: &str, kind: Kind) -> Result<(), ApiError> {
    let command = Command {
        now_ms: c.now_ms,
        caller: "user/ada".into(),
        token: token.into(),
        kind: Some(kind),
        ..Command::default()
    };
    let mut state = c.state.clone();
    let result = into_result(apply(&mut state, &command).0).map(drop);
    assert_eq!(result.is_err(), without_audit(&state) == without_audit(&c.state));
    result
}

fn disable(name: &str) -> Kind {
    Kind::ChangeUser(message!(ChangeUserRequest, name: name, disabled: true))
}

fn revoke(id: &str) -> Kind {
    Kind::RevokeToken(message!(RevokeTokenRequest, id: id))
}

/// The commands after which ada cannot log in as an administrator, each with the field that its refusal names.
fn lock_outs() -> [(&'static str, Kind); 4] {
    let demote = message!(ChangeUserRequest, name: "ada", set_roles: true, roles: roles(Role::Operator));
    let no_password = message!(ChangeUserRequest, name: "ada", password: String::new());
    [
        ("disabled", disable("ada")),
        ("roles", Kind::ChangeUser(demote)),
        ("password", Kind::ChangeUser(no_password)),
        ("name", Kind::DeleteUser(message!(DeleteUserRequest, name: "ada"))),
    ]
}

#[test]
fn last_admin_who_can_log_in_is_not_locked_out() {
    let (mut c, token) = with_ada(LAST_ADMIN, HASH);
    add_user(&mut c, "operator", Role::Operator, HASH);
    add_user(&mut c, "disabled", Role::Admin, HASH);
    c.ok(disable("disabled"));
    add_user(&mut c, "script", Role::Admin, "");
    let of_script = add_token(&mut c, "script", Role::Admin);
    for caller in [&token, &of_script] {
        for (field, kind) in lock_outs() {
            let fault = attempt(&c, caller, kind).unwrap_err();
            assert_eq!((fault.code, fault.field.as_str()), (Code::InvalidArgument, field));
            assert!(fault.message.contains("last administrator"), "{fault}");
        }
    }
    let new_password =
        message!(ChangeUserRequest, name: "ada", password: String::new(), password_hash: format!("{HASH}2"));
    for kind in [Kind::ChangeUser(new_password), revoke(&token), disable("script")] {
        attempt(&c, &token, kind).unwrap();
    }
}

#[test]
fn last_admin_can_leave_once_another_can_log_in() {
    let (mut by_password, token) = with_ada(LAST_ADMIN, HASH);
    let mut by_sso = by_password.clone();
    add_user(&mut by_password, "bob", Role::Admin, HASH);
    let session = message!(Token, user: "bob", session: true, secret_hash: hash_secret("bob"));
    let sso = message!(SingleSignOn, subject: "idp 1", roles: roles(Role::Admin));
    by_sso.ok(Kind::CreateToken(message!(CreateToken, token: session, sso: sso)));
    for mut c in [by_password, by_sso] {
        for (_, kind) in lock_outs() {
            attempt(&c, &token, kind).unwrap();
        }
        c.ok(disable("ada"));
        attempt(&c, &token, disable("bob")).unwrap_err();
    }
}

#[test]
fn last_admin_without_a_password_keeps_a_valid_admin_token() {
    let (mut c, expired) = with_ada(LAST_ADMIN, "");
    c.now_ms += TOKEN_MS / 2;
    let token = add_token(&mut c, "ada", Role::Admin);
    let of_viewer = add_token(&mut c, "ada", Role::Viewer);
    attempt(&c, &token, revoke(&token)).unwrap();
    c.now_ms += TOKEN_MS / 2 + 1;
    assert_eq!(attempt(&c, &token, revoke(&token)).unwrap_err().field, "id");
    attempt(&c, &token, disable("ada")).unwrap_err();
    for other in [expired, of_viewer] {
        attempt(&c, &token, revoke(&other)).unwrap();
    }
}

#[test]
fn last_admin_is_not_guarded_against_certificates_or_in_old_entries() {
    let (new, _) = with_ada(LAST_ADMIN, HASH);
    let (old, token) = with_ada(LAST_ADMIN - 1, HASH);
    for (_, kind) in lock_outs() {
        attempt(&new, "", kind.clone()).unwrap();
        attempt(&old, &token, kind).unwrap();
    }
}
