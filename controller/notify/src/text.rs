//! The subject and body that people read in a mail, a chat or a push notification.
//!
//! ```text
//! [prod] Critical: 12 hosts are down
//!
//! Critical: Host host3 is down
//! Since: 2025-03-01 14:25 UTC (5 min ago)
//! Remedy: Check its power and network.
//! Runbook: docs/runbooks/alerts.md#droverhostdown
//!
//! 11 more are not shown. `ctl alert list` shows all current problems.
//! ```
//!
//! Each value becomes one line behind a label, so it can neither imitate another entry nor begin a Markdown block.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use drover_proto::v1::Severity;
use jiff::Timestamp;

use crate::notification::{Entry, Notification, Status};

/// Limit of a subject. Encoded, it stays below ntfy's 1 KiB for a title.
const SUBJECT_BYTES_MAX: usize = 200;
/// Limit of a line in the body, so that one entry fits into every format.
const LINE_BYTES_MAX: usize = 700;
/// Nobody reads more entries on a phone.
const ENTRIES_MAX: usize = 20;
/// Room for the line that counts the entries that are not shown.
const COUNT_BYTES_MAX: usize = 100;
/// Text in one encoded word, so that "Subject: " and the word fit into 76 columns (RFC 2047, 2).
const ENCODED_WORD_BYTES_MAX: usize = 39;

const ZERO_WIDTH_SPACE: char = '\u{200b}';
const HAIR_SPACE: char = '\u{200a}';

/// How the receiver interprets a text.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Markup {
    None,
    /// Slack, or Mattermost, which always interprets Markdown and mentions. Slack would show Markdown's backslash escapes, so
    /// invisible spaces break the markup instead.
    Chat,
    /// The Markdown of Teams and Discord, which needs no HTML entities.
    Markdown,
}

/// Whitespace, control characters, and those that change the direction of the following text.
fn is_separator(c: char) -> bool {
    c.is_whitespace() || c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Appends `c` so that a chat shows it as text. Words such as `ceph-osd@3` and `host_down` are no markup, and stay intact.
fn push_for_chat(line: &mut String, previous: char, c: char) {
    let is_in_word = previous.is_ascii_alphanumeric();
    match c {
        '&' => line.push_str("&amp;"),
        '<' => line.push_str("&lt;"),
        '>' => line.push_str("&gt;"),
        '@' if !is_in_word => line.extend([c, ZERO_WIDTH_SPACE]),
        '(' if previous == ']' => line.extend([ZERO_WIDTH_SPACE, c]),
        // A delimiter before a space cannot begin an emphasis.
        '*' | '~' => line.extend([c, HAIR_SPACE]),
        '_' if !is_in_word => line.extend([c, HAIR_SPACE]),
        _ => line.push(c),
    }
}

/// Like [`push_for_chat`]. `<` begins a mention, and `||` hides a text.
fn push_for_markdown(line: &mut String, previous: char, c: char) {
    match c {
        '&' | '>' => line.push(c),
        '<' => line.extend([c, ZERO_WIDTH_SPACE]),
        '|' if previous == '|' => line.extend([ZERO_WIDTH_SPACE, c]),
        _ => push_for_chat(line, previous, c),
    }
}

/// `text` as one line of at most `bytes_max` bytes, without control characters and markup.
pub(crate) fn line(text: &str, bytes_max: usize, markup: Markup) -> String {
    let words = text.split(is_separator).filter(|word| !word.is_empty());
    let spaced = words.flat_map(|word| std::iter::once(' ').chain(word.chars()));
    let mut line = String::new();
    let mut previous = ' ';
    // The last character boundary that leaves room for the ellipsis.
    let mut cut_at = 0;
    for c in spaced.skip(1) {
        match markup {
            Markup::None => line.push(c),
            Markup::Markdown => push_for_markdown(&mut line, previous, c),
            Markup::Chat => push_for_chat(&mut line, previous, c),
        }
        if line.len() > bytes_max {
            line.truncate(cut_at);
            line.push('…');
            break;
        }
        if line.len() + '…'.len_utf8() <= bytes_max {
            cut_at = line.len();
        }
        previous = c;
    }
    line
}

fn label(status: Option<Status>, severity: Severity) -> &'static str {
    match (status, severity) {
        (Some(Status::Ended), _) => "Resolved",
        (Some(Status::Test), _) => "Test",
        (Some(Status::Continues), Severity::Critical) => "Critical (reminder)",
        (Some(Status::Continues), _) => "Warning (reminder)",
        (_, Severity::Critical) => "Critical",
        _ => "Warning",
    }
}

pub(crate) fn subject(notification: &Notification, markup: Markup) -> String {
    let label = label(notification.status(), notification.severity);
    let subject = format!("[{}] {label}: {}", notification.cluster, notification.title);
    line(&subject, SUBJECT_BYTES_MAX, markup)
}

/// Such as "2025-03-01 14:25 UTC (5 min ago)"; empty if the time is unknown.
fn time(time_ms: u64, now_ms: u64) -> String {
    let known = i64::try_from(time_ms).ok().filter(|time_ms| *time_ms != 0);
    let Some(time) = known.and_then(|time_ms| Timestamp::from_millisecond(time_ms).ok()) else {
        return String::new();
    };
    let time = time.strftime("%Y-%m-%d %H:%M UTC");
    let minutes = now_ms.saturating_sub(time_ms) / 60_000;
    match (minutes / (24 * 60), minutes / 60 % 24, minutes % 60) {
        (0, 0, 0) => time.to_string(),
        (0, 0, minutes) => format!("{time} ({minutes} min ago)"),
        (0, hours, minutes) => format!("{time} ({hours} h {minutes} min ago)"),
        (days, hours, _) => format!("{time} ({days} d {hours} h ago)"),
    }
}

fn paragraph(entry: &Entry, now_ms: u64, has_title: bool, markup: Markup) -> String {
    let problem = &entry.problem;
    let time = time(problem.since_ms, now_ms);
    let mut fields = Vec::new();
    if has_title {
        fields.push((label(Some(entry.status), problem.severity()), &problem.title));
    }
    let time_label = match entry.status {
        Status::Began | Status::Continues => "Since",
        Status::Ended => "Began",
        Status::Happened | Status::Test => "Time",
    };
    fields.push((time_label, &time));
    if entry.status != Status::Ended {
        fields.push(("Details", &problem.detail));
        fields.push(("Remedy", &problem.remedy));
        fields.push(("Runbook", &problem.runbook));
    }
    fields.retain(|(_, value)| !value.is_empty());
    let lines = fields
        .iter()
        .map(|(label, value)| line(&format!("{label}: {value}"), LINE_BYTES_MAX, markup));
    lines.collect::<Vec<_>>().join("\n")
}

/// The entries that fit into `bytes_max` bytes, and the number of the others.
pub(crate) fn body(notification: &Notification, bytes_max: usize, markup: Markup) -> String {
    // A chat shows the subject directly above the body.
    let repeats_subject = markup != Markup::None
        && matches!(&notification.entries[..], [only] if only.problem.title == notification.title);
    let mut paragraphs = Vec::new();
    let mut bytes = COUNT_BYTES_MAX;
    for entry in notification.entries.iter().take(ENTRIES_MAX) {
        let paragraph = paragraph(entry, notification.time_ms, !repeats_subject, markup);
        bytes += paragraph.len() + "\n\n".len();
        if bytes > bytes_max {
            break;
        }
        paragraphs.push(paragraph);
    }
    let hidden = notification
        .omitted
        .saturating_add(notification.entries.len() - paragraphs.len());
    if hidden > 0 {
        let verb = if hidden == 1 { "is" } else { "are" };
        paragraphs.push(format!(
            "{hidden} more {verb} not shown. `ctl alert list` shows all current problems."
        ));
    }
    // ntfy replaces an empty body with the word "triggered".
    if paragraphs.is_empty() && markup == Markup::None {
        return line(&notification.title, LINE_BYTES_MAX, markup);
    }
    paragraphs.join("\n\n")
}

/// A [`line()`] as encoded words (RFC 2047), or `None` if it can be a header's value as it is. Text that resembles an encoded
/// word is encoded too, because the receiver would otherwise decode it.
pub(crate) fn encoded_words(line: &str) -> Option<Vec<String>> {
    if line.is_ascii() && !line.contains("=?") {
        return None;
    }
    let mut words = Vec::new();
    let mut rest = line;
    while !rest.is_empty() {
        let mut end = rest.len().min(ENCODED_WORD_BYTES_MAX);
        while !rest.is_char_boundary(end) {
            end -= 1;
        }
        words.push(format!("=?UTF-8?B?{}?=", BASE64_STANDARD.encode(&rest[..end])));
        rest = &rest[end..];
    }
    Some(words)
}
