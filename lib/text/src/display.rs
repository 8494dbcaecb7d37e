//! Makes text of users, guests, hosts and files safe to show.
//!
//! Stored text is left as it is, because the replicated state must not depend on the version that applies it. These functions
//! are called where text leaves a program: in tables, events, errors and logs.

use std::borrow::Cow;

/// Replaces the middle of a text that is too long.
const OMISSION: &str = " [...] ";

/// Whether `character` commands a terminal, ends a line, or changes the direction of the text after it.
fn is_unsafe(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn is_unsafe_in_lines(character: char) -> bool {
    is_unsafe(character) && !matches!(character, '\n' | '\t')
}

fn replaced(text: &str, is_replaced: fn(char) -> bool, push: fn(&mut String, char)) -> Cow<'_, str> {
    if !text.contains(is_replaced) {
        return Cow::Borrowed(text);
    }
    let mut safe = String::with_capacity(text.len());
    for character in text.chars() {
        if is_replaced(character) {
            push(&mut safe, character);
        } else {
            safe.push(character);
        }
    }
    Cow::Owned(safe)
}

/// `text` with U+FFFD for each unsafe character. Line feeds and tabs stay.
pub fn readable(text: &str) -> Cow<'_, str> {
    replaced(text, is_unsafe_in_lines, |safe, _| {
        safe.push(char::REPLACEMENT_CHARACTER);
    })
}

/// Like [`readable`], but a line feed becomes the two characters `\n`, and a tab becomes a space.
pub fn one_line(text: &str) -> Cow<'_, str> {
    replaced(text, is_unsafe, |safe, character| match character {
        '\n' => safe.push_str("\\n"),
        '\t' => safe.push(' '),
        _ => safe.push(char::REPLACEMENT_CHARACTER),
    })
}

/// Like [`readable`], but with escapes such as `\u202e`, so a JSON document keeps its value.
pub fn escaped(text: &str) -> Cow<'_, str> {
    replaced(text, is_unsafe_in_lines, |safe, character| {
        safe.push_str(&format!("\\u{:04x}", u32::from(character)));
    })
}

/// `text` in at most `bytes_max` bytes. The middle is left out, because a message begins with the problem and ends with the remedy.
pub fn shortened(text: &str, bytes_max: usize) -> Cow<'_, str> {
    if text.len() <= bytes_max {
        return Cow::Borrowed(text);
    }
    let Some(kept) = bytes_max.checked_sub(OMISSION.len()) else {
        return Cow::Borrowed("");
    };
    let is_boundary = |at: &usize| text.is_char_boundary(*at);
    let head_end = (0..=kept / 2).rfind(is_boundary).unwrap_or(0);
    let tail_start = (text.len() - kept / 2..text.len()).find(is_boundary);
    let tail = &text[tail_start.unwrap_or(text.len())..];
    Cow::Owned(format!("{}{OMISSION}{tail}", &text[..head_end]))
}

/// [`one_line`] in at most `bytes_max` bytes.
pub fn short_line(text: &str, bytes_max: usize) -> String {
    shortened(&one_line(text), bytes_max).into_owned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOSTILE: &str = "(.|[\\x00-\\x1f\\x7f-\\x9f\\u{2028}-\\u{202e}\\u{2066}-\\u{2069}\\\\\"]){0,60}";

    #[test]
    fn line_breaks_terminal_commands_and_direction_overrides_are_replaced() {
        let text = "größe\tשלום\n\u{1b}[2J\r\u{85}\u{2028}\u{202e}\u{2066}";
        let rest = "\u{fffd}[2J\u{fffd}\u{fffd}\u{fffd}\u{fffd}\u{fffd}";
        assert_eq!(readable(text), format!("größe\tשלום\n{rest}"));
        assert_eq!(one_line(text), format!("größe שלום\\n{rest}"));
        assert_eq!(escaped("a\n\u{9b}\u{202e}"), "a\n\\u009b\\u202e");
    }

    #[test]
    fn a_long_text_keeps_its_start_and_its_end() {
        let text = format!("invalid name {}; choose another", "x".repeat(1000));
        assert_eq!(shortened(&text, 41), "invalid name xxxx [...] x; choose another");
    }

    proptest! {
        #[test]
        fn a_short_line_is_safe_bounded_and_stable(text in HOSTILE, bytes_max in 0usize..120) {
            let line = short_line(&text, bytes_max);
            prop_assert!(line.len() <= bytes_max && !line.contains(is_unsafe));
            prop_assert_eq!(short_line(&line, bytes_max), line);
        }

        #[test]
        fn escaped_json_keeps_its_value(text in HOSTILE) {
            let json = serde_json::to_string(&text).unwrap();
            let safe = escaped(&json);
            prop_assert!(!safe.contains(is_unsafe));
            prop_assert_eq!(serde_json::from_str::<String>(&safe).unwrap(), text);
        }
    }
}
