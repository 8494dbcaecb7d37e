//! The task-local request id. Every controller and agent that handles a request writes this id to its
//! log.

use std::sync::Arc;

pub(crate) use drover_proto::request_id::HEADER;
use tonic::metadata::{MetadataMap, MetadataValue};
use tracing::Instrument;

tokio::task_local! {
    static CURRENT: Arc<str>;
}

/// Runs `work` with `id` as the current request id.
pub(crate) async fn scope<F: Future>(id: &str, work: F) -> F::Output {
    let span = tracing::info_span!("request", id);
    CURRENT.scope(Arc::from(id), work).instrument(span).await
}

/// The id of the request that this task works on.
pub(crate) fn current() -> Option<Arc<str>> {
    CURRENT.try_with(Clone::clone).ok()
}

/// Wraps `work` so that it keeps the current request id when spawned as another task.
pub(crate) fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    // Box the future, because each wrapper would hold several copies on the stack and overflow it in debug builds.
    let work = Box::pin(work);
    let id = current();
    async move {
        match id {
            Some(id) => scope(&id, work).await,
            None => work.await,
        }
    }
}

/// Adds the current request id to the metadata of an outgoing call.
pub(crate) fn pass_on(metadata: &mut MetadataMap) {
    if let Some(id) = current().and_then(|id| MetadataValue::try_from(&*id).ok()) {
        metadata.insert(HEADER, id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn request_id_is_scoped_to_the_request_and_inherited_by_tasks() {
        assert_eq!(current(), None);
        let in_task = async { tokio::spawn(inherit(async { current() })).await.unwrap() };
        assert_eq!(scope("c1-7", in_task).await.as_deref(), Some("c1-7"));
        assert_eq!(current(), None);
    }
}
