//! Implements the Transfers service. A calling host can read only the data that the desired state offers to that host.

use std::pin::Pin;
use std::sync::Arc;

use drover_pki::IdentityKind;
use drover_proto::v1::transfers_server::Transfers;
use drover_proto::v1::{
    ReadConnectionsRequest, ReadTransferRequest, TrackedConnections, Transfer, TransferPiece,
};
use drover_proto::{ApiError, Code};
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

use super::connections;
use crate::context::Context;
use crate::storage::parts::{files_of, pieces};
use crate::util::pause::pause_point;

pub(crate) struct Offers(pub(crate) Arc<Context>);

fn not_offered(context: &Context) -> ApiError {
    let message = format!("{} does not offer this data to the caller", context.config.name);
    ApiError::new(Code::Denied, message)
}

fn find_offer(context: &Context, job: &str, host: &str) -> Result<Transfer, ApiError> {
    let desired = context.lock_desired();
    let mut offers = desired.offers.iter();
    let offer = offers.find(|offer| offer.to == host && offer.job_id() == job);
    offer.cloned().ok_or_else(|| not_offered(context))
}

#[tonic::async_trait]
impl Transfers for Offers {
    type ReadTransferStream = Pin<Box<dyn Stream<Item = Result<TransferPiece, Status>> + Send>>;

    async fn read_transfer(
        &self,
        request: Request<ReadTransferRequest>,
    ) -> Result<Response<Self::ReadTransferStream>, Status> {
        let context = self.0.clone();
        let caller = context.credentials.unrevoked_caller(&request)?.identity;
        if caller.kind != IdentityKind::Host {
            return Err(not_offered(&context).into());
        }
        let ReadTransferRequest {
            job,
            file,
            offset,
            decompresses,
        } = request.into_inner();
        let offer = find_offer(&context, &job, &caller.name)?;
        let file = files_of(&offer).into_iter().find(|known| known.name == file);
        let source = file.ok_or_else(|| not_offered(&context))?.source;
        pause_point("agent.before_transfer_send").await;
        let content = context.storage.open_part(&source).await?;
        // Recheck the offer for each piece: it ends with the volume move, after which a VM may write to the volume.
        let stream = pieces(&source, content, offset, decompresses).map(move |piece| {
            let offered = find_offer(&context, &job, &offer.to);
            offered.and(piece).map_err(Status::from)
        });
        Ok(Response::new(Box::pin(stream)))
    }

    type ReadConnectionsStream = Pin<Box<dyn Stream<Item = Result<TrackedConnections, Status>> + Send>>;

    async fn read_connections(
        &self,
        request: Request<ReadConnectionsRequest>,
    ) -> Result<Response<Self::ReadConnectionsStream>, Status> {
        let caller = self.0.credentials.unrevoked_caller(&request)?.identity;
        let ReadConnectionsRequest { vm, migration } = request.into_inner();
        let handover = self.0.handovers.borrow().get(&migration).cloned();
        let handover = handover
            .filter(|handover| caller.kind == IdentityKind::Host && handover.is_offered(&vm, &caller.name))
            .ok_or_else(|| not_offered(&self.0))?;
        let messages = connections::read(&handover).await?;
        Ok(Response::new(Box::pin(
            tokio_stream::iter(messages).map(Ok::<_, Status>),
        )))
    }
}
