//! HTTPS clients for tests, which authenticate with a token or a cookie.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{HeaderMap, Method, Request, Response, StatusCode};
use drover_proto::v1::{self, Role};
use drover_state::State;
use drover_state::levels::ACCESS;
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::callers::user;
use super::{Cluster, name, soon, until};

pub const PASSWORD: &str = "correct horse battery";

/// An HTTPS client for one controller.
#[derive(Clone)]
pub struct Http {
    pub addr: SocketAddr,
    pub tls: TlsConnector,
    /// Headers sent with each request.
    pub headers: Vec<(&'static str, String)>,
}

/// A fully received HTTP response.
#[derive(Debug)]
pub struct Reply {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub text: String,
}

impl Reply {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts status 200 and returns the JSON body.
    pub fn done(&self) -> Value {
        assert_eq!(self.status, StatusCode::OK, "{self:?}");
        self.json()
    }

    /// Asserts a well-formed error response with this status, and returns its code and field.
    pub fn refusal(&self, status: u16) -> (String, String) {
        assert_eq!(self.status.as_u16(), status, "{self:?}");
        let error = &self.json()["error"];
        assert!(!error["message"].as_str().unwrap().is_empty(), "{self:?}");
        assert_eq!(
            error["request_id"],
            self.headers["x-request-id"].to_str().unwrap()
        );
        let text = |key: &str| error[key].as_str().unwrap_or_default().to_owned();
        (text("code"), text("field"))
    }
}

impl Http {
    /// A client without a token that trusts the controller's certificate.
    pub fn anonymous(cluster: &Cluster, at: usize) -> Self {
        let path = cluster.files.home(at).join("data/api/cert.pem");
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(path).unwrap()).unwrap();
        let config = ClientConfig::builder()
            .with_root_certificates(roots)
            .with_no_client_auth();
        Self {
            addr: cluster.api_addr(at),
            tls: TlsConnector::from(Arc::new(config)),
            headers: Vec::new(),
        }
    }

    /// Returns a client with this token, once the controller accepts the token.
    pub async fn with_token(cluster: &Cluster, at: usize, token: &str) -> Self {
        let anonymous = Self::anonymous(cluster, at);
        let http = anonymous.and("authorization", format!("Bearer {token}"));
        soon("the controller knows the token", async {
            while http.get("/session").await.status != StatusCode::OK {
                tokio::task::yield_now().await;
            }
        })
        .await;
        http
    }

    /// A client whose user has `role`, at the controller `at`.
    pub async fn with_role(cluster: &Cluster, at: usize, role: Role) -> Self {
        let token = token_of(cluster, at, role).await;
        Self::with_token(cluster, at, &token).await
    }

    /// Returns a copy of this client with an additional header.
    pub fn and(&self, header: &'static str, value: impl Into<String>) -> Self {
        let mut more = self.clone();
        more.headers.push((header, value.into()));
        more
    }

    pub async fn stream(&self) -> TlsStream<TcpStream> {
        let tcp = TcpStream::connect(self.addr).await.unwrap();
        let name = ServerName::try_from(self.addr.ip().to_string()).unwrap();
        self.tls.connect(name, tcp).await.unwrap()
    }

    /// Sends a request on a new connection, without adding the API prefix to `path`.
    pub async fn send(&self, method: Method, path: &str, body: impl Into<Bytes>) -> Response<Body> {
        let stream = TokioIo::new(self.stream().await);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", self.addr.to_string());
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let request = request.body(Body::from(body.into())).unwrap();
        let response = soon("an answer", sender.send_request(request)).await.unwrap();
        response.map(Body::new)
    }

    pub async fn call(&self, method: Method, path: &str, body: impl Into<Bytes>) -> Reply {
        let (head, body) = self.send(method, path, body).await.into_parts();
        let body = soon("the whole answer", to_bytes(body, usize::MAX))
            .await
            .unwrap();
        Reply {
            status: head.status,
            headers: head.headers,
            text: String::from_utf8(body.to_vec()).unwrap(),
        }
    }

    pub async fn get(&self, path: &str) -> Reply {
        self.call(Method::GET, &api(path), "").await
    }

    /// Sends a REST request to `path` below the API prefix, with a JSON body unless `body` is null.
    pub async fn change(&self, method: Method, path: &str, body: Value) -> Reply {
        if body.is_null() {
            return self.call(method, &api(path), "").await;
        }
        let json = self.and("content-type", "application/json");
        json.call(method, &api(path), body.to_string()).await
    }

    pub async fn post(&self, path: &str, body: Value) -> Reply {
        self.change(Method::POST, path, body).await
    }

    pub async fn patch(&self, path: &str, body: Value) -> Reply {
        self.change(Method::PATCH, path, body).await
    }

    pub async fn delete(&self, path: &str) -> Reply {
        self.change(Method::DELETE, path, Value::Null).await
    }
}

fn api(path: &str) -> String {
    format!("/api/v1{path}")
}

/// A token of a new user with `role`, whose password is [`PASSWORD`].
pub async fn token_of(cluster: &Cluster, at: usize, role: Role) -> String {
    let name = format!(
        "{}-{}",
        role.as_str_name().to_lowercase().replace('_', "-"),
        name(at)
    );
    let bindings = vec![v1::RoleBinding {
        role: role.into(),
        vms: String::new(),
    }];
    let new = v1::User {
        name: name.clone(),
        roles: bindings,
        ..Default::default()
    };
    let request = v1::CreateUserRequest {
        request_id: format!("create-{name}"),
        user: Some(new),
        password: PASSWORD.to_owned(),
    };
    let has_users = || {
        let level = cluster.node(at).read(State::feature_level);
        (level >= ACCESS).then_some(())
    };
    until("all controllers know users", has_users).await;
    let mut admin = user(cluster, at);
    admin.create_user(request).await.unwrap();
    let token = v1::Token {
        user: name.clone(),
        ..Default::default()
    };
    let request = v1::CreateTokenRequest {
        request_id: format!("token-{name}"),
        token: Some(token),
        ..Default::default()
    };
    admin.create_token(request).await.unwrap().into_inner().text
}
