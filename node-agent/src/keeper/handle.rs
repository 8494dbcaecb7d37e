//! The agent's access to its keeper, shared by its tasks.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use drover_proto::v1::{HeartbeatResponse, KeeperTerms, Lineage};
use drover_proto::{ApiError, Code};
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::timeout;

use super::keepers::Keepers;
use super::terms::KnownTerms;
use crate::cluster::controllers::Controllers;

/// The lowest feature level at which controllers support keepers (`drover_state::levels::WITNESSES`).
const WITNESSES_LEVEL: u32 = 3;
/// How long a registration waits for the keeper's first answer.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the report to a restored cluster waits for the keeper before killing it, which freezes the guests.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct KeeperHandle {
    pub(super) keepers: Option<Arc<dyn Keepers>>,
    pub(crate) known: watch::Sender<KnownTerms>,
    /// Held during calls to the keeper, so that a late answer from a killed keeper cannot restore its terms.
    pub(super) turn: Mutex<()>,
    /// Requests an immediate `Configure` call to the keeper.
    pub(crate) configure_now: Notify,
    pub(super) has_new_certificate: AtomicBool,
}

impl KeeperHandle {
    /// Creates the handle. `lineage` identifies the cluster with which the host last registered.
    pub(crate) fn new(keepers: Option<Arc<dyn Keepers>>, lineage: Lineage) -> Self {
        let mut known = KnownTerms::new(lineage);
        known.is_complete = keepers.is_none();
        Self {
            keepers,
            known: watch::Sender::new(known),
            turn: Mutex::default(),
            configure_now: Notify::new(),
            has_new_certificate: AtomicBool::new(false),
        }
    }

    pub(super) fn change<T: Default>(&self, change: impl FnOnce(&mut KnownTerms) -> T) -> T {
        let mut outcome = T::default();
        self.known.send_modify(|known| outcome = change(known));
        outcome
    }

    async fn wait_for(&self, condition: impl Fn(&KnownTerms) -> bool) {
        let mut known = self.known.subscribe();
        let _ = known.wait_for(condition).await;
    }

    /// Makes the keeper load the host's certificate again.
    pub(crate) fn certificate_changed(&self) {
        self.has_new_certificate.store(true, Ordering::SeqCst);
        self.configure_now.notify_one();
    }

    /// Extracts the terms and the survey from the answer to a heartbeat sent under `lineage`. Drops the answer's grants
    /// if the keeper could extend them through witnesses that the answering cluster may not know.
    pub(crate) fn take_offer(
        &self,
        controllers: &Controllers,
        lineage: Lineage,
        answer: &mut HeartbeatResponse,
    ) {
        self.change(|known| {
            if known.are_foreign_to(lineage) {
                answer.grants.clear();
            }
            if self.keepers.is_some() && lineage == controllers.registration().lineage() {
                known.offered(lineage, answer.terms.take(), answer.survey.take());
            }
        });
    }

    /// Waits briefly for the keeper's first answer, so that a restarted agent registers with its witness addresses.
    pub(crate) async fn wait_for_first_answer(&self) {
        if self.keepers.is_some() {
            let _ = timeout(FIRST_ANSWER_TIMEOUT, self.wait_for_other_addrs(&[])).await;
        }
    }

    /// Waits until the witness has other addresses than `addrs`.
    pub(crate) async fn wait_for_other_addrs(&self, addrs: &[String]) {
        self.wait_for(|known| known.witness_addrs != addrs).await;
    }

    /// Kills the keeper. The caller must hold `turn`.
    pub(super) async fn kill(&self, why: &str) -> Result<(), ApiError> {
        if let Some(keepers) = &self.keepers {
            tracing::warn!("replacing the keeper, because {why}");
            keepers.kill().await.map_err(|error| failed("kill", &error))?;
        }
        self.change(KnownTerms::keeper_ended);
        Ok(())
    }

    /// Whether a keeper has terms, or may have terms that it has not reported yet.
    pub(crate) fn may_have_terms(&self) -> bool {
        let known = self.known.borrow();
        !known.is_complete || !known.terms.is_empty()
    }

    /// Kills the keeper and forgets its terms, before the host registers with a cluster that does not know it.
    pub(crate) async fn drop_terms(&self) -> Result<(), ApiError> {
        let _turn = self.turn.lock().await;
        if self.may_have_terms() {
            self.kill("the cluster does not know this host").await?;
            self.change(|known| known.forget(known.lineage));
            self.configure_now.notify_one();
        }
        Ok(())
    }

    /// All terms that the keeper may be using, for a restored cluster. Kills a keeper that does not report its terms.
    pub(crate) async fn terms_to_report(&self) -> Result<Vec<KeeperTerms>, ApiError> {
        let answered = timeout(REPORT_TIMEOUT, self.wait_for(|known| known.is_complete)).await;
        if answered.is_err() {
            let _turn = self.turn.lock().await;
            self.kill("the restored cluster needs its terms, and it does not answer")
                .await?;
        }
        Ok(self.known.borrow().terms.clone())
    }

    /// After a registration, ensures that the keeper uses only lease terms that the cluster knows. `has_reported` is true if
    /// the registration included [`Self::terms_to_report`]. `stored` holds the terms that the cluster has on record for
    /// this host; they show that an earlier report arrived even if its answer was lost.
    pub(crate) async fn enter_cluster(
        &self,
        lineage: Lineage,
        level: u32,
        has_reported: bool,
        stored: &[KeeperTerms],
    ) -> Result<(), ApiError> {
        let enter = |known: &mut KnownTerms| {
            let are_known = has_reported || known.are_among(stored);
            known.enter(lineage, level >= WITNESSES_LEVEL, are_known)
        };
        if self.change(enter) {
            self.configure_now.notify_one();
            return Ok(());
        }
        let _turn = self.turn.lock().await;
        // Notifying early is safe: the supervising task configures the keeper only after the `turn` lock is released.
        self.configure_now.notify_one();
        if self.change(enter) {
            return Ok(());
        }
        if let Err(fault) = self.kill("this cluster may not know its terms").await {
            if !self.known.borrow().terms.is_empty() {
                return Err(fault);
            }
            // Only warn: probably no keeper runs, and a keeper that answers later with another cluster's terms is killed.
            tracing::warn!("{fault}");
        }
        self.change(|known| known.forget(lineage));
        Ok(())
    }
}

pub(super) fn failed(verb: &str, error: &io::Error) -> ApiError {
    ApiError::new(Code::Internal, format!("cannot {verb} the keeper: {error}"))
}
