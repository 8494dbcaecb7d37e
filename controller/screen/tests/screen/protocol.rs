//! Tests RFB handshakes and the handling of invalid viewer input.

use std::path::Path;

use drover_proto::v1::KeyboardLayout::Us;
use drover_screen::{InputQueue, Session, Size, ViewerError};
use proptest::prelude::*;

use crate::exercise::exercise;
use crate::seeded;
use crate::viewer::{Format, Viewer};

fn reply(bytes: &[u8]) -> Result<Vec<u8>, ViewerError> {
    Session::new("web", Size::new(1024, 768), Us.into()).receive(bytes, &mut InputQueue::new(1))
}

#[test]
fn handshake_matches_each_rfb_version() {
    let init = [
        &[4, 0, 3, 0][..],
        &Format::NATIVE.message()[4..],
        b"\0\0\0\x03web",
    ]
    .concat();
    for (sent, security) in [
        (&b"RFB 003.008\n\x01\x01"[..], &[1, 1, 0, 0, 0, 0][..]),
        (b"RFB 003.007\n\x01\x00", &[1, 1]),
        (b"RFB 003.003\n\x01", &[0, 0, 0, 1]),
        (b"RFB 003.005\n\x01", &[0, 0, 0, 1]),
    ] {
        assert_eq!(reply(sent).unwrap(), [security, &init].concat());
    }
}

#[test]
fn other_protocols_and_security_types_are_refused() {
    assert_eq!(reply(b"POST / HTTP/1.1\r\n"), Err(ViewerError::Version));
    assert_eq!(reply(b"RFB 003.00x\n"), Err(ViewerError::Version));
    assert_eq!(reply(b"RFB 003.008\n\x02"), Err(ViewerError::Security(2)));
}

#[test]
fn invalid_messages_are_refused() {
    let format = |bits, shift| {
        Format {
            bits,
            shift,
            ..Format::NATIVE
        }
        .message()
    };
    let colour_map = [&[0, 0, 0, 0, 8, 8][..], &[0; 14]].concat();
    for (message, error) in [
        (colour_map, ViewerError::ColourMap),
        (format(24, [16, 8, 0]), ViewerError::PixelFormat(24)),
        (format(255, [200, 8, 0]), ViewerError::PixelFormat(255)),
        (format(16, [9, 8, 0]), ViewerError::PixelFormat(16)),
        (format(32, [255, 8, 0]), ViewerError::PixelFormat(32)),
        (vec![2, 0, 4, 1], ViewerError::Encodings(1025)),
        (vec![6, 0, 0, 0, 1, 0, 0, 1], ViewerError::CutText(0x0100_0001)),
        (vec![150], ViewerError::Message(150)),
        (vec![255, 1], ViewerError::Message(255)),
    ] {
        assert_eq!(Viewer::new(Us, &[]).send(&message), Err(error));
    }
}

#[test]
fn clipboard_messages_are_ignored() {
    let mut viewer = Viewer::new(Us, &[]);
    let key = [4, 1, 0, 0, 0, 0, 0, b'a'];
    viewer
        .send(&[6, 0, 0, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 16])
        .unwrap();
    for _ in 0..3 {
        viewer.send(&key).unwrap();
    }
    assert_eq!(viewer.events().len(), 1);
}

/// The names and contents of the fuzz target's inputs, sorted.
fn corpus() -> Vec<(String, Vec<u8>)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus/rfb");
    let read = |file: std::fs::DirEntry| {
        (
            file.file_name().into_string().unwrap(),
            std::fs::read(file.path()).unwrap(),
        )
    };
    let mut files: Vec<_> = std::fs::read_dir(folder).unwrap().flatten().map(read).collect();
    files.sort();
    files
}

#[test]
fn corpus_results_match_the_file_names() {
    let corpus = corpus();
    assert!(corpus.len() >= 7);
    for (name, bytes) in corpus {
        match exercise(&bytes) {
            Ok(()) => assert!(!name.starts_with("refused-"), "{name}"),
            Err(error) => assert!(!name.starts_with("valid-"), "{name}: {error}"),
        }
    }
}

proptest! {
    #![proptest_config(seeded(512))]

    /// The assertions of this test are in the function `exercise`.
    #[test]
    fn corrupt_input_gives_the_same_result_when_chunked(
        (_, mut bytes) in prop::sample::select(corpus()),
        edits in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..5),
    ) {
        for (at, byte) in edits {
            *at.get_mut(&mut bytes) = byte;
        }
        let _ = exercise(&bytes);
    }
}
