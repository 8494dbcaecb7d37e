//! The requests about notification targets and silences.

use drover_proto::v1;
use serde::Deserialize;
use utoipa::ToSchema;

use crate::notify::{NotifyFormat, NotifySeverity, SmtpSecurity};

/// The word for the kind of a silence that covers all kinds.
pub const ALL_KINDS: &str = "all";

/// The settings of a notification target. In a change, an absent field keeps its value, but a change from mail to a webhook, or
/// back, keeps only `severity`.
// No `Debug`: it contains secrets.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NotifyTargetSettings {
    /// `mailto:` with addresses separated by commas, or the URL of a webhook. Required for a new target.
    pub url: Option<String>,
    /// Login or token; `{}` removes them. Required if the target has some and its server changes. Answers never include them.
    pub credentials: Option<NotifyCredentials>,
    /// Form of the messages. Default: `mail`, `teams` or `discord` by the URL, and otherwise `json`.
    pub format: Option<NotifyFormat>,
    /// Lowest severity that is sent. Default: `warning`.
    pub severity: Option<NotifySeverity>,
    /// Call the webhook at this interval in milliseconds, and send it no problems. Default, or 0: no heartbeat.
    pub heartbeat_ms: Option<u64>,
    /// Host and port of the mail server. Required for mail.
    pub smtp_server: Option<String>,
    /// Encryption of the connection to the mail server. Default: `auto`.
    pub smtp_security: Option<SmtpSecurity>,
    /// Sender's mail address. Default, or empty: the login if it is an address, and otherwise the first recipient.
    pub from: Option<String>,
    /// CA certificates to trust in addition to the system's, in PEM. Default, or empty: none.
    pub ca_pem: Option<String>,
    /// Store a change without a test, for example while the server is down. Not for a new target. Default: false.
    pub skip_test: Option<bool>,
}

/// The credentials of a notification target: a username with a password, or a token.
// No `Debug`: it contains secrets.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NotifyCredentials {
    /// Name for the login at the mail server or the webhook.
    pub username: Option<String>,
    /// Password for that login.
    #[schema(write_only)]
    pub password: Option<String>,
    /// Bearer token of a webhook.
    #[schema(write_only)]
    pub token: Option<String>,
}

impl NotifyTargetSettings {
    /// The request that adds the target `name`.
    pub fn create(self, name: String) -> v1::SetNotifyTargetRequest {
        self.request(name, false)
    }

    /// The request that changes the target `name`.
    pub fn change(self, name: String) -> v1::SetNotifyTargetRequest {
        self.request(name, true)
    }

    fn request(self, name: String, replace: bool) -> v1::SetNotifyTargetRequest {
        let Self {
            url,
            credentials,
            format,
            severity,
            heartbeat_ms,
            smtp_server,
            smtp_security,
            from,
            ca_pem,
            skip_test,
        } = self;
        v1::SetNotifyTargetRequest {
            request_id: String::new(),
            name,
            replace,
            url,
            format: format.map(|format| v1::NotifyFormat::from(format).into()),
            severity: severity.map(|severity| v1::Severity::from(severity).into()),
            heartbeat_ms,
            smtp_server,
            smtp_security: smtp_security.map(|security| v1::SmtpSecurity::from(security).into()),
            from,
            ca_pem,
            skip_test: skip_test.unwrap_or_default(),
            credentials: credentials.map(|given| v1::NotifyCredentials {
                username: given.username.unwrap_or_default(),
                password: given.password.unwrap_or_default(),
                token: given.token.unwrap_or_default(),
            }),
        }
    }
}

/// A silence. It replaces the one with the same subject and kind.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSilence {
    /// Subject of the problems, such as `host/host3`.
    pub subject: String,
    /// Kind of the problems, such as `host_down`. Default, or `all`: all kinds.
    pub kind: Option<String>,
    /// Duration from now, in milliseconds; at most 365 days.
    pub duration_ms: u64,
    /// Reason for the silence, for other operators.
    pub comment: Option<String>,
}

impl From<NewSilence> for v1::SetSilenceRequest {
    fn from(silence: NewSilence) -> Self {
        let NewSilence {
            subject,
            kind,
            duration_ms,
            comment,
        } = silence;
        Self {
            request_id: String::new(),
            subject,
            kind: kind.map(stored_kind).unwrap_or_default(),
            duration_ms,
            comment: comment.unwrap_or_default(),
        }
    }
}

/// The request that ends the subject's silence of `kind`, or else all its silences.
pub fn silence_deletion(subject: String, kind: Option<String>) -> v1::DeleteSilencesRequest {
    v1::DeleteSilencesRequest {
        request_id: String::new(),
        subject,
        kind: kind.map(stored_kind),
    }
}

fn stored_kind(kind: String) -> String {
    if kind == ALL_KINDS { String::new() } else { kind }
}
