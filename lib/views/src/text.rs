//! Optional parts of sentences.

/// `prefix` followed by `value`; empty if there is no value.
pub fn prefixed(prefix: &str, value: Option<impl std::fmt::Display>) -> String {
    value.map_or_else(String::new, |value| format!("{prefix}{value}"))
}
