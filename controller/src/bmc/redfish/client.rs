//! Requests to a Redfish service: TLS, redirects, authentication and errors.
//!
//! ```text
//!   Basic ── 401 ──> log in ──> session ── 401 ──> log in again
//!                      └─ refused ──> the call fails; `history` chooses the next method
//! ```
//!
//! Basic comes first because it leaves no session behind if the controller dies. Most BMCs have a self-signed certificate
//! with a wrong name or date, so the configured certificate itself is always accepted.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, LOCATION};
use axum::http::{Method, Request, Response, StatusCode};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use drover_http::{HttpError, Proxies, authority};
use drover_pki::KnownServers;
use drover_proto::{ApiError, Code};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::Instant;
use url::Url;

use super::history::{Attempt, History};
use crate::bmc::driver::{BmcError, CONNECT_TIMEOUT, REQUEST_TIMEOUT};

/// Standard proxy variables are ignored: BMCs are on a management network, and fencing must not be proxied by accident.
const PROXY_VARIABLE: &str = "DROVER_BMC_PROXY";
const ROOT: &str = "/redfish/v1/";
/// Default path of the session collection, used if the service root has no link to it.
const SESSIONS: &str = "/redfish/v1/SessionService/Sessions";
const SESSION_HEADER: &str = "x-auth-token";
/// The shortest timeout of a session that the standard allows.
const SESSION_LIFETIME_MIN: Duration = Duration::from_secs(30);
const WRONG_CREDENTIALS: &str =
    "rejected the user or password; if they have changed, set them with `ctl host set HOST --bmc`";
/// Maximum response size in bytes. A system resource takes only a few KiB.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Maximum number of characters of BMC-supplied text in an error message.
const TEXT_CHARS_MAX: usize = 200;

pub(super) struct Client {
    pub(super) url: Url,
    pub(super) user: String,
    password: String,
    http: drover_http::Client,
    login: Mutex<Login>,
    /// Shared by all clients with these credentials.
    pub(super) history: Arc<parking_lot::Mutex<History>>,
}

enum Login {
    /// Not logged in; the next request creates a session.
    None,
    Basic,
    Session {
        token: String,
        path: Option<String>,
        began: Instant,
    },
}

/// Strips control characters from untrusted text and truncates it for use in a message.
pub(super) fn printable(text: &str) -> String {
    text.chars()
        .filter(|char| !char.is_control())
        .take(TEXT_CHARS_MAX)
        .collect()
}

fn header(answer: &Response<Bytes>, name: &str) -> Option<String> {
    Some(answer.headers().get(name)?.to_str().ok()?.to_owned())
}

impl Client {
    pub(super) fn new(url: &str, user: &str, password: &str, certificate: &str) -> Result<Self, ApiError> {
        let wrong = |field: &str, what: &str| ApiError::new(Code::InvalidArgument, what).field(field);
        if url.contains('@') {
            return Err(wrong("url", "url must not contain a user; set it separately"));
        }
        let parsed = Url::parse(url)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"));
        let Some(url) = parsed else {
            let expected = "https://ADDRESS, such as https://10.0.1.11, optionally with the path of a system";
            return Err(wrong(
                "url",
                &format!("invalid url {:?}: expected {expected}", printable(url)),
            ));
        };
        let tls = match (url.scheme() == "https", certificate.trim().is_empty()) {
            (true, false) => {
                let known = KnownServers::from_pem(certificate.as_bytes());
                Some(Arc::new(
                    known
                        .map_err(|error| wrong("certificate", &error.to_string()))?
                        .client(),
                ))
            }
            (false, true) => None,
            (true, true) => {
                let what = "certificate is missing: most BMCs have a self-signed one, so specify the certificate to trust";
                return Err(wrong("certificate", what));
            }
            (false, false) => return Err(wrong("certificate", "certificate has no effect with http")),
        };
        Ok(Self {
            url,
            user: user.to_owned(),
            password: password.to_owned(),
            http: drover_http::Client {
                tls,
                proxies: Proxies::tunnel_from_variable(PROXY_VARIABLE, |name| std::env::var(name).ok()),
            },
            login: Mutex::new(Login::Basic),
            history: Arc::default(),
        })
    }

    /// Builds an error whose message is the BMC's address followed by `problem`.
    pub(super) fn error(&self, problem: &str) -> BmcError {
        BmcError::Other(self.about(problem))
    }

    fn about(&self, problem: &str) -> String {
        format!("{} {problem}", authority(&self.url))
    }

    /// The JSON of a successful response.
    pub(super) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, BmcError> {
        let mut login = self.login.lock().await;
        let attempt = self.history.lock().attempt();
        if !matches!(*login, Login::Session { .. }) {
            match attempt {
                Attempt::Both => {}
                Attempt::Basic => *login = Login::Basic,
                Attempt::Session => *login = Login::None,
            }
        }
        let answer = loop {
            if matches!(*login, Login::None) {
                *login = self.log_in().await?;
                self.history.lock().on_accepted(true);
            }
            let answer = self.send(&login, &method, path, body).await?;
            if matches!(*login, Login::Basic) {
                if answer.status().is_success() {
                    self.history.lock().on_accepted(false);
                } else if answer.status() == StatusCode::UNAUTHORIZED && attempt == Attempt::Basic {
                    return Err(self.refused_login(WRONG_CREDENTIALS));
                }
            }
            // A new session cannot have expired yet, so 401 means that access to this resource is denied.
            let is_new =
                matches!(*login, Login::Session { began, .. } if began.elapsed() < SESSION_LIFETIME_MIN);
            if answer.status() != StatusCode::UNAUTHORIZED || is_new {
                break answer;
            }
            *login = Login::None;
            // A command may be obsolete after a slow login, so only its caller repeats it.
            if method != Method::GET {
                break answer;
            }
        };
        if !answer.status().is_success() {
            return Err(self.refusal(path, &answer));
        }
        if answer.body().is_empty() || method != Method::GET {
            return Ok(Value::Null);
        }
        let invalid = |_| self.error(&format!("returned invalid JSON for {}", printable(path)));
        serde_json::from_slice(answer.body()).map_err(invalid)
    }

    /// Creates a session, after the BMC has rejected Basic authentication (it may be disabled) or ended a session.
    async fn log_in(&self) -> Result<Login, BmcError> {
        let json =
            |answer: &Response<Bytes>| serde_json::from_slice::<Value>(answer.body()).unwrap_or_default();
        let root = json(&self.send(&Login::None, &Method::GET, ROOT, None).await?);
        let sessions = root["Links"]["Sessions"]["@odata.id"]
            .as_str()
            .unwrap_or(SESSIONS);
        let credentials = json!({"UserName": self.user, "Password": self.password});
        let answer = self
            .send(&Login::None, &Method::POST, sessions, Some(&credentials))
            .await?;
        let own_link = || json(&answer)["@odata.id"].as_str().map(str::to_owned);
        match (header(&answer, SESSION_HEADER), answer.status().as_u16()) {
            (Some(token), 200..300) => Ok(Login::Session {
                token,
                path: header(&answer, LOCATION.as_str()).or_else(own_link),
                began: Instant::now(),
            }),
            // 404, 405 and 501 mean that the BMC has no session support, so the Basic rejection counts.
            (_, 400 | 401 | 403 | 404 | 405 | 501) => Err(self.refused_login(WRONG_CREDENTIALS)),
            // The BMC may count any other response as a failed login too.
            _ => Err(self.refused_login(&self.status_text(sessions, &answer))),
        }
    }

    /// Records a refused login, and builds its error.
    fn refused_login(&self, problem: &str) -> BmcError {
        self.history.lock().on_refused();
        BmcError::LoginRejected(self.about(problem))
    }

    pub(super) async fn log_out(&self) {
        let login = self.login.lock().await;
        if let Login::Session { path: Some(path), .. } = &*login
            && let Err(error) = self.send(&login, &Method::DELETE, path, None).await
        {
            tracing::debug!(%error, "the session of a BMC stays open");
        }
    }

    fn refusal(&self, path: &str, answer: &Response<Bytes>) -> BmcError {
        let text = self.status_text(path, answer);
        match answer.status() {
            StatusCode::BAD_REQUEST | StatusCode::CONFLICT => BmcError::Refused(self.about(&text)),
            StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => BmcError::NoAnswer(self.about(&text)),
            StatusCode::FORBIDDEN => {
                self.error(&format!("{text}; the user {:?} lacks a privilege", self.user))
            }
            _ => self.error(&text),
        }
    }

    /// The status of a response, with the BMC's own explanation.
    fn status_text(&self, path: &str, answer: &Response<Bytes>) -> String {
        let body: Value = serde_json::from_slice(answer.body()).unwrap_or_default();
        let error = &body["error"];
        let text = error["@Message.ExtendedInfo"][0]["Message"].as_str();
        let text = text
            .or(error["message"].as_str())
            .map(|text| match self.password.is_empty() {
                true => printable(text),
                false => printable(&text.replace(&self.password, "***")),
            });
        let text = text.map(|text| format!(": {text}")).unwrap_or_default();
        format!("returned {} for {}{text}", answer.status(), printable(path))
    }

    /// Sends a request and follows one redirect, for example to a path with a trailing slash.
    async fn send(
        &self,
        login: &Login,
        method: &Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Bytes>, BmcError> {
        let url = self.resolve(&self.url, path)?;
        let answer = self.send_to(login, method, &url, body).await?;
        match header(&answer, LOCATION.as_str()).filter(|_| answer.status().is_redirection()) {
            Some(location) => {
                self.send_to(login, method, &self.resolve(&url, &location)?, body)
                    .await
            }
            None => Ok(answer),
        }
    }

    /// Resolves a link from the BMC using only its path and query. Credentials must not reach another server, and a
    /// BMC behind port forwarding reports its internal address.
    fn resolve(&self, base: &Url, link: &str) -> Result<Url, BmcError> {
        let invalid = |_| self.error(&format!("returned the invalid link {:?}", printable(link)));
        let named = base.join(link).map_err(invalid)?;
        if named.scheme() == "https" && self.http.tls.is_none() {
            return Err(self.error("redirects to HTTPS: use an https URL and the BMC's certificate"));
        }
        let mut url = self.url.clone();
        url.set_path(named.path());
        url.set_query(named.query());
        Ok(url)
    }

    async fn send_to(
        &self,
        login: &Login,
        method: &Method,
        url: &Url,
        body: Option<&Value>,
    ) -> Result<Response<Bytes>, BmcError> {
        let request = Request::builder()
            .method(method)
            .header(ACCEPT, "application/json")
            .header("odata-version", "4.0");
        let request = match login {
            Login::None => request,
            Login::Basic => {
                let credentials = BASE64_STANDARD.encode(format!("{}:{}", self.user, self.password));
                request.header(AUTHORIZATION, format!("Basic {credentials}"))
            }
            Login::Session { token, .. } => request.header(SESSION_HEADER, token),
        };
        let request = match body {
            None => request.body(Bytes::new()),
            Some(body) => request
                .header(CONTENT_TYPE, "application/json")
                .body(body.to_string().into()),
        };
        let request = request.map_err(|error| self.error(&format!("cannot be asked: {error}")))?;
        let answer = self
            .http
            .fetch_if_reachable(url, request, ANSWER_BYTES_MAX, CONNECT_TIMEOUT, REQUEST_TIMEOUT)
            .await;
        answer.map_err(|error| self.unreachable(&error))
    }

    fn unreachable(&self, error: &HttpError) -> BmcError {
        match error {
            HttpError::Tls(_) => self.error(&format!(
                "{error}; specify its current certificate, and enable TLS 1.2 with ECDHE and AES-GCM there"
            )),
            HttpError::Http(_) | HttpError::Body(_) | HttpError::Timeout(_) => {
                BmcError::NoAnswer(self.about(&error.to_string()))
            }
            _ => self.error(&error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use drover_forward_proxy::ForwardProxy;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn client_tunnels_through_the_bmc_proxy() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = ForwardProxy::start(listener.local_addr().unwrap());
        let routes = axum::Router::new().route(ROOT, axum::routing::get(|| async { r#"{"Id": "a"}"# }));
        tokio::spawn(async { axum::serve(listener, routes).await });
        let mut client = Client::new("http://bmc.invalid", "ada", "secret", "").unwrap();
        client.http.proxies = Proxies::tunnel_from_variable(PROXY_VARIABLE, |_| Some(proxy.addr.to_string()));
        assert_eq!(client.call(Method::GET, ROOT, None).await, Ok(json!({"Id": "a"})));
        assert_eq!(
            proxy.requests(),
            ["CONNECT bmc.invalid:80 HTTP/1.1\r\nHost: bmc.invalid:80\r\n\r\n"]
        );
    }
}
