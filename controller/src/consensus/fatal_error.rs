//! The fatal error that stops this member. Any task may raise one, and the process waits for the first.

use std::sync::Arc;

use drover_proto::ApiError;
use tokio::sync::watch;

/// Whether a member that has stopped with `fault` can simply start again.
///
/// In openraft 0.9 a leader's replication task ends when it sees a higher vote. If the leader orders it to send a snapshot
/// before it has processed that vote, it reports a storage error, although its storage is intact.
pub(crate) fn is_transient(fault: &ApiError) -> bool {
    fault.message.ends_with("replication channel closed")
}

/// The error that ends this member. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct FatalError(Arc<watch::Sender<Option<ApiError>>>);

impl FatalError {
    /// Signals that this member must stop because of `fault`.
    pub(crate) fn raise(&self, fault: ApiError) {
        self.0.send_replace(Some(fault));
    }

    /// Waits until this member must stop.
    pub(crate) async fn raised(&self) -> ApiError {
        let mut raised = self.0.subscribe();
        let fault = raised
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|fault| fault.clone());
        match fault {
            Some(fault) => fault,
            None => std::future::pending().await,
        }
    }

    #[cfg(test)]
    pub(crate) fn is_raised(&self) -> bool {
        self.0.borrow().is_some()
    }
}
