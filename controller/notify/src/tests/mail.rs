//! Mail, against a scripted SMTP server.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::v1::{NotifyTarget, SmtpSecurity};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::{
    BODY, Duplex, anonymous, assert_contains, certificate, login, mail_target, notification, send, sender,
};
use crate::own_name::qualified;
use crate::{Refusal, Sender, Status};

/// Instead of a reply: stays silent, and lets the test's clock jump to the next timer.
const HANG: &str = "hang";
/// Instead of a reply: confirms after 30 s of the test's clock.
const LATE: &str = "late";
/// Instead of a reply: sends its lines without end.
const FLOOD: &str = "flood";
/// The line that ends a mail.
const END: &str = ".\r\n";

/// Replies by the start of the command. The first match counts.
type Script = &'static [(&'static str, &'static str)];

const USUAL: Script = &[
    ("EHLO", "250-mail.example.com\r\n250-STARTTLS\r\n250 AUTH PLAIN"),
    ("STARTTLS", "220 ready"),
    ("AUTH", "235 welcome"),
    ("DATA", "354 send it"),
    ("QUIT", "221 bye"),
    ("", "250 ok"),
];

struct Server {
    tls: TlsAcceptor,
    security: SmtpSecurity,
    script: Script,
    /// What clients have sent, with "TLS" at each handshake.
    transcript: Mutex<String>,
}

impl Server {
    /// Returns a target that trusts the server.
    async fn start(security: SmtpSecurity, script: Script) -> (NotifyTarget, Arc<Self>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let certificate = certificate("127.0.0.1");
        let target = NotifyTarget {
            smtp_security: security.into(),
            ca_pem: certificate.pem.clone(),
            ..mail_target(&listener.local_addr().unwrap().to_string())
        };
        let server = Arc::new(Self {
            tls: TlsAcceptor::from(certificate.loaded.server()),
            security,
            script,
            transcript: Mutex::default(),
        });
        let serving = server.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let _ = serving.serve(stream).await;
            }
        });
        (target, server)
    }

    fn take_transcript(&self) -> String {
        std::mem::take(&mut *self.transcript.lock()).replace("\r\n", "\n")
    }

    async fn encrypt(&self, stream: Box<dyn Duplex>) -> io::Result<Box<dyn Duplex>> {
        let stream = self.tls.accept(stream).await?;
        self.transcript.lock().push_str("TLS\n");
        Ok(Box::new(stream))
    }

    async fn serve(&self, stream: TcpStream) -> io::Result<()> {
        let mut stream: Box<dyn Duplex> = Box::new(stream);
        if self.security == SmtpSecurity::Tls {
            stream = self.encrypt(stream).await?;
        }
        let mut stream = BufReader::new(stream);
        stream.write_all(b"220 mail.example.com\r\n").await?;
        let mut is_in_mail = false;
        loop {
            stream.flush().await?;
            let mut line = String::new();
            if stream.read_line(&mut line).await? == 0 {
                return Ok(());
            }
            self.transcript.lock().push_str(&line);
            if is_in_mail && line != END {
                continue;
            }
            let found = self
                .script
                .iter()
                .chain(USUAL)
                .find(|(start, _)| line.starts_with(*start));
            let reply = found.unwrap().1;
            match reply {
                HANG => tokio::time::pause(),
                LATE => {
                    tokio::time::pause();
                    tokio::time::sleep(Duration::from_secs(30)).await;
                    tokio::time::resume();
                    stream.write_all(b"250 queued\r\n").await?;
                }
                FLOOD => loop {
                    stream.write_all("250-more\r\n".repeat(500).as_bytes()).await?;
                },
                _ => stream.write_all(format!("{reply}\r\n").as_bytes()).await?,
            }
            is_in_mail = reply.starts_with("354");
            if reply.starts_with("220") {
                stream = BufReader::new(self.encrypt(stream.into_inner()).await?);
            }
        }
    }
}

#[tokio::test]
async fn starttls_comes_before_the_login_and_the_mail() {
    let (target, server) = Server::start(SmtpSecurity::Unspecified, &[]).await;
    assert_eq!(send(&target, &login()).await, Ok(()));
    let transcript = server.take_transcript();
    let (commands, mail) = transcript.split_once("DATA\n").unwrap();
    assert_eq!(
        commands,
        "EHLO [127.0.0.1]\nSTARTTLS\nTLS\nEHLO [127.0.0.1]\nAUTH PLAIN AGFubgBodW50ZXIy\n\
         MAIL FROM:<ops@example.com>\nRCPT TO:<ops@example.com>\n"
    );
    assert_contains(mail, "From: Drover <ops@example.com>\nTo: ops@example.com\n");
    assert_contains(mail, "\nSubject: [prod] Critical: Host host3 is down\n");
    assert_contains(
        mail,
        &format!("\nMessage-ID: <{}@example.com>\n", notification().key()),
    );
    assert_contains(mail, &format!("\n\n{BODY}\n.\nQUIT\n"));
}

#[tokio::test]
async fn mail_works_with_implicit_tls_and_without_tls() {
    for (security, start) in [
        (SmtpSecurity::Tls, "TLS\nEHLO [127.0.0.1]\nMAIL"),
        (SmtpSecurity::None, "EHLO [127.0.0.1]\nMAIL"),
    ] {
        let (target, server) = Server::start(security, &[]).await;
        assert_eq!(send(&target, &anonymous()).await, Ok(()));
        let transcript = server.take_transcript();
        assert!(transcript.starts_with(start), "{transcript}");
        assert_contains(&transcript, BODY);
    }
}

#[tokio::test]
async fn many_long_recipients_fit_into_the_lines_of_a_mail() {
    let (mut target, server) = Server::start(SmtpSecurity::None, &[]).await;
    let address = |number: usize| format!("{number}{}@example.com", "a".repeat(50));
    let addresses: Vec<String> = (0..20).map(address).collect();
    target.url = format!("mailto:{}", addresses.join(","));
    assert_eq!(send(&target, &anonymous()).await, Ok(()));
    let transcript = server.take_transcript();
    assert!(transcript.lines().all(|line| line.len() <= 998), "{transcript}");
    assert_contains(
        &transcript.replace("\n ", " "),
        &format!("\nTo: {}\n", addresses.join(", ")),
    );
}

#[tokio::test]
async fn nothing_is_sent_to_a_server_without_starttls() {
    let script: Script = &[("EHLO", "250-mail.example.com\r\n250 AUTH PLAIN")];
    let (target, server) = Server::start(SmtpSecurity::Starttls, script).await;
    assert_contains(
        &send(&target, &login()).await.unwrap_err(),
        "does not offer STARTTLS",
    );
    assert_eq!(server.take_transcript(), "EHLO [127.0.0.1]\nQUIT\n");
}

#[tokio::test]
async fn plain_text_after_the_reply_to_starttls_is_not_used() {
    let script: Script = &[("STARTTLS", "220 ready\r\n554 forged")];
    let (target, _server) = Server::start(SmtpSecurity::Starttls, script).await;
    assert_eq!(send(&target, &login()).await, Ok(()));
}

#[tokio::test]
async fn a_server_without_plain_gets_the_login_in_two_steps() {
    let script: Script = &[
        ("EHLO", "250-mail.example.com\r\n250 AUTH XOAUTH2 LOGIN"),
        ("AUTH LOGIN", "334 VXNlcm5hbWU6"),
        ("YW5u", "334 UGFzc3dvcmQ6"),
        ("aHVudGVyMg==", "235 welcome"),
    ];
    let (target, server) = Server::start(SmtpSecurity::Tls, script).await;
    assert_eq!(send(&target, &login()).await, Ok(()));
    assert_contains(
        &server.take_transcript(),
        "\nAUTH LOGIN\nYW5u\naHVudGVyMg==\nMAIL",
    );
}

#[tokio::test]
async fn a_session_ends_with_quit_after_each_rejection() {
    let cases: [Script; 6] = [
        &[("STARTTLS", "454 not now")],
        &[("AUTH", "535 bad login")],
        &[("MAIL", "553 not yours")],
        &[("RCPT", "550 unknown")],
        &[("DATA", "451 not now")],
        &[(END, "554 spam")],
    ];
    for script in cases {
        let (target, server) = Server::start(SmtpSecurity::Starttls, script).await;
        assert_contains(&send(&target, &login()).await.unwrap_err(), script[0].1);
        let transcript = server.take_transcript();
        assert!(transcript.ends_with("\nQUIT\n"), "{transcript}");
    }
}

#[tokio::test]
async fn nothing_is_sent_to_a_server_with_an_untrusted_certificate() {
    let (mut target, server) = Server::start(SmtpSecurity::Starttls, &[]).await;
    target.ca_pem.clear();
    assert_contains(
        &send(&target, &login()).await.unwrap_err(),
        "give its CA with --ca",
    );
    assert_eq!(server.take_transcript(), "EHLO [127.0.0.1]\nSTARTTLS\n");
}

#[tokio::test]
async fn implicit_tls_to_a_plain_port_suggests_starttls() {
    let (mut target, _server) = Server::start(SmtpSecurity::Starttls, &[]).await;
    target.set_smtp_security(SmtpSecurity::Tls);
    assert_contains(
        &send(&target, &login()).await.unwrap_err(),
        "--smtp-security starttls",
    );
}

#[tokio::test]
async fn a_refusal_names_the_step_and_quotes_the_server_without_secrets() {
    let cases: [(Script, &str); 7] = [
        (
            &[("AUTH", "550 5.7.30 Basic authentication is not supported")],
            "rejected the login: 550 5.7.30 Basic authentication is not supported",
        ),
        (
            &[("AUTH", "535 bad: hunter2 AGFubgBodW50ZXIy")],
            "rejected the login: 535 bad: [hidden] [hidden]",
        ),
        (
            &[("MAIL", "553 not yours")],
            "rejected the sender ops@example.com: 553 not yours",
        ),
        (
            &[("RCPT", "550 unknown")],
            "rejected the recipient ops@example.com: 550 unknown",
        ),
        (&[("DATA", "250 ok")], "replied 250 to the mail instead of 354"),
        (&[(END, "451 disk full")], "rejected the mail: 451 disk full"),
        (
            &[("EHLO", FLOOD)],
            "sent no valid SMTP reply to the connection: SMTP response too large",
        ),
    ];
    for (script, problem) in cases {
        let (target, _server) = Server::start(SmtpSecurity::Starttls, script).await;
        assert_eq!(
            send(&target, &login()).await,
            Err(format!("{} {problem}", target.smtp_server))
        );
    }
}

#[tokio::test]
async fn a_rejected_recipient_is_reported_and_the_others_get_the_mail_once() {
    let (mut target, server) = Server::start(SmtpSecurity::None, &[("RCPT TO:<gone@", "550 unknown")]).await;
    target.url = "mailto:gone@example.com,ops@example.com".into();
    let sender = sender();
    let mut notification = notification();
    for (id, is_delivered) in [("7", true), ("7", false), ("8", true)] {
        notification.id = id.into();
        let error = sender
            .send(&target, &anonymous(), &notification)
            .await
            .unwrap_err();
        assert_contains(
            &error.to_string(),
            "rejected the recipient gone@example.com: 550 unknown; it accepted the mail for 1 of 2 recipients",
        );
        assert_eq!(error.refusal(), Some(Refusal::SomeRecipients));
        assert_eq!(
            server
                .take_transcript()
                .contains("RCPT TO:<ops@example.com>\nDATA\n"),
            is_delivered
        );
    }
}

/// The refusal in the error of a mail to two recipients.
async fn refusal(script: Script) -> Option<Refusal> {
    let (mut target, _server) = Server::start(SmtpSecurity::None, script).await;
    target.url = "mailto:ops@example.com,oncall@example.com".into();
    let sent = sender().send(&target, &anonymous(), &notification()).await;
    sent.unwrap_err().refusal()
}

#[tokio::test]
async fn only_a_permanent_rejection_of_the_content_is_a_refusal() {
    let cases: [(Script, _); 7] = [
        (&[(END, "554 spam")], Some(Refusal::Message)),
        (
            &[(END, "552 Message size exceeds maximum permitted")],
            Some(Refusal::Message),
        ),
        (&[(END, "552 5.3.4 no")], Some(Refusal::Message)),
        (&[(END, "554 5.6.0 no")], Some(Refusal::Message)),
        (&[(END, "451 4.7.1 spam filter is down")], None),
        (&[(END, "451 disk full")], None),
        (&[("RCPT", "550 unknown")], None),
    ];
    for (script, expected) in cases {
        assert_eq!(refusal(script).await, expected, "{script:?}");
    }
}

#[tokio::test]
async fn a_quota_or_a_rate_limit_is_no_refusal() {
    let cases: [Script; 4] = [
        &[(
            END,
            "550-5.4.5 Daily user sending quota exceeded.\r\n550 5.4.5 - gsmtp",
        )],
        &[(END, "550 5.7.1 Your rate of mail looks like spam")],
        &[("RCPT TO:<oncall@", "450 4.7.1 Rate limit reached")],
        &[("RCPT TO:<oncall@", "550 5.4.5 Sending limit exceeded")],
    ];
    for script in cases {
        assert_eq!(refusal(script).await, None, "{script:?}");
    }
}

#[tokio::test]
async fn a_rejection_that_may_be_a_quota_does_not_blame_the_message() {
    let cases: [Script; 3] = [
        &[(
            END,
            "554 5.2.0 STOREDRV.Submission.Exception:SubmissionQuotaExceededException",
        )],
        &[(END, "552 5.2.2 Mailbox size limit exceeded")],
        &[(END, "550 5.7.1 Command rejected")],
    ];
    for script in cases {
        assert_eq!(refusal(script).await, Some(Refusal::Unexplained), "{script:?}");
    }
}

#[tokio::test]
async fn one_recipients_problem_does_not_delay_the_others() {
    let cases: [Script; 3] = [
        &[("RCPT TO:<oncall@", "552 5.2.2 Too many messages")],
        &[("RCPT TO:<oncall@", "552 Quota exceeded")],
        &[("RCPT TO:<oncall@", "550 <daily-ops@example.com>: User unknown")],
    ];
    for script in cases {
        assert_eq!(refusal(script).await, Some(Refusal::SomeRecipients), "{script:?}");
    }
}

#[tokio::test]
async fn a_late_confirmation_counts() {
    for status in [Status::Began, Status::Test] {
        let (target, server) = Server::start(SmtpSecurity::None, &[(END, LATE)]).await;
        let mut notification = notification();
        notification.entries[0].status = status;
        assert_eq!(sender().send(&target, &anonymous(), &notification).await, Ok(()));
        assert_eq!(server.take_transcript().matches("\nDATA\n").count(), 1);
    }
}

#[tokio::test]
async fn a_hung_server_times_out() {
    let cases: [(Script, Status, u32); 3] = [
        (&[("EHLO", HANG)], Status::Began, 20),
        (&[(END, HANG)], Status::Began, 600),
        (&[(END, HANG)], Status::Test, 45),
    ];
    for (script, status, seconds) in cases {
        let (target, _server) = Server::start(SmtpSecurity::None, script).await;
        let mut notification = notification();
        notification.entries[0].status = status;
        let sent = sender().send(&target, &anonymous(), &notification).await;
        let error = sent.unwrap_err().to_string();
        assert_contains(&error, &format!("did not answer within {seconds} s"));
        tokio::time::resume();
    }
}

#[tokio::test]
async fn ehlo_has_the_machines_name_unless_the_server_rejects_it() {
    let sender = Sender {
        own_name: || Some("node1.example.com".to_owned()),
        ..sender()
    };
    let cases: [(Script, &[&str]); 2] = [
        (
            &[("EHLO [", "421 4.7.0 Try again later (EHLO)")],
            &["node1.example.com"],
        ),
        (
            &[("EHLO node1", "450 4.7.1 Helo command rejected: Host not found")],
            &["node1.example.com", "[127.0.0.1]"],
        ),
    ];
    for (script, expected) in cases {
        let (target, server) = Server::start(SmtpSecurity::None, script).await;
        assert_eq!(sender.send(&target, &anonymous(), &notification()).await, Ok(()));
        let transcript = server.take_transcript();
        let names: Vec<&str> = transcript
            .lines()
            .filter_map(|line| line.strip_prefix("EHLO "))
            .collect();
        assert_eq!(names, expected);
    }
}

#[test]
fn the_machines_name_is_used_only_with_a_domain() {
    let hosts = "127.0.0.1 localhost.localdomain localhost\n127.0.1.1 node1.example.com node1\n\
                 # 10.0.0.2 node2.example.com\n10.0.0.3 node3.localdomain node3\n";
    for (host_name, expected) in [
        ("node9.example.org", Some("node9.example.org")),
        ("node1", Some("node1.example.com")),
        ("node2", None),
        ("node3", None),
        ("localhost", None),
        ("10.0.0.4", None),
        ("a b.example.com", None),
    ] {
        assert_eq!(qualified(host_name, hosts).as_deref(), expected, "{host_name}");
    }
}

#[tokio::test]
async fn a_hung_login_does_not_blame_the_port() {
    let (target, _server) = Server::start(SmtpSecurity::Tls, &[("AUTH", HANG)]).await;
    let error = send(&target, &login()).await.unwrap_err();
    assert!(error.ends_with("did not answer within 20 s"), "{error}");
}

#[tokio::test]
async fn an_accepted_mail_counts_although_the_server_hangs_afterwards() {
    let (target, _server) = Server::start(SmtpSecurity::None, &[("QUIT", HANG)]).await;
    assert_eq!(send(&target, &anonymous()).await, Ok(()));
}
