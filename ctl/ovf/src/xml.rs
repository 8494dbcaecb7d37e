//! Text encodings, and access to XML by local names: producers differ in prefixes and even in namespaces.

use roxmltree::{Document, Node, ParsingOptions};

use crate::error::{Result, refuse};

/// The largest descriptors have licences in many languages, and less than a quarter of this size.
pub(crate) const TEXT_BYTES_MAX: u64 = 4 << 20;
const NODES_MAX: u32 = 200_000;

/// The text of a file in UTF-8, UTF-16 or Latin-1. An editor that changes the encoding does not update the XML declaration,
/// so the bytes decide.
pub(crate) fn decode(bytes: &[u8]) -> String {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units)
    };
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => utf16(u16::from_be_bytes),
        _ => match std::str::from_utf8(bytes) {
            Ok(text) => text.to_owned(),
            Err(_) => bytes.iter().copied().map(char::from).collect(),
        },
    };
    text.trim_start_matches('\u{feff}').to_owned()
}

/// Parses a descriptor. Entities can be declared only in a DTD, which is refused.
pub(crate) fn parse(text: &str) -> Result<Document<'_>> {
    let options = ParsingOptions {
        allow_dtd: false,
        nodes_limit: NODES_MAX,
        ..ParsingOptions::default()
    };
    match Document::parse_with_options(text.trim_start(), options) {
        Ok(document) => Ok(document),
        Err(roxmltree::Error::DtdDetected) => {
            refuse!("the descriptor has a DTD, which can define entities; remove <!DOCTYPE …> from it")
        }
        Err(error) => {
            let error: String = error.to_string().chars().take(200).collect();
            refuse!(
                "the descriptor is not valid XML: {error}; name an OVA or OVF file, or export the VM again"
            )
        }
    }
}

/// The trimmed value of an attribute.
pub(crate) fn attribute<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let found = node.attributes().find(|attribute| attribute.name() == name);
    found.map(|attribute| attribute.value().trim())
}

/// Whether the element has this name, or is a `<Section>` or `<Content>` of this type.
pub(crate) fn is(node: Node<'_, '_>, name: &str) -> bool {
    let of_type = |text: &str| {
        text.rsplit(':')
            .next()
            .and_then(|text| text.strip_suffix("_Type"))
            == Some(name)
    };
    match node.tag_name().name() {
        "Section" | "Content" => attribute(node, "type").is_some_and(of_type),
        own => own == name,
    }
}

pub(crate) fn children<'a, 'i>(node: Node<'a, 'i>, name: &str) -> impl Iterator<Item = Node<'a, 'i>> {
    node.children().filter(move |child| is(*child, name))
}

/// The elements at the end of a path of names.
pub(crate) fn all<'a, 'i>(node: Node<'a, 'i>, path: &[&str]) -> Vec<Node<'a, 'i>> {
    path.iter().fold(vec![node], |nodes, name| {
        nodes.into_iter().flat_map(|node| children(node, name)).collect()
    })
}

/// The trimmed text of an element, without comments.
pub(crate) fn text(node: Node<'_, '_>) -> String {
    let parts = node
        .children()
        .filter(Node::is_text)
        .filter_map(|part| part.text());
    parts.collect::<String>().trim().to_owned()
}

/// The first text at the end of a path that is not empty.
pub(crate) fn text_at(node: Node<'_, '_>, path: &[&str]) -> Option<String> {
    all(node, path)
        .into_iter()
        .map(text)
        .find(|text| !text.is_empty())
}

/// Whether a value is true in XML Schema, or as VMware writes it.
pub(crate) fn is_true(value: Option<&str>) -> bool {
    value.is_some_and(|value| value == "1" || value.eq_ignore_ascii_case("true"))
}

/// Whether an element applies in a deployment configuration.
pub(crate) fn applies(node: Node<'_, '_>, configuration: Option<&str>) -> bool {
    match attribute(node, "configuration") {
        None | Some("") => true,
        Some(ids) => ids.split_whitespace().any(|id| Some(id) == configuration),
    }
}
