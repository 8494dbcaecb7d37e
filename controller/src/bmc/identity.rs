//! Verifies each reading during a power order, because the BMC's address may lead to another machine than at its last check.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{Bmc, BmcSystem, NoteBmcCheck};
use drover_proto::{ApiError, Code};
use drover_state::levels::BMC_IDENTITY;
use drover_state::{BmcAccess, PowerOrder, State, bmc_access, changed_bmc_system, check_bmc_identity};

use crate::consensus::Consensus;

/// Compares the system of one power order with its host.
pub(super) struct Verifier<'a> {
    consensus: &'a Consensus,
    access: BmcAccess,
}

impl<'a> Verifier<'a> {
    pub(super) fn new(consensus: &'a Consensus, order: &PowerOrder) -> Self {
        let access = BmcAccess {
            url: order.url.clone(),
            login: order.login.clone(),
        };
        Self { consensus, access }
    }

    /// Records `system` if it has changed, so that `apply` compares it with the host.
    ///
    /// # Errors
    /// `bmc_failed`: a mismatch. After any other error the order must start again.
    pub(super) async fn verify(&self, system: Option<BmcSystem>) -> Result<(), ApiError> {
        if self.consensus.read(State::feature_level) < BMC_IDENTITY {
            return Ok(());
        }
        let is_recorded = |bmc: &Bmc| {
            system
                .iter()
                .all(|system| changed_bmc_system(bmc, system).is_none())
        };
        if let Some(bmc) = self.stored().filter(|bmc| !is_recorded(bmc)) {
            let note = NoteBmcCheck {
                problem: bmc.check_problem,
                system: system.clone(),
                ..self.access.note(None, bmc.login_rejected)
            };
            self.consensus.propose_as_leader(Kind::NoteBmcCheck(note)).await?;
        }
        match self.stored().filter(is_recorded) {
            Some(bmc) => check_bmc_identity(&bmc),
            None => Err(ApiError::new(Code::HostUp, "the BMC has changed in the meantime")),
        }
    }

    /// The host's BMC, unless its URL or credentials have changed.
    fn stored(&self) -> Option<Bmc> {
        let host = &self.access.login.host;
        self.consensus.read(|state| {
            bmc_access(state, host).filter(|access| *access == self.access)?;
            state.host(host)?.bmc.clone()
        })
    }
}
