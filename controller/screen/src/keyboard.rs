//! Translates a viewer's key events into scan codes.
//!
//! A viewer with QEMU's extension sends scan codes, which are forwarded. Other viewers send keysyms, and the server
//! chooses the keys that produce them in the guest's layout. The viewer's Shift is then only a hint (RFC 6143, 7.5.4):
//! its own layout may need Shift for a character for which the guest's does not, and scripts often send none.

use crate::input::InputQueue;
use crate::keys::{ALT_RIGHT, SHIFT, SHIFT_RIGHT, SHORTCUT_MODIFIERS, Symbol, by_keysym};
use crate::layout::{Layout, Level, Position};

pub(crate) struct Keyboard {
    layout: Layout,
}

impl Keyboard {
    pub(crate) fn new(layout: Layout) -> Self {
        Self { layout }
    }

    /// Handles a key event with a scan code. Falls back to the keysym if the viewer sent no scan code.
    pub(crate) fn scan_code(&self, code: u32, keysym: u32, down: bool, input: &mut InputQueue) {
        match u8::try_from(code) {
            Ok(code) if code & 0x7f != 0 => input.key(code, down),
            _ => self.keysym(keysym, down, input),
        }
    }

    /// Handles a key event with a keysym. Ignores keysyms that the layout lacks, because RFB cannot reject them.
    pub(crate) fn keysym(&self, keysym: u32, down: bool, input: &mut InputQueue) {
        let positions = match by_keysym(keysym) {
            Some(Symbol::Key(code)) => return input.key(code, down),
            Some(Symbol::Character(character)) => self.layout.positions(character),
            Some(Symbol::Dead(accent)) => self.layout.position(accent).map(|position| vec![position]),
            None => None,
        };
        match positions.as_deref().unwrap_or_default() {
            [only] if !down || self.wrong_modifiers(*only, input).is_empty() => input.key(only.code, down),
            positions if down => positions.iter().for_each(|position| self.tap(*position, input)),
            _ => {}
        }
    }

    /// The modifiers that must be pressed (true) or released for a character.
    fn wrong_modifiers(&self, position: Position, input: &InputQueue) -> Vec<(u8, bool)> {
        let has_alt_gr = self.layout.has_alt_gr();
        // In a shortcut such as ctrl-shift-t, Shift is intentional.
        let is_shortcut = SHORTCUT_MODIFIERS.iter().any(|code| input.holds(*code))
            || (!has_alt_gr && input.holds(ALT_RIGHT));
        let shifts: Vec<u8> = [SHIFT, SHIFT_RIGHT]
            .into_iter()
            .filter(|code| input.holds(*code))
            .collect();
        let mut wrong = match position.level {
            Level::Shift if shifts.is_empty() => vec![(SHIFT, true)],
            Level::Plain | Level::AltGr if !is_shortcut => shifts.iter().map(|code| (*code, false)).collect(),
            _ => Vec::new(),
        };
        let needs_alt_gr = position.level == Level::AltGr;
        if has_alt_gr && input.holds(ALT_RIGHT) != needs_alt_gr {
            wrong.push((ALT_RIGHT, needs_alt_gr));
        }
        wrong
    }

    /// Presses and releases a key with its modifiers. A held key would auto-repeat with the viewer's modifiers.
    fn tap(&self, position: Position, input: &mut InputQueue) {
        let wrong = self.wrong_modifiers(position, input);
        wrong.iter().for_each(|&(code, down)| input.key(code, down));
        input.key(position.code, true);
        input.key(position.code, false);
        wrong
            .iter()
            .rev()
            .for_each(|&(code, down)| input.key(code, !down));
    }
}
