//! The part of DMTF Redfish that switches a machine off: the system, its power state, and the action
//! `ComputerSystem.Reset`.

use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, LOCATION};
use axum::http::uri::{PathAndQuery, Scheme};
use axum::http::{Method, Request, StatusCode, Uri};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use drover_proto::v1::BmcLogin;
use drover_proto::{ApiError, Code};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use super::driver::{Bmc, Bmcs, Power, Reset};
use super::tls::Tls;

const SYSTEMS: &str = "/redfish/v1/Systems";
/// Timeout of one request. BMCs are slow.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// The description of a system has a few KiB.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// Reaches BMCs by Redfish.
pub struct RedfishBmcs;

impl Bmcs for RedfishBmcs {
    fn open(&self, url: &str, login: &BmcLogin) -> Result<Box<dyn Bmc>, ApiError> {
        let bmc = Redfish::new(url, &login.user, &login.password, &login.certificate)?;
        Ok(Box::new(bmc))
    }
}

/// The BMC of one machine.
pub struct Redfish {
    /// `host:port`
    address: String,
    host: String,
    /// The path of the system, once known.
    path: OnceCell<String>,
    authorization: String,
    tls: Option<Tls>,
}

/// Status, redirect location and body.
type Answer = (StatusCode, Option<String>, Bytes);

struct System {
    path: String,
    power: Power,
    reset: Option<String>,
}

fn failed(message: impl Into<String>) -> ApiError {
    ApiError::new(Code::BmcFailed, message)
}

impl Redfish {
    /// Connects to the BMC at `url`: `https://ADDRESS` with `certificate` (its own or its CA's, PEM), or
    /// `http://ADDRESS`.
    pub fn new(url: &str, user: &str, password: &str, certificate: &str) -> Result<Self, ApiError> {
        let wrong = |field: &str, what: String| Err(ApiError::new(Code::InvalidArgument, what).field(field));
        if url.contains('@') {
            return wrong("url", "url must not contain a user; set it separately".to_owned());
        }
        let shown: String = url.chars().take(200).collect();
        let want =
            "expected https://ADDRESS, such as https://10.0.1.11, optionally with the path of a system";
        let Ok(uri) = url.parse::<Uri>() else {
            return wrong("url", format!("invalid url {shown:?}: {want}"));
        };
        let is_secure = uri.scheme() == Some(&Scheme::HTTPS);
        let Some(authority) = uri
            .authority()
            .filter(|_| is_secure || uri.scheme() == Some(&Scheme::HTTP))
        else {
            return wrong("url", format!("invalid url {shown:?}: {want}"));
        };
        let host = authority.host().to_owned();
        let port = authority.port_u16().unwrap_or(if is_secure { 443 } else { 80 });
        let tls = match (is_secure, certificate.trim().is_empty()) {
            (true, false) => Some(Tls::new(certificate, &host)?),
            (false, true) => None,
            (true, true) => {
                let what = "certificate is missing: most BMCs have a self-signed one, so specify the certificate to trust";
                return wrong("certificate", what.to_owned());
            }
            (false, false) => return wrong("certificate", "certificate has no effect with http".to_owned()),
        };
        let path = Some(uri.path()).filter(|path| *path != "/");
        Ok(Self {
            address: format!("{host}:{port}"),
            host,
            path: OnceCell::new_with(path.map(str::to_owned)),
            authorization: format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))),
            tls,
        })
    }

    /// Sends a request and follows one redirect, for example to a path with a trailing slash.
    async fn ask(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value, ApiError> {
        let (status, location, answer) = self.ask_once(method.clone(), path, body).await?;
        let answer = match location {
            Some(location) if status.is_redirection() => {
                let nowhere = |_| failed(format!("{}{path} redirects to an invalid location", self.address));
                let elsewhere = location.parse::<Uri>().map_err(nowhere)?;
                let (status, _, answer) = self.ask_once(method, elsewhere.path(), body).await?;
                self.checked(status, elsewhere.path(), answer)?
            }
            _ => self.checked(status, path, answer)?,
        };
        if answer.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&answer)
            .map_err(|_| failed(format!("{}{path} returned invalid JSON", self.address)))
    }

    fn checked(&self, status: StatusCode, path: &str, answer: Bytes) -> Result<Bytes, ApiError> {
        if status == StatusCode::UNAUTHORIZED || status == StatusCode::FORBIDDEN {
            let message = format!("{} rejected the user or password ({status})", self.address);
            return Err(failed(message));
        }
        if !status.is_success() {
            return Err(failed(format!("{}{path} returned {status}", self.address)));
        }
        Ok(answer)
    }

    async fn ask_once(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Answer, ApiError> {
        let asked = async {
            let unreachable =
                |error: &dyn std::fmt::Display| failed(format!("{} does not answer: {error}", self.address));
            let stream = TcpStream::connect(&self.address)
                .await
                .map_err(|error| unreachable(&error))?;
            let request = self.request(method, path, body)?;
            match &self.tls {
                None => exchange(stream, request).await,
                Some(tls) => {
                    let stream = tls.connect(stream).await.map_err(|error| unreachable(&error))?;
                    exchange(stream, request).await
                }
            }
            .map_err(|error| failed(format!("{}{path}: {error}", self.address)))
        };
        let late = |_| {
            failed(format!(
                "{} did not answer within {} s",
                self.address,
                REQUEST_TIMEOUT.as_secs()
            ))
        };
        timeout(REQUEST_TIMEOUT, asked).await.map_err(late)?
    }

    fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Request<Body>, ApiError> {
        // The path may come from the BMC.
        let path: PathAndQuery = path
            .parse()
            .map_err(|_| failed(format!("{} returned an invalid path", self.address)))?;
        let builder = Request::builder()
            .method(method)
            .uri(path.as_str())
            .header(HOST, &self.host)
            .header(ACCEPT, "application/json")
            .header("OData-Version", "4.0")
            .header(AUTHORIZATION, &self.authorization);
        let request = match body {
            None => builder.body(Body::empty()),
            Some(body) => builder
                .header(CONTENT_TYPE, "application/json")
                .body(Body::from(body.to_string())),
        };
        request.map_err(|error| failed(error.to_string()))
    }

    /// Finds the path of the machine's system.
    async fn find(&self) -> Result<String, ApiError> {
        let systems = self.ask(Method::GET, SYSTEMS, None).await?;
        let members = systems["Members"]
            .as_array()
            .map(Vec::as_slice)
            .unwrap_or_default();
        match members {
            [only] => only["@odata.id"]
                .as_str()
                .map(str::to_owned)
                .ok_or_else(|| failed(format!("{}{SYSTEMS} lists no system", self.address))),
            [] => Err(failed(format!("{}{SYSTEMS} lists no system", self.address))),
            several => Err(failed(format!(
                "{} has {} systems: add the path of this host's system to the URL, such as {}",
                self.address,
                several.len(),
                several[0]["@odata.id"]
                    .as_str()
                    .unwrap_or("/redfish/v1/Systems/1")
            ))),
        }
    }

    async fn system(&self) -> Result<System, ApiError> {
        let path = self.path.get_or_try_init(|| self.find()).await?;
        let system = self.ask(Method::GET, path, None).await?;
        let power = match system["PowerState"].as_str() {
            Some("Off") => Power::Off,
            Some(word) => Power::Other(word.chars().take(40).collect()),
            None => {
                return Err(failed(format!("{}{path} reports no power state", self.address)));
            }
        };
        let reset = system["Actions"]["#ComputerSystem.Reset"]["target"].as_str();
        Ok(System {
            reset: reset.map(str::to_owned),
            power,
            path: path.clone(),
        })
    }
}

#[tonic::async_trait]
impl Bmc for Redfish {
    async fn power(&self) -> Result<Power, ApiError> {
        let system = self.system().await?;
        if system.reset.is_none() {
            return Err(failed(format!(
                "{}{} does not support a reset",
                self.address, system.path
            )));
        }
        Ok(system.power)
    }

    async fn reset(&self, to: Reset) -> Result<(), ApiError> {
        let system = self.system().await?;
        let Some(reset) = system.reset else {
            return Err(failed(format!(
                "{}{} does not support a reset",
                self.address, system.path
            )));
        };
        let reset_type = match to {
            Reset::ForceOff => "ForceOff",
            Reset::On => "On",
        };
        let order = json!({ "ResetType": reset_type });
        self.ask(Method::POST, &reset, Some(&order)).await.map(drop)
    }
}

async fn exchange<S>(
    stream: S,
    request: Request<Body>,
) -> Result<Answer, Box<dyn std::error::Error + Send + Sync>>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let asked = async move {
        let answer = sender.send_request(request).await?;
        let (parts, body) = answer.into_parts();
        let bytes = to_bytes(Body::new(body), ANSWER_BYTES_MAX).await?;
        let location = parts.headers.get(LOCATION).and_then(|path| path.to_str().ok());
        let location = location.map(str::to_owned);
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>((parts.status, location, bytes))
    };
    tokio::pin!(asked);
    tokio::select! {
        answer = &mut asked => answer,
        // The response may have arrived together with the end of the connection.
        _ = connection => asked.await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_bmc_is_refused_by_field() {
        let cases = [
            ("10.0.1.11", "", "url"),
            ("ftp://10.0.1.11", "", "url"),
            ("https://root:calvin@10.0.1.11", "x", "url"),
            ("https://10.0.1.11", " ", "certificate"),
            ("https://10.0.1.11", "no certificate", "certificate"),
            ("http://10.0.1.11", "x", "certificate"),
        ];
        for (url, certificate, field) in cases {
            let refused = Redfish::new(url, "root", "calvin", certificate).err().unwrap();
            assert_eq!(
                (refused.code, refused.field.as_str()),
                (Code::InvalidArgument, field),
                "{url}"
            );
            assert!(!refused.message.contains("calvin"), "{refused}");
        }
        let bmc = Redfish::new("http://10.0.1.11:8000/redfish/v1/Systems/2/", "", "", "").unwrap();
        assert_eq!(
            (bmc.address.as_str(), bmc.path.get().map(String::as_str)),
            ("10.0.1.11:8000", Some("/redfish/v1/Systems/2/"))
        );
    }
}
