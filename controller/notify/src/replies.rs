//! Tells what a mail server's rejection is about.
//!
//! The reply code does not: providers report a quota that ends tomorrow with a permanent code, and use 552 and 554 for many
//! causes. So the enhanced status code (RFC 3463) decides, and the words where that is missing or general.

use std::error::Error;

use lettre::transport::smtp::Error as SmtpError;

const LIMIT_WORDS: [&str; 7] = [
    "sending",
    "rate",
    "ratelimit",
    "throttled",
    "hourly",
    "daily",
    "many",
];
const CONTENT_WORDS: [&str; 6] = ["spam", "virus", "content", "size", "large", "big"];

/// What a server objects to.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Objection {
    /// The sender's quota or rate limit.
    Limit,
    /// The size or content of this mail, permanently.
    Content,
    /// Anything else, such as a wrong address or a recipient's full mailbox.
    Other,
}

pub(crate) fn objection(error: &SmtpError) -> Objection {
    let text = error.source().map(ToString::to_string).unwrap_or_default();
    // The enhanced status code without its class, such as "4.5" of "5.4.5".
    let first_word = text.split_whitespace().next().unwrap_or_default();
    let status = first_word.strip_prefix("5.").or(first_word.strip_prefix("4."));
    let status = status.unwrap_or_default();
    let is_general = matches!(status, "" | "0.0") || status.starts_with("7.");
    let says = |words: &[&str]| is_general && has_word(&text, words);
    if says(&["mailbox"]) {
        return Objection::Other;
    }
    if matches!(status, "4.5" | "5.3") || says(&LIMIT_WORDS) {
        return Objection::Limit;
    }
    let is_about_content = matches!(status, "2.3" | "3.4")
        || status.starts_with("6.")
        || (says(&CONTENT_WORDS) && !says(&["quota"]));
    match is_about_content && error.is_permanent() {
        true => Objection::Content,
        false => Objection::Other,
    }
}

/// Whether a server's reason is about the name in EHLO. Servers give it at any later step, too.
pub(crate) fn is_about_greeting(reason: &str) -> bool {
    has_word(reason, &["helo", "ehlo"])
}

/// Ignores the addresses that a server repeats.
fn has_word(text: &str, wanted: &[&str]) -> bool {
    let parts = text.split_whitespace().filter(|part| !part.contains('@'));
    let mut words = parts.flat_map(|part| part.split(|c: char| !c.is_ascii_alphanumeric()));
    words.any(|word| wanted.iter().any(|wanted| word.eq_ignore_ascii_case(wanted)))
}
