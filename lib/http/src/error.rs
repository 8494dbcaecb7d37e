//! Why a request has failed.

use std::error::Error;
use std::io;
use std::time::Duration;

/// The step at which a request has failed. The text completes the sentence "the server …", and contains no password.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The URL or a header is invalid.
    #[error("cannot be asked: {0}")]
    Request(String),
    /// There is no TCP connection.
    #[error("does not answer: {0}")]
    Connect(String),
    /// The proxy is misconfigured, unreachable, or refuses.
    #[error("cannot be reached: the proxy in {variable} {problem}")]
    Proxy {
        /// The environment variable that names the proxy.
        variable: &'static str,
        /// What has failed.
        problem: String,
    },
    /// The certificate is not trusted, or the server has no suitable version of TLS.
    #[error("failed the TLS handshake: {0}")]
    Tls(io::Error),
    /// The head of the response is missing or invalid.
    #[error("sent no valid HTTP response: {0}")]
    Http(hyper::Error),
    /// The body is incomplete or too large.
    #[error("sent an unusable response: {0}")]
    Body(String),
    /// The time limit has passed.
    #[error("did not answer within {} s", .0.as_secs())]
    Timeout(Duration),
}

/// The innermost source of an error.
pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |&error| error.source());
    chain.last().unwrap_or(error).to_string()
}
