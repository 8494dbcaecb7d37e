//! The request of each webhook format.

use drover_proto::v1::Severity;
use hyper::Request;
use hyper::body::Bytes;
use serde_json::{Value, json};

use crate::notification::{Entry, Notification, Status};
use crate::target::WebhookFormat;
use crate::text::{self, Markup};

/// Keeps a JSON body below the request limit of common web servers, 1 MiB.
const JSON_ENTRIES_MAX: usize = 500;
/// Slack splits a longer text into several messages.
const SLACK_BYTES_MAX: usize = 4000;
/// ntfy turns a body of more than 4,096 bytes into an attachment.
const NTFY_BYTES_MAX: usize = 4000;

pub(crate) fn request(format: WebhookFormat, notification: &Notification) -> Request<Bytes> {
    let request = Request::post("/").header("Idempotency-Key", notification.key());
    let (request, content_type, body) = match format {
        WebhookFormat::Json => (request, "application/json", json(notification).to_string()),
        WebhookFormat::Slack => (request, "application/json", slack(notification).to_string()),
        WebhookFormat::Ntfy => {
            let title = text::subject(notification, Markup::None);
            let title = text::encoded_words(&title).map_or(title, |words| words.join(" "));
            let (priority, icon) = ntfy_urgency(notification);
            // A message replaces an earlier one with the same sequence ID.
            let request = request
                .header("X-Sequence-ID", notification.key())
                .header("X-Title", title)
                .header("X-Priority", priority)
                .header("X-Tags", icon);
            let body = text::body(notification, NTFY_BYTES_MAX, Markup::None);
            (request, "text/plain; charset=utf-8", body)
        }
    };
    let request = request.header("Content-Type", content_type).body(body.into());
    request.expect("all headers are printable ASCII")
}

fn severity_name(severity: Severity) -> &'static str {
    match severity {
        Severity::Critical => "critical",
        Severity::Warning | Severity::Unspecified => "warning",
    }
}

fn json(notification: &Notification) -> Value {
    let entries = notification.entries.iter().take(JSON_ENTRIES_MAX);
    let problems: Vec<Value> = entries.map(json_entry).collect();
    let omitted = notification
        .omitted
        .saturating_add(notification.entries.len() - problems.len());
    // A receiver may show only these two keys, or raise an alarm by the severity.
    let (severity, title) = match notification.status() {
        Some(Status::Ended) => ("resolved", format!("Resolved: {}", notification.title)),
        _ => (severity_name(notification.severity), notification.title.clone()),
    };
    json!({
        "id": notification.id,
        "cluster": notification.cluster,
        "time_ms": notification.time_ms,
        "severity": severity,
        "title": title,
        "omitted": omitted,
        "problems": problems,
    })
}

fn json_entry(entry: &Entry) -> Value {
    let status = match entry.status {
        Status::Began => "began",
        Status::Continues => "continues",
        Status::Ended => "ended",
        Status::Happened => "happened",
        Status::Test => "test",
    };
    let problem = &entry.problem;
    json!({
        "status": status,
        "kind": problem.kind,
        "subject": problem.subject,
        "severity": severity_name(problem.severity()),
        "since_ms": problem.since_ms,
        "title": problem.title,
        "detail": problem.detail,
        "remedy": problem.remedy,
        "runbook": problem.runbook,
    })
}

/// Only `text`, which all chats with Slack's format understand. The other keys switch off Slack's own interpretation.
fn slack(notification: &Notification) -> Value {
    let mut message = text::subject(notification, Markup::Chat) + "\n\n";
    let body = text::body(notification, SLACK_BYTES_MAX - message.len(), Markup::Chat);
    message.push_str(&body);
    json!({
        "text": message.trim_end(),
        "mrkdwn": false,
        "parse": "none",
        "link_names": false,
        "unfurl_links": false,
        "unfurl_media": false,
    })
}

/// The priority, and the tag that ntfy shows as an icon.
fn ntfy_urgency(notification: &Notification) -> (&'static str, &'static str) {
    match (notification.status(), notification.severity) {
        (Some(Status::Ended | Status::Test), _) => ("default", "white_check_mark"),
        (_, Severity::Critical) => ("high", "rotating_light"),
        _ => ("default", "warning"),
    }
}
