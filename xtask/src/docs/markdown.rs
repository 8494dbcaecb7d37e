//! Checks the links, anchors and repository paths in all Markdown files.
//!
//! Text in backticks is checked as a path in two cases:
//!
//! - It begins with a folder in the repository's root or beside the page (`vmm/src/sandbox`), and must exist there.
//! - It names a source file (`cpu/state.rs`), and must be the end of some path.
//!
//! In a path, `*` and `<name>` stand for any part of a name, `…` for any folders, and `{a,b}` for both `a` and `b`.
//! URLs, HTML, code blocks and the folders that `.gitignore` lists with a leading slash are not checked.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use percent_encoding::percent_decode_str;
use pulldown_cmark::{BrokenLink, Event, LinkType, Options, Parser, Tag, TagEnd};

use crate::Outcome;
use crate::tool::{ROOT, ask, git};

/// Endings that only files of the repository have. Pages also name files of running clusters, such as `agent.json`.
const SOURCE_ENDINGS: [&str; 6] = [".rs", ".proto", ".py", ".ts", ".tsx", ".md"];
/// Limit on the paths that braces expand to, because each pair of braces multiplies their number.
const EXPANSIONS_MAX: usize = 256;

/// Checks the working tree. The error has a line for each broken reference.
pub fn check() -> Outcome<()> {
    let root = Path::new(ROOT);
    let read = |path: &str| fs::read_to_string(root.join(path)).map_err(|error| format!("{path}: {error}"));
    let listed = ask(git(&["ls-files", "-z"]).args(["--cached", "--others", "--exclude-standard"]))?;
    // git also lists deleted files until their deletion is staged.
    let files = listed.split('\0').filter(|file| root.join(file).is_file());
    let problems = Repository::new(files, read)?.problems();
    if problems.is_empty() {
        return Ok(());
    }
    Err(format!("broken references:\n{}", problems.join("\n")))
}

/// The destinations of the links and images in a page.
pub fn links(text: &str) -> Vec<String> {
    let link = |(_, reference)| match reference {
        Reference::Link(link) => Some(link),
        _ => None,
    };
    Page::parse(text)
        .references
        .into_iter()
        .filter_map(link)
        .collect()
}

/// Something in a page that may name a file.
#[derive(Debug)]
enum Reference {
    /// The destination of a link or an image.
    Link(String),
    /// The label of a `[text][label]` without a definition.
    UndefinedLabel(String),
    /// Text in backticks.
    Code(String),
}

/// A parsed Markdown file.
#[derive(Default)]
struct Page {
    anchors: BTreeSet<String>,
    /// Each reference with its line number.
    references: Vec<(usize, Reference)>,
}

impl Page {
    fn parse(text: &str) -> Self {
        // Brackets without a label are ordinary text.
        let undefined = |link: BrokenLink<'_>| {
            (link.link_type != LinkType::Shortcut).then(|| (link.reference.to_string().into(), "".into()))
        };
        let options = Options::ENABLE_TABLES | Options::ENABLE_FOOTNOTES | Options::ENABLE_STRIKETHROUGH;
        let parser = Parser::new_with_broken_link_callback(text, options, Some(undefined));
        let line_ends: Vec<usize> = text.match_indices('\n').map(|(offset, _)| offset).collect();
        let mut page = Self::default();
        // The text since the start of the last heading.
        let mut heading = String::new();
        for (event, range) in parser.into_offset_iter() {
            let line = 1 + line_ends.partition_point(|end| *end < range.start);
            let mut add = |reference| page.references.push((line, reference));
            match event {
                Event::Start(Tag::Heading { .. }) => heading.clear(),
                Event::End(TagEnd::Heading(_)) => page.add_anchor(&heading),
                Event::Text(words) => heading.push_str(&words),
                Event::Code(code) => {
                    heading.push_str(&code);
                    add(Reference::Code(code.to_string()));
                }
                Event::Start(
                    Tag::Link {
                        link_type, dest_url, ..
                    }
                    | Tag::Image {
                        link_type, dest_url, ..
                    },
                ) => match link_type {
                    LinkType::Email => {}
                    LinkType::ReferenceUnknown | LinkType::CollapsedUnknown => {
                        add(Reference::UndefinedLabel(dest_url.to_string()));
                    }
                    _ => add(Reference::Link(dest_url.to_string())),
                },
                _ => {}
            }
        }
        page
    }

    /// Adds the anchor that GitHub gives a heading: lower case, without punctuation, and numbered if it is taken.
    fn add_anchor(&mut self, heading: &str) {
        let mut slug = heading.to_lowercase().replace(' ', "-");
        slug.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
        let mut anchor = slug.clone();
        let mut number = 0;
        while !self.anchors.insert(anchor) {
            number += 1;
            anchor = format!("{slug}-{number}");
        }
    }
}

/// The files that pages may refer to. All paths are relative to the root, whose own path is empty.
struct Repository {
    files: BTreeSet<String>,
    folders: BTreeSet<String>,
    /// Folders that builds and tests create.
    ignored: Vec<String>,
    pages: BTreeMap<String, Page>,
}

impl Repository {
    fn new<'a>(
        files: impl Iterator<Item = &'a str>,
        read: impl Fn(&str) -> Outcome<String>,
    ) -> Outcome<Self> {
        let mut repository = Self {
            files: BTreeSet::new(),
            folders: BTreeSet::from([String::new()]),
            ignored: Vec::new(),
            pages: BTreeMap::new(),
        };
        for file in files {
            repository.files.insert(file.to_owned());
            let folders = file.match_indices('/').map(|(end, _)| file[..end].to_owned());
            repository.folders.extend(folders);
            if file.ends_with(".md") {
                repository
                    .pages
                    .insert(file.to_owned(), Page::parse(&read(file)?));
            } else if file == ".gitignore" {
                let rules = read(file)?;
                let ignored = rules.lines().filter_map(|rule| join("", rule.strip_prefix('/')?));
                repository.ignored = ignored.collect();
            }
        }
        Ok(repository)
    }

    /// Each broken reference as `file:line: target: reason`.
    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for (file, page) in &self.pages {
            for (line, reference) in &page.references {
                let (target, outcome) = match reference {
                    Reference::Link(link) => (link, self.check_link(file, link)),
                    Reference::UndefinedLabel(label) => (label, Err("link label is not defined".to_owned())),
                    Reference::Code(code) => (code, self.check_code(file, code)),
                };
                problems.extend(
                    outcome
                        .err()
                        .map(|reason| format!("{file}:{line}: {target}: {reason}")),
                );
            }
        }
        problems
    }

    fn check_link(&self, file: &str, link: &str) -> Outcome<()> {
        let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
        let path = path.split_once('?').map_or(path, |(path, _query)| path);
        if path.contains(':') || path.starts_with("//") {
            return Ok(());
        }
        let [path, anchor] = [path, anchor].map(|part| percent_decode_str(part).decode_utf8_lossy());
        let target = match path.chars().next() {
            None => Some(file.to_owned()),
            Some('/') => join("", &path),
            Some(_) => join(folder_of(file), &path),
        };
        let target = target.ok_or("link leads out of the repository")?;
        if !self.files.contains(&target) && !self.folders.contains(&target) {
            return Err(format!("{target} not found"));
        }
        match self.pages.get(&target) {
            Some(page) if !anchor.is_empty() && !page.anchors.contains(anchor.as_ref()) => {
                let anchors = Vec::from_iter(page.anchors.iter().map(String::as_str));
                Err(format!("anchor not found; {target} has: {}", anchors.join(", ")))
            }
            _ => Ok(()),
        }
    }

    fn check_code(&self, file: &str, code: &str) -> Outcome<()> {
        let is_path_char = |c: char| c.is_alphanumeric() || "._-/*…<>{},".contains(c);
        if code.starts_with('/') || !code.chars().all(is_path_char) {
            return Ok(());
        }
        for path in expand_braces(code)? {
            let patterns = self.patterns(file, &path);
            let only_folders = path.ends_with('/');
            if !patterns.is_empty() && !patterns.iter().any(|pattern| self.has(pattern, only_folders)) {
                return Err(format!("{path} not found"));
            }
        }
        Ok(())
    }

    /// The places that `path` can mean in the page `file`; none if it is not a path of the repository.
    fn patterns(&self, file: &str, path: &str) -> Vec<String> {
        let mut patterns = Vec::new();
        if let Some((first, _)) = path.split_once('/') {
            for base in ["", folder_of(file)] {
                if join(base, first).is_some_and(|folder| self.folders.contains(&folder)) {
                    patterns.extend(join(base, path));
                }
            }
        }
        let is_source = |ending: &&str| path.strip_suffix(ending).is_some_and(|stem| !stem.is_empty());
        if patterns.is_empty() && SOURCE_ENDINGS.iter().any(is_source) {
            patterns.push(format!("…/{path}"));
        }
        patterns
    }

    /// Whether the pattern matches a file or folder, or lies in an ignored folder.
    fn has(&self, pattern: &str, only_folders: bool) -> bool {
        let is_ignored = |folder: &String| Path::new(pattern).starts_with(folder);
        let pattern = replace_placeholders(pattern);
        let files = self.files.iter().filter(|_| !only_folders);
        self.ignored.iter().any(is_ignored)
            || files
                .chain(&self.folders)
                .any(|path| path_matches(&pattern, path))
    }
}

pub fn folder_of(file: &str) -> &str {
    file.rsplit_once('/').map_or("", |(folder, _)| folder)
}

/// `path` below `folder`, without `.`, `..` and empty names; `None` if it leads out of the root.
pub fn join(folder: &str, path: &str) -> Option<String> {
    let mut names = Vec::new();
    for name in folder.split('/').chain(path.split('/')) {
        match name {
            "" | "." => {}
            ".." => _ = names.pop()?,
            _ => names.push(name),
        }
    }
    Some(names.join("/"))
}

/// Turns `a/{b,c}.rs` into `a/b.rs` and `a/c.rs`. Braces do not nest.
fn expand_braces(mut text: &str) -> Outcome<Vec<String>> {
    let mut paths = vec![String::new()];
    while let Some((before, choices, after)) = split_group(text, '{', '}') {
        let extend = |path| {
            choices
                .split(',')
                .map(move |choice| format!("{path}{before}{choice}"))
        };
        paths = paths.iter().flat_map(extend).collect();
        if paths.len() > EXPANSIONS_MAX {
            return Err(format!("braces expand to more than {EXPANSIONS_MAX} paths"));
        }
        text = after;
    }
    Ok(paths.into_iter().map(|path| path + text).collect())
}

/// Replaces each `<name>` by `*`.
fn replace_placeholders(mut text: &str) -> String {
    let mut pattern = String::new();
    while let Some((before, _, after)) = split_group(text, '<', '>') {
        pattern.extend([before, "*"]);
        text = after;
    }
    pattern + text
}

/// The text before, inside and after the first pair of brackets.
fn split_group(text: &str, open: char, close: char) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_once(open)?;
    let (inside, after) = rest.split_once(close)?;
    Some((before, inside, after))
}

fn path_matches(pattern: &str, path: &str) -> bool {
    let [pattern, path] = [pattern, path].map(|text| Vec::from_iter(text.split('/')));
    matches_wildcards(&pattern, &path, &"…", |pattern, name| {
        matches_wildcards(pattern.as_bytes(), name.as_bytes(), &b'*', u8::eq)
    })
}

/// Whether `items` match `pattern`, in which `wildcard` stands for any number of items.
fn matches_wildcards<T: PartialEq>(
    pattern: &[T],
    items: &[T],
    wildcard: &T,
    matches: impl Fn(&T, &T) -> bool,
) -> bool {
    // Whether the pattern so far matches the first 0, 1, 2, … items.
    let mut matched = vec![false; items.len() + 1];
    matched[0] = true;
    for part in pattern {
        if part == wildcard {
            let first = matched.iter().position(|is_matched| *is_matched);
            matched[first.unwrap_or(items.len() + 1)..].fill(true);
        } else {
            for (index, item) in items.iter().enumerate().rev() {
                matched[index + 1] = matched[index] && matches(part, item);
            }
            matched[0] = false;
        }
    }
    matched[items.len()]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FILES: [(&str, &str); 9] = [
        (".gitignore", "/target\n/web/dist/\n*.log\n"),
        ("README.md", "# Read me\n## Größe\n"),
        ("docs/a b.png", ""),
        ("docs/images/host.png", ""),
        ("proto/drover/v1/save.proto", ""),
        ("vmm/src/cpu/state.rs", ""),
        ("vmm/src/lib.rs", ""),
        ("vmm/src/main.rs", ""),
        ("web/index.html", ""),
    ];

    /// The problems of `docs/page.md` with this text, beside [`FILES`].
    fn problems(text: &str) -> Vec<String> {
        let mut files = BTreeMap::from(FILES);
        files.insert("docs/page.md", text);
        let read = |file: &str| Ok(files[file].to_owned());
        Repository::new(files.keys().copied(), read).unwrap().problems()
    }

    #[track_caller]
    fn assert_accepted(text: &str) {
        assert_eq!(problems(text), [""; 0]);
    }

    #[test]
    fn links_to_files_folders_and_headings_are_accepted() {
        assert_accepted(
            "# Top\n[a](#top) [b](../README.md#read-me) [c](/vmm/src/) [d](./page.md?plain=1) [e](..)\n\
             ![f](a%20b.png) [g](../README.md#gr%C3%B6%C3%9Fe) [h](../vmm/src/lib.rs#L3 \"title\")",
        );
    }

    #[test]
    fn urls_code_blocks_and_plain_brackets_are_not_checked() {
        assert_accepted(
            "[a](https://example.org/x.md#y) <ada@example.org> [HOST] `[b](gone.md)`\n\n\
             - item\n\n  ```\n  [c](gone.md) `gone.rs`\n  ```\n\n~~~\n[d](gone.md)\n~~~\n",
        );
    }

    #[test]
    fn broken_links_are_reported_with_file_line_and_target() {
        let text = "[two\nlines](gone.md)\n\n| a |\n| - |\n| ![b](../README.md#gone) |\n\n\
                    [c](../../x)\n[d][undefined]\n[e][defined]\n\n[defined]: Page.md\n";
        assert_eq!(
            problems(text),
            [
                "docs/page.md:1: gone.md: docs/gone.md not found",
                "docs/page.md:6: ../README.md#gone: anchor not found; README.md has: größe, read-me",
                "docs/page.md:8: ../../x: link leads out of the repository",
                "docs/page.md:9: undefined: link label is not defined",
                "docs/page.md:10: Page.md: docs/Page.md not found",
            ]
        );
    }

    #[test]
    fn anchors_follow_the_rules_of_github() {
        for (heading, anchor) in [
            ("## 3. Run permission", "3-run-permission"),
            ("## Without `/dev/kvm`", "without-devkvm"),
            ("## `no_leader`, or *post-copy*?", "no_leader-or-post-copy"),
            ("## A & [B](c.md) ##", "a--b"),
            ("Über\n====", "über"),
        ] {
            assert_eq!(Vec::from_iter(Page::parse(heading).anchors), [anchor]);
        }
    }

    #[test]
    fn duplicate_headings_are_numbered() {
        let page = Page::parse("# A\n# A 1\n# A\n```\n# A\n```\n# A\n");
        assert_eq!(Vec::from_iter(page.anchors), ["a", "a-1", "a-2", "a-3"]);
    }

    #[test]
    fn existing_paths_are_accepted() {
        assert_accepted(
            "`vmm/src` `vmm/src/cpu/` `images/host.png` `../vmm/src/lib.rs` `proto/…/save.proto` `save.proto` \
             `cpu/state.rs` `vmm/src/{lib,main}.rs` `vmm/src/ma*.rs` `vmm/src/<module>/state.rs` `web/dist/app.js`",
        );
    }

    #[test]
    fn other_code_is_not_taken_for_a_path() {
        assert_accepted(
            "`agent.json` `data_dir/api` `/vmm/{vm}` `~/x.rs` `target/x` `vmm/a b` `.rs` `vmm=web/e3` `a.{b,c}`",
        );
    }

    #[test]
    fn missing_paths_are_reported() {
        for path in [
            "vmm/gone",
            "vmm/lib.rs",
            "vmm/src/lib.rs/",
            "vmm/*.rs",
            "images/gone.png",
            "proto/…/gone.proto",
            "removed/src/lib.rs",
            "ate.rs",
            "web/distant",
        ] {
            let expected = format!("docs/page.md:1: {path}: {path} not found");
            assert_eq!(problems(&format!("`{path}`")), [expected]);
        }
    }

    #[test]
    fn each_choice_in_braces_must_exist() {
        assert_eq!(
            problems("`vmm/src/{lib,gone}.rs`"),
            ["docs/page.md:1: vmm/src/{lib,gone}.rs: vmm/src/gone.rs not found"]
        );
    }

    #[test]
    fn the_expansion_of_braces_is_limited() {
        assert_eq!(expand_braces(&"{a,b}".repeat(8)).unwrap().len(), EXPANSIONS_MAX);
        assert!(expand_braces(&"{a,b}".repeat(64)).is_err());
    }

    /// Blocks of a page, each with whether its first line has a broken reference.
    const BLOCKS: [(&str, bool); 8] = [
        ("# Größe…", false),
        ("[a\nb](../README.md#read-me) `vmm/src`", false),
        ("```\n[a](gone.md)\n```", false),
        ("````\n```\n`gone.rs`\n````", false),
        ("[a\nb](gone.md)", true),
        ("> ä [a](#gone)", true),
        ("- ``vmm/gone``", true),
        ("## `gone.rs`", true),
    ];

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn exactly_the_broken_lines_are_reported(
            blocks in prop::collection::vec(prop::sample::select(&BLOCKS[..]), 0..20),
            line_end in "\r?\n",
        ) {
            let (mut text, mut expected) = (String::new(), Vec::new());
            for (block, is_broken) in blocks {
                if is_broken {
                    expected.push((text.lines().count() + 1).to_string());
                }
                text.extend([block, "\n\n"]);
            }
            let problems = problems(&text.replace('\n', &line_end));
            let lines = Vec::from_iter(problems.iter().filter_map(|problem| problem.split(':').nth(1)));
            prop_assert_eq!(lines, expected);
        }

        #[test]
        fn no_target_panics(target in r"(vmm|\.rs|\.\.|%C3|[/{},<>*…#?%ä`\[\]()]){0,16}") {
            for problem in problems(&format!("[a]({target}) `{target}`")) {
                prop_assert!(problem.starts_with("docs/page.md:1: "), "{}", problem);
            }
        }
    }
}
