//! Turns the bytes of a user's file into text. Every reader of such a file uses this crate, so all accept the same encodings.
//!
//! A byte order mark selects UTF-8 or UTF-16, and is removed. A file without one is UTF-8. No encoding is guessed.
//!
//! On its way out of a program, such text passes [`one_line`] or one of its relatives.

mod display;
mod json;

use std::borrow::Cow;
use std::path::Path;
use std::{fs, io};

pub use display::{escaped, one_line, readable, short_line, shortened};
pub use json::from_json;

/// The position at which a file stops being text, counted from 1. The message quotes no content, which may be secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "line {line}, character {character} is not UTF-8 text, perhaps Latin-1 or UTF-16 without a byte order mark; \
     save the file as UTF-8"
)]
pub struct NotText {
    line: usize,
    character: usize,
}

/// The text of a file's content.
///
/// # Errors
/// It has an invalid byte sequence or a NUL character.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let is_invalid =
        |character| character == '\0' || is_malformed && character == char::REPLACEMENT_CHARACTER;
    let Some((valid, _)) = text.split_once(is_invalid) else {
        return Ok(text);
    };
    Err(NotText {
        line: valid.split('\n').count(),
        character: valid.chars().rev().take_while(|&found| found != '\n').count() + 1,
    })
}

/// Like [`decode`], but invalid sequences become U+FFFD. For content that may be binary.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    encoding_rs::UTF_8.decode(bytes).0
}

/// The text of one or more PEM files, whose comments may have any encoding. `cat` leaves byte order marks inside, and joins
/// the lines of files that lack a final newline.
pub fn decode_pem(bytes: &[u8]) -> String {
    decode_lossy(bytes)
        .replace('\u{feff}', "\n")
        .replace("----------BEGIN", "-----\n-----BEGIN")
}

/// The text of the file at `path`.
///
/// # Errors
/// The file cannot be read, or [`NotText`] with the kind `InvalidData`.
pub fn read(path: &Path) -> io::Result<String> {
    decode(&fs::read(path)?)
        .map(Cow::into_owned)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_marks_select_the_encoding() {
        for bytes in [
            &b"a=\xc3\xa4"[..],
            b"\xef\xbb\xbfa=\xc3\xa4",
            b"\xff\xfea\0=\0\xe4\0",
            b"\xfe\xff\0a\0=\0\xe4",
        ] {
            assert_eq!(decode(bytes).as_deref(), Ok("a=ä"), "{bytes:?}");
            assert_eq!(decode_lossy(bytes), "a=ä", "{bytes:?}");
        }
    }

    #[test]
    fn other_encodings_are_rejected_with_the_position() {
        for (bytes, line, character) in [
            (&b"a\0=\0b\0"[..], 1, 2),
            (b"\xff\xfea\0=", 1, 2),
            (b"a\r\ngr\xf6\xdfe", 2, 3),
            (b"\xef\xbb\xbf# \xc3\xa4\xfc", 1, 4),
        ] {
            assert_eq!(decode(bytes), Err(NotText { line, character }), "{bytes:?}");
        }
    }

    #[test]
    fn a_replacement_character_in_valid_text_is_kept() {
        assert_eq!(decode("a\u{fffd}".as_bytes()).as_deref(), Ok("a\u{fffd}"));
    }
}
