//! The URLs from which a controller may download.

use std::path::PathBuf;

use drover_proto::{ApiError, Code};
use drover_state::limits::URL_BYTES_MAX;
use serde::Deserialize;
use url::Url;

/// The key `media` of a controller's configuration: downloads of images.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MediaConfig {
    /// URL prefixes from which images may be downloaded.
    pub url_prefixes: Vec<UrlPrefix>,
    /// Maximum image size, in MiB.
    pub size_max_mib: u64,
    /// PEM file with the certificates of the servers or their CAs. If absent, the system's certificates are used.
    pub ca: Option<PathBuf>,
}

impl Default for MediaConfig {
    fn default() -> Self {
        Self {
            url_prefixes: Vec::new(),
            // A full installation DVD of RHEL has about 11 GiB.
            size_max_mib: 16 << 10,
            ca: None,
        }
    }
}

/// An allowed URL prefix: a server, and a folder or file on it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct UrlPrefix(Url);

impl TryFrom<String> for UrlPrefix {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let url = Url::parse(&text)
            .ok()
            .filter(|url| is_plain(url) && url.query().is_none() && !text.contains('*'));
        url.map(Self).ok_or_else(|| {
            "invalid entry in media.url_prefixes, expected an http or https URL without user, query and *, such as \
             https://mirror.example/isos/"
                .to_owned()
        })
    }
}

impl UrlPrefix {
    /// Whether `url` is under this prefix, by whole path segments: `/isos` contains `/isos/a`, but not `/isos-private`.
    fn contains(&self, url: &Url) -> bool {
        let rest = url.path().strip_prefix(self.0.path().trim_end_matches('/'));
        url.origin() == self.0.origin() && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

/// Whether the URL's path is unambiguous. Parsing has resolved `..`, but some servers also allow path traversal through
/// an encoded slash or `..;`, or decode twice.
fn is_plain(url: &Url) -> bool {
    let path = url.path().to_ascii_lowercase();
    let is_ambiguous = ["%2f", "%5c", "%25", "%00", "%3b", ";"]
        .iter()
        .any(|part| path.contains(part));
    matches!(url.scheme(), "http" | "https")
        && url.username().is_empty()
        && url.password().is_none()
        && !is_ambiguous
}

/// Formats a URL for a message. Omits the query, which may contain a signature.
pub(super) fn shown(url: &Url) -> String {
    format!("{}{}", url.origin().ascii_serialization(), url.path())
        .chars()
        .take(200)
        .collect()
}

impl MediaConfig {
    /// Parses a URL, which is relative to `base` if that is given, and refuses it unless it is allowed.
    pub(super) fn allow(&self, text: &str, base: Option<&Url>) -> Result<Url, ApiError> {
        let parsed = Url::options().base_url(base).parse(text).ok();
        let problem = match parsed.filter(|url| is_plain(url) && url.as_str().len() <= URL_BYTES_MAX) {
            Some(url) if self.url_prefixes.iter().any(|prefix| prefix.contains(&url)) => return Ok(url),
            Some(url) => format!(
                "{} is not allowed; an administrator lists the allowed URLs under media.url_prefixes in the \
                 controllers' configuration",
                shown(&url)
            ),
            None => format!(
                "the URL is invalid; expected http or https, at most {URL_BYTES_MAX} bytes, no user, and a path \
                 without semicolons and encoded slashes or percent signs"
            ),
        };
        let message = match base {
            Some(base) => format!("{} redirects, but {problem}", shown(base)),
            None => problem,
        };
        Err(ApiError::new(Code::InvalidArgument, message).field("cdrom"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn config() -> MediaConfig {
        serde_json::from_str(r#"{"url_prefixes": ["https://mirror.example/isos"]}"#).unwrap()
    }

    #[test]
    fn only_urls_below_a_prefix_are_allowed() {
        for allowed in [
            "https://mirror.example/isos/a.iso?signature=x%2Fy",
            "HTTPS://Mirror.Example:443/isos/old/../a%20b.iso",
        ] {
            assert!(config().allow(allowed, None).is_ok(), "{allowed}");
            assert!(MediaConfig::default().allow(allowed, None).is_err());
        }
        for refused in [
            "http://mirror.example/isos/a.iso",
            "https://mirror.example:8443/isos/a.iso",
            "https://mirror.example.other.example/isos/a.iso",
            "https://mirror.example@other.example/isos/a.iso",
            "https://ada:secret@mirror.example/isos/a.iso",
            "https://mirror.example/isos-private/a.iso?secret",
            "https://mirror.example/isos/../private",
            "https://mirror.example/isos/%2e%2E/private",
            "https://mirror.example/isos/..%2Fprivate",
            "https://mirror.example/isos/..;/private",
            "https://mirror.example/isos\\..\\private",
            "file:///isos/a.iso",
        ] {
            let message = config().allow(refused, None).expect_err(refused).message;
            assert!(!message.contains("secret"), "{message}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(36),
            ..ProptestConfig::default()
        })]

        #[test]
        fn redirect_cannot_escape_the_allowed_url_prefix(location in r"(/|\\|\.\.|\.|%2e|%2f|%252e|;|@|isos|x|https:|\?|#){0,10}") {
            let base = Url::parse("https://mirror.example/isos/a/b.iso").unwrap();
            if let Ok(url) = config().allow(&location, Some(&base)) {
                let decoded = url.path().replace("%25", "%").replace("%2e", ".").replace("%2f", "/");
                let mut steps = decoded.split(['/', '\\']).map(|step| step.split(';').next());
                prop_assert_eq!((url.host_str(), steps.nth(1)), (Some("mirror.example"), Some(Some("isos"))));
                prop_assert!(steps.all(|step| step != Some("..")), "{}", url);
            }
        }
    }
}
