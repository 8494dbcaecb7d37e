//! The manual's `ctl` commands use only subcommands and options that exist.
//!
//! They are compared with `help.txt`, which a unit test keeps equal to the real help texts. Values and required arguments
//! are not checked, because the manual has placeholders and partial commands.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The help text of each command, by its words, such as `ctl vm list`.
type HelpTexts = BTreeMap<&'static str, &'static str>;

fn help_texts() -> HelpTexts {
    let file = include_str!("../help.txt").trim_start_matches("$ ");
    file.split("\n$ ")
        .map(|text| text.split_once(" --help\n").unwrap())
        .collect()
}

fn pages_in(folder: &Path) -> Vec<PathBuf> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            pages.extend(pages_in(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            pages.push(path);
        }
    }
    pages
}

/// The `ctl` commands in a page's code blocks and code spans. Quoted arguments become `VALUE`.
fn commands_in(page: &str) -> Vec<String> {
    let page = page.replace("\\\n", " ");
    let mut code: Vec<&str> = Vec::new();
    for (part, is_block) in page.split("```").zip([false, true].into_iter().cycle()) {
        if is_block {
            code.extend(part.lines());
        } else {
            code.extend(part.split('`').skip(1).step_by(2));
        }
    }
    let mut commands = Vec::new();
    for line in code {
        let mut line = line.to_owned();
        for quote in ['\'', '"'] {
            line = line.split(quote).step_by(2).collect::<Vec<_>>().join("VALUE");
        }
        for command in line.split(['`', ';', '|', '&', '#', '(', ')']) {
            let words: Vec<&str> = command
                .split_whitespace()
                .skip_while(|word| matches!(*word, "$" | "sudo" | "watch"))
                .collect();
            if words.first() == Some(&"ctl") {
                commands.push(words.join(" "));
            }
        }
    }
    commands
}

/// The declaration of an option in a help text, such as `-o, --output <FORMAT>`.
fn declaration<'a>(help: &'a str, option: &str) -> Option<&'a str> {
    help.lines()
        .filter(|line| line.starts_with("  -") || line.starts_with("      --"))
        .filter_map(|line| line.trim_start().split("  ").next())
        .find(|declared| declared.split([' ', ',', '[']).any(|name| name == option))
}

fn has_subcommands(texts: &HelpTexts, path: &str) -> bool {
    let prefix = format!("{path} ");
    texts.keys().any(|known| known.starts_with(&prefix))
}

/// The first word of a command that is an unknown subcommand or option.
fn unknown_word<'a>(texts: &HelpTexts, command: &'a str) -> Option<&'a str> {
    let mut path = "ctl".to_owned();
    let mut is_value = false;
    for word in command.split(' ').skip(1) {
        let help = texts[path.as_str()];
        // The remaining words belong to another program, or to any subcommand.
        if path == "ctl dev exec" || word == "COMMAND" {
            break;
        }
        if word.starts_with('-') && word != "-" {
            let option = word.split_once('=').map_or(word, |(name, _)| name);
            let Some(declared) = declaration(help, option) else {
                return Some(word);
            };
            is_value = option == word && declared.contains('<');
        } else if is_value {
            is_value = false;
        } else if has_subcommands(texts, &path) {
            path = format!("{path} {word}");
            if !texts.contains_key(path.as_str()) {
                return Some(word);
            }
        }
    }
    None
}

#[test]
fn the_manual_uses_only_existing_commands_and_options() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut pages = pages_in(&root.join("docs"));
    pages.extend(["README.md", "SECURITY.md", "deploy/INSTALL.md"].map(|page| root.join(page)));
    let texts = help_texts();
    let mut checked = 0;
    let mut problems = Vec::new();
    for page in pages {
        for command in commands_in(&fs::read_to_string(&page).unwrap()) {
            checked += 1;
            if let Some(word) = unknown_word(&texts, &command) {
                problems.push(format!("{}: unknown `{word}` in `{command}`", page.display()));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
    assert!(checked > 500, "only {checked} commands were found");
}

#[test]
fn wrong_commands_are_found_in_spans_and_blocks() {
    let page = "Run `ctl vm\nlisst` or `ctl -o json vm list`.\n\
                ```\nnode1# ctl vm create a --cmdline \"b --c\" \\\n --kernel d\n$ ctl events | tail -6\n```\n";
    let texts = help_texts();
    let commands = commands_in(page);
    let unknown: Vec<_> = commands
        .iter()
        .map(|command| unknown_word(&texts, command))
        .collect();
    assert_eq!(unknown, [Some("lisst"), None, Some("--kernel"), None]);
}
