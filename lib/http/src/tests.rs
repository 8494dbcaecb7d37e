//! The client against servers and proxies on the loopback interface.

use std::net::SocketAddr;
use std::time::Duration;

use drover_forward_proxy::ForwardProxy;
use drover_pki::WebCertificate;
use hyper::Request;
use hyper::body::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

use crate::connection::Stream;
use crate::{Client, HttpError, Proxies, Session, trusting};

const HELLO: &str = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello";

fn proxies(variables: &[(&str, &str)]) -> Proxies {
    Proxies::from_variables(|name| Some(variables.iter().find(|(set, _)| *set == name)?.1.to_owned()))
}

/// The variable and the port of the proxy for `url`. Nothing is sent.
fn selected(proxies: &Proxies, url: &str) -> Option<(&'static str, u16)> {
    let proxy = proxies.select(&url.parse().unwrap(), &url.parse().unwrap());
    proxy.unwrap().map(|proxy| (proxy.variable, proxy.port))
}

/// Answers one request. The task returns what it has read when the client has closed the connection.
async fn serve(tls: Option<&WebCertificate>, response: &'static str) -> (SocketAddr, JoinHandle<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let tls = tls.map(|certificate| TlsAcceptor::from(certificate.server()));
    let served = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream: Stream = match tls {
            Some(tls) => Box::new(tls.accept(stream).await.unwrap()),
            None => Box::new(stream),
        };
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        stream.write_all(response.as_bytes()).await.unwrap();
        let _ = stream.read_to_end(&mut head).await;
        String::from_utf8(head).unwrap()
    });
    (addr, served)
}

fn client(variable: &str, proxy: &str) -> Client {
    Client {
        tls: None,
        proxies: proxies(&[(variable, proxy)]),
    }
}

async fn get(client: &Client, url: &str, bytes_max: usize) -> Result<Bytes, HttpError> {
    let url = url.parse().unwrap();
    let response = client.fetch(&url, Request::default(), bytes_max, Duration::from_secs(300));
    Ok(response.await?.into_body())
}

#[test]
fn the_variable_of_the_scheme_and_lower_case_have_priority() {
    let set = proxies(&[
        ("http_proxy", "a:1"),
        ("HTTP_PROXY", "b:2"),
        ("https_proxy", ""),
        ("ALL_PROXY", "c"),
    ]);
    assert_eq!(selected(&set, "http://a.invalid/"), Some(("http_proxy", 1)));
    assert_eq!(selected(&set, "https://a.invalid/"), Some(("ALL_PROXY", 80)));
    assert_eq!(
        selected(&set.like_curl(), "https://localhost/"),
        Some(("ALL_PROXY", 1080))
    );
}

#[test]
fn loopback_and_the_hosts_in_no_proxy_are_reached_directly() {
    for (exceptions, host, is_direct) in [
        ("", "localhost", true),
        ("", "127.0.0.2", true),
        ("", "[::1]", true),
        ("", "192.0.2.1", false),
        ("*", "192.0.2.1", true),
        ("*", "a.invalid", true),
        ("a.invalid, 192.0.2.0/24", "192.0.2.1", true),
        ("a.invalid", "b.a.invalid", true),
        ("*.a.invalid", "b.a.invalid", true),
        ("a.invalid", "ba.invalid", false),
    ] {
        let set = proxies(&[("all_proxy", "a:1"), ("NO_PROXY", exceptions)]);
        let proxy = selected(&set, &format!("http://{host}/"));
        assert_eq!(proxy.is_none(), is_direct, "{host} with {exceptions:?}");
    }
}

#[test]
fn an_invalid_proxy_is_an_error_without_its_password() {
    let url = "http://a.invalid/";
    let set = proxies(&[("http_proxy", "ftp://ada:secret@proxy.invalid")]);
    let error = set.select(&url.parse().unwrap(), &url.parse().unwrap()).err();
    let message = error.unwrap().to_string();
    assert!(
        message.contains("http_proxy is invalid") && !message.contains("secret"),
        "{message}"
    );
}

#[tokio::test]
async fn https_is_tunnelled_and_each_side_gets_only_its_own_credentials() {
    let folder = tempfile::tempdir().unwrap();
    let certificate = WebCertificate::self_signed(folder.path(), vec!["a.invalid".into()]).unwrap();
    let (server, served) = serve(Some(&certificate), HELLO).await;
    let proxy = ForwardProxy::start(server);
    let mut client = client("https_proxy", &format!("http://a:b@{}", proxy.addr));
    client.tls = Some(trusting("ca", Some(certificate.path())).unwrap());
    assert_eq!(get(&client, "https://c:d@a.invalid/x", 5).await.unwrap(), "hello");
    assert_eq!(
        proxy.requests(),
        ["CONNECT a.invalid:443 HTTP/1.1\r\nHost: a.invalid:443\r\nProxy-Authorization: Basic YTpi\r\n\r\n"]
    );
    assert_eq!(
        served.await.unwrap(),
        "GET /x HTTP/1.1\r\nHost: a.invalid\r\nUser-Agent: drover\r\nAuthorization: Basic Yzpk\r\n\r\n"
    );
}

#[tokio::test]
async fn a_socks_proxy_gets_the_name_and_port() {
    let proxy = ForwardProxy::start(serve(None, HELLO).await.0);
    let client = client("all_proxy", &format!("socks5h://{}", proxy.addr));
    assert_eq!(get(&client, "http://a.invalid/", 5).await.unwrap(), "hello");
    assert_eq!(proxy.requests(), ["SOCKS a.invalid:80"]);
}

#[tokio::test]
async fn the_refusal_of_an_https_proxy_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let certificate = WebCertificate::self_signed(folder.path(), vec!["127.0.0.1".into()]).unwrap();
    let (proxy, _) = serve(Some(&certificate), "HTTP/1.1 403 Forbidden\r\n\r\n").await;
    let mut client = client("HTTPS_PROXY", &format!("https://{proxy}"));
    client.tls = Some(trusting("ca", Some(certificate.path())).unwrap());
    let error = get(&client, "https://a.invalid/", 5).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "cannot be reached: the proxy in HTTPS_PROXY returned 403 Forbidden"
    );
}

#[tokio::test]
async fn too_large_a_response_is_refused_and_its_connection_closed() {
    let (server, served) = serve(None, "HTTP/1.1 200 OK\r\n\r\nhello").await;
    let refused = get(&client("no_proxy", "*"), &format!("http://{server}/"), 4).await;
    assert!(matches!(refused, Err(HttpError::Body(_))), "{refused:?}");
    served.await.unwrap();
}

#[tokio::test]
async fn a_session_reuses_a_connection_until_the_server_closes_it() {
    const LAST: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 5\r\n\r\nhello";
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap())
        .parse()
        .unwrap();
    let served = tokio::spawn(async move {
        for _ in 0..2 {
            let (mut stream, _) = listener.accept().await.unwrap();
            for response in [HELLO, HELLO, LAST] {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap());
                }
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        }
    });
    let session = Session::new(client("no_proxy", "*"));
    for _ in 0..6 {
        let response = session.fetch(&url, Request::default(), 5, Duration::from_secs(300));
        assert_eq!(response.await.unwrap().into_body(), "hello");
    }
    served.await.unwrap();
}
