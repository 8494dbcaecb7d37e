//! The id of the request that a task works on, which all controllers and agents that the request passes write into their
//! logs.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::middleware::Next;
use axum::response::Response;
pub(crate) use drover_proto::request_id::HEADER;
use drover_proto::request_id::named;
use tonic::metadata::{MetadataMap, MetadataValue};
use tracing::Instrument;

use crate::api::Api;

/// What the paths of users' calls begin with.
const USERS_CALLS: &str = "/drover.v1.Controller/";

tokio::task_local! {
    static CURRENT: Arc<str>;
}

/// Does the work of the request `id`.
pub(crate) async fn scope<F: Future>(id: &str, work: F) -> F::Output {
    let span = tracing::info_span!("request", id);
    CURRENT.scope(Arc::from(id), work).instrument(span).await
}

/// The id of the request that this task works on.
pub(crate) fn current() -> Option<Arc<str>> {
    CURRENT.try_with(Clone::clone).ok()
}

/// Work for another task, under the id of this one.
pub(crate) fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    // Each wrapper would hold several copies of a large future on the stack, which overflows in a debug build.
    let work = Box::pin(work);
    let id = current();
    async move {
        match id {
            Some(id) => scope(&id, work).await,
            None => work.await,
        }
    }
}

/// Names the current request in the metadata of a call.
pub(crate) fn pass_on(metadata: &mut MetadataMap) {
    if let Some(id) = current().and_then(|id| MetadataValue::try_from(&*id).ok()) {
        metadata.insert(HEADER, id);
    }
}

/// Middleware: a user's call continues under the id that a forwarding controller names, or gets a new one. Heartbeats and
/// Raft get none.
pub(crate) async fn identify(State(api): State<Api>, request: Request, next: Next) -> Response {
    if !request.uri().path().starts_with(USERS_CALLS) {
        return next.run(request).await;
    }
    let id = named(request.headers()).map_or_else(|| api.new_request_id(), str::to_owned);
    let mut response = scope(&id, async {
        tracing::debug!(path = request.uri().path(), "called");
        next.run(request).await
    })
    .await;
    if let Ok(id) = HeaderValue::from_str(&id) {
        response.headers_mut().insert(HEADER, id);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_id_lasts_as_long_as_its_request_and_reaches_its_tasks() {
        assert_eq!(current(), None);
        let in_task = async { tokio::spawn(inherit(async { current() })).await.unwrap() };
        assert_eq!(scope("c1-7", in_task).await.as_deref(), Some("c1-7"));
        assert_eq!(current(), None);
    }
}
