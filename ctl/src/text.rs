//! Text on its way to a terminal, be it a result, a note or an error.

use std::borrow::Cow;

/// A text for people, without what a terminal would take for a command: names, reasons and events hold words of guests and hosts.
pub fn readable(text: &str) -> Cow<'_, str> {
    let is_unfit = |character: char| character.is_control() && !['\n', '\t'].contains(&character);
    match text.contains(is_unfit) {
        true => text.replace(is_unfit, "\u{fffd}").into(),
        false => text.into(),
    }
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
