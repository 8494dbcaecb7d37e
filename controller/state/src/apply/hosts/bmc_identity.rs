//! Keeps `Bmc.identity` current. It depends on the other hosts too, so each change of an input renews it for all hosts.

use drover_proto::v1::{Bmc, BmcIdentity, BmcSystem, SetHostBmcRequest};
use drover_proto::{ApiError, Code};

use crate::apply::Tx;
use crate::event_kind;
use crate::fields;
use crate::hosts::bmc_identity::{Inventory, digest_of_ids};
use crate::hosts::hardware_id::cleaned;
use crate::hosts::host_name;
use crate::levels::BMC_IDENTITY;
use crate::limits::TEXT_BYTES_MAX;
use crate::state::State;

/// The new value of `Bmc.system` after the BMC has reported `reported`. `None`: it does not change.
pub fn changed_bmc_system(bmc: &Bmc, reported: &BmcSystem) -> Option<BmcSystem> {
    let mut system = BmcSystem {
        path: reported.path.clone(),
        hardware_id: reported.hardware_id.as_ref().and_then(cleaned),
    };
    fields::truncate(&mut system.path, TEXT_BYTES_MAX);
    // A BMC may omit values after its own restart, or while its machine is off. They stay unless another value changes.
    let is_unchanged = bmc
        .system
        .as_ref()
        .is_some_and(|known| is_part_of(&system, known));
    (!is_unchanged).then_some(system)
}

/// Whether each value that `reported` has is the same in `known`.
fn is_part_of(reported: &BmcSystem, known: &BmcSystem) -> bool {
    let [new, old] = [reported, known].map(|system| system.hardware_id.clone().unwrap_or_default());
    reported.path == known.path
        && (new.uuid.is_empty() || new.uuid == old.uuid)
        && (new.serials.is_empty() || new.serials == old.serials)
}

/// Fails if the BMC must neither switch the power nor be believed.
///
/// # Errors
/// `bmc_failed`
pub fn check_bmc_identity(bmc: &Bmc) -> Result<(), ApiError> {
    if bmc.identity() == BmcIdentity::Mismatch {
        let message = format!("the BMC may control another machine: {}", bmc.identity_detail);
        return Err(ApiError::new(Code::BmcFailed, message));
    }
    Ok(())
}

/// The BMC that `asked` describes. Fails if it is not that of the host.
pub(super) fn new_bmc(state: &State, asked: &SetHostBmcRequest) -> Result<Bmc, ApiError> {
    let mut bmc = Bmc {
        url: asked.url.clone(),
        ..Bmc::default()
    };
    let is_compared = state.feature_level >= BMC_IDENTITY && !asked.url.is_empty();
    let Some(host) = state.host(&asked.name).filter(|_| is_compared) else {
        return Ok(bmc);
    };
    bmc.system = asked
        .system
        .as_ref()
        .and_then(|system| changed_bmc_system(&bmc, system));
    bmc.accepted_digest = asked.accept_identity.then(|| digest_of_ids(host, &bmc));
    let (identity, detail) = Inventory::of(state).judge(host, &bmc);
    (bmc.identity, bmc.identity_detail) = (identity.into(), detail);
    check_bmc_identity(&bmc).map_err(|fault| fault.field("url"))?;
    Ok(bmc)
}

impl Tx<'_> {
    /// Must be called after a change of a host's hardware id or BMC, or of the set of hosts.
    pub(super) fn compare_bmcs(&mut self) {
        if self.state.feature_level < BMC_IDENTITY || self.state.bmc_logins.is_empty() {
            return;
        }
        for (name, identity, detail) in changed_identities(self.state) {
            let Some(bmc) = self.state.hosts.get_mut(&name).and_then(|host| host.bmc.as_mut()) else {
                continue;
            };
            let was_mismatch = bmc.identity() == BmcIdentity::Mismatch;
            bmc.set_identity(identity);
            bmc.identity_detail.clone_from(&detail);
            if identity == BmcIdentity::Mismatch {
                let message = format!(
                    "the BMC of {name} is not used, because it may control another machine: {detail}"
                );
                self.host_event(event_kind!("host.bmc_mismatch"), &name, message);
            } else if was_mismatch {
                let message = format!("the BMC of {name} is used again: {detail}");
                self.host_event(event_kind!("host.bmc_mismatch_ended"), &name, message);
            }
        }
    }
}

/// The name, the new identity and its explanation for each host whose stored ones are outdated.
fn changed_identities(state: &State) -> Vec<(String, BmcIdentity, String)> {
    let inventory = Inventory::of(state);
    let changed = state.hosts().filter_map(|host| {
        let bmc = host.bmc.as_ref()?;
        let (identity, detail) = inventory.judge(host, bmc);
        (identity != bmc.identity() || detail != bmc.identity_detail)
            .then(|| (host_name(host).to_owned(), identity, detail))
    });
    changed.collect()
}
