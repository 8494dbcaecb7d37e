//! The wording of messages, and users' text in each format.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use drover_proto::v1::Problem;
use proptest::prelude::*;
use serde_json::Value;

use super::{NOW_MS, anonymous, assert_contains, host_down, mail_target, notification};
use crate::target::{Destination, WebhookFormat};
use crate::text::{Markup, body, line, subject};
use crate::{Entry, Notification, Status, formats, mail, validate};

fn slack_text(notification: &Notification) -> String {
    let request = formats::request(WebhookFormat::Slack, notification);
    let message: Value = serde_json::from_slice(request.body()).unwrap();
    message["text"].as_str().unwrap().to_owned()
}

/// A header's value as a receiver reads it.
fn decoded(value: &str) -> String {
    if !value.contains("=?") {
        return value.to_owned();
    }
    let decode = |word: &str| {
        let encoded = word
            .strip_prefix("=?UTF-8?B?")
            .unwrap()
            .strip_suffix("?=")
            .unwrap();
        String::from_utf8(BASE64_STANDARD.decode(encoded).unwrap()).unwrap()
    };
    value.split_whitespace().map(decode).collect()
}

#[test]
fn reminders_and_ends_are_labelled() {
    let mut notification = notification();
    notification.time_ms = NOW_MS + 26 * 3_600_000;
    notification.entries[0].status = Status::Continues;
    assert_eq!(
        subject(&notification, Markup::None),
        "[prod] Critical (reminder): Host host3 is down"
    );
    notification.entries[0].status = Status::Ended;
    assert_eq!(
        subject(&notification, Markup::None),
        "[prod] Resolved: Host host3 is down"
    );
    assert_eq!(
        body(&notification, 4000, Markup::None),
        "Resolved: Host host3 is down\nBegan: 2025-03-01 14:25 UTC (1 d 2 h ago)"
    );
    notification.entries.push(host_down("host4"));
    assert_contains(&subject(&notification, Markup::None), "[prod] Critical: ");
}

#[test]
fn a_long_list_is_cut_with_a_count() {
    let notification = Notification {
        entries: (0..600).map(|number| host_down(&format!("h{number}"))).collect(),
        omitted: 5,
        ..notification()
    };
    let text = slack_text(&notification);
    assert_eq!(text.matches("\nSince: ").count(), 20);
    assert_contains(&text, "\n\n585 more are not shown.");
    let json: Value =
        serde_json::from_slice(formats::request(WebhookFormat::Json, &notification).body()).unwrap();
    assert_eq!(json["problems"].as_array().unwrap().len(), 500);
    assert_eq!(json["omitted"], 105);
}

#[test]
fn the_key_depends_only_on_the_cluster_and_the_id() {
    let key = |cluster: &str, id: &str, time_ms| {
        let notification = Notification {
            cluster: cluster.into(),
            id: id.into(),
            time_ms,
            ..notification()
        };
        notification.key()
    };
    assert_eq!(key("a", "1", 0), key("a", "1", 9));
    assert_ne!(key("a", "1", 0), key("a", "2", 0));
    assert_ne!(key("a", "1", 0), key("b", "1", 0));
}

#[test]
fn chat_markup_is_broken_but_commands_stay_intact() {
    let command = "systemctl restart ceph-osd@3 # host_down [::1]:80";
    assert_eq!(line(command, 100, Markup::Chat), command);
    assert_eq!(
        line("<!here> & @all\n[a](b) *c*", 100, Markup::Chat),
        "&lt;!here&gt; &amp; @\u{200b}all [a]\u{200b}(b) *\u{200a}c*\u{200a}"
    );
}

fn hostile_text() -> impl Strategy<Value = String> {
    let pieces = vec![
        "\r\nBcc: x@example.com",
        "\r\n.\r\n",
        "\n\nCritical: forged",
        "\0",
        "\x1b[2J",
        "\u{202e}",
        "\u{2028}",
        "<!channel>",
        " @channel",
        "[a](http://example.com)",
        "&",
        "=?UTF-8?B?DQo=?=",
        "é",
        "🔥",
        "word",
        " ",
    ];
    let pieces = prop::collection::vec(prop::sample::select(pieces), 0..6);
    (pieces, prop::sample::select(vec![1_usize, 1, 60]))
        .prop_map(|(pieces, times)| pieces.concat().repeat(times))
}

fn hostile_notification() -> impl Strategy<Value = Notification> {
    (hostile_text(), hostile_text(), any::<u64>(), 1..5_usize).prop_map(|(title, text, since_ms, count)| {
        let problem = Problem {
            since_ms,
            title: format!("a{title}"),
            detail: text.clone(),
            remedy: text.clone(),
            runbook: text.clone(),
            ..host_down("host3").problem
        };
        let status = Status::Began;
        Notification {
            id: text,
            title,
            entries: vec![Entry { status, problem }; count],
            ..notification()
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn hostile_text_stays_text_in_a_chat(notification in hostile_notification()) {
        let text = slack_text(&notification);
        prop_assert!(text.len() <= 4000);
        for markup in ["<", ">", " @channel", "](", "\r", "\0", "\x1b", "\u{202e}", "\nCritical: forged"] {
            prop_assert!(!text.contains(markup), "{:?} is in {:?}", markup, text);
        }
        let entities: usize = ["&amp;", "&lt;", "&gt;"].iter().map(|entity| text.matches(*entity).count()).sum();
        prop_assert_eq!(text.matches('&').count(), entities);
    }

    #[test]
    fn hostile_text_stays_text_in_discord(notification in hostile_notification()) {
        let request = formats::request(WebhookFormat::Discord, &notification);
        let message: Value = serde_json::from_slice(request.body()).unwrap();
        for (text, limit) in [(&message["content"], 2000), (&message["embeds"][0]["description"], 4096)] {
            let text = text.as_str().unwrap();
            prop_assert!(text.len() <= limit);
            for markup in ["<!", " @channel", "](", "&amp;", "\nCritical: forged"] {
                prop_assert!(!text.contains(markup), "{:?} is in {:?}", markup, text);
            }
        }
    }

    #[test]
    fn hostile_text_stays_text_in_ntfy(notification in hostile_notification()) {
        let request = formats::request(WebhookFormat::Ntfy, &notification);
        let title = request.headers()["x-title"].to_str().unwrap();
        prop_assert!(title.len() <= 1024);
        prop_assert_eq!(decoded(title), subject(&notification, Markup::None));
        let text = std::str::from_utf8(request.body()).unwrap();
        prop_assert!(text.len() <= 4096);
        prop_assert!(text.starts_with("Critical: a"));
    }

    #[test]
    fn hostile_text_stays_text_in_a_mail(notification in hostile_notification()) {
        let (target, credentials) = (mail_target("smtp.example.com:587"), anonymous());
        let Destination::Mail(target) = Destination::parse(&target, &credentials).unwrap() else {
            panic!("not a mail target");
        };
        let message = String::from_utf8(mail::compose(&target, &notification).unwrap()).unwrap();
        prop_assert!(message.is_ascii());
        prop_assert!(message.split("\r\n").all(|line| line.len() <= 998 && !line.contains(char::is_control)));
        let head = message.split_once("\r\n\r\n").unwrap().0.replace("\r\n ", " ");
        let headers: Vec<(&str, &str)> = head.lines().map(|line| line.split_once(": ").unwrap()).collect();
        let mut names: Vec<&str> = headers.iter().map(|(name, _)| *name).collect();
        names.sort_unstable();
        prop_assert_eq!(
            names.join(" "),
            "Auto-Submitted Content-Transfer-Encoding Content-Type Date From MIME-Version Message-ID Subject To"
        );
        let (_, sent_subject) = headers.iter().find(|(name, _)| *name == "Subject").unwrap();
        prop_assert_eq!(decoded(sent_subject), subject(&notification, Markup::None));
    }

    #[test]
    fn hostile_mail_settings_get_a_short_error(url in hostile_text(), server in hostile_text()) {
        let mut target = mail_target(&server);
        target.url += &url;
        let error = validate(&target, &anonymous()).unwrap_err();
        prop_assert!(error.message.len() < 300 && !error.message.contains(char::is_control), "{}", error);
    }
}
