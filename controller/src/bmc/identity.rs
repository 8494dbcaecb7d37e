//! Verifies each reading during a power order, because the BMC's address may lead to another machine than at its last check.
//! Also records whether the login works, for the checks and for the next leader.

use drover_proto::v1::command::Kind;
use drover_proto::v1::{Bmc, BmcSystem, NoteBmcCheck};
use drover_proto::{ApiError, Code};
use drover_state::fencing::power_cut;
use drover_state::levels::{BMC_IDENTITY, BMC_RETRIES};
use drover_state::{
    BmcAccess, PowerChange, PowerOrder, State, bmc_access, changed_bmc_system, check_bmc_identity,
};
use tokio::time::Instant;

use super::leader::Leader;
use super::logins;
use super::switch::Order;

/// Compares the system of one power order with its host.
pub(super) struct Verifier<'a> {
    leader: &'a Leader,
    access: BmcAccess,
    change: PowerChange,
}

impl<'a> Verifier<'a> {
    pub(super) fn new(leader: &'a Leader, order: &PowerOrder) -> Self {
        let access = BmcAccess {
            url: order.url.clone(),
            login: order.login.clone(),
        };
        Self {
            leader,
            access,
            change: order.change,
        }
    }

    /// The host's BMC, unless its URL or credentials have changed.
    fn stored(&self) -> Option<Bmc> {
        let host = &self.access.login.host;
        self.leader.consensus.read(|state| {
            bmc_access(state, host).filter(|access| *access == self.access)?;
            state.host(host)?.bmc.clone()
        })
    }

    async fn record(
        &self,
        bmc: Bmc,
        login_rejected: bool,
        system: Option<BmcSystem>,
    ) -> Result<(), ApiError> {
        let note = NoteBmcCheck {
            problem: bmc.check_problem,
            // Only a check confirms a refusal.
            refusal_unconfirmed: login_rejected,
            system,
            ..self.access.note(None, login_rejected)
        };
        self.leader
            .consensus
            .propose_as_leader(Kind::NoteBmcCheck(note))
            .await
    }
}

#[tonic::async_trait]
impl Order for Verifier<'_> {
    fn refusals_max(&self) -> u32 {
        logins::refusals_max(&self.stored().unwrap_or_default())
    }

    fn next_login(&self) -> Instant {
        let bmc = self.stored().unwrap_or_default();
        self.leader
            .refusals
            .lock()
            .next_login(&self.access.login.host, &bmc)
    }

    async fn on_refusal(&self) {
        let host = &self.access.login.host;
        tracing::warn!(host, "the BMC has refused the login");
        self.leader.refusals.lock().note(host, Instant::now());
        if self.leader.consensus.read(State::feature_level) >= BMC_RETRIES
            && let Some(bmc) = self.stored().filter(|bmc| !bmc.login_rejected)
            && let Err(fault) = self.record(bmc, true, None).await
        {
            tracing::info!(host, %fault, "the refused login was not recorded");
        }
    }

    fn check_wanted(&self) -> Result<(), ApiError> {
        // An obsolete switch-on is aborted.
        let PowerChange::Off { since_ms } = self.change else {
            return Ok(());
        };
        let host = &self.access.login.host;
        self.leader
            .consensus
            .read(|state| power_cut(state, host, since_ms))
            .map(drop)
    }

    /// Records `system` if it has changed, so that `apply` compares it with the host.
    ///
    /// # Errors
    /// `bmc_failed`: a mismatch. After any other error the order must start again.
    async fn verify(&self, system: Option<BmcSystem>) -> Result<(), ApiError> {
        if self.leader.consensus.read(State::feature_level) < BMC_IDENTITY {
            return Ok(());
        }
        let is_recorded = |bmc: &Bmc| {
            system
                .iter()
                .all(|system| changed_bmc_system(bmc, system).is_none())
        };
        if let Some(bmc) = self
            .stored()
            .filter(|bmc| bmc.login_rejected || !is_recorded(bmc))
        {
            self.record(bmc, false, system.clone()).await?;
        }
        match self.stored().filter(is_recorded) {
            Some(bmc) => check_bmc_identity(&bmc),
            None => Err(ApiError::new(Code::HostUp, "the BMC has changed in the meantime")),
        }
    }
}
