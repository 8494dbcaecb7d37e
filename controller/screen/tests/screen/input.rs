//! Tests the input events that the VMM receives for keys, typed text and pointer movement.

use drover_proto::v1::KeyboardLayout::{self, De, Es, Fr, Gb, Us};
use drover_proto::v1::PointerEvent;
use drover_proto::v1::input_event::Kind;
use drover_screen::{Keystroke, Size, TypingError, ViewerError, combination, text};
use proptest::prelude::*;

use crate::seeded;
use crate::viewer::Viewer;

const SHIFT: u32 = 0xffe1;
const CTRL: u32 = 0xffe3;
const ALT_RIGHT: u32 = 0xffea;

/// The queued keys, such as `+2a` for a press and `-2a` for a release.
fn keys(viewer: &mut Viewer) -> String {
    let shown = viewer.events().into_iter().map(|event| match event {
        Kind::Key(key) => format!("{}{:02x}", if key.down { '+' } else { '-' }, key.code),
        other => format!("{other:?}"),
    });
    shown.collect::<Vec<_>>().join(" ")
}

fn key_event(keysym: u32, down: bool) -> Vec<u8> {
    [[4, down.into(), 0, 0], keysym.to_be_bytes()].concat()
}

fn pointer_event(x: u16, y: u16, buttons: u8) -> Vec<u8> {
    [[5, buttons], x.to_be_bytes(), y.to_be_bytes()].concat()
}

/// Presses `keysyms` in order, releases them in reverse order, and returns the queued key events.
fn pressed(layout: KeyboardLayout, keysyms: &[u32]) -> String {
    let mut viewer = Viewer::new(layout, &[]);
    let presses = keysyms.iter().map(|keysym| key_event(*keysym, true));
    let releases = keysyms.iter().rev().map(|keysym| key_event(*keysym, false));
    viewer
        .send(&presses.chain(releases).collect::<Vec<_>>().concat())
        .unwrap();
    assert!(!viewer.input.holds_any());
    keys(&mut viewer)
}

fn typed(strokes: &[Keystroke]) -> String {
    let mut viewer = Viewer::new(Us, &[]);
    strokes.iter().for_each(|stroke| stroke.press(&mut viewer.input));
    keys(&mut viewer)
}

#[test]
fn modifiers_are_added_and_removed_for_keysyms() {
    for (layout, keysyms, expected) in [
        (Us, &['a'.into()][..], "+1e -1e"),
        (Us, &['A'.into()], "+2a +1e -1e -2a"),
        (Us, &[SHIFT, 'A'.into()], "+2a +1e -1e -2a"),
        (Us, &[SHIFT, '/'.into()], "+2a -2a +35 -35 +2a -2a"),
        (Us, &[CTRL, SHIFT, 't'.into()], "+1d +2a +14 -14 -2a -1d"),
        (Us, &[ALT_RIGHT, 'f'.into()], "+b8 +21 -21 -b8"),
        (Us, &[0xfe03, '@'.into()], "+2a +03 -03 -2a"),
        (Us, &[0xffe5, 0xffb1], "+02 -02"),
        (Us, &['ü'.into()], ""),
        (De, &[SHIFT, '@'.into()], "+2a -2a +b8 +10 -10 -b8 +2a -2a"),
        (De, &[ALT_RIGHT, 'z'.into()], "+b8 -b8 +15 -15 +b8 -b8"),
        (De, &[0xfe52], "+29 -29"),
        (De, &['é'.into()], "+0d -0d +12 -12"),
        (Fr, &[0x0100_20ac], "+b8 +12 -12 -b8"),
    ] {
        assert_eq!(pressed(layout, keysyms), expected, "{layout:?} {keysyms:x?}");
    }
}

#[test]
fn scan_code_takes_precedence_over_keysym() {
    let mut viewer = Viewer::new(De, &[]);
    for (down, keysym, code) in [(1, b'A', 0xd3), (0, 0, 0xd3), (0, 0, 0x10), (1, b'z', 0)] {
        viewer
            .send(&[255, 0, 0, down, 0, 0, 0, keysym, 0, 0, 0, code])
            .unwrap();
    }
    assert_eq!(keys(&mut viewer), "+d3 -d3 +15");
}

#[test]
fn a_text_is_typed_with_the_keys_of_the_layout() {
    for (layout, written, expected) in [
        (Us, "z\t \r\n\n", "+2c -2c +0f -0f +39 -39 +1c -1c +1c -1c"),
        (Gb, "£\\", "+2a +04 -04 -2a +56 -56"),
        (De, "z|^", "+15 -15 +b8 +56 -56 -b8 +29 -29 +39 -39"),
        (
            Fr,
            "a1Ë",
            "+10 -10 +2a +02 -02 -2a +2a +1a -1a -2a +2a +12 -12 -2a",
        ),
        (Es, "ñá", "+27 -27 +28 -28 +1e -1e"),
    ] {
        assert_eq!(
            typed(&text(written, layout.into()).unwrap()),
            expected,
            "{written}"
        );
    }
}

#[test]
fn each_layout_maps_ascii_characters_to_distinct_keystrokes() {
    for layout in [Us, Gb, De, Fr, Es] {
        let keys = (' '..='~').map(|character| typed(&text(&character.to_string(), layout.into()).unwrap()));
        assert_eq!(
            keys.collect::<std::collections::BTreeSet<_>>().len(),
            95,
            "{layout:?}"
        );
    }
}

#[test]
fn error_names_the_character_missing_from_the_layout() {
    let refused = text("grün", Us.into()).unwrap_err().to_string();
    assert!(
        refused.starts_with("the layout us has no key for 'ü' (U+00FC)"),
        "{refused}"
    );
    for character in ['\u{301}', '\u{1b}', 'ñ'] {
        let refused = text(&format!("e{character}"), De.into());
        assert_eq!(refused, Err(TypingError::Character(character, "de")));
    }
}

#[test]
fn a_combination_is_pressed_in_order_and_released_in_reverse() {
    for (layout, joined, expected) in [
        (Us, "ctrl-alt-delete", "+1d +38 +d3 -d3 -38 -1d"),
        (Us, "F2", "+3c -3c"),
        (Us, "Ctrl-C", "+1d +2e -2e -1d"),
        (Us, "C", "+2a +2e -2e -2a"),
        (Us, "-", "+0c -0c"),
        (Us, "shift-+", "+2a +0d -0d -2a"),
        (De, "ctrl--", "+1d +35 -35 -1d"),
        (Fr, "ctrl-a", "+1d +10 -10 -1d"),
    ] {
        assert_eq!(
            typed(&[combination(joined, layout.into()).unwrap()]),
            expected,
            "{joined}"
        );
    }
    for (joined, error) in [
        ("ctrl-entr", TypingError::Name("entr".into())),
        ("ctrl-", TypingError::Name(String::new())),
        ("", TypingError::Name(String::new())),
        ("alt-ä", TypingError::Character('ä', "us")),
        ("a-b-c-d-e-f-g-h-i", TypingError::TooManyKeys(9)),
    ] {
        assert_eq!(combination(joined, Us.into()), Err(error));
    }
}

#[test]
fn only_unsent_pointer_moves_are_coalesced() {
    let mut viewer = Viewer::new(Us, &[]);
    viewer.session.set_screen_size(Size::new(641, 481));
    viewer.send(&pointer_event(0, 0, 0)).unwrap();
    viewer.input.offer();
    for (x, y, buttons) in [(1, 1, 0), (320, 240, 0), (640, 0, 1), (5, 5, 1), (9999, 480, 1)] {
        viewer.send(&pointer_event(x, y, buttons)).unwrap();
    }
    let expected = [(0, 0, 0), (16384, 16384, 0), (32767, 0, 1), (32767, 32767, 1)];
    assert_eq!(
        viewer.events(),
        expected.map(|(x, y, buttons)| Kind::Pointer(PointerEvent { x, y, buttons }))
    );
    assert!(viewer.input.holds_any());
}

#[test]
fn cancel_queues_release_all_with_a_new_sequence_number() {
    let mut viewer = Viewer::new(Us, &[]);
    viewer.input.cancel();
    assert!(viewer.input.is_empty());
    viewer
        .send(&[key_event(SHIFT, true), key_event(CTRL, true)].concat())
        .unwrap();
    viewer.input.cancel();
    assert_eq!((viewer.input.offer().first, viewer.input.holds_any()), (2, false));
    assert_eq!(viewer.events(), [Kind::ReleaseAll(true)]);
}

#[test]
fn input_that_the_guest_does_not_read_is_bounded() {
    let mut viewer = Viewer::new(Us, &[]);
    viewer.send(&pointer_event(1, 1, 0).repeat(20_000)).unwrap();
    assert_eq!(
        viewer.send(&key_event(SHIFT, true).repeat(20_000)),
        Err(ViewerError::InputFull)
    );
}

proptest! {
    #![proptest_config(seeded(256))]

    /// The VMM accepts only part of each request, and its response may be lost.
    #[test]
    fn retries_neither_lose_nor_duplicate_events(
        steps in prop::collection::vec((0..3_u8, any::<u8>(), 0..4_usize, any::<bool>()), 1..60),
    ) {
        let (mut viewer, mut undisturbed) = (Viewer::new(Us, &[]), Viewer::new(Us, &[]));
        let mut received: Vec<Kind> = Vec::new();
        let mut offer = |viewer: &mut Viewer, taken: usize, is_lost: bool| {
            let request = viewer.input.offer();
            let taken = taken.min(request.events.len());
            for (number, event) in (request.first as usize..).zip(&request.events[..taken]) {
                match received.get(number) {
                    Some(known) => assert_eq!(Some(*known), event.kind),
                    None => received.extend(event.kind),
                }
            }
            viewer.input.accept(if is_lost { 0 } else { taken });
        };
        for (kind, value, taken, is_lost) in steps {
            let message = match kind {
                0 => key_event(value.into(), true),
                _ => pointer_event(value.into(), 0, 0),
            };
            viewer.send(&message).unwrap();
            undisturbed.send(&message).unwrap();
            if taken > 0 {
                offer(&mut viewer, taken - 1, is_lost);
            }
        }
        offer(&mut viewer, usize::MAX, false);
        // The queue merges consecutive unsent pointer moves, so compare only the last move of each sequence.
        let is_move = |event: &Kind| matches!(event, Kind::Pointer(_));
        received.reverse();
        received.dedup_by(|earlier, later| is_move(earlier) && is_move(later));
        received.reverse();
        prop_assert_eq!(received, undisturbed.events());
    }
}
