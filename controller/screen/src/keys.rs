//! The keys that are the same in all layouts, and the meaning of X keysyms. Codes are those of `KeyEvent`.

use crate::layout::{ACUTE, CIRCUMFLEX, DIAERESIS, GRAVE, TILDE};

pub(crate) const SHIFT: u8 = 0x2a;
pub(crate) const SHIFT_RIGHT: u8 = 0x36;
pub(crate) const ALT_RIGHT: u8 = 0xb8;
pub(crate) const ENTER: u8 = 0x1c;
pub(crate) const TAB: u8 = 0x0f;
/// Both Ctrl keys, the left Alt key and both Super keys.
pub(crate) const SHORTCUT_MODIFIERS: [u8; 5] = [0x1d, 0x9d, 0x38, 0xdb, 0xdc];

/// Each key's code, names and keysyms.
///
/// The keysyms of Caps Lock, Num Lock and AltGr are missing on purpose: a viewer has already applied these keys to the
/// keysyms that follow (RFC 6143, 7.5.4). For the same reason keysyms of the keypad map to the main keyboard.
const KEYS: &[(u8, &[&str], &[u32])] = &[
    (0x01, &["esc", "escape"], &[0xff1b]),
    (0x0e, &["backspace"], &[0xff08]),
    (TAB, &["tab"], &[0xff09, 0xfe20]),
    (ENTER, &["enter", "return"], &[0xff0d, 0xff8d]),
    (0x39, &["space"], &[0x20]),
    (0x1d, &["ctrl", "control"], &[0xffe3]),
    (0x9d, &["rightctrl"], &[0xffe4]),
    (SHIFT, &["shift"], &[0xffe1]),
    (SHIFT_RIGHT, &["rightshift"], &[0xffe2]),
    (0x38, &["alt"], &[0xffe9, 0xffe7]),
    (ALT_RIGHT, &["altgr", "rightalt"], &[0xffea, 0xffe8]),
    (0xdb, &["super", "win"], &[0xffeb]),
    (0xdc, &["rightsuper"], &[0xffec]),
    (0xdd, &["menu"], &[0xff67]),
    (0x3a, &["capslock"], &[]),
    (0x45, &["numlock"], &[]),
    (0x46, &["scrolllock"], &[0xff14]),
    (0xb7, &["print"], &[0xff61]),
    (0x54, &["sysrq"], &[0xff15]),
    (0xc6, &["pause"], &[0xff13, 0xff6b]),
    (0xd2, &["insert"], &[0xff63, 0xff9e]),
    (0xd3, &["delete", "del"], &[0xffff, 0xff9f]),
    (0xc7, &["home"], &[0xff50, 0xff95]),
    (0xcf, &["end"], &[0xff57, 0xff9c]),
    (0xc9, &["pageup"], &[0xff55, 0xff9a]),
    (0xd1, &["pagedown"], &[0xff56, 0xff9b]),
    (0xcb, &["left"], &[0xff51, 0xff96]),
    (0xc8, &["up"], &[0xff52, 0xff97]),
    (0xcd, &["right"], &[0xff53, 0xff98]),
    (0xd0, &["down"], &[0xff54, 0xff99]),
    (0x3b, &["f1"], &[0xffbe]),
    (0x3c, &["f2"], &[0xffbf]),
    (0x3d, &["f3"], &[0xffc0]),
    (0x3e, &["f4"], &[0xffc1]),
    (0x3f, &["f5"], &[0xffc2]),
    (0x40, &["f6"], &[0xffc3]),
    (0x41, &["f7"], &[0xffc4]),
    (0x42, &["f8"], &[0xffc5]),
    (0x43, &["f9"], &[0xffc6]),
    (0x44, &["f10"], &[0xffc7]),
    (0x57, &["f11"], &[0xffc8]),
    (0x58, &["f12"], &[0xffc9]),
];

/// The key with this name, ignoring case.
pub(crate) fn by_name(name: &str) -> Option<u8> {
    let has_name = |names: &[&str]| names.iter().any(|known| known.eq_ignore_ascii_case(name));
    KEYS.iter().find(|key| has_name(key.1)).map(|key| key.0)
}

/// The primary names of all keys, separated by commas.
pub(crate) fn names() -> String {
    KEYS.iter().map(|key| key.1[0]).collect::<Vec<_>>().join(", ")
}

/// The meaning of a keysym.
pub(crate) enum Symbol {
    Key(u8),
    Character(char),
    Dead(char),
}

pub(crate) fn by_keysym(keysym: u32) -> Option<Symbol> {
    if let Some(key) = KEYS.iter().find(|key| key.2.contains(&keysym)) {
        return Some(Symbol::Key(key.0));
    }
    let code_point = match keysym {
        // Latin-1 and the euro sign.
        0x21..=0xff | 0x20ac => keysym,
        // Digits and signs of the keypad.
        0xffaa..=0xffb9 | 0xffbd => keysym - 0xff80,
        0x0100_0000..=0x0110_ffff => keysym - 0x0100_0000,
        0xfe50 => return Some(Symbol::Dead(GRAVE)),
        0xfe51 => return Some(Symbol::Dead(ACUTE)),
        0xfe52 => return Some(Symbol::Dead(CIRCUMFLEX)),
        0xfe53 => return Some(Symbol::Dead(TILDE)),
        0xfe57 => return Some(Symbol::Dead(DIAERESIS)),
        _ => return None,
    };
    char::from_u32(code_point).map(Symbol::Character)
}
