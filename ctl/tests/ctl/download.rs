//! `ctl image import URL` against web servers that redirect, break connections and pause.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use drover_forward_proxy::ForwardProxy;
use drover_pki::WebCertificate;
use drover_proto::v1;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::fake::{Ended, Fake};

const WHOLE: &str = "200 OK\nETag: \"1\"\nContent-Length: 6\n\nabcdef";
const BROKEN: &str = "200 OK\nETag: \"1\"\nContent-Length: 6\n\nab";

/// Returns the request's head.
fn answer(stream: &mut (impl Read + Write), response: &str) -> String {
    let lines = BufReader::new(&mut *stream).lines().map(Result::unwrap);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let response = format!("HTTP/1.1 {}", response.replace('\n', "\r\n"));
    stream.write_all(response.as_bytes()).unwrap();
    stream.flush().unwrap();
    head.join("\n")
}

/// Gives each response to one connection. Returns the URL and the requests.
fn serve(tls: Option<Arc<ServerConfig>>, responses: &[&str]) -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let scheme = if tls.is_some() { "https" } else { "http" };
    let url = format!("{scheme}://{}/a.raw", listener.local_addr().unwrap());
    let responses: Vec<_> = responses.iter().map(ToString::to_string).collect();
    let (seen, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for response in responses {
            let (mut stream, _) = listener.accept().unwrap();
            let _ = seen.send(match tls.clone() {
                Some(tls) => answer(
                    &mut StreamOwned::new(ServerConnection::new(tls).unwrap(), stream),
                    &response,
                ),
                None => answer(&mut stream, &response),
            });
        }
    });
    (url, requests)
}

fn controller() -> Fake {
    let fake = Fake::start();
    fake.state().on_hosts = vec![v1::ImageOnHost {
        host: "host1".into(),
        ..Default::default()
    }];
    fake
}

/// The content that has arrived, or the error message.
fn import(fake: &Fake, url: &str) -> Result<String, String> {
    import_with(fake, url, &[("no_proxy", "*")])
}

fn import_with(fake: &Fake, url: &str, variables: &[(&str, &str)]) -> Result<String, String> {
    let mut ctl = fake.ctl(&format!("image import {url}"));
    for name in ["http_proxy", "https_proxy", "all_proxy", "no_proxy"] {
        ctl.env_remove(name).env_remove(name.to_uppercase());
    }
    ctl.envs(variables.iter().copied())
        .env("CURL_CA_BUNDLE", fake.dir.path().join("web.pem"));
    let ended = Ended::new(ctl.output().unwrap());
    let arrived = fake.state().images.pop();
    assert_eq!(ended.code, Some(i32::from(arrived.is_none())), "{ended:?}");
    arrived
        .map(|(_, content)| String::from_utf8(content).unwrap())
        .ok_or(ended.stderr)
}

#[test]
fn brackets_are_literal() {
    let fake = controller();
    let (url, requests) = serve(None, &[WHOLE]);
    assert_eq!(import(&fake, &format!("{url}?v=[1-2]")).unwrap(), "abcdef");
    assert!(requests.recv().unwrap().starts_with("GET /a.raw?v=[1-2] "));
}

#[test]
fn a_download_uses_the_proxy_of_the_environment() {
    let fake = controller();
    let (url, _) = serve(None, &[WHOLE]);
    let proxy = ForwardProxy::start(url.split('/').nth(2).unwrap().parse().unwrap());
    let address = format!("http://a:b@{}", proxy.addr);
    assert_eq!(
        import_with(&fake, &url, &[("http_proxy", address.as_str())]).unwrap(),
        "abcdef"
    );
    let head = proxy.requests().concat();
    assert!(
        head.starts_with(&format!("GET {url} ")) && head.contains("Proxy-Authorization: Basic YTpi"),
        "{head}"
    );
}

#[test]
fn credentials_in_the_url_go_only_to_its_server() {
    let fake = controller();
    let (mirror, at_mirror) = serve(None, &[WHOLE]);
    let redirect = |to: &str| format!("302 Found\nLocation: {to}\nContent-Length: 0\n\n");
    let (url, requests) = serve(None, &[&redirect("/b.raw"), &redirect(&mirror)]);
    assert_eq!(import(&fake, &url.replace("://", "://a:%40@")).unwrap(), "abcdef");
    let authorized = |head: &String| head.contains("Authorization: Basic YTpA");
    assert_eq!(requests.iter().filter(authorized).count(), 2);
    assert!(!at_mirror.recv().unwrap().contains("Authorization"));
}

#[test]
fn redirects_lead_to_https_but_not_back_to_http() {
    let fake = controller();
    let certificate =
        WebCertificate::self_signed(&fake.dir.path().join("mirror"), vec!["127.0.0.1".into()]).unwrap();
    let mut tls = Arc::unwrap_or_clone(certificate.server());
    tls.alpn_protocols.clear();
    let tls = Some(Arc::new(tls));
    std::fs::copy(certificate.path(), fake.dir.path().join("web.pem")).unwrap();
    let redirect = |tls, to: String| {
        serve(
            tls,
            &[&format!("302 Found\nLocation: {to}\nContent-Length: 5\n\nmoved")],
        )
        .0
    };
    assert_eq!(
        import(&fake, &redirect(None, serve(tls.clone(), &[WHOLE]).0)).unwrap(),
        "abcdef"
    );
    let downgrade = || redirect(tls.clone(), serve(None, &[WHOLE]).0);
    for url in [downgrade(), redirect(None, downgrade())] {
        let message = import(&fake, &url).unwrap_err();
        assert!(message.contains("from https to http"), "{message}");
    }
}

#[test]
fn a_broken_download_is_resumed() {
    let fake = controller();
    let date = "Sun, 01 Nov 2026 10:00:00 GMT";
    let chunked = format!(
        "200 OK\nDate: Fri, 01 Jan 2100 00:00:00 GMT\nLast-Modified: {date}\nTransfer-Encoding: chunked\n\n2\nab\n"
    );
    for (first, version) in [(BROKEN, "\"1\""), (&chunked, date)] {
        let (url, requests) = serve(
            None,
            &[
                first,
                "503 Service Unavailable\n\nlater",
                "206 Partial Content\nContent-Range: bytes 2-5/6\n\ncd",
                "103 Early Hints\n\nHTTP/1.1 206 Partial Content\nContent-Range: bytes 4-5/6\n\nef",
            ],
        );
        assert_eq!(import(&fake, &url).unwrap(), "abcdef");
        let last = requests.iter().last().unwrap();
        assert!(
            last.contains(&format!("Range: bytes=4-\nIf-Range: {version}")),
            "{last}"
        );
    }
}

#[test]
fn only_the_rest_of_the_same_file_is_appended() {
    let fake = controller();
    for (responses, cause) in [
        ([BROKEN, WHOLE], "does not support resuming"),
        (
            [BROKEN, "206 OK\nContent-Range: bytes 1-4/6\n\nbcde"],
            "does not support resuming",
        ),
        ([BROKEN, "200 OK\nETag: \"2\"\n\nABCDEF"], "changed the file"),
        (
            [BROKEN, "206 OK\nETag: \"2\"\nContent-Range: bytes 2-5/6\n\nCDEF"],
            "changed the file",
        ),
        (
            [BROKEN, "206 OK\nContent-Range: bytes 2-6/7\n\ncdefg"],
            "changed the file",
        ),
        (
            [BROKEN, "206 OK\nContent-Range: bytes 2-5/6\n\nabcdef"],
            "more than the 6 bytes",
        ),
        (
            ["200 OK\nETag: W/\"1\"\nContent-Length: 6\n\nab", WHOLE],
            "no ETag",
        ),
    ] {
        let message = import(&fake, &serve(None, &responses).0).unwrap_err();
        assert!(message.contains(cause), "{responses:?}: {message}");
    }
}

#[test]
fn the_import_is_kept_alive_while_the_server_pauses() {
    let fake = controller();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/a.raw", listener.local_addr().unwrap());
    std::thread::scope(|threads| {
        let importing = threads.spawn(|| import(&fake, &url));
        let (mut stream, _) = listener.accept().unwrap();
        answer(&mut stream, "200 OK\nContent-Length: 6\n\nab");
        while fake.calls("empty_piece") == 0 && !importing.is_finished() {
            std::thread::sleep(Duration::from_millis(10));
        }
        stream.write_all(b"cdef").unwrap();
        assert_eq!(importing.join().unwrap().unwrap(), "abcdef");
    });
}

#[test]
fn a_download_resumes_at_its_mirror_until_that_url_expires() {
    let fake = controller();
    let (mirror, _) = serve(
        None,
        &[
            BROKEN,
            "206 OK\nContent-Range: bytes 2-5/6\n\ncd",
            "403 Forbidden\n\n",
        ],
    );
    let redirect = format!("302 Found\nLocation: {mirror}\nContent-Length: 0\n\n");
    let (url, _) = serve(None, &[&redirect, "206 OK\nContent-Range: bytes 4-5/6\n\nef"]);
    assert_eq!(import(&fake, &url).unwrap(), "abcdef");
}
