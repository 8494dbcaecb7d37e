//! Notification targets and silences.

use drover_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::enums::view_enum;
use crate::wire::some;

view_enum! {
    /// The form in which a target gets its messages.
    NotifyFormat from NotifyFormat {
        /// A webhook with Drover's own JSON.
        Json | Unspecified = "json",
        /// A webhook of Slack, or of a chat service that accepts its format.
        Slack = "slack",
        /// A webhook of Microsoft Teams.
        Teams = "teams",
        /// A webhook of Discord.
        Discord = "discord",
        /// A topic of an ntfy server.
        Ntfy = "ntfy",
        /// Mail, for a `mailto:` URL.
        Mail = "mail",
    }
}

view_enum! {
    /// The lowest severity that a target gets.
    NotifySeverity from Severity {
        /// All problems.
        Warning | Unspecified = "warning",
        /// Only critical problems.
        Critical = "critical",
    }
}

view_enum! {
    /// The encryption of the connection to a mail server.
    SmtpSecurity from SmtpSecurity {
        /// TLS on port 465, and otherwise STARTTLS.
        Unspecified = "auto",
        /// STARTTLS, which the server must offer.
        Starttls = "starttls",
        /// TLS from the start.
        Tls = "tls",
        /// No encryption and no login, for a relay on a trusted network.
        None = "none",
    }
}

/// A receiver of notifications, without its secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct NotifyTargetView {
    /// Name of the target.
    pub name: String,
    /// `mailto:` with the recipients, or the scheme, host and port of a webhook. `/…` stands for its secret path and query.
    pub url: String,
    /// Form of the messages.
    pub format: NotifyFormat,
    /// Lowest severity that is sent.
    pub severity: NotifySeverity,
    /// Interval of a heartbeat target, which gets no problems, in milliseconds; null for other targets.
    pub heartbeat_ms: Option<u64>,
    /// Host and port of the mail server; null for a webhook.
    pub smtp_server: Option<String>,
    /// Encryption of the connection to the mail server; null for a webhook.
    pub smtp_security: Option<SmtpSecurity>,
    /// Sender's mail address; null for the default.
    pub from: Option<String>,
    /// CA certificates that are trusted in addition to the system's, in PEM; null if there are none.
    pub ca_pem: Option<String>,
    /// Whether a login or a token is stored.
    pub has_credentials: bool,
    /// Creation time, in Unix milliseconds.
    pub created_ms: u64,
    /// Why deliveries fail; null if they do not.
    pub failure: Option<String>,
    /// Time since which deliveries fail, in Unix milliseconds; null if they do not.
    pub failing_since_ms: Option<u64>,
}

impl From<v1::NotifyTargetStatus> for NotifyTargetView {
    fn from(status: v1::NotifyTargetStatus) -> Self {
        let v1::NotifyTargetStatus {
            target,
            has_credentials,
            created_ms,
            failure,
            failing_since_ms,
            side_effects: _,
        } = status;
        let target = target.unwrap_or_default();
        let is_mail = !target.smtp_server.is_empty();
        Self {
            format: if is_mail {
                NotifyFormat::Mail
            } else {
                target.format_in_use().into()
            },
            severity: target.severity().into(),
            smtp_security: is_mail.then_some(target.smtp_security().into()),
            name: target.name,
            url: target.url,
            heartbeat_ms: some(target.heartbeat_ms),
            smtp_server: some(target.smtp_server),
            from: some(target.from),
            ca_pem: some(target.ca_pem),
            has_credentials,
            created_ms,
            failure: some(failure),
            failing_since_ms: some(failing_since_ms),
        }
    }
}

/// Keeps the problems of a subject, and those that they cause, from being sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct SilenceView {
    /// Subject of the problems, such as `host/host3`.
    pub subject: String,
    /// Kind of the problems; null for all kinds.
    pub kind: Option<String>,
    /// End of the silence, in Unix milliseconds.
    pub until_ms: u64,
    /// Reason for the silence; null if none was given.
    pub comment: Option<String>,
    /// Who set the silence, such as `user/admin`.
    pub created_by: String,
}

impl From<v1::Silence> for SilenceView {
    fn from(silence: v1::Silence) -> Self {
        let v1::Silence {
            subject,
            kind,
            until_ms,
            comment,
            created_by,
            side_effects: _,
        } = silence;
        Self {
            subject,
            kind: some(kind),
            until_ms,
            comment: some(comment),
            created_by,
        }
    }
}

/// The silences that a request has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct DeletedSilencesView {
    /// The ended silences, sorted by kind.
    pub silences: Vec<SilenceView>,
}

impl From<v1::DeletedSilences> for DeletedSilencesView {
    fn from(deleted: v1::DeletedSilences) -> Self {
        Self {
            silences: deleted.silences.into_iter().map(Into::into).collect(),
        }
    }
}
