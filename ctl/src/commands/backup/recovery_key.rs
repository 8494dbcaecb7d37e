//! The file with a store's recovery key: 64 hexadecimal digits, which may be grouped, wrapped and commented.

use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::client::random_bytes;
use crate::failure::{CliError, Result};
use crate::text_file;

const KEY_BYTES: usize = 32;

/// Writes a new key durably, readable only by its owner. Returns false, and changes nothing, if the file has content.
pub fn create(path: &Path) -> Result<bool> {
    let digits = random_bytes::<KEY_BYTES>()?.map(|byte| format!("{byte:02x}"));
    let text = format!("{}\n", digits.concat());
    let written = match path.metadata() {
        Ok(found) if found.is_file() && found.len() == 0 => fill_empty(path, &text),
        Ok(_) => Ok(false),
        Err(_) => text_file::write_new(path, text.as_bytes()).map(|()| true),
    };
    written.map_err(|error| CliError::io(format!("cannot write {}", path.display()), &error))
}

/// Writes `key` durably to a new file, readable only by its owner.
pub fn save(path: &Path, key: &str) -> Result<()> {
    text_file::write_new(path, format!("{key}\n").as_bytes())
        .map_err(|error| CliError::io(format!("cannot write {}", path.display()), &error))
}

/// Writes in place, because the file may be a link or a mount point. Returns false if another process was first.
fn fill_empty(path: &Path, text: &str) -> io::Result<bool> {
    let mut file = File::options().append(true).open(path)?;
    file.lock()?;
    if file.metadata()?.len() > 0 {
        return Ok(false);
    }
    file.set_permissions(Permissions::from_mode(0o600))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    Ok(true)
}

/// Reads a key, and returns it in lower case.
pub fn read(path: &Path) -> Result<String> {
    parse(&text_file::read(path)?)
        .map_err(|problem| CliError::usage(format!("{} is not a recovery key: {problem}", path.display())))
}

fn parse(text: &str) -> std::result::Result<String, String> {
    const NO_ADOPTION: &str =
        "existing restic repositories cannot be adopted, so create a store with --new-key";
    let lines = text.split(['\n', '\r']).filter_map(|line| line.split('#').next());
    let is_separator = |character: char| character.is_whitespace() || matches!(character, '-' | ':');
    let key: String = lines.flat_map(|line| line.split(is_separator)).collect();
    if key.contains("\"kdf\"") {
        return Err(format!("it is a key file of restic; {NO_ADOPTION}"));
    }
    if !key.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(format!(
            "expected only 64 hexadecimal digits, and comments after #. If it is a password of restic: {NO_ADOPTION}"
        ));
    }
    if key.len() != 2 * KEY_BYTES {
        return Err(format!("it has {} hexadecimal digits, expected 64", key.len()));
    }
    Ok(key.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_comments_and_capitals_do_not_change_a_key() {
        let gaps = ["", "", " ", "-", ":", "\r\n", "\u{a0}", " # added 2026\n"];
        for seed in 0..=255_u8 {
            let hash = blake3::hash(&[seed]);
            let group = |byte: &u8| format!("{}{byte:02X}", gaps[usize::from(*byte) % gaps.len()]);
            let text = hash.as_bytes().each_ref().map(group).concat();
            assert_eq!(parse(&text), Ok(hash.to_string()), "seed {seed}");
            assert!(
                parse(&format!("{text}0")).unwrap_err().contains("has 65"),
                "seed {seed}"
            );
        }
    }

    #[test]
    fn restic_keys_are_refused() {
        for text in ["hush hush", r#"{"kdf":"scrypt","data":"hush"}"#] {
            let problem = parse(text).unwrap_err();
            assert!(
                problem.contains("cannot be adopted") && !problem.contains("hush"),
                "{problem}"
            );
        }
    }

    #[test]
    fn an_empty_file_gets_a_private_key_once() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file()
            .set_permissions(Permissions::from_mode(0o644))
            .unwrap();
        assert!(create(file.path()).unwrap());
        let key = read(file.path()).unwrap();
        assert!(!create(file.path()).unwrap());
        assert_eq!(read(file.path()).unwrap(), key);
        assert_eq!(
            file.path().metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
}
