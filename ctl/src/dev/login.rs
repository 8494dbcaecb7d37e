//! The user with which a person logs in to the web console of a development cluster.
//!
//! Name and password are chosen once and stored in `login.json` before the user is created, so the next `up` completes an
//! interrupted one. Users that already exist are never changed.

use std::fs;
use std::io;
use std::path::Path;

use drover_proto::{rpc, v1};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::folder::{Folder, dev, write_json};
use super::retry::while_cluster_is_new;
use crate::client::{Client, request_id};
use crate::commands::user::create_admin;
use crate::failure::{CliError, Result};

/// The user's name, unless it is taken.
const ADMIN: &str = "admin";
/// Hexadecimal digits of the password: 80 random bits.
const PASSWORD_DIGITS: usize = 20;

/// Name and password of an administrator.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    /// The user's name.
    pub user: String,
    /// The password with which the user was created.
    pub password: String,
}

/// Returns the cluster's log-in, and creates its user if that does not exist.
pub async fn ensure(folder: &Folder, client: &Client) -> Result<Login> {
    let users = client.ask::<rpc::ListUsers>(Default::default()).await?.users;
    let login = stored_or_new(&folder.root.join("login.json"), &users)?;
    match users.iter().find(|user| user.name == login.user) {
        Some(user) if user.disabled || !user.has_password => Err(dev(format!(
            "user {} is disabled or has no password; see `ctl user set --help`",
            login.user
        ))),
        Some(_) => Ok(login),
        None => {
            while_cluster_is_new(async || create_admin(client, &login.user, &login.password).await).await?;
            Ok(login)
        }
    }
}

/// The log-in in the file at `path`. If there is no file, writes one with a name that none of `users` has.
fn stored_or_new(path: &Path, users: &[v1::User]) -> Result<Login> {
    match fs::read(path) {
        Ok(json) => serde_json::from_slice(&json)
            .ok()
            .filter(|login: &Login| !login.password.is_empty())
            .ok_or_else(|| {
                dev(format!(
                    "invalid {}; remove it to get a new log-in",
                    path.display()
                ))
            }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let login = Login {
                user: free_name(users),
                password: request_id()?[..PASSWORD_DIGITS].to_owned(),
            };
            write_json(path, &json!(login))?;
            Ok(login)
        }
        Err(error) => Err(CliError::io(path.display(), &error)),
    }
}

/// The first of `admin`, `admin2`, `admin3`, … that no user has.
fn free_name(users: &[v1::User]) -> String {
    let (mut name, mut number) = (ADMIN.to_owned(), 1);
    while users.iter().any(|user| user.name == name) {
        number += 1;
        name = format!("{ADMIN}{number}");
    }
    name
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn users(names: &[&str]) -> Vec<v1::User> {
        let user = |name: &&str| v1::User {
            name: (*name).to_owned(),
            ..v1::User::default()
        };
        names.iter().map(user).collect()
    }

    #[test]
    fn a_login_is_random_private_and_chosen_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("login.json");
        let first = stored_or_new(&path, &[]).unwrap();
        assert_eq!(first.user, "admin");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(stored_or_new(&path, &users(&["admin"])).unwrap() == first);
        let other = stored_or_new(&dir.path().join("other.json"), &[]).unwrap();
        assert_ne!(other.password, first.password);
    }

    #[test]
    fn a_new_login_does_not_take_the_name_of_an_existing_user() {
        assert_eq!(free_name(&users(&["ada"])), "admin");
        assert_eq!(free_name(&users(&["admin2", "admin"])), "admin3");
    }

    #[test]
    fn an_invalid_file_is_reported_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("login.json");
        fs::write(&path, "{").unwrap();
        let failure = stored_or_new(&path, &[]).err().unwrap();
        assert!(failure.message.contains("login.json"), "{}", failure.message);
        assert_eq!(fs::read(&path).unwrap(), b"{");
    }
}
