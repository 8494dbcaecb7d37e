//! Witness selection, and changes to the terms of the hosts' lease keepers: see [`crate::terms`].

use std::collections::BTreeSet;

use drover_proto::v1::{
    ConfirmTerms, HostState, KeeperTerms, OfferTerms, ReportedTerms, SetWitnesses, WitnessMode,
};

use crate::apply::{Applied, Tx, applied};
use crate::event_kind;
use crate::fields::{self, invalid};
use crate::hosts::terms::{check_addrs, has_keeper, latest_number};
use crate::levels::WITNESS_CHOICE;

impl Tx<'_> {
    pub(crate) fn set_witnesses(
        &mut self,
        SetWitnesses {
            witnesses,
            is_default,
        }: &SetWitnesses,
    ) -> Applied {
        let (size, max) = (witnesses.len(), self.state.witnesses_max());
        let (has_valid_size, expected) = match self.state.feature_level >= WITNESS_CHOICE {
            true => (
                size == 0 || (size % 2 == 1 && size <= max),
                format!("0 or an odd number of up to {max}"),
            ),
            false => ([0, 3, 5].contains(&size), "0, 3 or 5".to_owned()),
        };
        let mut distinct = BTreeSet::new();
        for witness in witnesses {
            fields::text("witnesses.name", &witness.name)?;
            check_addrs("witnesses.addrs", &witness.addrs)?;
            distinct.insert((witness.is_controller, &witness.name));
        }
        if distinct.len() != size || !has_valid_size {
            let message = format!(
                "witnesses has {size} entries for {} machines, expected {expected} different ones",
                distinct.len()
            );
            return Err(invalid("witnesses", message));
        }
        if *is_default && self.state.witness_mode() == WitnessMode::Inherited {
            self.state.witness_choice = None.into();
        }
        if self.state.witnesses() == witnesses.as_slice() {
            return Ok(applied());
        }
        self.state.witnesses = witnesses.clone().into();
        let names: Vec<&str> = witnesses.iter().map(|witness| witness.name.as_str()).collect();
        let message = match names.is_empty() {
            true => "the cluster has no witnesses any more: highly available guests need the controllers"
                .to_owned(),
            false if *is_default => format!(
                "the witnesses now run beside the controllers {}",
                names.join(", ")
            ),
            false => format!("the witnesses are now {}", names.join(", ")),
        };
        self.cluster_event(event_kind!("cluster.witnesses"), message);
        Ok(applied())
    }

    pub(crate) fn offer_terms(&mut self, offer: &OfferTerms) -> Applied {
        offer
            .hosts
            .iter()
            .for_each(|reported| self.offer_terms_to(reported));
        Ok(applied())
    }

    fn offer_terms_to(&mut self, reported: &ReportedTerms) {
        let state = &*self.state;
        let host = state.host(&reported.host);
        let Some(host) = host.filter(|host| host.state() == HostState::Up && has_keeper(host)) else {
            return;
        };
        let known = host.terms.iter().map(|terms| terms.number);
        let next = known.fold(reported.number, u64::max).saturating_add(1);
        // The id keeps terms numbers increasing, even after the host's terms were dropped.
        let number = || next.max((u64::from(state.lineage.restores) << 32).saturating_add(self.take_id()));
        // A keeper ignores lower numbers, so renumber the terms if it is ahead (after a host removal or a cluster change).
        let is_ahead = reported.number > latest_number(host);
        let mut terms = host.terms.clone();
        if is_ahead && let Some(latest) = terms.last_mut() {
            latest.number = number();
        } else if is_ahead || (terms.len() < 2 && state.has_outdated_terms(host)) {
            if drover_failpoints::seeded_bug("old-terms-dropped") {
                terms.clear();
            }
            terms.push(KeeperTerms {
                number: number(),
                witnesses: state.witnesses().to_vec(),
                lease_ms: state.settings.lease_ms,
                drift_margin_ms: state.settings.drift_margin_ms,
            });
        }
        if let Some(host) = self.state.hosts.get_mut(&reported.host) {
            host.terms = terms;
        }
    }

    pub(crate) fn confirm_terms(&mut self, confirm: &ConfirmTerms) -> Applied {
        for reported in &confirm.hosts {
            let host = self.state.hosts.get_mut(&reported.host);
            if let Some(host) = host.filter(|host| latest_number(host) == reported.number) {
                let earlier = host.terms.len().saturating_sub(1);
                host.terms.drain(..earlier);
            }
        }
        Ok(applied())
    }

    /// Drops the keeper terms of a host that has rebooted, because its keeper no longer has them.
    pub(super) fn drop_terms(&mut self, host: &str) {
        if let Some(host) = self.state.hosts.get_mut(host) {
            host.terms.clear();
        }
    }
}
