//! Splits a credentials file into profiles with named values.

use std::collections::BTreeMap;

use super::quoting::{self, Value};

/// Values by their name in lower case. An unreadable value is an error only if it is used.
pub type Profile = BTreeMap<String, Value>;

const DEFAULT: &str = "default";
const BASE64: &str = "is in base64, as in the data of a Kubernetes secret; decode it with `base64 -d` into a file of NAME=VALUE lines";

/// The profile `wanted`, or else the only or the default one.
pub fn select(text: &str, wanted: Option<&str>) -> Result<Profile, &'static str> {
    let lines = text.split(['\n', '\r']).map(str::trim);
    let lines: Vec<&str> = lines
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .collect();
    let mut profiles = match table(&lines)? {
        Some(row) => BTreeMap::from([(DEFAULT, row)]),
        None => sections(text, lines),
    };
    match wanted {
        Some(name) => profiles
            .remove(name)
            .ok_or("lacks the profile that --profile names"),
        None if profiles.len() < 2 => Ok(profiles.into_values().next().unwrap_or_default()),
        None => profiles
            .remove(DEFAULT)
            .ok_or("has several profiles; choose one with --profile"),
    }
}

/// Whether the text is the YAML of a Kubernetes secret.
pub fn is_kubernetes_secret(text: &str) -> bool {
    let mut kinds = text.lines().filter_map(|line| line.trim().strip_prefix("kind:"));
    kinds.any(|kind| kind.contains("Secret"))
}

fn name_of(text: &str) -> String {
    text.trim().to_ascii_lowercase().replace(' ', "_")
}

/// The row of a CSV download; `None` for another kind of file.
fn table(lines: &[&str]) -> Result<Option<Profile>, &'static str> {
    let is_head = |row: &[String]| {
        let has = |name: &str| row.iter().any(|cell| name_of(cell) == name);
        has("access_key_id") && has("secret_access_key")
    };
    for separator in [',', ';', '\t'] {
        let rows = lines.iter().map(|line| cells(line, separator));
        let mut rows = rows
            .filter(|row| row.iter().any(|cell| !cell.is_empty()))
            .skip_while(|row| !is_head(row));
        let Some(head) = rows.next() else { continue };
        let (Some(row), None) = (rows.next(), rows.next()) else {
            return Err("is a table, and must have exactly one row below its header");
        };
        if row.iter().skip(head.len()).any(|cell| !cell.is_empty()) {
            return Err(
                "is a table whose row has more cells than its header; put the values in double quotes",
            );
        }
        let names = head.iter().map(|cell| name_of(cell));
        let mut profile: Profile = names.zip(row.into_iter().map(Ok)).collect();
        // These columns are the login of the provider's web console.
        profile.retain(|name, _| !matches!(name.as_str(), "user" | "username" | "password"));
        return Ok(Some(profile));
    }
    Ok(None)
}

fn cells(line: &str, separator: char) -> Vec<String> {
    let (mut cells, mut cell, mut is_quoted) = (Vec::new(), String::new(), false);
    let mut characters = line.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '"' if is_quoted && characters.next_if_eq(&'"').is_some() => cell.push('"'),
            '"' if is_quoted || cell.is_empty() => is_quoted = !is_quoted,
            ' ' if cell.is_empty() => {}
            _ if character == separator && !is_quoted => cells.push(std::mem::take(&mut cell)),
            _ => cell.push(character),
        }
    }
    cells.push(cell);
    cells.iter().map(|cell| cell.trim().to_owned()).collect()
}

/// Lines before the first `[NAME]` belong to the default profile.
fn sections<'a>(text: &str, mut lines: Vec<&'a str>) -> BTreeMap<&'a str, Profile> {
    lines.retain(|line| !line.starts_with(';'));
    let is_script = text.starts_with("#!") || has_shell_syntax(&lines);
    let (is_secret, mut is_encoded) = (is_kubernetes_secret(text), false);
    let (mut profiles, mut current) = (BTreeMap::<&str, Profile>::new(), DEFAULT);
    for line in lines {
        if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            current = name.strip_prefix("profile ").unwrap_or(name).trim();
            continue;
        }
        for (name, value) in quoting::assignments(line, is_script) {
            if matches!(name, "data" | "stringData") {
                is_encoded = is_secret && name == "data";
            }
            let value = if is_encoded { Err(BASE64) } else { value };
            profiles.entry(current).or_default().insert(name_of(name), value);
        }
    }
    profiles
}

/// Whether the lines export variables, set several at once, or end all assignments with a semicolon.
fn has_shell_syntax(lines: &[&str]) -> bool {
    let is_command = |line: &&str| {
        let words = line.split_whitespace().take_while(|word| !word.starts_with('#'));
        let mut later = words.skip(1).filter(|word| word.contains('='));
        quoting::exported(line).is_some()
            || line.contains("; export ")
            || later.any(|word| word.starts_with("AWS_") || word.starts_with("RESTIC_"))
    };
    let mut assignments = lines.iter().filter(|line| line.contains('='));
    lines.iter().any(is_command) || assignments.all(|line| line.ends_with(';'))
}
