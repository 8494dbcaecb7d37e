//! The values in one line of a credentials file. The same characters mean different things in three kinds of line:
//!
//! | line | example | rules |
//! | --- | --- | --- |
//! | shell | `export NAME=it\'s;` | those of POSIX, but nothing is expanded |
//! | environment file | `NAME=pa$s;` | literal, but a value that starts with a quote has the shell's escapes |
//! | setting | `name = pa$s\;` | literal, with or without quotes |

/// A value, or why it cannot be read.
pub type Value = Result<String, &'static str>;

const COMMAND: &str =
    "is a command substitution, and commands are not run; write the value itself, in single quotes";
const VARIABLE: &str =
    "uses a variable, and variables are not expanded; write the value itself, in single quotes";
const AMBIGUOUS: &str = r"has ambiguous quoting; write it in single quotes, with '\'' for an apostrophe";
const HASH: &str =
    "has a # after a space; write the value in single quotes, or put a space after the # of a comment";

/// The text after the word `export`.
pub fn exported(text: &str) -> Option<&str> {
    Some(
        text.strip_prefix("export")?
            .strip_prefix([' ', '\t'])?
            .trim_start(),
    )
}

/// The names and values in a line.
pub fn assignments(line: &str, is_script: bool) -> Vec<(&str, Value)> {
    let is_exported = exported(line).is_some();
    let line = exported(line).unwrap_or(line);
    match variable(line).filter(|(name, _)| is_exported || is_upper_case(name)) {
        Some((_, text)) if is_script && !text.starts_with([' ', '\t']) => shell_line(line),
        Some((name, text)) => vec![(name, environment_value(name, text.trim()))],
        None => Vec::from_iter(
            line.split_once(['=', ':'])
                .map(|(name, text)| (name, setting(name, text.trim()))),
        ),
    }
}

fn is_in_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

fn is_upper_case(name: &str) -> bool {
    name.starts_with(char::is_uppercase) && name.chars().all(|c| is_in_name(c) && !c.is_lowercase())
}

/// Splits `NAME=REST`.
fn variable(text: &str) -> Option<(&str, &str)> {
    text.split_once('=')
        .filter(|(name, _)| !name.is_empty() && name.chars().all(is_in_name))
}

fn shell_line(mut line: &str) -> Vec<(&str, Value)> {
    let mut found = Vec::new();
    while let Some((name, text)) = variable(line) {
        let (value, rest) = match word(text, true) {
            Ok((value, rest)) => (Ok(value), rest.trim_start()),
            Err(problem) => (Err(problem), ""),
        };
        let next = rest.trim_start_matches([';', '&', ' ', '\t']);
        line = exported(next).unwrap_or(next);
        if !text.starts_with(['\'', '"']) && rest.starts_with('#') && !is_comment(name, rest) {
            found.push((name, Err(HASH)));
            break;
        }
        // Other words after an unquoted value were probably meant as a part of it.
        let is_complete = text.starts_with(['\'', '"'])
            || matches!(line, "" | "\\")
            || ["#", "; ", "&& "].iter().any(|end| rest.starts_with(end))
            || variable(line).is_some();
        found.push((name, if is_complete { value } else { Err(AMBIGUOUS) }));
    }
    found
}

/// Reads a shell word, and returns the text after it. Outside of scripts, `$name` is literal, as it is for systemd.
fn word(text: &str, is_script: bool) -> Result<(String, &str), &'static str> {
    let (mut value, mut quote) = (String::new(), None);
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        let rest = &text[at + character.len_utf8()..];
        match (quote, character) {
            (Some(open), _) if open == character => quote = None,
            (Some('\''), _) => value.push(character),
            (None, '\'' | '"') => quote = Some(character),
            (None, ' ' | '\t' | ';') => return Ok((value, &text[at..])),
            (_, '\\') if quote.is_none() || rest.starts_with(['$', '`', '"', '\\']) => {
                value.push(characters.next().ok_or(AMBIGUOUS)?.1);
            }
            (_, '`') if is_script || rest.contains('`') => return Err(COMMAND),
            (_, '$') if rest.starts_with('(') => return Err(COMMAND),
            (_, '$') if rest.starts_with('{') => return Err(VARIABLE),
            (_, '$') if is_script && rest.starts_with(is_in_name) => return Err(VARIABLE),
            (None, '$') if rest.starts_with(['\'', '"']) => return Err(AMBIGUOUS),
            _ => value.push(character),
        }
    }
    match quote {
        Some(_) => Err(AMBIGUOUS),
        None => Ok((value, "")),
    }
}

fn environment_value(name: &str, text: &str) -> Value {
    let inside = in_quotes(text).map(|(inside, _)| inside);
    let bare = inside.map_or_else(|| without_comment(name, text), Ok)?;
    if !text.starts_with('\'') && bare.strip_prefix('$').is_some_and(is_upper_case) {
        return Err(VARIABLE);
    }
    match inside {
        Some(_) => word(text, false).map(|(value, _)| value),
        // A shell drops this backslash, but Docker keeps it.
        None if bare.contains("\\$") => Err(AMBIGUOUS),
        None if bare.split_once("${").is_some_and(|(_, rest)| rest.contains('}')) => Err(VARIABLE),
        None => literal(bare),
    }
}

fn setting(name: &str, text: &str) -> Value {
    let Some((inside, rest)) = in_quotes(text) else {
        return literal(without_comment(name, text)?);
    };
    if rest.starts_with("\\'") {
        word(text, false).map(|(value, _)| value)
    } else if !rest.is_empty() && !rest.starts_with([' ', '\t', '#', ';', ',']) {
        Err(AMBIGUOUS)
    } else if text.starts_with('\'') {
        Ok(inside.to_owned())
    } else {
        literal(inside)
    }
}

/// The text between a leading quote and the next one, and the text after that.
fn in_quotes(text: &str) -> Option<(&str, &str)> {
    ['"', '\'']
        .into_iter()
        .find_map(|quote| text.strip_prefix(quote)?.split_once(quote))
}

/// Whether the `#` at the start of `text` clearly begins a comment. Only a password can have a space, as in `pa #ss`.
fn is_comment(name: &str, text: &str) -> bool {
    !name.to_ascii_lowercase().contains("pass") || text.trim_start_matches('#').starts_with([' ', '\t'])
}

fn without_comment<'a>(name: &str, text: &'a str) -> Result<&'a str, &'static str> {
    match [" #", "\t#"].iter().filter_map(|mark| text.find(mark)).min() {
        Some(start) if is_comment(name, &text[start + 1..]) => Ok(text[..start].trim_end()),
        Some(_) => Err(HASH),
        None => Ok(text.trim_end()),
    }
}

/// The text itself, unless all of it is a placeholder.
fn literal(text: &str) -> Value {
    for (start, end, problem) in [("$(", ')', COMMAND), ("`", '`', COMMAND), ("${", '}', VARIABLE)] {
        if text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)) {
            return Err(problem);
        }
    }
    Ok(text.to_owned())
}
