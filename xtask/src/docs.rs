//! `cargo xtask docs`: the manual as a searchable site, built by mdBook.
//!
//! The book has the layout of the repository, so the same relative links work in both. Its table of contents comes from the
//! manual's index page. The references of commands and error codes are generated for each build, so they cannot become outdated.

mod markdown;
mod reference;
mod screenshots;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use self::markdown::{folder_of, join, links};
use crate::Outcome;
use crate::artifacts::target_dir;
use crate::tool::{ROOT, ask, command, git, show, succeeds};

const USAGE: &str = "usage: cargo xtask docs [--check | --screenshots [--binaries DIR]]";
const INDEX: &str = "docs/README.md";
const ERRORS: &str = "docs/reference/errors.md";
/// The folders whose code has error codes of its own, besides those of the cluster.
const ERROR_SOURCES: [&str; 2] = ["ctl/src", "controller/src/rest"];
const ALERT_RULES: &str = "deploy/prometheus/alerts.yml";
const ALERT_RUNBOOKS: [&str; 2] = ["docs/runbooks/alerts.md", "docs/runbooks/storage-alerts.md"];
/// The default preprocessors would rename each `README.md`, but not the links to it.
const BOOK_CONFIG: &str = r#"[book]
title = "Drover"

[build]
build-dir = "site"
create-missing = false
use-default-preprocessors = false

[output.html]
no-section-label = true
smart-punctuation = false
"#;

/// The text of each page, by its path in the repository.
type Pages = BTreeMap<String, String>;

pub fn run(words: &[&str]) -> Outcome<()> {
    match words {
        [] => build(),
        ["--check"] => check(),
        ["--screenshots"] => screenshots::retake(None),
        ["--screenshots", "--binaries", folder] => screenshots::retake(Some(folder)),
        _ => Err(USAGE.to_owned()),
    }
}

/// Checks the links, the index, the alerts' runbooks, the error codes and the sources of the references. Needs no mdBook.
pub fn check() -> Outcome<()> {
    checked_pages().map(drop)
}

fn build() -> Outcome<()> {
    let pages = checked_pages()?;
    if !succeeds(&mut command("mdbook", &["--version"])) {
        return Err("mdbook not found; install it with `cargo install --locked mdbook`".to_owned());
    }
    let book = target_dir()?.join("docs");
    let sources = book.join("src");
    if sources.exists() {
        fs::remove_dir_all(&sources).map_err(|error| format!("{}: {error}", sources.display()))?;
    }
    write(&book.join("book.toml"), BOOK_CONFIG.as_bytes())?;
    for (path, text) in &pages {
        write(&sources.join(path), text.as_bytes())?;
        // Pictures and examples.
        for file in linked_paths(path, text) {
            let original = Path::new(ROOT).join(&file);
            if original.is_file() && !pages.contains_key(&file) {
                let content = fs::read(original).map_err(|error| format!("{file}: {error}"))?;
                write(&sources.join(file), &content)?;
            }
        }
    }
    show(command("mdbook", &["build"]).arg(&book))?;
    println!("{}", book.join("site/index.html").display());
    Ok(())
}

fn checked_pages() -> Outcome<Pages> {
    markdown::check()?;
    let mut runbooks = Pages::new();
    for path in ALERT_RUNBOOKS {
        runbooks.insert(path.to_owned(), read(path)?);
    }
    check_runbooks(&read(ALERT_RULES)?, &runbooks)?;
    let summary = summary(&read(INDEX)?);
    let mut pages = Pages::new();
    for path in links(&summary) {
        let generated = match path.as_str() {
            "docs/reference/commands.md" => reference::commands(&read(reference::HELP_TEXTS)?)?,
            ERRORS => reference::error_codes(&read(reference::CODES)?)?,
            _ => String::new(),
        };
        let text = read(&path)? + &generated;
        pages.insert(path, text);
    }
    check_linked_pages_listed(&pages)?;
    check_error_codes(pages.get(ERRORS).map_or("", String::as_str))?;
    pages.insert("SUMMARY.md".to_owned(), summary);
    Ok(pages)
}

/// mdBook's table of contents: a part for each section of the index, and a chapter for each list item that begins with a link.
fn summary(index: &str) -> String {
    let entry = |line: &str| {
        if let Some(part) = line.strip_prefix("## ") {
            return Some(format!("\n# {part}\n\n"));
        }
        let (title, rest) = line.strip_prefix("- [")?.split_once("](")?;
        let path = join(folder_of(INDEX), rest.split_once(')')?.0)?;
        Some(format!("- [{title}]({path})\n"))
    };
    let entries: String = index.lines().filter_map(entry).collect();
    format!("# Summary\n\n[Drover](README.md)\n[Contents]({INDEX})\n{entries}")
}

/// The paths in the repository that a page links to.
fn linked_paths(page: &str, text: &str) -> Vec<String> {
    let path = |link: &String| {
        let path = link.split(['#', '?']).next().filter(|path| !path.contains(':'))?;
        join(folder_of(page), path)
    };
    links(text).iter().filter_map(path).collect()
}

/// mdBook renders only the listed pages, so a link to any other page would be broken on the site.
fn check_linked_pages_listed(pages: &Pages) -> Outcome<()> {
    for (page, text) in pages {
        let is_unlisted = |path: &String| path.ends_with(".md") && !pages.contains_key(path);
        if let Some(path) = linked_paths(page, text).into_iter().find(is_unlisted) {
            return Err(format!("{page} links to {path}; add that page to {INDEX}"));
        }
    }
    Ok(())
}

/// Checks that each alert names a section of `runbooks`: the one with its name, if there is one.
fn check_runbooks(rules: &str, runbooks: &Pages) -> Outcome<()> {
    let mut sections = Vec::new();
    for (page, text) in runbooks {
        for heading in text.lines().filter_map(|line| line.strip_prefix("## ")) {
            sections.push(format!("{page}#{}", heading.to_lowercase().replace(' ', "-")));
        }
    }
    for rule in rules.split("- alert: ").skip(1) {
        let name = rule.lines().next().unwrap_or_default();
        let anchor = format!("#{}", name.to_lowercase());
        let named = rule
            .lines()
            .find_map(|line| line.trim().strip_prefix("runbook: "));
        let own = sections.iter().find(|section| section.ends_with(&anchor));
        if let Some(own) = own.filter(|own| named != Some(own.as_str())) {
            return Err(format!(
                "{ALERT_RULES}: {name} needs the annotation `runbook: {own}`"
            ));
        }
        if !sections.iter().any(|section| named == Some(section.as_str())) {
            let pages = ALERT_RUNBOOKS.join(" or ");
            return Err(format!(
                "{ALERT_RULES}: the runbook of {name} must be a section of {pages}"
            ));
        }
    }
    Ok(())
}

/// Checks that `page` describes the codes that `ctl` and REST define themselves.
fn check_error_codes(page: &str) -> Outcome<()> {
    let listed = ask(git(&["ls-files", "-z"]).args(ERROR_SOURCES))?;
    // git also lists deleted files until their deletion is staged.
    let is_source = |file: &&str| file.ends_with(".rs") && Path::new(ROOT).join(file).is_file();
    for file in listed.split('\0').filter(is_source) {
        if let Some(code) = reference::undescribed_code(&read(file)?, page) {
            return Err(format!(
                "{file} has the error code `{code}`; describe it in {ERRORS}"
            ));
        }
    }
    Ok(())
}

fn read(path: &str) -> Outcome<String> {
    fs::read_to_string(Path::new(ROOT).join(path)).map_err(|error| format!("{path}: {error}"))
}

fn write(file: &Path, content: &[u8]) -> Outcome<()> {
    let created = file.parent().map_or(Ok(()), fs::create_dir_all);
    let written = created.and_then(|()| fs::write(file, content));
    written.map_err(|error| format!("{}: {error}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_has_the_index_entries_with_paths_from_the_root() {
        let summary =
            summary("# Manual\n[x](x.md)\n## Guides\n- [A](guides/a.md): see [c](c.md)\n- [B](../B.md)\n");
        assert_eq!(links(&summary), ["README.md", INDEX, "docs/guides/a.md", "B.md"]);
        assert!(summary.contains("\n# Guides\n"));
    }

    #[test]
    fn a_link_to_an_unlisted_page_is_rejected() {
        let text = "[b](../b.md#top) [c](https://example.org/c.md) ![d](d.png) [e](#e)";
        let mut pages = Pages::from([("docs/a.md".to_owned(), text.to_owned())]);
        assert!(
            check_linked_pages_listed(&pages)
                .unwrap_err()
                .contains("links to b.md")
        );
        pages.insert("b.md".to_owned(), String::new());
        assert_eq!(check_linked_pages_listed(&pages), Ok(()));
    }

    #[test]
    fn an_alert_names_an_existing_section_and_prefers_its_own() {
        let check = |rules: &str, page: &str, text: &str| {
            check_runbooks(rules, &Pages::from([(page.to_owned(), text.to_owned())]))
        };
        let rule = "- alert: HostDown\n  runbook: a.md#hostdown\n";
        assert_eq!(check(rule, "a.md", "## HostDown\n"), Ok(()));
        assert!(
            check(rule, "a.md", "## HostDownAgain\n")
                .unwrap_err()
                .contains("section")
        );
        assert!(
            check(rule, "b.md", "## HostDown\n")
                .unwrap_err()
                .contains("b.md#hostdown")
        );
        let shared = rule.replace("#hostdown", "#a-host-is-lost");
        assert_eq!(check(&shared, "a.md", "## A host is lost\n"), Ok(()));
        let copied = rule.replace("HostDown", "Host");
        assert!(
            check(&copied, "a.md", "## Host\n")
                .unwrap_err()
                .contains("annotation")
        );
    }
}
