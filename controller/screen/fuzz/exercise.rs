//! The body of the fuzz target, also used by the ordinary tests.

use drover_proto::v1::{KeyboardLayout, ReadScreenResponse};
use drover_screen::{InputQueue, Painter, Picture, Session, ViewerError};

/// Input chunk size. Longer than most messages and a multiple of none, so messages are split at varying offsets.
const PIECE_BYTES: usize = 23;
/// Maximum updates per input. Without DesktopSize the screen is large, and each update takes milliseconds.
const UPDATES_MAX: usize = 3;

/// Feeds `bytes` to a viewer session, and checks that splitting the input into chunks gives the same result.
pub fn exercise(bytes: &[u8]) -> Result<(), ViewerError> {
    let mut painter = Painter::new(Picture::default());
    let small = ReadScreenResponse {
        width: 70,
        height: 65,
        ..ReadScreenResponse::default()
    };
    painter.apply(&small).expect("the picture is valid");
    let size = painter.viewer_size();
    let connect = || {
        (
            Session::new("vm", size, KeyboardLayout::De.into()),
            InputQueue::new(1),
        )
    };

    let (mut whole, mut whole_input) = connect();
    let expected = whole.receive(bytes, &mut whole_input);

    let (mut session, mut input) = connect();
    let mut updates = 0;
    let replies = bytes.chunks(PIECE_BYTES).map(|piece| {
        let reply = session.receive(piece, &mut input)?;
        painter.want(session.take_wanted());
        if updates < UPDATES_MAX && painter.update().is_some() {
            updates += 1;
        }
        Ok(reply)
    });
    let replies: Result<Vec<_>, ViewerError> = replies.collect();
    assert_eq!(replies.map(|replies| replies.concat()), expected);
    assert_eq!(input.offer(), whole_input.offer());
    expected.map(drop)
}
