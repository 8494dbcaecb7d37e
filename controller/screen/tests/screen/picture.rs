//! Tests PNG export and the validation of untrusted VMM responses.

use drover_proto::v1::ReadScreenResponse;
use drover_screen::{InvalidPicture, Picture};
use proptest::prelude::*;

use crate::seeded;
use crate::viewer::screen;

#[test]
fn a_png_has_the_pixels_of_the_picture() {
    let mut picture = Picture::default();
    assert_eq!(picture.to_png(), None);
    picture
        .apply(&screen(5, 66, 65, |x, y| ((x << 16) | (y << 8) | 7) as u32))
        .unwrap();
    let file = std::io::Cursor::new(picture.to_png().unwrap());
    let mut pixels = vec![0; 66 * 65 * 3];
    let info = png::Decoder::new(file)
        .read_info()
        .unwrap()
        .next_frame(&mut pixels)
        .unwrap();
    assert_eq!((info.width, info.height), (66, 65));
    let expected: Vec<u8> = (0..65)
        .flat_map(|y| (0..66).flat_map(move |x| [x, y, 7]))
        .collect();
    assert_eq!(pixels, expected);
    assert_eq!(
        (picture.request().seen_frame, picture.request().seen_version),
        (5, 1)
    );
}

#[test]
fn invalid_screen_response_leaves_the_picture_unchanged() {
    let mut picture = Picture::default();
    picture.apply(&screen(1, 3, 3, |_, _| 1)).unwrap();
    let before = (picture.request(), picture.to_png());
    let mut refused = |change: fn(&mut ReadScreenResponse)| {
        let mut response = screen(2, 65, 1, |_, _| 2);
        change(&mut response);
        picture.apply(&response).unwrap_err()
    };
    assert_eq!(refused(|it| it.width = 2561), InvalidPicture::Size(2561, 1));
    assert_eq!(
        refused(|it| it.height = u32::MAX),
        InvalidPicture::Size(65, u32::MAX)
    );
    assert_eq!(refused(|it| it.height = 0), InvalidPicture::Tiles(0));
    assert_eq!(refused(|it| it.tiles = vec![0, 2]), InvalidPicture::Tiles(2));
    assert_eq!(refused(|it| it.tiles = vec![0; 3]), InvalidPicture::Tiles(2));
    assert_eq!(refused(|it| it.tiles = vec![0]), InvalidPicture::Pixels(256));
    assert_eq!(refused(|it| it.width = 66), InvalidPicture::Pixels(264));
    assert_eq!(refused(|it| it.pixels.clear()), InvalidPicture::Pixels(260));
    assert_eq!((picture.request(), picture.to_png()), before);
}

proptest! {
    #![proptest_config(seeded(512))]

    #[test]
    fn a_damaged_response_is_applied_completely_or_not_at_all(
        (width, height) in (0..200_u32, 0..4_u32),
        tiles in prop::collection::vec(0..4_u32, 0..4),
        damage in prop::option::of(any::<(prop::sample::Index, u8)>()),
    ) {
        let mut response = ReadScreenResponse { width, height, tiles, ..screen(1, 64, 2, |x, _| x as u32) };
        if let Some((at, byte)) = damage {
            *at.get_mut(&mut response.pixels) = byte;
        }
        let mut picture = Picture::default();
        let expected = match picture.apply(&response) {
            Ok(()) => (1, width as usize),
            Err(_) => (0, 0),
        };
        prop_assert_eq!((picture.request().seen_frame, picture.size().width), expected);
    }
}
