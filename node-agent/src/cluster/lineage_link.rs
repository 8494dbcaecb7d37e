//! Binds calls to the cluster with which the host has registered. After a restore, the controllers from before may power
//! up again with the same addresses and certificates, and their answers must not be obeyed.
//!
//! Each call carries the lineage, and controllers of another lineage reject the call. Older controller versions lack
//! that check, so this link rejects their answers once the host's cluster has only newer versions.

use std::task::{Context, Poll};

use drover_pki::{Link, PendingAnswer};
use drover_proto::lineage::{FORMATION_KEY, LINEAGE_KEY};
use drover_proto::{ApiError, Code};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tower::Service;

use super::lineage::Registration;

/// A link to a controller, for the calls of one registration.
#[derive(Clone)]
pub struct LineageLink {
    pub(crate) link: Link,
    pub(crate) registration: Registration,
}

impl Service<Request<Body>> for LineageLink {
    type Response = Response<Body>;
    type Error = Status;
    type Future = PendingAnswer;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        self.link.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> PendingAnswer {
        if drover_failpoints::seeded_bug("no-lineage-check") {
            return self.link.call(request);
        }
        let lineage = self.registration.lineage().to_metadata();
        let lineage = HeaderValue::from_bytes(lineage.as_bytes()).expect("metadata is a valid header");
        request.headers_mut().insert(LINEAGE_KEY, lineage);
        let (answer, has_formation) = (self.link.call(request), self.registration.has_formation);
        Box::pin(async move {
            let answer = answer.await?;
            if has_formation && !answer.headers().contains_key(FORMATION_KEY) {
                let message = "this controller has not joined yet, or belongs to an earlier cluster. To move this host to that cluster, delete cluster.json in data_dir and restart the agent";
                return Err(ApiError::new(Code::Denied, message).into());
            }
            Ok(answer)
        })
    }
}
