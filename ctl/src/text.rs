//! Text on its way to a terminal, be it a result, a note or an error.

pub use drover_text::{escaped, one_line, readable};

/// Maximum size of an error, a warning or a note. It leaves room for the output of a few programs that have failed.
const MESSAGE_BYTES_MAX: usize = 16 << 10;

/// An error, a warning or a note without its middle, if it is too long.
pub fn bounded(text: &str) -> String {
    drover_text::shortened(text, MESSAGE_BYTES_MAX).into_owned()
}

/// A note, or the text after `error:` or `warning:`. Further lines are indented, so that none passes for a message of its own.
pub fn labelled(text: &str) -> String {
    bounded(&readable(text).replace('\n', "\n  "))
}

/// A word for a shell.
pub fn quoted(word: &str) -> String {
    if !word.is_empty()
        && word
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "=/._-".contains(c))
    {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
