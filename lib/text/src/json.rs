//! Parses the JSON files that people edit.

use serde::de::{DeserializeOwned, Error as _};
use serde_json::Error;

use crate::display::short_line;

/// Maximum size of an error, which may quote a key or a value, and lists the known keys.
const ERROR_BYTES_MAX: usize = 2_048;

/// Like [`serde_json::from_str`], but the error is one bounded line, and names a comment as its cause.
///
/// # Errors
/// The text is not JSON, or not a `T`.
pub fn from_json<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    serde_json::from_str(text).map_err(|error| {
        let (line, column) = (error.line(), error.column());
        // The column counts bytes, from 1.
        let found = text.lines().nth(line.saturating_sub(1));
        let rest = found.and_then(|found| found.get(column.saturating_sub(1)..));
        let is_comment = |rest: &str| ["#", "//", "/*"].iter().any(|mark| rest.starts_with(mark));
        if error.is_syntax() && rest.is_some_and(is_comment) {
            return Error::custom(format!(
                "JSON allows no comments; remove the one at line {line} column {column}"
            ));
        }
        Error::custom(short_line(&error.to_string(), ERROR_BYTES_MAX))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn error(text: &str) -> String {
        from_json::<BTreeMap<String, u8>>(text).unwrap_err().to_string()
    }

    #[test]
    fn a_comment_is_named_with_its_position() {
        for (text, position) in [
            ("# ours\n{}", "line 1 column 1"),
            ("{\r\n  // ours\r\n}", "line 2 column 3"),
            ("{\"ä\": 1 /* ours */}", "line 1 column 10"),
            ("{\"a\": 1, # ours\n\"b\": 2}", "line 1 column 10"),
            ("{} // ours", "line 1 column 4"),
        ] {
            let expected = format!("JSON allows no comments; remove the one at {position}");
            assert_eq!(error(text), expected, "{text}");
        }
    }

    #[test]
    fn other_errors_keep_their_cause_and_are_bounded() {
        assert_eq!(error("{\"#\": 1,}"), "trailing comma at line 1 column 9");
        let long = error(&format!("{{\"a\": \"{}\"}}", "x".repeat(100_000)));
        assert!(long.len() <= ERROR_BYTES_MAX, "{}", long.len());
        assert!(long.contains("expected u8 at line 1"), "{long}");
    }
}
