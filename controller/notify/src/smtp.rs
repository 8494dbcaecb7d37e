//! Opens a session with a mail server: TCP, TLS and the login. Errors complete the sentence "the server …".
//!
//! lettre speaks SMTP and limits each reply to 100 kB, but has no time limit, so the caller needs one. TLS is added here, because
//! lettre's own would not accept the same certificates as a webhook's, such as a self-signed one with a CA's flag.

use std::error::Error;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use drover_http::connect_tcp;
use lettre::transport::smtp::Error as SmtpError;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, AsyncTokioStream};
use lettre::transport::smtp::commands::Starttls;
use lettre::transport::smtp::extension::ClientId;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::error::{Secrets, tls_problem};
use crate::target::{MailTarget, Security, trust};

/// Time limit of QUIT, whose answer does not matter.
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Words the failure of `step`, such as "the login", with the server's reply.
pub(crate) fn problem(target: &MailTarget<'_>, step: &str, error: &SmtpError) -> String {
    let mut secrets = Secrets::default();
    secrets.add_login(&target.credentials.username, &target.credentials.password);
    let reason = secrets.quote(
        &error
            .source()
            .map_or_else(|| error.to_string(), ToString::to_string),
    );
    match error.status() {
        Some(code) => format!("rejected {step}: {code} {reason}"),
        None => format!("sent no valid SMTP reply to {step}: {reason}"),
    }
}

fn broken(error: io::Error) -> String {
    format!("cannot be asked: {error}")
}

/// A session that is ready for the login. `own_name` is this machine's fully qualified name.
pub(crate) async fn open(
    target: &MailTarget<'_>,
    own_name: Option<&str>,
) -> Result<AsyncSmtpConnection, String> {
    let stream = connect_tcp(&target.host, target.port).await;
    let stream = stream.map_err(|error| error.to_string())?;
    // Servers reject a host name that is not fully qualified, but accept an address (RFC 5321, 4.1.4).
    let client = match (own_name, stream.local_addr().map_err(broken)?.ip()) {
        (Some(name), _) => ClientId::Domain(name.to_owned()),
        (None, IpAddr::V4(address)) => ClientId::Ipv4(address),
        (None, IpAddr::V6(address)) => ClientId::Ipv6(address),
    };
    let stream: Box<dyn AsyncTokioStream> = match target.security {
        Security::None => Box::new(stream),
        Security::Tls => Box::new(encrypt(target, stream, b"").await?),
        Security::Starttls => {
            let stream = request_tls(target, stream, &client).await?;
            // lettre awaits a greeting, which a server does not repeat after STARTTLS.
            Box::new(encrypt(target, stream, b"220 encrypted\r\n").await?)
        }
    };
    greet(target, stream, &client).await
}

/// Logs in, if the target has a login. A valid target has one only together with TLS.
pub(crate) async fn log_in(session: &mut AsyncSmtpConnection, target: &MailTarget<'_>) -> Result<(), String> {
    let credentials = target.credentials;
    if credentials.username.is_empty() {
        return Ok(());
    }
    if session
        .server_info()
        .get_auth_mechanism(DEFAULT_MECHANISMS)
        .is_none()
    {
        let remedy = "check the port, or give no credentials";
        return Err(format!("offers no login by password (PLAIN or LOGIN); {remedy}"));
    }
    let login = Credentials::new(credentials.username.clone(), credentials.password.clone());
    let reply = session.auth(DEFAULT_MECHANISMS, &login).await;
    reply
        .map(drop)
        .map_err(|error| problem(target, "the login", &error))
}

/// Ends a session. A client must do so after a rejection too (RFC 5321, 4.1.1.10).
pub(crate) async fn quit(mut session: AsyncSmtpConnection) {
    let _ = timeout(QUIT_TIMEOUT, session.quit()).await;
}

async fn greet(
    target: &MailTarget<'_>,
    stream: Box<dyn AsyncTokioStream>,
    client: &ClientId,
) -> Result<AsyncSmtpConnection, String> {
    let session = AsyncSmtpConnection::connect_with_transport(stream, client).await;
    session.map_err(|error| problem(target, "the connection", &error))
}

/// Sends STARTTLS in a session of its own on a duplicate of the socket, so nothing that was received unencrypted is used later.
async fn request_tls(
    target: &MailTarget<'_>,
    stream: TcpStream,
    client: &ClientId,
) -> Result<TcpStream, String> {
    let socket = stream.into_std().map_err(broken)?;
    let duplicate = socket.try_clone().and_then(TcpStream::from_std).map_err(broken)?;
    let mut session = greet(target, Box::new(duplicate), client).await?;
    if !session.can_starttls() {
        quit(session).await;
        let remedy = "check the port, or use --smtp-security none for a relay on a trusted network";
        return Err(format!("does not offer STARTTLS; {remedy}"));
    }
    let reply = session.command(Starttls).await;
    if let Err(error) = reply {
        quit(session).await;
        return Err(problem(target, "STARTTLS", &error));
    }
    drop(session);
    TcpStream::from_std(socket).map_err(broken)
}

async fn encrypt(
    target: &MailTarget<'_>,
    stream: TcpStream,
    greeting: &'static [u8],
) -> Result<Encrypted, String> {
    let name = ServerName::try_from(target.host.trim_matches(['[', ']']).to_owned());
    let name = name.map_err(|error| broken(io::Error::other(error)))?;
    let connector = TlsConnector::from(trust(target.ca_pem).await?);
    match connector.connect(name, stream).await {
        Ok(stream) => Ok(Encrypted { greeting, stream }),
        Err(error) => Err(tls_problem(
            error,
            "check the port, or use --smtp-security starttls",
        )),
    }
}

/// A TLS stream for lettre.
#[derive(Debug)]
struct Encrypted {
    /// Is read before the server's data.
    greeting: &'static [u8],
    stream: TlsStream<TcpStream>,
}

impl AsyncTokioStream for Encrypted {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.stream.get_ref().0.peer_addr()
    }
}

impl AsyncRead for Encrypted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.greeting.is_empty() {
            Pin::new(&mut self.stream).poll_read(context, buffer)
        } else {
            Pin::new(&mut self.greeting).poll_read(context, buffer)
        }
    }
}

impl AsyncWrite for Encrypted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
