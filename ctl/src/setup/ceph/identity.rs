//! Ceph's ID, its keys and their capabilities.

use drover_proto::ceph::{CLIENT_USER, MAINTENANCE_USER, RBD_POOL, is_key, keyring_text};
use drover_proto::v1::CephIdentity;

use super::layout::uuid_text;
use super::tools;
use crate::client::random_bytes;
use crate::failure::Result;

/// The commands that the agent sends for the leader with any arguments.
const MAINTENANCE_COMMANDS: [&str; 8] = [
    "osd out",
    "osd in",
    "osd down",
    "osd stop",
    "osd purge-actual",
    "osd crush remove",
    "mon remove",
    "mgr dump",
];

/// A random UUID (RFC 9562, version 4).
pub fn new_uuid() -> Result<String> {
    let mut bytes: [u8; 16] = random_bytes()?;
    bytes[6] = (bytes[6] & 0x0f) | 0x40;
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    Ok(uuid_text(bytes))
}

pub fn new_key() -> Result<String> {
    tools::run(&["ceph-authtool", "--gen-print-key"])
}

pub fn generate(network: &str) -> Result<CephIdentity> {
    Ok(CephIdentity {
        fsid: new_uuid()?,
        network: network.to_owned(),
        monitor_key: new_key()?,
        admin_key: new_key()?,
        client_key: new_key()?,
        maintenance_key: new_key()?,
    })
}

/// `identity` with the keys of a [`full_keyring`]; `None` if one is missing.
pub fn with_keys(identity: &CephIdentity, keyring: &str) -> Option<CephIdentity> {
    let key = |entity: &str| key_in(keyring, entity);
    Some(CephIdentity {
        monitor_key: key("mon.")?,
        admin_key: key("client.admin")?,
        client_key: key(&format!("client.{CLIENT_USER}"))?,
        maintenance_key: key(&format!("client.{MAINTENANCE_USER}"))?,
        ..identity.clone()
    })
}

/// The key in the first entry of `entity`.
pub fn key_in(keyring: &str, entity: &str) -> Option<String> {
    let (_, rest) = keyring.split_once(&format!("[{entity}]"))?;
    setting(rest.split('[').next()?, "key")
        .filter(|key| is_key(key))
        .map(str::to_owned)
}

/// The first value of `name` in a configuration or a keyring.
pub fn setting<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = text.lines().filter_map(|line| line.split_once('='));
    pairs
        .find(|(key, _)| key.trim() == name)
        .map(|(_, value)| value.trim())
}

/// All keys, as a new or rebuilt monitor needs them.
pub fn full_keyring(identity: &CephIdentity) -> String {
    let monitors = entry("mon.", &identity.monitor_key, &[("mon", "allow *")]);
    [monitors, admin_keyring(identity), users_keyring(identity)].concat()
}

pub fn admin_keyring(identity: &CephIdentity) -> String {
    let caps = ["mon", "osd", "mgr", "mds"].map(|service| (service, "allow *"));
    entry("client.admin", &identity.admin_key, &caps)
}

/// The two users of the agents.
pub fn users_keyring(identity: &CephIdentity) -> String {
    let pool = format!("profile rbd pool={RBD_POOL}");
    let client = [
        ("mon", "profile rbd"),
        ("osd", pool.as_str()),
        ("mgr", pool.as_str()),
    ];
    let commands = MAINTENANCE_COMMANDS
        .map(|command| format!("allow command '{command}'"))
        .join(", ");
    let grants = [
        "allow r",
        "allow command 'osd set-group' with flags=noout",
        "allow command 'osd unset-group' with flags=noout",
        commands.as_str(),
        "allow command 'auth rm' with entity prefix mgr.",
    ]
    .join(", ");
    let maintenance = [("mgr", "allow r"), ("mon", grants.as_str())];
    [
        entry(&format!("client.{CLIENT_USER}"), &identity.client_key, &client),
        entry(
            &format!("client.{MAINTENANCE_USER}"),
            &identity.maintenance_key,
            &maintenance,
        ),
    ]
    .concat()
}

fn entry(entity: &str, key: &str, caps: &[(&str, &str)]) -> String {
    let mut text = keyring_text(entity, key);
    text.extend(
        caps.iter()
            .map(|(service, grants)| format!("caps {service} = \"{grants}\"\n")),
    );
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_keyring_never_yields_a_wrong_key() {
        let [monitor_key, admin_key, client_key, maintenance_key] =
            ["A", "B", "C", "D"].map(|letter| letter.repeat(38) + "==");
        let empty = CephIdentity::default();
        let identity = CephIdentity {
            monitor_key,
            admin_key,
            client_key,
            maintenance_key,
            ..empty.clone()
        };
        let keyring = full_keyring(&identity);
        assert_eq!(with_keys(&empty, &keyring), Some(identity.clone()));
        assert_eq!(with_keys(&empty, &keyring.replacen("key = B", "# B", 1)), None);
        for at in 0..keyring.len() {
            let mut damaged = keyring.clone();
            damaged.remove(at);
            assert!(
                with_keys(&empty, &damaged).is_none_or(|found| found == identity),
                "byte {at}"
            );
        }
    }
}
