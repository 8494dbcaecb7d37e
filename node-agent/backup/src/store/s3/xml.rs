//! Parses the XML responses of S3. Ignores XML namespaces, which differ between servers.

use jiff::Timestamp;
use percent_encoding::percent_decode_str;
use roxmltree::{Document, Node};

/// An object, one of its versions, or a delete marker.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Object {
    pub(super) key: String,
    pub(super) bytes: u64,
    pub(super) modified: Option<Timestamp>,
    pub(super) etag: String,
    pub(super) version: String,
    pub(super) is_latest: bool,
    pub(super) is_delete_marker: bool,
}

/// A page of the answer to `ListObjectsV2` or `ListObjectVersions`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Page {
    pub(super) objects: Vec<Object>,
    pub(super) folders: Vec<String>,
    /// The query parameters for the next page. Empty: this is the last one.
    pub(super) next: Vec<(&'static str, String)>,
}

fn parse(body: &[u8]) -> Option<Document<'_>> {
    Document::parse(std::str::from_utf8(body).ok()?).ok()
}

fn text<'a>(parent: Node<'a, '_>, name: &str) -> &'a str {
    let child = parent.children().find(|child| child.tag_name().name() == name);
    child.and_then(|child| child.text()).unwrap_or_default()
}

/// The text of an element below the root; empty if there is none.
pub(super) fn field(body: &[u8], name: &str) -> String {
    parse(body).map_or_else(String::new, |document| {
        text(document.root_element(), name).to_owned()
    })
}

/// The code of an error, if it is safe to show.
pub(super) fn error_code(body: &[u8]) -> String {
    let code = field(body, "Code");
    let is_word = code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_alphanumeric());
    if is_word { code } else { String::new() }
}

impl Page {
    /// Parses a listing page. `None` if it is invalid, or truncated without a continuation marker, which would hide files.
    pub(super) fn parse(body: &[u8]) -> Option<Self> {
        let document = parse(body)?;
        let root = document.root_element();
        let markers: &[(&'static str, &str)] = match root.tag_name().name() {
            "ListBucketResult" => &[("continuation-token", "NextContinuationToken")],
            "ListVersionsResult" => &[
                ("key-marker", "NextKeyMarker"),
                ("version-id-marker", "NextVersionIdMarker"),
            ],
            _ => return None,
        };
        let is_encoded = text(root, "EncodingType") == "url";
        let value = |node: Node<'_, '_>, name: &str| {
            let raw = text(node, name);
            if is_encoded && matches!(name, "Key" | "Prefix" | "NextKeyMarker") {
                return percent_decode_str(&raw.replace('+', " "))
                    .decode_utf8_lossy()
                    .into_owned();
            }
            raw.to_owned()
        };
        let mut page = Self::default();
        for node in root.children() {
            match node.tag_name().name() {
                "CommonPrefixes" => page.folders.push(value(node, "Prefix")),
                tag @ ("Contents" | "Version" | "DeleteMarker") => {
                    let is_delete_marker = tag == "DeleteMarker";
                    page.objects.push(Object {
                        key: value(node, "Key"),
                        bytes: match text(node, "Size") {
                            "" => 0,
                            size => size.parse().ok()?,
                        },
                        modified: text(node, "LastModified").parse().ok(),
                        etag: text(node, "ETag").to_owned(),
                        version: text(node, "VersionId").to_owned(),
                        is_latest: text(node, "IsLatest") == "true",
                        is_delete_marker,
                    });
                }
                _ => {}
            }
        }
        if text(root, "IsTruncated") == "true" {
            let all = markers
                .iter()
                .map(|(parameter, tag)| (*parameter, value(root, tag)));
            page.next = all.filter(|(_, value)| !value.is_empty()).collect();
            if page.next.is_empty() {
                return None;
            }
        }
        Some(page)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const PAGE: &str = "<ListBucketResult xmlns='http://s3.amazonaws.com/doc/2006-03-01/'>\
        <IsTruncated>true</IsTruncated><NextContinuationToken>a&amp;b</NextContinuationToken>\
        <Contents><Key>k</Key><Size>7</Size></Contents></ListBucketResult>";

    #[test]
    fn truncated_listing_requires_a_continuation_marker() {
        let page = Page::parse(PAGE.as_bytes()).unwrap();
        assert_eq!(page.next, [("continuation-token", "a&b".to_owned())]);
        assert_eq!((page.objects[0].key.as_str(), page.objects[0].bytes), ("k", 7));
        assert_eq!(Page::parse(PAGE.replace("a&amp;b", "").as_bytes()), None);
    }

    #[test]
    fn keys_are_decoded_only_if_the_listing_declares_an_encoding() {
        for (declaration, key) in [("<EncodingType>url</EncodingType>", "a/b c"), ("", "a%2Fb+c")] {
            let body = format!(
                "<ListBucketResult>{declaration}<Contents><Key>a%2Fb+c</Key></Contents></ListBucketResult>"
            );
            assert_eq!(Page::parse(body.as_bytes()).unwrap().objects[0].key, key);
        }
    }

    #[test]
    fn listing_parser_rejects_an_html_page() {
        assert_eq!(Page::parse(b"<html><body>Welcome</body></html>"), None);
    }

    #[test]
    fn only_alphanumeric_error_codes_are_shown() {
        assert_eq!(error_code(b"<Error><Code>SlowDown</Code></Error>"), "SlowDown");
        assert_eq!(error_code(b"<Error><Code>/?X-Amz-Signature=1</Code></Error>"), "");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn listing_parser_rejects_incomplete_xml(end in 0..PAGE.len()) {
            prop_assert_eq!(Page::parse(&PAGE.as_bytes()[..end]), None);
        }

        #[test]
        fn corrupt_byte_never_adds_an_object_to_a_listing(at in 0..PAGE.len(), byte: u8) {
            let mut body = PAGE.as_bytes().to_vec();
            body[at] = byte;
            prop_assert!(Page::parse(&body).is_none_or(|page| page.objects.len() <= 1));
        }
    }
}
