//! The validation of targets.

use drover_proto::Code;
use drover_proto::v1::{NotifyCredentials, NotifyFormat, NotifyTarget, SmtpSecurity};

use super::{anonymous, assert_contains, login, mail_target, webhook_target};
use crate::target::{Destination, Security};
use crate::validate;

/// A change of valid settings, the field that it makes invalid, and words of the error.
type Case = (
    fn(&mut NotifyTarget, &mut NotifyCredentials),
    &'static str,
    &'static str,
);

fn assert_refused(valid: &NotifyTarget, cases: &[Case]) {
    assert_eq!(validate(valid, &login()), Ok(()));
    for (change, field, words) in cases {
        let (mut target, mut credentials) = (valid.clone(), login());
        change(&mut target, &mut credentials);
        let error = validate(&target, &credentials).unwrap_err();
        assert_eq!(
            (error.code, error.field.as_str()),
            (Code::InvalidArgument, *field),
            "{error}"
        );
        assert_contains(&error.message, words);
        assert!(!error.message.contains("hunter2"), "{error}");
    }
}

#[test]
fn invalid_mail_settings_are_refused() {
    let cases: &[Case] = &[
        (|t, _| t.url = "mailto:".into(), "url", "address \"\""),
        (|t, _| t.url = "mailto:a@example.com,ops".into(), "url", "\"ops\""),
        (
            |t, _| t.url = "mailto:a@example.com%0D%0ADATA".into(),
            "url",
            "\\r\\nDATA",
        ),
        (|t, _| t.url += "?bcc=b@example.com", "url", "more than addresses"),
        (
            |t, _| t.from = "Ann <a@example.com>".into(),
            "from",
            "without a name",
        ),
        (|t, _| t.smtp_server.clear(), "smtp_server", "is missing"),
        (|t, _| t.smtp_server = "mail".into(), "smtp_server", "is \"mail\""),
        (
            |t, _| t.smtp_server = "a:hunter2@mail:25".into(),
            "smtp_server",
            "login",
        ),
        (
            |t, _| t.set_smtp_security(SmtpSecurity::None),
            "smtp_security",
            "unencrypted",
        ),
        (|t, _| t.smtp_security = 9, "smtp_security", "is 9"),
        (|t, _| t.set_format(NotifyFormat::Slack), "format", "mailto:"),
        (|t, _| t.heartbeat_ms = 60_000, "heartbeat_ms", "https://"),
        (|_, c| c.password.clear(), "credentials.password", "is missing"),
        (|_, c| c.password.push('\n'), "credentials.password", "line break"),
    ];
    assert_refused(&mail_target("smtp.example.com:587"), cases);
}

#[test]
fn invalid_webhook_settings_are_refused() {
    let cases: &[Case] = &[
        (|t, _| t.url = "example.com/hunter2".into(), "url", "is invalid"),
        (
            |t, _| t.url = "ftp://example.com/hunter2".into(),
            "url",
            "\"ftp\"",
        ),
        (|t, _| t.url += "\nmore", "url", "control character"),
        (|t, _| t.url += &"x".repeat(5000), "url", "at most 4096"),
        (
            |t, _| t.url = "https://a:hunter2@example.com".into(),
            "url",
            "login",
        ),
        (|t, _| t.heartbeat_ms = 5, "heartbeat_ms", "is 5, expected"),
        (|t, _| t.from = "a@example.com".into(), "from", "webhook"),
        (
            |t, _| t.set_format(NotifyFormat::Mail),
            "format",
            "json, slack, teams, discord or ntfy",
        ),
        (|t, _| t.ca_pem = "hunter2".into(), "ca_pem", "no certificate"),
        (
            |t, _| t.ca_pem = "-----END PRIVATE KEY-----".into(),
            "ca_pem",
            "private key",
        ),
        (
            |_, c| c.token = "hunter2".into(),
            "credentials.token",
            "one of them",
        ),
        (
            |_, c| c.token = "Bearer hunter2".into(),
            "credentials.token",
            "only the token",
        ),
        (|_, c| c.username.clear(), "credentials.username", "is missing"),
    ];
    assert_refused(&webhook_target("https://example.com/hunter2"), cases);
}

#[test]
fn a_webhook_may_have_credentials_over_plain_http_like_a_backup_store() {
    let token = NotifyCredentials {
        token: "hunter2".into(),
        ..anonymous()
    };
    let target = webhook_target("http://chat.example.com/hook");
    for credentials in [token, login()] {
        assert_eq!(validate(&target, &credentials), Ok(()));
    }
}

#[test]
fn mail_defaults_follow_the_port_and_the_login() {
    let address = NotifyCredentials {
        username: "ann@example.org".into(),
        ..login()
    };
    for (server, credentials, security, from) in [
        ("smtp.example.com:465", address, Security::Tls, "ann@example.org"),
        ("[2001:db8::1]:587", login(), Security::Starttls, "root@localhost"),
        ("relay:25", anonymous(), Security::Starttls, "root@localhost"),
    ] {
        let target = NotifyTarget {
            url: "mailto:root@localhost, a%2Bb@example.com,root@localhost".into(),
            ..mail_target(server)
        };
        let Destination::Mail(mail) = Destination::parse(&target, &credentials).unwrap() else {
            panic!("not a mail target");
        };
        assert_eq!((mail.security, mail.from.to_string().as_str()), (security, from));
        let recipients: Vec<String> = mail.recipients.iter().map(ToString::to_string).collect();
        assert_eq!(recipients, ["root@localhost", "a+b@example.com"]);
    }
}
