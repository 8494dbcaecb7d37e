//! Composes a mail, and submits it for the recipients that the server accepts.

use std::collections::VecDeque;
use std::time::Duration;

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

use crate::error::{Refusal, SendError};
use crate::notification::{Notification, Status};
use crate::replies::{Objection, is_about_greeting, objection};
use crate::target::MailTarget;
use crate::text::{self, Markup};
use crate::{CONFIRMATION_TIMEOUT, SEND_TIMEOUT, TEST_TIMEOUT, smtp};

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
    /// Whether one was rejected because of the sender's quota or rate limit, which would stop the next mail too.
    has_reached_limit: bool,
    /// Why the server has permanently rejected the mail itself, for all recipients.
    of_mail: Option<(String, Refusal)>,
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
    own_name: Option<&str>,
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
    let submission = Submission {
        target,
        recipients: &recipients,
        message: &message,
        began: Instant::now(),
        confirmation_timeout: match notification.status() {
            Some(Status::Test) => TEST_TIMEOUT,
            _ => CONFIRMATION_TIMEOUT,
        },
    };

    let mut outcome = submission.run(own_name).await;
    let total_failure = match &outcome {
        Ok(rejections) if rejections.recipients.len() < recipients.len() => None,
        Ok(rejections) => rejections.first_problem.as_deref(),
        Err(problem) => Some(problem.as_str()),
    };
    // A server that cannot resolve the name may still accept an address.
    if own_name.is_some() && total_failure.is_some_and(is_about_greeting) {
        outcome = submission.run(None).await;
    }
    let rejections = outcome.map_err(failed)?;
    if let Some((problem, refusal)) = rejections.of_mail {
        return Err(failed(problem).with_refusal(Some(refusal)));
    }
    partial_deliveries.record(mail, &rejections.recipients);

    let Some(problem) = rejections.first_problem else {
        return Ok(());
    };
    let (rejected, all) = (rejections.recipients.len(), target.recipients.len());
    if all == 1 {
        return Err(failed(problem));
    }
    let is_refusal = rejected < all && !rejections.has_reached_limit;
    Err(failed(format!(
        "{problem}; it accepted the mail for {} of {all} recipients",
        all - rejected
    ))
    .with_refusal(is_refusal.then_some(Refusal::SomeRecipients)))
}

/// One mail for some of its recipients. Errors complete the sentence "the server …".
struct Submission<'a> {
    target: &'a MailTarget<'a>,
    recipients: &'a [Address],
    message: &'a [u8],
    /// The start of both time limits.
    began: Instant,
    confirmation_timeout: Duration,
}

impl Submission<'_> {
    /// Submits the mail in a new session.
    async fn run(&self, own_name: Option<&str>) -> Result<Rejections, String> {
        let timed_out = |limit: Duration| HttpError::Timeout(limit).to_string();
        let deadline = self.began + SEND_TIMEOUT;
        let opened = timeout_at(deadline, smtp::open(self.target, own_name)).await;
        // A port that expects TLS from the start sends no greeting.
        let remedy = "check the port and --smtp-security";
        let mut session = opened.map_err(|_| format!("{}; {remedy}", timed_out(SEND_TIMEOUT)))??;
        let begun = timeout_at(deadline, self.begin(&mut session)).await;
        let outcome = match begun.map_err(|_| timed_out(SEND_TIMEOUT))? {
            Ok(rejections) if rejections.recipients.len() < self.recipients.len() => {
                let limit = self.confirmation_timeout;
                let finished = timeout_at(self.began + limit, self.finish(&mut session, rejections)).await;
                finished.map_err(|_| timed_out(limit))?
            }
            outcome => outcome,
        };
        smtp::quit(session).await;
        outcome
    }

    /// Does the steps before the mail's content. lettre's own transaction either gives up at a rejected recipient, or does not
    /// report it.
    async fn begin(&self, session: &mut AsyncSmtpConnection) -> Result<Rejections, String> {
        let target = self.target;
        smtp::log_in(session, target).await?;
        let reply = session
            .command(Mail::new(Some(target.from.clone()), Vec::new()))
            .await;
        reply.map_err(|error| smtp::problem(target, &format!("the sender {}", target.from), &error))?;
        let mut rejections = Rejections::default();
        for recipient in self.recipients {
            if let Err(error) = session.command(Rcpt::new(recipient.clone(), Vec::new())).await {
                let problem = smtp::problem(target, &format!("the recipient {recipient}"), &error);
                if error.status().is_none() {
                    // After a rejection, a server may close the connection.
                    return Err(rejections.first_problem.unwrap_or(problem));
                }
                rejections.recipients.push(recipient.clone());
                rejections.first_problem.get_or_insert(problem);
                rejections.has_reached_limit |= objection(&error) == Objection::Limit;
            }
        }
        if rejections.recipients.len() < self.recipients.len() {
            let reply = session.command(Data).await;
            expect_code(&reply.map_err(|error| self.problem(&error))?, 354)?;
        }
        Ok(rejections)
    }

    /// Sends the content, and awaits the confirmation.
    async fn finish(
        &self,
        session: &mut AsyncSmtpConnection,
        mut rejections: Rejections,
    ) -> Result<Rejections, String> {
        match session.message(self.message).await {
            Ok(reply) => expect_code(&reply, 250)?,
            Err(error) => {
                let refusal = match objection(&error) {
                    Objection::Content => Refusal::Message,
                    Objection::Other if error.is_permanent() => Refusal::Unexplained,
                    Objection::Other | Objection::Limit => return Err(self.problem(&error)),
                };
                rejections.of_mail = Some((self.problem(&error), refusal));
            }
        }
        Ok(rejections)
    }

    fn problem(&self, error: &SmtpError) -> String {
        smtp::problem(self.target, "the mail", error)
    }
}

/// Any other positive code means that the server is at another step, and would read the mail as commands or has not taken it.
fn expect_code(reply: &Response, code: u16) -> Result<(), String> {
    if reply.has_code(code) {
        return Ok(());
    }
    Err(format!("replied {} to the mail instead of {code}", reply.code()))
}
