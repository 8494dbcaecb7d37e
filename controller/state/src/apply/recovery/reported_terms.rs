//! Validates the lease keeper terms that a host reports to a restored cluster.
//!
//! The leader declares the host down only after the witnesses of all these terms have stopped hearing it. Dropping or
//! repairing one could end that wait early, so a report with invalid terms is refused as a whole.

use std::collections::BTreeSet;

use drover_proto::ApiError;
use drover_proto::v1::{KeeperTerms, WitnessRef};

use crate::fields::{self, check_size, invalid};
use crate::hosts::terms::check_addrs;

const FIELD: &str = "runs.terms";
/// Maximum sets of terms in a report: the keeper's current set, plus offers from a few restored clusters.
const TERMS_MAX: usize = 4;
/// The maximum lease and drift margin in a controller's configuration, in ms.
const TIME_MS_MAX: u64 = 3_600_000;
/// The highest accepted terms number. Leaves headroom for later terms.
const NUMBER_MAX: u64 = u64::MAX - (1 << 32);

/// Validates the reported terms, and returns them oldest first and without duplicates.
pub(super) fn checked_terms(
    reported: &[KeeperTerms],
    witnesses_max: usize,
) -> Result<Vec<KeeperTerms>, ApiError> {
    check_size(FIELD, reported.len(), "entries", TERMS_MAX)?;
    reported
        .iter()
        .try_for_each(|terms| check_terms(terms, witnesses_max))?;
    let mut terms = reported.to_vec();
    terms.sort_by_key(|terms| terms.number);
    terms.dedup();
    Ok(terms)
}

fn check_terms(terms: &KeeperTerms, witnesses_max: usize) -> Result<(), ApiError> {
    let bounded = [
        ("number", terms.number, NUMBER_MAX),
        ("lease_ms", terms.lease_ms, TIME_MS_MAX),
        ("drift_margin_ms", terms.drift_margin_ms, TIME_MS_MAX),
        (
            "the number of witnesses",
            terms.witnesses.len() as u64,
            witnesses_max as u64,
        ),
    ];
    if let Some((what, value, max)) = bounded.into_iter().find(|(_, value, max)| value > max) {
        let message = format!("{FIELD}: {what} is {value}, at most {max} is allowed");
        return Err(invalid(FIELD, message));
    }
    let mut seen = BTreeSet::new();
    for witness in &terms.witnesses {
        check_witness(witness)?;
        // A duplicate witness would count twice towards a majority.
        if !seen.insert((&witness.name, witness.is_controller)) {
            let message = format!("{FIELD} names the witness {} twice", witness.name);
            return Err(invalid(FIELD, message));
        }
    }
    Ok(())
}

fn check_witness(witness: &WitnessRef) -> Result<(), ApiError> {
    fields::name(FIELD, &witness.name)?;
    check_addrs(FIELD, &witness.addrs)
}
