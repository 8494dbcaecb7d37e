//! Exports of volumes: any controller forwards the qcow2 file from an agent that has the pool.
//!
//! ```text
//!   catch up ─► no writer? ─► agent's responses … ─► catch up ─► unchanged? ─► last response
//!                               └ a change of the volume or of the caller's roles ends the stream early
//! ```
//!
//! An export can outlast a leader's term, so this controller checks its own state after catching up with the leader.
//! The end of the file is in the last response, so a client never gets a complete but inconsistent file.

use std::pin::Pin;
use std::time::Duration;

use drover_proto::dedicated_connection::DedicatedConnection;
use drover_proto::v1::controller_server::Controller;
use drover_proto::v1::{ExportVolumeRequest, ExportVolumeResponse, GetClusterRequest, VolumeContent};
use drover_proto::{ApiError, Code, rpc};
use drover_state::{check_content_unchanged, content_hosts, volume_content};
use futures_util::stream::once;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use crate::api::Api;
use crate::api::auth::caller::{Caller, Service};
use crate::api::calls::levels;
use crate::api::calls::requests::Answer;
use crate::api::guests::connect::refused;
use crate::api::guests::console::{VmLocation, agent_answer};
use crate::request_id;

/// How long an agent may take to open the file.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for an agent's next response. The agent responds after every few MiB that it reads.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// How long a client may take to accept one response.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long this controller may take to apply the entries that the leader has applied.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) type ResponseStream = Pin<Box<dyn Stream<Item = Result<ExportVolumeResponse, Status>> + Send>>;

/// An agent that sends the file.
struct Source {
    location: VmLocation,
    responses: Streaming<ExportVolumeResponse>,
    _connection: DedicatedConnection,
}

struct Export {
    api: Api,
    caller: Caller,
    asked: ExportVolumeRequest,
    content: VolumeContent,
    changed: watch::Receiver<u64>,
    source: Source,
}

pub(crate) async fn export(api: &Api, request: Request<ExportVolumeRequest>) -> Answer<ResponseStream> {
    let shared = &api.shared;
    let caller = Caller::from_request(&request, &shared.cluster, Service::Controller)?;
    let asked = request.into_inner();
    catch_up(api).await?;
    let changed = shared.consensus.changed();
    shared.admit::<rpc::ExportVolume>(&caller, &asked)?;
    levels::check_stream(&shared.consensus, &asked).await?;
    let content = shared.consensus.read(|state| volume_content(state, &asked))?;
    let place = shared.exports.take(caller.audit_name())?;
    let source = find_source(api, &content).await?;
    tracing::info!(
        caller = caller.audit_name(),
        volume = asked.volume,
        snapshot = content.snapshot,
        host = source.location.host,
        "exporting a volume"
    );
    let lost_access = refused::<rpc::ExportVolume>(shared.clone(), caller.clone(), asked.clone());
    let export = Export {
        api: api.clone(),
        caller,
        asked,
        content,
        changed,
        source,
    };
    let (responses, queue) = mpsc::channel(1);
    let (report, outcome) = oneshot::channel();
    // A separate task can end the export even if the client stops reading.
    tokio::spawn(request_id::inherit(async move {
        let ended = tokio::select! {
            biased;
            status = lost_access => Err(status),
            () = responses.closed() => Ok(()),
            ended = export.forward(&responses) => ended,
        };
        drop(place);
        let _ = report.send(ended);
    }));
    let failure = once(outcome).filter_map(|outcome| Some(Err(outcome.ok()?.err()?)));
    let data = ReceiverStream::new(queue).map(Ok::<_, Status>);
    Ok(Response::new(Box::pin(data.chain(failure))))
}

impl Export {
    /// Forwards all of the agent's responses to the client.
    async fn forward(mut self, responses: &mpsc::Sender<ExportVolumeResponse>) -> Result<(), Status> {
        loop {
            let response = self.next_response().await?;
            let is_last = !response.blake3.is_empty();
            if is_last {
                catch_up(&self.api).await?;
                self.check()?;
            }
            if responses.send_timeout(response, STALL_TIMEOUT).await.is_err() {
                let seconds = STALL_TIMEOUT.as_secs();
                let message = format!("the client has read nothing for {seconds} s; try again");
                return Err(ApiError::new(Code::Cancelled, message).into());
            }
            if is_last {
                return Ok(());
            }
        }
    }

    async fn next_response(&mut self) -> Result<ExportVolumeResponse, ApiError> {
        let until = Instant::now() + SILENCE_MAX;
        loop {
            let answer = tokio::select! {
                biased;
                Ok(()) = self.changed.changed() => None,
                answer = timeout_at(until, self.source.responses.message()) => Some(answer),
            };
            let Some(answer) = answer else {
                self.check()?;
                continue;
            };
            return agent_answer(&self.source.location, answer)?.ok_or_else(|| {
                let host = &self.source.location.host;
                let message = format!("the agent on {host} ended the export early; try again");
                ApiError::new(Code::HostUnreachable, message)
            });
        }
    }

    fn check(&self) -> Result<(), ApiError> {
        let shared = &self.api.shared;
        shared
            .consensus
            .read(|state| check_content_unchanged(state, &self.content))?;
        shared.admit::<rpc::ExportVolume>(&self.caller, &self.asked)?;
        Ok(())
    }
}

/// Returns when this controller has applied every entry that was committed before the call.
async fn catch_up(api: &Api) -> Result<(), Status> {
    // Call as this controller, because the user may lack a cluster-wide role.
    let mut request = Request::new(GetClusterRequest::default());
    request.extensions_mut().insert(api.own_caller());
    let leader_applied = api.get_cluster(request).await?.into_inner().applied;
    let mut applied = api.shared.consensus.changed();
    let caught_up = applied.wait_for(|applied| *applied >= leader_applied);
    if matches!(timeout(CATCH_UP_TIMEOUT, caught_up).await, Ok(Ok(_))) {
        return Ok(());
    }
    Err(ApiError::new(
        Code::NoLeader,
        "this controller lags behind the leader; try again",
    )
    .into())
}

/// Opens the volume's content on the first host where that succeeds.
async fn find_source(api: &Api, content: &VolumeContent) -> Result<Source, ApiError> {
    let locations: Vec<VmLocation> = api
        .shared
        .consensus
        .read(|state| content_hosts(state, content).map(VmLocation::of_host).collect());
    let pool = content.volume.as_ref().map_or("", |volume| &volume.pool);
    let mut fault = ApiError::new(Code::PoolNotFound, format!("no host that is up has pool {pool}"));
    for location in locations {
        let host = location.host.clone();
        match open(api, location, content).await {
            Ok(source) => return Ok(source),
            Err(refusal) => fault = ApiError::new(refusal.code, format!("{host}: {}", refusal.message)),
        }
    }
    Err(fault)
}

async fn open(api: &Api, location: VmLocation, content: &VolumeContent) -> Result<Source, ApiError> {
    let (mut agent, connection) = api
        .shared
        .channels
        .dedicated(&location.host, &location.agent_addr)?;
    let mut stored = content.clone();
    if let Some(volume) = &mut stored.volume {
        volume.use_stored_name();
    }
    let answer = timeout(OPEN_TIMEOUT, agent.export_volume(stored)).await;
    Ok(Source {
        responses: agent_answer(&location, answer)?.into_inner(),
        location,
        _connection: connection,
    })
}
