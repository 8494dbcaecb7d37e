//! Errors. Each message names the value at fault and the remedy.

use std::io;
use std::path::PathBuf;

/// Why a package cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// It is damaged, unsafe or not supported, or the choice of VM or configuration is wrong.
    #[error("{0}")]
    Invalid(String),
    /// A file differs from the manifest.
    #[error("{0}")]
    Digest(String),
    /// A file cannot be read.
    #[error("cannot read {}", .0.display())]
    Io(PathBuf, #[source] io::Error),
}

/// The result of this crate's functions.
pub type Result<T> = std::result::Result<T, Error>;

/// Returns [`Error::Invalid`] with a formatted message.
macro_rules! refuse {
    ($($message:tt)+) => { return Err($crate::error::Error::Invalid(format!($($message)+))) };
}
pub(crate) use refuse;

/// A text of the package for a message: shortened, in quotes, and without control characters.
pub(crate) fn quoted(text: &str) -> String {
    const CHARS_MAX: usize = 120;
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{:?}…", &text[..end]),
        None => format!("{text:?}"),
    }
}

/// The first few of these texts, quoted.
pub(crate) fn listed<'a>(texts: impl IntoIterator<Item = &'a str>) -> String {
    const SHOWN_MAX: usize = 16;
    let mut texts = texts.into_iter();
    let mut shown: Vec<String> = texts.by_ref().take(SHOWN_MAX).map(quoted).collect();
    shown.extend(texts.next().map(|_| "…".to_owned()));
    match shown.is_empty() {
        true => "none".to_owned(),
        false => shown.join(", "),
    }
}
