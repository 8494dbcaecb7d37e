//! Checks YAML by the rules of cloud-init's parser, and returns an outline of its top levels.
//!
//! cloud-init reads YAML with PyYAML, which is stricter than YAML 1.2: no tabs between words, no unknown tags, no
//! lists as keys, one document. The parser here only reports events: aliases are never expanded, and it limits the
//! nesting. Callers limit the size.

use std::ops::Range;

use granit_parser::{ErrorKind, Event, Parser, ScalarStyle, ScanError, Tag};

/// Line and character position, both 1-based.
pub(super) type Position = (usize, usize);

/// Maximum key depth of the values recorded in the outline.
const OUTLINE_DEPTH: usize = 2;
/// Tags that PyYAML's safe loader knows.
const TAGS: [&str; 12] = [
    "binary",
    "bool",
    "float",
    "int",
    "map",
    "null",
    "omap",
    "pairs",
    "seq",
    "set",
    "str",
    "timestamp",
];
const NO_BREAK_SPACE: char = '\u{a0}';
const TAB: &str = "a tab, where cloud-init allows only spaces; replace it";
const NO_BREAK: &str = "a no-break space, where YAML needs a normal one; replace it";

/// A YAML node, without its children.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Node {
    Mapping,
    Sequence,
    /// A reference to an anchor.
    Alias,
    /// A word or number without quotes.
    Plain(String),
    /// A text in quotes or a text block.
    Quoted(String),
}

impl Node {
    /// The node's kind, for error messages.
    pub(super) fn description(&self) -> &'static str {
        match self {
            Self::Mapping => "a mapping",
            Self::Sequence => "a list",
            Self::Alias => "an alias",
            Self::Plain(_) | Self::Quoted(_) => "a text",
        }
    }

    pub(super) fn text(&self) -> Option<&str> {
        match self {
            Self::Plain(text) | Self::Quoted(text) => Some(text),
            _ => None,
        }
    }
}

/// The top levels of a YAML document.
#[derive(Debug, Default)]
pub(super) struct Outline {
    /// The top level, unless the document is empty.
    pub(super) root: Option<(Node, Position)>,
    values: Vec<(Vec<String>, Node, Position)>,
}

impl Outline {
    /// The value at this key path. As in PyYAML, the last value wins if a key repeats.
    pub(super) fn value(&self, path: &[&str]) -> Option<(&Node, Position)> {
        let found = self.values.iter().rev().find(|(keys, ..)| keys == path);
        found.map(|(_, node, at)| (node, *at))
    }
}

/// A mapping or list that is being read.
#[derive(Debug)]
struct Frame {
    is_mapping: bool,
    /// The key whose value follows or is being read.
    key: Option<String>,
}

/// Reads a document.
///
/// # Errors
/// The position, the cause and the remedy of the first problem.
pub(super) fn read(text: &str) -> Result<Outline, String> {
    let is_allowed = |char: char| !char.is_control() || matches!(char, '\t' | '\n' | '\r' | '\u{85}');
    if let Some(at) = text.find(|char| !is_allowed(char)) {
        return Err(problem(
            position(text, at),
            "YAML allows no control characters; remove it",
        ));
    }
    let mut outline = Outline::default();
    let mut frames: Vec<Frame> = Vec::new();
    let mut verbatim: Vec<Range<usize>> = Vec::new();
    let mut documents = 0;
    let options = granit_parser::options! { emit_comments: false };
    for event in Parser::new_from_str_with_options(text, options) {
        let (event, span) = event.map_err(|error| explain(text, &verbatim, &error))?;
        let at = (span.start.line(), span.start.col() + 1);
        let (node, tag) = match event {
            Event::DocumentStart { .. } => {
                documents += 1;
                if documents > 1 {
                    return Err(problem(at, "a second document begins; remove the line \"---\""));
                }
                continue;
            }
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                frames.pop();
                if let Some(parent) = frames.last_mut() {
                    parent.key = None;
                }
                continue;
            }
            Event::MappingStart { tag, .. } => (Node::Mapping, tag),
            Event::SequenceStart { tag, .. } => (Node::Sequence, tag),
            Event::Alias { .. } => (Node::Alias, None),
            Event::Scalar {
                value,
                style: ScalarStyle::Plain { .. },
                tag,
                ..
            } => {
                if has_misplaced_space(&value) {
                    return Err(problem(at, NO_BREAK));
                }
                (Node::Plain(value.into_owned()), tag)
            }
            Event::Scalar { value, tag, .. } => {
                verbatim.extend(span.byte_range());
                (Node::Quoted(value.into_owned()), tag)
            }
            _ => continue,
        };
        if tag.is_some_and(|tag| !is_known(&tag)) {
            let cause =
                "cloud-init does not know this tag; remove it, or put a value that begins with ! in quotes";
            return Err(problem(at, cause));
        }
        add(&mut outline, &mut frames, node, at)?;
    }
    if let Some(at) = stray_tab(text, &verbatim) {
        return Err(problem(position(text, at), TAB));
    }
    Ok(outline)
}

fn problem((line, character): Position, cause: &str) -> String {
    format!("line {line}, character {character}: {cause}")
}

/// Adds `node` to the outline as the root, a mapping key, a mapping value or a list item.
fn add(outline: &mut Outline, frames: &mut Vec<Frame>, node: Node, at: Position) -> Result<(), String> {
    let is_collection = matches!(node, Node::Mapping | Node::Sequence);
    let is_mapping = node == Node::Mapping;
    let depth = frames.len();
    match frames.last_mut() {
        None => {
            let is_null = matches!(&node, Node::Plain(text) if matches!(text.as_str(), "" | "~" | "null"));
            outline.root = (!is_null).then_some((node, at));
        }
        Some(frame) if frame.is_mapping && frame.key.is_none() => {
            if is_collection {
                let cause = "a mapping or list cannot be a key; put {{ … }} in quotes, or begin with the line \"## template: jinja\"";
                return Err(problem(at, cause));
            }
            frame.key = Some(node.text().unwrap_or_default().to_owned());
        }
        Some(frame) if frame.is_mapping => {
            if depth <= OUTLINE_DEPTH {
                let path = frames.iter().filter_map(|frame| frame.key.clone()).collect();
                outline.values.push((path, node, at));
            }
            if let Some(frame) = frames.last_mut().filter(|_| !is_collection) {
                frame.key = None;
            }
        }
        Some(_) => {}
    }
    if is_collection {
        frames.push(Frame {
            is_mapping,
            key: None,
        });
    }
    Ok(())
}

fn is_known(tag: &Tag) -> bool {
    let name = tag.suffix_in_namespace("tag:yaml.org,2002:");
    name.is_some_and(|name| TAGS.contains(&name.as_ref())) || tag.original() == "!"
}

/// Whether a no-break space stands where it changes the structure: before a key, after `-` or after `key:`.
fn has_misplaced_space(plain: &str) -> bool {
    plain.split_once(NO_BREAK_SPACE).is_some_and(|(before, _)| {
        before.is_empty() || before == "-" || (before.ends_with(':') && !before.contains(' '))
    })
}

/// The first tab outside of quotes, text blocks and comments; `verbatim` are the ranges of quotes and text blocks.
fn stray_tab(text: &str, verbatim: &[Range<usize>]) -> Option<usize> {
    let mut from = 0;
    let end = text.len()..text.len();
    for range in verbatim.iter().chain([&end]) {
        let between = text.get(from..range.start).unwrap_or_default();
        let (mut in_comment, mut after_blank) = (false, true);
        for (at, char) in between.char_indices() {
            in_comment = char != '\n' && (in_comment || (char == '#' && after_blank));
            if char == '\t' && !in_comment {
                return Some(from + at);
            }
            after_blank = char.is_whitespace();
        }
        from = range.end;
    }
    None
}

/// Finds a tab or no-break space in the indentation of the last two non-blank lines up to line `lines`. Two lines are
/// checked because the parser may report the error one line late.
fn wrong_indentation(text: &str, lines: usize, verbatim: &[Range<usize>]) -> Option<String> {
    let mut start = 0;
    let mut found = Vec::new();
    for line in text.split_inclusive('\n').take(lines) {
        if !line.trim().is_empty() {
            let mut indentation = line.char_indices().take_while(|(_, char)| char.is_whitespace());
            let wrong = indentation.find(|(_, char)| *char != ' ');
            let wrong = wrong.map(|(at, char)| (start + at, char));
            found.push(wrong.filter(|(at, _)| !verbatim.iter().any(|range| range.contains(at))));
        }
        start += line.len();
    }
    let (at, char) = found.into_iter().rev().take(2).flatten().next()?;
    let cause = if char == '\t' { TAB } else { NO_BREAK };
    Some(problem(position(text, at), cause))
}

/// The message for an error of the parser; `verbatim` as in [`stray_tab`].
fn explain(text: &str, verbatim: &[Range<usize>], error: &ScanError) -> String {
    let at = (error.marker().line(), error.marker().col() + 1);
    if let Some(problem) = wrong_indentation(text, at.0, verbatim) {
        return problem;
    }
    let remedy = match error.kind() {
        ErrorKind::UnexpectedCharacter { .. } => "put a value that begins with this character in quotes",
        ErrorKind::UnknownAnchor | ErrorKind::MissingAnchorOrAliasName => {
            "put a value that begins with * or & in quotes"
        }
        ErrorKind::MappingValueNotAllowed => {
            "put a value that contains a colon and a space in quotes, or correct the indentation"
        }
        ErrorKind::UnclosedQuotedScalar => "add the closing quote",
        ErrorKind::UnclosedFlowCollection { .. } => "add the closing bracket",
        ErrorKind::UnknownQuotedScalarEscape => "write \\\\ for a backslash, or use single quotes",
        ErrorKind::CommentNotSeparated => "put a space before #",
        _ => "correct the indentation or the quotes, here or in the line before",
    };
    problem(at, &format!("{}; {remedy}", error.kind()))
}

/// The 1-based line and character position of a byte offset.
pub(super) fn position(text: &str, offset: usize) -> (usize, usize) {
    let before = text.get(..offset).unwrap_or(text);
    let line = before.matches('\n').count() + 1;
    let character = before.chars().rev().take_while(|char| *char != '\n').count() + 1;
    (line, character)
}
