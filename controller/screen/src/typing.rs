//! The keystrokes of a text, and of key combinations such as `ctrl-alt-delete`.

use crate::input::InputQueue;
use crate::keys::{self, ALT_RIGHT, ENTER, SHIFT, TAB};
use crate::layout::{Layout, Level, Position};

/// Maximum number of keys in a combination.
const KEYS_MAX: usize = 8;
/// Maximum characters of an unknown key name quoted in an error.
const SHOWN_CHARS_MAX: usize = 40;

/// Keys that are pressed in their order, and released in the reverse order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keystroke(Vec<u8>);

impl Keystroke {
    /// Queues the keystroke's press and release events.
    pub fn press(&self, input: &mut InputQueue) {
        self.0.iter().for_each(|code| input.key(*code, true));
        self.0.iter().rev().for_each(|code| input.key(*code, false));
    }
}

impl From<Position> for Keystroke {
    fn from(Position { code, level }: Position) -> Self {
        Self(match level {
            Level::Plain => vec![code],
            Level::Shift => vec![SHIFT, code],
            Level::AltGr => vec![ALT_RIGHT, code],
        })
    }
}

/// The reason why something cannot be typed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TypingError {
    /// The layout has no key for a character. Holds the character and the layout's name.
    #[error(
        "the layout {1} has no key for {0:?} (U+{code:04X}); remove it, or choose the layout that the guest uses",
        code = u32::from(*.0)
    )]
    Character(char, &'static str),
    /// The key name is unknown.
    #[error("unknown key {0:?}, expected one character or one of {names}", names = keys::names())]
    Name(String),
    /// A combination is too long.
    #[error("a combination has {0} keys, at most {KEYS_MAX} are allowed")]
    TooManyKeys(usize),
}

/// The keystrokes that type `text`. A line break of any convention is one Enter.
///
/// # Errors
/// The layout lacks a character.
pub fn text(text: &str, layout: Layout) -> Result<Vec<Keystroke>, TypingError> {
    let mut strokes = Vec::new();
    for character in text.replace("\r\n", "\n").chars() {
        match character {
            '\n' | '\r' => strokes.push(Keystroke(vec![ENTER])),
            '\t' => strokes.push(Keystroke(vec![TAB])),
            _ => {
                let positions = layout.positions(character);
                let positions = positions.ok_or(TypingError::Character(character, layout.name))?;
                strokes.extend(positions.into_iter().map(Keystroke::from));
            }
        }
    }
    Ok(strokes)
}

/// The keystroke of names and characters that are joined by hyphens: `f2`, `ctrl-c`, `ctrl--`.
///
/// # Errors
/// A part is neither the name of a key nor a character with a key of its own.
pub fn combination(joined: &str, layout: Layout) -> Result<Keystroke, TypingError> {
    let parts: Vec<&str> = match joined.strip_suffix("--") {
        Some(modifiers) => modifiers.split('-').chain(["-"]).collect(),
        None if joined == "-" => vec![joined],
        None => joined.split('-').collect(),
    };
    if parts.len() > KEYS_MAX {
        return Err(TypingError::TooManyKeys(parts.len()));
    }
    let mut codes = Vec::new();
    for part in &parts {
        let stroke = match (keys::by_name(part), part.parse::<char>()) {
            (Some(code), _) => Keystroke(vec![code]),
            // Ctrl-C is written with a capital, but typed without Shift.
            (None, Ok(character)) if parts.len() > 1 => key_of(character.to_ascii_lowercase(), layout)?,
            (None, Ok(character)) => key_of(character, layout)?,
            (None, Err(_)) => return Err(TypingError::Name(part.chars().take(SHOWN_CHARS_MAX).collect())),
        };
        for code in stroke.0 {
            if !codes.contains(&code) {
                codes.push(code);
            }
        }
    }
    Ok(Keystroke(codes))
}

fn key_of(character: char, layout: Layout) -> Result<Keystroke, TypingError> {
    let position = layout.position(character);
    position
        .map(Keystroke::from)
        .ok_or(TypingError::Character(character, layout.name))
}
