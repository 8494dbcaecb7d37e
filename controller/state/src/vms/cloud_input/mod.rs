//! Validates cloud-init input the way cloud-init parses it, and fixes mistakes whose intent is clear.
//!
//! ```text
//!   request ──> prepare (here, with a YAML parser) ──> log ──> apply (sizes and first lines only, see `cloud`)
//! ```
//!
//! `apply` must not use this module: members of different versions apply the same entries, and the next version of a
//! parser may accept different input. Messages never contain user data, because it may hold secrets.

mod ssh_key;
mod yaml;

use drover_proto::ApiError;
use drover_proto::v1::VmSpec;
use drover_text::{decode, decode_lossy};

use self::yaml::{Node, Outline, position};
use crate::fields::{invalid, quoted};
use crate::vms::cloud::{NETWORK_CONFIG, SSH_KEYS, USER_DATA, check_sizes};

/// cloud-init looks for the header `MIME-Version` only in these first bytes.
const MIME_HEADER_BYTES: usize = 4096;
const TEMPLATE: &str = "## template: jinja";

/// Feature level from which requests are normalized. Below it they are only validated: a first-release controller may
/// have stored a request unmodified, and a retry must match the stored request.
pub const REWRITES: u32 = 1;

/// Headers of user data. cloud-init ignores their case and blank lines before them.
const HEADERS: [(&str, Format); 9] = [
    ("#cloud-config-archive", Format::Archive),
    ("#cloud-config-jsonp", Format::Text),
    ("#cloud-config", Format::Config),
    ("#!", Format::Text),
    ("#include", Format::Text),
    ("#cloud-boothook", Format::Text),
    ("#part-handler", Format::Text),
    ("Content-Type:", Format::Mime),
    ("MIME-Version:", Format::Mime),
];

/// The format of the user data after its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    /// YAML with a mapping at the top level.
    Config,
    /// YAML with a list at the top level.
    Archive,
    /// A multipart MIME message. Its parts are not validated.
    Mime,
    /// Any other format, such as a script.
    Text,
}

/// Checks the cloud-init options of a VM and brings them into the form that cloud-init reads.
///
/// Converts to plain UTF-8, removes Windows line ends and blank lines at the beginning, and writes SSH keys with single
/// blanks. Idempotent, so a request may pass through several controllers.
///
/// # Errors
/// `invalid_argument`, naming the field, with the line and character, the cause and the remedy.
pub fn prepare(spec: Option<&mut VmSpec>) -> Result<(), ApiError> {
    let Some(cloud) = spec.and_then(|spec| spec.cloud_init.as_mut()) else {
        return Ok(());
    };
    check_sizes(cloud)?;
    if !cloud.user_data.is_empty() {
        cloud.user_data = user_data(&cloud.user_data)
            .map_err(|problem| invalid(USER_DATA, format!("invalid user data: {problem}")))?;
    }
    if !cloud.ssh_keys.is_empty() {
        cloud.ssh_keys = ssh_keys(&cloud.ssh_keys)?;
    }
    if !cloud.network_config.is_empty() {
        cloud.network_config = network_config(&cloud.network_config).map_err(|problem| {
            let message = format!("invalid network configuration: {problem}");
            invalid(NETWORK_CONFIG, message)
        })?;
    }
    Ok(())
}

fn user_data(data: &[u8]) -> Result<Vec<u8>, String> {
    const GZIP: [u8; 2] = [0x1f, 0x8b];
    if data.starts_with(&GZIP) {
        return Ok(data.to_vec());
    }
    let text = &*decode(data).map_err(|error| error.to_string())?;
    let content = text.trim_ascii_start();
    if content.is_empty() {
        return Err("it is empty".to_owned());
    }
    let first_line = content.lines().next().unwrap_or_default();
    if is_template(first_line) {
        let rest = &content[first_line.len()..];
        return Ok(unix_lines(&format!("{TEMPLATE}{rest}")).into_bytes());
    }
    let has_header = |header: &str| {
        let start = content.get(..header.len());
        start.is_some_and(|start| start.eq_ignore_ascii_case(header))
    };
    let Some((header, format)) = HEADERS.into_iter().find(|(header, _)| has_header(header)) else {
        let (line, _) = position(text, text.len() - content.len());
        return Err(format!(
            "line {line} does not say what it is; begin with the line \"#cloud-config\" for YAML, with #! and a program for a script, or with #include, #cloud-boothook, #part-handler, \"{TEMPLATE}\" or a MIME header"
        ));
    };
    match format {
        Format::Config => {
            let outline = yaml::read(text)?;
            expect_root(
                &outline,
                &Node::Mapping,
                "keys with values, such as \"packages:\"",
            )?;
        }
        Format::Archive => expect_root(&yaml::read(text)?, &Node::Sequence, "a list of parts")?,
        Format::Mime => {
            let start = &content.as_bytes()[..content.len().min(MIME_HEADER_BYTES)];
            if !start
                .to_ascii_lowercase()
                .windows(13)
                .any(|at| at == b"mime-version:")
            {
                return Err(
                    "cloud-init needs the header \"MIME-Version: 1.0\" at the beginning of a MIME message"
                        .to_owned(),
                );
            }
        }
        Format::Text => {}
    }
    let clean = format!("{header}{}", &content[header.len()..]);
    let clean = if format == Format::Mime {
        clean
    } else {
        unix_lines(&clean)
    };
    Ok(clean.into_bytes())
}

/// Whether a first line announces a Jinja template. cloud-init itself recognizes only one spelling.
fn is_template(line: &str) -> bool {
    let words = line.strip_prefix("##").map(str::to_ascii_lowercase);
    let kind = words
        .as_deref()
        .and_then(|words| words.trim_start().strip_prefix("template:"));
    kind.is_some_and(|kind| kind.trim() == "jinja")
}

/// Replaces the first line's kind of line end with LF. Otherwise a script's interpreter name would end with a CR.
fn unix_lines(text: &str) -> String {
    let rest = text.trim_start_matches(|character| !matches!(character, '\r' | '\n'));
    match ["\r\r\n", "\r\n", "\r"]
        .into_iter()
        .find(|end| rest.starts_with(end))
    {
        Some(end) => text.replace(end, "\n"),
        None => text.to_owned(),
    }
}

/// Rejects a document whose top-level node is not of the expected kind. An empty document is accepted.
fn expect_root(outline: &Outline, expected: &Node, description: &str) -> Result<(), String> {
    match &outline.root {
        Some((node, (line, character))) if node != expected => Err(format!(
            "line {line}, character {character}: the top level is {}, expected {description}",
            node.description()
        )),
        _ => Ok(()),
    }
}

fn network_config(text: &str) -> Result<String, String> {
    let text = &*decode_lossy(text.as_bytes());
    let outline = yaml::read(text)?;
    if outline.root.is_none() {
        return Err("it is empty; leave it out to use the addresses of the cluster".to_owned());
    }
    expect_root(&outline, &Node::Mapping, "\"version: 2\" and \"ethernets:\"")?;
    check_network_version(&outline)?;
    Ok(unix_lines(text))
}

/// Requires network-config version 1 or 2 (at the top level or under `network`), or `config: disabled`.
fn check_network_version(outline: &Outline) -> Result<(), String> {
    let below: &[&str] = match outline.value(&["network"]) {
        Some((Node::Alias, _)) => return Ok(()),
        Some(_) => &["network"],
        None => &[],
    };
    let value = |key| outline.value(&[below, &[key]].concat());
    let config = value("config");
    let is_disabled = config.is_some_and(|(node, _)| node.text() == Some("disabled"));
    if is_disabled || value("<<").is_some() {
        return Ok(());
    }
    let Some((version, (line, character))) = value("version") else {
        let place = if below.is_empty() {
            "at the top level"
        } else {
            "below \"network:\""
        };
        return Err(format!("it has no version; add \"version: 2\" {place}"));
    };
    match version {
        Node::Alias => Ok(()),
        Node::Plain(number) if number == "2" => Ok(()),
        Node::Plain(number) if number == "1" && config.is_some() => Ok(()),
        Node::Plain(number) if number == "1" => {
            Err(format!("line {line}: version 1 needs a list \"config:\""))
        }
        _ => Err(format!(
            "line {line}, character {character}: the version must be 1 or 2, without quotes"
        )),
    }
}

/// Splits the entries into individual SSH keys. An entry may be a whole file.
fn ssh_keys(entries: &[String]) -> Result<Vec<String>, ApiError> {
    let refuse = |message: String| Err(invalid(SSH_KEYS, message));
    let mut keys = Vec::new();
    for entry in entries {
        if let Some(problem) = ssh_key::other_format(entry) {
            return refuse(format!("invalid SSH key: {problem}"));
        }
        let text = decode_lossy(entry.as_bytes());
        let lines = text.lines().map(str::trim);
        for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            match ssh_key::clean(line) {
                Ok(key) => keys.push(key),
                Err(problem) => return refuse(format!("invalid SSH key {}: {problem}", quoted(line))),
            }
        }
    }
    if keys.is_empty() {
        return refuse("spec.cloud_init.ssh_keys has no key, only blank lines and comments".to_owned());
    }
    Ok(keys)
}

#[cfg(test)]
mod tests;
