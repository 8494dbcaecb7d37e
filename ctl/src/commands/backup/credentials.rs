//! The file with the credentials for a store's server, in the forms that people already have: AWS's credentials file
//! or its CSV download, an rclone configuration, shell variables, and `user=` and `password=` lines.
//!
//! Errors never quote the file, because any part of it may be a secret.

use std::collections::BTreeMap;
use std::path::Path;

use drover_views::requests::BackupStoreCredentials;

use super::text_file;
use crate::failure::{CliError, Result};

const USER: &[&str] = &[
    "aws_access_key_id",
    "access_key_id",
    "restic_rest_username",
    "user",
    "username",
];
const SECRET: &[&str] = &[
    "aws_secret_access_key",
    "secret_access_key",
    "restic_rest_password",
    "password",
];
const REGION: &[&str] = &["aws_region", "aws_default_region", "region"];
const SESSION_TOKEN: &[&str] = &["aws_session_token", "session_token"];

/// Values by their name in lower case.
type Profile<'a> = BTreeMap<String, &'a str>;

/// Reads the credentials of `profile`, or else of the only or the default profile.
pub fn read(path: &Path, profile: Option<&str>) -> Result<BackupStoreCredentials> {
    parse(&text_file::read(path)?, profile)
        .map_err(|problem| CliError::usage(format!("the credentials file {} {problem}", path.display())))
}

fn parse(text: &str, wanted: Option<&str>) -> std::result::Result<BackupStoreCredentials, &'static str> {
    let profiles = profiles(text);
    let only = profiles.values().next().filter(|_| profiles.len() < 2);
    let empty = Profile::new();
    let profile = match wanted {
        Some(name) => profiles
            .get(name)
            .ok_or("lacks the profile that --profile names")?,
        None if profiles.is_empty() => &empty,
        None => only
            .or(profiles.get("default"))
            .ok_or("has several profiles; choose one with --profile")?,
    };
    let find = |names: &[&str]| {
        let mut values = names.iter().filter_map(|name| profile.get(*name).copied());
        values.find(|value| !value.is_empty()).map(str::to_owned)
    };
    if find(SESSION_TOKEN).is_some() {
        return Err("has a session token, which would expire; use a permanent access key");
    }
    Ok(BackupStoreCredentials {
        user: find(USER)
            .ok_or("names no access key or user, expected a line AWS_ACCESS_KEY_ID=ID or user=NAME")?,
        secret: find(SECRET)
            .ok_or("has no secret, expected a line AWS_SECRET_ACCESS_KEY=KEY or password=PASSWORD")?,
        region: find(REGION),
    })
}

/// Lines before the first `[NAME]` belong to the profile `default`.
fn profiles(text: &str) -> BTreeMap<&str, Profile<'_>> {
    let lines = text.split(['\n', '\r']).map(str::trim);
    let lines: Vec<&str> = lines
        .filter(|line| !line.is_empty() && !line.starts_with(['#', ';']))
        .collect();
    let name_of = |text: &str| text.trim().to_ascii_lowercase().replace(' ', "_");
    if let [head, row] = lines[..]
        && head.contains("Access key ID,")
    {
        let columns = head.split(',').map(name_of).zip(row.split(','));
        return BTreeMap::from([("default", columns.collect())]);
    }
    let (mut profiles, mut current) = (BTreeMap::<&str, Profile>::new(), "default");
    for line in lines {
        if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            current = name.strip_prefix("profile ").unwrap_or(name).trim();
        } else if let Some((name, value)) = line
            .strip_prefix("export ")
            .unwrap_or(line)
            .split_once(['=', ':'])
        {
            profiles
                .entry(current)
                .or_default()
                .insert(name_of(name), unquoted(value));
        }
    }
    profiles
}

/// The value without its quotes, and without a comment after it.
fn unquoted(value: &str) -> &str {
    let value = value.trim();
    for quote in ['"', '\''] {
        if let Some((inside, _)) = value.strip_prefix(quote).and_then(|rest| rest.split_once(quote)) {
            return inside;
        }
    }
    value
        .split_once(" #")
        .map_or(value, |(before, _)| before.trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_forms_are_read() {
        for text in [
            "[other]\naws_access_key_id = no\n[default]\naws_access_key_id = ID\naws_secret_access_key = s/+=:#\n",
            "[far]\r\ntype = s3\r\naccess_key_id = ID\r\nsecret_access_key = s/+=:#\r\n",
            "# far\nexport AWS_ACCESS_KEY_ID=\"ID\" # ours\nexport AWS_SECRET_ACCESS_KEY='s/+=:#'",
            "AWS_ACCESS_KEY_ID=ID # ours\nAWS_SECRET_ACCESS_KEY=s/+=:#\nAWS_SESSION_TOKEN=\n",
            "user: ID\npassword: s/+=:#\n",
            "RESTIC_REST_USERNAME=ID\nRESTIC_REST_PASSWORD=s/+=:#\nRESTIC_PASSWORD=no\n",
            "Access key ID,Secret access key\r\nID,s/+=:#\r\n",
        ] {
            let found = parse(text, None).unwrap();
            assert_eq!((&*found.user, &*found.secret), ("ID", "s/+=:#"), "{text}");
        }
    }

    #[test]
    fn one_of_several_profiles_must_be_chosen() {
        let text = "[a]\nuser=a\npassword=a\n[profile b]\nuser=b\npassword=b\nregion=eu-west-1\n";
        assert!(parse(text, None).err().unwrap().contains("--profile"));
        assert!(parse(text, Some("c")).is_err());
        assert_eq!(
            parse(text, Some("b")).unwrap().region.as_deref(),
            Some("eu-west-1")
        );
    }

    #[test]
    fn an_error_names_what_is_missing_or_wrong() {
        for (text, words) in [
            ("", "names no access key"),
            ("ID\nsecret\n", "names no access key"),
            ("user=a\npassword=\n", "has no secret"),
            ("user=a\npassword=b\naws_session_token=c", "session token"),
        ] {
            assert!(parse(text, None).err().unwrap().contains(words), "{text}");
        }
    }

    #[test]
    fn any_quoted_secret_is_read_unchanged() {
        let alphabet = ['a', 'é', ' ', '#', '=', ':', '"', '[', ']', ',', ';', '\\'];
        for seed in 0..200_u8 {
            let hash = blake3::hash(&[seed]);
            let bytes = hash.as_bytes().iter().take(1 + usize::from(seed) % 32);
            let secret: String = bytes
                .map(|&byte| alphabet[usize::from(byte) % alphabet.len()])
                .collect();
            let text = format!("user=a\npassword='{secret}'\n{secret}");
            assert_eq!(parse(&text, None).unwrap().secret, secret, "seed {seed}");
        }
    }
}
