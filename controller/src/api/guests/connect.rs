//! Connections to guests' ports: any controller forwards the byte stream to the agent of the VM's host.
//!
//! Unlike console reads they do not go through the leader, which only knows where the VM is: a stream may last for
//! days, longer than a leadership. Each uses its own connection to the agent, because a slow reader would block all
//! streams of a shared one. The stream ends when this controller stops, the VM migrates, or the caller may not use the VM any
//! more. A TCP connection goes to the gateway host instead, so it survives migrations.

use std::future::pending;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use drover_proto::rpc;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{ConnectPortRequest, ConnectPortResponse, GetVmRequest};
use drover_proto::{ApiError, Code, PORT_TAKEN_IN};
use drover_state::access::Scoped;
use futures_util::FutureExt;
use futures_util::stream::unfold;
use tokio::time::timeout;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

use super::console::{AGENT_TIMEOUT, agent_answer, location_in};
use super::tcp_route;
use crate::api::auth::caller::{Caller, Service};
use crate::api::calls::levels;
use crate::api::calls::on_leader::is_transport_error;
use crate::api::{Api, Shared};

/// Interval of checks for an expired token or a partitioned controller. All other reasons to end a stream are state
/// changes, which are noticed at once.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a client may take to send the port.
const PORT_NAME_TIMEOUT: Duration = Duration::from_secs(4);

pub(crate) type ResponseStream = Pin<Box<dyn Stream<Item = Result<ConnectPortResponse, Status>> + Send>>;

pub(crate) async fn connect<S>(api: &Api, request: Request<S>) -> Result<Response<ResponseStream>, Status>
where
    S: Stream<Item = Result<ConnectPortRequest, Status>> + Send + Unpin + 'static,
{
    let caller = Caller::from_request(&request, &api.shared.cluster, Service::Controller)?;
    let (metadata, extensions, mut requests) = request.into_parts();
    let first = match timeout(PORT_NAME_TIMEOUT, requests.next()).await {
        Ok(first) => first.transpose()?.unwrap_or_default(),
        Err(_) => return Err(ApiError::new(Code::InvalidArgument, "the client sent no port in time").into()),
    };
    let asked = GetVmRequest {
        name: first.vm.clone(),
        ..GetVmRequest::default()
    };
    // Get the VM from the leader, which rejects revoked tokens that this controller may still consider valid.
    let vm = api
        .get_vm(Request::from_parts(metadata, extensions, asked))
        .await?
        .into_inner();
    api.shared.admit::<rpc::ConnectPort>(&caller, &first)?;
    levels::check_stream(&api.shared.consensus, &first).await?;
    if first.tcp_port == 0 && !vm.spec.as_ref().is_some_and(|spec| spec.vsock) {
        let message = format!(
            "{} was created without a vsock device, which connections to its ports need",
            first.vm
        );
        return Err(ApiError::new(Code::DeviceMissing, message).field("vm").into());
    }
    let (location, wanted) = api.shared.consensus.read(|state| -> Result<_, ApiError> {
        if first.tcp_port != 0 {
            return tcp_route::route(state, &vm, first.clone());
        }
        let location = location_in(state, &vm)?;
        let wanted = ConnectPortRequest {
            epoch: location.epoch,
            network: String::new(),
            address: String::new(),
            ..first.clone()
        };
        Ok((location, wanted))
    })?;
    let refused = refused::<rpc::ConnectPort>(api.shared.clone(), caller, first).shared();
    // If the client disconnects, the stream ends unfinished, and the VMM closes the connection.
    let passed_on = tokio_stream::once(wanted).chain(requests.map_while(Result::ok));
    // Stop the input on loss of access too: responses are not polled while the client does not read.
    let passed_on = futures_util::StreamExt::take_until(passed_on, refused.clone());
    let (mut agent, line) = api
        .shared
        .channels
        .dedicated(&location.host, &location.agent_addr)?;
    let answer = timeout(PORT_TAKEN_IN + AGENT_TIMEOUT, agent.connect_port(passed_on)).await;
    let answers = agent_answer(&location, answer)?.into_inner();
    let answers = answers.map(move |answer| {
        // Keeps the connection open as long as the client reads.
        let _ = &line;
        answer.map_err(|status| {
            if !is_transport_error(&status) {
                return status;
            }
            let message = format!(
                "the agent on {} disconnected: {}",
                location.host,
                status.message()
            );
            ApiError::new(Code::HostUnreachable, message).into()
        })
    });
    let answers = unfold(Some((answers, refused)), |open| async {
        let (mut answers, mut refused) = open?;
        tokio::select! {
            // Check access first: losing it also ends the responses, and the client must get the reason.
            biased;
            status = &mut refused => Some((Err(status), None)),
            answer = answers.next() => Some((answer?, Some((answers, refused)))),
        }
    });
    Ok(Response::new(Box::pin(answers)))
}

/// Returns when the caller may not make the request any more.
pub(crate) async fn refused<R: Scoped>(api: Arc<Shared>, caller: Caller, asked: R::Request) -> Status {
    let mut changed = api.consensus.changed();
    loop {
        changed.borrow_and_update();
        if let Err(fault) = api.admit::<R>(&caller, &asked) {
            return fault.into();
        }
        if let Ok(Err(_)) = timeout(CHECK_INTERVAL, changed.changed()).await {
            // The controller is shutting down.
            break;
        }
    }
    pending().await
}
