//! The request of each webhook format.

use drover_proto::v1::Severity;
use hyper::Request;
use hyper::body::Bytes;
use hyper::http::request::Builder;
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
/// Limit of a card's text. With the JSON around each line, the card stays far below the 28 kB that Teams posts.
const CARD_BYTES_MAX: usize = 4000;
/// Discord refuses an embed's description of more than 4,096 characters.
const DISCORD_BYTES_MAX: usize = 4000;

pub(crate) fn request(format: WebhookFormat, notification: &Notification) -> Request<Bytes> {
    let request = Request::post("/").header("Idempotency-Key", notification.key());
    let message = match format {
        WebhookFormat::Json => json(notification),
        WebhookFormat::JsonWithCard => with_card(json(notification), notification),
        WebhookFormat::Slack => slack(notification),
        WebhookFormat::SlackWithCard => with_card(slack(notification), notification),
        WebhookFormat::Teams => with_card(json!({}), notification),
        WebhookFormat::Discord => discord(notification),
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
            return with_body(request, "text/plain; charset=utf-8", body);
        }
    };
    with_body(request, "application/json", message.to_string())
}

fn with_body(request: Builder, content_type: &str, body: String) -> Request<Bytes> {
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

/// Adds the keys of a message for Teams to `message`: one Adaptive Card. Each line is a block, because Teams ignores a single line break.
fn with_card(mut message: Value, notification: &Notification) -> Value {
    let block = |text: &str, weight: &str, spacing: &str| json!({"type": "TextBlock", "text": text, "wrap": true, "weight": weight, "spacing": spacing});
    let mut blocks = vec![block(
        &text::subject(notification, Markup::Markdown),
        "Bolder",
        "None",
    )];
    for paragraph in text::body(notification, CARD_BYTES_MAX, Markup::Markdown).split("\n\n") {
        for (index, line) in paragraph.lines().enumerate() {
            blocks.push(block(line, "Default", if index == 0 { "Medium" } else { "None" }));
        }
    }
    message["type"] = json!("message");
    message["attachments"] = json!([{
        "contentType": "application/vnd.microsoft.card.adaptive",
        "contentUrl": null,
        "content": {
            "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
            "type": "AdaptiveCard",
            "version": "1.2",
            "msteams": {"width": "Full"},
            "body": blocks,
        },
    }]);
    message
}

/// The body is an embed, because `content` may have only 2,000 characters, which one long entry exceeds.
fn discord(notification: &Notification) -> Value {
    let mut message = json!({
        "content": text::subject(notification, Markup::Markdown),
        "allowed_mentions": {"parse": []},
    });
    let body = text::body(notification, DISCORD_BYTES_MAX, Markup::Markdown);
    // Discord refuses an empty embed.
    if !body.is_empty() {
        message["embeds"] = json!([{"description": body}]);
    }
    message
}

/// The priority, and the tag that ntfy shows as an icon.
fn ntfy_urgency(notification: &Notification) -> (&'static str, &'static str) {
    match (notification.status(), notification.severity) {
        (Some(Status::Ended | Status::Test), _) => ("default", "white_check_mark"),
        (_, Severity::Critical) => ("high", "rotating_light"),
        _ => ("default", "warning"),
    }
}
