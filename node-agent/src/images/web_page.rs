//! Detects error pages saved in place of an image. A raw disk has no signature, so they would be accepted by name.

use std::fs::File;
use std::io;

use super::raw_disk::read_at;

/// Number of leading bytes of a file that are examined.
const HEAD_BYTES: u64 = 1024;
const SECTOR: u64 = 512;
/// Tags that identify HTML. Every HTML document has one near its start.
const HTML_MARKS: [&str; 4] = ["<!doctype html", "<html", "<head", "<body"];
/// Lower-case prefixes of other files that servers send instead of an image.
const STAND_INS: [(&str, &str); 4] = [
    ("<", "an XML document, such as a server's error message"),
    ("{", "a JSON document, such as a server's error message"),
    ("version https://git-lfs", "a Git LFS pointer"),
    ("d8:announce", "a torrent"),
];
/// Keywords that identify a plain-text error response.
const ERROR_WORDS: [&str; 5] = ["not found", "forbidden", "denied", "unauthorized", "error"];

/// The error text for a web page, or for a placeholder file that is named like a disk.
///
/// # Errors
/// The file cannot be read.
pub(super) fn problem(file: &File, is_named_like_disk: bool) -> io::Result<Option<String>> {
    let found = classify(
        &read_at(file, 0, HEAD_BYTES)?,
        file.metadata()?.len(),
        is_named_like_disk,
    );
    Ok(found.map(|what| {
        format!("the file is {what}, not an image; download or copy it again, from the image's direct link")
    }))
}

fn classify(head: &[u8], file_bytes: u64, is_named_like_disk: bool) -> Option<&'static str> {
    let text = drover_text::decode_lossy(head).to_ascii_lowercase();
    let text = text.trim_start();
    let is_text = !head.contains(&0);
    if is_text && text.starts_with('<') && HTML_MARKS.iter().any(|mark| text.contains(mark)) {
        return Some("a web page");
    }
    // Accept a file of whole sectors, because a real disk may begin with any text, such as a guest's configuration.
    if !is_named_like_disk || file_bytes.is_multiple_of(SECTOR) {
        return None;
    }
    if is_text && file_bytes < SECTOR && ERROR_WORDS.iter().any(|word| text.contains(word)) {
        return Some("a server's error message");
    }
    let (start, what) = STAND_INS.into_iter().find(|(start, _)| text.starts_with(start))?;
    // A one-byte prefix is too weak to identify a binary file.
    (is_text || start.len() > 1).then_some(what)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(content: &str, is_named_like_disk: bool) -> Option<&'static str> {
        classify(content.as_bytes(), content.len() as u64, is_named_like_disk)
    }

    #[test]
    fn a_web_page_is_recognized_under_any_name_and_size() {
        let whole_sector = format!("{:512}", "<HTML>");
        for page in [
            "<!DOCTYPE html><html><body>Please wait</body></html>\n",
            "\u{feff}\r\n<!-- mirror -->\r\n<html lang=\"en\">",
            "<?xml version=\"1.0\"?><html xmlns=\"http://www.w3.org/1999/xhtml\">",
            whole_sector.as_str(),
        ] {
            assert_eq!(of(page, false), Some("a web page"), "{page}");
        }
    }

    #[test]
    fn other_server_responses_named_like_a_disk_are_detected() {
        for (content, words) in [
            ("404: Not Found", "error message"),
            ("<Error><Code>NoSuchKey</Code></Error>", "error message"),
            ("<?xml version=\"1.0\"?><metalink/>", "XML"),
            ("{\"message\": \"Please log in\"}", "JSON"),
            ("version https://git-lfs.github.com/spec/v1\n", "Git LFS"),
            ("d8:announce3:url6:pieces2:\0\u{1}", "torrent"),
        ] {
            assert!(of(content, true).unwrap().contains(words), "{content}");
            assert_eq!(of(content, false), None, "{content}");
        }
    }

    #[test]
    fn disk_starting_with_text_is_not_detected_as_a_web_page() {
        let configuration = format!("{:512}", "{\"error\": false}");
        for disk in ["data", "1\n2\n3\n", "<html>\0\0", configuration.as_str()] {
            assert_eq!(of(disk, true), None, "{disk}");
        }
    }
}
