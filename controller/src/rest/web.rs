//! Serves the web console. build.rs embeds its files if the console has been built.

use axum::extract::Request;
use axum::http::header::{ACCEPT_ENCODING, ALLOW, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, VARY};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::{Html, IntoResponse, Response};

// `FILES`: paths and contents, sorted by path.
include!(concat!(env!("OUT_DIR"), "/web_console.rs"));

/// The single-page app's entry page, which is served for every console route.
const INDEX: &str = "index.html";
/// The file with the console's route patterns, one per line (controller/web/scripts/addresses.ts).
const ADDRESSES: &str = "addresses.txt";
/// The folder of files whose names change with their content.
const HASHED: &str = "assets/";

const NOT_BUILT: &str = "<!doctype html>
<html lang=\"en\"><title>Drover</title>
<h1>The web console is not part of this controller</h1>
<p>To add it, run this in the source folder and install the controller again:</p>
<pre>cd controller/web && npm ci && npm run build && cd ../..\ncargo build --release -p drover-controller</pre>
<p>The REST interface at <code>/api/v1</code> works without it.</p>
";

/// Serves the embedded file at the request's path, or the index page for a console route.
pub(super) fn file(request: &Request) -> Response {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return (StatusCode::METHOD_NOT_ALLOWED, [(ALLOW, "GET, HEAD")]).into_response();
    }
    let path = request.uri().path().trim_start_matches('/');
    if let Some(content) = find(path) {
        return sent(path, content, request);
    }
    let addresses = find(ADDRESSES).map_or("/".into(), String::from_utf8_lossy);
    let status = match addresses.lines().any(|pattern| matches(pattern, path)) {
        true => StatusCode::OK,
        false => StatusCode::NOT_FOUND,
    };
    match find(INDEX) {
        // At an unknown address the console shows its own error page.
        Some(content) => (status, sent(INDEX, content, request)).into_response(),
        None => (status, Html(NOT_BUILT)).into_response(),
    }
}

/// Whether `path` fits a pattern such as `/vms/:vm`, as in controller/web/src/lib/path.ts.
fn matches(pattern: &str, path: &str) -> bool {
    let [mut wanted, mut given] = [pattern, path].map(|text| text.split('/').filter(|part| !part.is_empty()));
    wanted.all(|wanted| {
        given
            .next()
            .is_some_and(|given| wanted.starts_with(':') || wanted == given)
    }) && given.next().is_none()
}

fn sent(path: &str, content: &'static [u8], request: &Request) -> Response {
    let caching = if path.starts_with(HASHED) {
        "public, max-age=31536000, immutable"
    } else {
        "no-cache"
    };
    let headers = [
        (CONTENT_TYPE, content_type(path)),
        (CACHE_CONTROL, caching),
        (VARY, "accept-encoding"),
    ];
    match compressed(path, request.headers()) {
        Some((encoding, content)) => {
            let mut response = (headers, content).into_response();
            response
                .headers_mut()
                .insert(CONTENT_ENCODING, HeaderValue::from_static(encoding));
            response
        }
        None => (headers, content).into_response(),
    }
}

fn find(path: &str) -> Option<&'static [u8]> {
    let at = FILES.binary_search_by(|(name, _)| (*name).cmp(path)).ok()?;
    Some(FILES[at].1)
}

/// The smallest precompressed variant of the file that the browser accepts, with its encoding.
fn compressed(path: &str, headers: &HeaderMap) -> Option<(&'static str, &'static [u8])> {
    let accepted = headers.get(ACCEPT_ENCODING)?.to_str().ok()?;
    let takes = |encoding: &str| {
        let mut offers = accepted.split(',').map(|offer| offer.split(';').map(str::trim));
        offers.any(|mut offer| offer.next() == Some(encoding) && offer.next() != Some("q=0"))
    };
    [("br", "br"), ("gzip", "gz")]
        .into_iter()
        .filter(|(encoding, _)| takes(encoding))
        .find_map(|(encoding, ending)| Some((encoding, find(&format!("{path}.{ending}"))?)))
}

fn content_type(path: &str) -> &'static str {
    match path.rsplit_once('.').map_or("", |(_, ending)| ending) {
        "html" => "text/html; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "json" | "map" => "application/json",
        "webmanifest" => "application/manifest+json",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        "ico" => "image/x-icon",
        "woff2" => "font/woff2",
        "txt" => "text/plain; charset=utf-8",
        _ => "application/octet-stream",
    }
}
