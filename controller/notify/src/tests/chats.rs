//! Teams and Discord. URLs with their hosts are only parsed.

use drover_proto::v1::{NotifyFormat, NotifyTarget};
use serde_json::{Value, json};

use super::webhooks::{Received, Then, response, serve};
use super::{BODY, anonymous, assert_contains, host_down, notification, sender, webhook_target};
use crate::target::{Destination, WebhookFormat};
use crate::{Notification, SendError, formats};

const WORKFLOW: &str = "https://a1.b2.environment.api.powerplatform.com:443/powerautomate/x?sig=k3y";
const DISCORD: &str = "https://discord.com/api/webhooks/1/k3y";

/// The format and the URL that the sender uses.
fn parsed(url: &str, format: NotifyFormat, heartbeat_ms: u64) -> (WebhookFormat, String) {
    let target = NotifyTarget {
        format: format.into(),
        heartbeat_ms,
        ..webhook_target(url)
    };
    let credentials = anonymous();
    let Destination::Webhook(webhook) = Destination::parse(&target, &credentials).unwrap() else {
        panic!("not a webhook");
    };
    (webhook.format, webhook.url.to_string())
}

fn message(format: WebhookFormat, notification: &Notification) -> Value {
    serde_json::from_slice(formats::request(format, notification).body()).unwrap()
}

/// A lost rack, which is too long for any chat.
fn long_notification() -> Notification {
    Notification {
        entries: (0..200).map(|number| host_down(&format!("h{number}"))).collect(),
        ..notification()
    }
}

async fn exchange(format: NotifyFormat, status: &str, answer: &str) -> (Result<(), SendError>, Received) {
    let (addr, served) = serve(None, response(status, answer), Then::Close).await;
    let target = NotifyTarget {
        format: format.into(),
        ..webhook_target(&format!("http://{addr}/k3y"))
    };
    let sent = sender().send(&target, &anonymous(), &long_notification()).await;
    (sent, served.await.unwrap())
}

fn card_lines(message: &Value) -> Vec<&str> {
    let attachment = &message["attachments"][0];
    assert_eq!(message["type"], "message");
    assert_eq!(
        attachment["contentType"],
        "application/vnd.microsoft.card.adaptive"
    );
    assert_eq!(attachment["content"]["type"], "AdaptiveCard");
    let blocks = attachment["content"]["body"].as_array().unwrap();
    blocks
        .iter()
        .map(|block| block["text"].as_str().unwrap())
        .collect()
}

#[test]
fn the_host_selects_the_format() {
    use NotifyFormat::{Json, Slack, Teams, Unspecified};
    for (url, format, sent, shown) in [
        (WORKFLOW, Unspecified, WebhookFormat::JsonWithCard, Teams),
        (WORKFLOW, Json, WebhookFormat::JsonWithCard, Json),
        (WORKFLOW, Teams, WebhookFormat::Teams, Teams),
        (
            "https://p1.westus.LOGIC.azure.com/x",
            Slack,
            WebhookFormat::SlackWithCard,
            Slack,
        ),
        (
            "https://acme.webhook.office.com/x",
            Unspecified,
            WebhookFormat::Teams,
            Teams,
        ),
        (
            DISCORD,
            Unspecified,
            WebhookFormat::Discord,
            NotifyFormat::Discord,
        ),
        (DISCORD, Slack, WebhookFormat::Discord, NotifyFormat::Discord),
        (
            "https://notdiscord.com/discord.com",
            Json,
            WebhookFormat::Json,
            Json,
        ),
        (
            "https://discord.com.example.com/x",
            Slack,
            WebhookFormat::Slack,
            Slack,
        ),
    ] {
        assert_eq!(parsed(url, format, 0).0, sent, "{url}");
        let target = NotifyTarget {
            format: format.into(),
            ..webhook_target(url)
        };
        assert_eq!(target.format_in_use(), shown, "{url}");
    }
    assert_eq!(parsed(WORKFLOW, Unspecified, 60_000).0, WebhookFormat::Json);
}

#[test]
fn discord_is_called_in_its_own_format_and_confirms_only_saved_messages() {
    for (given, used) in [
        ("", "?wait=true"),
        ("/slack?wait=false&thread_id=5", "?thread_id=5&wait=true"),
    ] {
        let (_, url) = parsed(&format!("{DISCORD}{given}"), NotifyFormat::Slack, 0);
        assert_eq!(url, format!("{DISCORD}{used}"));
    }
}

#[test]
fn a_workflow_gets_the_card_beside_the_keys_of_its_format() {
    let (title, rest) = BODY.split_once('\n').unwrap();
    for (format, with_card) in [
        (WebhookFormat::Json, WebhookFormat::JsonWithCard),
        (WebhookFormat::Slack, WebhookFormat::SlackWithCard),
    ] {
        let both = message(with_card, &notification());
        assert_eq!(card_lines(&both).join("\n"), format!("[prod] {title}\n{rest}"));
        for (key, value) in message(format, &notification()).as_object().unwrap() {
            assert_eq!(&both[key], value);
        }
    }
}

#[tokio::test]
async fn teams_gets_a_long_message_as_a_card_within_its_limit() {
    let (sent, received) = exchange(NotifyFormat::Teams, "202 Accepted", "").await;
    assert_eq!(sent, Ok(()));
    assert!(2 * received.body.len() < 28_000, "Teams counts UTF-16");
    let message: Value = serde_json::from_str(&received.body).unwrap();
    let lines = card_lines(&message);
    assert_eq!(lines[1], "Critical: Host h0 is down");
    assert_contains(lines.last().unwrap(), "180 more are not shown");
}

#[tokio::test]
async fn a_connectors_failure_with_status_200_is_retried() {
    let answer =
        "Webhook message delivery failed with error: Microsoft Teams endpoint returned HTTP error 429";
    let error = exchange(NotifyFormat::Teams, "200 OK", answer)
        .await
        .0
        .unwrap_err();
    assert_contains(&error.to_string(), answer);
    assert_eq!(error.refusal(), None);
    assert_eq!(exchange(NotifyFormat::Teams, "200 OK", "1").await.0, Ok(()));
}

#[tokio::test]
async fn discord_gets_a_long_message_within_its_limits() {
    let (sent, received) = exchange(NotifyFormat::Discord, "200 OK", "{}").await;
    assert_eq!(sent, Ok(()));
    assert!(
        received.head.starts_with("POST /k3y?wait=true "),
        "{}",
        received.head
    );
    let message: Value = serde_json::from_str(&received.body).unwrap();
    assert_eq!(message["content"], "[prod] Critical: Host host3 is down");
    assert_eq!(message["allowed_mentions"], json!({"parse": []}));
    let description = message["embeds"][0]["description"].as_str().unwrap();
    assert!((2001..=4096).contains(&description.chars().count()));
    assert_contains(description, "180 more are not shown");
}
