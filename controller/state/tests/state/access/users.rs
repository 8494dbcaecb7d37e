//! Tests users and tokens, the audit log, revision preconditions, and VM labels.

use crate::access::join_tokens::join_token;
use crate::common::*;
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{
    AuditRecord, ChangeUserRequest, ChangeVmRequest, Command, CommandResponse, CordonHostRequest,
    CreateToken, CreateUserRequest, CreateVm, DeleteUserRequest, InitCluster, ListAuditRequest, Policy,
    RaiseFeatureLevel, RestoreClusterRequest, RevokeTokenRequest, Role, RoleBinding, SetHostLabelsRequest,
    SetPolicyRequest, SingleSignOn, SnapshotUpdate, Token, User, VmSpec, VmState,
};
use drover_state::access::{
    check_join_token, check_token, hash_secret, list_audit, list_tokens, list_users, recheck_token,
};
use drover_state::levels::{ACCESS, FEATURE_LEVEL, USERS_REQUEST_IDS};
use drover_state::limits::{
    AUDIT_MAX, SESSION_MS, SESSIONS_OF_USER_MAX, TOKEN_MS, TOKENS_OF_USER_MAX, USERS_MAX,
};
use drover_state::{Effect, State, apply, into_result, revision};
use proptest::prelude::*;

const HASH: &str = "$argon2id$v=19$m=19456,t=2,p=1$c2FsdHNhbHQ$aGFzaGhhc2g";
const OTHER_HASH: &str = "$argon2id$v=19$m=19456,t=2,p=1$b3RoZXJzYWx0$aGFzaGhhc2g";

fn cluster() -> Cluster {
    let mut c = Cluster::new();
    c.ok(Kind::InitCluster(InitCluster {
        cluster_id: "dev".into(),
        settings: None,
    }));
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: ACCESS }));
    c
}

fn role(role: Role, vms: &str) -> RoleBinding {
    RoleBinding {
        role: role.into(),
        vms: vms.into(),
    }
}

fn create_user(name: &str) -> Kind {
    Kind::CreateUser(CreateUserRequest {
        user: Some(User {
            name: name.into(),
            roles: vec![role(Role::Operator, "")],
            password_hash: HASH.into(),
            ..User::default()
        }),
        ..CreateUserRequest::default()
    })
}

fn delete_user(name: &str) -> Kind {
    Kind::DeleteUser(DeleteUserRequest {
        name: name.into(),
        ..DeleteUserRequest::default()
    })
}

fn change_user(name: &str, change: impl FnOnce(&mut ChangeUserRequest)) -> Kind {
    let mut asked = ChangeUserRequest {
        name: name.into(),
        ..ChangeUserRequest::default()
    };
    change(&mut asked);
    Kind::ChangeUser(asked)
}

fn create_token(user: &str, secret: &str, session: bool) -> Kind {
    Kind::CreateToken(CreateToken {
        token: Some(Token {
            user: user.into(),
            secret_hash: hash_secret(secret),
            session,
            ..Token::default()
        }),
        valid_ms: 0,
        password_hash: if session { HASH.into() } else { String::new() },
        sso: None,
    })
}

/// Creates a token, and returns its id.
fn token(c: &mut Cluster, user: &str, secret: &str) -> String {
    c.ok(create_token(user, secret, false)).token.unwrap().id
}

fn log_in(c: &mut Cluster, user: &str, secret: &str) -> String {
    c.ok(create_token(user, secret, true)).token.unwrap().id
}

fn is_valid(c: &Cluster, id: &str, secret: &str) -> bool {
    check_token(&c.state, id, secret, c.now_ms).is_ok()
}

#[test]
fn user_create_change_and_delete_responses_omit_the_password_hash() {
    let mut c = cluster();
    let created = c.ok(create_user("ann")).user.unwrap();
    assert_eq!((created.password_hash.as_str(), created.has_password), ("", true));
    assert_eq!(created.created_ms, c.now_ms);
    assert_eq!(c.refused(create_user("ann")), Code::UserExists);
    assert_eq!(c.state.user("ann").unwrap().password_hash, HASH);

    let roles = vec![role(Role::Viewer, ""), role(Role::VmUser, "team=web")];
    let change = change_user("ann", |ann| {
        (ann.set_roles, ann.roles) = (true, roles.iter().rev().cloned().collect());
    });
    let changed = c.ok(change).user.unwrap();
    assert_eq!((changed.roles, changed.has_password), (roles, true));
    let changed = c.ok(change_user("ann", |ann| ann.password = Some(String::new())));
    assert!(
        !changed.user.unwrap().has_password,
        "nobody logs in as ann any more"
    );
    assert_eq!(list_users(&c.state).len(), 1);

    let deleted = c.ok(delete_user("ann")).user.unwrap();
    assert_eq!(deleted.name, "ann");
    assert_eq!(c.refused(delete_user("ann")), Code::UserNotFound);
    assert_eq!(c.refused(change_user("ann", |_| ())), Code::UserNotFound);
    let last = c.state.events_after(c.state.last_event() - 1, 1).next().unwrap();
    assert_eq!(
        (last.kind.as_str(), last.subject.as_str()),
        ("user.deleted", "user/ann")
    );
    assert!(last.message.contains("user/test"), "{}", last.message);
}

#[test]
fn invalid_user_is_rejected_with_the_field_name() {
    let mut c = cluster();
    type Change = fn(&mut CreateUserRequest, &mut User);
    let cases: [(Change, &str); 5] = [
        (|_, user| user.name = "Ann".into(), "user.name"),
        (|_, user| user.roles[0].role = 0, "user.roles"),
        (
            |_, user| user.roles = vec![role(Role::Viewer, ""); 17],
            "user.roles",
        ),
        (|_, user| user.password_hash = "hunter2".into(), "password"),
        (|asked, _| asked.password = "hunter2".into(), "password"),
    ];
    for (change, field) in cases {
        let Kind::CreateUser(mut asked) = create_user("ann") else {
            unreachable!()
        };
        let mut user = asked.user.take().unwrap();
        change(&mut asked, &mut user);
        asked.user = Some(user);
        let fault = c.fault(Kind::CreateUser(asked));
        assert_eq!((fault.code, fault.field.as_str()), (Code::InvalidArgument, field));
        assert!(!fault.message.contains("hunter2"), "{fault}");
    }
    for number in 0..USERS_MAX {
        c.ok(create_user(&format!("u{number}")));
    }
    assert_eq!(c.refused(create_user("ann")), Code::InvalidArgument);
}

#[test]
fn request_id_reuse_with_different_password_is_rejected() {
    let mut c = cluster();
    let first = c.apply_as("r1", create_user("ann")).unwrap();
    assert_eq!(c.apply_as("r1", create_user("ann")).unwrap(), first);
    let Kind::CreateUser(mut again) = create_user("ann") else {
        unreachable!()
    };
    again.user.as_mut().unwrap().password_hash = OTHER_HASH.into();
    let refused = c.apply_as("r1", Kind::CreateUser(again)).unwrap_err();
    assert_eq!(refused.code, Code::RequestIdReused);
    let set = |hash: &str| {
        change_user("ann", |ann| {
            (ann.password, ann.password_hash) = (Some(String::new()), hash.into());
        })
    };
    let first = c.apply_as("r2", set(OTHER_HASH)).unwrap();
    assert_eq!(c.apply_as("r2", set(OTHER_HASH)).unwrap(), first);
    let refused = c.apply_as("r2", set(HASH)).unwrap_err();
    assert_eq!(refused.code, Code::RequestIdReused);
    assert_eq!(c.state.user("ann").unwrap().password_hash, OTHER_HASH);
}

#[test]
fn derived_token_expires_no_later_than_its_parent() {
    let mut c = cluster();
    c.ok(create_user("ann"));
    let mut until = |secret: &str, latest_ms: u64| {
        let Kind::CreateToken(mut create) = create_token("ann", secret, false) else {
            unreachable!()
        };
        create.token.as_mut().unwrap().expires_ms = latest_ms;
        let made = c.ok(Kind::CreateToken(create)).token.unwrap();
        (made.expires_ms, c.now_ms)
    };
    assert_eq!(until("s1", 5_000).0, 5_000);
    let (expires_ms, now_ms) = until("s2", u64::MAX);
    assert_eq!(expires_ms, now_ms + TOKEN_MS);
}

#[test]
fn a_token_is_valid_until_it_expires_or_is_revoked_or_its_user_is_disabled() {
    let mut c = cluster();
    assert_eq!(c.refused(create_token("ann", "s1", false)), Code::UserNotFound);
    c.ok(create_user("ann"));
    let made = c.ok(create_token("ann", "s1", false)).token.unwrap();
    assert!(made.secret_hash.is_empty(), "answers contain no hash");
    assert_eq!(made.expires_ms, c.now_ms + TOKEN_MS);
    assert_eq!(
        c.refused(create_token("ann", "s1", false)),
        Code::InvalidArgument,
        "its secret is used"
    );
    assert!(is_valid(&c, &made.id, "s1") && !is_valid(&c, &made.id, "s2"));

    c.ok(change_user("ann", |ann| ann.disabled = Some(true)));
    assert!(!is_valid(&c, &made.id, "s1"));
    assert_eq!(c.refused(create_token("ann", "s2", false)), Code::Denied);
    c.ok(change_user("ann", |ann| ann.disabled = Some(false)));
    assert!(is_valid(&c, &made.id, "s1"));

    let revoke = Kind::RevokeToken(RevokeTokenRequest {
        id: made.id.clone(),
        ..RevokeTokenRequest::default()
    });
    assert_eq!(c.ok(revoke.clone()).token.unwrap().user, "ann");
    assert!(recheck_token(&c.state, &made.id, c.now_ms).is_err());
    assert_eq!(c.refused(revoke), Code::TokenNotFound);

    let Kind::CreateToken(mut long) = create_token("ann", "s3", false) else {
        unreachable!()
    };
    long.valid_ms = u64::MAX;
    assert_eq!(c.fault(Kind::CreateToken(long)).field, "valid_ms");
    let late = token(&mut c, "ann", "s4");
    c.now_ms += TOKEN_MS;
    assert!(!is_valid(&c, &late, "s4"));
    token(&mut c, "ann", "s5");
    assert!(
        c.state.token(&late).is_none(),
        "expired tokens do not stay for ever"
    );

    let last = token(&mut c, "ann", "s6");
    c.ok(delete_user("ann"));
    c.ok(create_user("ann"));
    assert!(!is_valid(&c, &last, "s6"), "it was another ann's");
}

#[test]
fn tokens_of_a_user_are_limited_and_a_new_session_ends_the_oldest() {
    let mut c = cluster();
    c.ok(create_user("ann"));
    c.ok(create_user("bob"));
    let sessions: Vec<String> = (0..SESSIONS_OF_USER_MAX)
        .map(|number| log_in(&mut c, "ann", &format!("session{number}")))
        .collect();
    let of_bob = log_in(&mut c, "bob", "bob");
    for number in 0..TOKENS_OF_USER_MAX {
        token(&mut c, "ann", &format!("token{number}"));
    }
    let fault = c.fault(create_token("ann", "one more", false));
    assert!(fault.message.contains("revoke some first"), "{fault}");
    assert!(c.state.token(&sessions[0]).is_some());
    let newest = log_in(&mut c, "ann", "newest");
    assert!(c.state.token(&sessions[0]).is_none());
    assert!(c.state.token(&sessions[1]).is_some() && c.state.token(&of_bob).is_some());
    let listed = list_tokens(&c.state, "ann");
    assert_eq!(listed.len(), SESSIONS_OF_USER_MAX + TOKENS_OF_USER_MAX);
    assert_eq!(listed[0].id, newest, "newest first");
    assert!(listed.iter().all(|token| token.secret_hash.is_empty()));
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

#[test]
fn own_password_change_keeps_only_the_callers_session_and_undoes_no_other_change() {
    let mut c = cluster();
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: FEATURE_LEVEL,
    }));
    c.ok(create_user("ann"));
    let (own, other) = (log_in(&mut c, "ann", "s1"), log_in(&mut c, "ann", "s2"));
    let program = token(&mut c, "ann", "s3");
    let command = Command {
        now_ms: c.now_ms,
        caller: "user/ann".into(),
        token: own.clone(),
        kind: Some(change_user("ann", |ann| {
            (ann.password, ann.password_hash) = (Some(String::new()), OTHER_HASH.into());
            ann.replaced_hash = HASH.into();
        })),
        ..Command::default()
    };
    into_result(apply(&mut c.state, &command).0).unwrap();
    assert_eq!(c.state.user("ann").unwrap().password_hash, OTHER_HASH);
    assert!(is_valid(&c, &own, "s1") && is_valid(&c, &program, "s3"));
    assert!(!is_valid(&c, &other, "s2"));
    // This request verified the old password before the change.
    let overtaken = into_result(apply(&mut c.state, &command).0).unwrap_err();
    assert_eq!(overtaken.field, "current_password");
}

#[test]
fn password_change_ends_all_sessions_and_logins_in_progress() {
    let mut c = cluster();
    c.ok(create_user("ann"));
    let (session, token) = (log_in(&mut c, "ann", "s1"), token(&mut c, "ann", "s2"));
    assert_eq!(
        c.state.token(&session).unwrap().expires_ms,
        c.now_ms - 1 + SESSION_MS
    );
    c.ok(change_user("ann", |ann| ann.set_roles = false));
    assert!(is_valid(&c, &session, "s1"));
    c.ok(change_user("ann", |ann| {
        (ann.password, ann.password_hash) = (Some(String::new()), OTHER_HASH.into());
    }));
    assert!(!is_valid(&c, &session, "s1") && is_valid(&c, &token, "s2"));
    // This login verified the old password before the change.
    assert_eq!(c.refused(create_token("ann", "s3", true)), Code::Unauthenticated);
    c.ok(change_user("ann", |ann| ann.password = Some(String::new())));
    let Kind::CreateToken(mut without) = create_token("ann", "s4", true) else {
        unreachable!()
    };
    without.password_hash.clear();
    assert_eq!(c.refused(Kind::CreateToken(without)), Code::Unauthenticated);
}

fn sign_on(name: &str, subject: &str, role: Role, secret: &str) -> Kind {
    Kind::CreateToken(CreateToken {
        token: Some(Token {
            user: name.into(),
            secret_hash: hash_secret(secret),
            session: true,
            ..Token::default()
        }),
        sso: Some(SingleSignOn {
            subject: subject.into(),
            roles: vec![RoleBinding {
                role: role.into(),
                vms: String::new(),
            }],
        }),
        ..CreateToken::default()
    })
}

#[test]
fn sso_creates_user_and_updates_roles_but_cannot_take_over_an_account() {
    let mut c = cluster();
    c.ok(create_user("ann"));
    for (role, secret) in [(Role::Admin, "s1"), (Role::Viewer, "s2")] {
        let session = c.ok(sign_on("bob", "idp 1", role, secret)).token.unwrap();
        assert!(is_valid(&c, &session.id, secret));
        assert_eq!(c.state.user("bob").unwrap().roles[0].role(), role);
    }
    let program = token(&mut c, "bob", "s4");
    assert_eq!(
        c.state.token(&program).unwrap().expires_ms,
        c.now_ms + drover_state::limits::SSO_TOKEN_MS_MAX
    );
    let password = ChangeUserRequest {
        name: "bob".into(),
        password: Some(String::new()),
        password_hash: HASH.into(),
        ..Default::default()
    };
    assert_eq!(c.refused(Kind::ChangeUser(password)), Code::InvalidArgument);
    assert_eq!(
        c.refused(sign_on("bob", "idp 2", Role::Admin, "s3")),
        Code::Denied
    );
    assert_eq!(
        c.refused(sign_on("ann", "idp 2", Role::Admin, "s3")),
        Code::Denied
    );
    assert_eq!(
        c.refused(sign_on("ann", "", Role::Admin, "s3")),
        Code::InvalidArgument
    );
    c.ok(Kind::ChangeUser(ChangeUserRequest {
        name: "bob".into(),
        disabled: Some(true),
        ..ChangeUserRequest::default()
    }));
    assert_eq!(
        c.refused(sign_on("bob", "idp 1", Role::Admin, "s3")),
        Code::Denied
    );
}

fn send(c: &mut Cluster, command: Command) -> (CommandResponse, Vec<AuditRecord>) {
    c.now_ms += 1;
    let command = Command {
        now_ms: c.now_ms,
        ..command
    };
    let (response, effects) = apply(&mut c.state, &command);
    let audit = |effect| match effect {
        Effect::Audit(record) => Some(record),
        _ => None,
    };
    (response, effects.into_iter().filter_map(audit).collect())
}

fn audit_of(c: &Cluster) -> Vec<AuditRecord> {
    list_audit(&c.state, &ListAuditRequest::default()).records
}

#[test]
fn audit_log_records_each_user_request_once() {
    let mut c = cluster();
    c.ok(create("vm1"));
    let start = Command {
        request_id: "r1".into(),
        caller: "user/ann".into(),
        from: "10.0.0.9".into(),
        token: "t1".into(),
        kind: Some(start("vm9")),
        ..Command::default()
    };
    let (refused, effects) = send(&mut c, start.clone());
    let newest = audit_of(&c).remove(0);
    assert_eq!(effects, vec![newest.clone()]);
    let seq = newest.seq;
    assert_eq!(
        newest,
        AuditRecord {
            seq,
            time_ms: c.now_ms,
            caller: "user/ann".into(),
            from: "10.0.0.9".into(),
            token: "t1".into(),
            action: "StartVm".into(),
            subject: "vm/vm9".into(),
            request_id: "r1".into(),
            changes: None,
            error: (refused.error.clone()).map(|why| drover_proto::v1::Reason {
                details: Vec::new(),
                ..why
            }),
        }
    );
    assert_eq!(newest.error.unwrap().code, "vm_not_found");

    let (repeated, effects) = send(&mut c, start.clone());
    assert_eq!(
        (into_result(repeated), effects),
        (into_result(refused), vec![]),
        "the same request"
    );
    let reused = Command {
        kind: Some(stop("vm1")),
        ..start.clone()
    };
    let (_, effects) = send(&mut c, reused);
    assert_eq!(effects[0].error.as_ref().unwrap().code, "request_id_reused");
    assert_eq!((effects[0].seq, effects[0].subject.as_str()), (seq + 1, "vm/vm1"));

    for caller in ["leader", "host/host1", "controller/c1", ""] {
        let other = Command {
            request_id: String::new(),
            caller: caller.into(),
            kind: Some(place("vm1", "host1", 0)),
            ..start.clone()
        };
        assert_eq!(send(&mut c, other).1, vec![], "{caller}");
    }
    let long = Command {
        request_id: "r2".into(),
        from: "ä".repeat(1_000),
        ..start
    };
    assert_eq!(send(&mut c, long).1[0].from, "ä".repeat(128));
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

#[test]
fn the_audit_log_has_no_secrets_and_keeps_the_newest_records() {
    let mut c = cluster();
    c.ok(create_user("ann"));
    log_in(&mut c, "ann", "hunter2");
    let record = audit_of(&c).remove(0);
    assert_eq!(
        (record.action.as_str(), record.subject.as_str()),
        ("LogIn", "user/ann")
    );
    let shown = format!("{:?}", audit_of(&c));
    assert!(
        !shown.contains("argon2id") && !shown.contains("hunter2"),
        "{shown}"
    );
    let last = record.seq;
    for _ in 0..AUDIT_MAX {
        c.ok(change_user("ann", |_| ()));
    }
    let listed = list_audit(&c.state, &ListAuditRequest::default());
    assert_eq!(
        (listed.first_seq, listed.last_seq),
        (last + 1, last + AUDIT_MAX as u64)
    );
    assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
}

#[test]
fn a_cluster_with_older_controllers_has_no_audit_log() {
    let mut c = Cluster::new();
    c.ok(create("vm1"));
    c.refused(create("vm1"));
    assert_eq!(audit_of(&c), []);
}

pub fn if_match(c: &mut Cluster, revision: &str, kind: Kind) -> Result<CommandResponse, Code> {
    let command = Command {
        caller: "user/ann".into(),
        if_match: revision.into(),
        kind: Some(kind),
        ..Command::default()
    };
    into_result(send(c, command).0).map_err(|fault| fault.code)
}

fn change_vm(vm: &str, set: &[&str], remove: &[&str]) -> Kind {
    let list = |labels: &[&str]| labels.iter().map(|label| (*label).to_owned()).collect();
    Kind::ChangeVm(ChangeVmRequest {
        vm: vm.into(),
        set_labels: list(set),
        remove_labels: list(remove),
        ..ChangeVmRequest::default()
    })
}

#[test]
fn update_with_a_stale_revision_is_rejected() {
    let mut c = cluster();
    c.ok(create("vm1"));
    c.ok(create_volume("data", "", 1 << 20));
    c.ok(create_network("lan", 0, "10.1.0.0/29"));
    c.ok(create_user("ann"));
    let label = |host: &str, label: &str| {
        Kind::SetHostLabels(SetHostLabelsRequest {
            name: host.into(),
            set: vec![label.into()],
            ..SetHostLabelsRequest::default()
        })
    };
    let policy = |failures_to_tolerate| {
        Kind::SetPolicy(SetPolicyRequest {
            policy: Some(Policy {
                failures_to_tolerate,
                ..Policy::default()
            }),
            ..SetPolicyRequest::default()
        })
    };
    let resize = |bytes| {
        Kind::ResizeVolume(drover_proto::v1::ResizeVolume {
            name: "data".into(),
            size_bytes: bytes,
        })
    };
    let network = |range: &str| {
        Kind::SetNetwork(drover_proto::v1::SetNetworkRequest {
            name: "lan".into(),
            range: Some(range.into()),
            ..Default::default()
        })
    };
    let disable = |disabled| change_user("ann", |ann| ann.disabled = Some(disabled));
    let cases = [
        (
            "vm/vm1",
            change_vm("vm1", &["a=1"], &[]),
            change_vm("vm1", &["a=2"], &[]),
        ),
        ("host/host1", label("host1", "a=1"), label("host1", "a=2")),
        ("policy", policy(1), policy(2)),
        ("volume/data", resize(2 << 20), resize(3 << 20)),
        (
            "network/lan",
            network("10.1.0.2-10.1.0.3"),
            network("10.1.0.2-10.1.0.4"),
        ),
        ("user/ann", disable(true), disable(false)),
    ];
    for (subject, first, second) in cases {
        let read = revision(&c.state, subject).unwrap();
        assert_eq!(read.len(), 16);
        if_match(&mut c, &read, first).unwrap();
        assert_ne!(revision(&c.state, subject).unwrap(), read, "{subject}");
        let before = without_audit(&c.state);
        assert_eq!(
            if_match(&mut c, &read, second.clone()),
            Err(Code::Changed),
            "{subject}"
        );
        assert_eq!(without_audit(&c.state), before);
        let read = revision(&c.state, subject).unwrap();
        if_match(&mut c, &read, second).unwrap();
    }
    assert_eq!(revision(&c.state, "vm/vm9"), None);
    assert_eq!(if_match(&mut c, "0", start("vm9")), Err(Code::Changed));
}

#[test]
fn status_changes_do_not_change_the_revision() {
    let mut c = cluster();
    c.ok(create_volume("data", "", 1 << 20));
    c.ok(create_with_disks("vm1", &["data"]));
    let subjects = ["vm/vm1", "volume/data", "host/host1"];
    let revisions = |c: &Cluster| subjects.map(|subject| revision(&c.state, subject).unwrap());
    let read = revisions(&c);
    c.run("vm1", "host1");
    assert_eq!(revisions(&c), read);
    let reason = CordonHostRequest {
        name: "host1".into(),
        reason: "new fans".into(),
        ..CordonHostRequest::default()
    };
    c.ok(Kind::CordonHost(reason));
    assert_ne!(revision(&c.state, "host/host1").unwrap(), read[2]);
}

#[test]
fn labels_of_a_vm_are_sorted_and_can_be_changed_while_it_runs() {
    let mut c = cluster();
    let labelled = |labels: &[&str]| {
        Kind::CreateVm(CreateVm {
            spec: Some(VmSpec {
                labels: labels.iter().map(|label| (*label).to_owned()).collect(),
                ..vm_spec("vm1")
            }),
            start: true,
        })
    };
    let fault = c.fault(labelled(&["team=web", "team=db"]));
    assert_eq!(
        (fault.code, fault.field.as_str()),
        (Code::InvalidArgument, "spec.labels")
    );
    assert_eq!(c.fault(labelled(&["web"])).field, "spec.labels");
    let labels = |c: &Cluster| c.vm("vm1").spec.clone().unwrap().labels;
    c.ok(labelled(&["team=web", "env=prod"]));
    assert_eq!(labels(&c), ["env=prod", "team=web"]);
    c.run("vm1", "host1");
    // Labels can change even if no host could run the VM any more.
    for host in ["host1", "host2", "host3"] {
        let mut without_images = host_spec(host);
        without_images.images.clear();
        c.ok(Kind::RegisterHost(without_images));
    }
    c.ok(change_vm("vm1", &["team=db"], &["env"]));
    assert_eq!(labels(&c), ["team=db"]);
    assert_eq!(c.vm("vm1").state(), VmState::Running);
    assert_eq!(c.fault(change_vm("vm1", &["team"], &[])).field, "set_labels");
    assert_eq!(c.fault(change_vm("vm1", &[], &["env"])).field, "remove_labels");
}

#[test]
fn restored_vm_keeps_its_current_access_labels() {
    let mut c = cluster();
    c.ok(create("vm1"));
    c.run("vm1", "host1");
    c.ok(change_vm("vm1", &["team=web"], &[]));
    let taken = c.ok(take("vm1", "before")).snapshot.unwrap().id;
    c.ok(news("host1", &taken, 1, SnapshotUpdate::Done));
    c.ok(change_vm("vm1", &["team=db"], &[]));
    c.ok(restore("vm1", "before", "vm2"));
    assert_eq!(c.vm("vm2").spec.as_ref().unwrap().labels, ["team=db"]);
    c.ok(stop("vm1"));
    c.ok(report("host1", "vm1", 1, VmState::Stopped));
    c.ok(restore("vm1", "before", ""));
    assert_eq!(c.vm("vm1").spec.as_ref().unwrap().labels, ["team=db"]);
}

#[test]
fn cluster_restore_invalidates_sessions_but_keeps_api_tokens() {
    let mut old = cluster();
    old.ok(create_user("ann"));
    let (program, browser) = (token(&mut old, "ann", "s1"), log_in(&mut old, "ann", "s2"));
    let join = old.ok(join_token("s3", 1)).join_token.unwrap().id;
    let last = audit_of(&old).remove(0);

    let mut c = Cluster {
        state: State::default(),
        now_ms: old.now_ms,
    };
    c.ok(Kind::InitCluster(InitCluster {
        cluster_id: "dev".into(),
        settings: None,
    }));
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel { level: ACCESS }));
    c.ok(create_user("bob"));
    let backup = old.state.encode();
    c.ok(Kind::RestoreCluster(RestoreClusterRequest {
        total: backup.len() as u64,
        data: backup,
        ..RestoreClusterRequest::default()
    }));
    assert!(is_valid(&c, &program, "s1") && !is_valid(&c, &browser, "s2"));
    assert!(check_join_token(&c.state, &join, "s3", c.now_ms).is_err());
    assert_eq!(c.state.user("ann"), old.state.user("ann"));
    let audit = audit_of(&c);
    assert_eq!(
        (audit[0].action.as_str(), audit[0].seq),
        ("RestoreCluster", last.seq + 1)
    );
    assert_eq!(audit[1], last);
    c.ok(create_user("cleo"));
    log_in(&mut c, "ann", "s4");
}

#[test]
fn state_without_users_keeps_the_previous_encoding() {
    let c = Cluster::running();
    let snapshot = without_audit(&c.state);
    assert!(snapshot.users.is_empty() && snapshot.tokens.is_empty() && snapshot.join_tokens.is_empty());
    assert_eq!(prost::Message::encode_to_vec(&snapshot), c.state.encode());
}

#[derive(Clone, Debug)]
enum Step {
    CreateUser(usize),
    ChangeUser(usize, Option<bool>, bool),
    DeleteUser(usize),
    CreateToken(usize, u8, bool),
    Revoke(prop::sample::Index),
    Wait(u64),
}

const USERS: [&str; 3] = ["ann", "bob", "cleo"];

fn step() -> impl Strategy<Value = Step> {
    let user = 0..USERS.len();
    prop_oneof![
        3 => user.clone().prop_map(Step::CreateUser),
        2 => (user.clone(), any::<Option<bool>>(), any::<bool>()).prop_map(|(user, disabled, password)| {
            Step::ChangeUser(user, disabled, password)
        }),
        1 => user.clone().prop_map(Step::DeleteUser),
        9 => (user, any::<u8>(), any::<bool>()).prop_map(|(user, secret, session)| {
            Step::CreateToken(user, secret, session)
        }),
        2 => any::<prop::sample::Index>().prop_map(Step::Revoke),
        1 => (0..2 * TOKEN_MS).prop_map(Step::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_accepted_token_has_an_enabled_user_and_replicas_stay_equal(
        steps in prop::collection::vec(step(), 1..150),
    ) {
        let mut c = cluster();
        for step in steps {
            let kind = match step {
                Step::CreateUser(user) => create_user(USERS[user]),
                Step::ChangeUser(user, disabled, password) => change_user(USERS[user], |asked| {
                    asked.disabled = disabled;
                    if password {
                        (asked.password, asked.password_hash) = (Some(String::new()), HASH.into());
                    }
                }),
                Step::DeleteUser(user) => delete_user(USERS[user]),
                Step::CreateToken(user, secret, session) => {
                    create_token(USERS[user], &secret.to_string(), session)
                }
                Step::Revoke(index) => {
                    let tokens = list_tokens(&c.state, "");
                    let id = if tokens.is_empty() { String::new() } else { index.get(&tokens).id.clone() };
                    Kind::RevokeToken(RevokeTokenRequest { id, ..RevokeTokenRequest::default() })
                }
                Step::Wait(ms) => {
                    c.now_ms += ms;
                    continue;
                }
            };
            let before = without_audit(&c.state);
            if c.apply(kind).is_err() {
                prop_assert_eq!(without_audit(&c.state), before);
            }
            for token in list_tokens(&c.state, "") {
                let user = c.state.user(&token.user);
                prop_assert!(user.is_some(), "{token:?} has no user");
                let accepted = recheck_token(&c.state, &token.id, c.now_ms).is_ok();
                let expected = !user.unwrap().disabled && token.expires_ms > c.now_ms;
                prop_assert_eq!(accepted, expected);
                prop_assert!(!(token.session && user.unwrap().disabled), "a session outlived its user");
            }
            for user in USERS {
                let sessions = list_tokens(&c.state, user).iter().filter(|token| token.session).count();
                prop_assert!(sessions <= SESSIONS_OF_USER_MAX);
            }
        }
        prop_assert_eq!(State::decode(&c.state.encode()).unwrap(), c.state);
    }
}

#[test]
fn request_ids_are_per_user_after_the_feature_level_is_raised() {
    let mut c = cluster();
    let ask = |c: &mut Cluster, user: &str, vm: &str| {
        let command = Command {
            caller: format!("user/{user}"),
            request_id: "same".into(),
            kind: Some(create(vm)),
            ..Command::default()
        };
        into_result(send(c, command).0).map_err(|fault| fault.code)
    };
    let of_ann = ask(&mut c, "ann", "a").unwrap();
    assert_eq!(ask(&mut c, "bob", "b"), Err(Code::RequestIdReused));

    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: USERS_REQUEST_IDS,
    }));
    let of_bob = ask(&mut c, "bob", "b").unwrap();
    assert_eq!(ask(&mut c, "eve", "b"), Err(Code::VmExists));
    assert_eq!(ask(&mut c, "ann", "a"), Ok(of_ann));
    assert_eq!(ask(&mut c, "bob", "b"), Ok(of_bob));
    assert_eq!(ask(&mut c, "bob", "c"), Err(Code::RequestIdReused));
}
