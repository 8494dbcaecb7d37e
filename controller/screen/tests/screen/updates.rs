//! Tests the framebuffer updates that viewers receive.

use drover_proto::v1::KeyboardLayout::Us;
use drover_screen::{Painter, Picture, Size};
use proptest::prelude::*;

use crate::seeded;
use crate::viewer::{DESKTOP_SIZE, EXTENDED_KEYS, Format, RAW, Viewer, ZRLE, screen};

const GREY: u32 = 0x80_80_80;

/// A viewer that shows a grey screen of three by two tiles.
fn watching() -> Viewer {
    let mut viewer = Viewer::new(Us, &[ZRLE, DESKTOP_SIZE]);
    viewer.painter.apply(&screen(1, 130, 70, |_, _| GREY)).unwrap();
    assert_eq!(viewer.changes().unwrap(), [(0, 0, 130, 70, DESKTOP_SIZE)]);
    assert_eq!(
        viewer.changes().unwrap(),
        [(0, 0, 130, 64, ZRLE), (0, 64, 130, 6, ZRLE)]
    );
    viewer
}

#[test]
fn update_after_a_vmm_change_contains_only_changed_tiles() {
    let mut viewer = watching();
    viewer.painter.apply(&screen(2, 130, 70, |_, _| GREY)).unwrap();
    assert_eq!(viewer.changes(), None);
    let dot = |x, y| if (x, y) == (129, 69) { 0x01_02_03 } else { GREY };
    viewer.painter.apply(&screen(3, 130, 70, dot)).unwrap();
    assert_eq!(
        viewer.update().unwrap(),
        [(128, 64, 2, 6, ZRLE)],
        "the request was still open"
    );
    assert_eq!(viewer.pixel(129, 69), [1, 2, 3]);
}

#[test]
fn update_request_returns_only_the_latest_picture() {
    let mut viewer = watching();
    for blue in 1..=3 {
        viewer.painter.apply(&screen(1, 130, 70, |_, _| blue)).unwrap();
        assert_eq!(viewer.update(), None);
    }
    assert!(viewer.changes().is_some());
    assert_eq!((viewer.pixel(0, 0), viewer.changes()), ([0, 0, 3], None));
}

#[test]
fn non_incremental_update_request_is_always_answered() {
    let mut viewer = watching();
    viewer.send(&[3, 0, 0, 70, 0, 1, 0, 1, 0, 1]).unwrap();
    assert_eq!(viewer.update().unwrap(), [(64, 0, 64, 64, ZRLE)]);
    viewer.send(&[3, 0, 9, 0, 9, 0, 0, 1, 0, 1]).unwrap();
    assert_eq!(viewer.update().unwrap(), [], "outside of the screen");
}

#[test]
fn missing_picture_is_drawn_black_at_the_previous_size() {
    let mut viewer = watching();
    viewer.painter.apply(&screen(2, 0, 0, |_, _| 0)).unwrap();
    assert!(viewer.changes().is_some());
    assert_eq!((viewer.size, viewer.pixel(129, 69)), (Size::new(130, 70), [0; 3]));
}

#[test]
fn a_viewer_without_desktop_size_gets_a_cropped_and_padded_picture() {
    let mut viewer = Viewer::new(Us, &[RAW, ZRLE]);
    viewer
        .painter
        .apply(&screen(1, 1100, 10, |x, _| x as u32))
        .unwrap();
    assert!(
        viewer
            .changes()
            .unwrap()
            .iter()
            .all(|rectangle| rectangle.4 == RAW)
    );
    assert_eq!(viewer.size, Size::new(1024, 768));
    assert_eq!(
        [viewer.pixel(1023, 9), viewer.pixel(1023, 10)],
        [[0, 3, 255], [0; 3]]
    );
}

#[test]
fn initial_size_fits_the_picture_and_firmware_modes() {
    let mut picture = Picture::default();
    picture.apply(&screen(1, 1100, 10, |_, _| 0)).unwrap();
    assert_eq!(Painter::new(picture).viewer_size(), Size::new(1100, 768));
}

#[test]
fn extended_key_events_are_confirmed_once() {
    let mut viewer = watching();
    viewer
        .send(&[&[2, 0, 0, 1][..], &EXTENDED_KEYS.to_be_bytes()].concat())
        .unwrap();
    assert_eq!(viewer.update(), None);
    assert_eq!(viewer.changes().unwrap(), [(0, 0, 0, 0, EXTENDED_KEYS)]);
    assert_eq!(viewer.changes(), None);
}

fn formats() -> impl Strategy<Value = Format> {
    let format = |bits, depth, is_big_endian, max, shift, compressed| Format {
        bits,
        depth,
        is_big_endian,
        max,
        shift,
        compressed,
    };
    prop::sample::select(vec![
        Format::NATIVE,
        format(32, 24, false, [255; 3], [8, 16, 24], (1, 4)),
        format(32, 24, true, [255; 3], [0, 8, 16], (1, 4)),
        format(32, 24, true, [255; 3], [24, 16, 8], (0, 3)),
        format(32, 24, false, [255; 3], [24, 8, 0], (0, 4)),
        format(32, 32, false, [255; 3], [16, 8, 0], (0, 4)),
        format(32, 30, true, [1023; 3], [20, 10, 0], (0, 4)),
        format(16, 16, false, [31, 63, 31], [11, 5, 0], (0, 2)),
        format(16, 15, true, [31; 3], [0, 5, 10], (0, 2)),
        format(8, 8, true, [7, 7, 3], [0, 3, 6], (0, 1)),
    ])
}

proptest! {
    #![proptest_config(seeded(96))]

    #[test]
    fn updates_decode_correctly_in_the_viewers_pixel_format(
        encoding in prop::sample::select(vec![RAW, ZRLE, ZRLE]),
        steps in prop::collection::vec(
            (formats(), 1..140_usize, 1..70_usize, prop::collection::vec(0..1_u32 << 24, 1..22)),
            1..4,
        ),
    ) {
        let mut viewer = Viewer::new(Us, &[encoding, DESKTOP_SIZE]);
        for (format, width, height, palette) in steps {
            let colour = |x: usize, y: usize| palette[(x * x / 7 + y) % palette.len()];
            viewer.painter.apply(&screen(1, width, height, colour)).unwrap();
            viewer.format = format;
            viewer.send(&[&format.message()[..], &[3, 0, 0, 0, 0, 0, 1, 0, 1, 0]].concat()).unwrap();
            while viewer.changes().is_some() {}
            prop_assert_eq!(viewer.size, Size::new(width, height));
            for (at, shown) in viewer.pixels.iter().enumerate() {
                let levels = colour(at % width, at / width).to_be_bytes();
                let nearest = [0, 1, 2].map(|at| (f64::from(levels[at + 1]) / 255.0 * f64::from(format.max[at])).round());
                prop_assert_eq!(shown.map(f64::from), nearest);
            }
        }
    }
}
