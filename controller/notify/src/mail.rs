//! Composes a mail, and submits it for the recipients that the server accepts.

use std::collections::VecDeque;

use drover_http::HttpError;
use lettre::address::Envelope;
use lettre::message::Mailbox;
use lettre::message::header::{ContentType, HeaderName, HeaderValue};
use lettre::transport::smtp::Error as SmtpError;
use lettre::transport::smtp::client::AsyncSmtpConnection;
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::response::Response;
use lettre::{Address, Message};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::SEND_TIMEOUT;
use crate::error::{Refusal, SendError};
use crate::notification::Notification;
use crate::smtp;
use crate::target::MailTarget;
use crate::text::{self, Markup};

/// Webmail clients clip a mail at about 100 kB.
const BODY_BYTES_MAX: usize = 64 << 10;
/// Far more than the mails that are retried at one time. If one is forgotten, its retry reaches some recipients again.
const PARTIAL_DELIVERIES_MAX: usize = 256;

/// The recent mails that only some recipients have received, each with the other recipients. Without it, a wrong address would
/// make every retry reach the correct ones again.
#[derive(Default)]
pub(crate) struct PartialDeliveries(Mutex<VecDeque<(String, Vec<Address>)>>);

impl PartialDeliveries {
    fn remaining(&self, mail: &str) -> Option<Vec<Address>> {
        let mails = self.0.lock();
        mails
            .iter()
            .find(|(other, _)| other == mail)
            .map(|(_, remaining)| remaining.clone())
    }

    fn record(&self, mail: String, remaining: &[Address]) {
        let mut mails = self.0.lock();
        mails.retain(|(other, _)| *other != mail);
        if !remaining.is_empty() {
            mails.push_front((mail, remaining.to_vec()));
            mails.truncate(PARTIAL_DELIVERIES_MAX);
        }
    }
}

/// The recipients that a server has rejected.
#[derive(Default)]
struct Rejections {
    recipients: Vec<Address>,
    /// Names the first one, with the server's reason.
    first_problem: Option<String>,
    /// Why the server has permanently rejected the mail's content, for all recipients.
    content_problem: Option<String>,
}

pub(crate) fn compose(
    target: &MailTarget<'_>,
    notification: &Notification,
) -> Result<Vec<u8>, lettre::error::Error> {
    let name = HeaderName::new_from_ascii_str;
    let subject = text::subject(notification, Markup::None);
    let subject = match text::encoded_words(&subject) {
        Some(words) => HeaderValue::dangerous_new_pre_encoded(name("Subject"), subject, words.join("\r\n ")),
        None => HeaderValue::new(name("Subject"), subject),
    };
    // lettre writes all recipients on one line, which may exceed the limit of 998 bytes (RFC 5322, 2.1.1).
    let recipients: Vec<String> = target.recipients.iter().map(ToString::to_string).collect();
    let to =
        HeaderValue::dangerous_new_pre_encoded(name("To"), recipients.join(", "), recipients.join(",\r\n "));
    let message = Message::builder()
        .envelope(Envelope::new(
            Some(target.from.clone()),
            target.recipients.clone(),
        )?)
        .from(Mailbox::new(Some("Drover".to_owned()), target.from.clone()))
        .raw_header(to)
        .raw_header(subject)
        .message_id(Some(format!("<{}@{}>", notification.key(), target.from.domain())))
        // Prevents out-of-office replies (RFC 3834).
        .raw_header(HeaderValue::new(
            name("Auto-Submitted"),
            "auto-generated".to_owned(),
        ))
        .header(ContentType::TEXT_PLAIN)
        .body(text::body(notification, BODY_BYTES_MAX, Markup::None))?;
    Ok(message.formatted())
}

pub(crate) async fn send(
    target: &MailTarget<'_>,
    notification: &Notification,
    partial_deliveries: &PartialDeliveries,
) -> Result<(), SendError> {
    let server = format!("{}:{}", target.host, target.port);
    let failed = |problem: String| SendError::new(&server, &problem);
    let message =
        compose(target, notification).map_err(|error| failed(format!("cannot be asked: {error}")))?;
    let mail = format!("{} {} {:?}", notification.key(), target.name, target.recipients);
    let recipients = partial_deliveries
        .remaining(&mail)
        .unwrap_or_else(|| target.recipients.clone());

    let deadline = Instant::now() + SEND_TIMEOUT;
    let opened = timeout_at(deadline, smtp::open(target)).await;
    let timed_out = HttpError::Timeout(SEND_TIMEOUT).to_string();
    // A port that expects TLS from the start sends no greeting.
    let opened = opened.unwrap_or_else(|_| Err(format!("{timed_out}; check the port and --smtp-security")));
    let mut session = opened.map_err(failed)?;
    let submitted = timeout_at(deadline, submit(&mut session, target, &recipients, &message)).await;
    let submitted = submitted.map_err(|_| failed(timed_out))?;
    let _ = timeout_at(deadline, smtp::quit(session)).await;
    let rejections = submitted.map_err(failed)?;
    if let Some(problem) = rejections.content_problem {
        return Err(failed(problem).with_refusal(Some(Refusal::Message)));
    }
    partial_deliveries.record(mail, &rejections.recipients);

    let Some(problem) = rejections.first_problem else {
        return Ok(());
    };
    let (rejected, all) = (rejections.recipients.len(), target.recipients.len());
    if all == 1 {
        return Err(failed(problem));
    }
    Err(failed(format!(
        "{problem}; it accepted the mail for {} of {all} recipients",
        all - rejected
    ))
    .with_refusal((rejected < all).then_some(Refusal::SomeRecipients)))
}

/// lettre's own transaction either gives up at a rejected recipient, or does not report it.
async fn submit(
    session: &mut AsyncSmtpConnection,
    target: &MailTarget<'_>,
    recipients: &[Address],
    message: &[u8],
) -> Result<Rejections, String> {
    smtp::log_in(session, target).await?;
    let reply = session
        .command(Mail::new(Some(target.from.clone()), Vec::new()))
        .await;
    reply.map_err(|error| smtp::problem(target, &format!("the sender {}", target.from), &error))?;
    let mut rejections = Rejections::default();
    for recipient in recipients {
        if let Err(error) = session.command(Rcpt::new(recipient.clone(), Vec::new())).await {
            let problem = smtp::problem(target, &format!("the recipient {recipient}"), &error);
            if error.status().is_none() {
                // After a rejection, a server may close the connection.
                return Err(rejections.first_problem.unwrap_or(problem));
            }
            rejections.recipients.push(recipient.clone());
            rejections.first_problem.get_or_insert(problem);
        }
    }
    if rejections.recipients.len() < recipients.len() {
        let refused = |error: SmtpError| smtp::problem(target, "the mail", &error);
        expect_code(&session.command(Data).await.map_err(refused)?, 354)?;
        match session.message(message).await {
            Err(error) if error.is_permanent() => rejections.content_problem = Some(refused(error)),
            reply => expect_code(&reply.map_err(refused)?, 250)?,
        }
    }
    Ok(rejections)
}

/// Any other positive code means that the server is at another step, and would read the mail as commands or has not taken it.
fn expect_code(reply: &Response, code: u16) -> Result<(), String> {
    if reply.has_code(code) {
        return Ok(());
    }
    Err(format!("replied {} to the mail instead of {code}", reply.code()))
}
