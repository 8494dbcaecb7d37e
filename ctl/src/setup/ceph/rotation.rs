//! Follows the keys that an administrator has rotated. Ceph has the valid keys, and this host's keyrings and the cluster's
//! record are only copies, so keys are never copied the other way.

use drover_proto::v1::{CephIdentity, JoinCephRequest};

use super::config::{self, ADMIN_KEYRING, FULL_KEYRING};
use super::identity::{admin_keyring, full_keyring, with_keys};
use super::state::Setup;
use super::tools::{self, conflict};
use crate::failure::Result;
use crate::setup::machine::unfit;

/// Copies Ceph's keys to this host's keyrings, and to the record from which agents and other hosts get them.
///
/// `monitor_key` is the key in the folder of this host's monitor, if that is in the quorum. Monitors use that file among
/// themselves, even if Ceph's database has another key for `mon.`.
pub async fn follow(setup: &mut Setup, monitor_key: Option<String>) -> Result<()> {
    let ceph = |words: &[&str], key: &str| tools::ceph(&[&["--keyfile", "-"][..], words].concat(), key);
    let mut current = read(&setup.identity, config::admin_key(), ceph)?;
    current.monitor_key = monitor_key.unwrap_or(current.monitor_key);
    config::install(ADMIN_KEYRING, 0o600, &admin_keyring(&current))?;
    config::install(FULL_KEYRING, 0o600, &full_keyring(&current))?;
    if current == setup.identity {
        return Ok(());
    }
    setup.out.note("recording Ceph's new keys");
    let request = JoinCephRequest {
        identity: Some(current.clone()),
        replace_keys: true,
        ..Default::default()
    };
    setup.record(request).await?;
    if setup.identity != current {
        return Err(conflict(
            "the controllers have not recorded Ceph's new keys; upgrade them, and repeat this command"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Asks Ceph for its users' keys, with this host's administrator key or else the recorded one. A deleted user keeps its recorded key.
fn read(
    recorded: &CephIdentity,
    own_key: Option<String>,
    ceph: impl Fn(&[&str], &str) -> Result<String>,
) -> Result<CephIdentity> {
    let export = |key: &str| -> Result<String> {
        let users = ceph(&["auth", "export"], key)?;
        let monitors = format!("[mon.]\nkey = {}", recorded.monitor_key);
        Ok([monitors, users, full_keyring(recorded)].join("\n"))
    };
    let keyring = match own_key.filter(|key| *key != recorded.admin_key) {
        Some(key) => export(&key).or_else(|_| export(&recorded.admin_key)),
        None => export(&recorded.admin_key),
    };
    let keyring = keyring.map_err(|failure| {
        failure.followed_by("if the key of client.admin was rotated, first run `ctl ceph join` on a host that has the new one")
    })?;
    with_keys(recorded, &keyring).ok_or_else(|| unfit("`ceph auth export` has a key of an unknown form"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_letters(letters: [&str; 4]) -> CephIdentity {
        let [monitor_key, admin_key, client_key, maintenance_key] =
            letters.map(|letter| letter.repeat(38) + "==");
        CephIdentity {
            monitor_key,
            admin_key,
            client_key,
            maintenance_key,
            ..Default::default()
        }
    }

    /// Reads from a Ceph that has the keys `valid`, and prints `keyring`.
    fn read_from(
        valid: &CephIdentity,
        keyring: &str,
        recorded: &CephIdentity,
        own: &CephIdentity,
    ) -> Result<CephIdentity> {
        read(recorded, Some(own.admin_key.clone()), |_, key| {
            match key == valid.admin_key {
                true => Ok(keyring.to_owned()),
                false => Err(unfit("permission denied")),
            }
        })
    }

    #[test]
    fn cephs_keys_win_over_those_of_the_host_and_the_record() {
        let (old, new) = (
            with_letters(["A", "B", "C", "D"]),
            with_letters(["A", "F", "G", "H"]),
        );
        // The monitors do not use the key of `mon.` in Ceph's database.
        let keyring = full_keyring(&with_letters(["E", "F", "G", "H"]));
        for (recorded, own) in [(&old, &new), (&new, &old), (&new, &new)] {
            assert_eq!(read_from(&new, &keyring, recorded, own).unwrap(), new);
        }
        let failure = read_from(&new, &keyring, &old, &old).unwrap_err();
        assert!(failure.message.contains("was rotated"), "{}", failure.message);
    }

    #[test]
    fn a_deleted_user_keeps_its_recorded_key() {
        let (old, new) = (
            with_letters(["A", "B", "C", "D"]),
            with_letters(["A", "F", "C", "D"]),
        );
        assert_eq!(read_from(&new, &admin_keyring(&new), &old, &new).unwrap(), new);
    }
}
