//! Validates a notification target, and formats and sends one message to it, by mail or to a webhook.
//!
//! The caller decides what to send, and retries. Each call has a connection of its own and a time limit.

mod error;
mod formats;
mod mail;
mod notification;
mod own_name;
mod replies;
mod smtp;
mod target;
#[cfg(test)]
mod tests;
mod text;
mod webhook;

use std::sync::Arc;
use std::time::Duration;

use drover_http::Proxies;
use drover_proto::v1::{NotifyCredentials, NotifyTarget};
use hyper::Request;

pub use error::{Refusal, SendError};
pub use notification::{Entry, Notification, Status};
pub use target::validate;

use crate::mail::PartialDeliveries;
use crate::target::Destination;

/// Time limit of a call, without a mail's confirmation. Mail servers may delay their greeting by several seconds to deter spam.
const SEND_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit of a mail with its confirmation (RFC 5321, 4.5.3.2.6). The server has the mail by then, so a retry duplicates it.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(600);
/// The same limit for a test, whose caller waits for at most a minute. Exchange may delay its confirmation by 30 s.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(45);

/// Sends notifications and heartbeats.
#[derive(Clone)]
pub struct Sender {
    proxies: Proxies,
    partial_deliveries: Arc<PartialDeliveries>,
    /// Finds the name for EHLO. It may block.
    own_name: fn() -> Option<String>,
}

impl Sender {
    /// Creates a sender whose webhook requests use `proxies`. Mail servers are always reached directly.
    pub fn new(proxies: Proxies) -> Self {
        Self {
            proxies,
            partial_deliveries: Arc::default(),
            own_name: own_name::read,
        }
    }

    /// Sends `notification` in the target's format.
    ///
    /// # Errors
    /// The target is invalid, or has not confirmed the message. If a mail server rejects some recipients, the others get the
    /// mail all the same, and a retry through this sender or a clone of it goes only to the rejected ones.
    pub async fn send(
        &self,
        target: &NotifyTarget,
        credentials: &NotifyCredentials,
        notification: &Notification,
    ) -> Result<(), SendError> {
        match Destination::parse(target, credentials)? {
            Destination::Mail(mail) => {
                let own_name = tokio::task::spawn_blocking(self.own_name).await.ok().flatten();
                mail::send(&mail, own_name.as_deref(), notification, &self.partial_deliveries).await
            }
            Destination::Webhook(webhook) => {
                let request = formats::request(webhook.format, notification);
                webhook::call(&webhook, request, &self.proxies).await
            }
        }
    }

    /// Calls the target's URL with GET, the only method that all monitoring services accept.
    ///
    /// # Errors
    /// The target is not a valid webhook, or has not confirmed the request.
    pub async fn heartbeat(
        &self,
        target: &NotifyTarget,
        credentials: &NotifyCredentials,
    ) -> Result<(), SendError> {
        match Destination::parse(target, credentials)? {
            Destination::Mail(_) => Err(target::heartbeat_by_mail().into()),
            Destination::Webhook(webhook) => webhook::call(&webhook, Request::default(), &self.proxies).await,
        }
    }
}
