//! Public SSH keys in the format of authorized_keys: `[options] type base64 [comment]`.
//!
//! Sources: sshd(8), "AUTHORIZED_KEYS FILE FORMAT"; RFC 4253, section 6.6 (RSA); RFC 5656, section 3.1 (ECDSA);
//! RFC 8709, section 4 (Ed25519); OpenSSH's PROTOCOL.u2f (security keys).

use base64::DecodeError;
use base64::prelude::{BASE64_STANDARD, Engine};

/// sshd refuses shorter RSA keys (`RequiredRSASize`).
const RSA_BITS_MIN: usize = 1024;
const COPY: &str = "copy the whole line of the .pub file";

/// A length-prefixed field of a key blob, after the key type.
#[derive(Clone, Copy, Debug)]
enum Part {
    /// The name of a curve.
    Name(&'static str),
    /// A key or point of this many bytes.
    Bytes(usize),
    /// The modulus of an RSA key.
    Modulus,
    /// A field whose content is not validated.
    Any,
}

/// The types that cloud-init knows, with their fields; `None` for certificates and rare types, whose fields are not
/// checked.
const TYPES: [(&str, Option<&[Part]>); 16] = [
    ("ssh-ed25519", Some(&[Part::Bytes(32)])),
    ("ssh-rsa", Some(&[Part::Any, Part::Modulus])),
    (
        "ecdsa-sha2-nistp256",
        Some(&[Part::Name("nistp256"), Part::Bytes(65)]),
    ),
    (
        "ecdsa-sha2-nistp384",
        Some(&[Part::Name("nistp384"), Part::Bytes(97)]),
    ),
    (
        "ecdsa-sha2-nistp521",
        Some(&[Part::Name("nistp521"), Part::Bytes(133)]),
    ),
    ("sk-ssh-ed25519@openssh.com", Some(&[Part::Bytes(32), Part::Any])),
    (
        "sk-ecdsa-sha2-nistp256@openssh.com",
        Some(&[Part::Name("nistp256"), Part::Bytes(65), Part::Any]),
    ),
    ("ssh-ed25519-cert-v01@openssh.com", None),
    ("ssh-rsa-cert-v01@openssh.com", None),
    ("ecdsa-sha2-nistp256-cert-v01@openssh.com", None),
    ("ecdsa-sha2-nistp384-cert-v01@openssh.com", None),
    ("ecdsa-sha2-nistp521-cert-v01@openssh.com", None),
    ("sk-ssh-ed25519-cert-v01@openssh.com", None),
    ("sk-ecdsa-sha2-nistp256-cert-v01@openssh.com", None),
    ("ssh-xmss@openssh.com", None),
    ("ssh-xmss-cert-v01@openssh.com", None),
];

/// An error message if the text is a private key or in another key format. The message never quotes the text.
pub(super) fn other_format(text: &str) -> Option<&'static str> {
    if text.contains("PRIVATE KEY") || text.contains("PuTTY-User-Key-File") {
        return Some("this is a private key, expected the public key from the .pub file");
    }
    let is_rfc4716 = text.contains("BEGIN SSH2 PUBLIC KEY");
    is_rfc4716.then_some("this is a public key in another format; convert the file by ssh-keygen -i -f FILE")
}

/// Checks a key and separates its fields by single blanks.
///
/// # Errors
/// A message with the character position, the cause and the remedy.
pub(super) fn clean(line: &str) -> Result<String, String> {
    let line = line.trim();
    if let Some(at) = line.find(|char: char| char.is_control() && char != '\t') {
        return Err(format!(
            "character {} is a control character; {COPY}",
            character(line, at)
        ));
    }
    let options = if is_type(split_word(line).0) {
        ""
    } else {
        options(line)?
    };
    let key = line[options.len()..].trim_start();
    let (name, rest) = split_word(key);
    let (encoded, comment) = split_word(rest);
    if name == "ssh-dss" {
        return Err("sshd no longer accepts DSA keys; create another by ssh-keygen -t ed25519".to_owned());
    }
    let Some((name, parts)) = TYPES.into_iter().find(|(known, _)| *known == name) else {
        return Err(format!(
            "character {} does not begin a known key type, expected a line such as \"ssh-ed25519 AAAA… name\"",
            character(line, line.len() - key.len())
        ));
    };
    let blob = BASE64_STANDARD.decode(encoded).map_err(|error| match error {
        DecodeError::InvalidByte(offset, byte) if byte != b'=' => {
            let at = line.len() - rest.len() + offset;
            format!("character {} cannot be in a key; {COPY}", character(line, at))
        }
        _ => format!("the key is cut short; {COPY}"),
    })?;
    check_blob(&blob, name, parts)?;
    let comment: Vec<&str> = comment.split_whitespace().collect();
    let fields = [options, name, encoded, &comment.join(" ")];
    let filled: Vec<&str> = fields.into_iter().filter(|field| !field.is_empty()).collect();
    Ok(filled.join(" "))
}

/// Splits the text into its first word and the rest, without the whitespace between them.
fn split_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    (word, rest.trim_start())
}

/// The 1-based character position of a byte offset.
fn character(line: &str, offset: usize) -> usize {
    line.char_indices().take_while(|(at, _)| *at < offset).count() + 1
}

/// Whether a word looks like a key type, valid or not. No key option has any of these prefixes.
fn is_type(word: &str) -> bool {
    ["ssh-", "ecdsa-", "sk-"]
        .iter()
        .any(|start| word.starts_with(start))
}

/// The options before the type: they end at the first blank outside of quotes.
fn options(line: &str) -> Result<&str, String> {
    let mut quote = None;
    let mut is_escaped = false;
    for (at, char) in line.char_indices() {
        match char {
            '"' if !is_escaped => quote = if quote.is_some() { None } else { Some(at) },
            char if char.is_whitespace() && quote.is_none() => return Ok(&line[..at]),
            _ => {}
        }
        is_escaped = char == '\\';
    }
    match quote {
        Some(at) => Err(format!(
            "the quote at character {} is not closed; add the closing quote",
            character(line, at)
        )),
        None => Ok(line),
    }
}

/// Checks the type and the fields in the decoded key.
fn check_blob(blob: &[u8], name: &str, parts: Option<&[Part]>) -> Result<(), String> {
    let cut_short = || format!("the key is cut short; {COPY}");
    let (inner, mut rest) = split_field(blob).ok_or_else(cut_short)?;
    if inner != name.as_bytes() {
        return Err(format!("the key is not of the type {name}; {COPY}"));
    }
    let Some(parts) = parts else {
        return Ok(());
    };
    for part in parts {
        let (field, after) = split_field(rest).ok_or_else(cut_short)?;
        rest = after;
        let fits = match part {
            Part::Name(name) => field == name.as_bytes(),
            Part::Bytes(bytes) => field.len() == *bytes,
            Part::Modulus => {
                let bits = bits(field);
                if bits < RSA_BITS_MIN {
                    return Err(format!(
                        "the RSA key has {bits} bits, sshd requires {RSA_BITS_MIN}; create another by ssh-keygen -t ed25519"
                    ));
                }
                true
            }
            Part::Any => true,
        };
        if !fits {
            return Err(format!("the key is damaged; {COPY}"));
        }
    }
    if rest.is_empty() {
        return Ok(());
    }
    Err(format!("the key has {} bytes too many; {COPY}", rest.len()))
}

/// Splits off a field with a four-byte length prefix. Returns the field and the remaining bytes.
fn split_field(blob: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = blob.split_first_chunk::<4>()?;
    rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)
}

/// The bit length of a big-endian number, without leading zeros.
fn bits(number: &[u8]) -> usize {
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    let first = number.get(zeros).map_or(0, |byte| byte.leading_zeros() as usize);
    (number.len() - zeros) * 8 - first
}
