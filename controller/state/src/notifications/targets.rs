//! The receivers of notifications, with their secrets: the credentials, and the path and query of a webhook.
//!
//! The state checks names and limits, and that a secret stays with its server. The leader checks the syntax of addresses and
//! sends a test message before it proposes a target. No response, event or error here contains a secret.

use drover_proto::v1::{
    NotifyCredentials, NotifyFormat, NotifyTarget, NotifyTargetStatus, SetNotifyTargetRequest, Severity,
    StoredNotifyTarget,
};
use drover_proto::{ApiError, Code};

use crate::fields::{self, check_range, check_size, invalid, quoted};
use crate::levels::NOTIFY_TARGETS;
use crate::limits::{
    NOTIFY_CA_BYTES_MAX, NOTIFY_HEARTBEAT_MS_MAX, NOTIFY_HEARTBEAT_MS_MIN, NOTIFY_TARGETS_MAX,
    NOTIFY_TEXT_BYTES_MAX,
};
use crate::state::State;

/// Stands for the path and query of a webhook in reads.
const HIDDEN: &str = "/…";

impl State {
    /// All notification targets with their secrets, sorted by name.
    pub fn notify_targets(&self) -> impl Iterator<Item = &StoredNotifyTarget> {
        self.notify_targets.values()
    }

    /// The notification target with this name, with its secrets.
    ///
    /// # Errors
    /// `notify_target_not_found` for the field `name`.
    pub fn notify_target(&self, name: &str) -> Result<&StoredNotifyTarget, ApiError> {
        self.notify_targets.get(name).ok_or_else(|| {
            let message = format!(
                "notification target {} not found; see `ctl notify list`",
                quoted(name)
            );
            ApiError::new(Code::NotifyTargetNotFound, message).field("name")
        })
    }

    /// Whether the leader tests `changed`, the result of `request`, before it is stored.
    pub fn needs_notify_test(&self, request: &SetNotifyTargetRequest, changed: &StoredNotifyTarget) -> bool {
        !request.skip_test && !self.changes_only_severity(changed)
    }

    /// Whether `changed` has the settings and the credentials of an existing target.
    pub(crate) fn has_notify_target(&self, changed: &StoredNotifyTarget) -> bool {
        let settings = |stored: &StoredNotifyTarget| {
            let mut target = with_defaults(stored.target.clone().unwrap_or_default());
            if target.severity() == Severity::Unspecified {
                target.set_severity(Severity::Warning);
            }
            target
        };
        let new = settings(changed);
        let known = self.notify_targets.get(&new.name);
        known.is_some_and(|known| settings(known) == new && known.credentials == changed.credentials)
    }

    /// Whether `changed` is an existing target with another severity, and with nothing else that its server would notice.
    fn changes_only_severity(&self, changed: &StoredNotifyTarget) -> bool {
        let Some(new) = &changed.target else { return false };
        self.notify_targets.get(&new.name).is_some_and(|known| {
            let mut old = known.target.clone().unwrap_or_default();
            let differs = old.severity() != new.severity();
            old.severity = new.severity;
            differs
                && with_defaults(old) == with_defaults(new.clone())
                && known.credentials == changed.credentials
        })
    }
}

/// The target with the format that reads show, which a client may send back.
fn with_defaults(mut target: NotifyTarget) -> NotifyTarget {
    if target.format() == NotifyFormat::Unspecified {
        target.set_format(match is_mail(&target.url) {
            true => NotifyFormat::Mail,
            false => NotifyFormat::Json,
        });
    }
    target
}

/// A target as reads show it, without the failure of its deliveries.
pub fn shown_target(stored: &StoredNotifyTarget) -> NotifyTargetStatus {
    let mut target = stored.target.clone().unwrap_or_default();
    target.url = shown_url(&target.url);
    NotifyTargetStatus {
        target: Some(target),
        has_credentials: stored.credentials.is_some(),
        created_ms: stored.created_ms,
        ..NotifyTargetStatus::default()
    }
}

/// Validates the request and returns the resulting target. The creation time of a new one is 0.
///
/// # Errors
/// `invalid_argument`, `notify_target_exists`, `notify_target_not_found`, `protocol_version`.
pub fn checked_target(
    state: &State,
    request: &SetNotifyTargetRequest,
) -> Result<StoredNotifyTarget, ApiError> {
    check_enabled(state)?;
    let name = &request.name;
    fields::name("name", name)?;
    if request.skip_test && !request.replace {
        let message =
            format!("skip_test is set for the new target {name}, which must accept a test; omit it");
        return Err(invalid("skip_test", message));
    }
    let known = match request.replace {
        true => state.notify_target(name)?.clone(),
        false if state.notify_targets.contains_key(name) => {
            let message = format!(
                "notification target {name} already exists; choose another name, or change it with `ctl notify set`"
            );
            return Err(ApiError::new(Code::NotifyTargetExists, message).field("name"));
        }
        false if state.notify_targets.len() >= NOTIFY_TARGETS_MAX => {
            let message = format!(
                "the cluster has {NOTIFY_TARGETS_MAX} notification targets, the maximum: remove one first"
            );
            return Err(invalid("name", message));
        }
        false => StoredNotifyTarget::default(),
    };
    let before = known.target.unwrap_or_default();
    let target = changed(before.clone(), request.clone());
    check_url(&target.url)?;
    check_heartbeat(target.heartbeat_ms)?;
    // A client that sends all settings, as the console does, includes the interval.
    if target.heartbeat_ms != 0 && request.severity.is_some() && request.heartbeat_ms.is_none() {
        let message = format!(
            "{name} gets heartbeats and no problems, so a severity has no effect; omit it, or add `--no-heartbeat` (REST: `heartbeat_ms` 0)"
        );
        return Err(invalid("severity", message));
    }
    let credentials = match &request.credentials {
        Some(given) => Some(given.clone()).filter(|given| *given != NotifyCredentials::default()),
        None if known.credentials.is_some() && server_of(&target) != server_of(&before) => {
            let message = format!(
                "the stored credentials of {name} are not sent to another server; give them again with `--credentials FILE`, \
                 or remove them with `--no-credentials` (REST: `credentials`)"
            );
            return Err(invalid("credentials", message));
        }
        None => known.credentials,
    };
    check_sizes(&target, &credentials.clone().unwrap_or_default())?;
    Ok(StoredNotifyTarget {
        target: Some(target),
        credentials,
        created_ms: known.created_ms,
    })
}

pub(crate) fn check_enabled(state: &State) -> Result<(), ApiError> {
    let level = state.feature_level();
    if level >= NOTIFY_TARGETS {
        return Ok(());
    }
    let message = format!(
        "notifications need feature level {NOTIFY_TARGETS}, but the cluster has {level}; upgrade all controllers"
    );
    Err(ApiError::new(Code::ProtocolVersion, message))
}

/// The target with the settings that the request has.
fn changed(mut old: NotifyTarget, request: SetNotifyTargetRequest) -> NotifyTarget {
    // A client may send back the URL that it has read.
    let url = request.url.as_deref().map(str::trim);
    let url = url
        .filter(|url| *url != shown_url(&old.url))
        .unwrap_or(&old.url)
        .to_owned();
    if is_mail(&url) != is_mail(&old.url) {
        old = NotifyTarget {
            severity: old.severity,
            ..NotifyTarget::default()
        };
    }
    NotifyTarget {
        name: request.name,
        url,
        format: request.format.unwrap_or(old.format),
        severity: request.severity.unwrap_or(old.severity),
        heartbeat_ms: request.heartbeat_ms.unwrap_or(old.heartbeat_ms),
        smtp_server: request.smtp_server.unwrap_or(old.smtp_server),
        smtp_security: request.smtp_security.unwrap_or(old.smtp_security),
        from: request.from.unwrap_or(old.from),
        ca_pem: request.ca_pem.unwrap_or(old.ca_pem),
    }
}

/// Accepts only a webhook URL whose server is plain to see. URL parsers also find one in `https:host` and `https:///host`.
fn check_url(url: &str) -> Result<(), ApiError> {
    let (origin, _) = split_origin(url);
    let origin = origin.to_ascii_lowercase();
    let server = origin.strip_prefix("https://").or(origin.strip_prefix("http://"));
    let problem = match server.unwrap_or_default() {
        _ if url.contains(char::is_control) => "contains a control character; remove it",
        _ if is_mail(url) => return Ok(()),
        "" => "is missing or invalid: expected mailto:ADDRESS or https://HOST/PATH",
        server if server.contains('@') => {
            "contains a login; remove it, and use `--credentials FILE` (REST: `credentials`)"
        }
        _ if url.ends_with(HIDDEN) => "is shortened as in the list of targets; give the webhook's whole URL",
        _ => return Ok(()),
    };
    Err(invalid("url", format!("url {problem}")))
}

fn check_heartbeat(heartbeat_ms: u64) -> Result<(), ApiError> {
    match heartbeat_ms {
        0 => Ok(()),
        _ => check_range(
            "heartbeat_ms",
            heartbeat_ms,
            NOTIFY_HEARTBEAT_MS_MIN..=NOTIFY_HEARTBEAT_MS_MAX,
        ),
    }
}

fn check_sizes(target: &NotifyTarget, credentials: &NotifyCredentials) -> Result<(), ApiError> {
    for (field, value) in [
        ("url", &target.url),
        ("smtp_server", &target.smtp_server),
        ("from", &target.from),
        ("credentials.username", &credentials.username),
        ("credentials.password", &credentials.password),
        ("credentials.token", &credentials.token),
    ] {
        check_size(field, value.len(), "bytes", NOTIFY_TEXT_BYTES_MAX)?;
    }
    check_size("ca_pem", target.ca_pem.len(), "bytes", NOTIFY_CA_BYTES_MAX)
}

fn is_mail(url: &str) -> bool {
    url.split_once(':')
        .is_some_and(|(scheme, _)| scheme.eq_ignore_ascii_case("mailto"))
}

/// Splits a webhook's URL into its scheme, host and port, and the part that follows them.
fn split_origin(url: &str) -> (&str, &str) {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let path_bytes = rest.find(['/', '\\', '?', '#']).map_or(0, |at| rest.len() - at);
    url.split_at(url.len() - path_bytes)
}

/// A URL that [`check_url`] has accepted, without its secret part.
fn shown_url(url: &str) -> String {
    match split_origin(url) {
        (origin, path) if !is_mail(url) && path.len() > 1 => format!("{origin}{HIDDEN}"),
        _ => url.to_owned(),
    }
}

/// The server that receives the target's credentials.
fn server_of(target: &NotifyTarget) -> String {
    match is_mail(&target.url) {
        true => format!("smtp {}", target.smtp_server).to_ascii_lowercase(),
        false => split_origin(&target.url).0.to_ascii_lowercase(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn shown_url_has_only_the_recipients_or_the_server() {
        for (url, shown) in [
            (
                "mailto:a@example.com,b@example.com",
                "mailto:a@example.com,b@example.com",
            ),
            (
                "https://chat.example:8443/hooks/key",
                "https://chat.example:8443/…",
            ),
            ("https://chat.example?key", "https://chat.example/…"),
            ("http://[::1]:80/", "http://[::1]:80/"),
        ] {
            assert_eq!(shown_url(url), shown);
        }
    }

    proptest! {
        #[test]
        fn shown_url_is_the_same_for_any_path_and_query(rest in r"[/?#\\]\PC{1,30}") {
            let url = format!("https://chat.example{rest}");
            prop_assert_eq!(shown_url(&url), "https://chat.example/…");
        }
    }
}
