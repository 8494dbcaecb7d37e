//! Selects the proxy of a request from environment variables.

use hyper::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use url::{Host, Url};

use crate::error::HttpError;

/// The name and the value of an environment variable.
type Variable = (&'static str, String);

/// The proxies of a client. By default it has none.
#[derive(Clone, Default)]
pub struct Proxies {
    http: Option<Variable>,
    https: Option<Variable>,
    /// Names, addresses and networks that are reached directly, separated by commas.
    exceptions: String,
    is_like_curl: bool,
    /// Whether `http` URLs use CONNECT too.
    pub(crate) always_tunnels: bool,
}

/// The proxy of one request.
pub(crate) struct Proxy {
    pub(crate) variable: &'static str,
    pub(crate) intercept: Intercept,
    pub(crate) port: u16,
}

fn first(read: &impl Fn(&'static str) -> Option<String>, names: &[&'static str]) -> Option<Variable> {
    let mut set = names.iter().filter_map(|&name| Some((name, read(name)?)));
    set.find(|(_, value)| !value.is_empty())
}

impl Proxies {
    /// The proxies in this process's environment; see [`Proxies::from_variables`].
    pub fn from_env() -> Self {
        Self::from_variables(|name| std::env::var(name).ok())
    }

    /// The proxies in `http_proxy`, `https_proxy` and `all_proxy`, except for the hosts in `no_proxy`. Lower case has priority
    /// over upper case. Loopback is reached directly: a proxy would reach its own machine, and read what is sent there.
    pub fn from_variables(read: impl Fn(&'static str) -> Option<String>) -> Self {
        let (_, exceptions) = first(&read, &["no_proxy", "NO_PROXY"]).unwrap_or_default();
        // The matcher applies `*` only to names, and knows no `*.example.org`.
        let exceptions = exceptions.split([',', ' ']).map(|entry| match entry {
            "*" => "*,0.0.0.0/0,::/0",
            _ => entry.trim_start_matches('*'),
        });
        Self {
            http: first(&read, &["http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"]),
            https: first(&read, &["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"]),
            exceptions: exceptions.collect::<Vec<_>>().join(","),
            ..Self::default()
        }
    }

    /// Only the proxy in the variable `name`, and always as a tunnel, so that no response comes from a cache.
    pub fn tunnel_from_variable(name: &'static str, read: impl Fn(&'static str) -> Option<String>) -> Self {
        let proxy = first(&read, &[name]);
        Self {
            http: proxy.clone(),
            https: proxy,
            always_tunnels: true,
            ..Self::default()
        }
    }

    /// Follows curl in two points: loopback is no exception, and the default port of an HTTP proxy is 1080.
    #[must_use]
    pub fn like_curl(mut self) -> Self {
        self.is_like_curl = true;
        self
    }

    /// An invalid variable is an error, because a direct connection may be forbidden.
    pub(crate) fn select(&self, url: &Url, server: &Uri) -> Result<Option<Proxy>, HttpError> {
        let is_loopback = match url.host() {
            Some(Host::Ipv4(address)) => address.is_loopback(),
            Some(Host::Ipv6(address)) => address.to_canonical().is_loopback(),
            _ => url.domain() == Some("localhost"),
        };
        let any_proxy = Matcher::builder().all("proxy").no(self.exceptions.as_str());
        let is_direct = is_loopback && !self.is_like_curl || any_proxy.build().intercept(server).is_none();
        let set = if url.scheme() == "https" {
            &self.https
        } else {
            &self.http
        };
        let Some(&(variable, ref value)) = set.as_ref().filter(|_| !is_direct) else {
            return Ok(None);
        };
        let intercept = Matcher::builder().all(value.as_str()).build().intercept(server);
        let intercept = intercept.ok_or_else(|| HttpError::Proxy {
            variable,
            problem: "is invalid, expected a URL such as http://proxy.example.org:3128".to_owned(),
        })?;
        let port = intercept
            .uri()
            .port_u16()
            .unwrap_or(match intercept.uri().scheme_str() {
                Some("https") => 443,
                Some("http") if !self.is_like_curl => 80,
                _ => 1080,
            });
        Ok(Some(Proxy {
            variable,
            intercept,
            port,
        }))
    }
}
