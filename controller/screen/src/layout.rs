//! Keyboard layouts: the keys that make a guest with a layout produce a character.
//!
//! The tables have the characters that are printed on the keys, at the places of the default XKB variants.

use drover_proto::v1::KeyboardLayout;

/// Dead keys, written as combining characters.
pub(crate) const GRAVE: char = '\u{300}';
pub(crate) const ACUTE: char = '\u{301}';
pub(crate) const CIRCUMFLEX: char = '\u{302}';
pub(crate) const TILDE: char = '\u{303}';
pub(crate) const DIAERESIS: char = '\u{308}';

/// Each dead key, the characters that may follow it, and the results. Linux consoles and X agree on these.
const COMPOSED: [(char, &str, &str); 5] = [
    (GRAVE, " aeiouAEIOU", "`àèìòùÀÈÌÒÙ"),
    (ACUTE, "aeiouyAEIOUY", "áéíóúýÁÉÍÓÚÝ"),
    (CIRCUMFLEX, " aeiouAEIOU", "^âêîôûÂÊÎÔÛ"),
    (TILDE, " anoANO", "~ãñõÃÑÕ"),
    (DIAERESIS, "aeiouyAEIOU", "äëïöüÿÄËÏÖÜ"),
];

/// The scan codes of the four rows of character keys. The third ends with the key beside Enter, and the fourth begins with
/// the key that US keyboards lack.
const CODES: [&[u8]; 4] = [
    &[0x29, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13],
    &[16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27],
    &[30, 31, 32, 33, 34, 35, 36, 37, 38, 39, 40, 0x2b],
    &[0x56, 44, 45, 46, 47, 48, 49, 50, 51, 52, 53],
];
const SPACE: u8 = 0x39;

/// The modifier that a character needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Level {
    Plain,
    Shift,
    AltGr,
}

/// A key and its modifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) code: u8,
    pub(crate) level: Level,
}

/// The layout that a guest uses.
#[derive(Clone, Copy, Debug)]
pub struct Layout {
    pub(crate) name: &'static str,
    /// The rows of each [`Level`]. A space stands for a key without a character.
    levels: &'static [[&'static str; 4]],
}

#[rustfmt::skip]
const US: Layout = Layout { name: "us", levels: &[
    ["`1234567890-=", "qwertyuiop[]", "asdfghjkl;'\\", " zxcvbnm,./"],
    ["~!@#$%^&*()_+", "QWERTYUIOP{}", "ASDFGHJKL:\"|", " ZXCVBNM<>?"],
] };
#[rustfmt::skip]
const GB: Layout = Layout { name: "gb", levels: &[
    ["`1234567890-=", "qwertyuiop[]", "asdfghjkl;'#", "\\zxcvbnm,./"],
    ["¬!\"£$%^&*()_+", "QWERTYUIOP{}", "ASDFGHJKL:@~", "|ZXCVBNM<>?"],
    ["    €", "", "", ""],
] };
#[rustfmt::skip]
const DE: Layout = Layout { name: "de", levels: &[
    ["\u{302}1234567890ß\u{301}", "qwertzuiopü+", "asdfghjklöä#", "<yxcvbnm,.-"],
    ["°!\"§$%&/()=?\u{300}", "QWERTZUIOPÜ*", "ASDFGHJKLÖÄ'", ">YXCVBNM;:_"],
    ["  ²³   {[]}\\", "@ €        ~", "", "|      µ"],
] };
#[rustfmt::skip]
const FR: Layout = Layout { name: "fr", levels: &[
    ["²&é\"'(-è_çà)=", "azertyuiop\u{302}$", "qsdfghjklmù*", "<wxcvbn,;:!"],
    [" 1234567890°+", "AZERTYUIOP\u{308}£", "QSDFGHJKLM%µ", ">WXCVBN?./§"],
    ["  ~#{[|`\\^@]}", "  €        ¤", "", ""],
] };
#[rustfmt::skip]
const ES: Layout = Layout { name: "es", levels: &[
    ["º1234567890'¡", "qwertyuiop\u{300}+", "asdfghjklñ\u{301}ç", "<zxcvbnm,.-"],
    ["ª!\"·$%&/()=?¿", "QWERTYUIOP\u{302}*", "ASDFGHJKLÑ\u{308}Ç", ">ZXCVBNM;:_"],
    ["\\|@#~ ¬", "  €       []", "          {}", ""],
] };

impl From<KeyboardLayout> for Layout {
    fn from(layout: KeyboardLayout) -> Self {
        match layout {
            KeyboardLayout::Unspecified | KeyboardLayout::Us => US,
            KeyboardLayout::Gb => GB,
            KeyboardLayout::De => DE,
            KeyboardLayout::Fr => FR,
            KeyboardLayout::Es => ES,
        }
    }
}

impl Layout {
    /// Whether the right Alt key is AltGr.
    pub(crate) fn has_alt_gr(self) -> bool {
        self.levels.len() > 2
    }

    /// The key that has `symbol`: a character, or a dead key.
    pub(crate) fn position(self, symbol: char) -> Option<Position> {
        if symbol == ' ' {
            let (code, level) = (SPACE, Level::Plain);
            return Some(Position { code, level });
        }
        let mut levels = [Level::Plain, Level::Shift, Level::AltGr]
            .into_iter()
            .zip(self.levels);
        levels.find_map(|(level, rows)| {
            let mut keys = rows
                .iter()
                .zip(CODES)
                .flat_map(|(row, codes)| row.chars().zip(codes));
            let (_, &code) = keys.find(|(other, _)| *other == symbol)?;
            Some(Position { code, level })
        })
    }

    /// The keys that type `character`: either a single key, or a dead key followed by a base key.
    pub(crate) fn positions(self, character: char) -> Option<Vec<Position>> {
        // Reject combining characters: they follow their letter, whereas a dead key must be typed before the letter.
        if COMPOSED.iter().any(|(dead, ..)| *dead == character) {
            return None;
        }
        if let Some(position) = self.position(character) {
            return Some(vec![position]);
        }
        COMPOSED.iter().find_map(|(dead, bases, results)| {
            let (base, _) = bases
                .chars()
                .zip(results.chars())
                .find(|(_, result)| *result == character)?;
            Some(vec![self.position(*dead)?, self.position(base)?])
        })
    }
}
