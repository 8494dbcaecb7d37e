//! Why a message was not delivered, in words that contain no secret.

use std::cmp::Reverse;
use std::io;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use drover_http::HttpError;
use drover_proto::ApiError;
use rustls::{CertificateError, InvalidMessage};

use crate::text::{Markup, line};

/// Limit of an error, which the cluster stores and lists.
const ERROR_BYTES_MAX: usize = 600;
/// Limit of a server's own words, so that a remedy fits behind them.
const QUOTE_BYTES_MAX: usize = 300;
/// A shorter secret is hidden only as a whole word, because it is often part of an ordinary one.
const DISTINCT_SECRET_BYTES: usize = 8;
const HIDDEN: &str = "[hidden]";

/// Why a target has not confirmed a message: one line with the server's reason, without secrets.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct SendError {
    reason: String,
    refusal: Option<Refusal>,
}

/// What a working server has refused. It may accept the next message, so the caller should not let that one wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The message, because of its size or content.
    Message,
    /// A mail, with a permanent code and without a known cause. That may be its content, or a daily quota.
    Unexplained,
    /// Some recipients of a mail. The others have received it.
    SomeRecipients,
}

impl SendError {
    /// `problem` completes the sentence "the server …".
    pub(crate) fn new(server: &str, problem: &str) -> Self {
        Self {
            reason: line(&format!("{server} {problem}"), ERROR_BYTES_MAX, Markup::None),
            refusal: None,
        }
    }

    pub(crate) fn with_refusal(self, refusal: Option<Refusal>) -> Self {
        Self { refusal, ..self }
    }

    /// `None` if any other message would have failed too.
    pub fn refusal(&self) -> Option<Refusal> {
        self.refusal
    }
}

impl From<ApiError> for SendError {
    fn from(error: ApiError) -> Self {
        Self::new("the target is invalid:", &error.message)
    }
}

/// Completes the sentence "the server …". `not_tls_remedy` is for a server that answers in plain text.
pub(crate) fn tls_problem(error: io::Error, not_tls_remedy: &str) -> String {
    let cause = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let remedy = match cause {
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            return format!("does not answer with TLS; {not_tls_remedy}");
        }
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::Other(_),
        )) => "; give its CA with --ca",
        _ => "",
    };
    format!("{}{remedy}", HttpError::Tls(error))
}

/// The secrets of a target, which a server may repeat in its answer.
#[derive(Default)]
pub(crate) struct Secrets(Vec<String>);

impl Secrets {
    pub(crate) fn add(&mut self, secret: &str) {
        if !secret.is_empty() {
            self.0.push(secret.to_owned());
            // A secret may contain a shorter one.
            self.0.sort_by_key(|secret| Reverse(secret.len()));
        }
    }

    /// Adds the password, also as HTTP and SMTP encode it.
    pub(crate) fn add_login(&mut self, username: &str, password: &str) {
        self.add(password);
        self.add(&BASE64_STANDARD.encode(password));
        self.add(&BASE64_STANDARD.encode(format!("{username}:{password}")));
        self.add(&BASE64_STANDARD.encode(format!("\0{username}\0{password}")));
    }

    /// A server's `words` as one short line without secrets.
    pub(crate) fn quote(&self, words: &str) -> String {
        let mut quote = String::new();
        let mut rest = words.trim_start();
        let mut is_in_word = false;
        while let Some(c) = rest.chars().next().filter(|_| quote.len() <= QUOTE_BYTES_MAX) {
            let after_secret = self.0.iter().find_map(|secret| {
                let after = rest.strip_prefix(secret.as_str())?;
                let is_whole = !is_in_word && !after.starts_with(char::is_alphanumeric);
                (is_whole || secret.len() >= DISTINCT_SECRET_BYTES).then_some(after)
            });
            match after_secret {
                Some(_) => quote.push_str(HIDDEN),
                None => quote.push(c),
            }
            is_in_word = after_secret.is_none() && c.is_alphanumeric();
            rest = after_secret.unwrap_or(&rest[c.len_utf8()..]);
        }
        if !rest.is_empty() {
            quote.push('…');
        }
        line(&quote, QUOTE_BYTES_MAX, Markup::None)
    }
}
