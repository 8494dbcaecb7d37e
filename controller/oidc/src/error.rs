//! Why single sign-on fails.

use std::error::Error;

/// Characters of a cause that are shown: it may quote the provider.
const CAUSE_CHARS_MAX: usize = 400;

/// Why single sign-on fails, by who can mend it.
#[derive(Debug, thiserror::Error)]
pub enum OidcError {
    /// The configuration is wrong.
    #[error("oidc.{field} {problem}")]
    Config {
        /// Which key.
        field: &'static str,
        /// Its value and what is expected.
        problem: String,
    },
    /// The identity provider is not reached, or its answer cannot be used.
    #[error("{0}")]
    Provider(String),
    /// This log-in is not valid.
    #[error("{0}")]
    Refused(String),
}

/// An error with its sources, on one line.
pub(crate) fn cause(error: &(dyn Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |&error| error.source());
    let text = chain.map(ToString::to_string).collect::<Vec<_>>().join(": ");
    text.chars()
        .filter(|c| !c.is_control())
        .take(CAUSE_CHARS_MAX)
        .collect()
}
