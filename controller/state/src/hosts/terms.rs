//! A host's keeper terms: the witnesses that its keeper contacts, and the duration of the lease that they extend.
//!
//! ```text
//!   [old] ── OfferTerms ──> [old, new] ── the keeper reports `new`; a longer old lease has expired ── ConfirmTerms ──> [new]
//! ```
//!
//! The leader honours all of a host's terms before declaring it down. A reboot drops the terms, because a keeper does
//! not persist them. If a host loses its keeper, the terms stay until a reboot, because the process may still run.

use std::net::SocketAddr;

use drover_proto::ApiError;
use drover_proto::v1::{Host, KeeperTerms, Vm, WitnessRef};

use crate::fields::{check_size, invalid, quoted};
use crate::hosts::host_name;
use crate::levels::WITNESS_CHOICE;
use crate::state::{State, specs_of};

/// Maximum number of witnesses of a host. Enough for the 16 controllers that an agent's configuration can list.
pub const SET_SIZE_MAX: usize = 15;
/// The same limit below [`WITNESS_CHOICE`].
const SET_SIZE_MAX_OLDER: usize = 5;
/// Maximum number of addresses of a witness: one for each link.
const ADDRS_MAX: usize = 2;
/// Maximum length of an address, in bytes. The longest IPv6 address fits, with its scope and port.
const ADDR_BYTES_MAX: usize = 64;
/// Minimum timeout of a host that writes to an NBD export, in ms. Its kernel retransmits a write for up to 3 s.
const NBD_TIMEOUT_MS_MIN: u64 = 4_000;

impl State {
    /// The chosen witnesses. If empty, new keeper terms do not extend leases.
    pub fn witnesses(&self) -> &[WitnessRef] {
        &self.witnesses
    }

    /// Maximum number of witnesses of a host at the current feature level.
    pub(crate) fn witnesses_max(&self) -> usize {
        match self.feature_level >= WITNESS_CHOICE {
            true => SET_SIZE_MAX,
            false => SET_SIZE_MAX_OLDER,
        }
    }

    /// How long the host must be silent to both the leader and the witnesses before it is declared down, in ms.
    pub fn timeout_ms_of(&self, host: &Host) -> u64 {
        let of_terms = host.terms.iter().map(extension_ms);
        let timeout_ms = of_terms.fold(self.host_timeout_ms(), u64::max);
        // Include stopped and migrating VMs, because their last writes may still be in flight.
        let has_writer = || {
            let mut vms = self.vms_involving(host_name(host)).into_iter();
            vms.any(|vm| self.writes_to_export(vm))
        };
        if timeout_ms < NBD_TIMEOUT_MS_MIN && has_writer() {
            return NBD_TIMEOUT_MS_MIN;
        }
        timeout_ms
    }

    fn writes_to_export(&self, vm: &Vm) -> bool {
        specs_of(vm)
            .flat_map(|spec| &spec.disks)
            .filter(|disk| !disk.read_only)
            .filter_map(|disk| self.volume(&disk.volume))
            .any(|volume| !volume.export.is_empty())
    }

    /// Whether the host's latest terms differ from the chosen witnesses and the current lease.
    pub fn has_outdated_terms(&self, host: &Host) -> bool {
        match host.terms.last().filter(|terms| !terms.witnesses.is_empty()) {
            None => !self.witnesses.is_empty(),
            Some(terms) => {
                terms.witnesses != self.witnesses()
                    || terms.lease_ms != self.settings.lease_ms
                    || terms.drift_margin_ms != self.settings.drift_margin_ms
            }
        }
    }
}

/// Whether the host's agent has a keeper.
pub fn has_keeper(host: &Host) -> bool {
    let spec = host.spec.as_ref();
    spec.is_some_and(|spec| !spec.witness_addrs.is_empty())
}

/// Whether the host has a keeper, and each set of keeper terms that may be in use lists witnesses.
pub fn has_witnesses(host: &Host) -> bool {
    has_keeper(host) && !host.terms.is_empty() && host.terms.iter().all(|terms| !terms.witnesses.is_empty())
}

/// The number of the host's latest terms; 0 if it has none.
pub fn latest_number(host: &Host) -> u64 {
    host.terms.last().map_or(0, |terms| terms.number)
}

/// Maximum duration of a lease extension under these terms, including the drift margin, in ms.
pub fn extension_ms(terms: &KeeperTerms) -> u64 {
    match terms.witnesses.is_empty() {
        true => 0,
        false => terms.lease_ms.saturating_add(terms.drift_margin_ms),
    }
}

/// Checks the addresses of a witness.
pub(crate) fn check_addrs(field: &str, addrs: &[String]) -> Result<(), ApiError> {
    check_size(field, addrs.len(), "addresses", ADDRS_MAX)?;
    let is_invalid = |addr: &&String| addr.len() > ADDR_BYTES_MAX || addr.parse::<SocketAddr>().is_err();
    match addrs.iter().find(is_invalid) {
        Some(addr) => Err(invalid(
            field,
            format!("{field} must list ip:port, got {}", quoted(addr)),
        )),
        None => Ok(()),
    }
}
