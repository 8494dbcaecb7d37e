//! Revisions of objects in the headers `ETag` and `If-Match`.

use axum::Json;
use axum::http::HeaderMap;
use axum::http::header::{ETAG, HeaderName, IF_MATCH};

use super::error::RestError;

/// Maximum size of `If-Match` in bytes (about 50 tags). It is limited because the tags are written to the log.
const CONDITION_BYTES_MAX: usize = 1024;

/// A JSON response with an `ETag`.
pub(super) type Tagged<V> = ([(HeaderName, String); 1], Json<V>);

/// Builds a JSON response from `view`, with `revision` as its `ETag`.
pub(super) fn tagged<V>(revision: &str, view: V) -> Tagged<V> {
    ([(ETAG, format!("\"{revision}\""))], Json(view))
}

/// Parses `If-Match` into a comma-separated list of accepted revisions. `None` means that any revision matches.
pub(super) fn if_match(headers: &HeaderMap) -> Result<Option<String>, RestError> {
    let lines = headers.get_all(IF_MATCH).iter();
    let lines: Vec<_> = lines
        .map(|line| String::from_utf8_lossy(line.as_bytes()))
        .collect();
    let text = lines.join(",");
    if lines.is_empty() || text.trim() == "*" {
        return Ok(None);
    }
    let tags = text.split(',').map(str::trim).filter(|tag| !tag.is_empty());
    match tags.map(revision_in).collect::<Option<Vec<_>>>() {
        Some(revisions) if !revisions.is_empty() && text.len() <= CONDITION_BYTES_MAX => {
            Ok(Some(revisions.join(",")))
        }
        _ => {
            let shown = format!("{text:.80}");
            let message = format!(
                "If-Match is {shown:?}, expected ETags as answers had them, with their quotes, in at most {CONDITION_BYTES_MAX} bytes"
            );
            Err(RestError::invalid("If-Match", message))
        }
    }
}

/// Extracts the revision from an ETag. Unlike RFC 9110, accepts weak tags, because compressing proxies mark tags as weak.
fn revision_in(tag: &str) -> Option<&str> {
    let quoted = tag.strip_prefix("W/").unwrap_or(tag);
    let revision = quoted.strip_prefix('"')?.strip_suffix('"')?;
    let is_valid = revision
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && byte != b'"');
    (is_valid && !revision.is_empty()).then_some(revision)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn only_a_wildcard_disables_the_if_match_check(text in r#"(W/|"|"a1"|,| |\*|é){0,5}"#) {
            match if_match(&HeaderMap::from_iter([(IF_MATCH, text.parse().unwrap())])) {
                Ok(None) => prop_assert_eq!(text.trim(), "*"),
                Ok(Some(revisions)) => {
                    let is_quoted = |one: &str| !one.is_empty() && text.contains(&format!("\"{one}\""));
                    prop_assert!(revisions.split(',').all(is_quoted));
                }
                Err(refusal) => prop_assert_eq!(refusal.into_parts().0, 400),
            }
        }
    }
}
