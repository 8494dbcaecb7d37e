//! Decides whether the system that a BMC controls is the host for which the BMC is set. The first row that applies counts.
//!
//! | the system | result |
//! | --- | --- |
//! | has the host's id | verified |
//! | has another host's id, or the address of another host's system | mismatch |
//! | and the host have the ids that an administrator has accepted | accepted |
//! | has another id than the host, or the id of another host's system | mismatch |
//! | otherwise | unverified |
//!
//! UUIDs decide if both sides have one, because the nodes of one chassis may share a serial number. A value that several
//! hosts report identifies none of them, so it never proves a match. It can prove a difference if no other value decides.

use std::collections::BTreeMap;

use drover_proto::v1::{Bmc, BmcIdentity, HardwareId, Host};
use prost::Message;

use super::hardware_id::uuid_key;
use super::host_name;
use crate::state::State;
use crate::state::digest::digest;

const ACCEPT_REMEDY: &str =
    "Correct the URL, or use --bmc-accept-identity if you have checked that it is the right machine";

/// A value that two machines may have in common.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Key<'a> {
    Uuid(u128),
    Serial(&'a str),
    Server(String),
}

/// The UUID, if any, and then the serial numbers.
fn keys(id: Option<&HardwareId>) -> impl Iterator<Item = Key<'_>> {
    id.into_iter().flat_map(|id| {
        let uuid = uuid_key(&id.uuid).map(Key::Uuid);
        uuid.into_iter()
            .chain(id.serials.iter().map(|serial| Key::Serial(serial)))
    })
}

/// Whether two results of [`keys`] match. `None`: they have nothing to compare.
fn compare<'a>(one: &[Key<'a>], other: &[Key<'a>]) -> Option<bool> {
    match (one, other) {
        ([Key::Uuid(one), ..], [Key::Uuid(other), ..]) => Some(one == other),
        ([.., Key::Serial(_)], [.., Key::Serial(_)]) => Some(one.iter().any(|key| other.contains(key))),
        _ => None,
    }
}

fn id_of_host(host: &Host) -> Option<&HardwareId> {
    host.spec.as_ref()?.hardware_id.as_ref()
}

fn id_of_system(bmc: &Bmc) -> Option<&HardwareId> {
    bmc.system.as_ref()?.hardware_id.as_ref()
}

/// The value of `Bmc.accepted_digest` that accepts the current ids of the host and the system.
pub(crate) fn digest_of_ids(host: &Host, bmc: &Bmc) -> u64 {
    let ids = [id_of_host(host), id_of_system(bmc)];
    digest(
        &ids.map(|id| id.cloned().unwrap_or_default().encode_length_delimited_to_vec())
            .concat(),
    )
}

fn describe(id: Option<&HardwareId>) -> String {
    let Some(id) = id else {
        return "no UUID or serial number".to_owned();
    };
    let uuid = (!id.uuid.is_empty()).then(|| format!("UUID {}", id.uuid));
    let serials = id.serials.iter().map(|serial| format!("serial number {serial}"));
    uuid.into_iter().chain(serials).collect::<Vec<_>>().join(", ")
}

/// The address of a system, independent of the spelling of its URL.
#[derive(Clone, Debug, PartialEq)]
struct Address {
    server: String,
    /// Empty: the server's only system, whose path has not been read yet.
    path: String,
}

impl Address {
    fn of(bmc: &Bmc) -> Self {
        let url = bmc.url.trim().split(['?', '#']).next().unwrap_or_default();
        let url = url.split_once("://").map_or(url, |(_, rest)| rest);
        let (server, path) = url.split_once('/').unwrap_or((url, ""));
        let server = server
            .strip_suffix(":443")
            .or(server.strip_suffix(":80"))
            .unwrap_or(server);
        let path = bmc.system.as_ref().map_or(path, |system| &system.path);
        Self {
            server: server.trim_end_matches('.').to_ascii_lowercase(),
            path: path.trim_matches('/').to_ascii_lowercase(),
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        self.server == other.server
            && (self.path == other.path || self.path.is_empty() || other.path.is_empty())
    }
}

/// An index of the cluster's hosts and their BMCs.
#[derive(Default)]
pub(crate) struct Inventory<'a> {
    hosts: BTreeMap<Key<'a>, Vec<&'a Host>>,
    /// Each BMC with the name of its host.
    bmcs: BTreeMap<Key<'a>, Vec<(&'a str, &'a Bmc, Address)>>,
}

impl<'a> Inventory<'a> {
    pub(crate) fn of(state: &'a State) -> Self {
        let mut inventory = Self::default();
        for host in state.hosts() {
            for key in keys(id_of_host(host)) {
                inventory.hosts.entry(key).or_default().push(host);
            }
            let Some(bmc) = &host.bmc else { continue };
            let address = Address::of(bmc);
            for key in keys(id_of_system(bmc)).chain([Key::Server(address.server.clone())]) {
                inventory
                    .bmcs
                    .entry(key)
                    .or_default()
                    .push((host_name(host), bmc, address.clone()));
            }
        }
        inventory
    }

    /// Whether `bmc`, which need not be set yet, controls `host`, and the explanation.
    pub(crate) fn judge(&self, host: &'a Host, bmc: &'a Bmc) -> (BmcIdentity, String) {
        if drover_failpoints::seeded_bug("bmc-identity-ignored") {
            return (BmcIdentity::Unverified, String::new());
        }
        let (name, own, system) = (host_name(host), id_of_host(host), id_of_system(bmc));
        let mismatch = |detail| (BmcIdentity::Mismatch, detail);
        let reported = format!("the BMC reports {}", describe(system));
        let is_same = self.is_same(own, system);
        if is_same == Some(true) {
            return (BmcIdentity::Verified, reported);
        }
        if let Some(other) = self.host_with(system) {
            return mismatch(format!(
                "{reported}, which is {other}. Use the URL of the BMC of {name}"
            ));
        }
        let address = Address::of(bmc);
        let other_bmcs = |key: Key<'a>| {
            self.bmcs
                .get(&key)
                .into_iter()
                .flatten()
                .filter(move |other| other.0 != name)
        };
        let mut on_server = other_bmcs(Key::Server(address.server.clone()));
        if let Some((other, ..)) = on_server.find(|(_, _, at)| at.is_same(&address)) {
            return mismatch(format!(
                "the same system is set for {other}. Correct the URL, or run `ctl host set {other} --no-bmc`"
            ));
        }
        let both = format!("{reported}; {name} reports {}", describe(own));
        if bmc.accepted_digest == Some(digest_of_ids(host, bmc)) {
            return (BmcIdentity::Accepted, both);
        }
        // Two systems of one server are different machines, whatever they report.
        let twin = self
            .unshared(system)
            .into_iter()
            .flat_map(other_bmcs)
            .find(|(_, other, at)| {
                at.server != address.server && self.is_same(system, id_of_system(other)) == Some(true)
            });
        if let Some((other, ..)) = twin {
            return mismatch(format!("{reported}, like the BMC of {other}. {ACCEPT_REMEDY}"));
        }
        if is_same == Some(false) {
            return mismatch(format!("{both}. {ACCEPT_REMEDY}"));
        }
        let why = match bmc.system {
            None => "the BMC has not been read yet".to_owned(),
            Some(_) if keys(own).any(|key| self.is_shared(&key)) => {
                format!("{both}, and shares values with other hosts")
            }
            Some(_) => both,
        };
        (
            BmcIdentity::Unverified,
            format!("nothing could be compared: {why}"),
        )
    }

    fn host_with(&self, id: Option<&'a HardwareId>) -> Option<&'a str> {
        let mut hosts = self
            .unshared(id)
            .into_iter()
            .filter_map(|key| self.hosts.get(&key))
            .flatten()
            .copied();
        hosts
            .find(|host| self.is_same(id, id_of_host(host)) == Some(true))
            .map(host_name)
    }

    /// Whether both ids are of one machine. `None`: they have nothing to compare.
    fn is_same(&self, one: Option<&'a HardwareId>, other: Option<&'a HardwareId>) -> Option<bool> {
        compare(&self.unshared(one), &self.unshared(other)).or_else(|| {
            let [one, other] = [one, other].map(|id| keys(id).collect::<Vec<_>>());
            compare(&one, &other).filter(|is_same| !is_same)
        })
    }

    fn unshared(&self, id: Option<&'a HardwareId>) -> Vec<Key<'a>> {
        keys(id).filter(|key| !self.is_shared(key)).collect()
    }

    fn is_shared(&self, key: &Key<'a>) -> bool {
        self.hosts.get(key).is_some_and(|hosts| hosts.len() > 1)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn bmc_address_ignores_the_spelling_of_the_url(
            server in r"[a-z]{1,9}|\[fd00::(80|443)\]",
            port in r"\.?(:443|:80)?",
            path in "(/[a-z0-9é]{1,5}){0,4}",
            end in "/?([?#].*)?",
        ) {
            let of = |url| Address::of(&Bmc { url, ..Bmc::default() });
            let plain = of(format!("https://{server}{path}"));
            prop_assert_eq!(&plain, &of(format!("http://{server}{port}{path}{end}").to_ascii_uppercase()));
            prop_assert_ne!(plain, of(format!("https://{server}:8443{path}")));
        }
    }
}
