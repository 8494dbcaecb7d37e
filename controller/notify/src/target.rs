//! Checks a target's settings, and parses them for the senders. Errors never repeat a secret or a webhook's URL.

use std::ops::RangeInclusive;
use std::sync::Arc;

use drover_http::{trusting_pem, trusting_system_and};
use drover_proto::notify::ChatService;
use drover_proto::v1::{NotifyCredentials, NotifyFormat, NotifyTarget, Severity, SmtpSecurity};
use drover_proto::{ApiError, Code};
use lettre::Address;
use percent_encoding::percent_decode_str;
use rustls::ClientConfig;
use url::{Host, Url};

use crate::text::{Markup, line};

/// Some webhook URLs contain a long signature, but web servers commonly refuse more than this.
const URL_BYTES_MAX: usize = 4096;
/// Enough for a JSON Web Token.
const CREDENTIAL_BYTES_MAX: usize = 4096;
/// Enough for several CA chains.
const CA_BYTES_MAX: usize = 64 << 10;
/// Each recipient takes a round trip within the time limit. A larger group needs a mailing list.
const RECIPIENTS_MAX: usize = 20;
/// RFC 5321, 4.5.3.1.3.
const ADDRESS_BYTES_MAX: usize = 254;
/// Limit of a wrong value in an error.
const VALUE_BYTES_MAX: usize = 100;
/// A shorter interval floods the service, and a longer one reports a loss too late to be of use.
const HEARTBEAT_MS: RangeInclusive<u64> = 1000..=24 * 3_600_000;
/// Mail submission with TLS from the start (RFC 8314).
const IMPLICIT_TLS_PORT: u16 = 465;

/// A valid target.
pub(crate) enum Destination<'a> {
    Mail(MailTarget<'a>),
    Webhook(Webhook<'a>),
}

pub(crate) struct MailTarget<'a> {
    pub(crate) name: &'a str,
    /// A name, or an IP address as in a URL.
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) security: Security,
    pub(crate) from: Address,
    pub(crate) recipients: Vec<Address>,
    pub(crate) credentials: &'a NotifyCredentials,
    pub(crate) ca_pem: &'a str,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Security {
    Starttls,
    Tls,
    None,
}

pub(crate) struct Webhook<'a> {
    pub(crate) url: Url,
    pub(crate) format: WebhookFormat,
    pub(crate) credentials: &'a NotifyCredentials,
    pub(crate) ca_pem: &'a str,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum WebhookFormat {
    Json,
    Slack,
    Teams,
    /// For a workflow, which may post the card to Teams or read the other keys.
    JsonWithCard,
    /// The same with Slack's keys.
    SlackWithCard,
    Discord,
    Ntfy,
}

/// Checks that messages could be sent with these settings. It does no IO, and does not check the name.
///
/// # Errors
/// `invalid_argument`, with the field, its value unless that is secret, and the remedy.
pub fn validate(target: &NotifyTarget, credentials: &NotifyCredentials) -> Result<(), ApiError> {
    Destination::parse(target, credentials).map(drop)
}

/// TLS settings for a target's `ca_pem`.
pub(crate) async fn trust(ca_pem: &str) -> Result<Arc<ClientConfig>, String> {
    let ca_pem = ca_pem.to_owned();
    let loaded = tokio::task::spawn_blocking(move || trusting_system_and(&ca_pem)).await;
    loaded.map_err(|error| format!("cannot be asked, because loading the CAs failed: {error}"))
}

fn invalid(field: &str, problem: &str) -> ApiError {
    ApiError::new(Code::InvalidArgument, format!("{field} {problem}")).field(field)
}

fn quoted(value: &str) -> String {
    line(&format!("{value:?}"), VALUE_BYTES_MAX, Markup::None)
}

fn check_size(field: &str, value: &str, bytes_max: usize) -> Result<(), ApiError> {
    if value.len() > bytes_max {
        let problem = format!("has {} bytes, expected at most {bytes_max}", value.len());
        return Err(invalid(field, &problem));
    }
    Ok(())
}

fn known<T: TryFrom<i32>>(field: &str, number: i32, names: &str) -> Result<T, ApiError> {
    T::try_from(number).map_err(|_| invalid(field, &format!("is {number}, expected {names}")))
}

pub(crate) fn heartbeat_by_mail() -> ApiError {
    invalid(
        "heartbeat_ms",
        "is set for a mail target; a heartbeat needs an https:// or http:// URL",
    )
}

impl<'a> Destination<'a> {
    pub(crate) fn parse(
        target: &'a NotifyTarget,
        credentials: &'a NotifyCredentials,
    ) -> Result<Self, ApiError> {
        check_size("url", &target.url, URL_BYTES_MAX)?;
        known::<Severity>("severity", target.severity, "warning or critical")?;
        known::<NotifyFormat>(
            "format",
            target.format,
            "mail, json, slack, teams, discord or ntfy",
        )?;
        known::<SmtpSecurity>("smtp_security", target.smtp_security, "starttls, tls or none")?;
        check_credentials(credentials)?;
        check_ca(&target.ca_pem)?;
        let expected = "expected mailto:ops@example.com or https://chat.example.com/hooks/KEY";
        // The parser would silently drop a line break, and so join two lines of a file.
        if target.url.trim().contains(char::is_control) {
            return Err(invalid(
                "url",
                &format!("contains a control character, {expected}"),
            ));
        }
        let url = Url::parse(&target.url);
        let url = url.map_err(|error| invalid("url", &format!("is invalid ({error}), {expected}")))?;
        match url.scheme() {
            "mailto" => parse_mail(&url, target, credentials).map(Self::Mail),
            "http" | "https" => parse_webhook(url, target, credentials).map(Self::Webhook),
            other => Err(invalid(
                "url",
                &format!("has the scheme {}, {expected}", quoted(other)),
            )),
        }
    }
}

fn check_credentials(credentials: &NotifyCredentials) -> Result<(), ApiError> {
    let (username, password, token) = (&credentials.username, &credentials.password, &credentials.token);
    for (field, value) in [
        ("credentials.username", username),
        ("credentials.password", password),
        ("credentials.token", token),
    ] {
        check_size(field, value, CREDENTIAL_BYTES_MAX)?;
        if value.contains(char::is_control) {
            return Err(invalid(
                field,
                "contains a line break or another control character; remove it",
            ));
        }
    }
    if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        let problem = "contains a space or a non-ASCII character; give only the token, without \"Bearer\"";
        return Err(invalid("credentials.token", problem));
    }
    if !token.is_empty() && !username.is_empty() {
        return Err(invalid(
            "credentials.token",
            "is set together with a username; give one of them",
        ));
    }
    if username.is_empty() && !password.is_empty() {
        return Err(invalid(
            "credentials.username",
            "is missing; a password needs a username",
        ));
    }
    Ok(())
}

fn check_ca(pem: &str) -> Result<(), ApiError> {
    check_size("ca_pem", pem, CA_BYTES_MAX)?;
    // Reads return this field.
    if pem.contains("PRIVATE KEY-----") {
        return Err(invalid(
            "ca_pem",
            "contains a private key; give only certificates",
        ));
    }
    if !pem.is_empty() && trusting_pem(pem.as_bytes()).is_err() {
        let problem =
            "contains no certificate, expected PEM format, beginning with -----BEGIN CERTIFICATE-----";
        return Err(invalid("ca_pem", problem));
    }
    Ok(())
}

fn webhook_format(target: &NotifyTarget) -> Result<WebhookFormat, ApiError> {
    let is_workflow = target.chat_service() == Some(ChatService::Workflow);
    Ok(match (target.format(), target.format_in_use()) {
        (NotifyFormat::Mail, _) | (_, NotifyFormat::Mail) => {
            let problem = "is mail for a webhook, expected json, slack, teams, discord or ntfy";
            return Err(invalid("format", problem));
        }
        (NotifyFormat::Unspecified | NotifyFormat::Json, _) if is_workflow => WebhookFormat::JsonWithCard,
        (NotifyFormat::Slack, _) if is_workflow => WebhookFormat::SlackWithCard,
        (_, NotifyFormat::Unspecified | NotifyFormat::Json) => WebhookFormat::Json,
        (_, NotifyFormat::Slack) => WebhookFormat::Slack,
        (_, NotifyFormat::Teams) => WebhookFormat::Teams,
        (_, NotifyFormat::Discord) => WebhookFormat::Discord,
        (_, NotifyFormat::Ntfy) => WebhookFormat::Ntfy,
    })
}

/// The URL for Discord's own format. Without `wait=true`, Discord also confirms a message that it fails to save.
fn discord_url(given: &Url) -> Url {
    let mut url = given.clone();
    let path = given.path().trim_end_matches('/');
    url.set_path(path.strip_suffix("/slack").unwrap_or(path));
    let others = given.query_pairs().filter(|(key, _)| key != "wait");
    url.query_pairs_mut()
        .clear()
        .extend_pairs(others)
        .append_pair("wait", "true");
    url
}

fn parse_webhook<'a>(
    url: Url,
    target: &'a NotifyTarget,
    credentials: &'a NotifyCredentials,
) -> Result<Webhook<'a>, ApiError> {
    for (field, is_set) in [
        ("smtp_server", !target.smtp_server.is_empty()),
        (
            "smtp_security",
            target.smtp_security() != SmtpSecurity::Unspecified,
        ),
        ("from", !target.from.is_empty()),
    ] {
        if is_set {
            return Err(invalid(
                field,
                "is set for a webhook; leave it out, or use a mailto: URL",
            ));
        }
    }
    let format = webhook_format(target)?;
    if target.heartbeat_ms != 0 && !HEARTBEAT_MS.contains(&target.heartbeat_ms) {
        let problem = format!("is {}, expected 1 second to 24 hours", target.heartbeat_ms);
        return Err(invalid("heartbeat_ms", &problem));
    }
    if target.heartbeat_ms != 0 && format != WebhookFormat::Json {
        return Err(invalid(
            "format",
            "is set for a heartbeat, which has no content; leave it out",
        ));
    }
    if format == WebhookFormat::Ntfy && url.path() == "/" {
        return Err(invalid(
            "url",
            "has no topic, expected a URL such as https://ntfy.example.com/TOPIC",
        ));
    }
    let has_login = !url.username().is_empty() || url.password().is_some();
    if has_login && *credentials != NotifyCredentials::default() {
        return Err(invalid(
            "url",
            "contains a login, and credentials are set too; give one of them",
        ));
    }
    if credentials.username.contains(':') {
        let problem = "contains a colon, which an HTTP login cannot carry; use another user or a token";
        return Err(invalid("credentials.username", problem));
    }
    Ok(Webhook {
        url: match format {
            WebhookFormat::Discord => discord_url(&url),
            _ => url,
        },
        format,
        credentials,
        ca_pem: &target.ca_pem,
    })
}

fn parse_mail<'a>(
    url: &Url,
    target: &'a NotifyTarget,
    credentials: &'a NotifyCredentials,
) -> Result<MailTarget<'a>, ApiError> {
    let recipients = parse_recipients(url)?;
    if !matches!(target.format(), NotifyFormat::Unspecified | NotifyFormat::Mail) {
        return Err(invalid(
            "format",
            "is a webhook's format, but the URL is mailto:; leave it out",
        ));
    }
    if target.heartbeat_ms != 0 {
        return Err(heartbeat_by_mail());
    }
    if !credentials.token.is_empty() {
        return Err(invalid(
            "credentials.token",
            "is set for a mail target; give a username and a password",
        ));
    }
    if !credentials.username.is_empty() && credentials.password.is_empty() {
        return Err(invalid(
            "credentials.password",
            "is missing; a mail login needs a password",
        ));
    }
    let (host, port) = parse_server(&target.smtp_server)?;
    let security = match target.smtp_security() {
        SmtpSecurity::Unspecified if port == IMPLICIT_TLS_PORT => Security::Tls,
        SmtpSecurity::Unspecified | SmtpSecurity::Starttls => Security::Starttls,
        SmtpSecurity::Tls => Security::Tls,
        SmtpSecurity::None => Security::None,
    };
    if security == Security::None && !credentials.username.is_empty() {
        let problem = "is none, which would send the password unencrypted; use starttls or tls, or no login";
        return Err(invalid("smtp_security", problem));
    }
    let from = if target.from.is_empty() {
        parse_address("from", &credentials.username).unwrap_or_else(|_| recipients[0].clone())
    } else {
        parse_address("from", &target.from)?
    };
    Ok(MailTarget {
        name: &target.name,
        host,
        port,
        security,
        from,
        recipients,
        credentials,
        ca_pem: &target.ca_pem,
    })
}

/// At least one address, and each only once.
fn parse_recipients(url: &Url) -> Result<Vec<Address>, ApiError> {
    if url.has_host() || url.query().is_some() || url.fragment().is_some() {
        let problem = "contains more than addresses, expected mailto:ops@example.com,oncall@example.com";
        return Err(invalid("url", problem));
    }
    let mut recipients = Vec::new();
    for encoded in url.path().split(',') {
        let address = parse_address("url", percent_decode_str(encoded).decode_utf8_lossy().trim())?;
        if !recipients.contains(&address) {
            recipients.push(address);
        }
    }
    if recipients.len() > RECIPIENTS_MAX {
        let count = recipients.len();
        let problem = format!("has {count} addresses, expected at most {RECIPIENTS_MAX}; use a mailing list");
        return Err(invalid("url", &problem));
    }
    Ok(recipients)
}

/// Accepts only unquoted ASCII, which needs no escape in a command or header, and no extension of the server.
fn parse_address(field: &str, text: &str) -> Result<Address, ApiError> {
    let is_plain =
        text.len() <= ADDRESS_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'"');
    text.parse::<Address>().ok().filter(|_| is_plain).ok_or_else(|| {
        let expected = "expected an ASCII address without a name, such as ops@example.com";
        invalid(field, &format!("has the address {}, {expected}", quoted(text)))
    })
}

fn parse_server(server: &str) -> Result<(String, u16), ApiError> {
    let parsed = server.rsplit_once(':').and_then(|(host, port)| {
        let host = Host::parse(host).ok()?.to_string();
        let port = port.parse::<u16>().ok()?;
        (port != 0 && host.len() <= ADDRESS_BYTES_MAX).then_some((host, port))
    });
    parsed.ok_or_else(|| {
        let problem = match server {
            "" => "is missing".to_owned(),
            _ if server.contains('@') => "contains a login".to_owned(),
            _ => format!("is {}", quoted(server)),
        };
        invalid(
            "smtp_server",
            &format!("{problem}, expected a host and port such as smtp.example.com:587"),
        )
    })
}
