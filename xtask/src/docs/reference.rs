//! Generates the references of commands and error codes as Markdown. It reads source files, so the manual needs no build of the product.

use crate::Outcome;

/// The output of every `ctl … --help`. A test of `ctl` keeps it equal to the program's.
pub const HELP_TEXTS: &str = "ctl/tests/help.txt";
pub const CODES: &str = "proto/src/codes.rs";

/// A section for each command in the text of [`HELP_TEXTS`].
pub fn commands(help_texts: &str) -> Outcome<String> {
    let invalid = || format!("{HELP_TEXTS}: expected `$ ctl … --help` before each text");
    let mut page = String::new();
    for entry in help_texts.strip_prefix("$ ").ok_or_else(invalid)?.split("\n$ ") {
        let (command, help) = entry.split_once(" --help\n").ok_or_else(invalid)?;
        let level = if command.split(' ').count() > 2 {
            "###"
        } else {
            "##"
        };
        page += &format!(
            "\n{level} {command}\n\n```text\n{}\n```\n",
            without_global_options(help)
        );
    }
    Ok(page)
}

/// The help of `ctl` itself lists these options, so the subcommands need not repeat them.
fn without_global_options(help: &str) -> String {
    let mut is_global = false;
    let mut lines = Vec::new();
    for line in help.lines() {
        if !line.is_empty() && !line.starts_with(' ') {
            is_global = line == "Global options:";
        }
        if !is_global {
            lines.push(line);
        }
    }
    lines.join("\n").trim_end().to_owned()
}

/// A table of the codes in the text of [`CODES`], with their doc comments. A line of an unknown form is an error, so that no code is left out.
pub fn error_codes(source: &str) -> Outcome<String> {
    let (_, list) = source
        .split_once("\ncodes! {\n")
        .ok_or_else(|| format!("{CODES}: `codes!` not found"))?;
    let mut table = "\n| code | gRPC status | meaning |\n| --- | --- | --- |\n".to_owned();
    let mut comment = Vec::new();
    for line in list.lines().map(str::trim).take_while(|line| *line != "}") {
        if let Some(text) = line.strip_prefix("///") {
            comment.push(text.trim());
        } else if !line.is_empty() && !line.starts_with("//") {
            let (code, status) = code_and_status(line)
                .filter(|_| !comment.is_empty())
                .ok_or_else(|| format!("{CODES}: expected a code with a doc comment, got {line:?}"))?;
            let meaning = comment.join(" ").replace('|', "\\|");
            table += &format!("| `{code}` | {status} | {meaning} |\n");
            comment.clear();
        }
    }
    Ok(table)
}

/// Parses `Variant = "code", Status;`.
fn code_and_status(line: &str) -> Option<(&str, &str)> {
    line.strip_suffix(';')?.split_once(" = \"")?.1.split_once("\", ")
}

/// The first error code in `source` that `page` lacks. A code is a string literal that follows an exit code or an HTTP status
/// in a list of arguments.
pub fn undescribed_code<'a>(source: &'a str, page: &str) -> Option<&'a str> {
    let product = source.split("#[cfg(test)]").next().unwrap_or_default();
    let code = |rest: &'a str| {
        let rest = rest.trim_start_matches(|c: char| c.is_ascii_alphabetic() || c == '_');
        let (literal, _) = rest
            .strip_prefix(',')?
            .trim_start()
            .strip_prefix('"')?
            .split_once("\",")?;
        let is_code = literal.chars().all(|c| c.is_ascii_lowercase() || c == '_');
        is_code.then_some(literal)
    };
    ["Exit::", "StatusCode::"]
        .into_iter()
        .flat_map(|status| product.split(status).skip(1))
        .filter_map(code)
        .find(|code| !page.contains(&format!("`{code}`")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_keep_their_examples_but_not_the_global_options() {
        let help = "$ ctl --help\nManage\n\n$ ctl vm list --help\nList\n\nGlobal options:\n  -o\n\n  -q\n\nExample\n\n";
        let expected =
            "\n## ctl\n\n```text\nManage\n```\n\n### ctl vm list\n\n```text\nList\n\nExample\n```\n";
        assert_eq!(commands(help).unwrap(), expected);
        assert!(commands("").is_err());
    }

    #[test]
    fn each_code_gets_its_own_doc_comment() {
        let source = "\ncodes! {\n/// One\n/// | two.\nA = \"a\", NotFound;\n\n// Group.\n/// Three.\nB = \"b\", Aborted;\n}\nrest";
        let rows = "| `a` | NotFound | One \\| two. |\n| `b` | Aborted | Three. |\n";
        assert!(error_codes(source).unwrap().ends_with(rows));
    }

    #[test]
    fn codes_of_ctl_and_rest_must_be_described() {
        let source = "new(Exit::Usage,\n \"usage\", why); http(StatusCode::NOT_FOUND, \"lost\", why); (Exit::Ok, \"no code\", 1)";
        assert_eq!(undescribed_code(source, "`lost`"), Some("usage"));
        assert_eq!(undescribed_code(source, "`usage`, lost"), Some("lost"));
        assert_eq!(undescribed_code(source, "`usage`, `lost`"), None);
    }

    #[test]
    fn undocumented_and_unreadable_codes_are_rejected() {
        for list in ["A = \"a\", NotFound;", "/// One.\nA =\n\"a\", NotFound;"] {
            assert!(
                error_codes(&format!("\ncodes! {{\n{list}\n}}")).is_err(),
                "{list}"
            );
        }
    }
}
