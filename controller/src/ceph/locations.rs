//! Finds the hosts that have the addresses of Ceph's daemons. Each agent is asked once for each boot and new address.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use drover_proto::v1::{CallCephRequest, CephAction, HostSpec};
use drover_state::State;
use drover_state::limits::CEPH_DAEMONS_MAX;

use super::observer::AgentCall;
use crate::machine_ip::machine_ip;

const CALLS_AT_ONCE_MAX: usize = 32;
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// The result of asking one host.
#[derive(Debug)]
struct Claim {
    boot_id: String,
    generation: u64,
    /// The host's addresses. `None`: its agent has not answered, or is too old.
    addresses: Option<BTreeSet<String>>,
    asked_at: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Locations {
    addresses: BTreeSet<String>,
    /// Increases when `addresses` gains an address.
    generation: u64,
    claims: BTreeMap<String, Claim>,
    /// The calls in progress, by host.
    pending: BTreeMap<String, Claim>,
}

/// The hosts that have each address.
pub(super) type Owners<'a> = BTreeMap<String, BTreeSet<&'a str>>;

impl Locations {
    /// Sets the addresses to find.
    pub(super) fn refresh(&mut self, state: &State, addresses: BTreeSet<String>) {
        let is_locatable = |address: &String| machine_ip(address).is_some_and(|ip| !ip.is_loopback());
        let addresses: BTreeSet<String> = addresses
            .into_iter()
            .filter(is_locatable)
            .take(CEPH_DAEMONS_MAX)
            .collect();
        if !addresses.is_subset(&self.addresses) {
            self.generation += 1;
        }
        self.addresses = addresses;
        self.claims.retain(|host, _| state.host(host).is_some());
    }

    /// Asks the host again, because it may have gained an address since its boot.
    pub(super) fn forget(&mut self, host: &str) {
        self.claims.remove(host);
    }

    fn claim(&self, spec: &HostSpec) -> Option<&Claim> {
        let claim = self.claims.get(&spec.name)?;
        (claim.generation == self.generation && claim.boot_id == spec.boot_id).then_some(claim)
    }

    pub(super) fn has_answered(&self, state: &State, host: &str) -> bool {
        let claim = state.host(host).and_then(|host| self.claim(host.spec.as_ref()?));
        claim.is_some_and(|claim| claim.addresses.is_some())
    }

    pub(super) fn begin_calls(&mut self, state: &State, now: Instant) -> Vec<AgentCall> {
        if self.addresses.is_empty() {
            return Vec::new();
        }
        let is_due = |claim: &Claim| claim.addresses.is_none() && now >= claim.asked_at + RETRY_INTERVAL;
        let mut due: Vec<&HostSpec> = specs(state, true)
            .filter(|spec| !self.pending.contains_key(&spec.name) && self.claim(spec).is_none_or(is_due))
            .collect();
        due.sort_by_key(|spec| self.claim(spec).map(|claim| claim.asked_at));
        due.truncate(CALLS_AT_ONCE_MAX.saturating_sub(self.pending.len()));
        due.into_iter().map(|spec| self.begin_call(spec, now)).collect()
    }

    fn begin_call(&mut self, spec: &HostSpec, now: Instant) -> AgentCall {
        let claim = Claim {
            boot_id: spec.boot_id.clone(),
            generation: self.generation,
            addresses: None,
            asked_at: now,
        };
        self.pending.insert(spec.name.clone(), claim);
        let request = CallCephRequest {
            action: CephAction::Locate.into(),
            addresses: self.addresses.iter().cloned().collect(),
            ..CallCephRequest::default()
        };
        AgentCall {
            key: String::new(),
            host: spec.name.clone(),
            request,
        }
    }

    pub(super) fn on_answer(&mut self, host: &str, addresses: Option<Vec<String>>) {
        if let Some(mut claim) = self.pending.remove(host) {
            let was_asked = |address: &String| self.addresses.contains(address);
            claim.addresses = addresses.map(|own| own.into_iter().filter(was_asked).collect());
            self.claims.insert(host.to_owned(), claim);
        }
    }

    /// The owners of the addresses. `None` until every reachable host was asked.
    pub(super) fn owners<'a>(&self, state: &'a State) -> Option<Owners<'a>> {
        if self.addresses.is_empty() {
            return Some(Owners::new());
        }
        if specs(state, true).any(|spec| self.claim(spec).is_none()) {
            return None;
        }
        // Reachable hosts take precedence, because one may have taken over the address of a dead host.
        let mut owners = self.owners_among(specs(state, false));
        owners.extend(self.owners_among(specs(state, true)));
        Some(owners)
    }

    fn owners_among<'a>(&self, hosts: impl Iterator<Item = &'a HostSpec>) -> Owners<'a> {
        let mut owners = Owners::new();
        for spec in hosts {
            let claimed = self.claim(spec).and_then(|claim| claim.addresses.clone());
            let own = claimed.unwrap_or_else(|| registered_addresses(spec));
            for address in own.intersection(&self.addresses) {
                owners
                    .entry(address.clone())
                    .or_default()
                    .insert(spec.name.as_str());
            }
        }
        owners
    }
}

fn specs(state: &State, reachable: bool) -> impl Iterator<Item = &HostSpec> {
    let hosts = state.hosts().filter(move |host| host.is_reachable() == reachable);
    hosts.filter_map(|host| host.spec.as_ref())
}

fn registered_addresses(spec: &HostSpec) -> BTreeSet<String> {
    let addresses = [&spec.agent_addr, &spec.migration_ip, &spec.second_ip, &spec.vxlan];
    addresses
        .into_iter()
        .filter_map(|address| Some(machine_ip(address)?.to_string()))
        .collect()
}
