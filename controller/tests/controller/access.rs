//! Tests access control at every controller: roles, tokens, passwords and the audit log.

use std::net::{IpAddr, SocketAddr};

use drover_pki::{IdentityKind, KnownServers};
use drover_proto::Code;
use drover_proto::v1::controller_client::ControllerClient;
use drover_proto::v1::{self, Role};
use drover_state::levels::ACCESS;
use drover_state::limits::ROLES_MAX;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Request;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};

use crate::api::{INPUT_ENDED, NOTED_PORT, serve_console};
use crate::support::callers::{
    agent, channel, create, credentials, desired, fault, host_spec, register, user,
};
use crate::support::http::Http;
use crate::support::{Cluster, name, patient, soon, until};

const PASSWORD: &str = "correct horse battery";
/// Source address of token clients. Controllers forward calls from 127.0.0.1.
const FROM: &str = "127.0.0.7";

struct Bearer(MetadataValue<Ascii>);

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, tonic::Status> {
        request.metadata_mut().insert("authorization", self.0.clone());
        Ok(request)
    }
}

type Program = ControllerClient<InterceptedService<Channel, Bearer>>;

/// Starts a cluster whose feature level supports users. Also returns the leader's index.
async fn start(count: usize) -> (Cluster, usize) {
    let cluster = Cluster::start(count, &patient()).await;
    let leader = cluster.leader().await;
    let knows = || cluster.node(leader).read(|state| state.feature_level() >= ACCESS);
    until("all controllers know users", || knows().then_some(())).await;
    (cluster, leader)
}

async fn dial(addr: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::new(FROM.parse::<IpAddr>().unwrap(), 0))?;
    socket.connect(addr).await
}

/// A client with this token. `window` is its HTTP/2 stream receive window, in bytes.
fn program_with_window(cluster: &Cluster, at: usize, token: &str, window: Option<u32>) -> Program {
    let certificate = std::fs::read(cluster.files.home(at).join("data/api/cert.pem")).unwrap();
    let addr = cluster.api_addr(at);
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
    let endpoint = endpoint.initial_stream_window_size(window);
    let servers = KnownServers::from_pem(&certificate).unwrap();
    let channel = servers
        .channel(&endpoint, "127.0.0.1", move || dial(addr))
        .unwrap();
    let bearer = Bearer(format!("Bearer {token}").parse().unwrap());
    ControllerClient::with_interceptor(channel, bearer)
}

/// Returns a client with this token, once the controller accepts the token.
async fn program(cluster: &Cluster, at: usize, token: &str) -> Program {
    let mut program = program_with_window(cluster, at, token, None);
    soon("the controller knows the token", async {
        while program
            .who_am_i(v1::WhoAmIRequest { allow_stale: true })
            .await
            .is_err()
        {
            tokio::task::yield_now().await;
        }
    })
    .await;
    program
}

/// Creates a user with these roles and a token. Returns the token and its secret text.
async fn token_of(
    admin: &mut ControllerClient<Channel>,
    name: &str,
    roles: &[(Role, &str)],
) -> (v1::Token, String) {
    let roles = roles.iter().map(|(role, vms)| v1::RoleBinding {
        role: (*role).into(),
        vms: (*vms).into(),
    });
    let new = v1::User {
        name: name.into(),
        roles: roles.collect(),
        ..Default::default()
    };
    let request = v1::CreateUserRequest {
        request_id: format!("create-{name}"),
        user: Some(new),
        password: PASSWORD.into(),
    };
    let made = admin.create_user(request).await.unwrap().into_inner();
    assert!(
        made.has_password && made.password_hash.is_empty(),
        "{}",
        made.name
    );
    let token = v1::Token {
        user: name.into(),
        ..Default::default()
    };
    let request = v1::CreateTokenRequest {
        request_id: format!("token-{name}"),
        token: Some(token),
        ..Default::default()
    };
    let created = admin.create_token(request).await.unwrap().into_inner();
    let token = created.token.unwrap();
    assert!(token.secret_hash.is_empty());
    (token, created.text)
}

fn named(name: &str) -> v1::GetVmRequest {
    v1::GetVmRequest {
        name: name.into(),
        ..Default::default()
    }
}

fn start_vm(name: &str) -> v1::StartVmRequest {
    v1::StartVmRequest {
        request_id: String::new(),
        name: name.into(),
    }
}

async fn create_labelled(admin: &mut ControllerClient<Channel>, vm: &str, label: &str) {
    let mut request = create(vm);
    request.spec.as_mut().unwrap().labels = vec![label.into()];
    admin.create_vm(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn scoped_role_sees_only_its_vms_at_every_controller() {
    let (cluster, leader) = start(3).await;
    let mut admin = user(&cluster, (leader + 1) % 3);
    register(&mut agent(&cluster, leader, "host1"), "host1", "127.0.0.1:1").await;
    create_labelled(&mut admin, "web", "team=web").await;
    create_labelled(&mut admin, "db", "team=db").await;
    let (_, token) = token_of(&mut admin, "ada", &[(Role::VmUser, "team=web")]).await;
    for at in 0..3 {
        let mut ada = program(&cluster, at, &token).await;
        for allow_stale in [false, true] {
            let listed = ada
                .list_vms(v1::ListVmsRequest {
                    allow_stale,
                    ..Default::default()
                })
                .await
                .unwrap();
            let names: Vec<String> = listed
                .into_inner()
                .vms
                .into_iter()
                .map(|vm| vm.spec.unwrap().name)
                .collect();
            assert_eq!(names, ["web"]);
        }
        let events = ada.list_events(v1::ListEventsRequest::default()).await.unwrap();
        let events = events.into_inner().events;
        assert!(
            !events.is_empty() && events.iter().all(|event| event.subject == "vm/web"),
            "{events:?}"
        );
        ada.start_vm(start_vm("web")).await.unwrap();
        assert_eq!(fault(ada.start_vm(start_vm("db")).await).code, Code::VmNotFound);
        assert_eq!(fault(ada.get_vm(named("db")).await).code, Code::VmNotFound);
        let delete = v1::DeleteVmRequest {
            name: "web".into(),
            ..Default::default()
        };
        assert_eq!(fault(ada.delete_vm(delete).await).code, Code::Denied);
        assert_eq!(
            fault(ada.list_hosts(v1::ListHostsRequest::default()).await).code,
            Code::Denied
        );
        assert_eq!(
            fault(ada.list_audit(v1::ListAuditRequest::default()).await).code,
            Code::Denied
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_token_is_rejected_at_once_by_every_controller() {
    let (cluster, leader) = start(3).await;
    let mut admin = user(&cluster, (leader + 1) % 3);
    let (revoked, by_revoked) = token_of(&mut admin, "ada", &[(Role::Viewer, "")]).await;
    let (_, by_disabled) = token_of(&mut admin, "bob", &[(Role::Viewer, "")]).await;
    let mut programs = Vec::new();
    for at in 0..3 {
        for token in [&by_revoked, &by_disabled] {
            let mut program = program(&cluster, at, token).await;
            program.list_vms(v1::ListVmsRequest::default()).await.unwrap();
            programs.push(program);
        }
    }
    let revoke = v1::RevokeTokenRequest {
        request_id: String::new(),
        id: revoked.id,
    };
    admin.revoke_token(revoke).await.unwrap();
    let disable = v1::ChangeUserRequest {
        name: "bob".into(),
        disabled: Some(true),
        ..Default::default()
    };
    admin.change_user(disable).await.unwrap();
    for mut program in programs {
        let refused = fault(program.list_vms(v1::ListVmsRequest::default()).await);
        assert_eq!(refused.code, Code::Unauthenticated);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn guest_connection_closes_when_its_token_is_revoked() {
    let (cluster, leader) = start(3).await;
    let addr = serve_console(&cluster, "host1").await;
    let mut host1 = agent(&cluster, leader, "host1");
    let spec = v1::HostSpec {
        device_model: 8,
        ..host_spec("host1", &addr)
    };
    let request = v1::RegisterHostRequest {
        spec: Some(spec),
        ..Default::default()
    };
    host1.register_host(request).await.unwrap();
    let mut admin = user(&cluster, leader);
    let mut request = create("vm1");
    request.spec.as_mut().unwrap().vsock = true;
    admin.create_vm(request).await.unwrap();
    desired(&mut host1, "host1", |desired| !desired.vms.is_empty()).await;
    let (token, text) = token_of(&mut admin, "ada", &[(Role::VmUser, "")]).await;

    let mut ada = program(&cluster, (leader + 1) % 3, &text).await;
    let (requests, receiver) = mpsc::channel(1);
    let wanted = v1::ConnectPortRequest {
        vm: "vm1".into(),
        port: 22,
        ..Default::default()
    };
    requests.send(wanted).await.unwrap();
    let mut answers = ada
        .connect_port(ReceiverStream::new(receiver))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(answers.message().await.unwrap().unwrap().data, b"vm1 22 1");
    // A client that reads no responses must lose its input stream too.
    let mut deaf = program_with_window(&cluster, (leader + 1) % 3, &text, Some(0));
    let (typed, receiver) = mpsc::channel(1);
    let wanted = v1::ConnectPortRequest {
        vm: "vm1".into(),
        port: NOTED_PORT,
        ..Default::default()
    };
    typed.send(wanted).await.unwrap();
    let unread = deaf.connect_port(ReceiverStream::new(receiver)).await.unwrap();
    let revoke = v1::RevokeTokenRequest {
        request_id: String::new(),
        id: token.id,
    };
    admin.revoke_token(revoke).await.unwrap();
    let ended = soon("the connection's end", answers.message()).await;
    assert_eq!(fault(ended).code, Code::Unauthenticated);
    soon("the end of the input", INPUT_ENDED.notified()).await;
    drop((typed, unread));
}

#[tokio::test(flavor = "multi_thread")]
async fn api_port_limits_connections_per_address() {
    let (cluster, leader) = start(1).await;
    let addr = cluster.api_addr(leader);
    let mut open = Vec::new();
    for _ in 0..256 {
        open.push(dial(addr).await.unwrap());
    }
    let mut refused = dial(addr).await.unwrap();
    // Accept both a close and a reset of the connection, because the result depends on timing.
    let read = soon("its end", refused.read(&mut [0])).await;
    assert!(read.is_err() || read.is_ok_and(|bytes| bytes == 0));
    let elsewhere = Http::anonymous(&cluster, leader);
    assert_eq!(elsewhere.get("/session").await.status, 401);
    drop(open);
}

/// Writes raw frames (RFC 9113, section 6), because no client sends calls and their cancellations in one write.
#[tokio::test(flavor = "multi_thread")]
async fn many_cancelled_calls_do_not_close_a_connection() {
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const GO_AWAY: u8 = 7;
    let frame = |kind: u8, flags: u8, stream: u32, body: &[u8]| {
        [
            &[0, 0, body.len() as u8, kind, flags][..],
            &stream.to_be_bytes(),
            body,
        ]
        .concat()
    };
    let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    sent.extend(frame(SETTINGS, 0, 0, &[]));
    for stream in (1..2000).step_by(2) {
        // HPACK for method POST, scheme https and path /.
        sent.extend(frame(HEADERS, 4, stream, &[0x83, 0x87, 0x84]));
        sent.extend(frame(RESET, 0, stream, &[0, 0, 0, 8]));
    }
    sent.extend(frame(PING, 0, 0, &[0; 8]));

    let (cluster, leader) = start(1).await;
    let tls = tokio_rustls::TlsConnector::from(
        credentials(&cluster, IdentityKind::Controller, "c2").rustls_client(),
    );
    let stream = TcpStream::connect(cluster.files.addrs[leader]).await.unwrap();
    let server = drover_pki::controller_dns(None).try_into().unwrap();
    let mut stream = tls.connect(server, stream).await.unwrap();
    stream.write_all(&sent).await.unwrap();
    stream.flush().await.unwrap();
    let mut head = [0; 9];
    while head[3] != PING {
        soon("a frame", stream.read_exact(&mut head)).await.unwrap();
        assert_ne!(head[3], GO_AWAY);
        let mut body = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
        stream.read_exact(&mut body).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_cannot_measure_tcp() {
    let (cluster, leader) = start(1).await;
    let (_, text) = token_of(&mut user(&cluster, leader), "ada", &[(Role::Operator, "")]).await;
    let mut ada = program(&cluster, leader, &text).await;
    let refused = fault(ada.measure_tcp(v1::MeasureTcpRequest::default()).await);
    assert_eq!(refused.code, Code::Denied, "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn token_cannot_create_or_revoke_a_more_privileged_token() {
    let (cluster, leader) = start(1).await;
    let mut admin = user(&cluster, leader);
    let (by_admin, text) = token_of(&mut admin, "ada", &[(Role::Operator, "")]).await;
    let mut ada = program(&cluster, leader, &text).await;
    let new = |user: &str, roles: &[Role]| {
        let roles = roles.iter().map(|role| v1::RoleBinding {
            role: (*role).into(),
            vms: String::new(),
        });
        v1::CreateTokenRequest {
            token: Some(v1::Token {
                user: user.into(),
                roles: roles.collect(),
                ..Default::default()
            }),
            ..Default::default()
        }
    };
    let created = ada
        .create_token(new("", &[Role::Viewer]))
        .await
        .unwrap()
        .into_inner();
    let mut viewer = program(&cluster, leader, &created.text).await;
    assert_eq!(fault(viewer.create_vm(create("vm1")).await).code, Code::Denied);
    assert_eq!(fault(viewer.create_token(new("", &[])).await).code, Code::Denied);
    assert_eq!(
        fault(viewer.create_token(new("", &[Role::Operator])).await).code,
        Code::Denied
    );
    assert_eq!(fault(ada.create_token(new("bob", &[])).await).code, Code::Denied);
    assert_eq!(
        created.token.as_ref().unwrap().expires_ms,
        by_admin.expires_ms,
        "not longer than the one that made it"
    );
    let revoke = |id: &str| v1::RevokeTokenRequest {
        request_id: String::new(),
        id: id.into(),
    };
    assert_eq!(
        fault(viewer.revoke_token(revoke(&by_admin.id)).await).code,
        Code::Denied
    );
    let listed = ada
        .list_tokens(v1::ListTokensRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(listed.tokens.len(), 2, "its own");
    let own = created.token.unwrap().id;
    viewer.revoke_token(revoke(&own)).await.unwrap();
    ada.revoke_token(revoke(&by_admin.id)).await.unwrap();
}

/// A log-in of the person whom the identity provider knows as `1`.
fn sign_on(name: &str, roles: &[v1::RoleBinding]) -> v1::LogInRequest {
    v1::LogInRequest {
        name: name.into(),
        from: "192.0.2.1".into(),
        sso: Some(v1::SingleSignOn {
            subject: "https://id.invalid 1".into(),
            roles: roles.to_vec(),
        }),
        ..Default::default()
    }
}

async fn roles_of(program: &mut Program) -> Vec<v1::RoleBinding> {
    let who = program.who_am_i(v1::WhoAmIRequest::default()).await;
    who.unwrap().into_inner().roles
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_sign_on_ends_withdrawn_roles_of_sessions_and_tokens() {
    let (cluster, at) = start(1).await;
    let mut admin = user(&cluster, at);
    let own = credentials(&cluster, IdentityKind::Controller, "c9");
    let mut controller = ControllerClient::new(channel(&cluster, at, &own));
    let binding = |role: Role, vms: &str| v1::RoleBinding {
        role: role.into(),
        vms: vms.into(),
    };
    let teams: Vec<_> = (0..=ROLES_MAX)
        .map(|team| binding(Role::Operator, &format!("team={team}")))
        .collect();
    let all = [binding(Role::Admin, "")];
    let nameless = fault(controller.log_in(sign_on("", &all)).await);
    assert!(nameless.message.contains("no name"), "{nameless}");
    let session = controller
        .log_in(sign_on("ada", &all))
        .await
        .unwrap()
        .into_inner();
    let mut browser = program(&cluster, at, &session.text).await;
    let token = browser.create_token(v1::CreateTokenRequest::default()).await;
    let mut script = program(&cluster, at, &token.unwrap().into_inner().text).await;

    let some = [binding(Role::Viewer, ""), teams[0].clone()];
    for (held, granted, words, kept) in [
        (&all[..], &teams[..], "a cluster-wide role", &[][..]),
        (&some[..], &teams[..], "at most 16", &teams[..1]),
        (&all[..], &[][..], "no group", &[][..]),
    ] {
        // A known person needs no name.
        controller.log_in(sign_on("", held)).await.unwrap();
        assert_eq!(roles_of(&mut script).await, held);
        let refused = fault(controller.log_in(sign_on("ada", granted)).await);
        assert!(
            refused.code == Code::Denied && refused.message.contains(words),
            "{refused}"
        );
        assert_eq!(roles_of(&mut browser).await, kept);
        assert_eq!(roles_of(&mut script).await, kept);
    }

    let disable = |disabled| v1::ChangeUserRequest {
        name: "ada".into(),
        disabled: Some(disabled),
        ..Default::default()
    };
    controller.log_in(sign_on("ada", &all)).await.unwrap();
    admin.change_user(disable(true)).await.unwrap();
    let refused = fault(controller.log_in(sign_on("ada", &some[..1])).await);
    assert!(refused.message.contains("disabled"), "{refused}");
    admin.change_user(disable(false)).await.unwrap();
    assert_eq!(roles_of(&mut script).await, &some[..1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn log_in_is_rate_limited_and_callable_only_by_controllers() {
    let (cluster, leader) = start(3).await;
    let near = (leader + 1) % 3;
    let mut admin = user(&cluster, near);
    token_of(&mut admin, "ada", &[(Role::Viewer, "")]).await;
    let attempt = |name: &str, password: &str, from: &str| v1::LogInRequest {
        name: name.into(),
        password: password.into(),
        from: from.into(),
        ..Default::default()
    };
    let right = attempt("ada", PASSWORD, "192.0.2.1");
    assert_eq!(fault(admin.log_in(right.clone()).await).code, Code::Denied);
    let own = credentials(&cluster, IdentityKind::Controller, "c9");
    let mut controller = ControllerClient::new(channel(&cluster, near, &own));
    let session = controller.log_in(right.clone()).await.unwrap().into_inner();
    assert!(session.token.unwrap().session);
    program(&cluster, near, &session.text).await;

    let mut failures = 0;
    let refused = soon("a pause", async {
        loop {
            // An unknown user name is treated like a known one.
            let name = if failures % 2 == 0 { "ada" } else { "eve" };
            let refused = fault(
                controller
                    .log_in(attempt(name, "a wrong password", "192.0.2.1"))
                    .await,
            );
            if refused.code != Code::Unauthenticated {
                return refused;
            }
            assert_eq!(refused.message, "wrong user name or password");
            failures += 1;
        }
    })
    .await;
    assert!(
        refused.code == Code::TooManyAttempts && refused.message.contains("retry after"),
        "{refused}"
    );
    assert!(failures >= 5, "{failures}");
    controller
        .log_in(attempt("ada", PASSWORD, "192.0.2.2"))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_log_records_caller_action_and_address_but_no_secret() {
    let (cluster, leader) = start(3).await;
    let near = (leader + 1) % 3;
    let mut admin = user(&cluster, near);
    register(&mut agent(&cluster, leader, "host1"), "host1", "127.0.0.1:1").await;
    create_labelled(&mut admin, "vm1", "team=web").await;
    let (token, text) = token_of(&mut admin, "ada", &[(Role::Operator, "")]).await;
    let mut ada = program(&cluster, near, &text).await;
    let request = v1::StartVmRequest {
        request_id: "start-1".into(),
        name: "vm1".into(),
    };
    ada.start_vm(request).await.unwrap();
    assert_eq!(fault(ada.start_vm(start_vm("vm9")).await).code, Code::VmNotFound);

    let audit = admin.list_audit(v1::ListAuditRequest::default()).await.unwrap();
    let records = audit.into_inner().records;
    let [refused, started, ..] = &records[..] else {
        panic!("{records:?}")
    };
    let record = |record: &v1::AuditRecord| {
        let v1::AuditRecord {
            caller,
            from,
            token,
            action,
            subject,
            ..
        } = record.clone();
        [caller, from, token, action, subject]
    };
    let by_ada = |subject: &str| ["user/ada", FROM, &token.id, "StartVm", subject].map(str::to_owned);
    assert_eq!(record(started), by_ada("vm/vm1"));
    assert_eq!((started.request_id.as_str(), &started.error), ("start-1", &None));
    assert_eq!(record(refused), by_ada("vm/vm9"));
    assert_eq!(refused.error.as_ref().unwrap().code, "vm_not_found");
    let created = records
        .iter()
        .find(|record| record.action == "CreateUser")
        .unwrap();
    assert_eq!(
        record(created),
        ["user/admin", "127.0.0.1", "", "CreateUser", "user/ada"]
    );

    let unknown = v1::RevokeTokenRequest {
        request_id: String::new(),
        id: "000000000000".into(),
    };
    assert_eq!(fault(ada.revoke_token(unknown).await).code, Code::TokenNotFound);
    let removed = name((leader + 2) % 3);
    let request = v1::RemoveControllerRequest {
        name: removed.clone(),
        ..Default::default()
    };
    admin.remove_controller(request).await.unwrap();
    let asked = v1::ListAuditRequest {
        after_seq: Some(refused.seq),
        ..Default::default()
    };
    let later = admin.list_audit(asked).await.unwrap().into_inner().records;
    let [removal] = &later[..] else {
        panic!("{later:?}")
    };
    let subject = format!("controller/{removed}");
    assert_eq!(
        record(removal),
        [
            "user/admin",
            "127.0.0.1",
            "",
            "RemoveController",
            subject.as_str()
        ]
    );

    // A backup contains the whole stored state, so search it for the secrets.
    let backup = admin.get_backup(v1::GetBackupRequest::default()).await.unwrap();
    let state = backup.into_inner().state;
    let secret = text.rsplit(&token.id).next().unwrap().trim_start_matches('_');
    for (what, secret) in [("password", PASSWORD), ("token", secret)] {
        assert!(!secret.is_empty());
        let found = state
            .windows(secret.len())
            .any(|bytes| bytes == secret.as_bytes());
        assert!(!found, "the {what} is written down");
    }
}
