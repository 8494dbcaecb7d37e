//! The senders against servers on the loopback interface, and what these tests share.

mod chats;
mod mail;
mod targets;
mod texts;
mod webhooks;

use drover_http::Proxies;
use drover_pki::WebCertificate;
use drover_proto::v1::{NotifyCredentials, NotifyTarget, Problem, Severity};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{Entry, Notification, Sender, Status};

/// 2025-03-01 14:30 UTC.
const NOW_MS: u64 = 1_740_839_400_000;

trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A self-signed certificate.
struct Certificate {
    loaded: WebCertificate,
    pem: String,
    _folder: TempDir,
}

fn certificate(name: &str) -> Certificate {
    let folder = tempfile::tempdir().unwrap();
    let loaded = WebCertificate::self_signed(&folder.path().join("tls"), vec![name.to_owned()]).unwrap();
    Certificate {
        pem: std::fs::read_to_string(loaded.path()).unwrap(),
        loaded,
        _folder: folder,
    }
}

fn host_down(host: &str) -> Entry {
    let problem = Problem {
        kind: "host_down".into(),
        subject: format!("host/{host}"),
        severity: Severity::Critical.into(),
        since_ms: NOW_MS - 300_000,
        title: format!("Host {host} is down"),
        remedy: "Check its power.".into(),
        runbook: "docs/runbooks/alerts.md#droverhostdown".into(),
        ..Problem::default()
    };
    Entry {
        status: Status::Began,
        problem,
    }
}

fn notification() -> Notification {
    Notification {
        id: "7".into(),
        cluster: "prod".into(),
        time_ms: NOW_MS,
        severity: Severity::Critical,
        title: "Host host3 is down".into(),
        entries: vec![host_down("host3")],
        omitted: 0,
    }
}

/// The body of [`notification`].
const BODY: &str = "Critical: Host host3 is down\nSince: 2025-03-01 14:25 UTC (5 min ago)\nRemedy: Check its power.\n\
                    Runbook: docs/runbooks/alerts.md#droverhostdown";

fn mail_target(server: &str) -> NotifyTarget {
    NotifyTarget {
        url: "mailto:ops@example.com".into(),
        smtp_server: server.into(),
        ..NotifyTarget::default()
    }
}

fn webhook_target(url: &str) -> NotifyTarget {
    NotifyTarget {
        url: url.into(),
        ..NotifyTarget::default()
    }
}

fn anonymous() -> NotifyCredentials {
    NotifyCredentials::default()
}

fn login() -> NotifyCredentials {
    NotifyCredentials {
        username: "ann".into(),
        password: "hunter2".into(),
        ..anonymous()
    }
}

/// The sender of a machine without a fully qualified name.
fn sender() -> Sender {
    Sender {
        own_name: || None,
        ..Sender::new(Proxies::default())
    }
}

/// Sends [`notification`] from a task of its own, as the controller does.
async fn send(target: &NotifyTarget, credentials: &NotifyCredentials) -> Result<(), String> {
    let (target, credentials) = (target.clone(), credentials.clone());
    let sent = tokio::spawn(async move { sender().send(&target, &credentials, &notification()).await });
    sent.await.unwrap().map_err(|error| error.to_string())
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}
